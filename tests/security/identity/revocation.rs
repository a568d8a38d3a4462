//! Tests that removing, disabling or changing a device immediately ends its access on every protocol, without affecting
//! others.

use std::assert_matches;
use std::time::Duration;

use serde_json::json;

use super::harness::{Http, SOON, bearer, closed_gateway, device, eventually, publish, with_password, with_token};
use super::http::{gateway_with_jwt, jwt};
use crate::support::gateway::Gateway;
use crate::support::mqtt::{Client, Options, Reply};

const OPERATOR: &str = "publish = [\"devices/#\"]\nrole = \"operator\"";

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_device_ends_its_sessions_streams_polls_and_connections() {
    let (boss, others) = (device("boss", "role = \"operator\""), device("b", ""));
    let mut gateway = closed_gateway(&(boss.clone() + &others + &device("a", "")));
    let listen = async |name: &str| {
        let mut http = gateway.connect().await;
        http.send(&format!("GET /v1/devices/{name}/commands"), &bearer(name), "").await;
        http.until(": listening\n\n").await;
        http
    };
    let (mut stream, mut stream_b) = (listen("a").await, listen("b").await);
    let mut poll = gateway.connect().await;
    poll.send("GET /v1/devices/a/commands?wait=60s", &bearer("a"), "").await;
    let mut config = gateway.connect().await;
    config.send("GET /v1/devices/a/config?wait=60s", &bearer("a"), "").await;
    let mut kept = gateway.connect().await;
    assert_eq!(kept.call("POST /v1/devices/a/events", &bearer("a"), "{}").await.status, 202);
    let mut new = gateway.client(with_token(Options::new("new"), "a").stays()).await;
    let mut old = gateway.client(with_token(Options::v311("old"), "a")).await;
    let mut secure = crate::support::mqtt::Client::over(
        gateway.tls(gateway.mqtts, None).await,
        with_token(Options::new("secure"), "a"),
    )
    .await;
    let mut unchanged = gateway.client(with_token(Options::new("b"), "b")).await;
    gateway.write_devices(&(boss + &others));
    for client in [&mut new, &mut secure] {
        assert_eq!(client.next().await, Reply::Disconnect { reason: 0x98 }, "administrative action");
        assert!(client.ends().await);
    }
    assert!(old.ends().await);
    stream.until("\r\n0\r\n\r\n").await;
    for http in [&mut poll, &mut config] {
        assert_eq!(http.answer().await.status, 401);
    }
    for http in [&mut stream, &mut poll, &mut kept] {
        assert_eq!(http.call("POST /v1/devices/a/events", &bearer("a"), "{}").await.status, 401);
    }
    assert_eq!(gateway.connack(with_token(Options::new("new"), "a")).await, 0x86);
    // Other devices keep their connections.
    unchanged.publish_and_wait("devices/b/x", "{}").await;
    let command = json!({ "id": "c", "name": "open" }).to_string();
    assert_eq!(gateway.call("POST /v1/devices/b/commands", &bearer("boss"), &command).await.status, 201);
    stream_b.until("event: command").await;
    assert!(gateway.process.metric("tidegate_identity_revoked_total") >= 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn disabled_device_and_rotated_token_force_reauthentication() {
    let mut gateway = closed_gateway(&device("a", ""));
    let mut first = gateway.client(with_token(Options::new("1"), "a")).await;
    let rotated = gateway.devices(&["rotate", "a"]);
    gateway.reload_credentials("reloaded the devices file");
    assert_eq!(first.next().await, Reply::Disconnect { reason: 0x98 });
    assert_eq!(
        gateway.connack(with_token(Options::new("1"), "a")).await,
        0,
        "both are right until the end of the change"
    );
    assert_eq!(gateway.connack(with_password(Options::new("1"), "a", &rotated)).await, 0);
    gateway.devices(&["rotate", "a", "--revoke-old"]);
    gateway.reload_credentials("reloaded the devices file");
    assert_eq!(gateway.connack(with_token(Options::new("1"), "a")).await, 0x86);
    let mut second = gateway.client(with_password(Options::new("2"), "a", &rotated)).await;
    gateway.devices(&["disable", "a"]);
    gateway.reload_credentials("reloaded the devices file");
    assert_eq!(second.next().await, Reply::Disconnect { reason: 0x98 });
    assert_eq!(gateway.connack(with_password(Options::new("2"), "a", &rotated)).await, 0x8A);
    gateway.devices(&["enable", "a"]);
    gateway.reload_credentials("reloaded the devices file");
    let mut third = gateway.client(with_password(Options::new("3"), "a", &rotated)).await;
    gateway.devices(&["remove", "a"]);
    // Without SIGHUP, the change applies within two seconds.
    assert_eq!(third.next().await, Reply::Disconnect { reason: 0x98 });
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_token_and_revoked_certificate_end_their_connections() {
    let (mut gateway, key) = gateway_with_jwt();
    // One minute of clock skew is tolerated.
    let soon = jiff::Timestamp::now().as_second() - 60 + 6;
    let token = jwt(&key, "signed", soon);
    let mut signed = gateway.client(with_password(Options::new("signed"), "", &token)).await;
    assert_eq!(publish(&mut signed, "devices/signed/x", "{}").await, 0);
    let files = gateway.certificate("guest");
    let mut guest =
        crate::support::mqtt::Client::over(gateway.tls(gateway.mqtts, Some(&files)).await, Options::new("guest")).await;
    let mut https = Http::over(gateway.tls(gateway.https, Some(&files)).await);
    assert_eq!(https.call("POST /v1/devices/guest/events", "", "{}").await.status, 202);
    gateway.devices(&["add", "guest", "--certificate"]);
    gateway.devices(&["disable", "guest"]);
    // A periodic reload may already have happened between these two lines.
    gateway.reload_credentials("reloaded the devices file");
    assert_eq!(guest.next().await, Reply::Disconnect { reason: 0x98 });
    assert_eq!(https.call("POST /v1/devices/guest/events", "", "{}").await.status, 403);
    assert_eq!(signed.next().await, Reply::Disconnect { reason: 0x98 }, "once it has run out");
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(gateway.connack(with_password(Options::new("signed"), "", &token)).await, 0x86);
    gateway.refusals("the old token", |line| line["reason"] == "credential-not-taken");
}

fn restart(gateway: &mut Gateway) {
    gateway.process.kill9();
    gateway.process.restart();
    gateway.process.wait_ready(SOON);
}

/// Collects received topics up to `last`.
async fn topics(client: &mut Client, last: &str) -> Vec<String> {
    let mut seen = Vec::new();
    while seen.last().is_none_or(|topic| topic != last) {
        match client.next().await {
            Reply::Publish { topic, id, .. } => {
                client.answer(0x40, id).await;
                seen.push(topic);
            }
            other => panic!("{other:?}"),
        }
    }
    seen
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_will_of_revoked_operator_is_not_delivered_as_command() {
    let mut gateway = closed_gateway(&(device("thief", OPERATOR) + &device("boss", OPERATOR) + &device("valve", "")));
    let valve = || with_token(Options::new("valve"), "valve").stays();
    let mut at_valve = gateway.client(valve()).await;
    at_valve.subscribe("devices/valve/#", 1).await;
    for restarts in [false, true] {
        let topic = |name: &str| format!("devices/valve/commands/{name}-{restarts}");
        let leaves = |name: &str| {
            let options = with_token(Options::new(name), name).stays().will(&topic(name), "open");
            Options { will_delay: Some(1), ..options }
        };
        let mut thief = gateway.client(leaves("thief")).await;
        let boss = gateway.client(leaves("boss")).await;
        gateway.devices(&["disable", "thief"]);
        gateway.reload_credentials("reloaded the devices file");
        // The disconnect starts the will delay.
        assert_eq!(thief.next().await, Reply::Disconnect { reason: 0x98 });
        drop(boss);
        if restarts {
            restart(&mut gateway);
            at_valve = gateway.client(valve()).await;
        }
        assert_eq!(topics(&mut at_valve, &topic("boss")).await, [topic("boss")]);
        let is_told = |line: &serde_json::Value| {
            line["reason"] == "will" && line["device"] == "thief" && line["what"] == topic("thief").as_str()
        };
        gateway.refusals("the will", is_told);
        // A restart resets the counter, and the will may have been due before it.
        let counted = gateway.process.metric("tidegate_identity_refused_total{reason=\"will\"}") as u8;
        assert!(restarts || counted == 1, "{counted}");
        gateway.devices(&["enable", "thief"]);
        gateway.reload_credentials("reloaded the devices file");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_retained_messages_of_revoked_operator_are_withheld() {
    let mut gateway = closed_gateway(&(device("thief", OPERATOR) + &device("boss", OPERATOR) + &device("valve", "")));
    for name in ["thief", "boss"] {
        let command = json!({ "id": name, "name": "open" }).to_string();
        assert_eq!(gateway.call("POST /v1/devices/valve/commands", &bearer(name), &command).await.status, 201);
        let mut client = gateway.client(with_token(Options::new(name), name)).await;
        for topic in ["commands/raw", "state"] {
            client.retain(&format!("devices/valve/{topic}-{name}"), "open").await;
            assert_matches!(client.next().await, Reply::Puback { reason: 0, .. });
        }
    }
    gateway.devices(&["disable", "thief"]);
    gateway.reload_credentials("reloaded the devices file");
    eventually("the command to be cancelled", async || {
        let answer = gateway.call("GET /v1/devices/valve/commands/thief", &bearer("valve"), "").await;
        answer.body.contains("\"cancelled\"")
    })
    .await;
    for restarts in [false, true] {
        if restarts {
            restart(&mut gateway);
        }
        let waiting = gateway.call("GET /v1/devices/valve/commands?wait=1ms", &bearer("valve"), "").await;
        assert!(waiting.body.contains("\"boss\"") && !waiting.body.contains("thief"), "{waiting:?}");
        let mut valve = gateway.client(with_token(Options::new("valve"), "valve")).await;
        valve.subscribe("devices/valve/#", 1).await;
        let seen = topics(&mut valve, "devices/valve/state-boss").await;
        let left = ["commands/boss", "commands/raw-boss", "state-boss"].map(|topic| format!("devices/valve/{topic}"));
        assert_eq!(seen, left, "{restarts}");
    }
}

/// A certificate or JWT only admits an unlisted device if no devices file has ever listed it.
#[tokio::test(flavor = "multi_thread")]
async fn device_removed_from_file_stays_denied_until_added_again() {
    let (mut gateway, key) = gateway_with_jwt();
    let until = jiff::Timestamp::now().as_second() + 600;
    let certificates = ["shown", "never-listed"].map(|name| (name, gateway.certificate(name)));
    let comes = async |gateway: &Gateway, name: &str| {
        let token = format!("authorization: Bearer {}\r\n", jwt(&key, name, until));
        let by_token = gateway.post(name, &token).await.status;
        if let Some((_, files)) = certificates.iter().find(|(of, _)| *of == name) {
            let mut https = Http::over(gateway.tls(gateway.https, Some(files)).await);
            let by_certificate = https.call(&format!("POST /v1/devices/{name}/events"), "", "{}").await.status;
            assert_eq!(by_certificate, by_token, "{name}");
        }
        by_token
    };
    for name in ["shown", "typed", "never-listed"] {
        assert_eq!(comes(&gateway, name).await, 202, "{name}");
    }
    gateway.devices(&["remove", "shown"]);
    gateway.reload_credentials("reloaded the devices file");
    assert_eq!(comes(&gateway, "shown").await, 403);
    gateway.devices(&["enable", "shown"]);
    gateway.reload_credentials("reloaded the devices file");
    assert_eq!(comes(&gateway, "shown").await, 202);
    // Edit the file by hand, both while the gateway runs and while it is stopped.
    gateway.write_devices(&device("press-7", ""));
    for name in ["shown", "typed"] {
        assert_eq!(comes(&gateway, name).await, 403, "{name}");
    }
    gateway.process.kill9();
    std::fs::write(gateway.path("devices.toml"), "# nobody\n").unwrap();
    gateway.process.restart();
    gateway.process.wait_ready(SOON);
    for (name, status) in [("shown", 403), ("typed", 403), ("press-7", 403), ("never-listed", 202)] {
        assert_eq!(comes(&gateway, name).await, status, "{name}");
    }
    gateway.devices(&["add", "shown", "--certificate"]);
    gateway.reload_credentials("reloaded the devices file");
    assert_eq!(comes(&gateway, "shown").await, 202);
}
