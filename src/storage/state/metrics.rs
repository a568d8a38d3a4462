//! Prometheus metrics of the key-value store.

use prometheus_client::metrics::gauge::Gauge;

use super::core::Counts;

tidegate_common::metrics! {
    pub struct StateMetrics {
        keys: Gauge = "state_keys", "Keys in the state store";
        bytes: Gauge = "state_used_bytes", "Bytes of keys and values that count toward state.max_bytes";
    }
}

impl StateMetrics {
    pub fn export(&self, Counts { keys, bytes }: Counts) {
        self.keys.set(i64::try_from(keys).unwrap_or(i64::MAX));
        self.bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
}
