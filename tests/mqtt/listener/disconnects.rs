//! Tests that packets sent before a connection ends are processed, however it ends and however soon the client
//! reconnects.

use tidegate_ingest::mqtt::transport::TransportKind;
use tokio::net::TcpStream;

use super::harness::MqttServer;
use crate::support::eventually;
use crate::support::mqtt::{Client, Options, PATIENCE, publish_bytes};

/// A DISCONNECT packet without a reason code.
const DISCONNECT: [u8; 2] = [0xE0, 0];

/// Short connections of one client, one after the other.
const CONNECTIONS: usize = 400;

/// `count` messages with their numbers as payload.
fn messages(v5: bool, count: usize, qos: u8) -> Vec<u8> {
    let message =
        |n: usize| publish_bytes(v5, "devices/d/r", n.to_string().as_bytes(), qos, u16::try_from(n + 1).unwrap());
    (0..count).flat_map(message).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn immediately_reconnecting_client_loses_nothing_and_triggers_no_will() {
    let mut edge = super::kill::start();
    let mut witness = Client::connect(edge.mqtt, Options::new("witness")).await;
    witness.subscribe("devices/#", 0).await;
    for n in 0..CONNECTIONS {
        let options = if n % 2 == 0 { Options::new("press-7") } else { Options::v311("press-7") };
        let v5 = options.v5;
        let mut client = Client::connect(edge.mqtt, options.will("devices/d/state", "gone")).await;
        let mut last = publish_bytes(v5, "devices/d/r", n.to_string().as_bytes(), 0, 0);
        last.extend(DISCONNECT);
        client.write(&last).await;
    }
    for n in 0..CONNECTIONS {
        assert_eq!(witness.next().await.payload(), n.to_string().as_bytes());
    }
    witness.ping().await;
    let stored = |process: &crate::support::process::Tidegate| {
        process.get("/v1/status").and_then(|status| status["lanes"][0]["last_seq"].as_u64())
    };
    edge.process.wait_for("to store all", PATIENCE, |process| stored(process) >= Some(CONNECTIONS as u64));
    assert_eq!(stored(&edge.process), Some(CONNECTIONS as u64));
}

/// The client does not even wait for CONNACK.
#[tokio::test(flavor = "multi_thread")]
async fn fire_and_forget_mqtt_client_loses_no_messages() {
    let server = MqttServer::start(|_| {});
    for n in 0..CONNECTIONS {
        let mut client = Client::raw(TcpStream::connect(server.address(TransportKind::Tcp)).await.unwrap(), true);
        let mut all = Options::new("press-7").will("devices/d/state", "gone").bytes();
        all.extend(publish_bytes(true, "devices/d/r", n.to_string().as_bytes(), 0, 0));
        all.extend(DISCONNECT);
        client.write(&all).await;
        // Each connection waits for its predecessor, so keep that queue short.
        if n % 20 == 19 {
            eventually("all connections have ended", PATIENCE, || server.hub.is_empty(), |is_empty| *is_empty).await;
        }
    }
    eventually("all is stored", PATIENCE, || server.last("telemetry"), |last| *last >= CONNECTIONS as u64).await;
    assert_eq!(server.stored("telemetry").await.len(), CONNECTIONS);
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_disconnect_with_zero_session_expiry_deletes_the_session() {
    let server = MqttServer::start(|_| {});
    for _ in 0..100 {
        let mut client = server.connect(Options::new("a").stays()).await;
        assert!(!client.present);
        // Messages before it, and a session expiry interval of 0.
        let mut last = messages(true, 20, 0);
        last.extend([0xE0, 7, 0, 5, 0x11, 0, 0, 0, 0]);
        client.write(&last).await;
    }
}

/// The client closes with unread data, so its socket answers PUBACK with a reset.
#[tokio::test(flavor = "multi_thread")]
async fn publishes_are_stored_when_client_closes_without_reading_acknowledgments() {
    const MESSAGES: usize = 1000;
    let server = MqttServer::start(|_| {});
    for (round, v5) in [(1, true), (2, false)] {
        let options = if v5 { Options::new("a") } else { Options::v311("a") };
        let mut client = server.connect(options.will("devices/d/state", "gone")).await;
        let mut all = messages(v5, MESSAGES, 1);
        all.extend(messages(v5, MESSAGES, 0));
        all.extend(DISCONNECT);
        client.write(&all).await;
        drop(client);
        eventually("the connection has ended", PATIENCE, || server.hub.is_empty(), |is_empty| *is_empty).await;
        let sent = (round * 2 * MESSAGES) as u64;
        eventually("all is stored", PATIENCE, || server.last("telemetry"), |last| *last >= sent).await;
        assert_eq!(server.stored("telemetry").await.len(), round * 2 * MESSAGES);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_gateway_stores_already_received_mqtt_messages() {
    const MESSAGES: usize = 1500;
    let server = MqttServer::start(|_| {});
    let mut client = server.connect(Options::new("a").will("devices/d/state", "gone")).await;
    let mut all = messages(true, MESSAGES, 0);
    all.extend(DISCONNECT);
    client.write(&all).await;
    assert!(server.tasks.stop(PATIENCE).await);
    assert_eq!(server.stored("telemetry").await.len(), MESSAGES);
}
