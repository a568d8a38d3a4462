//! Tests that a question about one device reads neither the other devices nor the other days.

use std::fs;
use std::mem::MaybeUninit;
use std::ops::Range;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustix::fs::inotify;

use super::{DAY_MS, Lines, Store, counts, export, noon_ms, process_figure, wait_history};
use crate::cloud::history::{eventually, time_range};
use crate::support::cloud::Cloud;
use crate::support::process::pause_since;
use crate::support::site::PATIENCE;

/// The pump sends this many readings, one every ten seconds.
const READINGS: usize = 12;
/// Size of the other devices' events after compression. It is more than a chart may read.
const FLEET_BYTES: u64 = 20 << 20;
const FLEET_DEVICES: u64 = 100;

fn pump_range_ms() -> Range<i64> {
    let start_ms = noon_ms(3);
    start_ms..start_ms + READINGS as i64 * 10_000
}

/// Returns one event of each other device, with data that cannot be compressed. Their names lie around the pump's.
fn fleet(lines: &mut Lines, at_ms: i64) -> String {
    let mut random = blake3::Hasher::new().update(&at_ms.to_le_bytes()).finalize_xof();
    let mut noise = vec![0; (FLEET_BYTES / FLEET_DEVICES) as usize / READINGS];
    let event = |number: u64| {
        random.fill(&mut noise);
        let kind = ["camera", "scanner"][number as usize % 2];
        lines.next(&format!("{kind}-{number}"), at_ms, &format!("{{\"image\":\"{}\"}}", STANDARD.encode(&noise)))
    };
    (0..FLEET_DEVICES).map(event).collect()
}

/// Stores a commit for each reading of the pump in `range_ms`. `others` returns the rest of that commit.
fn start_with_pump(store: &Store, range_ms: &Range<i64>, others: impl Fn(&mut Lines, i64) -> String) -> Cloud {
    let mut lines = Lines::default();
    let commit = |at_ms: i64| lines.next("pump", at_ms, r#"{"bar":2.5}"#) + &others(&mut lines, at_ms);
    store.write_log(1, range_ms.clone().step_by(10_000).map(commit));
    let mut cloud = store.start("");
    wait_history(&mut cloud, lines.seq);
    cloud
}

fn wait_single_readings(cloud: &mut Cloud, range_ms: &Range<i64>) {
    cloud.wait_for(&format!("/v1/series?device=pump&{}", time_range(range_ms)), |chart| counts(chart) == [1; READINGS]);
}

/// Waits until an export of the pump reads a small part of the store. Conversion and history read files too.
fn wait_cheap_export(cloud: &Cloud, range_ms: &Range<i64>) {
    let begun = Instant::now();
    loop {
        let before = process_figure(cloud, "io", "rchar:");
        assert_eq!(export(cloud, &format!("device=pump&{}", time_range(range_ms))).len(), READINGS);
        let bytes = process_figure(cloud, "io", "rchar:") - before;
        if bytes < FLEET_BYTES / 4 {
            return;
        }
        assert!(begun.elapsed() < PATIENCE, "the export reads {bytes} bytes");
        std::thread::sleep(5 * pause_since(begun));
    }
}

#[test]
fn old_single_readings_are_drawn_among_many_other_devices() {
    let store = Store::new("files-fleet");
    let range_ms = pump_range_ms();
    let mut cloud = start_with_pump(&store, &range_ms, fleet);
    wait_single_readings(&mut cloud, &range_ms);
}

#[test]
fn device_in_1970_costs_the_questions_about_other_devices_nothing() {
    let store = Store::new("files-1970");
    let range_ms = pump_range_ms();
    // The fleet's events are from the next day. With the broken clock, their commits span the pump's range too.
    let others = |lines: &mut Lines, at_ms: i64| {
        lines.next("broken", at_ms - range_ms.start + 1000, r#"{"bar":1}"#) + &fleet(lines, at_ms + DAY_MS)
    };
    let mut cloud = start_with_pump(&store, &range_ms, others);
    wait_single_readings(&mut cloud, &range_ms);
    wait_cheap_export(&cloud, &range_ms);
    assert_eq!(export(&cloud, "device=broken").len(), READINGS);
}

#[test]
fn question_about_one_day_opens_nothing_of_older_months() {
    const OLDER_DAYS: Range<i64> = 30..70;
    let store = Store::new("files-older");
    let range_ms = pump_range_ms();
    let mut lines = Lines::default();
    store.write_log(1, OLDER_DAYS.map(|days| lines.next("pump", noon_ms(days), r#"{"bar":1}"#)));
    store.write_log(2, range_ms.clone().step_by(10_000).map(|at_ms| lines.next("pump", at_ms, r#"{"bar":2.5}"#)));
    let mut cloud = store.start("");
    wait_history(&mut cloud, lines.seq);
    store.wait_converted();

    let mut folders: Vec<_> = fs::read_dir(store.lane()).unwrap().map(|entry| entry.unwrap().path()).collect();
    folders.retain(|path| path.is_dir());
    folders.sort();
    folders.pop();
    assert_eq!(folders.len(), OLDER_DAYS.count());
    // Compaction opens these folders too, now and then.
    eventually("questions that open no older folder or file", || {
        let watcher = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC).unwrap();
        for folder in &folders {
            inotify::add_watch(&watcher, folder, inotify::WatchFlags::OPEN).unwrap();
        }
        wait_single_readings(&mut cloud, &range_ms);
        assert_eq!(export(&cloud, &time_range(&range_ms)).len(), READINGS);
        inotify::Reader::new(&watcher, &mut [MaybeUninit::uninit(); 4096]).next().is_err()
    });
}
