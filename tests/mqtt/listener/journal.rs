//! Tests that nothing is acknowledged when the journal fails to store it.

use std::assert_matches;
use std::time::Duration;

use tidegate_config::edge::Mapping;
use tidegate_storage::journal::AppendError;

use super::harness::MqttServer;
use crate::support::mqtt::{Client, Options, Reply, packet, retained, text};

/// Asserts that the connection closes without an acknowledgment. MQTT 5.0 may send DISCONNECT first.
async fn is_not_answered(mut client: Client, what: &str) {
    loop {
        match client.next_or_end().await {
            None => return,
            Some(Reply::Disconnect { reason }) if reason >= 0x80 => {}
            Some(other) => panic!("{what}: {other:?} although nothing is on disk"),
        }
    }
}

/// Creates an offline session subscribed to `#` with QoS 1.
async fn absent(server: &MqttServer) {
    let mut client = server.connect(Options::new("absent").stays()).await;
    client.subscribe("#", 1).await;
    client.disconnect().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_packet_is_not_acknowledged_if_saving_session_state_fails() {
    let server = MqttServer::start(|c| {
        c.mappings = vec![Mapping { topic: "local/#".into(), upstream: false, ..Mapping::default() }];
    });
    absent(&server).await;
    let options = |name: &str, v5: bool| if v5 { Options::new(name) } else { Options::v311(name) };
    let mut clients = Vec::new();
    for v5 in [true, false] {
        for topic in ["devices/d/reading", "local/x"] {
            for (qos, retain) in [(1, false), (2, false), (1, true)] {
                let client = server.connect(options(&format!("{v5} {topic} {qos} {retain}"), v5)).await;
                clients.push((client, topic, qos, retain));
            }
        }
    }
    let mut subscriber = server.connect(Options::new("subscriber").stays()).await;
    let mut other = server.connect(Options::new("other")).await;
    server.hub.journal().close().await;
    assert_matches!(server.hub.journal().append(&[b"x"]), Err(AppendError::Closed));

    for (mut client, topic, qos, retain) in clients {
        // One more behind it, which needs no record of its own.
        let packets = [1, 2].map(|id| client.publish_bytes(topic, b"x", qos, id));
        let bytes = if retain { packets.map(retained) } else { packets }.concat();
        client.write(&bytes).await;
        is_not_answered(client, &format!("{topic} with {qos}, retain {retain}")).await;
    }
    let filter = [&[0, 9, 0][..], &text("a/b"), &[1]].concat();
    subscriber.write(&packet(0x82, &filter)).await;
    is_not_answered(subscriber, "SUBSCRIBE").await;
    // Packets that need no durability still work.
    other.ping().await;

    let sessions = server.hub.counts().sessions;
    for (options, refused) in
        [(Options::new("kept").stays(), 0x88), (Options { clean: false, ..Options::v311("old") }, 3)]
    {
        let stream =
            tokio::net::TcpStream::connect(server.address(tidegate_ingest::mqtt::transport::TransportKind::Tcp)).await;
        let mut client = Client::raw(stream.unwrap(), options.v5);
        client.write(&options.bytes()).await;
        assert_eq!(client.next().await, Reply::Connack { present: false, reason: refused });
    }
    assert_eq!(server.hub.counts().sessions, sessions, "a client that was told no has no session");
}

/// Data that was written but not synced is lost in a power cut.
#[tokio::test(flavor = "multi_thread")]
async fn durable_mqtt_acknowledgments_are_sent_only_after_disk_sync() {
    let server = MqttServer::start(|c| {
        c.mappings = vec![Mapping { topic: "local/#".into(), upstream: false, ..Mapping::default() }];
    });
    absent(&server).await;
    let syncs = || server.metric("tidegate_journal_sync_seconds_count{journal=\"mqtt\"}");
    let mut before = syncs();
    let mut waited = |what: &str| {
        let now = syncs();
        assert!(now > before, "{what} came without a sync");
        before = now;
    };
    let mut client = server.connect(Options::new("a").stays()).await;
    waited("CONNACK of a session that stays");
    client.subscribe("other", 1).await;
    waited("SUBACK");
    client.publish_and_wait("local/x", "for who is away").await;
    waited("PUBACK");
    let id = client.retain("local/state", "kept").await;
    client.puback(id).await;
    waited("PUBACK of a retained message");
    let id = client.publish("local/x", "once", 2).await;
    assert_matches!(client.next().await, Reply::Pubrec { id: got, reason: 0 | 0x10, .. } if got == id);
    waited("PUBREC");
    client.answer(0x62, id).await;
    assert_eq!(client.next().await, Reply::Pubcomp { id, reason: 0 });
    waited("PUBCOMP");
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_status_warns_of_failing_mqtt_session_storage_until_disk_recovers() {
    let edge = super::kill::start();
    let warnings =
        |page: &str| edge.process.get(page).map_or(usize::MAX, |p| p["warnings"].as_array().map_or(0, Vec::len));
    let patience = Duration::from_secs(60);
    assert_eq!((warnings("/readyz"), warnings("/v1/status")), (0, 0));
    let journal = edge.path("data/mqtt");
    std::fs::remove_dir_all(&journal).unwrap();
    // The next segment cannot be made.
    let mut client = Client::connect(edge.mqtt, Options::v311("a")).await;
    let payload = vec![b'x'; 900_000];
    loop {
        client.retain("site/x", &payload).await;
        if client.next_or_end().await.is_none() {
            break;
        }
    }
    crate::support::eventually("it is said", patience, || warnings("/readyz"), |n| *n == 1).await;
    assert_eq!(warnings("/v1/status"), 1);
    let mut other = Client::connect(edge.mqtt, Options::new("clean")).await;
    other.publish_and_wait("devices/d/r", "events go on").await;
    std::fs::create_dir(&journal).unwrap();
    crate::support::eventually("it works again", patience, || warnings("/readyz"), |n| *n == 0).await;
    let id = other.retain("site/new", "1").await;
    other.puback(id).await;
}
