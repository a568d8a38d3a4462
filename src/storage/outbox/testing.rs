//! Provides outboxes for the tests of other modules, in a temporary directory and without syncing.

#![allow(clippy::unwrap_used)] // test support code

use std::path::Path;
use std::sync::Arc;

use prometheus_client::metrics::counter::Counter;
use tempfile::TempDir;

use super::codec::Codec;
use super::dead_letters::{DeadLetterDir, DeadLetters};
use super::dedup_window::Fingerprints;
use super::disk_budget::DiskBudget;
use super::lane::{self, Settings};
use super::metrics::OutboxMetrics;
use super::{AppendReceipt, Outbox, OutboxWriter, block_index, maintenance, packing, recovery};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::{Durability, Lane};

/// Returns a configuration with `lanes` and a new temporary data directory.
pub fn config(lanes: &[&str]) -> (TempDir, EdgeConfig) {
    let dir = tempfile::tempdir().unwrap();
    let mut config = EdgeConfig::default();
    config.gateway.data_dir = dir.path().to_owned();
    config.outbox.durability = Durability::Os;
    config.lanes = lanes.iter().map(|name| Lane { name: (*name).to_owned(), ..Lane::default() }).collect();
    (dir, config)
}

pub fn open(config: &EdgeConfig) -> Outbox {
    Outbox::open(config, &Clock::system(), &Metrics::default()).unwrap()
}

/// Packs at once all segments that maintenance would pack soon, as far as there is room for their copies.
pub fn pack(outbox: &Outbox) {
    for lane in outbox.0.lanes() {
        maintenance::seal(&lane);
        while packing::next_to_pack(&lane).is_some_and(|segment| packing::pack(&lane, &segment).is_ok()) {}
    }
}

/// Returns whether the segment at `dir` was packed or thinned. Its file then starts with a block.
pub fn is_packed(dir: &Path) -> bool {
    files::read_prefix(&dir.join(block_index::FILE), 3).is_ok_and(|start| start == b"TGB")
}

/// A lane that simulates a hung disk. Appends complete only when the test calls [`HungLane::complete_appends`].
pub struct HungLane {
    lane: Arc<lane::OutboxLane>,
    fingerprints: Fingerprints,
    _dir: TempDir,
}

impl HungLane {
    pub fn new(name: &str) -> Self {
        let (dir, config) = config(&[name]);
        let settings = Settings {
            followers: Arc::default(),
            raw_route: Arc::default(),
            annotator: Arc::default(),
            gateway: String::new(),
            tagged_names: None,
            forgotten_ids: Vec::new(),
            dir: dir.path().join(name),
            tag: 1,
            codec: Arc::default(),
            durable: false,
            record_bytes_max: config.outbox.max_event,
            segment_bytes_max: 1 << 20,
            window: config.outbox.dedup_window,
            keep_delivered: config.outbox.keep_delivered,
            commit_wait: config.outbox.commit_wait,
            maintenance: Arc::default(),
            dead_letters: Arc::new(DeadLetters::new(
                DeadLetterDir::of(dir.path(), Codec::default()),
                1 << 20,
                Counter::default(),
            )),
            evictor: Arc::default(),
        };
        let budget = Arc::new(DiskBudget::new(dir.path().into(), config.outbox.max_bytes));
        let metrics = OutboxMetrics::new(&Metrics::default()).lane(name);
        let fingerprints = Fingerprints::default();
        let opened = recovery::open_lane(name, settings, &Clock::system(), &budget, metrics, &fingerprints);
        let lane = opened.map_err(|e| e.to_string()).unwrap().lane;
        Self { lane, fingerprints, _dir: dir }
    }

    pub fn writer(&self) -> OutboxWriter {
        OutboxWriter::new(self.lane.clone(), self.fingerprints.clone())
    }

    /// Completes the queued appends and returns the event count of each. Waits up to a second if none is queued.
    pub fn complete_appends(&self) -> Vec<usize> {
        let group = self.lane.queue.take(None).unwrap_or_default();
        let answer = |append: super::commit_queue::AppendRequest| {
            let events = append.ends.len();
            let durable = AppendReceipt { accepted: events as u64, repeated: 0, first: 1, last: 1, other_lane: None };
            let _ = append.reply.send(Ok(durable)); // the receiver may be gone
            events
        };
        group.into_iter().map(answer).collect()
    }

    pub fn close(&self) {
        self.lane.queue.close();
    }
}
