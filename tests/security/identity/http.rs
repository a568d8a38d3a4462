//! Tests every kind of HTTP credential, and that a device can only send events as itself.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tidegate_common::security::jwt::issuer::sign_es256;
use tidegate_identity::secrets;

use super::harness::{Http, bearer, device, start_gateway, subscribe, token};
use crate::support::gateway::Gateway;
use crate::support::mqtt::{Options, Reply};

/// Returns the Unix time `seconds` from now.
fn at(seconds: i64) -> i64 {
    jiff::Timestamp::now().as_second() + seconds
}

fn basic(user: &str, password: &str) -> String {
    format!("authorization: Basic {}\r\n", STANDARD.encode(format!("{user}:{password}")))
}

/// A site with a device for each kind of credential, and the key that signs its tokens.
pub fn gateway_with_jwt() -> (Gateway, rcgen::KeyPair) {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let public = dir.keep().join("jwt.pem");
    std::fs::write(&public, key.public_key_pem()).unwrap();
    let hash = secrets::password_hash(b"open sesame").unwrap();
    let devices = device("press-7", "speaks_for = [\"press-7-*\"]")
        + &device("gone", "disabled = true")
        + &format!("[[device]]\nname = \"typed\"\npassword = \"{hash}\"\n\n")
        + "[[device]]\nname = \"shown\"\n";
    let identity = format!("mode = \"required\"\njwt_key_file = {public:?}\nlockout_after = 100");
    (start_gateway(&identity, &devices, ""), key)
}

