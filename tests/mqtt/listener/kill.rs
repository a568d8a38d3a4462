//! Tests that MQTT state survives kill -9.

use std::assert_matches;
use std::time::Duration;

use crate::support::gateway::Gateway;
use crate::support::mqtt::{Options, PATIENCE, Reply, duplicate};
use crate::support::size;

pub fn start() -> Gateway {
    let local = "[[mapping]]\ntopic = \"site/#\"\nupstream = false\n";
    Gateway::builder().mqtt("http_topic = \"http/{device}/{type}\"").sections(local).start()
}

#[tokio::test(flavor = "multi_thread")]
async fn qos_2_message_is_stored_once_across_kill_at_any_step() {
    let mut edge = start();
    let rounds = size(6, 100);
    for round in 1..=rounds {
        let mut client = edge.client(Options::new("a").stays()).await;
        let publish = client.publish_bytes("devices/d/r", b"1", 2, 9);
        client.write(&publish).await;
        // Before, while and after it is stored.
        tokio::time::sleep(Duration::from_micros(300 * (round - 1))).await;
        edge.kill_and_restart();
        let mut client = edge.client(Options::new("a").stays()).await;
        let again = duplicate(client.publish_bytes("devices/d/r", b"1", 2, 9));
        client.write(&again).await;
        assert_matches!(client.next().await, Reply::Pubrec { id: 9, reason: 0 | 0x10, .. });
        assert_eq!(edge.stored(), round, "sent twice, stored once");
        // The state between PUBREC and PUBREL survives too.
        edge.kill_and_restart();
        let mut client = edge.client(Options::new("a").stays()).await;
        assert!(client.present);
        client.write(&again).await;
        assert_matches!(client.next().await, Reply::Pubrec { id: 9, reason: 0 | 0x10, .. });
        client.answer(0x62, 9).await;
        assert_eq!(client.next().await, Reply::Pubcomp { id: 9, reason: 0 });
        assert_eq!(edge.stored(), round);
        client.disconnect().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_sessions_and_retained_messages_survive_gateway_kill() {
    let mut edge = start();
    let mut client = edge.client(Options::new("a").stays()).await;
    client.subscribe("site/#", 1).await;
    client.disconnect().await;
    let mut other = edge.client(Options::new("b")).await;
    for n in 0..20 {
        other.publish_and_wait("site/x", n.to_string()).await;
    }
    let id = other.retain("site/state", "kept").await;
    other.puback(id).await;
    edge.kill_and_restart();
    let mut client = edge.client(Options::new("a").stays()).await;
    assert!(client.present);
    for n in 0..20 {
        let message = client.next().await;
        assert_eq!(message.payload(), n.to_string().as_bytes());
        let Reply::Publish { id, .. } = message else { panic!("not a message") };
        client.answer(0x40, id).await;
    }
    assert_eq!(client.next().await.payload(), b"kept", "queued as well");
    let mut fresh = edge.client(Options::new("c")).await;
    fresh.subscribe("site/state", 0).await;
    assert_matches!(fresh.next().await, Reply::Publish { retain: true, .. });
}

#[tokio::test(flavor = "multi_thread")]
async fn will_of_persistent_session_is_published_after_kill() {
    let mut edge = start();
    let mut witness = edge.client(Options::new("witness").stays()).await;
    witness.subscribe("devices/#", 1).await;
    let _client = edge.client(Options::new("a").stays().will("devices/a/state", "gone")).await;
    edge.kill_and_restart();
    let mut witness = edge.client(Options::new("witness").stays()).await;
    assert!(witness.present);
    assert_eq!(witness.next().await.payload(), b"gone");
    edge.wait_for("to store the will", PATIENCE, |p| p.backlog() == Some(1));
}
