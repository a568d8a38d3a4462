//! Runs the built binary as a cloud process, with helpers for its API and its stored files.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::broker::Broker;
use super::files::read_values;
use super::joining::{Admission, start_cloud};
use super::lane_producer::PARTITIONS;
use super::process::{Tidegate, pause_since};
use super::web;

/// Shutdown timeout, longer than the process's own.
const STOP_MAX: Duration = Duration::from_secs(30);
/// Timeout for a state of the API. Only a hang exceeds it.
const PATIENCE: Duration = Duration::from_secs(90);

/// The section for tests that store many events and ask for no chart.
pub const NO_HISTORY: &str = "\n[history]\nenabled = false\n";

/// A sink for a worker that need not store anything.
pub const ABSENT_DATABASE: &str = "[[sink]]\nkind = \"postgres\"\nurl = \"postgres://tidegate@127.0.0.1:1/absent\"\n";

/// A running cloud process. Its configuration and log are in the given directory, its output in `events`.
pub struct Cloud {
    process: Tidegate,
    pub events: PathBuf,
}

/// Returns a file sink with small files and frequent commits, so that kills hit every kind of step.
pub fn files_in(dir: &Path) -> String {
    format!("\n[[sink]]\nkind = \"files\"\ndir = {dir:?}\nrotate_bytes = \"64KiB\"\ncommit_after = \"50ms\"\n")
}

impl Cloud {
    pub fn start(broker: &Broker, tenant: &str, lanes: &[&str], dir: &Path) -> Self {
        Self::start_with(broker, tenant, lanes, dir, "")
    }

    /// Starts a cloud with additional configuration sections.
    pub fn start_with(broker: &Broker, tenant: &str, lanes: &[&str], dir: &Path, more: &str) -> Self {
        let sections = files_in(&dir.join("events")) + more;
        Self::start_at(&format!("service = \"{}\"", broker.service_url()), tenant, lanes, dir, &sections)
    }

    /// Starts a cloud with its own subscription and `sink` as its only sink.
    pub fn start_second(broker: &Broker, tenant: &str, lanes: &[&str], dir: &Path, sink: &str) -> Self {
        let pulsar = format!("service = \"{}\"\nsubscription = \"second\"", broker.service_url());
        Self::start_at(&pulsar, tenant, lanes, dir, sink)
    }

    /// Starts a worker beside the control process of [`Self::start_second`].
    pub fn start_worker(broker: &Broker, tenant: &str, lanes: &[&str], dir: &Path, sink: &str) -> Self {
        let sections = format!("{sink}\n[cloud]\nrole = \"worker\"\ndata_dir = {:?}\n", dir.join("cloud-data"));
        Self::start_second(broker, tenant, lanes, dir, &sections)
    }

    /// Starts a cloud that connects over TLS and trusts `ca`.
    pub fn start_with_ca(broker: &Broker, tenant: &str, lanes: &[&str], dir: &Path, ca: &Path) -> Self {
        let sink = files_in(&dir.join("events"));
        Self::start_at(&format!("service = \"{}\"\nca_file = {ca:?}", broker.tls_url()), tenant, lanes, dir, &sink)
    }

    /// Starts a cloud with these `[pulsar]` keys and these sections, which include the sinks.
    pub fn start_at(pulsar: &str, tenant: &str, lanes: &[&str], dir: &Path, sections: &str) -> Self {
        let toml = Self::toml(pulsar, tenant, lanes) + sections;
        Self { process: Tidegate::start(super::binary(), "cloud", dir, &toml), events: dir.join("events") }
    }

    /// Starts a cloud without history that gateways can join, and returns it with a token.
    pub fn start_joinable(broker: &Broker, tenant: &str, lanes: &[&str], dir: &Path) -> (Self, String) {
        let (pulsar, events) = (format!("service = {:?}", broker.service_url()), dir.join("events"));
        let process = start_cloud(dir, &(Self::toml(&pulsar, tenant, lanes) + &files_in(&events) + NO_HISTORY));
        let token = Admission::of(&process).token(&[]);
        (Self { process, events }, token)
    }

