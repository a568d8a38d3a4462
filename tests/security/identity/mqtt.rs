//! Tests MQTT credentials, topic permissions, session ownership and the protection of command topics.

use std::assert_matches;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use serde_json::json;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::http::HeaderValue;

use super::harness::{
    bearer, closed_gateway, connack, device, publish, start_gateway, subscribe, token, with_password, with_token,
};
use super::http::{gateway_with_jwt, jwt};
use crate::support::gateway::Gateway;
use crate::support::mqtt::{self, Client, Options, Reply};

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_accepts_every_credential_type_and_denies_others_with_reason() {
    let (mut gateway, key) = gateway_with_jwt();
    let far = jiff::Timestamp::now().as_second() + 600;
    let signed = jwt(&key, "typed", far);
    let (new, old) = (|| Options::new("c"), || Options::v311("c"));
    for (options, reason) in [
        (with_token(new(), "press-7"), 0),
        (with_password(new(), "anything", &token("press-7")), 0),
        (with_password(new(), "typed", "open sesame"), 0),
        (with_password(new(), "typed", &signed), 0),
        (new(), 0x87),
        (with_password(new(), "typed", "open"), 0x86),
        (with_password(new(), "nobody", "x"), 0x86),
        (with_token(new(), "gone"), 0x8A),
        (with_token(old(), "press-7"), 0),
        (old(), 5),
        (with_password(old(), "typed", "open"), 4),
        (with_token(old(), "gone"), 5),
    ] {
        // Each has a client id of its own, for a session belongs to an identity.
        let options = Options { client: format!("{:?}", options.user), ..options };
        assert_eq!(gateway.connack(options.clone()).await, reason, "{options:?}");
    }
    let certificate = gateway.certificate("shown");
    assert_eq!(connack(gateway.tls(gateway.mqtts, Some(&certificate)).await, Options::new("s")).await, 0);
    assert_eq!(connack(gateway.tls(gateway.mqtts, None).await, Options::new("s")).await, 0x87);
    let mut shown = Client::over(gateway.tls(gateway.mqtts, Some(&certificate)).await, Options::new("s")).await;
    assert_eq!(publish(&mut shown, "devices/shown/x", "1").await, 0);
    assert_eq!(publish(&mut shown, "devices/typed/x", "1").await, 0x87);
    gateway.was_refused("publish", "shown", "devices/typed/x");
}

