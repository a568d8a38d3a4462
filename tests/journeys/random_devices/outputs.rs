//! Compares each output with the plain computation. An output may take a moment to follow an event.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tidegate_readings::testing::{Hour, hours, silent_from, values_by_minute};
use tidegate_support::process::run_with_env;
use tidegate_support::python::read_sheets;
use tidegate_support::receiver::Receiver;

use super::Site;
use super::devices::Device;
use crate::plant::{wait, words};

pub fn wait_for_gateway(site: &Site, now: i64) {
    wait_for("the gateway's status", now, &json!(unjudged(site, now)), || {
        devices_of(&site.plant.gateway.status()["alerts"]["open"])
    });
}

/// Waits for the API's lists of devices, sites, alerts and rules.
pub fn wait_for_states(site: &Site, now: i64) {
    let get = |path: &str| site.plant.server.get(path).unwrap_or_default();
    let unjudged = unjudged(site, now);
    wait_for("the alerts", now, &json!(unjudged), || {
        let alerts = get("/v1/alerts");
        devices_of(&items(&alerts["items"]).filter(|alert| alert["device"] != "").cloned().collect())
    });
    wait_for("the rules", now, &json!({ "ajar": 0, "too-warm": unjudged.len() }), || {
        let rules = get("/v1/alerts/rules");
        let set = items(&rules["items"]).filter(|status| status["is_set"] == true);
        set.map(|status| (text(&status["rule"]["name"]), status["watched"]["unjudged"].clone())).collect()
    });

    let expected = site.devices.iter().map(|device| {
        let values = BTreeMap::from_iter(device.series().iter().map(|name| (name, value(device, name, now))));
        (device.name, json!({ "state": state(device, now), "is_stale": is_silent(device, now), "values": values }))
    });
    wait_for("the devices", now, &expected.collect(), || {
        let view = |device: &Value| {
            let present = |series: &Value| series["number"].as_f64().filter(|_| series["is_stale"] == false);
            let values = items(&device["series"]).map(|series| (text(&series["name"]), present(series)));
            json!({ "state": device["state"], "is_stale": device["is_stale"], "values": Value::from_iter(values) })
        };
        items(&get("/v1/devices")["items"]).map(|device| (text(&device["device"]), view(device))).collect()
    });
    let is_any_unwell = site.devices.iter().any(|device| state(device, now) != "ok");
    wait_for("the site's false ok", now, &json!(false), || {
        json!(is_any_unwell && get("/v1/sites")["items"][0]["state"] == "ok")
    });
}

/// Waits for `devices list`, the charts and `export --step`.
pub fn wait_for_commands_and_steps(site: &Site, now: i64) {
    let list = command(site, "devices list");
    for device in &site.devices {
        let line = words(list.lines().find(|line| line.starts_with(device.name)).unwrap()).join(" ");
        assert!(line.contains(&format!("press-7 {}", state(device, now))), "minute {now}: {line}");
        for series in device.series() {
            let endings = match value(device, series, now) {
                Some(number) => vec![number.to_string()],
                None => vec!["was".to_owned(), "has no value".to_owned()],
            };
            assert!(endings.iter().any(|ending| line.contains(&format!("{series} {ending}"))), "minute {now}: {line}");
        }
    }

    let (from, to) = (site.time_of(0), site.time_of(now / 60 * 60));
    if from == to {
        return;
    }
    let export = command(site, &format!("export --step 1h --time-zone UTC --from {from} --to {to}"));
    for device in &site.devices {
        for series in device.series() {
            let steps = hours(&device.sent, series, 0..now / 60);
            let expected = steps.iter().map(|hour| step(device, *hour)).collect();
            let path = format!("/v1/series?device={}&name={series}&step=1h&from={from}&to={to}", device.name);
            wait_for(&path, now, &expected, || {
                let chart = site.plant.server.get(&path).unwrap_or_default();
                items(&chart["series"][0]["points"]).map(|point| step(device, charted(site, point))).collect()
            });
            let exported = exported(site, &export, device.name, series).into_iter().map(|hour| step(device, hour));
            assert_eq!(Value::from_iter(exported), expected, "minute {now}, {series} of {}:\n{export}", device.name);
        }
    }
}

/// The receiver has heard of each value that has lacked for an hour, and of none that never has.
pub fn wait_for_notifications(site: &Site, phone: &Receiver, now: i64) {
    for device in site.devices.iter().filter(|device| device.series().contains(&"t")) {
        let warning = format!("WARNING too-warm: {} on press-7: t has no value", device.name);
        let values = values_by_minute(&device.sent, "t", now);
        if values.iter().rev().take(60).all(Option::is_none) {
            phone.wait_line(&warning);
        } else if values.iter().skip_while(|value| value.is_none()).all(Option::is_some) {
            assert_eq!(phone.lines(&warning), [""; 0]);
        }
    }
}

