//! Exports the broker's statistics as Prometheus metrics, reading them at scrape time.

use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::{MetricType, counter::Counter};

use super::SharedBroker;
use tidegate_mqtt::broker::Counts;

/// Prometheus collector for the broker's [`Counts`].
pub struct Collector(pub SharedBroker);

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

type Source = (&'static str, &'static str, fn(&Counts) -> usize);

const GAUGES: [Source; 5] = [
    ("mqtt_sessions", "Sessions, both connected and offline", |c| c.sessions),
    ("mqtt_subscriptions", "Subscriptions, shared ones included", |c| c.subscriptions),
    ("mqtt_retained_messages", "Retained messages", |c| c.retained),
    ("mqtt_queued_messages", "Messages queued in sessions", |c| c.queued),
    ("mqtt_queued_bytes", "Bytes of messages queued in sessions", |c| c.queued_bytes),
];

impl std::fmt::Debug for Collector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Collector")
    }
}

impl prometheus_client::collector::Collector for Collector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let counts = self.0.counts();
        for (name, help, source) in GAUGES {
            let gauge = ConstGauge::new(i64::try_from(source(&counts)).unwrap_or(i64::MAX));
            gauge.encode(to.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
        for (name, help, n) in [
            ("mqtt_wills", "Wills published", counts.wills),
            (
                "mqtt_sessions_evicted",
                "Offline sessions that were ended to make room for new ones",
                counts.sessions_evicted,
            ),
        ] {
            ConstCounter::new(n).encode(to.encode_descriptor(name, help, None, MetricType::Counter)?)?;
        }
        let dropped = Family::<ReasonLabel, Counter>::default();
        for (reason, n) in [
            ("slow", counts.dropped.slow),
            ("full", counts.dropped.full),
            ("total", counts.dropped.total),
            ("expired", counts.dropped.expired),
            ("too-large", counts.dropped.too_large),
            ("not-allowed", counts.dropped.not_allowed),
            ("not-retained", counts.dropped.not_retained),
        ] {
            dropped.get_or_create(&ReasonLabel { reason }).inc_by(n);
        }
        let help = "Messages that were not delivered to a subscriber or not accepted, by reason";
        dropped.encode(to.encode_descriptor("mqtt_dropped", help, None, MetricType::Counter)?)
    }
}
