//! Tests trace propagation from device to file across real processes and a real broker.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use crate::support::binary;
use crate::support::broker::Broker;
use crate::support::cloud::Cloud;
use crate::support::ports::free_port;
use crate::support::process::Tidegate;
use crate::support::{setup, topic};

const PATIENCE: Duration = Duration::from_secs(60);

/// `traceparent` values sent by the devices.
const HTTP: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const OWN: &str = "00-11111111111111111111111111111111-2222222222222222-01";
const MQTT: &str = "00-33333333333333333333333333333333-4444444444444444-01";
const UNRECORDED: &str = "00-55555555555555555555555555555555-6666666666666666-00";

/// Event IDs with the `traceparent` that their device sent.
const EVENTS: [(&str, &str); 4] = [("header", HTTP), ("own", OWN), ("mqtt", MQTT), ("unrecorded", UNRECORDED)];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn event_keeps_one_trace_from_device_to_sink_file() {
    let (broker, dir) = (Broker::start(), tempfile::tempdir().unwrap());
    setup::provision(binary(), dir.path(), &broker, 4);
    let mut cloud = Cloud::start_with(&broker, "tidegate", &["telemetry"], &dir.path().join("cloud"), "");
    let port = free_port();
    let toml = setup::edge_toml(dir.path(), &broker) + &format!("\n[mqtt]\nlisten = \"127.0.0.1:{port}\"\n");
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &toml);
    edge.wait_ready(PATIENCE);
    send(&edge, port);
    cloud.wait_delivered(EVENTS.len());

    let lines = cloud.stored("telemetry");
    let extension = |id: &str, name: &str| {
        let (_, line) = lines.iter().find(|(_, line)| line["id"] == id).unwrap();
        assert!(line["properties"].is_null(), "{line}");
        line["extensions"][name].clone()
    };
    let messages: BTreeMap<_, _> = (0..4)
        .flat_map(|n| {
            let partition = format!("persistent://tidegate/telemetry/telemetry-partition-{n}");
            topic::read(&broker.service_url(), &partition, 0)
        })
        .map(|message| (message.properties["ce_id"].clone(), message.properties))
        .collect();
    for (id, traceparent) in EVENTS {
        assert_eq!(extension(id, "traceparent"), traceparent);
        assert_eq!(messages[id]["ce_traceparent"], traceparent);
        let plain = &messages[id]["traceparent"];
        assert_eq!(plain, traceparent, "OpenTelemetry's instrumentations look for it there");
    }
    assert_eq!((extension("header", "tracestate"), &*messages["header"]["tracestate"]), ("a=1,b=2".into(), "a=1,b=2"));
}

/// Sends each event with a different way of passing its trace context.
fn send(edge: &Tidegate, mqtt: u16) {
    let event =
        |id: &str, more: &str| format!(r#"{{"specversion":"1.0","id":"{id}","source":"urn:d","type":"t"{more}}}"#);
    let with_parent = event("own", &format!(r#","traceparent":"{OWN}""#));
    let post = |traceparent: &str, body: String| {
        let request = ureq::post(format!("{}/v1/events", edge.url())).header("content-type", "application/x-ndjson");
        let request =
            request.header("traceparent", traceparent).header("tracestate", "a=1").header("tracestate", "b=2");
        assert_eq!(request.send(&body).unwrap().status(), 202);
    };
    post(HTTP, format!("{}\n{with_parent}\n", event("header", "")));
    post(UNRECORDED, event("unrecorded", ""));
    let payload = event("mqtt", "");
    let sent = Command::new("mosquitto_pub")
        .args(["-V", "mqttv5", "-p", &mqtt.to_string(), "-q", "1", "-t", "devices/m/t", "-m", &payload])
        .args(["-D", "publish", "content-type", "application/cloudevents+json"])
        .args(["-D", "publish", "user-property", "traceparent", MQTT])
        .status();
    assert!(sent.unwrap().success());
}
