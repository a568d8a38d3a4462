//! Prometheus metrics of the journals.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct Label {
    journal: &'static str,
}

impl From<&'static str> for Label {
    fn from(journal: &'static str) -> Self {
        Self { journal }
    }
}

tidegate_common::metrics! {
    pub struct JournalMetrics of Label in JournalMetricsFamily {
        /// Sync duration, in buckets from 50 µs (memory) to 13 s (a failing SD card).
        pub sync_seconds: Histogram = "journal_sync_seconds", "Duration of journal syncs",
            Histogram::new(exponential_buckets(50e-6, 2.0, 19));
        pub disk_bytes: Gauge = "journal_disk_bytes", "Size of the journal on disk";
        pub damaged: Counter = "journal_damaged", "Damaged ranges found in the journal at startup";
    }
}
