//! Tests what history derives from stored files, and its limits.

use std::cell::Cell;
use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::context::FleetContext;
use super::follower::{self, StopSignal};
use super::level::Level;
use super::listing::DeviceQuery;
use super::query::Selection;
use super::*;
use tidegate_api::history::StepLength;
use tidegate_common::event::Timestamp;
use tidegate_readings::series::{Marker, SeriesTable};

mod counters;
mod damage;
mod deaths;
mod format;
mod lists;
mod overdue;
mod periods;
mod random_devices;
mod room;
mod summaries;
mod units;

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

/// A sink's directory and its history.
struct Rig {
    history: History,
    now_ms: Arc<AtomicI64>,
    /// The time at which the clock starts, which is a full hour.
    start: i64,
    dir: TempDir,
    stored_files: Cell<usize>,
}

/// Stops the follower when it waits for new events, but lets it retry after a failure.
struct StopWhenCaughtUp<'h>(&'h History);

impl StopSignal for StopWhenCaughtUp<'_> {
    fn is_set(&self) -> bool {
        false
    }

    fn is_set_within(&self, _: Duration) -> bool {
        self.0.progress().problem.is_none()
    }
}

fn event(gateway: &str, device: &str, at_ms: i64, data: Value) -> Value {
    let time = Timestamp::from_unix_ms(at_ms).to_string();
    json!({"gateway": gateway, "subject": device, "type": "reading", "time": time, "data": data})
}

/// Returns the points of a series in which numbers arrived, without those in which one only held.
fn arrived(series: &Value) -> Vec<Value> {
    series["points"].as_array().unwrap().iter().filter(|point| point[4] != 0).cloned().collect()
}

impl Rig {
    fn new(settings: Settings) -> Self {
        Self::starting_at(Clock::system().unix_ms() / HOUR * HOUR, settings)
    }

    fn starting_at(start: i64, settings: Settings) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("telemetry")).unwrap();
        let (clock, now_ms) = Clock::set_to(start);
        let history = History::new(dir.path().into(), dir.path().into(), settings, clock);
        Self { history, now_ms, start, dir, stored_files: Cell::new(0) }
    }

    /// Stores `events` in a new file, and lets a new follower catch up.
    fn store(&self, events: impl IntoIterator<Item = Value>) {
        self.write_file(events);
        self.history.close_database();
        follower::run(&self.history, &StopWhenCaughtUp(&self.history));
        self.history.open_database().unwrap();
    }

    fn write_file(&self, events: impl IntoIterator<Item = Value>) {
        let lane = self.dir.path().join("telemetry");
        let file_number = self.stored_files.replace(self.stored_files.get() + 1);
        let file = lane.join(format!("2026-01-01T00-00-00Z-{file_number:06}.ndjson.zst"));
        let lines: String = events.into_iter().map(|event| format!("{event}\n")).collect();
        fs::write(&file, zstd::encode_all(lines.as_bytes(), 1).unwrap()).unwrap();
        let written = UNIX_EPOCH + Duration::from_millis(self.history.clock.unix_ms_or_zero());
        fs::File::open(file).unwrap().set_modified(written).unwrap();
    }

    fn delete_file(&self, number: usize) {
        fs::remove_file(self.dir.path().join(format!("telemetry/2026-01-01T00-00-00Z-{number:06}.ndjson.zst")))
            .unwrap();
    }

    /// Lets `time_ms` pass while the server runs.
    fn run_for(&self, time_ms: i64) {
        self.history.clock.skip_ms(time_ms);
        self.history.with_database(|database| Ok(database.clock_jump())).unwrap();
    }

    fn set_no_value(&self, markers: &[f64]) {
        let no_value = Some(markers.iter().copied().map(Marker::Number).collect());
        self.history.set_tables(Arc::new(SeriesTables(vec![SeriesTable { no_value, ..SeriesTable::default() }])));
        self.store([]);
    }

    /// Returns the series of `device` in a range of time that is relative to the start.
    fn series(&self, device: &str, range: Range<i64>) -> Value {
        let selection = Selection {
            device: device.into(),
            from_ms: Some(self.start + range.start),
            to_ms: Some(self.start + range.end),
            ..Selection::default()
        };
        let chart = self.history.chart(&selection, &FleetContext::default()).unwrap();
        json!(chart)["series"].take()
    }

    fn devices(&self, gateway: &str) -> Value {
        let query = DeviceQuery { gateway: Some(gateway.into()), ..DeviceQuery::default() };
        json!(self.history.devices(&query, &FleetContext::default()).unwrap())
    }

    /// Counts the quarter hours that are kept of the first series of `device`.
    fn kept_quarter_hours(&self, device: &str) -> usize {
        let buckets = self.history.with_database(|database| {
            let device = database.catalog().device(None, device)?.unwrap();
            let series = database.catalog().series(device.id)?;
            database.blocks(series[0].id, Level::QUARTER_HOURS).read(0..i64::MAX)
        });
        buckets.unwrap().len()
    }
}

