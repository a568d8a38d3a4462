//! What the pages of devices draw for values that hold, markers, counters, labels and wrong clocks.

use serde_json::{Value, json};

use super::REBOUND;
use super::browser::Browser;
use super::site::start_site;
use crate::cloud::history::{eventually, now_ms};
use crate::support::site::Site;

const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

const DESCRIPTIONS: &str = r#"
[[series]]
series = "t"
label = "Air"
unit = "°C"
no_value = -127

[[series]]
series = "energy"
counter = true
scale = 0.001
unit = "kWh"

[labels.press-7]
room-2 = { name = "Cold room", place = "Berlin" }
"#;

/// Changes the cloud's answers into those that only days of time or lost files would cause.
const PRETEND_DOUBTS: &str = "
    const real = window.fetch;
    window.fetch = async (path, request) => {
        const answer = await real(path, request);
        if (!path.startsWith('/v1/series') || !answer.ok) return answer;
        const chart = await answer.json();
        const series = chart.series.find((one) => one.name === 't');
        series.approximate = series.points.slice(20, 60).map(([start]) => start);
        series.uncertain = [series.points[100][0]];
        chart.series.find((one) => one.name === 'door').is_stale = true;
        chart.clock_offset_ms = -3600e3;
        chart.clock_jump = 'the clock has jumped';
        return new Response(JSON.stringify(chart), answer);
    };";

#[test]
#[ignore = "needs Chromium"]
fn charts_show_held_values_markers_counters_and_labels() {
    let site = start_site();
    post_eight_days(&site);
    site.apply_series(DESCRIPTIONS, "", 0);
    let browser = Browser::start(REBOUND);
    let open = |page: &str| browser.open(&format!("{}/#/{page}", site.clouds[0].url()));

    open("devices");
    let list = browser.wait("#devices", |text| text.contains("no value") && text.contains("unset"));
    assert!(["Air", "Cold room", "room-2 place=Berlin", " behind"].iter().all(|text| list.contains(text)), "{list}");
    browser.wait("#notes", |text| text.contains("Check the clocks of") && text.contains("unset ("));
    browser.illustrate("console-devices-labels");
    open("devices/unset");
    browser.wait("#notes", |text| text.contains("drawn at its arrival") && text.contains("\"cells\""));

    open("devices/room-2?span=86400000");
    browser.wait("#charts", |text| text.contains("no value") && text.contains("increase per 1 h"));
    browser.illustrate("console-device-day");
    let of_chart = |name: &str, selector: &str, expression: &str| -> Value {
        let all = format!("[...document.querySelectorAll('figure[aria-label^={name}] {selector}')]");
        browser.run(&format!("return {all}.map((shape) => {expression})"))
    };
    assert_eq!(of_chart("door", "text.ink", "shape.textContent"), json!(["open"]));
    assert_eq!(of_chart("gate", ".brief", "Math.round(shape.getBBox().width)"), json!([3]));
    assert_eq!(of_chart("alarm", ".area", "Math.round(shape.getBBox().height)"), json!([150]));
    assert_eq!(of_chart("alarm", ".quiet", "shape.getBBox().width > 100"), json!([true]));
    // The line has one gap where the probe failed, and the axis does not reach down to its marker.
    assert_eq!(of_chart("Air", ".edge", "shape.getAttribute('d').split('M').length - 1"), json!([2, 0]));
    assert_eq!(of_chart("Air", "[text-anchor=end]", "shape.textContent"), json!(["2", "3", "4", "5", "6"]));
    let first_step = "return new Date(document.getElementById('from').value).getSeconds()";
    assert_eq!(browser.run(first_step), 0);

    browser.click("[data-key='7 days']");
    browser.wait("#charts", |text| text.contains("increase per 1 d"));
    browser.illustrate("console-device-week");
    let bars = of_chart("energy", ".bars", "shape.getAttribute('d').split('M').length - 1");
    assert!((7..=9).contains(&bars[0].as_i64().unwrap()), "{bars}");

    browser.run(PRETEND_DOUBTS);
    browser.wait("#pages", |text| text.contains("are approximate") && text.contains("time is uncertain"));
    browser.wait("#notes", |text| text.contains("the clock has jumped") && text.contains("sending old events"));
    browser.wait("#charts", |text| text.contains("was open"));
    eventually("the marks", || of_chart("Air", ".uncertain", "Math.round(shape.getBBox().width)") == json!([3]));
    browser.illustrate("console-device-doubts");
}

#[test]
#[ignore = "needs Chromium"]
fn total_of_a_meter_covers_exactly_the_chosen_time() {
    let site = start_site();
    // No time zone has its midnight, or even a full hour, at ten past.
    let from_ms = (now_ms() / HOUR_MS - 10 * 24) * HOUR_MS + 10 * MINUTE_MS;
    let count = |hour: i64| ("meter", from_ms + hour * HOUR_MS, json!({ "energy": (500 + hour) * 1000 }).to_string());
    site.gateways[0].post_readings((-30..9 * 24).map(count));
    site.apply_series(DESCRIPTIONS, "", 0);
    let browser = Browser::start(REBOUND);
    browser.open(&format!("{}/#/devices/meter?from={from_ms}&to={}", site.clouds[0].url(), from_ms + 192 * HOUR_MS));
    browser.wait("#charts h3", |text| text.contains("increase per 1 d") && text.ends_with("\n+192 kWh"));
}

fn post_eight_days(site: &Site) {
    let now_ms = now_ms();
    let mut readings = Vec::new();
    let mut energy = 5_000_000;
    for ago in (0..8 * 144).rev() {
        // The probe fails for two hours, and again at the end.
        let has_failed = ago == 0 || (60..72).contains(&ago);
        let degrees = if has_failed { -127.0 } else { (40.0 + 15.0 * (ago as f64 / 9.0).sin()).round() / 10.0 };
        energy = if ago == 300 { 0 } else { energy + 150 + ago % 400 / 4 };
        readings.push((now_ms - ago * 10 * MINUTE_MS, json!({ "t": degrees, "energy": energy })));
    }
    readings.extend([
        (now_ms - 100 * HOUR_MS, json!({ "door": "closed", "gate": "closed", "alarm": false })),
        (now_ms - 30 * HOUR_MS, json!({ "door": "open" })),
        (now_ms - 5 * HOUR_MS, json!({ "gate": "open", "alarm": true })),
        (now_ms - 5 * HOUR_MS + MINUTE_MS, json!({ "gate": "closed", "alarm": false })),
    ]);
    readings.sort_by_key(|(at_ms, _)| *at_ms);
    site.gateways[0].post_readings(readings.into_iter().map(|(at_ms, data)| ("room-2", at_ms, data.to_string())));
    site.gateways[0].post_readings([("unset", HOUR_MS, json!({ "level": 1, "cells": vec![3; 2000] }).to_string())]);
}
