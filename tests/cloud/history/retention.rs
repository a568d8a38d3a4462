//! Tests the limits of sinks, and history beside a database.

use std::io;
use std::path::PathBuf;

use serde_json::json;

use super::{HOUR_MS, eventually, now_ms, start_site};
use crate::support::cloud::stored_in;
use crate::support::files::event_files;
use crate::support::postgres::Postgres;
use crate::support::site::{PATIENCE, Site};
use tidegate_common::sys::random::hex16;

fn assert_audit_is_whole(site: &mut Site, events: usize) {
    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    site.clouds[0].restart();
    let audit = site.wait(0, "/v1/audit", |audit| audit["totals"]["delivered"] == events);
    assert_eq!(audit["totals"]["missing"], 0);
}

#[test]
fn size_limit_deletes_the_oldest_files_but_neither_history_nor_audit() {
    let mut site = start_site("retention-files", "max_bytes = \"1MiB\"\n");
    for round in 1..=12 {
        let noise =
            |n| ("d", now_ms(), json!({"n": n, "noise": (0..100).map(|_| hex16()).collect::<String>()}).to_string());
        site.gateways[0].post_readings((0..200).map(noise));
        site.wait_history(round * 200);
    }
    let lane = site.path("cloud-0/events/telemetry");
    let bytes = |files: Vec<PathBuf>| files.iter().map(|file| Ok(file.metadata()?.len())).sum::<io::Result<u64>>();
    eventually("the limit", || event_files(&lane).and_then(bytes).is_ok_and(|bytes| bytes < (1 << 20) + (64 << 10)));
    assert_audit_is_whole(&mut site, 2400);
    let kept: Vec<u64> = stored_in(&lane).into_iter().map(|((_, seq), _)| seq).collect();
    assert!(kept.len() > 500 && !kept.contains(&1) && kept.contains(&2400), "{}", kept.len());
    let chart = site.wait(0, "/v1/series?device=d&name=n", |chart| chart["series"].is_array());
    let points = chart["series"][0]["points"].as_array().unwrap();
    assert_eq!(points.iter().map(|point| point[4].as_u64().unwrap()).sum::<u64>(), 2400);
}

#[test]
#[ignore = "needs PostgreSQL"]
fn history_export_and_expiry_work_with_only_postgres_and_a_worker() {
    let (database, start_ms) = (Postgres::start(), now_ms());
    let mut site = start_site("retention-rows", "");
    let sink = database.sink() + "keep_for = \"2s\"\n";
    site.replace_sections(&sink);
    site.add_worker(&sink);
    site.gateways[0]
        .post_readings([-1000, 100].map(|hours| ("d", start_ms + hours * HOUR_MS, json!({"bar": hours}).to_string())));
    site.wait(0, "/v1/devices", |page| page["total"] == 1);
    eventually("the old row to go", || {
        site.get(0, "/v1/audit")["totals"]["delivered"] == 2
            && database.sql("select count(*) from events").trim() == "1"
    });
    assert!(site.cli(0, &["export"]).1.ends_with("press-7,d,bar,100.0,,,arrival,\n"));
    assert_audit_is_whole(&mut site, 2);
}
