//! A lane writer over a temporary directory, and messages for it, for the tests of this crate and of observers.

#![allow(clippy::unwrap_used)] // tests fail by panicking

use pulsar::message::proto::{KeyValue, MessageMetadata};

use super::*;
use crate::metrics::CloudMetrics;
use crate::sinks;
use tidegate_cloud_config::FilesSink;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;

pub(super) struct Bench {
    pub(super) dir: tempfile::TempDir,
    pub(super) meters: LaneMetrics,
    pub(super) board: LaneMonitor,
    pub(super) observers: Observers,
}

impl Bench {
    pub(super) fn new() -> Self {
        let clock = Clock::set_to(0).0;
        let meters = CloudMetrics::new(&Metrics::default()).of(("lane", "files"));
        Self {
            dir: tempfile::tempdir().unwrap(),
            meters,
            board: LaneMonitor::new("lane", "files", clock),
            observers: Observers::default(),
        }
    }

    pub(super) fn open(&self) -> LaneWriter {
        self.open_with(FilesSink::default())
    }

    pub(super) fn open_with(&self, config: FilesSink) -> LaneWriter {
        let config = FilesSink { dir: self.dir.path().to_owned(), ..config };
        let opened = sinks::open_files(&config, &sinks::LaneLock::default(), "lane", &Clock::set_to(0).0).unwrap();
        let sinks::OpenOutcome::Owned(lane, account) = opened else { panic!("another process has the directory") };
        LaneWriter::new(
            lane,
            account,
            config.commit_after,
            self.board.clone(),
            self.meters.clone(),
            self.observers.clone(),
            &Erasures::default(),
        )
    }
}

/// Message `index` of entry `entry`, which has `of` messages.
pub fn message(stream: &str, seq: u64, entry: u64, index: u32, of: u32) -> ReceivedMessage {
    let properties = [
        ("tg_stream", stream),
        ("tg_seq", &seq.to_string()),
        ("ce_specversion", "1.0"),
        ("ce_id", "0198c6f0-7d8a-7cc2-b3a1-5f1d2e3c4b5a"),
        ("ce_source", "/devices/press-7"),
        ("ce_type", "reading"),
        ("ce_subject", "press-7"),
        ("ce_time", "2026-11-23T06:00:00.123Z"),
        ("content-type", "application/json"),
    ];
    let properties = properties.map(|(k, v)| KeyValue { key: k.into(), value: v.into() }).into();
    let metadata = MessageMetadata { properties, ..MessageMetadata::default() };
    let data = format!(
        r#"{{"n":{seq},"temperature":{}.5,"humidity":45.25,"state":"running","note":"{}"}}"#,
        seq % 37,
        "simulated reading of a machine on the shop floor ".repeat(4)
    );
    let at = Position::new(EntryId { ledger: 1, entry }, index, 0);
    ReceivedMessage { at, ends_entry: index + 1 == of, payload: Payload { metadata, data: data.into_bytes().into() } }
}

/// Passes `messages` through a lane writer that has `observers`.
pub fn store_with(observers: Observers, messages: Vec<ReceivedMessage>) {
    let bench = Bench { observers, ..Bench::new() };
    bench.open().handle_chunk(chunk(&Arc::new(watch::channel(None).0), messages)).unwrap();
}

pub(super) fn chunk(acks: &Acks, messages: Vec<ReceivedMessage>) -> MessageChunk {
    let claim = CancellationToken::new();
    MessageChunk { partition: 0, claim, topic_replaced: false, acks: acks.clone(), messages, empty: None }
}
