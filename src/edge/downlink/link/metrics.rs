//! Prometheus metrics shared by all control links of a process.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ClassLabels {
    class: &'static str,
}

tidegate_common::metrics! {
    /// Metrics of all control links. Clones share their values.
    pub struct ControlLinkMetrics {
        pub(super) connected: Gauge = "control_connected", "Number of connected control links";
        errors: Family<ClassLabels, Counter> = "control_errors", "Control link failures, by error class";
    }
}

impl ControlLinkMetrics {
    pub(super) fn error(&self, class: &'static str) {
        self.errors.get_or_create(&ClassLabels { class }).inc();
    }
}
