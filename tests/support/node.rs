//! Locates or installs MQTT.js and Dapr's JavaScript SDK.

use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

/// The versions that deploy/node.sh installs as well.
const PACKAGES: [&str; 2] = ["mqtt@5.16.0", "@dapr/dapr@3.18.0"];

/// A directory that has the packages in its node_modules: TIDEGATE_TEST_NODE, or one made below target/.
pub fn modules() -> PathBuf {
    static MODULES: OnceLock<PathBuf> = OnceLock::new();
    MODULES.get_or_init(find_modules).clone()
}

fn find_modules() -> PathBuf {
    if let Some(given) = std::env::var_os("TIDEGATE_TEST_NODE") {
        return given.into();
    }
    let dir = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("mqtt-js");
    let has = |package: &str| dir.join("node_modules").join(package).join("package.json").exists();
    let has_them = || has("mqtt") && has("@dapr/dapr");
    if !has_them() {
        let got = Command::new("npm")
            .args(["install", "--no-audit", "--no-fund", "--prefix"])
            .arg(&dir)
            .args(PACKAGES)
            .output();
        assert!(
            has_them(),
            "these tests need {PACKAGES:?}, which cannot be installed: {got:?}\n\
             install node and npm (Debian: apt-get install nodejs npm), make `npm install` of them work, or name a \
             directory that has them in node_modules in TIDEGATE_TEST_NODE"
        );
    }
    dir
}
