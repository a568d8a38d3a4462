//! Tests that gateways share history's room fairly, and that the cloud says how long its room lasts.

use std::collections::BTreeMap;
use std::fs;

use serde_json::{Value, json};

use super::periods::closed_blocks;
use super::{HOUR_MS, MINUTE_MS, eventually, now_ms, start_site};
use crate::support::broker::Broker;
use crate::support::site::{CloudOptions, PATIENCE, Site};
use tidegate_common::sys::random::hex16;

/// The events of the healthy gateway: an hourly value for 20 days, of a pump and of some other devices.
const HOURS: usize = 480;
const OTHER_DEVICES: usize = 20;
const HEALTHY_EVENTS: usize = HOURS + OTHER_DEVICES;

/// Returns a site with the healthy gateway `press-7`, whose events history has read, and the gateway `hog`.
fn site_with_small_history(tenant: &str) -> Site {
    let mut site = start_site(tenant, "[history]\nmax_bytes = \"1MiB\"");
    site.add_gateway("hog", "20s", "");
    let now_ms = now_ms();
    let reading = |hours_ago: usize| ("pump", now_ms - hours_ago as i64 * HOUR_MS, r#"{"bar":2.5}"#.to_owned());
    site.gateways[0].post_readings((1..=HOURS).rev().map(reading));
    let names: Vec<String> = (0..OTHER_DEVICES).map(|number| format!("valve-{number}")).collect();
    site.gateways[0].post_readings(names.iter().map(|name| (name.as_str(), now_ms, "1".to_owned())));
    site.wait_history(HEALTHY_EVENTS);
    site
}

/// Stops the cloud, and asserts that history has all quarter hours and hours of the pump. A chart would hide their
/// loss while the events are stored.
fn assert_pump_is_whole(site: &mut Site) {
    assert_eq!(site.clouds[0].terminate(PATIENCE), Some(0));
    let database = rusqlite::Connection::open(site.path("cloud-0/cloud-data/history/history.db")).unwrap();
    let series: i64 = database.query_row("select id from series where name = 'bar'", [], |row| row.get(0)).unwrap();
    let query = "select level, number, length(buckets) from blocks where series = ? and level > 0";
    let mut lengths = BTreeMap::<(u8, i64), u32>::new();
    for file in database
        .prepare("select level, name from files where level > 0")
        .unwrap()
        .query_map([], |row| row.try_into())
        .unwrap()
    {
        let (level, name): (u8, String) = file.unwrap();
        let blocks = closed_blocks(&site.path("cloud-0/cloud-data/history/periods").join(name));
        lengths.extend(
            blocks
                .iter()
                .filter(|block| block.series == series)
                .map(|block| ((level, block.number), block.buckets.len() as u32)),
        );
    }
    for row in database.prepare(query).unwrap().query_map([series], |row| row.try_into()).unwrap() {
        let (level, number, length) = row.unwrap();
        lengths.insert((level, number), length);
    }
    let bytes: u32 = lengths.values().sum();
    // A bucket with one such value has at least 8 bytes.
    assert!(bytes as usize >= 2 * HOURS * 8, "the pump has {bytes} bytes of values");
    database.close().unwrap();
    site.clouds[0].restart();
    site.wait(0, "/v1/devices", |page| page["complete_ms"].is_i64());
}

/// Asserts that the device list, the chart of `device` and `doctor` say `cut`, and nothing about the healthy gateway.
fn assert_cut_is_told(site: &Site, device: &str, cut: &str) {
    for path in ["/v1/devices".to_owned(), format!("/v1/series?device={device}")] {
        let cuts = site.get(0, &path)["cuts"].to_string();
        assert!(cuts.contains(cut) && !cuts.contains("press-7"), "{path}: {cuts}");
    }
    assert_eq!(site.get(0, "/v1/series?device=pump")["cuts"], json!([]));
    eventually("doctor's warning", || site.cli(0, &["doctor"]).1.contains(cut));
}

#[test]
fn long_names_cost_no_other_gateway_its_history() {
    let mut site = site_with_small_history("room-names");
    let names: Vec<String> = (0..300).map(|number| format!("{number:03}{}", "x".repeat(1000))).collect();
    site.gateways[1].post_readings(names.iter().map(|name| (name.as_str(), now_ms(), "1".to_owned())));
    site.wait_history(HEALTHY_EVENTS + names.len());
    assert_pump_is_whole(&mut site);
    assert_cut_is_told(&site, &names[0], "leaves out new devices or series of hog");
}

#[test]
fn long_states_cost_no_other_gateway_its_history() {
    let mut site = site_with_small_history("room-states");
    // The gateway has fewer series than the healthy one, but each minute has several states of 100 bytes.
    let states = || Value::from_iter((0..10).map(|number| (format!("s{number}"), format!("x{}", hex16().repeat(7)))));
    let start_ms = now_ms() - 200 * MINUTE_MS;
    site.gateways[1].post_readings((0..1200).map(|step| ("panel", start_ms + step * 10_000, states().to_string())));
    site.wait_history(HEALTHY_EVENTS + 1200);
    assert_pump_is_whole(&mut site);
    assert_cut_is_told(&site, "panel", "for hog it keeps minutes for");
}

#[test]
fn doctor_says_how_long_disk_broker_and_history_last() {
    check_forecast(Site::with_cloud(Broker::shared(), "room-forecast", CloudOptions::default()));
}

#[test]
#[ignore = "needs Pulsar"]
fn forecast_measures_the_ledgers_of_pulsar() {
    check_forecast(Site::with_cloud(Broker::shared_pulsar(), "room-pulsar", CloudOptions::default()));
}

fn check_forecast(mut site: Site) {
    site.clouds[0].kill9();
    let config = fs::read_to_string(site.clouds[0].config()).unwrap();
    let config = config.replace("[pulsar]\n", "[pulsar]\nretention_bytes = \"1MiB\"\n");
    fs::write(site.clouds[0].config(), config + "\n[history]\nmax_bytes = \"1MiB\"\n").unwrap();
    site.clouds[0].restart();
    site.add_gateway("press-7", "20s", "");

    // An hour of events, with about 200 KB that no compression removes.
    let start_ms = now_ms() - HOUR_MS;
    let data = || json!({"bar": [1, 2, 3, 4], "noise": [(0..400).map(|_| hex16()).collect::<String>()]}).to_string();
    site.gateways[0].post_readings((0..60).map(|minute| ("pump", start_ms + minute * MINUTE_MS, data())));
    site.wait_history(60);

    let mut findings = String::new();
    eventually("the forecast", || {
        findings = site.cli(0, &["doctor"]).1;
        assert!(findings.contains("the disk of the sink files"), "{findings}");
        findings.contains("the broker keeps") && findings.contains("history reaches")
    });
    for expected in [
        "hours instead of 7 days",
        "raise pulsar.retention_bytes, which the lane telemetry reaches first",
        "history reaches its limit of 1 MB in",
        "cut for 1 of 1 gateways, down to minutes for",
        "raise history.max_bytes",
    ] {
        assert!(findings.contains(expected), "{expected}: {findings}");
    }
}
