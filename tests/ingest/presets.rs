//! Tests the mapping presets with each product's own topics, against the real binary.

use serde_json::{Value, json};

use crate::security::identity::harness::{SOON, device, publish, start_gateway, text, tidegate, with_token};
use crate::support::gateway::Gateway;
use crate::support::mqtt::Options;

fn presets(names: &[&str]) -> String {
    names.iter().map(|name| format!("[[mapping]]\npreset = \"{name}\"\n")).collect()
}

const ALL: [&str; 10] = [
    "zigbee2mqtt",
    "home-assistant",
    "sparkplug-b",
    "tasmota",
    "shelly",
    "chirpstack",
    "thingsboard",
    "aws-iot",
    "azure-iot",
    "telegraf",
];

/// Stops the gateway and returns its events.
fn events(mut gateway: Gateway) -> Vec<Value> {
    assert_eq!(gateway.process.terminate(SOON), Some(0));
    let lines = tidegate(&["outbox", "peek", "--config", text(&gateway.path("edge.toml")), "--json", "-n", "1000"]);
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns "TYPE of SUBJECT".
fn label(event: &Value) -> String {
    format!("{} of {}", event["type"].as_str().unwrap(), event["subject"].as_str().unwrap())
}

/// Topics, and the event that each becomes. An empty text means that the message stays local.
const TOPICS: &[(&str, &str)] = &[
    ("zigbee2mqtt/lamp", "zigbee2mqtt.state of lamp"),
    ("zigbee2mqtt/floor 1/hall/lamp", "zigbee2mqtt.state of floor 1/hall/lamp"),
    ("zigbee2mqtt/floor 1/hall/lamp/availability", "zigbee2mqtt.availability of floor 1/hall/lamp"),
    ("zigbee2mqtt/floor 1/hall/lamp/set", ""),
    ("zigbee2mqtt/floor 1/hall/lamp/left/set/state", ""),
    ("zigbee2mqtt/lamp/get", ""),
    ("zigbee2mqtt/bridge/state", "zigbee2mqtt.bridge.state of zigbee2mqtt/bridge"),
    ("zigbee2mqtt/bridge/devices", ""),
    ("zigbee2mqtt/bridge/logging", ""),
    ("homeassistant/sensor/0x00124b/temperature/config", ""),
    ("homeassistant/status", ""),
    ("homeassistant/sensor/kitchen/state", "homeassistant.state of sensor.kitchen"),
    ("homeassistant/switch/pump/set", ""),
    ("spBv1.0/plant/NBIRTH/line-1", "sparkplug.NBIRTH of plant/line-1"),
    ("spBv1.0/plant/DDATA/line-1/press", "sparkplug.DDATA of plant/line-1"),
    ("spBv1.0/plant/NCMD/line-1", ""),
    ("spBv1.0/STATE/scada", ""),
    ("tele/tasmota_A1B2C3/SENSOR", "tasmota.SENSOR of tasmota_A1B2C3"),
    ("stat/tasmota_A1B2C3/POWER", "tasmota.POWER of tasmota_A1B2C3"),
    ("pump/tele/LWT", "tasmota.LWT of pump"),
    ("stat/tasmota_A1B2C3/LOGGING", ""),
    ("cmnd/tasmota_A1B2C3/POWER", ""),
    ("tasmota/discovery/A1B2C3D4E5F6/config", ""),
    ("shellies/shelly1pm-A1/relay/0/power", "shelly.relay.0.power of shelly1pm-A1"),
    ("shellies/shelly1pm-A1/relay/0/command", ""),
    ("shellies/announce", ""),
    ("shellyplus1-b2/events/rpc", "shelly.events.rpc of shellyplus1-b2"),
    ("shellies/boiler/events/rpc", "shelly.events.rpc of boiler"),
    ("shellyplus1-b2/status/switch:0", "shelly.status.switch:0 of shellyplus1-b2"),
    ("shellyplus1-b2/rpc", ""),
    ("application/17c82e96/device/0102030405060708/event/up", "chirpstack.up of 0102030405060708"),
    ("application/17c82e96/device/0102030405060708/command/down", ""),
    ("eu868/gateway/0016c001f153a14c/event/up", ""),
    ("v1/devices/me/telemetry", "thingsboard.telemetry of client-1"),
    ("v2/a", "thingsboard.attributes of client-1"),
    ("v1/devices/me/attributes/request/1", ""),
    ("v1/gateway/telemetry", "thingsboard.telemetry of client-1"),
    ("/provision/request", ""),
    ("$aws/things/press-7/shadow/update", "aws.shadow.update of press-7"),
    ("$aws/things/press-7/shadow/name/motor/update", "aws.shadow.motor.update of press-7"),
    ("$aws/rules/readings/hall/1", "aws.rule.readings of client-1"),
    ("$aws/things/press-7/shadow/get", ""),
    ("devices/press-7/messages/events/", "azure.telemetry of press-7"),
    ("devices/press-7/modules/filter/messages/events/a=1", "azure.module.filter.telemetry of press-7"),
    ("$iothub/twin/PATCH/properties/reported/?$rid=1", "azure.twin.reported of client-1"),
    ("$iothub/twin/GET/?$rid=2", ""),
    ("telegraf/web-1/cpu", "telegraf.cpu of web-1"),
    ("devices/press-7/alarm", "alarm of press-7"),
];

#[tokio::test]
async fn combined_presets_give_each_topic_its_type_and_device() {
    let gateway = start_gateway("", "", &presets(&ALL));
    let mut client = gateway.client(Options::new("client-1")).await;
    for (topic, _) in TOPICS {
        assert!(publish(&mut client, topic, "cpu idle=1").await < 0x80, "{topic}");
    }
    let events = events(gateway);
    for (topic, expected) in TOPICS {
        let without_properties = topic.trim_end_matches("a=1");
        let stored: Vec<String> =
            events.iter().filter(|event| event["mqtttopic"] == without_properties).map(label).collect();
        assert_eq!(stored.concat(), *expected, "{topic}");
    }
}

#[tokio::test]
async fn tasmota_shelly_and_chirpstack_samples_keep_their_values() {
    let sensor = r#"{"Time":"2026-01-01T12:00:00","ENERGY":{"Total":12.250,"Period": 0,"Power": 40}}"#;
    let status = r#"{"src":"plug-2","method":"NotifyStatus","params":{"ts":1767268800.25,"switch:0":{"apower":7.5}}}"#;
    let uplink = r#"{"deviceInfo":{"devEui":"0102030405060708"},"fCnt":7,"fPort":1,"data":"qg==","object":{"cm":170}}"#;
    let parsed = |text| serde_json::from_str::<Value>(text).unwrap();
    let samples = [
        ("tele/plug-1/SENSOR", sensor, "plug-1", parsed(sensor)),
        ("tele/plug-1/LWT", "Online", "plug-1", json!("Online")),
        ("stat/plug-1/POWER", "ON", "plug-1", json!("ON")),
        ("plug-2/events/rpc", status, "plug-2", parsed(status)),
        ("shellies/plug-3/relay/0", "off", "plug-3", json!("off")),
        ("shellies/plug-3/relay/0/power", "12.25", "plug-3", json!(12.25)),
        ("shellies/plug-3/relay/0/power", "12.50", "plug-3", json!("12.50")),
        ("application/17c82e96/device/0102030405060708/event/up", uplink, "0102030405060708", parsed(uplink)),
    ];
    let gateway = start_gateway("", "", &presets(&["tasmota", "shelly", "chirpstack"]));
    let mut client = gateway.client(Options::v311("client-1")).await;
    for (topic, payload, ..) in &samples {
        client.publish_and_wait(topic, *payload).await;
    }
    let stored: Vec<Value> = events(gateway).iter().map(|event| json!([event["subject"], event["data"]])).collect();
    assert_eq!(stored, samples.map(|(_, _, subject, data)| json!([subject, data])));
}

#[tokio::test]
async fn custom_mapping_overrides_later_preset_mapping_for_the_same_topic() {
    let custom = "[[mapping]]\ntopic = \"hall/z/bridge/logging\"\ntype = \"log\"\nsubject = \"hub\"\n";
    let gateway = start_gateway("", "", &format!("{custom}{}base_topic = \"hall/z\"\n", presets(&["zigbee2mqtt"])));
    let shown = tidegate(&["config", "check", "--config", text(&gateway.path("edge.toml"))]);
    for line in [
        "preset zigbee2mqtt: hall/z/bridge/#: local\n",
        "preset zigbee2mqtt: hall/z/{device...}: upstream, lane = \"telemetry\", type = \"zigbee2mqtt.state\", \
         subject = \"{device}\", time_field = [\"/last_seen\"], retained = \"skip\"\n",
    ] {
        assert!(shown.contains(line), "{shown}");
    }
    let mut client = gateway.client(Options::new("z")).await;
    for topic in ["hall/z/bridge/logging", "hall/z/bridge/devices", "hall/z/a/b"] {
        client.publish_and_wait(topic, "{}").await;
    }
    assert_eq!(events(gateway).iter().map(label).collect::<Vec<_>>(), ["log of hub", "zigbee2mqtt.state of a/b"]);
}

#[tokio::test]
async fn anonymous_thingsboard_devices_get_distinct_subjects_without_leaking_tokens() {
    let gateway = start_gateway("", "", &presets(&["thingsboard"]));
    for token in ["secret-of-a", "secret-of-b", "secret-of-a"] {
        let mut client = gateway.client(Options { user: Some(token.into()), ..Options::v311("") }).await;
        client.publish_and_wait("v1/devices/me/telemetry", "{}").await;
    }
    let events = events(gateway);
    assert_eq!(events[0]["subject"], events[2]["subject"]);
    assert_ne!(events[0]["subject"], events[1]["subject"]);
    assert!(!json!(events).to_string().contains("secret"));
}

#[tokio::test]
async fn each_device_behind_thingsboard_gateway_gets_its_own_subject() {
    let devices = device("hub", "publish = [\"v1/gateway/#\"]\nspeaks_for = [\"Pump *\"]");
    let gateway = start_gateway("mode = \"required\"", &devices, &presets(&["thingsboard"]));
    let mut client = gateway.client(with_token(Options::v311(""), "hub")).await;
    for (kind, payload) in [
        ("connect", r#"{"device": "Pump 1", "type": "pump"}"#),
        ("telemetry", r#"{"Pump 1": [{"ts": 1, "values": {"rpm": 9}}], "press-7": [{"rpm": 8}]}"#),
        ("attributes", r#"{"Pump 1": {}, "Pump \n": {}}"#),
    ] {
        client.publish_and_wait(&format!("v1/gateway/{kind}"), payload).await;
    }
    let events = events(gateway);
    let expected = [
        "connect of Pump 1",
        "telemetry of Pump 1",
        "telemetry of hub/press-7",
        "attributes of Pump 1",
        "attributes of hub",
    ];
    assert_eq!(events.iter().map(label).collect::<Vec<_>>(), expected.map(|event| format!("thingsboard.{event}")));
    assert_eq!(events[1]["data"], json!({"ts": 1, "values": {"rpm": 9}}));
    assert!(events[4]["decodeerror"].is_string(), "{}", events[4]);
}

#[tokio::test]
async fn azure_property_bag_becomes_event_attributes() {
    let gateway = start_gateway("mode = \"required\"", &device("press-7", ""), &presets(&["azure-iot"]));
    let mut client = gateway.client(with_token(Options::v311("press-7"), "press-7")).await;
    let long = format!("a={0}&b={0}", "x".repeat(600));
    for bag in [
        "%24.mid=m-1&%24.ct=application%2Fjson&%24.ce=utf-8&temperatureAlert=too%20hot",
        "?$.ct=text/plain&iothub-creation-time-utc=2021-04-21T11%3A30%3A16Z/",
        "specversion=1.0&subject=press-8&type=lie&data=1&mqtttopic=lie",
        &long,
    ] {
        client.publish_and_wait(&format!("devices/press-7/messages/events/{bag}"), "{}").await;
    }
    let events = events(gateway);
    assert_eq!(events.iter().map(label).collect::<Vec<_>>(), ["azure.telemetry of press-7"; 4]);
    let values =
        |index: usize, names: &[&str]| json!(names.iter().map(|name| &events[index][name]).collect::<Vec<_>>());
    assert_eq!(
        values(0, &["messageid", "datacontenttype", "contentencoding", "temperaturealert"]),
        json!(["m-1", "application/json", "utf-8", "too hot"])
    );
    assert_eq!(events[1]["datacontenttype"], "text/plain");
    assert!(events[1]["time"].as_str().unwrap().starts_with("2021-04-21T11:30:16"), "{}", events[1]);
    assert_eq!(events[2]["data"], json!({}));
    assert!(events[2]["mqtttopic"].as_str().unwrap().starts_with("devices/press-7/"));
    assert_eq!(events[3]["a"].as_str().map(str::len), Some(600));
}

#[tokio::test]
async fn no_preset_lets_a_device_impersonate_another() {
    let devices = device("a", "publish = [\"#\"]");
    let gateway = start_gateway("mode = \"required\"", &devices, &presets(&ALL));
    let options = with_token(Options::new("client-1"), "a").will("tele/press-7/LWT", "Offline");
    let mut client = gateway.client(options).await;
    let of_presets = TOPICS.iter().filter(|(_, event)| event.contains('.'));
    for (topic, _) in of_presets.clone() {
        client.publish_and_wait(topic, "cpu,host=press-7 idle=1").await;
    }
    let _successor = gateway.client(with_token(Options::new("client-1"), "a")).await;
    let events = events(gateway);
    assert_eq!(events.len(), of_presets.count() + 1);
    for event in &events {
        assert_eq!(event["subject"].as_str().unwrap().split('/').next(), Some("a"), "{event}");
    }
    assert_eq!(label(events.last().unwrap()), "tasmota.LWT of a/press-7");
}

#[tokio::test]
async fn sparkplug_birth_data_and_death_events_get_the_edge_node_as_subject() {
    let devices = device("n", "publish = [\"spBv1.0/plant/+/n/#\"]\nspeaks_for = [\"plant/n\"]");
    let gateway = start_gateway("mode = \"required\"", &devices, &presets(&["sparkplug-b"]));
    let options = with_token(Options::v311("n"), "n");
    let mut client = gateway.client(options.clone().will("spBv1.0/plant/NDEATH/n", "")).await;
    for topic in ["NBIRTH/n", "DBIRTH/n/press", "DDATA/n/press"] {
        client.publish_and_wait(&format!("spBv1.0/plant/{topic}"), "").await;
    }
    gateway.client(options).await.publish_and_wait("spBv1.0/plant/NBIRTH/n", "").await;
    let expected = ["NBIRTH", "DBIRTH", "DDATA", "NDEATH", "NBIRTH"].map(|kind| format!("sparkplug.{kind} of plant/n"));
    assert_eq!(events(gateway).iter().map(label).collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn new_message_of_a_client_does_not_overtake_its_will() {
    let gateway = start_gateway("", "", "[outbox]\ncommit_wait = \"300ms\"");
    let connect =
        async |name: &str| gateway.client(Options::new(name).will(&format!("devices/{name}/death"), "")).await;
    let (other, _old) = (connect("other").await, connect("node").await);
    let mut watcher = gateway.client(Options::new("watcher")).await;
    watcher.subscribe("devices/other/death", 0).await;
    // While this will waits for its commit, the node's will waits behind it.
    drop(other);
    watcher.next().await;
    gateway.client(Options::new("node")).await.publish_and_wait("devices/node/birth", "").await;
    assert_eq!(
        events(gateway).iter().map(label).collect::<Vec<_>>(),
        ["death of other", "death of node", "birth of node"]
    );
}
