//! A dead device and a broken sensor have no values, and resolve no alert.

use std::time::Duration;

use serde_json::json;
use tidegate_support::mqtt::Options;
use tidegate_support::running_time::RunningTime;

use crate::plant::{Plant, words};

const PRESETS: &str = "[[mapping]]\npreset = 'tasmota'\n[[mapping]]\npreset = 'sparkplug-b'\n";
/// The qualities 192 and 0x80000204 as varints.
const GOOD: &[u8] = b"\xc0\x01";
const BAD_STALE: &[u8] = b"\x84\x84\x80\x80\x08";

/// Returns a Sparkplug payload with the metric `Heat`. `value` must be below 128.
fn heat(value: u8, quality: &[u8]) -> Vec<u8> {
    let field = |number: u8, content: &[u8]| [&[(number << 3) | 2, content.len() as u8][..], content].concat();
    let int32 = [&b"\x08\x03\x18"[..], quality].concat();
    let properties = [field(1, b"Quality"), field(2, &int32)].concat();
    field(2, &[field(1, b"Heat"), vec![0x20, 2, 0x50, value], field(9, &properties)].concat())
}

fn wait_dead(plant: &mut Plant, device: &str, series: &str) {
    let path = format!("/v1/series?device={device}&name={series}");
    plant.server.wait_until(&path, |chart| chart["series"][0]["has_value"] == false && chart["state"] == "stale");
}

#[test]
fn dead_logger_and_lost_field_are_not_shown_as_current() {
    let mut plant = Plant::start();
    let now_s = jiff::Timestamp::now().as_second();
    let start_s = (now_s / 3600 - 20) * 3600;
    let series = |name: &'static str, value: f64, until_s: i64| {
        (start_s..until_s).step_by(600).map(move |at_s| json!({ "n": name, "v": value, "t": at_s }))
    };
    let lost_s = start_s + 8 * 3600;
    plant.post("fridge", series("t", 4.0, lost_s).chain(series("rssi", -70.0, now_s)).collect());
    plant.post("logger", series("t", -19.9, lost_s).collect());
    plant.wait_chart("logger", "t", "-19.9");

    let list = words(&plant.ok("devices list")).join(" ");
    assert!(list.contains("logger press-7 stale: readings overdue") && list.contains("t was -19.9 (1"), "{list}");
    assert!(list.contains("fridge press-7 ok") && list.contains("rssi -70, t was 4 (1"), "{list}");
    plant.server.wait_until("/v1/sites", |sites| {
        sites["items"][0]["devices"] == json!({ "total": 2, "stale": 1 }) && sites["items"][0]["state"] != "ok"
    });
    // Both values hold for 20 minutes of a ninth hour.
    let csv = plant.ok("export --series t --step 1h --to 1h --time-zone UTC");
    assert_eq!([",fridge,", ",logger,"].map(|device| csv.matches(device).count()), [9, 9], "{csv}");
}

#[tokio::test]
async fn plug_has_no_power_after_its_will() {
    let mut plant = Plant::with(PRESETS);
    let mut plug = plant.gateway.client(Options::v311("plug").will("tele/plug/LWT", "Offline")).await;
    plug.publish_and_wait("tele/plug/SENSOR", json!({ "ENERGY": { "Power": 2000 } }).to_string()).await;
    drop(plug);
    plant.wait_chart("plug", "LWT", "Offline");
    wait_dead(&mut plant, "plug", "ENERGY.Power");
}

#[tokio::test]
async fn import_revives_no_dead_device() {
    let mut plant = Plant::with(PRESETS);
    let mut plug = plant.gateway.client(Options::v311("plug").will("tele/plug/LWT", "Offline")).await;
    plug.publish_and_wait("tele/plug/SENSOR", json!({ "Power": 2000 }).to_string()).await;
    drop(plug);
    wait_dead(&mut plant, "plug", "Power");
    let now_s = jiff::Timestamp::now().as_second();
    crate::imports::import(&plant, format!("time,Power\n{},900\n", now_s + 2), "--device plug");
    plant.wait_chart("plug", "Power", "900");
    let list = words(&plant.ok("devices list")).join(" ");
    assert!(list.contains("plug press-7 stale") && list.contains("Power was 900"), "{list}");
}

#[tokio::test]
async fn empty_message_ends_the_value_of_its_topic() {
    let mut plant = Plant::start();
    let mut meter = plant.gateway.client(Options::v311("meter")).await;
    meter.publish_and_wait("devices/meter/power", "900").await;
    plant.wait_chart("meter", "power", "900");
    meter.publish_and_wait("devices/meter/power", "").await;
    plant.wait_output("devices list", "power has no value");
}

