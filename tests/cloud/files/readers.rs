//! Tests that other programs read a lane's folder as it is, with the queries of docs/reference/sinks.md.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};

use super::{DAY_MS, Lines, Store};
use crate::cloud::history::{HOUR_MS, eventually};
use crate::support::lane_producer::LaneProducer;
use crate::support::python::python;

/// 2026-10-25T00:00:00Z, the day of the queries. It has 25 hours in Berlin.
const DAY_START_MS: i64 = 1_792_886_400_000;

/// Returns the results of the documented queries, or of those that read everything, by program.
fn read(store: &Store, queries: &str) -> Value {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cloud/files/readers.py");
    let mut command = Command::new(python());
    let output = command.arg(script).arg(queries).arg(store.lane()).env("TZ", "Europe/Berlin").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn other_programs_read_the_folder_with_the_documented_queries() {
    let store = Store::new("files-readers");
    let events = [
        ("oven", DAY_START_MS - 1, r#"{"temperature":1}"#),
        ("oven", DAY_START_MS, r#"{"temperature":20.50}"#),
        ("oven", DAY_START_MS + HOUR_MS, r#"{"temperature":21,"sim":89014103211118510720}"#),
        ("oven", DAY_START_MS + 2 * HOUR_MS, "21.5"),
        ("oven", DAY_START_MS + 3 * HOUR_MS, r#""off""#),
        ("oven", DAY_START_MS + DAY_MS - 1, r#"{"temperature":24.5}"#),
        ("oven", DAY_START_MS + DAY_MS, r#"{"temperature":2}"#),
        ("007", DAY_START_MS, r#"{"temperature":3}"#),
        ("oven", 1000, r#"{"temperature":4}"#),
    ];
    let mut lines = Lines::default();
    store.write_log(1, events.map(|(device, at_ms, data)| lines.next(device, at_ms, data)));
    let mut cloud = store.start("");
    eventually("a file for each day", || store.converted_files().is_some_and(|files| files.len() == 4));
    // The folder also gets an open log, and the temporary file that a kill can leave.
    let mut gateway = LaneProducer::connect(&store.broker, &store.tenant, "telemetry").await;
    gateway.send("oven.00ff00ff00ff00ff.telemetry", 1).await;
    gateway.flush().await;
    cloud.wait_delivered(events.len() + 1);
    cloud.stop();
    fs::write(store.lane().join(".0123456789abcdef.tmp"), "PAR1").unwrap();

    let mut rows = events.map(|(device, at_ms, data)| (at_ms, device, data));
    rows.sort_unstable();
    assert_eq!(
        read(&store, "everything"),
        json!({"DuckDB": rows, "Polars": rows, "pyarrow": rows, "ClickHouse": rows})
    );

    // A query that opens the next day's file now fails.
    for file in fs::read_dir(store.lane().join("date=2026-10-26")).unwrap() {
        fs::write(file.unwrap().path(), "This is no Parquet file.").unwrap();
    }
    assert_eq!(read(&store, "documented"), json!({"DuckDB": 22.0, "Polars": 22.0, "pyarrow": 5, "ClickHouse": 22.0}));
}
