//! Tests the Parquet files of a files sink: their conversion, their merges, and what it costs to read them.

mod awkward_events;
mod compaction;
mod crashes;
mod damage;
mod questions;
mod readers;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde_json::Value;
use tempfile::TempDir;

use super::history::{HOUR_MS, eventually, now_ms};
use crate::support::broker::Broker;
use crate::support::cloud::Cloud;
use crate::support::files::{event_files, is_parquet};
use crate::support::lane_producer::PARTITIONS;
use crate::support::web;
use tidegate_common::event::Timestamp;

const DAY_MS: i64 = 24 * HOUR_MS;

/// The lane `telemetry` in a broker, and a directory for a cloud that stores it.
struct Store {
    broker: Arc<Broker>,
    tenant: String,
    dir: TempDir,
}

impl Store {
    fn new(tenant: &str) -> Self {
        let broker = Broker::shared();
        broker.create_namespace(&format!("{tenant}/telemetry"));
        broker.create_partitioned_topic(&format!("{tenant}/telemetry/telemetry"), PARTITIONS);
        let store = Self { broker, tenant: tenant.to_owned(), dir: tempfile::tempdir().unwrap() };
        fs::create_dir_all(store.lane()).unwrap();
        store
    }

    fn lane(&self) -> PathBuf {
        self.dir.path().join("events/telemetry")
    }

    /// Starts a cloud. `keys` has more keys of its sink.
    fn start(&self, keys: &str) -> Cloud {
        self.start_in(self.dir.path(), keys)
    }

    /// Like [`Self::start`], with the stored files and history in `data`.
    fn start_in(&self, data: &Path, keys: &str) -> Cloud {
        let pulsar = format!("service = {:?}", self.broker.service_url());
        let sections = format!(
            "[cloud]\ndata_dir = {:?}\n[[sink]]\nkind = \"files\"\ndir = {:?}\ncommit_after = \"50ms\"\n{keys}\n",
            data.join("cloud-data"),
            data.join("events"),
        );
        Cloud::start_at(&pulsar, &self.tenant, &["telemetry"], self.dir.path(), &sections)
    }

    /// Writes a completed log. Each of `commits` has whole lines, and becomes one frame.
    fn write_log(&self, number: u64, commits: impl IntoIterator<Item = String>) {
        let begun = Timestamp::from_unix_ms(now_ms() / 1000 * 1000).to_string().replace(':', "-");
        let mut file = File::create(self.lane().join(format!("{begun}-{number:06}.ndjson.zst"))).unwrap();
        for commit in commits {
            file.write_all(&zstd::bulk::compress(commit.as_bytes(), 1).unwrap()).unwrap();
        }
    }

    /// Returns the Parquet files, or `None` while there is a log.
    fn converted_files(&self) -> Option<Vec<PathBuf>> {
        event_files(&self.lane()).ok().filter(|files| files.iter().all(|file| is_parquet(file)))
    }

    fn wait_converted(&self) {
        eventually("the conversion of all logs", || self.converted_files().is_some());
    }
}

/// The lines of one gateway, as a sink writes them.
#[derive(Default)]
struct Lines {
    seq: u64,
}

impl Lines {
    fn next(&mut self, device: &str, at_ms: i64, data: &str) -> String {
        self.seq += 1;
        let seq = self.seq;
        let time = Timestamp::from_unix_ms(at_ms);
        let origin = format!(r#""gateway":"press-7","run":"00ff00ff00ff00ff","lane":"telemetry","seq":{seq}"#);
        let names = format!(r#""id":"{seq}","source":"/test","type":"reading","subject":"{device}""#);
        format!("{{{origin},{names},\"time\":\"{time}\",\"late\":false,\"data\":{data}}}\n")
    }
}

/// Returns noon in UTC, `days` before today.
fn noon_ms(days: i64) -> i64 {
    (now_ms() / DAY_MS - days) * DAY_MS + 12 * HOUR_MS
}

/// Waits until the cloud has stored `events`, with or without a stream, and history has read them.
fn wait_history(cloud: &mut Cloud, events: u64) {
    cloud.wait_for("/v1/audit", |audit| {
        let total = |name: &str| audit["totals"][name].as_u64();
        total("delivered").zip(total("without_stream")).is_some_and(|(ours, others)| ours + others == events)
    });
    let stored_ms = now_ms();
    cloud.wait_for("/v1/devices", |page| page["complete_ms"].as_i64() > Some(stored_ms));
}

/// Returns the lines of the NDJSON export that `query` selects, sorted.
fn export(cloud: &Cloud, query: &str) -> Vec<String> {
    let mut response = web::get(format!("{}/v1/export?format=ndjson&{query}", cloud.url())).call().unwrap();
    sorted_lines(&response.body_mut().with_config().limit(u64::MAX).read_to_string().unwrap())
}

/// Each line keeps its line break.
fn sorted_lines(text: &str) -> Vec<String> {
    let mut lines: Vec<String> = text.split_inclusive('\n').map(str::to_owned).collect();
    lines.sort_unstable();
    lines
}

/// Returns the number of readings in each step of a chart's first series, without the steps that have none.
fn counts(chart: &Value) -> Vec<u64> {
    let points = chart["series"][0]["points"].as_array().into_iter().flatten();
    points.filter_map(|point| point[4].as_u64()).filter(|count| *count > 0).collect()
}

/// Returns a number from a file of the cloud's process in /proc, such as `rchar:` in `io`.
fn process_figure(cloud: &Cloud, file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/{file}", cloud.pid())).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}
