//! Each product is connected in at most three commands, gets its units, fires a rule, and ends with its will.

use std::net::SocketAddr;
use std::sync::OnceLock;

use serde_json::json;

use super::{Device, REQUIRED, Site, login, while_sending};
use crate::cloud::history::eventually;
use crate::support::gateway::post_event;
use crate::support::mosquitto::Mosquitto;
use crate::support::mqtt::Options;

fn inverter(site: &Site) -> Device {
    // No list of words knows this will.
    Device::connect(site.mqtt(), Options::v311("a81f").will("inverter/link", "gone")).unwrap()
}

fn send_power(inverter: &Device) {
    inverter.retain("inverter/ac/power", "400");
    inverter.retain("inverter/dc/voltage", "38.5");
}

#[test]
fn esphome_node_becomes_one_device_with_its_units() {
    let mut site = Site::with_mqtt("");
    let node = Device::connect(site.mqtt(), Options::v311("cold-a1").will("cold/status", "offline")).unwrap();
    for (id, name, unit) in [("t", "temperature", "°C"), ("humidity", "Humidity", "%")] {
        let announcement = json!({
            "name": name, "unit_of_meas": unit, "stat_t": format!("cold/sensor/{id}/state"), "avty_t": "cold/status",
            "dev": {"ids": "a1", "name": "cold"},
        });
        node.retain(&format!("homeassistant/sensor/cold/{id}/config"), &announcement.to_string());
    }
    let send = || {
        node.retain("cold/sensor/t/state", "5");
        node.retain("cold/sensor/humidity/state", "80");
        node.publish("cold/debug", "[I] setup finished");
    };
    send();
    site.wait_listed("cold/debug");
    site.watch("device = 'cold/*'\nseries = 'state'\nabove = 50");
    site.wait_listed("warning: watch");

    let said = site.listen("--yes", send);
    assert!(said.contains("ends 5 devices") && said.contains("the rule watch may watch some of them"), "{said}");
    while_sending(send, || {
        site.wait_devices(&["cold"]);
        site.wait_listed("humidity 80 %, temperature 5 °C");
    });
    site.server.wait_until("/v1/devices", |page| page["states"]["removed"] == 5);
    assert!(site.listen("", send).contains("nothing to propose"));

    site.watch("series = 'temperature'\nabove = -15");
    site.wait_listed("warning: watch");
    drop(node);
    site.wait_listed("temperature has no value");
}

