//! Test harness: a gateway with one bridge, and access to its outbox.

use std::time::{Duration, Instant};

pub use crate::support::binary;
use crate::support::gateway::Gateway;
use serde_json::Value;
use tidegate_common::event::Event;

/// Timeout that only a hang exceeds.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Time within which mosquitto delivers queued messages, unless it has tens of thousands with QoS 2.
pub const QUIET: Duration = Duration::from_secs(3);

/// Starts a gateway with a bridge named "old" to `url`. `keys` extends the bridge's table, and `sections` precedes it.
pub fn start_bridge(url: &str, keys: &str, sections: &str) -> Gateway {
    let bridge = format!("[[bridge]]\nname = \"old\"\nurl = \"{url}\"\n{keys}\n");
    Gateway::builder().name("edge").sections(sections).sections(&bridge).start()
}

impl Gateway {
    /// The bridge's part of the status page.
    pub fn bridge_status(&self) -> Value {
        self.process.get("/v1/status").map_or(Value::Null, |mut status| status["bridges"]["old"].take())
    }

    /// Waits until the bridge's status satisfies `done`.
    pub fn wait_bridge(&mut self, what: &str, done: impl Fn(&Value) -> bool) {
        self.wait_status(what, |status| done(&status["bridges"]["old"]));
    }

    pub fn is_connected(&self) -> bool {
        self.bridge_status()["connected"] == true
    }

    pub fn wait_connected(&mut self) {
        self.wait_first_subscription("old");
        self.wait_bridge("to be connected", |bridge| bridge["connected"] == true);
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

    /// Returns the bridge counter `name` from the metrics page.
    pub fn bridge_counter(&self, name: &str) -> u64 {
        let text = self.process.metrics();
        let start = format!("tidegate_{name}_total{{bridge=\"old\"}} ");
        text.lines().find_map(|line| line.strip_prefix(&start)).map_or(0, |value| value.parse().unwrap())
    }

    /// Waits until the bridge counter `name` exceeds `before`.
    pub fn wait_bridge_counter(&self, name: &str, before: u64) {
        let begun = Instant::now();
        while self.bridge_counter(name) <= before {
            assert!(begun.elapsed() < PATIENCE, "tidegate_{name}_total stays at {before}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Value of an extension attribute.
pub fn extension<'e>(event: &'e Event, name: &str) -> Option<&'e str> {
    event.extensions.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
}
