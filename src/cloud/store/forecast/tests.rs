//! Tests the predictions with given measurements.

use std::time::Duration;

use serde_json::json;

use super::broker::InternalStats;
use super::files::FileSpan;
use super::*;
use tidegate_cloud_config::FilesSink;
use tidegate_common::event::Timestamp;

const NOW_MS: i64 = 1_800_000_000_000;
const MB: f64 = 1e6;
const GB: f64 = 1e9;

fn converted(megabytes: u64, begun_days_ago: i64, written_days_ago: i64) -> FileSpan {
    let [begun_ms, written_ms] = [begun_days_ago, written_days_ago].map(|days| NOW_MS - days * DAY_MS);
    FileSpan { bytes: megabytes * 1_000_000, begun_ms, written_ms, is_log: false }
}

fn rate_of(all: &[FileSpan]) -> String {
    megabytes_per_day(files::growth(&FilesSink::default(), all, NOW_MS).bytes_per_ms)
}

fn daily(bytes_per_day: f64, days: f64) -> Growth {
    Growth { bytes: 0.0, bytes_per_ms: bytes_per_day / DAY_MS as f64, bytes_max: bytes_per_day * days }
}

/// Returns a history that has only hours, and keeps them for five years.
fn history_of(bytes_per_day_by_gateway: &[f64]) -> HistoryGrowth {
    HistoryGrowth {
        kept_ms: [2, 31, 1830].map(|days| days * DAY_MS),
        levels: [Growth::default(), Growth::default(), daily(bytes_per_day_by_gateway.iter().sum(), 1830.0)],
        gateway_bytes_max: bytes_per_day_by_gateway.iter().map(|bytes| bytes * 1830.0).collect(),
        ..HistoryGrowth::default()
    }
}

#[test]
fn disk_is_full_when_the_growth_says_unless_a_limit_comes_first() {
    let predict = |sink: FilesSink| {
        let growth = files::growth(&sink, &[converted(200, 2, 0)], NOW_MS);
        Disk { free_bytes: 1010.0 * MB, sinks: vec![(sink.name, growth)], ..Disk::default() }.predict()
    };
    let unlimited = predict(FilesSink::default());
    assert_eq!(unlimited.text, "the disk of the sink files is full in 10 days, at 100.0 MB a day with 1010 MB free");
    assert!(unlimited.remedy.is_some());
    for (days, max_bytes, is_urgent) in [(12, None, false), (13, None, true), (13, Some(1 << 30), false)] {
        let keep_for = Some(Duration::from_secs(days * 86_400));
        assert_eq!(predict(FilesSink { keep_for, max_bytes, ..FilesSink::default() }).remedy.is_some(), is_urgent);
    }
    assert_eq!(predict(FilesSink { bucket: Some("https://s3.example/b".into()), ..FilesSink::default() }).remedy, None);
}

#[test]
fn forecast_ignores_the_times_of_a_wrong_clock() {
    let now_ms = Timestamp::parse("2026-12-03T00:00:00Z").unwrap().unix_ms();
    let sink = tempfile::tempdir().unwrap();
    fs::create_dir(sink.path().join("a")).unwrap();
    for (name, bytes, written_ms) in [
        ("2026-12-01T00-00-00Z-000001.ndjson.zst", 100_000_000, now_ms),
        ("1970-01-01T00-00-00Z-000002.ndjson.zst", 100_000_000, now_ms),
        ("2032-01-01T00-00-00Z-000003.ndjson.zst", 900_000_000, 2 * now_ms),
    ] {
        let file = fs::File::create(sink.path().join("a").join(name)).unwrap();
        file.set_len(bytes).unwrap();
        file.set_modified(std::time::UNIX_EPOCH + Duration::from_millis(written_ms.cast_unsigned())).unwrap();
    }
    let growth = files::measure(&FilesSink { dir: sink.path().into(), ..FilesSink::default() }, now_ms).unwrap();
    assert_eq!(megabytes_per_day(growth.bytes_per_ms), "100.0 MB a day");
}

#[test]
fn neither_logs_nor_old_merged_files_inflate_the_rate() {
    let log = FileSpan { is_log: true, ..converted(50, 1, 0) };
    assert_eq!(rate_of(&[log]), "50.0 MB a day");
    assert_eq!(rate_of(&[converted(20, 3, 1), log]), "10.0 MB a day");
    assert_eq!(rate_of(&[converted(1000, 100, 0)]), "10.0 MB a day");
    assert_eq!(rate_of(&[converted(30, 6, 3)]), "5.0 MB a day");
}

