//! Prometheus metrics for pushed configuration.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RejectionLabels {
    reason: &'static str,
}

tidegate_common::metrics! {
    pub struct ConfigMetrics {
        pub committed: Gauge = "downlink_committed_number", "Number of the committed assignment, or 0 if there is none";
        refused: Family<RejectionLabels, Counter> = "downlink_refused",
            "Pushed messages and commands rejected, by reason";
    }
}

impl ConfigMetrics {
    pub fn count_rejection(&self, reason: &'static str) {
        self.refused.get_or_create(&RejectionLabels { reason }).inc();
    }
}
