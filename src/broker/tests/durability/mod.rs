//! Tests that the broker keeps its promises when the power fails, the disk is full, or files are damaged.

mod client;
mod copies;
mod damage;
mod disk_space;
mod power_cuts;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Runtime};

use super::{WITHIN, run};
use crate::RunningBroker;
use crate::catalog::Kind;
use crate::log::Segment;
use crate::name::TopicName;
use crate::topic::{Topic, Trim};
use client::Client;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;

/// A topic that the broker keeps twice.
const FLEET_TOPIC: &str = "public/rollouts/keys";

const MIB: u64 = 1 << 20;

/// A broker in this process. Segments are full at a sixteenth of its `disk_max`.
struct Server {
    running: RunningBroker,
    runtime: Runtime,
}

impl Server {
    fn start(dir: &Path, disk_max: u64) -> Self {
        Self::start_with(dir, disk_max, &Clock::system())
    }

    fn start_with(dir: &Path, disk_max: u64, clock: &Clock) -> Self {
        let mut config = CloudConfig::default();
        config.broker.listen.set_port(0);
        (config.broker.dir, config.broker.disk_max) = (dir.join("broker"), disk_max);
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        Self { running: runtime.block_on(crate::start(&config, clock)).unwrap(), runtime }
    }

    /// Turns deduplication on and sets the retention, where -1 means no limit.
    fn configure(&self, minutes: i64, megabytes: i64) {
        let retention = format!(r#"{{"retentionTimeInMinutes":{minutes},"retentionSizeInMB":{megabytes}}}"#);
        if !self.running.broker.store.catalog.contains(&Kind::Namespace.of("public/rollouts")) {
            self.admin("PUT", "namespaces/public/rollouts", "{}");
        }
        for namespace in ["default", "rollouts"] {
            self.admin("POST", &format!("namespaces/public/{namespace}/retention"), &retention);
            self.admin("POST", &format!("namespaces/public/{namespace}/deduplication"), "true");
        }
    }

    fn admin(&self, method: &str, path: &str, body: &str) {
        let url = format!("http://{}/admin/v2/{path}", self.running.address);
        run(ureq::http::Request::builder().method(method).uri(url).body(body).unwrap()).unwrap();
    }

    fn connect(&self, topic: &str) -> Client {
        Client::connect(self.running.address, topic)
    }

    fn topic(&self, name: &str) -> Option<Arc<Topic>> {
        self.running.broker.find(&TopicName::parse(name).unwrap()).ok()?.pop()
    }

    /// Deletes segments now, instead of waiting for the periodic task.
    fn trim(&self, name: &str, why: Trim) {
        let topic = self.topic(name).unwrap();
        while self.runtime.block_on(topic.trim(why)).unwrap() {}
    }

    fn check_files(&self) {
        self.runtime.block_on(async { self.running.files() }).check(&mut |_| true).unwrap();
    }

    /// Returns the numbers of all messages in the topic.
    fn stored(&self, topic: &str) -> Vec<u64> {
        self.connect(topic).read_all().into_iter().map(|(number, _)| number).collect()
    }

    /// Stops the broker, and waits until its threads no longer use its files.
    fn stop(self) {
        let store = Arc::downgrade(&self.running.broker.store);
        self.runtime.block_on(self.running.stop());
        drop(self);
        wait_until("the broker has ended", || store.strong_count() == 0);
    }
}

#[track_caller]
fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < WITHIN, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns the segment files of the broker in `dir`, oldest first.
fn segment_files(dir: &Path) -> Vec<PathBuf> {
    let mut segments: Vec<_> =
        Segment::list(&dir.join("broker/segments").into()).unwrap().into_values().flatten().collect();
    segments.sort_by_key(|segment| segment.ledger);
    segments.iter().map(Segment::path).collect()
}

fn damage_in(dir: &Path) -> Vec<tidegate_api::damage::Damage> {
    tidegate_api::damage::list().into_iter().filter(|damage| Path::new(&damage.file).starts_with(dir)).collect()
}

fn segment_bytes(dir: &Path) -> u64 {
    bytes_in(&dir.join("broker/segments"))
}

fn bytes_in(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).unwrap();
    files.filter_map(|file| file.unwrap().metadata().ok()).map(|metadata| metadata.len()).sum()
}