/// Connects over secure WebSocket, optionally with a browser's `origin`, and returns the CONNACK.
async fn connack_by_wss(
    gateway: &Gateway,
    certificate: Option<&[PathBuf; 2]>,
    origin: Option<&'static str>,
    options: Options,
) -> Vec<u8> {
    let stream = gateway.tls(gateway.wss, certificate).await;
    let mut request = format!("wss://localhost:{}/mqtt", gateway.wss.port()).into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", HeaderValue::from_static("mqtt"));
    if let Some(origin) = origin {
        request.headers_mut().insert("origin", HeaderValue::from_static(origin));
    }
    let (mut socket, _) = client_async(request, stream).await.unwrap();
    socket.send(Message::Binary(options.bytes().into())).await.unwrap();
    socket.next().await.unwrap().unwrap().into_data().to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificate_is_accepted_over_secure_websocket() {
    let (gateway, _) = gateway_with_jwt();
    let certificate = gateway.certificate("shown");
    assert_eq!(connack_by_wss(&gateway, Some(&certificate), None, Options::v311("w")).await, [0x20, 2, 0, 0]);
}

/// A browser opens WebSockets for any page, and presents its client certificate on them.
#[tokio::test(flavor = "multi_thread")]
async fn cross_site_websocket_needs_an_explicit_credential() {
    let gateway = start_gateway("mode = \"open\"", &device("a", ""), "");
    let certificate = gateway.certificate("shown");
    let (evil, same_site) = (Some("http://evil.example"), Some("https://localhost"));
    let client = |n: u8| Options::v311(&n.to_string());
    for (certificate, origin, options, code) in [
        (None, None, client(0), 0),
        (None, same_site, client(1), 0),
        (Some(&certificate), same_site, client(2), 0),
        (None, evil, client(3), 5),
        (Some(&certificate), evil, client(4), 5),
        (None, evil, with_password(client(5), "made", "up"), 5),
        (None, evil, with_token(client(6), "a"), 0),
    ] {
        let said = format!("{origin:?} {options:?}");
        assert_eq!(connack_by_wss(&gateway, certificate, origin, options).await, [0x20, 2, 0, code], "{said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn device_cannot_use_topics_wills_or_sessions_of_others() {
    let devices = device("a", "") + &device("b", "");
    let mut gateway = closed_gateway(&devices);
    let mut a = gateway.client(with_token(Options::new("a1"), "a").stays()).await;
    assert_eq!(publish(&mut a, "devices/a/x", "1").await, 0);
    for filter in ["devices/a/#", "site/+"] {
        assert_eq!(subscribe(&mut a, filter).await, 1, "{filter}");
    }
    for filter in ["#", "devices/#", "devices/b/x", "+/a/x", "$share/g/devices/#"] {
        assert_eq!(subscribe(&mut a, filter).await, 0x87, "{filter}");
    }
    for topic in ["devices/b/x", "site/x", "devices"] {
        assert_eq!(publish(&mut a, topic, "1").await, 0x87, "{topic}");
    }
    assert_eq!(publish(&mut a, "$SYS/x", "1").await, 0x90);
    gateway.was_refused("publish", "a", "devices/b/x");
    gateway.was_refused("subscribe", "a", "#");
    assert!(gateway.process.metric("tidegate_identity_refused_total{reason=\"subscribe\"}") >= 5.0);
    // MQTT 3.1.1 has no error code, so the message is dropped. After a disconnect the client would resend it first.
    let mut old = gateway.client(with_token(Options::v311("b1"), "b")).await;
    old.publish_and_wait("devices/a/x", "1").await;
    gateway.was_refused("publish", "b", "devices/a/x");
    let mut other = gateway.client(with_token(Options::new("a1"), "b").stays()).await;
    assert!(!other.present, "the session is a's");
    other.ping().await;
    let will = with_token(Options::new("b2"), "b").will("devices/a/will", "gone");
    assert_eq!(gateway.connack(will).await, 0x87);
    a.ping().await;
}

/// In MQTT 5.0, a CloudEvent names its subject in the payload or in user properties.
#[tokio::test(flavor = "multi_thread")]
async fn device_cannot_send_mqtt_events_with_foreign_subject() {
    let mut gateway = closed_gateway(&(device("a", "speaks_for = [\"a-*\"]") + &device("b", "")));
    let mut a = gateway.client(with_token(Options::new("a"), "a")).await;
    let content_type = [&[0x03][..], &mqtt::text("application/cloudevents+json")].concat();
    let user = |name, value| [&[0x26][..], &mqtt::text(name), &mqtt::text(value)].concat();
    for (subject, expected) in [("a", 0), ("a-1", 0), ("b", 0x87)] {
        let event =
            format!(r#"{{"specversion":"1.0","id":"{subject}","source":"s","type":"t","subject":"{subject}"}}"#);
        let attributes = [user("specversion", "1.0"), user("subject", subject)].concat();
        for (properties, payload) in [(&content_type, event.as_str()), (&attributes, "1")] {
            let length = [u8::try_from(properties.len()).unwrap()];
            let body = [&mqtt::text("devices/a/x")[..], &[0, 1], &length, properties, payload.as_bytes()].concat();
            a.write(&mqtt::packet(0x32, &body)).await;
            let answer = a.next().await;
            assert_matches!(answer, Reply::Puback { id: 1, reason, .. } if reason == expected,
                "{payload}: {answer:?}");
        }
    }
    gateway.was_refused("subject", "a", "b");
}

/// MQTT 3.1.1 and QoS 0 cannot report a rejection, so the event is stored with its topic's subject.
#[tokio::test(flavor = "multi_thread")]
async fn spoofed_subject_in_mqtt_3_or_qos_0_event_is_replaced_by_device_from_topic() {
    let mapping = "[[mapping]]\ntopic = \"devices/#\"\npayload = \"cloudevents\"\n";
    let mut gateway = start_gateway("mode = \"required\"", &device("a", ""), mapping);
    let event = |id| format!(r#"{{"specversion":"1.0","id":"{id}","source":"s","type":"t","subject":"sensor-1"}}"#);
    let mut old = gateway.client(with_token(Options::v311("old"), "a")).await;
    old.publish_and_wait("devices/a/x", event(1)).await;
    let mut new = gateway.client(with_token(Options::new("new"), "a")).await;
    new.publish("devices/a/x", event(2), 0).await;
    let stored =
        |qos: u8| gateway.process.metric(&format!("tidegate_mqtt_messages_total{{qos=\"{qos}\",fate=\"upstream\"}}"));
    super::harness::eventually("both events to be stored", async || [stored(0), stored(1)] == [1.0, 1.0]).await;
    assert_eq!(gateway.process.get("/v1/devices?name=sensor").unwrap()["devices"], json!([]), "nothing is said for it");
    gateway.was_refused("subject", "a", "sensor-1; used the topic's subject a instead");
}

/// Collects the topics that `watcher` receives, up to `last`.
async fn watched(watcher: &mut Client, last: &str) -> Vec<String> {
    let mut seen = Vec::new();
    loop {
        match watcher.next().await {
            Reply::Publish { topic, id, .. } => {
                watcher.answer(0x40, id).await;
                seen.push(topic);
                if seen.last().is_some_and(|topic| topic == last) {
                    return seen;
                }
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_operators_can_send_commands_by_any_route() {
    let wide = "publish = [\"devices/#\"]";
    let devices = device("a", "")
        + &device("b", "")
        + &device("wide", wide)
        + &device("boss", "publish = [\"devices/#\"]\nrole = \"operator\"")
        + &device("watcher", "subscribe = [\"devices/#\"]");
    let more = "[commands]\n";
    let mut gateway = start_gateway("mode = \"required\"", &devices, more);
    let mut watcher = gateway.client(with_token(Options::new("watcher"), "watcher")).await;
    assert_eq!(subscribe(&mut watcher, "devices/+/commands/+").await, 1);
    assert_eq!(subscribe(&mut watcher, "devices/+/config").await, 1);
    let send = json!({ "id": "c1", "name": "open" }).to_string();
    assert_eq!(gateway.call("POST /v1/devices/a/commands", &bearer("boss"), &send).await.status, 201);
    assert_eq!(gateway.call("POST /v1/devices/a/commands", &bearer("a"), &send).await.status, 403);
    gateway.was_refused("operator-only", "a", "a");
    for name in ["a", "wide"] {
        let mut client = gateway.client(with_token(Options::new(name), name)).await;
        for topic in ["devices/a/commands/evil", "devices/a/commands", "devices/a/config", "devices/a/commands/c1/x"] {
            assert_eq!(publish(&mut client, topic, "evil").await, 0x87, "{name}: {topic}");
            let id = client.retain(topic, "evil").await;
            assert_matches!(client.next().await, Reply::Puback { id: got, reason: 0x87, .. } if got == id);
        }
        // Clearing the gateway's retained command is denied too.
        let id = client.retain("devices/a/commands/c1", "").await;
        assert_matches!(client.next().await, Reply::Puback { id: got, reason: 0x87, .. } if got == id);
        client.publish("devices/a/commands/evil", "evil", 0).await;
        client.ping().await;
    }
    let will = with_token(Options::new("a"), "a").will("devices/a/commands/evil", "evil");
    assert_eq!(gateway.connack(will).await, 0x87);
    gateway.was_refused("publish", "wide", "devices/a/commands/evil");
    // A device may only answer its own commands.
    let mut wide = gateway.client(with_token(Options::new("wide"), "wide")).await;
    assert_eq!(publish(&mut wide, "devices/a/commands/c1/result", "").await, 0x87);
    let state = |answer: super::harness::Answer| serde_json::from_str::<serde_json::Value>(&answer.body).unwrap();
    let path = "GET /v1/devices/a/commands/c1";
    assert_eq!(state(gateway.call(path, &bearer("boss"), "").await)["state"], "waiting");
    let mut a = gateway.client(with_token(Options::new("a"), "a")).await;
    assert_eq!(publish(&mut a, "devices/a/commands/c1/result", "").await, 0);
    assert_eq!(state(gateway.call(path, &bearer("boss"), "").await)["state"], "done");
    assert_eq!(publish(&mut a, "devices/a/data", "1").await, 0, "all else is as ever");
    // An operator may publish commands.
    let mut boss = gateway.client(with_token(Options::new("boss"), "boss")).await;
    boss.publish_and_wait("devices/a/commands/last", "1").await;
    assert_eq!(
        watched(&mut watcher, "devices/a/commands/last").await,
        ["devices/a/commands/c1", "devices/a/commands/last"]
    );
}

/// HTTP events are republished on a topic built from device-controlled attributes.
#[tokio::test(flavor = "multi_thread")]
async fn http_event_is_never_republished_as_a_command() {
    let devices = device("a", "") + &device("watcher", "subscribe = [\"devices/#\"]");
    let mut gateway = start_gateway("mode = \"required\"", &devices, "");
    gateway.process.kill9();
    // The harness has written the section already.
    let file = gateway.path("edge.toml");
    let config = std::fs::read_to_string(&file).unwrap();
    let key = "[mqtt]\nhttp_topic = \"devices/{device}/{type}\"\n";
    std::fs::write(&file, config.replacen("[mqtt]\n", key, 1)).unwrap();
    gateway.process.restart();
    gateway.process.wait_ready(super::harness::SOON);
    let mut watcher = gateway.client(with_token(Options::new("w"), "watcher")).await;
    assert_eq!(subscribe(&mut watcher, "devices/#").await, 1);
    for (ty, status) in [("config", 202), ("commands", 202), ("reading", 202)] {
        let answer = gateway.call(&format!("POST /v1/devices/a/events?type={ty}"), &bearer("a"), "{}").await;
        assert_eq!(answer.status, status, "an event of this type is an event like others");
    }
    assert_eq!(watched(&mut watcher, "devices/a/reading").await, ["devices/a/reading"]);
}

/// A device with a hung connection can reconnect even at its connection limit.
#[tokio::test(flavor = "multi_thread")]
async fn device_at_its_connection_limit_can_reconnect_with_same_mqtt_client_id() {
    let devices = device("a", "") + &device("b", "");
    let mut gateway = start_gateway("mode = \"required\"\nmax_connections = 2", &devices, "");
    let mut first = gateway.client(with_token(Options::new("1"), "a")).await;
    let second = gateway.client(with_token(Options::new("2"), "a")).await;
    assert_eq!(gateway.connack(with_token(Options::new("3"), "a")).await, 0x97);
    assert_eq!(gateway.post("a", &bearer("a")).await.problem(), (429, "too-many-connections".to_owned()));
    gateway.was_refused("too-many-connections", "a", "");
    assert_eq!(gateway.post("b", &bearer("b")).await.status, 202, "others have their own");
    let mut again = gateway.client(with_token(Options::new("1"), "a")).await;
    assert_eq!(first.next().await, Reply::Disconnect { reason: 0x8E });
    again.ping().await;
    second.disconnect().await;
    super::harness::eventually("a place to be free", async || gateway.post("a", &bearer("a")).await.status == 202)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn password_guessing_locks_out_the_address_but_tokens_still_work() {
    let (user, devices) = ("typed", device("a", ""));
    let hash = tidegate_identity::secrets::password_hash(b"right").unwrap();
    let devices = devices + &format!("[[device]]\nname = \"{user}\"\npassword = \"{hash}\"\n");
    let mut gateway = start_gateway("mode = \"required\"\nlockout_after = 3", &devices, "");
    let guess = |n: u32| with_password(Options::new("g"), user, &format!("guess {n}"));
    for n in 0..3 {
        assert_eq!(gateway.connack(guess(n)).await, 0x86);
    }
    // The lockout doubles from one second, so the sixth wrong guess begins one of 8 s: long enough to observe.
    let (mut wrong, mut n) = (3, 3);
    while wrong < 6 {
        tokio::time::sleep(Duration::from_millis(200)).await;
        match gateway.connack(guess(n)).await {
            0x86 => wrong += 1,
            0x9F => {}
            other => panic!("{other:#x}"),
        }
        n += 1;
        assert!(n < 200, "a lockout does not end");
    }
    assert_eq!(gateway.connack(guess(n)).await, 0x9F, "it is locked out");
    let credential = "authorization: Basic dHlwZWQ6cmlnaHQ=\r\n"; // typed:right
    let locked = gateway.post(user, credential).await;
    assert_eq!(locked.problem(), (429, "locked-out".to_owned()), "also with the right password, on every way in");
    assert!((1..=30).contains(&locked.retry_after()), "{locked:?}");
    assert_eq!(gateway.connack(with_token(Options::new("a"), "a")).await, 0, "a token cannot be guessed");
    assert_eq!(gateway.post("a", &bearer("a")).await.status, 202);
    gateway.refusals("a lock-out", |line| line["reason"] == "locked-out");
    gateway.refusals("what was left out", |line| line["left_out"].as_u64().is_some());
}

/// Only the audit log explains why a client keeps reconnecting, or why an MQTT 3.1.1 message is missing.
#[tokio::test(flavor = "multi_thread")]
async fn permanent_mqtt_rejections_appear_in_the_audit_log() {
    let mut gateway = closed_gateway(&(device("a", "") + &device("b", "")));
    let will = Options::v311("b").will("devices/b/gone", &"x".repeat(65_530));
    assert_eq!(gateway.connack(with_token(will, "b")).await, 5);
    gateway.was_refused("connection", "b", "client \"b\": the will is too large");
    let mut client = gateway.client(with_token(Options::v311("z2m"), "a")).await;
    client.publish_and_wait("devices/a/list", vec![b'x'; 5 << 20]).await;
    gateway.was_refused(
        "no-event",
        "a",
        "client \"z2m\", topic \"devices/a/list\": the packet has 5242903 bytes, the limit is 4194304; split the message, or \
         raise mqtt.max_packet",
    );
    let log = gateway.process.log();
    assert!(log.contains("dropped a message that can never be stored") && log.contains("devices/a/list"), "{log}");
}
