//! Tests Eclipse Paho's Python client with the scenario in paho_story.py.

use std::process::Command;

use super::harness::{STORY, open_gateway, succeeds};
use crate::support::python::python;

#[test]
#[ignore = "needs Python"]
fn paho_works_in_both_versions_and_over_tls() {
    let mut gateway = open_gateway("");
    let mut stored = 0;
    for protocol in ["4", "5"] {
        for (api, tls) in [("1", false), ("2", false), ("2", true)] {
            let name = format!("paho-{protocol}-{api}-{tls}");
            let port = if tls { gateway.mqtts.port() } else { gateway.mqtt.port() }.to_string();
            let ca = if tls { gateway.path("ca.pem") } else { "-".into() };
            let mut command = Command::new(python());
            command.arg("tests/mqtt/clients/paho_story.py").args([&*port, &*name, protocol, api]).arg(ca);
            succeeds(&mut command, &gateway, &name);
            stored += STORY;
            gateway.wait_stored_exactly(stored);
        }
    }
    assert_eq!(gateway.process.metric("tidegate_mqtt_wills_total"), 6.0);
}

#[test]
#[ignore = "needs Python"]
fn paho_works_with_mqtt_3_1() {
    let mut gateway = open_gateway("");
    let mut command = Command::new(python());
    command.arg("tests/mqtt/clients/paho_story.py").args([&*gateway.mqtt.port().to_string(), "old", "3", "2", "-"]);
    succeeds(&mut command, &gateway, "old");
    gateway.wait_stored_exactly(STORY);
}
