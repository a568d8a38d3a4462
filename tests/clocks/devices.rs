//! Tests what the cloud makes of the readings of a device whose clock is wrong.

use serde_json::{Value, json};

use crate::cloud::history::{HOUR_MS, MINUTE_MS, now_ms, start_site, time_range};

const DAY_MS: i64 = 24 * HOUR_MS;

fn temperature(device: &str, at_ms: i64, degrees: i64) -> (&str, i64, String) {
    (device, at_ms, json!({"t": degrees}).to_string())
}

/// Returns a clock offset in whole hours.
fn hours(offset_ms: &Value) -> Option<i64> {
    Some((offset_ms.as_f64()? / HOUR_MS as f64).round() as i64)
}

#[test]
fn device_whose_clock_is_an_hour_slow_is_reported_until_it_is_right() {
    let site = start_site("clock-slow-device", "");
    site.gateways[0].post_readings([temperature("slow", now_ms() - HOUR_MS, 1), temperature("right", now_ms(), 1)]);
    site.wait_history(2);
    let page = site.get(0, "/v1/devices");
    assert_eq!([0, 1].map(|index| hours(&page["items"][index]["clock_offset_ms"])), [None, Some(-1)], "{page}");
    assert_eq!(page["wrong_clocks"][0]["device"], "slow");

    site.gateways[0].post_readings([temperature("slow", now_ms(), 2)]);
    site.wait_history(3);
    assert_eq!(site.get(0, "/v1/devices")["wrong_clocks"], json!([]));
}

#[test]
fn reading_from_an_impossible_time_is_charted_and_exported_at_its_arrival() {
    let mut site = start_site("clock-impossible-device", "");
    site.gateways[0].wait_joined();
    let sent_ms = now_ms();
    site.gateways[0].post_readings([temperature("d", 5000, 1), temperature("d", sent_ms + 400 * DAY_MS, 2)]);
    site.wait_history(2);

    let range = time_range(&(sent_ms - MINUTE_MS..now_ms()));
    assert_eq!(site.get(0, &format!("/v1/series?device=d&{range}"))["series"][0]["readings"], 2);
    let exported = site.exported_readings(&range);
    let rows: Vec<_> = exported.iter().map(|reading| (reading.value, &*reading.time_quality)).collect();
    assert_eq!(rows, [(Some(1.0), "arrival"), (Some(2.0), "arrival")]);
}
