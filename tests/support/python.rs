//! Provides a Python with the tests' tools: the Pulsar and Paho clients, schemathesis,
//! ClickHouse's engine, and the readers of exports.

use std::path::PathBuf;

/// Returns the interpreter that scripts/lib/python.sh installs.
pub fn python() -> PathBuf {
    super::installed("python/bin/python")
}

/// Returns the rows of each sheet of an `.xlsx` file, by the sheet's name.
pub fn read_sheets(file: &std::path::Path) -> serde_json::Value {
    let output = std::process::Command::new(python()).args(["-c", include_str!("sheets.py")]).arg(file).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}
