//! Tests that the cloud deletes no state because it cannot read it.

use std::fs;

use serde_json::Value;

use super::{eventually, now_ms, start_site};
use crate::support::site::{PATIENCE, Site};

const HISTORY: &str = "cloud-0/cloud-data/history/history.db";

/// Returns a site whose cloud has one reading in its history, and is stopped.
fn stopped_site(tenant: &str) -> Site {
    let mut site = start_site(tenant, "");
    site.gateways[0].post_readings([("pump", now_ms(), r#"{"bar":2}"#.to_owned())]);
    site.wait_history(1);
    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    site
}

fn wait_for_pump(site: &Site) -> Value {
    site.wait(0, "/v1/devices", |page| page["total"] == 1 && page["complete_ms"].is_i64())
}

#[test]
fn cloud_quarantines_damaged_history_and_the_state_of_alerts_and_sinks() {
    let mut site = stopped_site("history-damage");
    let mut damaged = fs::read(site.path(HISTORY)).unwrap();
    damaged[..16].fill(0);
    tidegate_common::sys::files::remove_if_exists(&site.path(&format!("{HISTORY}-wal"))).unwrap();
    let files = [
        (HISTORY, damaged),
        ("cloud-0/cloud-data/history/alerts.json", br#"{"silences":"of a later version"}"#.to_vec()),
        ("cloud-0/events/telemetry/state", b"TGSTATE2 of a later version".to_vec()),
        ("cloud-0/events/telemetry/state.log-1", b"its audit".to_vec()),
    ];
    for (name, bytes) in &files {
        site.file(name, bytes);
    }

    site.clouds[0].restart();
    let page = wait_for_pump(&site);
    let is_kept = |name: &str, bytes: &Vec<u8>| {
        fs::read(site.path(&format!("{name}.quarantined-1"))).is_ok_and(|kept| kept == *bytes)
    };
    let lost: Vec<_> = files.iter().filter(|(name, bytes)| !is_kept(name, bytes)).map(|(name, _)| name).collect();
    assert!(lost.is_empty(), "{lost:?}");
    assert_eq!(page["quarantined"].as_array().unwrap().len(), 2, "{page}");
    eventually("the audit", || site.get(0, "/v1/audit")["totals"]["delivered"] == 1);
}

#[test]
fn export_of_steps_names_a_deleted_history() {
    let mut site = stopped_site("history-deleted");
    fs::remove_file(site.path(HISTORY)).unwrap();
    site.clouds[0].restart();
    wait_for_pump(&site);
    let (code, rows, error) = site.cli(0, &["export", "--step", "1h"]);
    assert!(code == 1 && rows.contains("pump") && error.contains("history.db"), "{code}\n{rows}{error}");
}

#[test]
fn cloud_quarantines_empty_history_and_alerts_with_unknown_fields() {
    let mut site = stopped_site("history-empty");
    site.file(HISTORY, "");
    site.file("cloud-0/cloud-data/history/alerts.json", r#"{"version":7,"items":[1]}"#);
    site.clouds[0].restart();
    let page = wait_for_pump(&site);
    assert_eq!(page["quarantined"].as_array().unwrap().len(), 2, "{page}");
}
