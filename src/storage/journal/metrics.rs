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
        /// Bytes written to the journal, including the frame header of each record.
        pub written_bytes: Counter = "journal_written_bytes", "Bytes written to the journal";
        /// Sync duration, in buckets from 50 µs (memory) to 13 s (a failing SD card).
        pub sync_seconds: Histogram = "journal_sync_seconds", "Duration of journal syncs",
            Histogram::new(exponential_buckets(50e-6, 2.0, 19));
        pub disk_bytes: Gauge = "journal_disk_bytes", "Size of the journal on disk";
        pub compactions: Counter = "journal_compactions", "Completed compactions of the journal";
        pub errors: Counter = "journal_errors", "Failed journal writes and syncs, and rejected appends";
        pub failing: Gauge = "journal_failing",
            "1 while the journal is failing; requests that depend on it are not acknowledged";
        pub damaged: Counter = "journal_damaged", "Damaged ranges found in the journal at startup";
    }
}
