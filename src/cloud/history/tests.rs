//! Tests what history derives from stored files, and its limits.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::batch::Batch;
use super::follower::{self, BatchObserver};
use super::query::Selection;
use super::*;
use tidegate_common::event::Timestamp;

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// A sink's directory and its history.
struct Rig {
    history: History,
    clock: Arc<AtomicI64>,
    /// A full hour that has passed.
    start: i64,
    dir: TempDir,
}

impl BatchObserver for () {
    fn observe(&self, _: &Batch, _: follower::NewestMs<'_>) {}

    fn save(&self) {}
}

fn event(gateway: &str, device: &str, at_ms: i64, data: Value) -> Value {
    let time = Timestamp::from_unix_ms(at_ms).to_string();
    json!({"gateway": gateway, "subject": device, "type": "reading", "time": time, "data": data})
}

impl Rig {
    fn new(settings: Settings) -> Self {
        let (dir, start) = (tempfile::tempdir().unwrap(), Clock::system().unix_ms() / HOUR * HOUR);
        let (clock, time) = Clock::set_to(start);
        fs::create_dir(dir.path().join("telemetry")).unwrap();
        Self { history: History::new(dir.path().into(), dir.path().into(), settings, clock), clock: time, start, dir }
    }

    /// Stores `events` in a new file, and lets a new follower catch up.
    fn store(&self, events: impl IntoIterator<Item = Value>) {
        let (lane, lines) = (self.dir.path().join("telemetry"), events.into_iter().map(|event| format!("{event}\n")));
        let name = format!("2026-01-01T00-00-00Z-{:06}.ndjson.zst", fs::read_dir(&lane).unwrap().count());
        fs::write(lane.join(name), zstd::encode_all(lines.collect::<String>().as_bytes(), 1).unwrap()).unwrap();
        *self.history.database() = None;
        follower::run(&self.history, &(), &|time| time.is_zero() || self.history.progress().problem.is_some());
        *self.history.database() = Some(Database::open(&self.history.dir, &self.history.settings).unwrap());
    }

    /// Returns the series of `device` from `ago.0` until `ago.1` before the start.
    fn series(&self, device: &str, ago: (i64, i64)) -> Value {
        let (from_ms, to_ms) = (Some(self.start - ago.0), Some(self.start - ago.1));
        let chart = self.history.chart(&Selection { device: device.into(), from_ms, to_ms, ..Selection::default() });
        json!(chart.unwrap())["series"].take()
    }

