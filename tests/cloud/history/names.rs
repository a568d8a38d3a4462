//! Tests that devices and quantities which are named inside a payload have their own series in chart and export.

use serde_json::{Value, json};

use super::{HOUR_MS, now_ms};
use crate::support::broker::Broker;
use crate::support::cloud::stored_in;
use crate::support::gateway::Gateway;
use crate::support::mqtt::Options;
use crate::support::site::{CloudOptions, Site};

/// Returns the mappings that the documentation gives for Neuron, rtl_433 and Teltonika.
fn documented_mappings() -> &'static str {
    let page = include_str!("../../../docs/reference/decoders.md");
    let (_, section) = page.split_once("## Names in the payload").unwrap();
    section.split("```").nth(1).unwrap().strip_prefix("toml").unwrap()
}

fn start(tenant: &str, mappings: &str) -> (Site, Gateway) {
    let options = CloudOptions { sink: "commit_after = \"50ms\"\n", ..CloudOptions::default() };
    let site = Site::with_cloud(Broker::shared(), tenant, options);
    let gateway = site.new_gateway("press-7").mqtt("").sections(mappings).start();
    (site, gateway)
}

fn publish(gateway: &Gateway, messages: &[(&str, Value)]) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut client = gateway.client(Options::v311("hub")).await;
        for (topic, payload) in messages {
            client.publish_and_wait(topic, payload.to_string().as_str()).await;
        }
    });
}

/// Asserts all readings of the last day, as device, series, value, unit and Unix seconds. Each series has one.
fn assert_readings(site: &Site, expected: &[(&str, &str, f64, &str, i64)]) {
    let (code, csv, error) = site.cli(0, &["export", "--from", "1d"]);
    assert_eq!(code, 0, "{error}");
    let rows: Vec<Vec<&str>> = csv.lines().map(|line| line.split(',').collect()).collect();
    let unit_column = rows[0].iter().position(|name| *name == "unit").unwrap();
    let exported = rows[1..].iter().map(|row| {
        let time_s = tidegate_common::event::Timestamp::parse(row[0]).unwrap().unix_ms() / 1000;
        (row[2], row[3], row[4].parse().unwrap_or(f64::NAN), row[unit_column], time_s)
    });
    assert_eq!(exported.collect::<Vec<_>>(), expected, "{csv}");

    for &(device, name, value, _, time_s) in expected {
        let chart = site.get(0, &format!("/v1/series?device={device}"));
        let all = chart["series"].as_array().unwrap();
        assert_eq!(all.len(), expected.iter().filter(|reading| reading.0 == device).count(), "{chart}");
        let series = all.iter().find(|series| series["name"] == name).unwrap();
        let last = series["text"].as_str().unwrap().parse::<f64>().unwrap();
        assert_eq!((last, series["at_ms"].as_i64()), (value, Some(time_s * 1000)), "{chart}");
    }
}

#[test]
fn documented_mappings_take_device_and_series_from_fields() {
    let (site, gateway) = start("names-fields", documented_mappings());
    let at_s = (now_ms() - HOUR_MS) / 1000;
    let record = |server: &str, name: &str, data: &str| json!({"timestamp": at_s, "server_id": 1, "addr": 3, "data": data, "server_name": server, "name": name});
    let neuron = "/neuron/mqtt/upload";
    let radio = "rtl_433/pi/events";
    let time = at_s.to_string();
    let messages = [
        (neuron, json!({"node": "oven", "timestamp": at_s * 1000, "values": {"t": 180}})),
        (neuron, json!({"node": "chiller", "timestamp": at_s * 1000, "values": {"t": 4}})),
        (neuron, json!({"node": "oven", "group": "g", "timestamp": at_s * 1000, "tags": [{"name": "t", "value": 9}]})),
        (radio, json!({"time": time, "model": "Nexus-TH", "id": 167, "channel": 1, "temperature_C": 21.7})),
        (radio, json!({"time": time, "model": "Rain", "id": 5, "rain_mm": 2.5, "mic": "CRC"})),
        ("rtl_433/pi/devices/Rain/5/rain_mm", json!(2.5)),
        ("teltonika/rut", json!({"Modbus": [record("boiler", "flow", "[21]"), record("tank", "level", "[7,8]")]})),
        ("teltonika/rut", json!({"Modbus": record("boiler", "return", "18")})),
    ];
    publish(&gateway, &messages);
    site.wait_history(8);
    let expected = [
        ("oven", "t", 180.0, "", at_s),
        ("chiller", "t", 4.0, "", at_s),
        ("oven", "g.t", 9.0, "", at_s),
        ("Nexus-TH-167-ch1", "temperature_C", 21.7, "°C", at_s),
        ("Rain-5", "rain_mm", 2.5, "mm", at_s),
        ("boiler", "flow", 21.0, "", at_s),
        ("tank", "level[0]", 7.0, "", at_s),
        ("tank", "level[1]", 8.0, "", at_s),
        ("boiler", "return", 18.0, "", at_s),
    ];
    assert_readings(&site, &expected);
    let lines = stored_in(&site.path("cloud-0/events/telemetry"));
    assert_eq!((&lines[0].1["data"], &lines[7].1["data"]), (&messages[0].1, &messages[7].1));
}

#[test]
fn senml_sensors_with_the_same_resource_are_separate_series_at_their_own_times() {
    let (site, gateway) = start("names-senml", "[[mapping]]\ntopic = \"split/{device}\"\npayload = \"json-array\"\n");
    let base_s = (now_ms() - HOUR_MS) / 1000;
    let pack = json!([
        {"bn": "3303/0/", "bt": base_s, "bu": "Cel", "bv": 20, "n": "5700", "v": 1.5},
        {"bn": "3303/1/", "n": "5700", "t": 60, "v": -16},
    ]);
    let first = json!({"bn": "3303/0/", "bt": base_s, "e": [{"n": "5700", "u": "Cel", "v": 21.5}]});
    let second = json!({"bn": "3303/1/", "bt": base_s, "e": [{"n": "5700", "u": "Cel", "t": 60, "v": 4}]});
    let messages = [
        ("devices/whole/telemetry", pack.clone()),
        ("split/split", pack),
        ("devices/lwm2m/telemetry", first),
        ("devices/lwm2m/telemetry", second),
    ];
    publish(&gateway, &messages);
    // A pack that is wrongly split makes more events.
    site.wait(0, "/v1/audit", |audit| audit["totals"]["delivered"].as_u64() >= Some(4));
    let stored_ms = now_ms();
    site.wait(0, "/v1/devices", |page| page["complete_ms"].as_i64() > Some(stored_ms));
    let expected = ["whole", "split", "lwm2m"]
        .map(|device| [(device, "3303/0/5700", 21.5, "Cel", base_s), (device, "3303/1/5700", 4.0, "Cel", base_s + 60)]);
    assert_readings(&site, expected.as_flattened());
}
