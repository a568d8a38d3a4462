//! Tests retained messages that mosquitto replays: to a `[[bridge]]`, and through a bridge of its own.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use super::harness::{PATIENCE, extension, start_bridge};
use crate::support::gateway::Gateway;
use crate::support::mosquitto::Mosquitto;
use crate::support::mqtt::{Client, Options};
use crate::support::ports::free_port;

/// Makes the outbox forget event IDs at once, as it does after ten minutes.
const FORGETFUL: &str = "[outbox]\ndedup_window = \"0s\"\n";

fn retain(broker: &Mosquitto, topic: &str, payload: &str) {
    let payload: &[&str] = if payload.is_empty() { &["-n"] } else { &["-m", payload] };
    broker.publish(&[&["-t", topic, "-q", "1", "-r"], payload].concat());
}

/// Starts the stopped gateway again, after mosquitto has lost its session but not its retained messages.
fn restart_without_session(gateway: &mut Gateway, broker: &Mosquitto) {
    broker.publish(&["-i", "tidegate-edge-old", "-t", "nothing", "-n", "-q", "1"]);
    gateway.process.restart();
}

/// Waits until `count` messages have come over the bridge since the start, and all are stored or dropped.
fn wait_messages(gateway: &mut Gateway, count: u64) {
    gateway.wait_bridge("to get the messages", |b| b["messages"].as_u64() >= Some(count) && b["unacknowledged"] == 0);
}

/// Stops the gateway and describes each of its events as `topic=data`, followed by ` retained` for a replay.
async fn stored(gateway: &mut Gateway) -> Vec<String> {
    let describe = |event: &tidegate_common::event::Event| {
        let mark = if extension(event, "retained") == Some("true") { " retained" } else { "" };
        format!("{}={}{mark}", extension(event, "mqtttopic").unwrap(), String::from_utf8_lossy(&event.data))
    };
    gateway.stop_and_read_events().await.iter().map(describe).collect()
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn bridge_does_not_store_unchanged_retained_messages_again_after_restart() {
    for version in ["3.1.1", "5.0"] {
        let broker = Mosquitto::start();
        retain(&broker, "t/old", "1");
        let keys = format!("version = \"{version}\"\ntopics = [\"t/#\"]");
        let mut gateway = start_bridge(&broker.url(), &keys, FORGETFUL);
        wait_messages(&mut gateway, 1);
        for (topic, payload) in [("t/live", "2"), ("t/live", "2"), ("t/back", "on"), ("t/back", "off")] {
            retain(&broker, topic, payload);
        }
        wait_messages(&mut gateway, 5);
        for changes in [true, false] {
            assert_eq!(gateway.process.terminate(PATIENCE), Some(0));
            if changes {
                retain(&broker, "t/back", "on");
            }
            restart_without_session(&mut gateway, &broker);
            wait_messages(&mut gateway, 3);
        }
        let expected = ["t/old=1 retained", "t/live=2", "t/live=2", "t/back=on", "t/back=off", "t/back=on retained"];
        assert_eq!(stored(&mut gateway).await, expected, "{version}");
    }
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn bridge_does_not_store_retained_message_again_after_gateway_kill() {
    let broker = Mosquitto::start();
    retain(&broker, "t/old", "1");
    let mut gateway = start_bridge(&broker.url(), "topics = [\"t/#\"]", "");
    wait_messages(&mut gateway, 1);
    gateway.process.kill9();
    restart_without_session(&mut gateway, &broker);
    wait_messages(&mut gateway, 1);
    assert_eq!(stored(&mut gateway).await, ["t/old=1 retained"]);
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn mapping_that_skips_retained_messages_still_stores_live_bridged_messages() {
    let broker = Mosquitto::start();
    retain(&broker, "skip/a", "1");
    retain(&broker, "keep/a", "2");
    let mut gateway = start_bridge(&broker.url(), "", "[[mapping]]\ntopic = \"skip/#\"\nretained = \"skip\"\n");
    wait_messages(&mut gateway, 2);
    retain(&broker, "skip/a", "1");
    wait_messages(&mut gateway, 3);
    assert_eq!(stored(&mut gateway).await, ["keep/a=2 retained", "skip/a=1"]);
}

/// Returns the payload that a new subscriber of the gateway gets for `t/a`, or an empty one if nothing is retained.
async fn retained_locally(address: SocketAddr) -> String {
    let mut client = Client::connect(address, Options::new("reader")).await;
    client.subscribe("t/a", 0).await;
    // A retained message is delivered before a live one on the same topic. This one has QoS 0 and no retain flag.
    client.publish("t/a", "", 0).await;
    String::from_utf8(client.next().await.payload().to_vec()).unwrap()
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn bridge_updates_and_clears_local_retained_value() {
    for version in ["3.1.1", "5.0"] {
        let broker = Mosquitto::start();
        retain(&broker, "t/a", "first");
        let address = SocketAddr::from(([127, 0, 0, 2], free_port()));
        let keys = format!("version = \"{version}\"\nlocal = true");
        let mut gateway = start_bridge(&broker.url(), &keys, &format!("[mqtt]\nlisten = \"{address}\"\n"));
        wait_messages(&mut gateway, 1);
        assert_eq!(retained_locally(address).await, "first", "{version}");
        for (payload, count) in [("second", 2), ("", 3)] {
            retain(&broker, "t/a", payload);
            wait_messages(&mut gateway, count);
            assert_eq!(retained_locally(address).await, payload, "{version}");
        }
        assert_eq!(gateway.process.terminate(PATIENCE), Some(0));
        retain(&broker, "t/a", "third");
        gateway.process.restart();
        wait_messages(&mut gateway, 1);
        assert_eq!(retained_locally(address).await, "third", "{version}");
    }
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn gateway_stores_every_retained_value_that_a_mosquitto_bridge_resends() {
    let port = free_port();
    let mut broker = Mosquitto::with(&format!(
        "persistence true\nallow_anonymous true\nconnection tidegate\naddress 127.0.0.2:{port}\ntopic t/# out 1\n\
         notifications false\nrestart_timeout 1\ncleansession true\n"
    ));
    retain(&broker, "t/a", "1");
    retain(&broker, "t/b", "2");
    broker.stop();
    let sections = format!("{FORGETFUL}[mqtt]\nlisten = \"127.0.0.2:{port}\"\n");
    let mut gateway = start_bridge(&broker.url(), "topics = [\"nothing\"]", &sections);
    let answered = |process: &crate::support::process::Tidegate| -> u64 {
        let text = process.metrics();
        let lines = text.lines().filter(|line| line.starts_with("tidegate_mqtt_messages_total{"));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };
    for round in 1..=2 {
        broker.restart();
        gateway.process.wait_for("to get the replay", PATIENCE, |process| answered(process) >= 2 * round);
        broker.stop();
    }
    assert_eq!(gateway.process.terminate(PATIENCE), Some(0));
    gateway.process.restart();
    gateway.process.wait_ready(PATIENCE);
    broker.restart();
    gateway.process.wait_for("to get the replay", PATIENCE, |process| answered(process) >= 2);
    retain(&broker, "t/a", "1");
    gateway.process.wait_for("to get the live message", PATIENCE, |process| answered(process) >= 3);
    let events = stored(&mut gateway).await;
    let distinct: BTreeSet<&str> = events.iter().map(String::as_str).collect();
    assert!(events.len() >= 7, "three replays of two values, and the live message: {events:?}");
    assert_eq!(distinct, ["t/a=1", "t/b=2"].into());
}
