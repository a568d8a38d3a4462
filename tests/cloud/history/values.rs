//! Tests that charts and exports show the values that devices mean.

use std::ops::Range;

use serde_json::{Value, json};

use super::{HOUR_MS, MINUTE_MS, now_ms, start_site, time_range};
use crate::support::site::Site;

fn full_hour_ms(hours_ago: i64) -> i64 {
    (now_ms() / HOUR_MS - hours_ago) * HOUR_MS
}

fn first_series(site: &Site, device: &str, range_ms: Range<i64>) -> Value {
    site.get(0, &format!("/v1/series?device={device}&{}", time_range(&range_ms)))["series"][0].take()
}

#[test]
fn heater_that_sends_only_changes_has_its_mean_over_time() {
    let site = start_site("values-heater", "");
    let hour_ms = full_hour_ms(3);
    // The heater is off, apart from six minutes in which its power wavers every ten seconds.
    let on = (0..36).map(|index| (hour_ms + 10 * MINUTE_MS + index * 10_000, 1800 + index % 2 * 100));
    let watts = [(hour_ms - 20 * MINUTE_MS, 0)].into_iter().chain(on).chain([(hour_ms + 16 * MINUTE_MS, 0)]);
    site.gateways[0].post_readings(watts.map(|(at_ms, watts)| ("heater", at_ms, json!({"power": watts}).to_string())));
    site.wait_history(38);

    let month = first_series(&site, "heater", hour_ms - 700 * HOUR_MS..hour_ms + HOUR_MS);
    assert_eq!(month["points"].as_array().unwrap().last(), Some(&json!([hour_ms, 0.0, 185.0, 1900.0, 37])));
}

#[test]
fn state_shows_from_before_the_range_and_however_brief_it_was() {
    let site = start_site("values-states", "");
    let end_ms = full_hour_ms(1);
    let opened_ms = end_ms - 5 * HOUR_MS + 10_000;
    let state = |device, at_ms, state: &str| (device, at_ms, json!({"state": state}).to_string());
    site.gateways[0].post_readings([
        state("door", end_ms - 6 * HOUR_MS, "open"),
        ("contact", end_ms - 6 * HOUR_MS, json!({"open": true}).to_string()),
        state("gate", end_ms - 23 * HOUR_MS, "closed"),
        state("gate", opened_ms, "open"),
        state("gate", opened_ms + MINUTE_MS, "closed"),
    ]);
    site.wait_history(5);

    let last_hour = end_ms - HOUR_MS..end_ms;
    assert_eq!(first_series(&site, "door", last_hour.clone())["states"], json!([[last_hour.start, "open"]]));
    let held: Value = last_hour.clone().step_by(MINUTE_MS as usize).map(|ms| json!([ms, 1.0, 1.0, 1.0, 0])).collect();
    assert_eq!(first_series(&site, "contact", last_hour)["points"], held);
    let changes = json!([[end_ms - 23 * HOUR_MS, "closed"], [opened_ms, "open"], [opened_ms + MINUTE_MS, "closed"]]);
    for hours in [24, 700] {
        assert_eq!(first_series(&site, "gate", end_ms - hours * HOUR_MS..end_ms)["states"], changes);
    }
}

#[test]
fn probe_failure_is_no_temperature_and_an_exponent_is_a_number() {
    let site = start_site("values-probe", "");
    let hour_ms = full_hour_ms(3);
    let sent = [r#""2.15e+01""#, "-127", "22.5", "85.0"];
    let reading =
        |(quarter, value): (i64, &str)| ("probe", hour_ms + quarter * 15 * MINUTE_MS, format!(r#"{{"t":{value}}}"#));
    site.gateways[0].post_readings((0..).zip(sent).map(reading));
    site.wait_history(4);
    let values = || site.exported_readings("").iter().map(|reading| reading.value).collect::<Vec<_>>();
    assert_eq!(values(), [21.5, -127.0, 22.5, 85.0].map(Some));

    site.set_series_tables("[[series]]\nseries = \"t\"\nno_value = [-127, 85]\n");
    let month = format!("/v1/series?device=probe&{}", time_range(&(hour_ms - 700 * HOUR_MS..hour_ms + 2 * HOUR_MS)));
    let chart = site.wait(0, &month, |chart| chart["series"][0]["has_value"] == false);
    assert_eq!(chart["series"][0]["points"], json!([[hour_ms, 21.5, 22.0, 22.5, 2]]));
    assert_eq!(values(), [Some(21.5), None, Some(22.5), None]);
}

#[test]
fn cell_voltages_are_series_and_a_waveform_gets_a_notice() {
    let site = start_site("values-arrays", "");
    let data = json!({"cells": vec![3.31; 16], "waveform": vec![0; 512]});
    site.gateways[0].post_readings([("battery", now_ms(), data.to_string())]);
    site.wait_history(1);

    let chart = site.get(0, "/v1/series?device=battery");
    assert_eq!(chart["total"], 16);
    assert_eq!(chart["omission"], r#"the array "waveform" has 512 values, and the limit is 100"#);
    let (_, rows, messages) = site.cli(0, &["export"]);
    assert_eq!(rows.lines().count(), 17);
    assert!(messages.contains("has 512 values"), "{messages}");
}
