//! Prometheus metrics shared by all control links of a process.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use tidegate_common::observe::metrics::family;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct KindLabels {
    kind: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ClassLabels {
    class: &'static str,
}

tidegate_common::metrics! {
    /// Metrics of all control links. Clones share their values.
    pub struct ControlLinkMetrics {
        pub(super) connected: Gauge = "control_connected", "Number of connected control links";
        messages: Family<KindLabels, Counter> = "control_messages",
            "Messages received from the cloud, by kind, including redeliveries",
            family(["inbox", "command", "unfit"].map(|kind| KindLabels { kind }));
        reports: Family<KindLabels, Counter> = "control_reports", "Reports to the cloud, by result",
            family(["sent", "failed"].map(|kind| KindLabels { kind }));
        errors: Family<ClassLabels, Counter> = "control_errors", "Control link failures, by error class";
    }
}

impl ControlLinkMetrics {
    /// Counts a message from the cloud. `kind` is `inbox` for desired state, `command` for a device command, or `unfit`
    /// for an unreadable message.
    pub(super) fn message(&self, kind: &'static str) {
        self.messages.get_or_create(&KindLabels { kind }).inc();
    }

    /// Counts an attempt to publish a status report. `kind` is `sent` or `failed`.
    pub(super) fn report(&self, kind: &'static str) {
        self.reports.get_or_create(&KindLabels { kind }).inc();
    }

    pub(super) fn error(&self, class: &'static str) {
        self.errors.get_or_create(&ClassLabels { class }).inc();
    }
}
