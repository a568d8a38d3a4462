//! Test harness: a gateway with one bridge, and access to its outbox.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::Value;
use tidegate_common::event::Event;

use crate::support::outbox::events_in;
use crate::support::process::Tidegate;

pub const BINARY: &str = env!("CARGO_BIN_EXE_tidegate");

/// Timeout that only a hang exceeds.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Time within which mosquitto delivers queued messages, unless it has tens of thousands with QoS 2.
pub const QUIET: Duration = Duration::from_secs(3);

pub struct Gateway {
    pub process: Tidegate,
    dir: tempfile::TempDir,
}

impl Gateway {
    /// Starts a gateway with a bridge named "old" to `url`. `keys` extends the bridge's table, and `sections` precedes
    /// it.
    pub fn start(url: &str, keys: &str, sections: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let config = format!(
            "[node]\nid = \"edge\"\ndata_dir = {data:?}\n{sections}\n[[bridge]]\nname = \"old\"\nurl = \"{url}\"\n{keys}\n"
        );
        let mut process = Tidegate::start(Path::new(BINARY), "edge", dir.path(), &config);
        process.wait_ready(PATIENCE);
        Self { process, dir }
    }

    /// Replaces `from` with `to` in the configuration and reloads it.
    pub fn reload(&self, from: &str, to: &str) {
        let file = self.dir.path().join("edge.toml");
        let text = std::fs::read_to_string(&file).unwrap();
        assert!(text.contains(from), "{text}");
        std::fs::write(&file, text.replace(from, to)).unwrap();
        self.process.signal("HUP");
    }

    /// The bridge's part of the status page.
    pub fn status(&self) -> Value {
        self.process.get("/v1/status").map_or(Value::Null, |mut status| status["bridges"]["old"].take())
    }

    /// Waits until the bridge's status satisfies `done`.
    pub fn wait_status(&mut self, what: &str, done: impl Fn(&Value) -> bool) {
        self.process.wait_for(what, PATIENCE, |process| {
            process.get("/v1/status").is_some_and(|status| done(&status["bridges"]["old"]))
        });
    }

    pub fn is_connected(&self) -> bool {
        self.status()["connected"] == true
    }

    pub fn wait_connected(&mut self) {
        self.wait_status("to be connected", |bridge| bridge["connected"] == true);
    }

    /// Events on disk, over all lanes.
    pub fn stored(&self) -> u64 {
        let status = self.process.get("/v1/status").unwrap_or_default();
        status["lanes"].as_array().map_or(0, |lanes| lanes.iter().filter_map(|l| l["last_seq"].as_u64()).sum())
    }

    /// Waits until at least `n` events are on disk and all received messages are acknowledged.
    pub fn wait_stored(&mut self, n: u64) {
        let what = format!("to have {n} events");
        self.process.wait_for(&what, PATIENCE, |process| {
            let Some(status) = process.get("/v1/status") else { return false };
            let lanes = status["lanes"].as_array().unwrap();
            let stored: u64 = lanes.iter().filter_map(|lane| lane["last_seq"].as_u64()).sum();
            stored >= n && status["bridges"]["old"]["unacknowledged"] == 0
        });
    }

    /// Waits until no event has arrived for [`QUIET`].
    pub fn wait_quiet(&mut self) {
        let (mut last, mut since) = (self.stored(), Instant::now());
        while since.elapsed() < QUIET {
            std::thread::sleep(Duration::from_millis(100));
            let now = self.stored();
            if now != last {
                (last, since) = (now, Instant::now());
            }
        }
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// Stops the gateway and reads what its lane "telemetry" holds.
    pub async fn events(&mut self) -> Vec<Event> {
        assert_eq!(self.process.terminate(PATIENCE), Some(0), "{}", self.process.log_tail());
        events_in(&self.data_dir(), "telemetry").await
    }

    /// Returns the bridge counter `name` from the metrics page.
    pub fn counter(&self, name: &str) -> u64 {
        let text = self.process.metrics();
        let start = format!("tidegate_bridge_{name}_total{{bridge=\"old\"}} ");
        text.lines().find_map(|line| line.strip_prefix(&start)).map_or(0, |value| value.parse().unwrap())
    }

    /// Waits until the bridge counter `name` exceeds `before`.
    pub fn wait_counter(&self, name: &str, before: u64) {
        let begun = Instant::now();
        while self.counter(name) <= before {
            assert!(begun.elapsed() < PATIENCE, "tidegate_bridge_{name}_total stays at {before}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Value of an extension attribute.
pub fn extension<'e>(event: &'e Event, name: &str) -> Option<&'e str> {
    event.extensions.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
}
