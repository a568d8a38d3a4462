//! Defines the Prometheus metrics of model publishing.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

tidegate_common::metrics! {
    /// Metrics of the model catalog. Clones share their values.
    pub struct CatalogMetrics {
        pub published: Counter = "cloud_models_published", "Model versions published by this process";
        pub bytes: Counter = "cloud_models_pack_bytes", "Bytes of model packs written by this process";
        refused: Family<ReasonLabel, Counter> = "cloud_models_refused",
            "Model versions that this process failed to publish, by reason";
    }
}

impl CatalogMetrics {
    pub fn refused(&self, reason: &'static str) {
        self.refused.get_or_create(&ReasonLabel { reason }).inc();
    }
}