/// The record has a maximum for exactly the hours with a reading.
pub fn check_record(site: &Site, now: i64) {
    let file = site.plant.server.path("record.xlsx");
    let (from, to) = (site.time_of(0), site.time_of(now / 60 * 60));
    command(site, &format!("export --step 1h --time-zone UTC --from {from} --to {to} --out {}", file.display()));
    let sheets = read_sheets(&file);
    let (titles, rows) = sheets["Maximum"].as_array().unwrap().split_first().unwrap();
    for device in site.devices.iter().filter(|device| device.series().contains(&"t")) {
        let column = items(titles).position(|title| *title == format!("{} / t", device.name)).unwrap();
        let recorded = (0..).zip(rows).filter_map(|(index, row)| Some((index, row[column].as_f64()?)));
        let with_readings = hours(&device.sent, "t", 0..now / 60).into_iter().filter(|hour| hour.count > 0);
        let expected = with_readings.map(|hour| (hour.index, hour.max));
        assert_eq!(Vec::from_iter(recorded), Vec::from_iter(expected), "{}", device.name);
    }
}

fn value(device: &Device, series: &str, now: i64) -> Option<f64> {
    values_by_minute(&device.sent, series, now)[now as usize]
}

fn is_silent(device: &Device, now: i64) -> bool {
    device.sent.keys().next_back().is_some_and(|last| silent_from(&device.sent, *last) <= now)
}

/// A door has no pace, so its silence gives no warning.
fn is_unjudged(device: &Device, now: i64) -> bool {
    device.series().contains(&"t") && value(device, "t", now).is_none()
}

fn unjudged(site: &Site, now: i64) -> Vec<&str> {
    site.devices.iter().filter(|device| is_unjudged(device, now)).map(|device| device.name).collect()
}

fn state(device: &Device, now: i64) -> &'static str {
    if is_unjudged(device, now) {
        "warning"
    } else if is_silent(device, now) {
        "stale"
    } else {
        "ok"
    }
}

/// Leaves out what not all outputs have. The mean of a device without a clock depends on the seconds of its arrivals.
fn step(device: &Device, Hour { index, min, mean, max, count }: Hour) -> Value {
    let mean = device.has_clock.then(|| format!("{mean:.4}"));
    json!({ "hour": index, "count": count, "mean": mean, "extremes": (count > 0).then_some([min, max]) })
}

fn charted(site: &Site, point: &Value) -> Hour {
    let (start_ms, min, mean, max, count) = serde_json::from_value(point.clone()).unwrap();
    Hour { index: hour_of(site, start_ms), min, mean, max, count }
}

fn exported(site: &Site, csv: &str, device: &str, series: &str) -> Vec<Hour> {
    let titles = Vec::from_iter(csv.lines().next().unwrap().split(','));
    let rows = csv.lines().skip(1).map(|line| BTreeMap::from_iter(titles.iter().copied().zip(line.split(','))));
    let hour = |row: BTreeMap<&str, &str>| {
        let [min, mean, max] = ["min", "mean", "max"].map(|title| row[title].parse().unwrap_or(f64::NAN));
        let start: jiff::Timestamp = row["start"].parse().unwrap();
        Hour { index: hour_of(site, start.as_millisecond()), min, mean, max, count: row["count"].parse().unwrap() }
    };
    rows.filter(|row| row["device"] == device && row["series"] == series).map(hour).collect()
}

fn hour_of(site: &Site, unix_ms: i64) -> i64 {
    (unix_ms - site.start_ms) / (60 * super::MINUTE_MS)
}

/// Runs a command with the site's clock.
fn command(site: &Site, line: &str) -> String {
    let args = [words(line), vec!["--config", site.plant.server.config()]].concat();
    let (code, out, err) = run_with_env(tidegate_support::binary(), &site.time.env(), &args);
    assert_eq!(code, 0, "tidegate {line}:\n{out}{err}");
    out
}

#[track_caller]
fn wait_for(what: &str, now: i64, expected: &Value, mut look: impl FnMut() -> Value) {
    let mut difference = || Some(look()).filter(|seen| seen != expected).map(|seen| format!("{seen}, not {expected}"));
    wait(|| (what, now, difference()), |(_, _, difference)| difference.is_none());
}

/// Returns the sorted devices of alerts or episodes.
fn devices_of(list: &Value) -> Value {
    let mut names = Vec::from_iter(items(list).map(|item| text(&item["device"])));
    names.sort();
    json!(names)
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}
