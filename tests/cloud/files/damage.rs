//! Tests that a damaged or missing Parquet file costs only its unreadable events, and that every result says so.

use std::fs;
use std::process::Command;

use parquet::file::reader::{FileReader as _, SerializedFileReader};
use serde_json::json;

use super::{Lines, Store, counts, export, noon_ms, wait_history};
use crate::cloud::history::{eventually, time_range};
use crate::support::cloud::Cloud;
use crate::support::{binary, web};

/// Returns the exit code, the number of lines of the output, and the messages.
fn run(cloud: &Cloud, args: &[&str]) -> (i32, usize, String) {
    let output = Command::new(binary()).args(args).env("TIDEGATE_CLOUD", cloud.url()).output().unwrap();
    let lines = String::from_utf8_lossy(&output.stdout).lines().count();
    (output.status.code().unwrap(), lines, String::from_utf8_lossy(&output.stderr).into_owned())
}

fn restart_without_history(store: &Store, cloud: &mut Cloud, events: u64) {
    fs::remove_dir_all(store.dir.path().join("cloud-data/history")).unwrap();
    cloud.restart();
    wait_history(cloud, events);
}

#[test]
fn flipped_bit_costs_export_and_history_one_row_group() {
    const DEVICES: usize = 20;
    /// A row group ends at 12 MiB.
    const FIRST_GROUP: usize = 12;
    let store = Store::new("files-flipped");
    let mut lines = Lines::default();
    let data = format!("{{\"n\":1,\"image\":\"\\n{}\"}}", "x".repeat(1 << 20));
    let at_ms = noon_ms(5);
    store.write_log(1, (0..DEVICES).map(|device| lines.next(&format!("camera-{device:02}"), at_ms, &data)));
    let mut cloud = store.start("");
    store.wait_converted();
    cloud.stop();
    let file = store.converted_files().unwrap().remove(0);
    let mut bytes = fs::read(&file).unwrap();
    let reader = SerializedFileReader::new(fs::File::open(&file).unwrap()).unwrap();
    bytes[reader.metadata().row_group(0).column(0).data_page_offset() as usize] ^= 1;
    fs::write(&file, bytes).unwrap();
    restart_without_history(&store, &mut cloud, lines.seq);

    let (code, rows, messages) = run(&cloud, &["export", "--format", "ndjson"]);
    assert_eq!((code, rows), (1, DEVICES - FIRST_GROUP), "{messages}");
    assert!(
        messages.contains("12 events of lane telemetry") && messages.contains(file.to_str().unwrap()),
        "{messages}"
    );
    assert_eq!(export(&cloud, "device=camera-19").len(), 1);
    let response = web::get(format!("{}/v1/export?format=ndjson&device=camera-00", cloud.url())).call();
    assert!(response.and_then(|mut response| response.body_mut().read_to_vec()).is_err());

    let page = cloud.get("/v1/devices").unwrap();
    assert_eq!(page["total"], DEVICES - FIRST_GROUP);
    assert!(page["missing"][0].as_str().unwrap().contains(file.to_str().unwrap()), "{page}");
    assert_eq!(run(&cloud, &["export", "--step", "1h"]).0, 1);
}

#[test]
fn moved_file_is_missed_until_it_is_back() {
    let store = Store::new("files-moved");
    let mut lines = Lines::default();
    let times_ms = [5, 4, 3].map(noon_ms);
    store.write_log(1, times_ms.map(|at_ms| lines.next("pump", at_ms, r#"{"bar":1}"#)));
    let mut cloud = store.start("");
    store.wait_converted();
    cloud.stop();
    let file = store.converted_files().unwrap().remove(1);
    let away = store.dir.path().join("away");
    fs::rename(file.parent().unwrap(), &away).unwrap();
    restart_without_history(&store, &mut cloud, lines.seq);

    let (code, rows, messages) = run(&cloud, &["export", "--format", "ndjson"]);
    assert_eq!((code, rows), (1, 2), "{messages}");
    assert!(messages.contains(file.to_str().unwrap()), "{messages}");
    assert_eq!(export(&cloud, &time_range(&(times_ms[0]..times_ms[0] + 1000))).len(), 1);
    eventually("the audit to name the file", || {
        let (code, _, messages) = run(&cloud, &["audit"]);
        code == 1 && messages.contains(file.to_str().unwrap())
    });

    fs::rename(&away, file.parent().unwrap()).unwrap();
    let chart = format!("/v1/series?device=pump&{}", time_range(&(times_ms[0]..times_ms[2] + 60_000)));
    cloud.wait_for(&chart, |chart| chart["missing"] == json!([]) && counts(chart) == [1, 1, 1]);
    assert_eq!(export(&cloud, "").len(), 3);
}
