//! Locates MQTT.js, Dapr's JavaScript SDK and axe-core.

use std::path::PathBuf;

/// Returns the directory that has the packages in its node_modules: `TIDEGATE_TEST_NODE`, or that of scripts/lib/node.sh.
pub fn modules() -> PathBuf {
    super::installed("TIDEGATE_TEST_NODE", ".work/node")
}
