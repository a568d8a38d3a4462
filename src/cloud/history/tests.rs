//! Tests the store through the JSON that the API returns.

use serde_json::{Value, json};

use super::fields::{FIELDS_MAX, HISTORY_MS, POINTS_MAX};
use super::store::{DATA_BYTES_MAX, DEVICES_MAX, Sample, Selection, Store};
use tidegate_common::event::Timestamp;

const NOW: i64 = 1_800_000_000_000;

fn sample<'e>(device: &'e str, data: &'e str) -> Sample<'e> {
    Sample { device, node: "gateway", ty: "reading", data: data.as_bytes(), ..Sample::default() }
}

fn view(store: &mut Store, name: &str, now_ms: i64) -> Value {
    json!(store.view(&Selection { name, offset: 0, with_points: true }, now_ms))
}

fn device_after(sample: &Sample<'_>) -> Value {
    let mut store = Store::default();
    store.record(sample, NOW);
    view(&mut store, "", NOW)["items"][0].take()
}

/// Returns the name, text and number of each field in `data`.
fn fields(data: &str) -> Value {
    let device = device_after(&sample("oven", data));
    device["fields"].as_array().unwrap().iter().map(|f| json!([f["name"], f["text"], f["number"]])).collect()
}

#[test]
fn readings_flatten_event_data_into_named_fields() {
    assert_eq!(
        fields(r#" {"motor": {"on": true, "rpm": 9.50 }, "phases": [1, null], "state": "7"}"#),
        json!([
            ["motor.on", "true", null],
            ["motor.rpm", "9.50", 9.5],
            ["phases[0]", "1", 1.0],
            ["phases[1]", "null", null],
            ["state", "7", null]
        ])
    );
    assert_eq!(fields("21.5"), json!([["reading", "21.5", 21.5]]));
    assert_eq!(fields("21.50"), json!([["reading", "21.50", 21.5]]));
    assert_eq!(fields("NaN"), json!([["reading", "NaN", null]]));
    assert_eq!(fields("\u{1}\u{2}"), json!([]));
}

#[test]
fn malformed_field_in_device_reading_leaves_other_fields_intact() {
    let deep = format!("{}{}", "[".repeat(100), "]".repeat(100));
    let found = fields(&format!(r#"{{"a":1e999,"b":{deep},"c\u202e":"\n","d":[1,2,3,4,5,6,7,8,9],"e":2}}"#));
    let expected = json!([
        ["a", "1e999", null],
        ["b[0][0][0]", format!("{}]]]…", "[".repeat(97)), null],
        ["c\\u202e", "\\n", null],
        ["d", "[1,2,3,4,5,6,7,8,9]", null],
        ["e", "2", 2.0]
    ]);
    assert_eq!(found, expected);
    let device = device_after(&sample("a\0b", &format!(r#"{{"{}":1}}"#, "n".repeat(101))));
    assert_eq!((&device["device"], &device["node"]), (&json!("a\\u0000b"), &json!("gateway")));
    assert_eq!((&device["fields"], &device["fields_left_out"]), (&json!([]), &json!(true)));
    let device = device_after(&sample("oven", &"1".repeat(DATA_BYTES_MAX + 1)));
    assert_eq!((&device["fields"], &device["events_too_large"]), (&json!([]), &json!(true)));
}

#[test]
fn implausible_reading_time_is_replaced_by_arrival_time() {
    let day = 24 * HISTORY_MS;
    for (offset, is_late, drawn_at, reported) in [
        (-600_000, false, -600_000, None),
        (500, false, 0, None),
        (day, true, 0, Some(day)),
        (-NOW, false, 0, Some(-NOW)),
        (-day, true, -day, None),
    ] {
        let time = Timestamp::from_unix_ms(NOW + offset).to_string();
        let device = device_after(&Sample { time: &time, is_late, ..sample("oven", "1") });
        assert_eq!(device["fields"][0]["at_ms"], NOW + drawn_at, "{time}");
        assert_eq!(device["clock_offset_ms"], json!(reported), "{time}");
    }
}

#[test]
fn readings_history_covers_an_hour_and_keeps_peaks() {
    let (mut store, end) = (Store::default(), NOW + 2 * HISTORY_MS);
    for second in 0..=7200 {
        let value = if second == 5000 { 900 } else { 9 };
        store.record(&sample("oven", &value.to_string()), NOW + 1000 * second);
    }
    let points = view(&mut store, "", end)["items"][0]["fields"][0]["points"].take();
    let points: Vec<(i64, f64)> = serde_json::from_value(points).unwrap();
    assert!(points.len() <= POINTS_MAX && points.is_sorted_by_key(|point| point.0), "{points:?}");
    assert!((0..=60_000).contains(&(points[0].0 - (end - HISTORY_MS))), "{points:?}");
    assert!(points.contains(&(NOW + 5_000_000, 900.0)) && points.last().unwrap().0 == end, "{points:?}");
    let later = view(&mut store, "", end + HISTORY_MS + 1)["items"][0]["fields"][0].take();
    assert_eq!((&later["points"], &later["text"]), (&json!([]), &json!("9")));
}

#[test]
fn flood_of_readings_is_sampled_and_keeps_latest_values() {
    let mut store = Store::default();
    for n in 0..=10_000 {
        store.record(&sample("flood", &n.to_string()), NOW);
    }
    store.record(&sample("quiet", r#"{"a":1}"#), NOW);
    store.record(&sample("quiet", r#"{"b":2}"#), NOW);
    store.record(&sample("quiet", r#"{"c":3}"#), NOW + 1000);
    let items = view(&mut store, "", NOW + 1000)["items"].take();
    assert_eq!((&items[0]["fields"][0]["text"], &items[0]["sampled"]), (&json!("10000"), &json!(true)));
    assert_eq!((items[1]["fields"].as_array().unwrap().len(), &items[1]["sampled"]), (3, &json!(false)));
}

#[test]
fn readings_history_omits_excess_devices_and_fields_until_old_ones_expire() {
    let mut store = Store::default();
    for n in 0..=DEVICES_MAX {
        store.record(&sample(&format!("d{n:03}"), "1"), NOW);
    }
    let all = json!(store.view(&Selection { offset: 495, ..Selection::default() }, NOW));
    assert_eq!((&all["total"], &all["devices_left_out"]), (&json!(DEVICES_MAX), &json!(true)));
    assert_eq!((all["items"].as_array().unwrap().len(), &all["items"][0]["device"]), (5, &json!("d495")));

    let later = NOW + 600_000;
    for n in 0..=FIELDS_MAX {
        store.record(&sample("new", &format!(r#"{{"f{n}":1}}"#)), later);
    }
    let device = view(&mut store, "new", later)["items"][0].take();
    assert_eq!((device["fields"].as_array().unwrap().len(), &device["fields_left_out"]), (FIELDS_MAX, &json!(true)));
    store.record(&sample("new", r#"{"other":1}"#), later + HISTORY_MS);
    assert_eq!(view(&mut store, "new", later + HISTORY_MS)["items"][0]["fields"][0]["name"], "other");
}
