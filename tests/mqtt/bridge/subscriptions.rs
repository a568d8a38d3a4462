//! Tests that each configured topic is stored once, whatever the broker remembers and however the filters overlap.

use super::harness::{PATIENCE, extension, start_bridge};
use crate::support::gateway::Gateway;
use crate::support::mosquitto::Mosquitto;

/// Waits until the broker has sent the bridge `count` packets of this type, in all its runs.
fn wait_sent(gateway: &mut Gateway, broker: &Mosquitto, packet: &str, count: usize) {
    let line = format!("Sending {packet} to tidegate-edge-old");
    let what = format!("to get {packet} number {count}");
    gateway.process.wait_for(&what, PATIENCE, |_| broker.log().matches(&line).count() >= count);
}

/// Publishes the same value on each of `topics`, and asserts that exactly those of `expected` are stored.
async fn assert_stored(gateway: &mut Gateway, broker: &Mosquitto, topics: &[&str], expected: &[&str]) {
    for topic in topics {
        broker.publish(&["-t", topic, "-m", "1", "-q", "1"]);
    }
    gateway.wait_stored(expected.len() as u64);
    let events = gateway.stop_and_read_events().await;
    let stored: Vec<&str> = events.iter().filter_map(|event| extension(event, "mqtttopic")).collect();
    assert_eq!(stored, expected);
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn changed_filters_hold_after_broker_is_killed_before_its_save() {
    for version in ["3.1.1", "5.0"] {
        let mut broker = Mosquitto::start();
        let keys = format!("version = \"{version}\"\ntopics = [\"kept\", \"removed\"]\nkeep_alive = \"1h\"");
        let mut gateway = start_bridge(&broker.url(), &keys, "");
        gateway.wait_first_subscription("old");
        gateway.stop();
        broker.stop();
        broker.restart();
        gateway.edit_config("\"removed\"", "\"added\"");
        gateway.start_again();
        wait_sent(&mut gateway, &broker, "UNSUBACK", 1);
        broker.kill9();
        broker.restart();
        wait_sent(&mut gateway, &broker, "UNSUBACK", 2);
        assert_stored(&mut gateway, &broker, &["removed", "added", "kept"], &["added", "kept"]).await;
    }
}

#[test]
#[ignore = "needs mosquitto"]
fn bridge_is_a_problem_until_its_topics_have_had_a_message() {
    let broker = Mosquitto::start();
    let mut gateway = start_bridge(&broker.url(), "topics = [\"plant/#\"]", "");
    let is_silent = |gateway: &Gateway| gateway.status()["problems"].to_string().contains("bridge-silent");
    gateway.wait_connected();
    assert!(is_silent(&gateway));
    broker.publish(&["-t", "plant/oven", "-m", "1", "-q", "1"]);
    gateway.wait_stored(1);
    assert!(!is_silent(&gateway));

    let saved = gateway.data_dir().join("silences");
    gateway.process.wait_for("to save the first message", PATIENCE, |_| saved.exists());
    gateway.kill_and_restart();
    gateway.wait_connected();
    assert!(!is_silent(&gateway), "rare messages are no problem after a restart");

    gateway.stop();
    gateway.edit_config("plant/#", "plnat/#");
    gateway.start_again();
    gateway.wait_connected();
    assert!(is_silent(&gateway));
}

/// A broker has such a session if it lost the old one, and its answer to the next CONNECT did not arrive.
#[tokio::test]
#[ignore = "needs mosquitto"]
async fn bridge_subscribes_again_in_a_present_but_empty_session() {
    let broker = Mosquitto::start();
    let mut gateway = start_bridge(&broker.url(), "topics = [\"a\"]\nkeep_alive = \"5s\"", "");
    gateway.wait_first_subscription("old");
    gateway.stop();
    broker.publish(&["-i", "tidegate-edge-old", "-t", "nothing", "-n", "-q", "1"]);
    broker.publish(&["-i", "tidegate-edge-old", "-t", "nothing", "-n", "-q", "1", "--disable-clean-session"]);
    let before = broker.log().matches("Sending SUBACK").count();
    gateway.start_again();
    wait_sent(&mut gateway, &broker, "SUBACK", before + 1);
    assert_stored(&mut gateway, &broker, &["a"], &["a"]).await;
}

#[tokio::test]
#[ignore = "needs mosquitto"]
async fn overlapping_filters_store_each_message_once() {
    for (version, sends_copies) in [("3.1.1", true), ("3.1.1", false), ("5.0", true)] {
        let broker = Mosquitto::with(&format!("allow_anonymous true\nallow_duplicate_messages {sends_copies}\n"));
        let keys = format!("version = \"{version}\"\ntopics = [\"a/#\", \"a/1\", \"b/+/temp\", \"b/oven/+\"]");
        let mut gateway = start_bridge(&broker.url(), &keys, "");
        gateway.wait_first_subscription("old");
        let topics = ["b/pump/other", "a/1", "b/oven/temp", "b/oven/temp", "b/pump/temp", "b/oven/door"];
        assert_stored(&mut gateway, &broker, &topics, &topics[1..]).await;
    }
}
