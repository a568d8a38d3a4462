//! Tests a bridge with a full outbox: nothing is acknowledged, and the remote broker keeps the messages until there is
//! space.

use std::time::{Duration, Instant};

use super::harness::{PATIENCE, binary, start_bridge};
use crate::support::broker::Broker;
use crate::support::gateway::Gateway;
use crate::support::mosquitto::Mosquitto;
use crate::support::setup;

/// Message count that overfills the outbox.
const FILLING: u64 = 250;
/// Message count above the limit of unacknowledged messages.
const WAITING: u64 = 150;
const MESSAGE_BYTES: usize = 100 << 10;

fn publish(mosquitto: &Mosquitto, qos: &str, topic: &str, bytes: usize, n: u64) {
    let payload = mosquitto.dir().join("payload");
    std::fs::write(&payload, vec![b'x'; bytes]).unwrap();
    mosquitto.publish(&["-q", qos, "-t", topic, "-f", payload.to_str().unwrap(), "--repeat", &n.to_string()]);
}

/// Fills an outbox of 16 MiB and returns the number of stored messages.
fn fill(mosquitto: &Mosquitto, gateway: &Gateway) -> u64 {
    // QoS 0 messages that do not fit are dropped and counted, without blocking others.
    publish(mosquitto, "0", "devices/a/t", MESSAGE_BYTES, FILLING);
    let begun = Instant::now();
    while gateway.stored() + gateway.bridge_counter("bridge_dropped") < FILLING {
        assert!(begun.elapsed() < PATIENCE, "{} and {}", gateway.stored(), gateway.bridge_counter("bridge_dropped"));
        std::thread::sleep(Duration::from_millis(50));
    }
    let full = gateway.stored();
    assert!(full < FILLING);
    full
}

#[test]
#[ignore = "needs mosquitto"]
fn remote_broker_keeps_bridged_messages_while_outbox_is_full() {
    let pulsar = Broker::start();
    let mosquitto = Mosquitto::start();
    setup::provision(binary(), mosquitto.dir(), &pulsar, 1);
    pulsar.stop();
    let sections = format!("[outbox]\nmax_bytes = \"16MiB\"\n[uplink]\npulsar = [\"{}\"]\n", pulsar.service_url());
    // The shortest keep-alive: the connection outlives several of them.
    let mut gateway = start_bridge(&mosquitto.url(), "keep_alive = \"5s\"", &sections);
    gateway.wait_connected();
    let full = fill(&mosquitto, &gateway);
    publish(&mosquitto, "1", "devices/a/t", MESSAGE_BYTES, WAITING);
    // Depending on the last messages, either the lane is full or the bridge has used its share.
    let says_why = |why: &str| why.contains("is full") || why.contains("its share of the disk");
    gateway.wait_bridge("to say that it waits", |b| b["waiting"].as_str().is_some_and(says_why));
    std::thread::sleep(Duration::from_secs(12));
    let status = gateway.bridge_status();
    assert_eq!((&status["connected"], status["waiting"].is_string()), (&true.into(), true), "{status}");
    assert!(status["unacknowledged"].as_u64().unwrap() > 0);
    assert_eq!(gateway.bridge_counter("bridge_connects"), 1, "{}", gateway.process.log_tail());
    assert!(gateway.stored() < full + WAITING);
    pulsar.restart();
    gateway.wait_stored(full + WAITING);
    gateway.process.wait_drained(PATIENCE);
    assert_eq!(gateway.stored(), full + WAITING, "each once");
    gateway.wait_bridge("to wait no more", |bridge| bridge["waiting"].is_null());
}

/// With its default limit, mosquitto drops outgoing packets beyond 1000 unread ones, even with QoS 1 and 2, and
/// considers them sent.
#[test]
#[ignore = "needs mosquitto"]
fn bridge_recovers_messages_mosquitto_dropped_while_outbox_was_full() {
    let mosquitto = Mosquitto::with("allow_anonymous true\nmax_queued_messages 1000\n");
    let sections = "[outbox]\nmax_bytes = \"16MiB\"\n[[mapping]]\ntopic = \"unstored/#\"\nupstream = false\n";
    let mut gateway = start_bridge(&mosquitto.url(), "in_flight = 1", sections);
    gateway.wait_connected();
    let full = fill(&mosquitto, &gateway);
    publish(&mosquitto, "1", "devices/a/t", MESSAGE_BYTES, 3);
    gateway.wait_bridge("to take no more", |b| b["waiting"].is_string() && b["unacknowledged"] == 1);
    publish(&mosquitto, "0", "unstored/a", 10 << 10, 6000);
    // mosquitto sends the first 20 immediately, which is its in-flight limit.
    publish(&mosquitto, "1", "devices/a/t", 10, 200);
    gateway.edit_config("16MiB", "1GiB");
    gateway.signal("HUP");
    gateway.wait_stored(full + 3 + 200);
}

#[test]
#[ignore = "needs mosquitto"]
fn short_backpressure_does_not_make_bridge_reconnect() {
    let mosquitto = Mosquitto::start();
    let mut gateway = start_bridge(&mosquitto.url(), "in_flight = 1", "");
    gateway.wait_connected();
    publish(&mosquitto, "1", "devices/a/t", 10, 200);
    gateway.wait_stored(200);
    gateway.wait_quiet();
    assert_eq!(gateway.bridge_counter("bridge_connects"), 1, "{}", gateway.process.log_tail());
}
