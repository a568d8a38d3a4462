//! Tests that conversions and merges change no event, at whichever step a kill or a power cut ends them.
//!
//! An export must have the same lines as that of a second cloud, which has all events in its open log.

use std::collections::BTreeSet;
use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::awkward_events::{AwkwardEvents, COUNTED_DEVICES};
use super::{DAY_MS, Store, counts, export, wait_history};
use crate::cloud::history::{eventually, time_range};
use crate::support::cloud::Cloud;
use crate::support::files::{event_files, is_log, is_parquet, read_parquet_lines};
use crate::support::random::Random;
use crate::support::size;
use tidegate_storage::testing::power_cuts::Recording;

/// The smallest limits, so that there is always a log to convert and a file to merge.
const SMALL_FILES: &str = "rotate_after = \"1s\"\nrotate_bytes = \"64KiB\"";
/// A kill that waits for changes of the files comes after this time at the latest.
const WATCH_MAX: Duration = Duration::from_secs(4);
/// About the number of changes to the files in a conversion and the merges after it.
const CHANGES_PER_LOG: u64 = 50;

/// The numbers of crashes that have left each step half done.
#[derive(Debug, Default)]
struct HalfDone {
    crashes: u64,
    /// Any of the others.
    any: u64,
    /// A temporary file is left.
    writing: u64,
    /// A log is left whose events are in a Parquet file too.
    conversion: u64,
    /// An input of a merge is left beside its result.
    merge: u64,
}

impl HalfDone {
    fn count(&mut self, lane: &Path) {
        let files = compaction_files(lane);
        let ranges: Vec<_> = files.iter().filter_map(|file| Some((file, log_numbers(file)?))).collect();
        let mut is_conversion = false;
        let mut is_merge = false;
        for (file, range) in ranges.iter().filter(|(file, _)| is_parquet(file)) {
            for (other, _) in ranges.iter().filter(|(other, logs)| other != file && range.contains(logs.start())) {
                is_conversion |= is_log(other);
                is_merge |= other.parent() == file.parent();
            }
        }
        let is_writing = files.iter().any(|file| file.extension().is_some_and(|extension| extension == "tmp"));
        self.crashes += 1;
        self.any += u64::from(is_writing || is_conversion || is_merge);
        self.writing += u64::from(is_writing);
        self.conversion += u64::from(is_conversion);
        self.merge += u64::from(is_merge);
    }
}

/// Returns the closed logs, and everything in the folders of the days.
fn compaction_files(lane: &Path) -> BTreeSet<PathBuf> {
    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut files = BTreeSet::new();
    for path in list(lane) {
        files.extend(list(&path));
        if path.extension().is_some_and(|extension| extension == "zst" || extension == "tmp") {
            files.insert(path);
        }
    }
    files
}

/// Returns the numbers of the logs that a file's name has.
fn log_numbers(file: &Path) -> Option<RangeInclusive<u64>> {
    let mut numbers = file.file_name()?.to_str()?.split(['-', '.']).skip(5).map(|number| number.parse().ok());
    let first = numbers.next()??;
    let last = if is_parquet(file) { numbers.next()?? } else { first };
    (is_parquet(file) || is_log(file)).then_some(first..=last)
}

/// Returns once the files of compaction have changed this often.
fn watch(lane: &Path, changes: u64) {
    let begun = Instant::now();
    let mut files = compaction_files(lane);
    let mut seen = 0;
    while seen < changes && begun.elapsed() < WATCH_MAX {
        std::thread::sleep(Duration::from_millis(1));
        let before = std::mem::replace(&mut files, compaction_files(lane));
        seen += files.symmetric_difference(&before).count() as u64;
    }
}

/// Returns the export of a cloud that has converted nothing.
fn export_before_conversion(store: &Store, events: &AwkwardEvents) -> Vec<String> {
    let dir = tempfile::tempdir().unwrap();
    let sink = format!("[[sink]]\nkind = \"files\"\ndir = {:?}\n", dir.path().join("events"));
    let mut cloud = Cloud::start_second(&store.broker, &store.tenant, &["telemetry"], dir.path(), &sink);
    wait_history(&mut cloud, events.sent);
    let lines = export(&cloud, "");
    assert_eq!(lines.len() as u64, events.sent);
    assert!(event_files(&cloud.events).unwrap().iter().all(|file| is_log(file)), "the events do not fit in one log");
    lines
}

/// Returns the export of `cloud`, once it has all events. History must have counted each of them once.
#[track_caller]
fn export_and_check_history(cloud: &mut Cloud, events: &AwkwardEvents, context: &str) -> Vec<String> {
    wait_history(cloud, events.sent);
    let range = time_range(&(events.start_ms - 30 * DAY_MS..events.start_ms + 10 * DAY_MS));
    for device in COUNTED_DEVICES {
        let chart = cloud.get(&format!("/v1/series?device={device}&{range}")).unwrap();
        assert_eq!(counts(&chart).iter().sum::<u64>(), events.rounds, "the readings of {device}, {context}");
    }
    export(cloud, "")
}