pub fn jwt(key: &rcgen::KeyPair, device: &str, expires_s: i64) -> String {
    let key = key.serialize_der();
    sign_es256(&key, &json!({ "sub": device, "exp": expires_s }))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_http_credential_type_authenticates_only_its_own_device() {
    let (mut gateway, key) = gateway_with_jwt();
    let signed = |device: &str| format!("authorization: Bearer {}\r\n", jwt(&key, device, at(600)));
    for (name, shown) in [
        ("press-7", bearer("press-7")),
        ("press-7", basic("anything", &token("press-7"))),
        ("typed", basic("typed", "open sesame")),
        ("typed", signed("typed")),
        ("only-signed", signed("only-signed")),
    ] {
        assert_eq!(gateway.post(name, &shown).await.status, 202, "{name}: {shown}");
        assert_eq!(gateway.post("other", &shown).await.problem().0, 403, "{name}: {shown}");
    }
    let certificate = gateway.certificate("shown");
    let mut https = Http::over(gateway.tls(gateway.https, Some(&certificate)).await);
    assert_eq!(https.call("POST /v1/devices/shown/events", "", "{}").await.status, 202);
    // Explicit credentials take precedence over the client certificate.
    assert_eq!(https.call("POST /v1/devices/press-7/events", &bearer("press-7"), "{}").await.status, 202);
    assert_eq!(https.call("POST /v1/devices/typed/events", "", "{}").await.status, 403);
    let wrong_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    for (shown, status) in [
        // Must come first: only one unknown name is logged per ten seconds.
        (basic("nobody", "open sesame"), 401),
        (String::new(), 401),
        (bearer("press-8"), 401),
        (basic("typed", "open"), 401),
        ("authorization: Digest x\r\n".to_owned(), 401),
        (format!("authorization: Bearer {}\r\n", jwt(&key, "typed", at(-600))), 401),
        (format!("authorization: Bearer {}\r\n", jwt(&wrong_key, "typed", at(600))), 401),
        (bearer("gone"), 403),
        (signed("gone"), 403),
    ] {
        let answer = gateway.post("typed", &shown).await;
        assert_eq!(answer.status, status, "{shown}: {answer:?}");
        if status == 401 {
            assert!(answer.head.contains("www-authenticate: "), "{answer:?}");
        }
    }
    gateway.was_refused("subject", "press-7", "other");
    gateway.was_refused("disabled", "gone", "");
    let log = gateway.refusals("somebody unknown", |line| line["unknown"] == "nobody");
    let log = serde_json::to_string(&log).unwrap();
    assert!(!log.contains("sesame") && !log.contains("tgd_"), "no secret is written down: {log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn device_cannot_send_http_events_with_foreign_subject() {
    let (gateway, _) = gateway_with_jwt();
    let event =
        |subject: &str| json!({ "specversion": "1.0", "id": "1", "source": "s", "type": "t", "subject": subject });
    let shown = bearer("press-7");
    for (subject, status) in [("press-7", 202), ("press-7-left", 202), ("press-70", 403), ("typed", 403)] {
        let structured = format!("{shown}content-type: application/cloudevents+json\r\n");
        let answer = gateway.call("POST /v1/events", &structured, &event(subject).to_string()).await;
        assert_eq!(answer.status, status, "{subject}: {answer:?}");
        // The same applies inside a batch.
        let batch = format!("{shown}content-type: application/cloudevents-batch+json\r\n");
        let two = json!([event("press-7"), event(subject)]).to_string();
        assert_eq!(gateway.call("POST /v1/events", &batch, &two).await.status, status, "{subject}");
        let head = format!("POST /v1/events?subject={subject}");
        assert_eq!(gateway.call(&head, &shown, "{}").await.status, status, "{subject}");
        let ce = format!(
            "{shown}ce-specversion: 1.0\r\nce-id: {subject}\r\nce-source: s\r\nce-type: t\r\nce-subject: {subject}\r\n"
        );
        assert_eq!(gateway.call("POST /v1/events", &ce, "{}").await.status, status, "{subject}");
        assert_eq!(gateway.call(&format!("POST /v1/devices/{subject}/events"), &shown, "{}").await.status, status);
    }
    for (head, status) in [
        ("GET /v1/devices/press-7/commands?wait=0s", 200),
        ("GET /v1/devices/typed/commands?wait=0s", 403),
        ("GET /v1/devices/typed/config", 403),
        ("POST /v1/devices/typed/commands/1/result", 403),
        ("POST /v1/devices/press-7/commands", 403),
        ("PUT /v1/devices/press-7/config", 403),
        ("DELETE /v1/devices/press-7/commands/1", 403),
    ] {
        assert_eq!(gateway.call(head, &shown, "{}").await.status, status, "{head}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn open_gateway_accepts_anonymous_clients_but_rejects_wrong_device_password() {
    let devices = device("press-7", "");
    let gateway = start_gateway("mode = \"open\"\ndeny_subscribe = [\"secret/#\"]", &devices, "");
    assert_eq!(gateway.post("anything", "").await.status, 202);
    assert_eq!(gateway.post("anything", &basic("grafana", "whatever")).await.status, 202, "that nobody asked for");
    assert_eq!(gateway.post("press-7", &bearer("press-7")).await.status, 202);
    assert_eq!(gateway.post("press-7", &basic("press-7", "wrong")).await.status, 401, "it claims to be a device");
    assert_eq!(gateway.status()["identity"]["mode"], "open");
    // A denied filter is rejected, and its topics are excluded from wider filters: live, retained and shared.
    let mut publisher = gateway.client(Options::new("p")).await;
    let secret = publisher.retain("secret/kept", "s").await;
    publisher.puback(secret).await;
    let mut anybody = gateway.client(Options::new("a")).await;
    for denied in ["secret/x", "secret/#", "$share/g/secret/+"] {
        assert_eq!(subscribe(&mut anybody, denied).await, 0x80, "{denied}: the reason is not revealed");
    }
    for wide in ["#", "+/x", "$share/g/#"] {
        assert_eq!(subscribe(&mut anybody, wide).await, 1, "{wide}");
    }
    for topic in ["secret/x", "secret", "open/x"] {
        publisher.publish_and_wait(topic, topic).await;
    }
    for _ in 0..2 {
        match anybody.next().await {
            Reply::Publish { topic, .. } => assert_eq!(topic, "open/x"),
            other => panic!("{other:?}"),
        }
    }
}
