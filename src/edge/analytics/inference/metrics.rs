//! Prometheus metrics for inference.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

use super::failure::ScoreError;
use tidegate_common::observe::metrics::Metrics;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ModelLabels {
    model: String,
}

/// Label set that identifies a model and a role, `active` or `shadow`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RoleLabels {
    model: String,
    role: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct UnscoredLabels {
    model: String,
    role: &'static str,
    reason: &'static str,
}

tidegate_common::metrics! {
    /// Metrics of a model's active or shadow version. They are exported once the model is configured.
    pub struct RoleMetrics of RoleLabels in RoleMetricsFamily {
        pub scored: Counter = "inference_scored_events", "Events scored by the model";
    } shared {
        unscored_events: Family<UnscoredLabels, Counter> = "inference_unscored_events",
            "Events stored without a score, by reason";
    }
}

tidegate_common::metrics! {
    pub struct ModelMetrics of ModelLabels in ModelMetricsFamily {
        pub alarms: Counter = "inference_alarms", "Alarm events created for scores above alarm_above";
        pub alarms_lost: Counter = "inference_alarms_lost", "Alarm events that could not be stored in the outbox";
        pub compared: Counter = "inference_compared_events", "Events scored by both the active and the shadow version";
        pub disagreements: Counter = "inference_disagreements",
            "Events for which only one of the active and shadow versions scored above alarm_above";
    }
}

#[derive(Clone, Debug)]
pub struct InferenceMetrics {
    roles: RoleMetricsFamily,
    models: ModelMetricsFamily,
    /// The lost alarms of all models, also of those that were removed.
    pub all_alarms_lost: Counter,
}

impl InferenceMetrics {
    pub fn new(metrics: &Metrics) -> Self {
        Self {
            roles: RoleMetricsFamily::new(metrics),
            models: ModelMetricsFamily::new(metrics),
            all_alarms_lost: Counter::default(),
        }
    }

    pub fn of(&self, model: &str) -> ScorerMetrics {
        let role = |role| self.roles.of(RoleLabels { model: model.to_owned(), role });
        let both = self.models.of(ModelLabels { model: model.to_owned() });
        ScorerMetrics {
            active: role("active"),
            shadow: role("shadow"),
            both,
            all_alarms_lost: self.all_alarms_lost.clone(),
        }
    }
}

#[derive(Debug)]
pub struct ScorerMetrics {
    pub active: RoleMetrics,
    pub shadow: RoleMetrics,
    pub both: ModelMetrics,
    pub all_alarms_lost: Counter,
}

impl RoleMetrics {
    pub fn unscored(&self, why: ScoreError, events: u64) {
        let RoleLabels { model, role } = self.label.clone();
        self.unscored_events.get_or_create(&UnscoredLabels { model, role, reason: why.name() }).inc_by(events);
    }
}
