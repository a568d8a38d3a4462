//! Tests erasures in files and history, and in what is read again or restored.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use super::{METER, Readings, wait_until_done};
use crate::cloud::history::{HOUR_MS, eventually, now_ms, start_site, time_range};
use crate::support::broker::Broker;
use crate::support::cloud::{ABSENT_DATABASE, stored_in};
use crate::support::site::{CloudOptions, PATIENCE, Site};

const METER_IN_QUERY: &str = "anna%27s%20%5C%20%22meter%22";

/// Returns the levels of `device` in the files, which the cloud's own readers might only hide.
fn levels_in_files(site: &Site, device: &str) -> Vec<i64> {
    let mut events = stored_in(&site.path("cloud-0/events/telemetry"));
    events.retain(|(_, event)| event["subject"] == device);
    let mut levels: Vec<i64> = events.iter().map(|(_, event)| event["data"]["level"].as_i64().unwrap()).collect();
    levels.sort_unstable();
    levels
}

/// Waits until history has exactly the hours of the meter without its middle.
fn wait_for_hours_outside_the_middle(site: &Site, readings: &Readings) {
    let range = time_range(&(readings.start_ms..readings.start_ms + 4 * HOUR_MS));
    site.wait(0, &format!("/v1/series?device={METER_IN_QUERY}&step=1h&{range}"), |chart| {
        let series = &chart["series"][0];
        let points = series["points"].as_array().into_iter().flatten().filter(|point| point[4] != 0);
        let maximum_and_count: Value = points.map(|point| json!([point[3], point[4]])).collect();
        maximum_and_count == json!([[2.0, 3], [17.0, 3], [23.0, 6]]) && series["approximate"] == json!([])
    });
}

fn history_has_bytes(site: &Site, text: &str) -> bool {
    let files = fs::read_dir(site.path("cloud-0/cloud-data/history")).unwrap().map(|entry| entry.unwrap().path());
    let mut databases = files.filter(|path| path.to_string_lossy().contains("history.db"));
    databases.any(|path| String::from_utf8_lossy(&fs::read(path).unwrap()).contains(text))
}

fn replace_dir(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).unwrap();
    }
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}

fn assert_audit_is_exact(site: &Site, events: usize) {
    let audit = site.wait(0, "/v1/audit", |audit| audit["totals"]["delivered"] == events);
    assert_eq!(audit["totals"]["missing"], 0);
}