#[test]
fn tasmota_plug_with_a_token_gets_its_preset_and_its_topics() {
    let mut site = Site::with_mqtt(REQUIRED);
    let token = site.add_device("plug");
    site.wait_listed("added  never");
    let address = site.mqtt();
    let connect = || Device::connect(address, login("plug", &token).will("tele/tasmota_7B3E52/LWT", "Offline"));
    assert!(connect().is_none());

    // The plug keeps its first connection. A second one could take over from it, which is listed as a refusal.
    let connected = OnceLock::new();
    let said = site.listen("--yes", || {
        if connected.get().is_none()
            && let Some(plug) = connect()
        {
            assert!(connected.set(plug).is_ok());
        }
    });
    assert!(said.contains("may not publish its will to tele/tasmota_7B3E52/LWT"), "{said}");
    let plug = connected.into_inner().or_else(connect).unwrap();
    let send = || plug.publish("tele/tasmota_7B3E52/SENSOR", r#"{"ENERGY":{"Power":851}}"#);
    let said = site.listen_for("", &["stored as tasmota_7B3E52: ENERGY.Power"], send);
    assert!(!said.contains("REFUSED"), "{said}");
    site.wait_devices(&["tasmota_7B3E52"]);
    site.wait_listed("ENERGY.Power 851 W");
    assert!(!site.ok("devices list").contains("never"));
    // The command warns only if the gateway answers within five seconds.
    eventually("the warning", || {
        let (code, said) = site.run("devices command send plug off --gateway gw-0");
        assert_eq!(code, 0, "{said}");
        said.contains("plug has not subscribed to its commands")
    });

    site.watch("series = 'ENERGY.Power'\nabove = 800");
    site.wait_listed("warning: watch");
    drop(plug);
    site.wait_listed("ENERGY.Power has no value");
}

#[test]
fn added_device_may_use_the_topics_that_it_was_given() {
    let site = Site::with_mqtt(REQUIRED);
    let token = site.ok("devices add meter --topic meters/7/# --gateway gw-0 --wait");
    let meter = Device::connect(site.mqtt(), login("meter", token.trim()).will("meters/7/status", "0")).unwrap();
    meter.publish("meters/7/flow", "3");
    meter.publish("devices/meter/reading", r#"{"t":1}"#);
    site.wait_listed("meters/7/flow 3, t 1");
}

#[test]
#[ignore = "needs mosquitto"]
fn zigbee2mqtt_behind_a_bridge_gets_its_preset_and_units() {
    let mosquitto = Mosquitto::start();
    let mut site = Site::with_mqtt("");
    let address = SocketAddr::from(([127, 0, 0, 1], mosquitto.port()));
    let options = Options::v311("z2m").will("zigbee2mqtt/bridge/state", r#"{"state":"offline"}"#);
    let hub = Device::connect(address, options).unwrap();
    let announcement = json!({
        "availability": [{"topic": "zigbee2mqtt/bridge/state"}], "device": {"identifiers": ["z_1"], "name": "Cellar"},
        "state_topic": "zigbee2mqtt/Cellar", "unit_of_measurement": "hPa", "value_template": "{{ value_json[\"pressure\"] }}",
    });
    hub.retain("homeassistant/sensor/0x01/pressure/config", &announcement.to_string());
    hub.retain("zigbee2mqtt/bridge/state", r#"{"state":"online"}"#);
    site.ok(&format!("config set bridge.site.name=site bridge.site.url={} --gateway gw-0 --wait", mosquitto.url()));
    site.wait_listed("homeassistant/sensor/0x01");

    // The sensor sleeps while the gateway listens.
    let send_state = || hub.publish("zigbee2mqtt/bridge/state", r#"{"state":"online"}"#);
    site.listen("--yes", send_state);
    let send_all = || {
        send_state();
        hub.publish("zigbee2mqtt/Cellar", r#"{"pressure":1008,"temperature":9}"#);
    };
    while_sending(send_all, || {
        site.wait_listed("pressure 1008 hPa, temperature 9 °C");
        site.wait_devices(&["Cellar", "zigbee2mqtt/bridge"]);
    });
    site.watch("series = 'temperature'\nabove = 8");
    site.wait_listed("warning: watch");
    drop(hub);
    // `journeys::deaths` follows a hub's will to its devices, which takes two minutes.
    site.wait_listed("state offline");
}

#[test]
fn inverter_without_announcements_is_one_device_whose_values_end() {
    let mut site = Site::with_mqtt("");
    let inverter = inverter(&site);
    site.listen("--yes", || send_power(&inverter));
    while_sending(|| send_power(&inverter), || site.wait_devices(&["inverter"]));
    // The mappings may have changed between the two values.
    send_power(&inverter);
    site.watch("series = 'ac/power'\nabove = 300");
    site.wait_listed("warning: watch");

    inverter.retain("inverter/dc/voltage", "");
    site.wait_listed("ac/power 400, dc/voltage has no value");
    drop(inverter);
    site.wait_listed("ac/power has no value");
}

#[test]
fn logger_that_posts_samples_needs_only_its_token() {
    let mut site = Site::with_mqtt(REQUIRED);
    let token = site.add_device("logger");
    let url = site.gateways[0].url();
    let body = r#"{"readings":[{"time":"2024-12-01T10:00:00Z","temp":4},{"time":"2024-12-01T10:05:00Z","temp":9}]}"#;
    site.watch("series = 'readings.temp'\nabove = 8");
    let send = || assert_eq!(post_event(&url, "logger", Some(&token), body), Some(202));
    let said = site.listen_for("", &["stored as logger"], send);
    assert!(said.contains("nothing to propose"), "{said}");
    site.wait_listed("readings.temp was 9 (");
    site.wait_listed("warning: watch");
}

#[test]
fn own_mapping_is_tried_and_written_into_the_directory() {
    let mut site = Site::with_mqtt("");
    let inverter = inverter(&site);
    let mapping = "[[mapping]]\ntopic = \"inverter/{side}/{name}\"\nsubject = \"roof\"\nseries = \"{side}.{name}\"\n";
    let file = site.file("mine.toml", mapping);
    let said = site.listen(&format!("--mapping {file}"), || send_power(&inverter));
    assert!(said.contains("ac.power 400") && said.contains("nothing was changed"), "{said}");

    let apply = site.commit(&[("fleet", "[http]\nmax_batch = 7\n")]);
    let dir = site.server.path("work/git").display().to_string();
    site.listen(&format!("--mapping {file} --dir {dir} --yes"), || send_power(&inverter));
    assert_eq!(std::fs::read_to_string(format!("{dir}/gateways/gw-0.toml")).unwrap(), mapping);
    let send = || send_power(&inverter);
    while_sending(send, || {
        site.ok(&apply);
        site.wait_devices(&["roof"]);
    });
}

#[test]
fn pattern_removes_devices_and_ends_their_alerts() {
    let mut site = Site::with_mqtt("");
    let hub = Device::connect(site.mqtt(), Options::v311("hub")).unwrap();
    for topic in ["ble/a", "ble/b", "water"] {
        hub.publish(topic, r#"{"rssi":-70}"#);
    }
    site.watch("device = 'ble/*'\nseries = 'rssi'\nbelow = -60");
    site.server.wait_until("/v1/devices", |page| page["states"]["warning"] == 2);

    site.fails("devices remove water/* --gateway gw-0", 64, "no device matches");
    site.fails("devices remove ble/* --gateway gw-0 --yes", 0, "removed 2 devices");
    site.wait_devices(&["water"]);
}
