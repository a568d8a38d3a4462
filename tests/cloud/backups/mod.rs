//! Directories of gateways, brokers and sinks are copied, restored and cloned. No acknowledged event is dropped
//! silently.

mod audit_actions;
mod cases;
mod oracle;
mod partitions;
mod random_steps;
mod restarts;
mod site;
mod standalone;
mod state_machines;

use std::time::{Duration, Instant};

use crate::support::binary;
use crate::support::process::pause_since;

const PATIENCE: Duration = Duration::from_secs(90);

/// Polls `check` until it succeeds. On timeout, panics with its last error.
#[track_caller]
fn wait_until<T>(mut check: impl FnMut() -> Result<T, String>) -> T {
    let started = Instant::now();
    loop {
        let checked = Instant::now();
        match check() {
            Ok(value) => return value,
            Err(error) => assert!(started.elapsed() < PATIENCE, "after {PATIENCE:?}: {error}"),
        }
        // Some checks run the program, and must leave time for what they await.
        std::thread::sleep(pause_since(started).max(checked.elapsed()));
    }
}

fn require(condition: bool, otherwise: impl FnOnce() -> String) -> Result<(), String> {
    if condition { Ok(()) } else { Err(otherwise()) }
}
