//! Prometheus metrics for assigned models.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use strum::VariantArray as _;

use tidegate_common::observe::metrics::family;
use tidegate_fleet::report::{ModelOutcome, ModelStatus};
use tidegate_models::desired::PendingReport;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Outcome {
    outcome: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Model {
    model: String,
}

tidegate_common::metrics! {
    pub struct ModelMetrics {
        outcomes: Family<Outcome, Counter> = "model_outcomes", "Finished model assignments, by outcome",
            family(ModelOutcome::VARIANTS.iter().map(|&outcome| Outcome { outcome: outcome.text() }));
        versions: Family<Model, Gauge> = "model_version", "Active version of each model, or 0 if none is active";
        lacking: Gauge = "model_fetch_remaining_bytes", "Bytes left to download for the model being fetched";
    }
}

impl ModelMetrics {
    pub fn count_outcome(&self, report: &PendingReport) {
        self.outcomes.get_or_create(&Outcome { outcome: report.outcome.text() }).inc();
    }

    /// Updates the per-model gauges. Label cardinality is bounded, because the number of models on disk is limited.
    pub fn export(&self, present: &[ModelStatus]) {
        for model in present {
            let version = i64::try_from(model.version.unwrap_or(0)).unwrap_or(i64::MAX);
            self.versions.get_or_create(&Model { model: model.name.to_string() }).set(version);
        }
        let lacking = present.iter().filter_map(|model| model.fetching.as_ref());
        let lacking: u64 = lacking.map(|fetching| fetching.of_bytes.saturating_sub(fetching.bytes)).sum();
        self.lacking.set(i64::try_from(lacking).unwrap_or(i64::MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::observe::metrics::Metrics;

    #[test]
    fn model_failure_counters_are_exported_from_zero() {
        let metrics = Metrics::default();
        let _meters = ModelMetrics::new(&metrics);
        let text = metrics.text().unwrap();
        for outcome in ["refused", "reverted"] {
            let line = format!("tidegate_model_outcomes_total{{outcome=\"{outcome}\"}} 0\n");
            assert!(text.contains(&line), "no {line} in {text}");
        }
    }
}
