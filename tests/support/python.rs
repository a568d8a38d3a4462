//! Provides a Python with the tests' tools: the Pulsar and Paho clients, schemathesis,
//! ClickHouse's engine, and the readers of exports.

use std::path::PathBuf;

/// Returns the interpreter that scripts/lib/python.sh installs.
pub fn python() -> PathBuf {
    super::installed("python/bin/python")
}
