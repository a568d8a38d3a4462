//! Tests that messages do not loop when mosquitto and a gateway with `local = true` bridge to each other.

use std::time::Duration;

use super::harness::{PATIENCE, start_bridge};
use crate::support::gateway::Gateway;
use crate::support::mosquitto::Mosquitto;
use crate::support::ports::free_port;

/// Bridges all topics in both directions. A message may arrive once per bridge, but no more.
fn both_ways(theirs: &str, ours: &str) -> Gateway {
    // Another address than that of HTTP, which may be given the same port.
    let port = free_port();
    let broker = Mosquitto::with(&format!(
        "allow_anonymous true\nconnection tidegate\naddress 127.0.0.2:{port}\ntopic # both 1\nnotifications false\n\
         restart_timeout 1\nbridge_protocol_version {theirs}\n"
    ));
    let listen = format!("[mqtt]\nlisten = \"127.0.0.2:{port}\"\n");
    let mut gateway = start_bridge(&broker.url(), &format!("local = true\nversion = \"{ours}\""), &listen);
    gateway.wait_connected();
    gateway.process.wait_for("mosquitto to subscribe", PATIENCE, |p| p.metric("tidegate_mqtt_subscriptions") >= 1.0);
    for n in 0..5 {
        broker.publish(&["-t", "plant/7", "-m", &n.to_string(), "-q", "1"]);
    }
    gateway.wait_stored(10);
    gateway.wait_quiet();
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!(gateway.stored(), 10);
    gateway
}

/// mosquitto identifies itself as a bridge with a bit that is not part of MQTT 3.1.1.
#[test]
#[ignore = "needs mosquitto"]
fn mqtt_3_bridge_does_not_loop_messages() {
    let gateway = both_ways("mqttv311", "3.1.1");
    assert_eq!(gateway.bridge_counter("bridge_looped"), 0);
}

/// With MQTT 5.0, mosquitto does not identify itself as a bridge, but forwards user properties.
#[test]
#[ignore = "needs mosquitto"]
fn mqtt_5_bridge_does_not_loop_messages() {
    let gateway = both_ways("mqttv50", "5.0");
    assert_eq!(gateway.bridge_counter("bridge_looped"), 5);
}