    fn toml(pulsar: &str, tenant: &str, lanes: &[&str]) -> String {
        let mut toml = format!("[pulsar]\n{pulsar}\ntenant = \"{tenant}\"\n");
        for lane in lanes {
            toml += &format!("\n[[lane]]\nname = \"{lane}\"\npartitions = {PARTITIONS}\n");
        }
        toml
    }

    /// Starts it again, after [`Cloud::kill9`] or [`Cloud::stop`].
    pub fn restart(&mut self) {
        self.process.restart();
    }

    pub fn kill9(&mut self) {
        assert_eq!(self.process.exited(), None, "it ended by itself\n{}", self.process.log_tail());
        self.process.kill9();
    }

    /// Sends a signal by name, such as STOP.
    pub fn signal(&self, name: &str) {
        self.process.signal(name);
    }

    /// Stops the process and asserts a clean, timely shutdown.
    pub fn stop(&mut self) {
        assert_eq!(self.process.terminate(STOP_MAX), Some(0), "{}", self.process.log_tail());
        // The exit code is 0 even if some tasks did not stop; only the log shows it (src/edge/app/run/mod.rs).
        assert!(!self.process.log().contains("some tasks did not stop in time"), "{}", self.process.log_tail());
    }

    pub fn url(&self) -> String {
        self.process.url()
    }

    pub fn log(&self) -> String {
        self.process.log()
    }

    pub fn address(&self) -> SocketAddr {
        self.url().strip_prefix("http://").unwrap().parse().unwrap()
    }

    /// Returns the configuration path, for `--config`.
    pub fn config(&self) -> &str {
        self.process.config()
    }

    /// See [`Tidegate::bearer`].
    pub fn bearer(&self) -> String {
        self.process.bearer()
    }

    pub fn pid(&self) -> u32 {
        self.process.pid().unwrap()
    }

    pub fn resident_bytes(&self) -> u64 {
        self.process.resident_bytes()
    }

    /// See [`Tidegate::own_bytes`].
    pub fn own_bytes(&self) -> u64 {
        self.process.own_bytes()
    }

    /// Returns the JSON at `path` regardless of status, or `None` without a response.
    pub fn get(&self, path: &str) -> Option<Value> {
        let agent: ureq::Agent = web::config().http_status_as_error(false).build().into();
        agent.get(format!("{}{path}", self.url())).call().ok()?.body_mut().read_json().ok()
    }

    /// Waits until the JSON at `path` satisfies `wanted`.
    pub fn wait_for(&mut self, path: &str, wanted: impl Fn(&Value) -> bool) -> Value {
        let begun = Instant::now();
        loop {
            match self.get(path) {
                Some(value) if wanted(&value) => return value,
                answer => {
                    assert!(begun.elapsed() < PATIENCE, "{path} still answers {answer:#?}\n{}", self.process.log_tail())
                }
            }
            assert_eq!(self.process.exited(), None, "it ended by itself\n{}", self.process.log_tail());
            std::thread::sleep(pause_since(begun));
        }
    }

    /// Waits until the audit counts `delivered` stored events.
    pub fn wait_delivered(&mut self, delivered: usize) -> Value {
        self.wait_for("/v1/audit", |audit| audit["totals"]["delivered"] == delivered)
    }

    /// Waits until the audit of `sink` counts `delivered` stored events.
    pub fn wait_delivered_to(&mut self, sink: &str, delivered: usize) -> Value {
        let path = format!("/v1/audit?sink={sink}");
        self.wait_for(&path, |audit| audit["totals"]["delivered"] == delivered)
    }

    /// Every event on disk, in the order of its commits, as `(stream, seq)` with the line.
    pub fn stored(&self, lane: &str) -> Vec<((String, u64), Value)> {
        stored_in(&self.events.join(lane))
    }
}

/// See [`Cloud::stored`]. `dir` is the directory of a lane.
pub fn stored_in(dir: &Path) -> Vec<((String, u64), Value)> {
    let with_key = |line: Value| {
        let stream = ["gateway", "run", "lane"].map(|part| line[part].as_str().unwrap_or("-").to_owned());
        ((stream.join("."), line["seq"].as_u64().unwrap_or(0)), line)
    };
    read_values(dir).unwrap().into_iter().map(with_key).collect()
}