#[track_caller]
fn assert_same(found: &[String], expected: &[String], context: &str) {
    let first_difference = found.iter().zip(expected).find(|(found, expected)| found != expected);
    assert!(found == expected, "{context}: {} lines of {}; {first_difference:#?}", found.len(), expected.len());
}

/// Waits until no step is half done, and compares the rows that other programs then read.
fn assert_parquet_has_each_event_once(lane: &Path, expected: &[String], context: &str) {
    eventually(&format!("the end of compaction, {context}"), || {
        let mut half_done = HalfDone::default();
        half_done.count(lane);
        half_done.any == 0 && event_files(lane).is_ok_and(|files| files.iter().all(|file| is_parquet(file)))
    });
    // A merge can begin at any time.
    let mut rows = Vec::new();
    eventually(&format!("the removal of all copies, {context}"), || {
        rows = read_parquet_lines(lane).unwrap();
        rows.len() <= expected.len()
    });
    rows.iter_mut().for_each(|row| row.push('\n'));
    rows.sort_unstable();
    assert_same(&rows, expected, context);
}

/// Runs `campaign` with a seed. The full size runs it four times at once, because it mostly waits for compaction.
fn run_campaign(name: &str, campaign: fn(&Store, u64)) {
    let seed = Random::from_environment().below(1 << 32);
    let runtime = &tokio::runtime::Runtime::new().unwrap();
    std::thread::scope(|threads| {
        for number in 0..size(1, 4) {
            threads.spawn(move || {
                let _guard = runtime.enter();
                campaign(&Store::new(&format!("{name}-{number}")), seed + number);
            });
        }
    });
}

#[test]
fn export_is_the_same_after_conversion_through_kills() {
    run_campaign("files-kills", kill_repeatedly);
}

#[test]
#[ignore = "needs root, mounts, FUSE and QEMU"]
fn export_is_the_same_after_conversion_through_power_cuts() {
    run_campaign("files-cuts", cut_one_recording);
}

fn kill_repeatedly(store: &Store, seed: u64) {
    const HALF_DONE_MIN: u64 = 3;
    let kills = size(6, 125);
    let mut random = Random::seeded(seed);
    let mut events = AwkwardEvents::connect(store);
    let mut cloud = store.start(SMALL_FILES);
    let mut half_done = HalfDone::default();
    let mut exports = Vec::new();
    while half_done.crashes < kills || half_done.any < HALF_DONE_MIN {
        assert!(half_done.crashes < kills + 100, "the kills miss compaction: {half_done:?}");
        events.send_round();
        if half_done.crashes % size(4, 10) == 3 {
            let context = format!("after {half_done:?}");
            exports.push((events.sent, export_and_check_history(&mut cloud, &events, &context)));
        }
        if random.below(4) == 0 {
            std::thread::sleep(Duration::from_millis(random.below(400)));
        } else {
            watch(&store.lane(), 1 + random.below(CHANGES_PER_LOG));
        }
        cloud.kill9();
        half_done.count(&store.lane());
        cloud.restart();
    }
    println!("{} events, {half_done:?}", events.sent);

    let expected = export_before_conversion(store, &events);
    for (sent, lines) in exports {
        assert_eq!((lines.len() as u64, BTreeSet::from_iter(&lines).len() as u64), (sent, sent));
        assert_eq!(lines.iter().find(|line| expected.binary_search(line).is_err()), None);
    }
    assert_parquet_has_each_event_once(&store.lane(), &expected, "at the end");
    assert_same(&export_and_check_history(&mut cloud, &events, "at the end"), &expected, "at the end");
}

fn cut_one_recording(store: &Store, seed: u64) {
    let mut half_done = HalfDone::default();
    let mut events = AwkwardEvents::connect(store);
    let (recording, mut cloud) = Recording::of(seed, |disk| {
        let mut cloud = store.start_in(&disk.root(), SMALL_FILES);
        for _ in 0..size(2, 8) {
            for _ in 0..4 {
                events.send_round();
            }
            watch(&disk.root().join("events/telemetry"), CHANGES_PER_LOG);
        }
        wait_history(&mut cloud, events.sent);
        cloud.stop();
        cloud
    });
    let expected = export_before_conversion(store, &events);
    for cut in recording.cuts(size(3, 50)) {
        let lane = cut.root.join("events/telemetry");
        half_done.count(&lane);
        cloud.restart();
        assert_same(&export_and_check_history(&mut cloud, &events, &cut.name), &expected, &cut.name);
        assert_parquet_has_each_event_once(&lane, &expected, &cut.name);
        assert_same(&export_and_check_history(&mut cloud, &events, &cut.name), &expected, &cut.name);
        cloud.kill9();
    }
    println!("{} events, {half_done:?}", events.sent);
}
