//! Provides a Python with the tests' tools: the Pulsar and Paho clients, OpenTelemetry's types, schemathesis,
//! ClickHouse's engine, and the readers of exports.

use std::path::PathBuf;

/// Returns `TIDEGATE_TEST_PYTHON`, or the interpreter that scripts/lib/python.sh installs.
pub fn python() -> PathBuf {
    super::installed("TIDEGATE_TEST_PYTHON", ".work/python/bin/python")
}
