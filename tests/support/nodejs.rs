//! Locates MQTT.js, Dapr's JavaScript SDK and axe-core.

use std::path::PathBuf;

/// Returns the directory that has the packages in its node_modules. scripts/lib/node.sh installs them.
pub fn modules() -> PathBuf {
    super::installed("node")
}
