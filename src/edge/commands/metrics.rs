//! Prometheus metrics for device commands.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use strum::VariantArray as _;

use super::command::Status;
use super::core::Counts;
use tidegate_common::observe::metrics::family;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct StatusLabels {
    status: &'static str,
}

tidegate_common::metrics! {
    pub struct CommandMetrics {
        waiting: Gauge = "commands_waiting", "Commands waiting for the device's answer";
        unreported: Gauge = "commands_unreported", "Finished commands whose result event is not in the outbox yet";
        ended: Family<StatusLabels, Counter> = "commands_ended", "Finished commands, by status",
            family(Status::VARIANTS.iter().map(|&status| StatusLabels { status: status.text() }));
    }
}

impl CommandMetrics {
    pub(super) fn export(&self, counts: &Counts) {
        let number = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        self.waiting.set(number(counts.waiting));
        self.unreported.set(number(counts.unreported));
    }

    pub(super) fn ended(&self, status: Status) {
        self.ended.get_or_create(&StatusLabels { status: status.text() }).inc();
    }
}