#[tokio::test]
async fn sparkplug_device_has_no_values_after_its_death() {
    let mut plant = Plant::with(PRESETS);
    let mut node = plant.gateway.client(Options::v311("line")).await;
    node.publish_and_wait("spBv1.0/plant/DBIRTH/line/oven", heat(90, GOOD)).await;
    node.publish_and_wait("spBv1.0/plant/DBIRTH/line/press", heat(20, GOOD)).await;
    node.publish_and_wait("spBv1.0/plant/DDEATH/line/oven", b"\x18\x01".to_vec()).await;
    wait_dead(&mut plant, "plant/line", "oven/Heat");
    plant.wait_chart("plant/line", "press/Heat", "20");
}

#[tokio::test]
async fn bad_quality_and_death_resolve_no_alert() {
    let plant = Plant::with(PRESETS);
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set too-hot --series oven/Heat --above 30");
    let mut node = plant.gateway.client(Options::v311("line")).await;
    node.publish_and_wait("spBv1.0/plant/DBIRTH/line/oven", heat(90, GOOD)).await;
    phone.wait_line("oven/Heat is 90");

    node.publish_and_wait("spBv1.0/plant/DDATA/line/oven", heat(0, BAD_STALE)).await;
    node.publish_and_wait("spBv1.0/plant/DDEATH/line/oven", b"\x18\x01".to_vec()).await;
    node.publish_and_wait("spBv1.0/plant/DBIRTH/line/oven", heat(21, GOOD)).await;
    let resolution = phone.wait_line("the worst value was 90");
    assert!(resolution.contains("oven/Heat is 21"), "{resolution}");
}

#[tokio::test]
async fn rule_reports_that_zigbee2mqtt_has_stopped() {
    let plant = Plant::with("[[mapping]]\npreset = 'zigbee2mqtt'\n");
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set hub-down --device zigbee2mqtt/bridge --series *state --equals offline");
    let mut hub = plant.gateway.client(Options::v311("hub")).await;
    for (state, heading) in [("offline", "WARNING hub-down"), ("online", "RESOLVED hub-down")] {
        hub.publish_and_wait("zigbee2mqtt/bridge/state", json!({ "state": state }).to_string()).await;
        phone.wait_line(heading);
    }
}

#[tokio::test]
async fn devices_die_with_their_hub_across_restarts_of_the_gateway() {
    let mut time = RunningTime::build();
    let mut plant = Plant::with("[[mapping]]\npreset = 'zigbee2mqtt'\n[[mapping]]\npreset = 'home-assistant'\n");
    let phone = plant.receiver("phone", "text");
    plant.ok("alerts set unhealthy --for 1s");
    let mut hub = plant.gateway.client(Options::v311("first")).await;
    hub.publish_and_wait("zigbee2mqtt/freezer", r#"{"temperature":-20}"#).await;
    hub.publish_and_wait("homeassistant/sensor/hall/state", "21").await;
    drop(hub);
    plant.gateway.stop();
    plant.gateway.env.extend(time.env());
    plant.gateway.start_again();

    let will = Options::v311("second").will("zigbee2mqtt/bridge/state", r#"{"state":"offline"}"#);
    let mut hub = plant.gateway.client(will).await;
    hub.publish_and_wait("homeassistant/status", "offline").await;
    drop(hub);
    plant.wait_chart("zigbee2mqtt/bridge", "state", "offline");
    // The wall clock must end up at the server's time.
    time.set_clock(time.true_ms() - 120_000);
    time.skip(Duration::from_secs(120));
    plant.gateway.wait_status("to miss the hubs", |status| status.to_string().contains("hub-down"));
    wait_dead(&mut plant, "freezer", "temperature");
    wait_dead(&mut plant, "sensor.hall", "state");

    // A start sends a report at once.
    plant.gateway.stop();
    plant.gateway.start_again();
    phone.wait_line("hub on zigbee2mqtt/bridge/state has stopped");

    let mut hub = plant.gateway.client(Options::v311("third")).await;
    hub.publish_and_wait("zigbee2mqtt/bridge/state", r#"{"state":"online"}"#).await;
    hub.publish_and_wait("zigbee2mqtt/freezer", r#"{"temperature":-20}"#).await;
    hub.publish_and_wait("zigbee2mqtt/hall", r#"{"temperature":18}"#).await;
    plant.wait_chart("hall", "temperature", "18");
    // The hub has only repeated what it had saved of the freezer.
    wait_dead(&mut plant, "freezer", "temperature");

    hub.publish_and_wait("zigbee2mqtt/freezer", r#"{"temperature":-19}"#).await;
    let path = "/v1/series?device=freezer&name=temperature";
    plant.server.wait_until(path, |chart| chart["series"][0]["has_value"] == true && chart["state"] == "ok");
}
