//! Prometheus metrics for pushed configuration.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use tidegate_fleet::report::Outcome;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct DecisionLabels {
    outcome: &'static str,
    reason: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct RejectionLabels {
    reason: &'static str,
}

tidegate_common::metrics! {
    pub struct ConfigMetrics {
        pub committed: Gauge = "downlink_committed_number", "Number of the committed assignment, or 0 if there is none";
        pub on_trial: Gauge = "downlink_on_trial", "1 while a pushed configuration is on trial or waiting for one";
        decisions: Family<DecisionLabels, Counter> = "downlink_decisions", "Assignments decided, by outcome and reason";
        refused: Family<RejectionLabels, Counter> = "downlink_refused",
            "Pushed messages and commands rejected, by reason";
    }
}

impl ConfigMetrics {
    /// Counts the result of a configuration change, such as committed or reverted. `reason` is empty if there was no
    /// failure.
    pub fn count_decision(&self, outcome: Outcome, reason: &'static str) {
        self.decisions.get_or_create(&DecisionLabels { outcome: outcome.text(), reason }).inc();
    }

    pub fn count_rejection(&self, reason: &'static str) {
        self.refused.get_or_create(&RejectionLabels { reason }).inc();
    }
}
