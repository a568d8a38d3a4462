//! Tests MQTT.js with the scenario in mqttjs_story.mjs.

use std::process::Command;

use super::harness::{STORY, open_gateway, succeeds};
use crate::support::nodejs::modules;

#[test]
#[ignore = "needs Node.js"]
fn mqttjs_works_in_both_versions_over_tcp_tls_and_websocket() {
    let mut gateway = open_gateway("");
    let mut stored = 0;
    for protocol in ["4", "5"] {
        let ways = [
            ("mqtt", gateway.mqtt.port(), false),
            ("mqtts", gateway.mqtts.port(), true),
            ("ws", gateway.ws.port(), false),
            ("wss", gateway.wss.port(), true),
        ];
        for (scheme, port, tls) in ways {
            let name = format!("js-{protocol}-{scheme}");
            let ca = if tls { gateway.path("ca.pem") } else { "-".into() };
            let mut command = Command::new("node");
            command.arg("tests/mqtt/clients/mqttjs_story.mjs").arg(modules());
            command.args([&*format!("{scheme}://localhost:{port}"), &*name, protocol]).arg(ca);
            succeeds(&mut command, &gateway, &name);
            stored += STORY;
            gateway.wait_stored_exactly(stored);
        }
    }
}

#[test]
#[ignore = "needs Node.js"]
fn mqttjs_works_with_mqtt_3_1() {
    let mut gateway = open_gateway("");
    let mut command = Command::new("node");
    command.arg("tests/mqtt/clients/mqttjs_story.mjs").arg(modules());
    command.args([&*format!("mqtt://localhost:{}", gateway.mqtt.port()), "old", "3", "-"]);
    succeeds(&mut command, &gateway, "old");
    gateway.wait_stored_exactly(STORY);
}
