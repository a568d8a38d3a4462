//! Prometheus metrics of the outbox and its lanes.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use strum::VariantArray as _;

use super::LaneStatus;
use super::loss_log::LossReason;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Label {
    lane: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DiscardLabels {
    lane: String,
    reason: &'static str,
}

type FloatGauge = Gauge<f64, AtomicU64>;

tidegate_common::metrics! {
    pub struct LaneMetrics of Label in OutboxMetrics {
        pub committed_events: Counter = "outbox_committed_events", "Events written to the outbox";
        /// Commit duration, in buckets from 50 µs (memory) to 13 s (a failing SD card).
        pub commit_seconds: Histogram = "outbox_commit_seconds", "Duration of outbox commits",
            Histogram::new(exponential_buckets(50e-6, 2.0, 19));
        pub refused: Counter = "outbox_refused_events", "Events that the outbox rejected";
        pub packed_segments: Counter = "outbox_packed_segments", "Segments of small commits that were compressed";
        lost: Counter = "outbox_lost_events", "Events lost to disk corruption or a power cut";
        backlog_events: Gauge = "outbox_backlog_events", "Events not yet confirmed by the broker";
        oldest_seconds: FloatGauge = "outbox_oldest_age_seconds",
            "Age of the oldest event not yet confirmed by the broker";
        disk_bytes: Gauge = "outbox_disk_bytes", "Disk space used by the lane";
    } shared {
        discarded: Family<DiscardLabels, Counter> = "outbox_discarded_events",
            "Acknowledged events that were evicted for space or moved to the dead letters";
        pub room: FloatGauge = "outbox_room_ratio",
            "Fraction left for new events of the tightest limit: outbox.max_bytes, the disk or a lane's max_bytes";
        pub dead_letters_dropped: Counter = "outbox_dead_letters_dropped",
            "Dead letters deleted to make space for newer ones";
        pub own_written_bytes: Counter = "own_written_bytes",
            "Bytes that the gateway wrote to all its files, in whole pages";
        pub written_bytes: Counter = "written_bytes",
            "Bytes written by all programs and the file system to the outbox's disk since the gateway started";
        pub fsyncs: Counter = "outbox_fsyncs", "Syncs of stored events, across all lanes";
    }
}

impl OutboxMetrics {
    pub fn lane(&self, name: &str) -> LaneMetrics {
        // Create the series up front, because `rate()` misses the first increase of a new series.
        for reason in LossReason::VARIANTS.iter().copied().filter(|reason| *reason != LossReason::Damaged) {
            drop(self.discarded.get_or_create(&DiscardLabels { lane: name.to_owned(), reason: reason.code() }));
        }
        self.of(Label { lane: name.to_owned() })
    }
}

impl LaneMetrics {
    /// Counts events that will never be delivered.
    pub fn lose(&self, reason: LossReason, events: u64) {
        if reason == LossReason::Damaged {
            self.lost.inc_by(events);
            return;
        }
        let label = DiscardLabels { lane: self.label.lane.clone(), reason: reason.code() };
        self.discarded.get_or_create_owned(&label).inc_by(events);
    }

    pub fn export(&self, status: &LaneStatus, now_ms: i64) {
        let gauge = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        self.backlog_events.set(gauge(status.backlog_events));
        self.disk_bytes.set(gauge(status.disk_bytes));
        let age_ms = status.oldest_ms.map_or(0, |then| now_ms.saturating_sub(then).max(0));
        self.oldest_seconds.set(age_ms as f64 / 1000.0);
    }
}
