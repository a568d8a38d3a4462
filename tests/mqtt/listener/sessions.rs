//! Tests sessions, wills, retained messages and session takeover.

use std::assert_matches;
use std::time::{Duration, Instant};

use super::harness::MqttServer;
use crate::support::mqtt::{Client, Options, Reply, packet, text};
use crate::support::web;

#[tokio::test(flavor = "multi_thread")]
async fn session_takeover_disconnects_the_first_connection_with_reason_code() {
    let server = MqttServer::start(|_| {});
    let mut first = server.connect(Options::new("a").stays()).await;
    let second = server.connect(Options::new("a").stays()).await;
    assert!(second.present);
    assert_eq!(first.next().await, Reply::Disconnect { reason: 0x8E });
    assert!(first.ends().await);
    let mut old = server.connect(Options::v311("b")).await;
    let _new = server.connect(Options::v311("b")).await;
    assert!(old.ends().await, "3.1.1 is not told");
}

#[tokio::test(flavor = "multi_thread")]
async fn will_of_vanished_client_reaches_subscribers_and_outbox() {
    let server = MqttServer::start(|_| {});
    let mut witness = server.connect(Options::new("witness")).await;
    witness.subscribe("devices/d/#", 1).await;
    let client = server.connect(Options::new("a").will("devices/d/state", "gone")).await;
    drop(client);
    assert_eq!(witness.next().await.payload(), b"gone");
    // Subscribers need not wait for the disk.
    tokio::time::timeout(Duration::from_secs(60), async {
        while server.last("telemetry") < 1 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap();
    // A clean DISCONNECT discards the will.
    server.connect(Options::new("b").will("devices/d/state", "not said")).await.disconnect().await;
    witness.publish_and_wait("other", "").await;
    let stored = server.stored("telemetry").await;
    assert_eq!(stored.len(), 2);
    assert_eq!((&stored[0].data[..], stored[0].subject.as_deref()), (&b"gone"[..], Some("d")));
    assert_eq!(stored[0].source, "/gateways/press-7/mqtt/a", "its sender's name, as if it had said so itself");
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alive_timeout_closes_connection_and_publishes_will() {
    let server = MqttServer::start(|_| {});
    let mut witness = server.connect(Options::new("witness")).await;
    witness.subscribe("will", 0).await;
    let begun = Instant::now();
    let mut silent = server.connect(Options { keep_alive: 3, ..Options::new("a").will("will", "w") }).await;
    let mut lively = server.connect(Options { keep_alive: 3, ..Options::new("b") }).await;
    let pings = async {
        loop {
            tokio::time::sleep(Duration::from_millis(50)).await;
            lively.ping().await;
        }
    };
    tokio::select! {
        told = silent.next() => assert_eq!(told, Reply::Disconnect { reason: 0x8D }),
        () = pings => {}
    }
    let took = begun.elapsed();
    assert!(took >= Duration::from_millis(4400) && took < Duration::from_secs(15), "{took:?}");
    assert!(silent.ends().await);
    assert_eq!(witness.next().await.payload(), b"w");
    lively.ping().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retained_and_queued_messages_reach_returning_subscriber() {
    let server = MqttServer::start(|_| {});
    let mut client = server.connect(Options::new("a").stays()).await;
    client.subscribe("site/#", 1).await;
    client.disconnect().await;
    let mut other = server.connect(Options::new("b")).await;
    other.publish_and_wait("site/x", "queued").await;
    let id = other.retain("state", "kept").await;
    other.puback(id).await;
    let mut client = server.connect(Options::new("a").stays()).await;
    assert!(client.present);
    assert_eq!(client.next().await.payload(), b"queued");
    client.subscribe("state", 1).await;
    match client.next().await {
        Reply::Publish { topic, payload, retain: true, .. } => {
            assert_eq!((&*topic, &*payload), ("state", &b"kept"[..]))
        }
        other => panic!("{other:?}"),
    }
}

/// Home Assistant subscribes to 78 filters of its own plus one per entity, one packet each, and ignores the SUBACKs.
#[tokio::test(flavor = "multi_thread")]
async fn home_assistant_style_client_receives_every_entity() {
    let server = MqttServer::start(|_| {});
    let discovery =
        (0..39).flat_map(|n| ["+/config", "+/+/config"].map(|rest| format!("homeassistant/component_{n}/{rest}")));
    let states: Vec<String> = (0..500).map(|n| format!("zigbee2mqtt/0x00158d00{n:08x}/state")).collect();
    let mut assistant = server.connect(Options::v311("home-assistant")).await;
    for (filter, id) in discovery.chain(states.iter().cloned()).zip(1_u16..) {
        assistant.write(&packet(0x82, &[&id.to_be_bytes()[..], &text(&filter), &[0]].concat())).await;
    }
    for _ in 0..78 + states.len() {
        assert_matches!(assistant.next().await, Reply::Suback { .. });
    }
    let mut bridge = server.connect(Options::v311("zigbee2mqtt")).await;
    for state in &states {
        bridge.publish(state, "ON", 0).await;
    }
    for state in &states {
        match assistant.next().await {
            Reply::Publish { topic, .. } => assert_eq!(topic, *state),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(server.metric("tidegate_mqtt_subscriptions"), 578.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_publishes_its_state_on_sys_topics() {
    let server = MqttServer::start(|c| c.mqtt.sys_interval = Duration::from_millis(50));
    let mut client = server.connect(Options::new("a")).await;
    client.subscribe("$SYS/broker/clients/connected", 0).await;
    loop {
        if client.next().await.payload() == b"1" {
            break;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn http_events_reach_local_mqtt_subscribers() {
    let edge = super::kill::start();
    let mut client = Client::connect(edge.mqtt, Options::new("a")).await;
    client.subscribe("http/#", 1).await;
    let url = format!("{}/v1/devices/d-1/events?type=reading", edge.process.url());
    tokio::task::spawn_blocking(move || web::post(&url).content_type("application/json").send("{}").unwrap())
        .await
        .unwrap();
    match client.next().await {
        Reply::Publish { topic, payload, .. } => assert_eq!((&*topic, &*payload), ("http/d-1/reading", &b"{}"[..])),
        other => panic!("{other:?}"),
    }
    let status = edge.process.get("/v1/status").unwrap();
    assert_eq!((&status["mqtt"]["connections"], &status["mqtt"]["subscriptions"]), (&1.into(), &1.into()));
    assert_eq!(status["lanes"][0]["last_seq"], 1, "it went upstream once");
}
