//! Helpers for end-to-end tests and benchmarks: real servers, simulated devices, delivery checks, a fault-injecting
//! proxy and seeded randomness.
//!
//! Start with [`gateway::Gateway`] for a test of one gateway, and with [`site::Site`] if it also needs a broker and a
//! cloud. Each server uses free ports and its own directory, and stops when dropped.
//!
//! Only the end-to-end tests use the modules marked `cfg(test)`, so the demo and the journeys do not build them.
#![allow(clippy::unwrap_used)] // tests fail by panicking
#![allow(clippy::disallowed_methods)] // tests have clocks, threads and tasks of their own

#[cfg(test)]
pub mod bad_sector;
pub mod broker;
#[cfg(test)]
pub mod carrier;
pub mod certificates;
pub mod clickhouse;
pub mod cloud;
#[cfg(test)]
pub mod control_link;
#[cfg(test)]
pub mod count;
#[cfg(test)]
pub mod failing_disk;
pub mod fake_cloud;
pub mod files;
pub mod gateway;
pub mod http_devices;
pub mod joining;
pub mod keys;
pub mod lane_producer;
pub mod loot;
pub mod mail;
pub mod modbus;
pub mod models;
pub mod mosquitto;
pub mod mqtt;
#[cfg(test)]
pub mod mqtt_devices;
#[cfg(test)]
pub mod mqtt_mutator;
#[cfg(test)]
pub mod mqtt_oracle;
#[cfg(test)]
pub mod mqtt_subscriber;
#[cfg(test)]
pub mod namespace;
#[cfg(test)]
pub mod nodejs;
#[cfg(test)]
pub mod openapi;
pub mod oracle;
pub mod outbox;
#[cfg(test)]
pub mod pgbouncer;
pub mod ports;
pub mod postgres;
pub mod process;
pub mod proxy;
pub mod pulsar_client;
pub mod python;
pub mod random;
pub mod raw_producer;
pub mod receiver;
pub mod resource_usage;
pub mod running_time;
pub mod s3;
pub mod server;
pub mod setup;
#[cfg(test)]
pub mod simulated_gateway;
pub mod site;
pub mod standalone;
pub mod tokens;
#[cfg(test)]
pub mod topic;
pub mod trial;
pub mod uplink;
pub mod web;
#[cfg(test)]
pub mod witness;

use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use tidegate_common::testing;
pub use tidegate_common::testing::seeds;

/// Returns the program under test, which Cargo has built together with the calling test, benchmark or demo.
pub fn binary() -> &'static Path {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| {
        if let Some(path) = std::env::var_os("CARGO_BIN_EXE_tidegate") {
            return path.into();
        }
        // The caller is somewhere below the program's folder.
        let caller = std::env::current_exe().unwrap();
        let mut candidates = caller.ancestors().map(|folder| folder.join("tidegate"));
        candidates.find(|path| path.is_file()).expect("Cargo has built the program")
    });
    &PATH
}

/// Returns `target/tmp`, which is on a disk also where `/tmp` is in memory.
pub fn scratch_dir() -> &'static Path {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| {
        let path = binary().parent().unwrap().with_file_name("tmp");
        std::fs::create_dir_all(&path).unwrap();
        path
    });
    &PATH
}

/// Returns the top folder of the repository.
pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().find(|dir| dir.join("Cargo.lock").exists()).unwrap()
}

/// Returns the path of a file in this folder, as an argument for a command.
fn support_file(name: &str) -> String {
    format!("{}/tests/support/{name}", repository().display())
}

/// Polls `state` until it satisfies `done`. On timeout, panics with `what` and the last state.
pub async fn eventually<S: std::fmt::Debug>(
    what: &str,
    within: Duration,
    mut state: impl FnMut() -> S,
    done: impl Fn(&S) -> bool,
) -> S {
    let begun = Instant::now();
    loop {
        let now = state();
        if done(&now) {
            return now;
        }
        assert!(begun.elapsed() < within, "not within {within:?}: {what}; last seen: {now:?}");
        tokio::time::sleep(process::pause_since(begun)).await;
    }
}

/// Waits until `count` exceeds `enough`. Within a fixed time, a busy machine might do too little for the test to prove
/// anything.
pub fn wait_for_count(what: &str, enough: u64, count: impl Fn() -> u64) {
    let begun = Instant::now();
    loop {
        let counted_at = Instant::now();
        let reached = count();
        if reached > enough {
            return;
        }
        assert!(begun.elapsed() < Duration::from_secs(120), "{reached} of {enough} {what}");
        // A count that runs the program or reads files must leave time for what it awaits.
        std::thread::sleep(counted_at.elapsed().max(Duration::from_millis(10)));
    }
}

/// Returns `long` if `TIDEGATE_TEST_SIZE` says so, and otherwise `full`. End-to-end tests have no quick size.
pub fn size<T>(full: T, long: T) -> T {
    let is_long = testing::size(false, false, true);
    if is_long { long } else { full }
}

/// Returns the path of a tool that `scripts/test.sh` installs in `.work`. Panics if it does not exist.
fn installed(tool: &str) -> PathBuf {
    let path = repository().join(".work").join(tool);
    assert!(path.exists(), "{} is missing; scripts/test.sh --full NAME installs it", path.display());
    path
}