    fn devices(&self, gateway: &str) -> Value {
        json!(self.history.devices(&Selection { gateway: Some(gateway.into()), ..Selection::default() }).unwrap())
    }
}

#[test]
fn backlog_lies_at_its_own_times_and_does_not_replace_the_last_value() {
    let rig = Rig::new(Settings::default());
    rig.store([event("g", "d", rig.start - 1, json!({"bar": 99}))]);
    rig.store((1..=10).map(|hours| event("g", "d", rig.start - hours * HOUR, json!({"bar": hours}))));
    let bar = &rig.series("d", (10 * HOUR, HOUR / 2))[0];
    let expected = (1..=10).rev().map(|hours| (rig.start - hours * HOUR, hours as f64));
    assert_eq!(bar["points"], json!(expected.map(|(at, value)| (at, value, value, value, 1)).collect::<Vec<_>>()));
    assert_eq!(bar["text"], "99");
}

#[test]
fn unit_is_taken_back_and_backlog_does_not_restore_it() {
    let rig = Rig::new(Settings::default());
    let unit_after = |events: &[(i64, &str)]| {
        rig.store(events.iter().map(|(minutes_ago, units)| {
            let mut event = event("g", "d", rig.start - minutes_ago * MINUTE, json!({"p": 5}));
            event["extensions"] = json!({"tgunits": units});
            event
        }));
        rig.series("d", (HOUR, 0))[0]["unit"].take()
    };
    let watts = r#"{"p":"W"}"#;
    assert_eq!(unit_after(&[(9, watts)]), "W");
    assert_eq!(unit_after(&[(8, r#"{"q":"V"}"#)]), "W");
    assert_eq!(unit_after(&[(5, "{}"), (7, watts)]), Value::Null);
    assert_eq!(unit_after(&[(6, watts)]), Value::Null);
    assert_eq!(unit_after(&[(4, watts)]), "W");
    assert_eq!(unit_after(&[(3, r#"{"p":""}"#)]), Value::Null);
}

#[test]
fn each_resolution_has_minimum_mean_maximum_and_count() {
    let rig = Rig::new(Settings::default());
    let reading = |minute| event("g", "d", rig.start - 40 * DAY + minute * MINUTE, json!({"bar": minute % 60}));
    for half in 0..2 {
        rig.store((0..40 * 1440).filter(|minute| minute % 2 == half).map(reading));
    }
    let first = |ago| {
        let bar = &rig.series("d", ago)[0];
        (bar["step_ms"].as_i64().unwrap(), bar["points"][0].clone())
    };
    assert_eq!(first((10 * HOUR, 0)), (MINUTE, json!([rig.start - 10 * HOUR, 0.0, 0.0, 0.0, 1])));
    assert_eq!(first((7 * DAY, 0)), (15 * MINUTE, json!([rig.start - 7 * DAY, 0.0, 7.0, 14.0, 15])));
    assert_eq!(first((40 * DAY, 10 * DAY)), (HOUR, json!([rig.start - 40 * DAY, 0.0, 29.5, 59.0, 60])));
    let single_readings =
        |rig: &Rig| rig.series("d", (39 * DAY, 39 * DAY - HOUR))[0]["points"].as_array().unwrap().len();
    assert_eq!(single_readings(&rig), 60, "a deeper zoom reads the stored events");
    fs::remove_file(rig.dir.path().join("telemetry/2026-01-01T00-00-00Z-000000.ndjson.zst")).unwrap();
    assert_eq!(single_readings(&rig), 1, "half of the events are not drawn as all of them");
}

#[test]
fn states_and_booleans_have_a_history_and_probes_are_no_devices() {
    let rig = Rig::new(Settings::default());
    let at = |minutes| rig.start - minutes * MINUTE;
    let steps = [(300, "off", false), (200, "on", true), (150, "on", true), (100, "off", false)];
    rig.store(steps.map(|(ago, state, is_open)| event("g", "d", at(ago), json!({"state": state, "open": is_open}))));
    rig.store([json!({"gateway": "g", "source": "/probe", "type": "tidegate.probe", "time": "2026-01-01T00:00:00Z"})]);
    let series = rig.series("d", (10 * HOUR, 0));
    assert_eq!(series[0]["points"][1], json!([at(200), 1.0, 1.0, 1.0, 1]));
    assert_eq!(series[1]["states"], json!([[at(300), "off"], [at(200), "on"], [at(100), "off"]]));
    assert_eq!(rig.devices("g")["total"], 1);
}

#[test]
fn reading_from_a_wrong_clock_is_drawn_at_its_arrival() {
    let rig = Rig::new(Settings::default());
    rig.store([("unset", 5000), ("ahead", rig.start + 400 * DAY)].map(|(d, at)| event("g", d, at, json!({"a": 1}))));
    for device in rig.devices("g")["items"].as_array().unwrap() {
        assert_eq!(device["series"][0]["at_ms"], device["seen_ms"]);
        assert!(device["clock_offset_ms"].as_i64().unwrap().abs() > 399 * DAY, "{device}");
    }
}

#[test]
fn gateway_that_invents_devices_leaves_room_for_the_others() {
    let rig = Rig::new(Settings { max_bytes: 4 << 20, ..Settings::default() });
    rig.store((0..5000).map(|n| event("noisy", &format!("d{n}"), rig.start, json!({"a": 1}))));
    rig.store((0..200).map(|n| event("quiet", &format!("d{n}"), rig.start, json!({"a": 1}))));
    assert_eq!([&rig.devices("noisy")["total"], &rig.devices("quiet")["total"]], [512, 200]);
    assert_eq!(rig.devices("quiet")["crowded"], json!(["noisy"]));
}

#[test]
fn size_limit_costs_the_largest_gateway_its_oldest_values() {
    let rig = Rig::new(Settings { max_bytes: 1 << 20, ..Settings::default() });
    let reading =
        |gateway, device: &str, hour| event(gateway, device, rig.start - hour * HOUR, json!({"a": 1.0 / 3.0}));
    rig.store((1..=700).map(|hour| reading("small", "one", hour)));
    for device in 0..60 {
        rig.store((1..=700).map(|hour| reading("large", &format!("d{device}"), hour)));
    }
    assert!(rig.history.with(|database| database.fill()).unwrap() <= 1.0);
    let quarters = |gateway: &str| {
        let first = "select min(s.id) from series s join devices d on d.id = s.device where gateway = ?";
        let all = |database: &mut Database| {
            database.buckets(database.rows::<(i64,)>(first, [gateway])?[0].0, 1, 0..i64::MAX, 1)
        };
        rig.history.with(all).unwrap().len()
    };
    assert!(quarters("large") < 400 && quarters("small") == 700, "{} {}", quarters("large"), quarters("small"));
}

#[test]
fn values_and_devices_expire() {
    let rig = Rig::new(Settings { keep_for: Duration::from_secs(10 * 86_400), ..Settings::default() });
    rig.store(
        [("gone", 9), ("stays", 9), ("stays", 1)].map(|(d, days)| event("g", d, rig.start - days * DAY, json!(1))),
    );
    rig.clock.store(rig.start + 8 * DAY, Relaxed);
    rig.store([]);
    assert_eq!(rig.devices("g")["total"], 1);
    assert_eq!(rig.series("stays", (30 * DAY, 0))[0]["points"].as_array().unwrap().len(), 1);
}

#[test]
fn damaged_database_is_quarantined_and_derived_again() {
    let rig = Rig::new(Settings::default());
    rig.store([event("g", "d", rig.start - HOUR, json!({"a": 1}))]);
    let before = rig.series("d", (DAY, 0));
    *rig.history.database() = None;
    fs::write(rig.dir.path().join("history.db"), [7; 8192]).unwrap();
    rig.store([]);
    assert_eq!((rig.series("d", (DAY, 0)), before[0]["text"].as_str()), (before.clone(), Some("1")));
    assert_eq!(fs::read(rig.dir.path().join("history.db.quarantined-1")).unwrap(), [7; 8192]);
}