#[test]
fn backlog_lies_at_its_own_times_and_does_not_replace_the_last_value() {
    let rig = Rig::new(Settings::default());
    rig.store([event("g", "d", rig.start - 1, json!({"bar": 99}))]);
    rig.store((1..=10).map(|hours_ago| event("g", "d", rig.start - hours_ago * HOUR, json!({"bar": hours_ago}))));

    let point = |hours_ago: i64| {
        let value = hours_ago as f64;
        json!([rig.start - hours_ago * HOUR, value, value, value, 1])
    };
    let bar = &rig.series("d", -10 * HOUR..-HOUR / 2)[0];
    assert_eq!(arrived(bar), (1..=10).rev().map(point).collect::<Vec<_>>());
    assert_eq!(bar["text"], "99");
}

#[test]
fn unit_is_taken_back_and_backlog_does_not_restore_it() {
    let rig = Rig::new(Settings::default());
    let with_units = |minutes_ago: i64, units: &str| {
        let mut event = event("g", "d", rig.start - minutes_ago * MINUTE, json!({"p": 5}));
        event["extensions"] = json!({"tgunits": units});
        event
    };
    let unit = || rig.series("d", -HOUR..0)[0]["unit"].take();
    let watts = r#"{"p":"W"}"#;

    rig.store([with_units(9, watts)]);
    assert_eq!(unit(), "W");
    rig.store([with_units(8, r#"{"q":"V"}"#)]);
    assert_eq!(unit(), "W");
    rig.store([with_units(5, "{}"), with_units(7, watts)]);
    assert_eq!(unit(), Value::Null);
    rig.store([with_units(6, watts)]);
    assert_eq!(unit(), Value::Null);
    rig.store([with_units(4, watts)]);
    assert_eq!(unit(), "W");
    rig.store([with_units(3, r#"{"p":""}"#)]);
    assert_eq!(unit(), Value::Null);
}

#[test]
fn each_resolution_has_minimum_mean_maximum_and_count() {
    let rig = Rig::new(Settings::default());
    let reading = |minute: i64| event("g", "d", rig.start - 40 * DAY + minute * MINUTE, json!({"bar": minute % 60}));
    // Only the first two hours of each day, and the last ten hours, have readings.
    let has_reading = |minute: &i64| minute % 1440 < 120 || *minute >= 40 * 1440 - 600;
    // One file has the even minutes, and one has the odd ones.
    rig.store((0..40 * 1440).step_by(2).filter(has_reading).map(reading));
    rig.store((1..40 * 1440).step_by(2).filter(has_reading).map(reading));

    for (range, step_ms, first_point) in [
        (-10 * HOUR..0, MINUTE, json!([rig.start - 10 * HOUR, 0.0, 0.0, 0.0, 1])),
        (-7 * DAY..0, 15 * MINUTE, json!([rig.start - 7 * DAY, 0.0, 7.0, 14.0, 15])),
        (-40 * DAY..-10 * DAY, HOUR, json!([rig.start - 40 * DAY, 0.0, 29.5, 59.0, 60])),
    ] {
        let bar = &rig.series("d", range)[0];
        assert_eq!(bar["step_ms"], step_ms);
        assert_eq!(bar["points"][0], first_point);
    }

    let points_in_an_old_hour = || arrived(&rig.series("d", -39 * DAY..-39 * DAY + HOUR)[0]).len();
    assert_eq!(points_in_an_old_hour(), 60, "a deeper zoom reads the stored events");
    rig.delete_file(0);
    assert_eq!(points_in_an_old_hour(), 1, "half of the events are not drawn as all of them");
}

#[test]
fn states_and_booleans_have_a_history_and_probes_are_no_devices() {
    let rig = Rig::new(Settings::default());
    let ago = |minutes: i64| rig.start - minutes * MINUTE;
    rig.store([
        event("g", "d", ago(300), json!({"state": "off", "open": false})),
        event("g", "d", ago(200), json!({"state": "on", "open": true})),
        event("g", "d", ago(150), json!({"state": "on", "open": true})),
        event("g", "d", ago(100), json!({"state": "off", "open": false})),
    ]);
    rig.store([json!({"gateway": "g", "source": "/probe", "type": "tidegate.probe", "time": "2026-01-01T00:00:00Z"})]);

    let series = rig.series("d", -10 * HOUR..0);
    assert_eq!(arrived(&series[0])[1], json!([ago(200), 1.0, 1.0, 1.0, 1]));
    assert_eq!(series[1]["states"], json!([[ago(300), "off"], [ago(200), "on"], [ago(100), "off"]]));
    assert_eq!(rig.devices("g")["total"], 1);
}

#[test]
fn reading_from_a_wrong_clock_is_drawn_at_its_arrival() {
    let rig = Rig::new(Settings::default());
    let received = |mut event: Value| {
        event["extensions"] = json!({"tgreceived": Timestamp::from_unix_ms(rig.start - HOUR)});
        event
    };
    rig.store([
        received(event("g", "unset", 5000, json!({"a": 1}))),
        received(event("g", "ahead", rig.start + 400 * DAY, json!({"a": 1}))),
    ]);
    for device in rig.devices("g")["items"].as_array().unwrap() {
        assert_eq!(device["series"][0]["at_ms"], rig.start - HOUR);
        assert!(device["clock_offset_ms"].as_i64().unwrap().abs() > 399 * DAY, "{device}");
    }
}

#[test]
fn gateway_that_invents_devices_leaves_room_for_the_others() {
    let rig = Rig::new(Settings { max_bytes: Some(4 << 20), ..Settings::default() });
    rig.store((0..5000).map(|number| event("noisy", &format!("d{number}"), rig.start, json!({"a": 1}))));
    rig.store((0..200).map(|number| event("quiet", &format!("d{number}"), rig.start, json!({"a": 1}))));
    assert_eq!(rig.devices("noisy")["total"], 512);
    assert_eq!(rig.devices("quiet")["total"], 200);
    assert_eq!(rig.devices("quiet")["crowded"], json!(["noisy"]));
}

#[test]
fn size_limit_costs_the_largest_gateway_its_oldest_values() {
    let rig = Rig::new(Settings { max_bytes: Some(1 << 20), ..Settings::default() });
    let store_700_hours = |gateway: &str, device: &str| {
        // No compression shrinks these numbers.
        let noise = || tidegate_common::sys::random::bits() as f64;
        let reading =
            |hours_ago: i64| event(gateway, device, rig.start - hours_ago * HOUR, json!({"a": noise(), "b": noise()}));
        rig.store((1..=700).map(reading));
    };
    store_700_hours("small", "one");
    for number in 0..60 {
        store_700_hours("large", &format!("d{number}"));
    }
    assert!(rig.history.with_database(|database| database.fill_ratio()).unwrap() <= 1.0);
    let kept_of_large = rig.kept_quarter_hours("d0");
    assert!(kept_of_large < 400, "{kept_of_large}");
    assert_eq!(rig.kept_quarter_hours("one"), 700);
}

#[test]
fn values_and_devices_expire() {
    let rig = Rig::new(Settings { keep_for: Duration::from_secs(10 * 86_400), ..Settings::default() });
    rig.store([
        event("g", "gone", rig.start - 9 * DAY, json!(1)),
        event("g", "stays", rig.start - 9 * DAY, json!(1)),
        event("g", "stays", rig.start - DAY, json!(1)),
    ]);
    rig.run_for(8 * DAY);
    rig.store([]);
    assert_eq!(rig.devices("g")["total"], 1);
    rig.delete_file(0);
    assert_eq!(arrived(&rig.series("stays", -30 * DAY..0)[0]).len(), 1);
}

#[test]
fn clock_that_is_years_ahead_deletes_nothing_and_is_reported() {
    let rig = Rig::new(Settings::default());
    rig.store([event("g", "d", rig.start - HOUR, json!(1))]);
    rig.delete_file(0);
    rig.now_ms.store(rig.start + 2200 * DAY, Relaxed);
    rig.store([event("g", "d", rig.start - MINUTE, json!(2))]);
    rig.delete_file(1);
    assert!(rig.history.progress().clock_jump.is_some());

    rig.now_ms.store(rig.start, Relaxed);
    rig.store([]);
    let series = &rig.series("d", -HOUR..0)[0];
    assert_eq!((arrived(series).len(), &series["step_ms"]), (2, &json!(MINUTE)));
    assert_eq!(rig.history.progress().clock_jump, None);
}

#[test]
fn series_that_was_last_seen_by_an_unset_clock_does_not_expire() {
    let rig = Rig::new(Settings::default());
    rig.store([event("g", "d", rig.start - HOUR, json!(1))]);
    rig.now_ms.store(HOUR, Relaxed);
    rig.store([event("g", "d", HOUR, json!(2))]);
    rig.delete_file(0);
    rig.now_ms.store(rig.start, Relaxed);
    rig.run_for(8 * DAY);
    rig.run_for(8 * DAY);
    rig.store([]);
    assert_eq!(arrived(&rig.series("d", -DAY..0)[0]).len(), 1);
}

#[test]
fn rebuild_under_a_slow_clock_blames_no_device() {
    let rig = Rig::new(Settings::default());
    rig.store([event("g", "d", rig.start, json!(1))]);
    rig.history.close_database();
    fs::remove_file(rig.dir.path().join("history.db")).unwrap();
    rig.now_ms.store(rig.start - 3 * DAY, Relaxed);
    rig.store([]);
    let page = rig.devices("g");
    assert_eq!((&page["wrong_clocks"], &page["items"][0]["seen_ms"]), (&json!([]), &json!(rig.start)));
}

#[test]
fn time_in_the_future_freezes_neither_value_nor_unit() {
    let rig = Rig::new(Settings::default());
    let reading = |at_ms, value: i64, unit: &str| event("g", "d", at_ms, json!({"p": {"value": value, "unit": unit}}));
    let last = || {
        let series = &rig.series("d", -HOUR..0)[0];
        json!([series["text"], series["unit"]])
    };
    rig.store([reading(rig.start + 400 * DAY, 1, "W")]);
    rig.store([reading(rig.start - 2, 2, "kW")]);
    assert_eq!(last(), json!(["2", "kW"]));
    rig.store([reading(rig.start + 400 * DAY, 3, "W"), reading(rig.start - 1, 4, "MW")]);
    assert_eq!(last(), json!(["4", "MW"]));
}

/// A catch-up reads the folder of events without a date first, whenever they were stored.
#[test]
fn event_that_was_stored_earlier_does_not_replace_the_last_value() {
    let rig = Rig::new(Settings::default());
    let tables = SeriesTables::default();
    let mut batch = batch::Batch::new(&tables, rig.start, 0);
    for (at_ms, value) in [(rig.start - DAY, 2), (rig.start - 300 * DAY, 1)] {
        let line = event("g", "d", at_ms, json!(value)).to_string();
        let (stored, time) = tidegate_store::stored::StoredEvent::parse(line.as_bytes()).unwrap();
        batch.add(&stored, time, at_ms);
    }
    rig.store([]);
    rig.history.with_database(|database| database.add(&batch)).unwrap();
    assert_eq!(rig.series("d", -2 * DAY..0)[0]["text"], "2");
}

#[test]
fn late_reading_is_repaired_before_its_events_are_deleted() {
    let rig = Rig::new(Settings::default());
    let reading = |minute: i64, value: i64| event("g", "d", rig.start - HOUR + minute * MINUTE, json!(value));
    rig.store([reading(0, 10), reading(45, 10)]);
    rig.store([reading(15, 30)]);
    rig.delete_file(0);
    rig.delete_file(1);
    let series = &rig.series("d", -700 * HOUR..0)[0];
    assert_eq!(series["points"], json!([[rig.start - HOUR, 10.0, 20.0, 30.0, 3]]));
    assert_eq!(series["approximate"], json!([]));
}

#[test]
fn markers_apply_as_far_as_events_are_stored_and_the_rest_is_marked() {
    let rig = Rig::new(Settings::default());
    let hour = |hours_ago: i64, second: i64| {
        let at_ms = rig.start - hours_ago * HOUR;
        [event("g", "d", at_ms, json!(4)), event("g", "d", at_ms + 1000, json!(second))]
    };
    rig.store(hour(3, 5).into_iter().chain(hour(2, -127)));
    rig.store(hour(1, -127));
    rig.delete_file(0);
    let minima = |series: &Value| arrived(series).iter().map(|point| point[1].clone()).collect::<Value>();

    rig.set_no_value(&[-127.0]);
    let series = &rig.series("d", -700 * HOUR..0)[0];
    assert_eq!((minima(series), &series["approximate"]), (json!([4.0, -127.0, 4.0]), &json!([rig.start - 2 * HOUR])));
    rig.set_no_value(&[]);
    rig.delete_file(1);
    assert_eq!(minima(&rig.series("d", -700 * HOUR..0)[0]), json!([4.0, -127.0, -127.0]));
}

#[test]
fn expired_range_is_drawn_from_the_stored_events() {
    let rig = Rig::new(Settings::default());
    rig.store([event("g", "d", 5000, json!(1))]);
    let series = &rig.series("d", -rig.start..-rig.start + HOUR)[0];
    assert_eq!((arrived(series), &series["uncertain"]), (vec![json!([0, 1.0, 1.0, 1.0, 1])], &json!([0])));
}

#[test]
fn readings_in_the_future_do_not_escape_the_size_limit() {
    let rig = Rig::new(Settings { max_bytes: Some(1 << 20), ..Settings::default() });
    for number in 0..30 {
        let reading = |day: i64| event("g", &format!("d{number}"), rig.start + day * 2 * DAY, json!(1.0 / 3.0));
        rig.store((1..=500).map(reading));
    }
    assert!(rig.history.with_database(|database| database.fill_ratio()).unwrap() <= 1.0);
}

#[test]
fn damaged_database_is_quarantined_and_derived_again() {
    let rig = Rig::new(Settings::default());
    rig.store([event("g", "d", rig.start - HOUR, json!({"a": 1}))]);
    let before = rig.series("d", -DAY..0);
    assert_eq!(before[0]["text"], "1");

    rig.history.close_database();
    fs::write(rig.dir.path().join("history.db"), [7; 8192]).unwrap();
    rig.store([]);
    assert_eq!(rig.series("d", -DAY..0), before);
    assert_eq!(fs::read(rig.dir.path().join("history.db.quarantined-1")).unwrap(), [7; 8192]);
}

#[test]
fn page_of_events_has_large_ones_and_names_those_too_large() {
    let rig = Rig::new(Settings::default());
    let third = events::PAGE_BYTES_MAX / 3;
    // The events are stored out of order. The oldest would fit, but it must not follow one that is left out.
    let sizes = [(1, 300_000), (3, third), (5, third), (4, third), (2, 4 * third), (6, 1)];
    rig.store(sizes.map(|(ago, size)| event("g", "camera", rig.start - ago * MINUTE, json!("x".repeat(size)))));
    let page = rig.history.events(&Selection { device: "camera".into(), ..Selection::default() }).unwrap();
    let page = serde_json::to_value(page).unwrap();
    let listed = page["items"].as_array().unwrap().iter().map(|event| event["data"].as_str().unwrap().len());
    assert_eq!(listed.collect::<Vec<_>>(), [300_000, third, third]);
    assert_eq!(page["too_large"][0]["at_ms"], rig.start - 2 * MINUTE);
}
