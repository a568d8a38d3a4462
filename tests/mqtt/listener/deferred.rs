//! Tests that QoS 0 messages share their syncs, and are still stored in order.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::support::eventually;
use crate::support::gateway::Gateway;
use crate::support::mqtt::{Client, Options};

const MESSAGES: u64 = 30;
const TOPIC: &str = "devices/d/reading";
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq)]
enum Device {
    StaysConnected,
    ConnectsForEachMessage,
}

/// Publishes to `address`, and checks what `gateway` stores. A stall only raises the number of allowed commits.
async fn assert_one_commit_per_second(gateway: &mut Gateway, address: SocketAddr, device: Device) {
    let mut client = Client::connect(address, Options::new("d")).await;
    let begun = Instant::now();
    for n in 0..MESSAGES {
        client.publish(TOPIC, n.to_string(), 0).await;
        if device == Device::ConnectsForEachMessage {
            client.disconnect().await;
            client = Client::connect(address, Options::new("d")).await;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    eventually("all are stored", PATIENCE, || gateway.stored(), |stored| *stored == MESSAGES).await;
    let count = || gateway.process.metric("tidegate_outbox_commit_seconds_count{lane=\"telemetry\"}");
    eventually("commits are counted", PATIENCE, count, |commits| *commits > 0.0).await;
    let commits = count();
    let seconds = begun.elapsed().as_secs_f64();
    assert!(commits <= seconds + 1.0, "{commits} commits in {seconds} s");
    assert_stored_in_order(gateway).await;
}

async fn assert_stored_in_order(gateway: &mut Gateway) {
    let events = gateway.stop_and_read_events().await;
    let numbers: Vec<u64> = events.iter().map(|event| String::from_utf8_lossy(&event.data).parse().unwrap()).collect();
    assert_eq!(numbers, Vec::from_iter(0..MESSAGES));
}

#[tokio::test(flavor = "multi_thread")]
async fn qos_0_messages_are_synced_once_a_second() {
    for device in [Device::StaysConnected, Device::ConnectsForEachMessage] {
        let mut gateway = Gateway::builder().mqtt("").start();
        let address = gateway.mqtt;
        assert_one_commit_per_second(&mut gateway, address, device).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bridged_qos_0_messages_are_synced_once_a_second() {
    let remote = Gateway::builder().name("remote").mqtt("").start();
    let bridge = format!("[[bridge]]\nname = \"old\"\nurl = \"mqtt://{}\"\n", remote.mqtt);
    let mut gateway = Gateway::builder().sections(&bridge).start();
    let subscriptions = || remote.process.metric("tidegate_mqtt_subscriptions");
    eventually("the bridge has subscribed", PATIENCE, subscriptions, |count| *count > 0.0).await;
    assert_one_commit_per_second(&mut gateway, remote.mqtt, Device::StaysConnected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledgment_and_shutdown_commit_earlier_qos_0_messages() {
    let mut gateway = Gateway::builder().mqtt("").start();
    let mut client = gateway.client(Options::new("d")).await;
    for n in 0..MESSAGES {
        if n == MESSAGES / 2 {
            client.publish_and_wait(TOPIC, n.to_string()).await;
            gateway.kill_and_restart();
            client = gateway.client(Options::new("d")).await;
        } else {
            client.publish(TOPIC, n.to_string(), 0).await;
            client.ping().await;
        }
    }
    client.disconnect().await;
    assert_stored_in_order(&mut gateway).await;
}