#[test]
fn size_limit_of_a_sink_is_told_as_a_time() {
    let week = Some(Duration::from_secs(7 * 86_400));
    let sink = FilesSink { keep_for: week, max_bytes: Some(350_000_000), ..FilesSink::default() };
    let text = files::predict_limit(&sink, daily(100.0 * MB, 7.0)).unwrap().text;
    assert_eq!(text, "the sink files keeps events for 3 days instead of 7 days, at 100.0 MB a day");
    assert_eq!(files::predict_limit(&sink, daily(10.0 * MB, 7.0)), None);
}

#[test]
fn users_of_one_disk_take_room_from_each_other() {
    let sink = || ("files".to_owned(), daily(GB, f64::MAX / GB));
    let full_in_days = |disk: &Disk| (disk.outlook().full_in_ms.unwrap() as f64 / DAY_MS as f64).round();
    let mut disk = Disk { free_bytes: 50.0 * GB, sinks: vec![sink()], ..Disk::default() };
    assert_eq!(full_in_days(&disk), 50.0);
    disk.sinks.push(sink());
    assert_eq!(full_in_days(&disk), 25.0);

    // After 10 days, history has 7.5 GB, which is a quarter of what the files leave.
    disk.history = Some(history_of(&[0.75 * GB]));
    assert_eq!(disk.outlook().history_limit.map(|limit| (limit.bytes as f64 / GB * 10.0).round()), Some(75.0));
    assert_eq!(full_in_days(&disk), 21.0);

    disk.history = None;
    disk.broker = Some(Growth { bytes: 10.0 * GB, ..daily(9.0 * GB, 7.0) });
    assert_eq!(full_in_days(&disk), 30.0, "the broker gives way");
}

#[test]
fn history_says_what_its_limit_leaves_of_each_resolution() {
    let predict = |bytes_per_day_by_gateway: &[f64], history_bytes_max| {
        let history = history_of(bytes_per_day_by_gateway);
        let disk =
            Disk { free_bytes: 500.0 * GB, history: Some(history.clone()), history_bytes_max, ..Disk::default() };
        history.predict(history_bytes_max, disk.outlook().history_limit)
    };
    let mut fleet = [30_000.0; 500];
    let limited = predict(&fleet, Some(2 << 30));
    assert_eq!(
        limited.text,
        "history reaches its limit of 2147 MB in 143 days, and is then cut for 500 of 500 gateways, down to minutes for 3 \
         hours, quarter hours for 46 hours and hours for 114 days"
    );
    assert!(limited.remedy.unwrap().starts_with("raise history.max_bytes"));
    assert_eq!(
        predict(&fleet, None).text,
        "history has room to keep minutes for 2 days, quarter hours for 31 days and hours for 1830 days"
    );
    fleet[0] = GB;
    let text = predict(&fleet, None).text;
    assert!(text.contains("cut for 1 of 500 gateways"), "{text}");
}

#[test]
fn broker_says_which_limit_shortens_its_retention() {
    let config = CloudConfig::default();
    let predict = |bytes_per_day: f64, partitions: usize, room_bytes| {
        let partition = Partition { lane: "telemetry".into(), bytes: 0.0, bytes_per_ms: bytes_per_day / DAY_MS as f64 };
        let Prediction { text, remedy, .. } = broker::predict(&config, &vec![partition; partitions], room_bytes);
        format!("{text}; {}", remedy.unwrap_or_default())
    };
    for (prediction, expected) in [
        (predict(0.0, 1, Some(0.0)), "for 7 days, at 0.0 MB a day; "),
        (predict(GB, 20, None), "for 7 days, at 20000.0 MB a day; "),
        (
            predict(6.0 * GB, 1, None),
            "for 42 hours instead of 7 days, at 6000.0 MB a day; raise pulsar.retention_bytes",
        ),
        (predict(GB, 20, Some(500.0 * GB)), "for 2 days instead of 7 days, at 20000.0 MB a day; raise broker.disk_max"),
        (predict(GB, 1, Some(3.5 * GB)), "for 3 days instead of 7 days, at 1000.0 MB a day; add space"),
    ] {
        assert!(prediction.contains(expected), "{prediction}");
    }
}

#[test]
fn rate_of_a_partition_comes_from_the_ledgers_of_the_last_week() {
    let closed =
        |megabytes: u64, days_ago: i64| json!({"size": megabytes * 1_000_000, "timestamp": NOW_MS - days_ago * DAY_MS});
    let ledgers = [closed(900, 30), closed(500, 8), closed(60, 2), json!({"size": 0, "timestamp": 0})];
    let stats: InternalStats = serde_json::from_value(json!({"totalSize": 1_480_000_000, "ledgers": ledgers})).unwrap();
    assert_eq!(megabytes_per_day(stats.bytes_per_ms(u64::MAX, NOW_MS)), "10.0 MB a day");
}
