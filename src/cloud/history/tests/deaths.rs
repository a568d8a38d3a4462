//! Tests that a device has no values while it is declared dead.

use super::*;

fn message(rig: &Rig, minutes_ago: i64, ty: &str, data: Value) -> Value {
    let mut message = event("g", "d", rig.start - minutes_ago * MINUTE, data);
    message["type"] = json!(ty);
    message
}

/// Returns a series in the last three hours, by the hour.
fn hours(rig: &Rig, name: &str) -> Value {
    let selection = Selection {
        device: "d".into(),
        name: name.into(),
        from_ms: Some(rig.start - 3 * HOUR),
        to_ms: Some(rig.start),
        step: Some(StepLength::Millis(HOUR)),
        ..Selection::default()
    };
    json!(rig.history.chart(&selection, &FleetContext::default()).unwrap())["series"][0].take()
}

fn means(rig: &Rig, name: &str) -> Vec<f64> {
    hours(rig, name)["points"].as_array().unwrap().iter().map(|point| point[2].as_f64().unwrap()).collect()
}

fn state(rig: &Rig) -> Value {
    rig.devices("g")["items"][0]["state"].take()
}

#[test]
fn will_ends_values_that_history_reads_after_it() {
    let rig = Rig::new(Settings::default());
    let power = |minutes_ago, watts: i64| message(&rig, minutes_ago, "tasmota.SENSOR", json!({ "Power": watts }));
    rig.store([message(&rig, 175, "tasmota.LWT", json!("Offline"))]);
    rig.store([power(180, 2000)]);
    assert_eq!(means(&rig, "Power"), [2000.0]);
    assert_eq!(hours(&rig, "Power")["has_value"], false);
    assert_eq!(hours(&rig, "LWT")["text"], "Offline");
    assert_eq!(state(&rig), "stale");

    // The first hour has five minutes of each value.
    rig.store([power(125, 0)]);
    assert_eq!(means(&rig, "Power"), [1000.0, 0.0, 0.0]);
    assert_eq!(hours(&rig, "Power")["has_value"], true);
    assert_eq!(state(&rig), "ok");
}

#[test]
fn ddeath_ends_one_device_and_ndeath_ends_all() {
    let rig = Rig::new(Settings::default());
    let birth = |minutes_ago, device: &str| {
        let data = json!({ "device": device, "metrics": [{ "name": "t", "value": -20 }] });
        message(&rig, minutes_ago, "sparkplug.DBIRTH", data)
    };
    let death = message(&rig, 170, "sparkplug.DDEATH", json!({ "device": "fish", "metrics": [] }));
    rig.store([birth(180, "fish"), death, birth(160, "meat")]);
    assert_eq!(means(&rig, "fish/t"), [-20.0]);
    assert_eq!(means(&rig, "meat/t"), [-20.0; 3]);
    assert_eq!(state(&rig), "stale");

    rig.store([birth(100, "fish")]);
    assert_eq!(state(&rig), "ok");
    rig.store([message(&rig, 90, "sparkplug.NDEATH", json!({ "metrics": [] }))]);
    assert_eq!(means(&rig, "fish/t"), [-20.0; 2]);
    assert_eq!(means(&rig, "meat/t"), [-20.0; 2]);
    assert_eq!(state(&rig), "stale");
}

#[test]
fn null_object_ends_its_fields_in_any_order() {
    for order in [[0, 1], [1, 0]] {
        let rig = Rig::new(Settings::default());
        let twin = |minutes_ago, data: Value| message(&rig, minutes_ago, "azure.twin.reported", data);
        let events = [twin(180, json!({ "oven": { "t": 200 }, "ovens": 1 })), twin(170, json!({ "oven": null }))];
        for index in order {
            rig.store([events[index].clone()]);
        }
        rig.store([twin(1, json!({ "door": 0 }))]);
        assert_eq!(means(&rig, "oven.t"), [200.0]);
        assert_eq!(hours(&rig, "oven.t")["has_value"], false);
        assert_eq!(hours(&rig, "ovens")["has_value"], true);
        assert_eq!(state(&rig), "ok");

        rig.store([twin(1, json!({ "oven": { "t": 20 } }))]);
        assert_eq!(hours(&rig, "oven.t")["has_value"], true);
    }
}

#[test]
fn death_in_the_future_ends_no_present_value() {
    let rig = Rig::new(Settings::default());
    rig.store([message(&rig, -6000, "sparkplug.NDEATH", json!({})), message(&rig, 1, "reading", json!({ "t": 5 }))]);
    assert_eq!(hours(&rig, "t")["has_value"], true);
    assert_eq!(state(&rig), "ok");
}