#[test]
fn erasure_removes_a_range_from_files_history_exports_and_replays() {
    let site = start_site("erase-range", "");
    let readings = Readings::post(&site);
    site.wait_history(Readings::EVENTS);
    let (code, plan) = readings.erase_middle(&site, &[]);
    assert!(code == 64 && plan.contains("nothing was erased"), "{plan}");
    for part in [&format!("press-7/{METER}"), "sink files, history", "the broker", "backups", "*.damaged"] {
        assert!(plan.contains(part), "{plan}");
    }
    assert_eq!(site.get(0, "/v1/erasures")["items"], json!([]));

    let (code, progress) = readings.erase_middle(&site, &["--yes"]);
    assert!(code == 0 && progress.contains("sink files: done, 12 events removed"), "{progress}");
    assert_eq!(levels_in_files(&site, METER), Readings::outside_the_middle());
    assert_eq!(levels_in_files(&site, "pump").len(), 24);
    wait_for_hours_outside_the_middle(&site, &readings);
    assert_eq!(site.exported_readings("").len(), Readings::EVENTS - 12);
    let (_, replay) = site.request(0, "POST", "/v1/replays", r#"{"lane":"telemetry","type":"reading"}"#);
    let replay = site.wait(0, &format!("/v1/replays/{}", replay["id"].as_str().unwrap()), |r| r["state"] == "done");
    assert_eq!(replay["events"], Readings::EVENTS - 12);
    assert_audit_is_exact(&site, Readings::EVENTS);
    let (code, list, _) = site.cli(0, &["devices", "erase", "--list"]);
    assert!(code == 0 && list.contains(METER) && list.contains("request 41  done"), "{list}");
}

#[test]
fn erasure_without_an_end_leaves_no_trace_and_spares_new_events() {
    let site = start_site("erase-device", "");
    let readings = Readings::post(&site);
    site.wait_history(Readings::EVENTS);
    let erase = |site: &Site, more: &[&str]| {
        assert_eq!(site.cli(0, &[&["devices", "erase", METER, "--reason", "moved out", "--yes"], more].concat()).0, 0);
    };
    let from = tidegate_common::event::Timestamp::from_unix_ms(readings.at_ms(20)).to_string();
    erase(&site, &["--from", &from, "--to", "2090-01-01"]);
    let last = &site.get(0, &format!("/v1/series?device={METER_IN_QUERY}"))["series"][0];
    assert_eq!((&last["number"], &last["at_ms"]), (&json!(19.0), &json!(readings.at_ms(19))));
    let future = json!({ "device": "pump", "to": "2090-01-01T00:00:00Z", "reason": "typo" }).to_string();
    for invalid in [&future, r#"{"reason":"no name"}"#, r#"{"device":"pump","reason":" "}"#] {
        assert_eq!(site.request(0, "POST", "/v1/erasures", invalid).0, 422, "{invalid}");
    }

    assert!(history_has_bytes(&site, "anna"));
    erase(&site, &[]);
    assert!(levels_in_files(&site, METER).is_empty());
    assert_eq!(site.get(0, "/v1/devices")["total"], 1);
    assert!(!history_has_bytes(&site, "anna") && history_has_bytes(&site, "pump"));

    // The second event comes from a clock that stands in the erased range.
    let new = [(METER, now_ms(), r#"{"level":200}"#.to_owned()), (METER, readings.at_ms(2), r#"{"level":201}"#.into())];
    site.gateways[0].post_readings(new);
    assert_audit_is_exact(&site, Readings::EVENTS + 2);
    assert_eq!(site.exported_readings(&format!("device={METER_IN_QUERY}")).len(), 2);
}

#[test]
fn erasure_applies_to_restored_files_and_history_and_to_events_that_are_read_again() {
    let mut site = Site::with_cloud(Broker::embedded(), "erase-restore", CloudOptions::default());
    site.add_gateway("press-7", "20s", "");
    let readings = Readings::post(&site);
    site.wait_history(Readings::EVENTS);
    let [events, history] = ["cloud-0/events", "cloud-0/cloud-data/history"].map(|dir| site.path(dir));
    let originals =
        [("events-backup", events.clone()), ("history-backup", history), ("broker-backup", site.broker.data_dir())];
    let backups = originals.map(|(backup, original)| (site.path(backup), original));
    let while_stopped = |site: &mut Site, work: &dyn Fn()| {
        assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
        site.broker.stop();
        work();
        site.broker.restart();
        site.clouds[0].restart();
    };
    while_stopped(&mut site, &|| backups.iter().for_each(|(backup, original)| replace_dir(original, backup)));
    site.wait_ready(0);
    assert_eq!(readings.erase_middle(&site, &["--yes"]).0, 0);
    let saved = site.path("cloud-0/cloud-data/erasures-erase-restore");
    eventually("the erasure to be saved", || saved.exists());

    while_stopped(&mut site, &|| backups.iter().for_each(|(backup, original)| replace_dir(backup, original)));
    wait_until_done(&site);
    assert_eq!(levels_in_files(&site, METER), Readings::outside_the_middle());
    wait_for_hours_outside_the_middle(&site, &readings);
    assert_audit_is_exact(&site, Readings::EVENTS);

    // A new worker learns the erasure only if the control process has given it back to the broker.
    site.add_worker(ABSENT_DATABASE);
    eventually("the worker's copy", || site.path("cloud-1/cloud-data/erasures-erase-restore").exists());
    site.clouds[1].kill9();
    while_stopped(&mut site, &|| {
        fs::remove_dir_all(&events).unwrap();
        fs::remove_file(&saved).unwrap();
    });
    assert_audit_is_exact(&site, Readings::EVENTS);
    site.clouds[0].wait_metric(r#"tidegate_cloud_erased_total{lane="telemetry",sink="files"}"#, 12.0);
    assert_eq!(site.exported_readings("").len(), Readings::EVENTS - 12);
}
