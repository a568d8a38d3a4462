//! Tests the timing and order of MQTT acknowledgments, and the reason codes of rejections.

use std::assert_matches;
use std::time::Duration;

use tidegate_config::edge::{Durability, Lane, Mapping};

use super::harness::MqttServer;
use crate::support::mqtt::{Options, Reply, duplicate};

fn local(topic: &str) -> Mapping {
    Mapping { topic: topic.into(), upstream: false, ..Mapping::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn pubacks_are_sent_in_order_after_the_commit() {
    const MESSAGES: u64 = 2000;
    const IN_FLIGHT: u64 = 50;
    let server = MqttServer::start(|_| {});
    let mut client = server.connect(Options::new("a")).await;
    let mut sent = Vec::new();
    for n in 1..=MESSAGES {
        sent.push(client.publish("devices/d/reading", n.to_string(), 1).await);
        if n > IN_FLIGHT {
            let acknowledged = n - IN_FLIGHT;
            client.puback(sent[acknowledged as usize - 1]).await;
            assert!(server.last("telemetry") >= acknowledged, "{acknowledged} acknowledged before the commit");
        }
    }
    for id in &sent[(MESSAGES - IN_FLIGHT) as usize..] {
        client.puback(*id).await;
    }
    let stored = server.stored("telemetry").await;
    let numbers: Vec<u64> = stored.iter().map(|e| std::str::from_utf8(&e.data).unwrap().parse().unwrap()).collect();
    assert_eq!(numbers, (1..=MESSAGES).collect::<Vec<_>>());
    assert_eq!(server.metric("tidegate_mqtt_messages_total{qos=\"1\",fate=\"upstream\"}"), MESSAGES as f64);
}

#[tokio::test(flavor = "multi_thread")]
async fn pubacks_arrive_in_publish_order_when_messages_go_to_different_lanes() {
    let server = MqttServer::start(|c| {
        let lane = |name: &str, mqtt: &[&str]| Lane {
            name: name.into(),
            types: vec![String::new(); mqtt.len()],
            mqtt: mqtt.iter().map(|t| (*t).to_owned()).collect(),
            ..Lane::default()
        };
        c.lanes = vec![lane("alarms", &["+/alarm"]), lane("rest", &[])];
        c.mappings = vec![local("local/#")];
    });
    let mut client = server.connect(Options::new("a")).await;
    let mut sent = Vec::new();
    for n in 0..90 {
        sent.push(client.publish(["x/alarm", "x/reading", "local/x"][n % 3], "1", 1).await);
    }
    for id in sent {
        client.puback(id).await;
    }
    assert_eq!((server.last("alarms"), server.last("rest")), (30, 30));
}

/// Acknowledgments stay in order [MQTT-4.6.0-2] however many messages a client pipelines, in any protocol version.
#[tokio::test(flavor = "multi_thread")]
async fn pending_mqtt_acknowledgments_count_toward_memory_budget() {
    const MESSAGES: u16 = 20_000;
    let server = MqttServer::start(|c| {
        c.outbox.commit_wait = Duration::from_secs(3600);
        c.mappings = vec![local("local/#")];
    });
    let mut client = server.connect(Options::new("a")).await;
    client.publish("devices/d/reading", "1", 1).await;
    for _ in 0..MESSAGES {
        client.publish("local/x", "1", 1).await;
    }
    let counted = || server.metric("tidegate_mqtt_memory_bytes");
    let all = f64::from(MESSAGES) * 50.0;
    crate::support::eventually("all are counted", Duration::from_secs(60), counted, |n| *n > all).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_wait_delays_session_syncs_but_not_connects_or_deliveries() {
    let server = MqttServer::start(|c| {
        c.outbox.durability = Durability::Disk;
        c.outbox.commit_wait = Duration::from_secs(3600);
        c.mappings = vec![local("local/#")];
    });
    let mut subscriber = server.connect(Options::new("s").stays()).await;
    subscriber.subscribe("local/#", 1).await;
    let (mut client, mut sent) = (server.connect(Options::new("a")).await, Vec::new());
    for _ in 0..3 {
        sent.push(client.publish("local/x", "1", 1).await);
        let Reply::Publish { id, .. } = subscriber.next().await else { panic!("not a message") };
        subscriber.answer(0x40, id).await;
        subscriber.ping().await;
    }
    assert_eq!(client.within(Duration::from_millis(1500)).await, None, "acknowledged before the sync is due");
    subscriber.subscribe("local/other", 1).await;
    for id in sent {
        client.puback(id).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn resent_qos_2_publish_is_stored_once() {
    let server = MqttServer::start(|_| {});
    let mut client = server.connect(Options::new("a").stays()).await;
    let id = client.publish("devices/d/reading", "1", 2).await;
    assert_matches!(client.next().await, Reply::Pubrec { id: got, reason: 0 | 0x10, .. } if got == id);
    let again = duplicate(client.publish_bytes("devices/d/reading", b"1", 2, id));
    client.write(&again).await;
    assert_matches!(client.next().await, Reply::Pubrec { id: got, reason: 0 | 0x10, .. } if got == id);
    // The same over a new connection.
    drop(client);
    let mut client = server.connect(Options::new("a").stays()).await;
    assert!(client.present);
    client.write(&again).await;
    assert_matches!(client.next().await, Reply::Pubrec { id: got, reason: 0 | 0x10, .. } if got == id);
    client.answer(0x62, id).await;
    assert_eq!(client.next().await, Reply::Pubcomp { id, reason: 0 });
    assert_eq!(server.last("telemetry"), 1);
    // The id is free again: another message.
    client.write(&again).await;
    assert_matches!(client.next().await, Reply::Pubrec { .. });
    assert_eq!(server.last("telemetry"), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn qos_0_publish_is_stored_without_acknowledgment() {
    let server = MqttServer::start(|_| {});
    let mut client = server.connect(Options::new("a")).await;
    for n in 0..100 {
        client.publish("devices/d/reading", n.to_string(), 0).await;
    }
    client.publish_and_wait("devices/d/reading", "last").await;
    assert_eq!(server.last("telemetry"), 101);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_mqtt_5_publish_does_not_prevent_storing_the_next_one() {
    let server = MqttServer::start(|c| c.outbox.max_event = 1024);
    let mut client = server.connect(Options::new("a")).await;
    let mut bytes = client.publish_bytes("devices/d/r", b"1", 1, 1);
    bytes.extend(client.publish_bytes("devices/d/r", &[b'x'; 2000], 1, 2));
    bytes.extend(client.publish_bytes("devices/d/\u{7f}", b"1", 1, 3));
    bytes.extend(client.publish_bytes("devices/d/r", b"1", 1, 4));
    client.write(&bytes).await;
    client.puback(1).await;
    match client.next().await {
        Reply::Puback { id: 2, reason: 0x97, text } => assert!(text.contains("outbox.max_event"), "{text}"),
        other => panic!("{other:?}"),
    }
    match client.next().await {
        Reply::Puback { id: 3, reason: 0x90, text } => assert!(text.contains("control character"), "{text}"),
        other => panic!("{other:?}"),
    }
    client.puback(4).await;
    assert_eq!(server.last("telemetry"), 2);
    assert_eq!(server.metric("tidegate_mqtt_refused_total{reason=\"too-large\"}"), 1.0);
}

/// If disconnected, an MQTT 3.1.1 client would resend the same message forever, ahead of all others.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_acknowledges_and_drops_invalid_mqtt_3_publish_and_stays_connected() {
    let server = MqttServer::start(|c| {
        c.outbox.max_event = 1024;
        c.mappings = vec![Mapping {
            topic: "ce/#".into(),
            payload: tidegate_config::edge::Payload::CloudEvents,
            ..Mapping::default()
        }];
    });
    let mut client = server.connect(Options::v311("a")).await;
    for qos in [1, 2] {
        for (topic, payload) in [("devices/d/\u{7f}", &b"1"[..]), ("ce/x", b"no event"), ("devices/d/r", &[b'x'; 2000])]
        {
            let id = client.publish(topic, payload, qos).await;
            match client.next().await {
                Reply::Puback { id: got, .. } if qos == 1 && got == id => {}
                Reply::Pubrec { id: got, .. } if qos == 2 && got == id => {
                    client.answer(0x62, id).await;
                    assert_eq!(client.next().await, Reply::Pubcomp { id, reason: 0 });
                }
                other => panic!("{topic}: {other:?}"),
            }
        }
    }
    client.publish_and_wait("devices/d/r", "good").await;
    assert_eq!(server.last("telemetry"), 1);
    for (line, count) in [
        ("messages_total{qos=\"1\",fate=\"lost\"}", 2.0),
        ("messages_total{qos=\"2\",fate=\"lost\"}", 2.0),
        ("messages_total{qos=\"1\",fate=\"held\"}", 1.0),
        ("messages_total{qos=\"2\",fate=\"held\"}", 1.0),
        ("refused_total{reason=\"too-large\"}", 2.0),
        ("refused_total{reason=\"unfit\"}", 4.0),
    ] {
        assert_eq!(server.metric(&format!("tidegate_mqtt_{line}")), count, "{line}");
    }
}

/// With many devices, Zigbee2MQTT retains a device list that is larger than any of its other messages.
#[tokio::test(flavor = "multi_thread")]
async fn multi_megabyte_message_is_stored_and_retained_by_default() {
    let server = MqttServer::start(|_| {});
    let catalog = vec![b'x'; 3 << 20];
    let mut client = server.connect(Options::v311("zigbee2mqtt")).await;
    client.subscribe("#", 0).await;
    let id = client.retain("zigbee2mqtt/bridge/devices", &catalog).await;
    let after = client.publish("zigbee2mqtt/bridge/state", "online", 1).await;
    let (mut acknowledged, mut delivered) = (Vec::new(), Vec::new());
    while acknowledged.len() + delivered.len() < 4 {
        match client.next().await {
            Reply::Puback { id, .. } => acknowledged.push(id),
            Reply::Publish { payload, .. } => delivered.push(payload.len()),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((acknowledged, delivered), (vec![id, after], vec![catalog.len(), 6]));
    assert_eq!(server.stored("telemetry").await[0].data.len(), catalog.len());
    let mut late = server.connect(Options::new("home-assistant")).await;
    late.subscribe("zigbee2mqtt/bridge/devices", 1).await;
    assert_eq!(late.next().await.payload().len(), catalog.len());
}

/// If disconnected, the client would resend the message ahead of all others.
#[tokio::test(flavor = "multi_thread")]
async fn publish_over_packet_limit_does_not_block_its_client() {
    let server = MqttServer::start(|c| c.mqtt.max_packet = 100_000);
    for (options, reason) in [(Options::v311("old"), 0), (Options::new("new"), 0x97)] {
        let mut client = server.connect(options).await;
        for qos in [0, 1, 2] {
            let id = client.publish("devices/d/r", vec![b'x'; 1_200_000], qos).await;
            let text = match qos {
                0 => continue,
                1 => match client.next().await {
                    Reply::Puback { id: got, reason: why, text } if (got, why) == (id, reason) => text,
                    other => panic!("{other:?}"),
                },
                _ => match client.next().await {
                    Reply::Pubrec { id: got, reason: why, text } if (got, why) == (id, reason) => text,
                    other => panic!("{other:?}"),
                },
            };
            assert_eq!(text.contains("mqtt.max_packet"), reason != 0, "{text}");
        }
        client.publish_and_wait("devices/d/r", "small").await;
    }
    assert_eq!(server.last("telemetry"), 2);
    assert_eq!(server.metric("tidegate_mqtt_refused_total{reason=\"too-large\"}"), 6.0);
}

/// The broker keeps the session, but the client loses its state (`mosquitto_pub -c`, paho without persistence).
#[tokio::test(flavor = "multi_thread")]
async fn new_qos_2_message_reusing_packet_id_after_reconnect_is_stored() {
    let server = MqttServer::start(|_| {});
    for n in 0..20 {
        let mut client = server.connect(Options::v311("a").stays()).await;
        let publish = client.publish_bytes("devices/d/r", n.to_string().as_bytes(), 2, 1);
        client.write(&publish).await;
        if n % 3 != 1 {
            assert_matches!(client.next().await, Reply::Pubrec { id: 1, .. });
        }
        if n % 3 == 2 {
            client.answer(0x62, 1).await;
            assert_eq!(client.next().await, Reply::Pubcomp { id: 1, reason: 0 });
        }
    }
    let all: Vec<_> = (0..20).map(|n: u32| n.to_string()).collect();
    let stored = || async {
        let mut stored: Vec<_> =
            server.stored("telemetry").await.iter().map(|e| String::from_utf8_lossy(&e.data).into_owned()).collect();
        stored.sort_by_key(|n| n.parse::<u32>().unwrap());
        stored
    };
    // A message without PUBREC may be lost with its connection; all others are stored once.
    let stored = stored().await;
    let unique: std::collections::BTreeSet<_> = stored.iter().collect();
    assert_eq!(unique.len(), stored.len(), "{stored:?}");
    for (n, text) in all.iter().enumerate().filter(|(n, _)| n % 3 != 1) {
        assert!(stored.contains(text), "{n} of {stored:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_outbox_rejects_publishes_while_local_delivery_continues() {
    let server = MqttServer::start(|c| {
        c.outbox.max_bytes = 16 << 20;
        c.mappings = vec![local("local/#")];
    });
    let mut listener = server.connect(Options::new("listener")).await;
    listener.subscribe("local/#", 1).await;
    let mut client = server.connect(Options::new("a")).await;
    let payload = vec![b'x'; 60_000];
    let mut stored = 0;
    let text = loop {
        client.publish("devices/d/reading", &payload, 1).await;
        match client.next().await {
            Reply::Puback { reason: 0 | 0x10, .. } => stored += 1,
            Reply::Puback { reason: 0x97, text, .. } => break text,
            other => panic!("{other:?}"),
        }
        assert!(stored < 1000, "16 MiB are never full");
    };
    assert!(text.contains("has used up its share of the disk") && text.contains("retry later"), "{text}");
    client.publish_and_wait("local/x", "still here").await;
    assert_eq!(listener.next().await.payload(), b"still here");
    // MQTT 3.1.1 has no error code, so the connection is closed and the client resends.
    let mut old = server.connect(Options::v311("old")).await;
    old.publish("devices/d/reading", &payload, 1).await;
    assert!(old.ends().await);
    // QoS 0 is dropped and counted.
    client.publish("devices/d/reading", &payload, 0).await;
    client.publish_and_wait("local/x", "2").await;
    crate::support::eventually(
        "the drop is counted",
        Duration::from_secs(60),
        || server.metric("tidegate_mqtt_messages_total{qos=\"0\",fate=\"refused\"}"),
        |n| *n == 1.0,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mqtt_metrics_count_messages_and_bytes() {
    let server = MqttServer::start(|c| c.mappings = vec![local("local/#")]);
    let mut client = server.connect(Options::new("a")).await;
    client.subscribe("local/#", 0).await;
    client.publish_and_wait("local/x", "12345").await;
    client.next().await;
    client.publish_and_wait("devices/d/r", "1").await;
    for (line, value) in [
        ("mqtt_connections_total{kind=\"tcp\"}", 1.0),
        ("mqtt_connections_open{kind=\"tcp\"}", 1.0),
        ("mqtt_packets_received_total{type=\"publish\"}", 2.0),
        ("mqtt_packets_sent_total{type=\"puback\"}", 2.0),
        ("mqtt_packets_sent_total{type=\"publish\"}", 1.0),
        ("mqtt_messages_total{qos=\"1\",fate=\"local\"}", 1.0),
        ("mqtt_messages_total{qos=\"1\",fate=\"upstream\"}", 1.0),
        ("mqtt_refused_total{reason=\"full\"}", 0.0),
        ("mqtt_ack_seconds_count", 1.0),
        ("mqtt_sessions", 1.0),
        ("mqtt_subscriptions", 1.0),
        ("mqtt_dropped_total{reason=\"slow\"}", 0.0),
    ] {
        // A packet is counted after the write, so the client may receive it first.
        let metric = || server.metric(&format!("tidegate_{line}"));
        crate::support::eventually(line, Duration::from_secs(60), metric, |n| *n == value).await;
    }
    assert!(server.metric("tidegate_mqtt_received_bytes_total") > 0.0);
}
