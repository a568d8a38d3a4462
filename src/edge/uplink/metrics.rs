//! Prometheus metrics of the uplink, per lane.

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};

use tidegate_common::observe::status::Links;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct LaneLabels {
    lane: String,
}

impl From<&str> for LaneLabels {
    fn from(lane: &str) -> Self {
        Self { lane: lane.to_owned() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct LaneErrorLabels {
    lane: String,
    class: &'static str,
}

tidegate_common::metrics! {
    pub struct LaneMetrics of LaneLabels in UplinkMetrics {
        /// Wire bytes of the sent batches, including Pulsar's frame headers.
        pub sent_bytes: Counter = "uplink_sent_bytes", "Bytes sent to the broker";
        pub confirmed: Counter = "uplink_confirmed_events", "Events that the broker confirmed as stored";
        pub resumed: Counter = "uplink_resumed_events",
            "Events resent although the broker may already have stored them";
        pub duplicates: Counter = "uplink_duplicate_events",
            "Resent events that the broker recognized as duplicates and dropped";
        pub connects: Counter = "uplink_connects", "Successful connections to the broker";
        pub duplicate_identity: Gauge = "uplink_duplicate_identity",
            "1 for five minutes after another gateway was found to deliver under the same identity";
        /// Histogram with buckets from 0.5 ms (a local broker) to 16 s (a slow link).
        pub latency: Histogram = "uplink_receipt_seconds", "Time from sending to the broker's confirmation",
            Histogram::new(exponential_buckets(0.0005, 2.0, 16));
    } shared {
        errors: Family<LaneErrorLabels, Counter> = "uplink_errors",
            "Failed or lost connections to the broker, by error class";
        pub token_end: Gauge = "uplink_token_expiry_timestamp_seconds",
            "Expiry of the broker token in seconds since the Unix epoch, or 0 if it has none";
    }
}

/// Exports the traffic of the whole link.
#[derive(Debug)]
pub struct TrafficMetrics(pub Links);

impl Collector for TrafficMetrics {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> std::fmt::Result {
        let traffic = self.0.traffic(None);
        let help = "IP bytes of lanes, control link and model downloads, in both directions";
        let total = to.encode_descriptor("uplink_wire_bytes", help, None, MetricType::Counter)?;
        ConstCounter::new(traffic.wire_bytes).encode(total)
    }
}

/// Counts the events of a lane that Pulsar has confirmed with a receipt since the process started.
///
/// Excludes events that Pulsar reported as already stored at connect time, and those that it dropped as duplicates.
#[derive(Clone, Debug)]
pub struct AckCounters {
    confirmed: Counter,
    duplicates: Counter,
}

impl AckCounters {
    pub fn events(&self) -> u64 {
        self.confirmed.get().saturating_sub(self.duplicates.get())
    }
}

impl LaneMetrics {
    pub fn acknowledged(&self) -> AckCounters {
        AckCounters { confirmed: self.confirmed.clone(), duplicates: self.duplicates.clone() }
    }

    pub fn error(&self, class: &'static str) {
        self.errors.get_or_create(&LaneErrorLabels { lane: self.label.lane.clone(), class }).inc();
    }
}
