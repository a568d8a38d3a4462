//! Tests that logs of any size and age become few Parquet files with the same events.

use super::{Lines, Store, counts, export, noon_ms, process_figure, sorted_lines, wait_history};
use crate::cloud::history::eventually;
use crate::support::files::read_parquet_lines;
use crate::support::lane_producer::LaneProducer;

/// 2026-01-31T12:00:00Z, the time of the events of a [`LaneProducer`].
const PRODUCER_TIME_MS: i64 = 1_769_860_800_000;

#[tokio::test(flavor = "multi_thread")]
async fn quiet_site_keeps_one_file_for_a_day() {
    const OLD_FILES: u64 = 100;
    let store = Store::new("files-quiet");
    let mut lines = Lines::default();
    for number in 1..=OLD_FILES {
        store.write_log(number, [lines.next("door", PRODUCER_TIME_MS, r#"{"open":1}"#)]);
    }
    let mut cloud = store.start("rotate_after = \"1s\"");
    let mut gateway = LaneProducer::connect(&store.broker, &store.tenant, "telemetry").await;
    for seq in 1..=2 {
        gateway.send("oven.00ff00ff00ff00ff.telemetry", seq).await;
        gateway.flush().await;
        cloud.wait_delivered((OLD_FILES + seq) as usize);
        eventually("a single file", || store.converted_files().is_some_and(|files| files.len() == 1));
        assert_eq!(read_parquet_lines(&store.lane()).unwrap().len() as u64, OLD_FILES + seq);
    }
}

#[test]
fn unusual_lines_are_converted_byte_for_byte() {
    let store = Store::new("files-unusual");
    let mut lines = Lines::default();
    let mut usual = || lines.next("pump", noon_ms(5), r#"{"bar":2.50}"#);
    let commits = [
        usual() + &usual(),
        usual().replace(r#""late":false"#, r#""late":false,"unknown":[1, 2]"#),
        usual().replace(r#","late":false"#, ""),
        usual().replace("12:00:00Z", "14:00:00.10+02:00"),
        usual().replace("/test", r"\/t\u0065st"),
    ];
    store.write_log(1, commits.clone());
    let mut cloud = store.start("");
    let expected = sorted_lines(&commits.concat());
    wait_history(&mut cloud, lines.seq);
    assert_eq!(export(&cloud, ""), expected);

    store.wait_converted();
    assert_eq!(export(&cloud, "device=pump&gateway=press-7"), expected);
    assert_eq!(sorted_lines(&(read_parquet_lines(&store.lane()).unwrap().join("\n") + "\n")), expected);
    assert_eq!(counts(&cloud.get("/v1/series?device=pump").unwrap()).iter().sum::<u64>(), lines.seq);
}

#[test]
fn large_old_file_is_converted_in_bounded_memory() {
    const COMMITS: u64 = 40;
    const DEVICES: u64 = 100;
    const EVENT_BYTES: u64 = 100_000;
    let store = Store::new("files-large");
    let mut lines = Lines::default();
    // With an escape, history leaves the text to serde_json, which is faster in a debug build.
    let data = format!("{{\"n\":1,\"image\":\"\\n{}\"}}", "x".repeat(EVENT_BYTES as usize));
    let start_ms = noon_ms(5);
    let commit = |second: u64| {
        let at_ms = start_ms + second.cast_signed() * 1000;
        (0..DEVICES).map(|device| lines.next(&format!("camera-{device}"), at_ms, &data)).collect()
    };
    store.write_log(1, (0..COMMITS).map(commit));
    let mut cloud = store.start("");
    wait_history(&mut cloud, lines.seq);
    store.wait_converted();

    assert_eq!(export(&cloud, "device=camera-7").len() as u64, COMMITS);
    let peak_bytes = process_figure(&cloud, "status", "VmHWM:") << 10;
    println!("{peak_bytes} bytes of memory");
    assert!(peak_bytes < COMMITS * DEVICES * EVENT_BYTES * 2 / 3, "{peak_bytes} bytes of memory");
}
