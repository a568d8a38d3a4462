//! Provides a Python with the tests' tools: the Pulsar and Paho clients, the libraries of `examples/`, schemathesis,
//! ClickHouse's engine, and the readers of exports.

use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the interpreter that scripts/lib/python.sh installs.
pub fn python() -> PathBuf {
    super::installed("python/bin/python")
}

/// Returns the rows of each sheet of an `.xlsx` file, by the sheet's name.
pub fn read_sheets(file: &Path) -> serde_json::Value {
    let output = Command::new(python()).args(["-c", include_str!("sheets.py")]).arg(file).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}
