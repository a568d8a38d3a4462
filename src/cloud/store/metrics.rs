//! Defines the cloud's Prometheus metrics per lane and sink.

use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;

use super::lane_monitor::LaneMonitor;

/// Histogram bucket bounds for the duration of a commit, in seconds. They range from a fast SSD sync to a stalled disk.
const COMMIT_SECONDS: [f64; 10] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 10.0];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct LaneLabels {
    lane: String,
    sink: String,
}

impl From<(&str, &str)> for LaneLabels {
    fn from((lane, sink): (&str, &str)) -> Self {
        Self { lane: lane.to_owned(), sink: sink.to_owned() }
    }
}

tidegate_common::metrics! {
    /// Metrics of one lane in one sink. Clones share their values.
    pub struct LaneMetrics of LaneLabels in CloudMetrics {
        pub received: Counter = "cloud_received", "Messages received from the broker, including duplicates";
        pub stored: Counter = "cloud_stored", "Events committed to the sink";
        pub duplicates: Counter = "cloud_duplicates", "Messages removed as duplicates of an earlier message";
        /// Counts messages that were already stored when Pulsar redelivered them, which happens after a reconnect or a
        /// restart.
        pub redelivered: Counter = "cloud_redelivered", "Messages removed because the broker redelivered them";
        pub undecodable: Counter = "cloud_undecodable", "Messages skipped because they could not be decoded";
        pub erased: Counter = "cloud_erased", "Events not stored because an erasure covers them";
        pub forged: Counter = "cloud_forged", "Events not stored because they failed the check of their sender";
        /// Counts the Pulsar entries acknowledged after a commit. An entry is one message or one batch of messages.
        pub acknowledged: Counter = "cloud_acknowledged_entries", "Entries acknowledged to the broker";
        pub commit_seconds: Histogram = "cloud_commit_seconds", "Duration of a commit to the sink",
            Histogram::new(COMMIT_SECONDS);
        pub raw_bytes: Counter = "cloud_raw_bytes", "Bytes of NDJSON stored, before compression";
        pub compressed_bytes: Counter = "cloud_compressed_bytes", "Bytes written to the disk or the database";
        pub restarts: Counter = "cloud_consumer_restarts", "Consumer restarts after a failure";
        pub sink_failures: Counter = "cloud_sink_failures", "Failures to open or write to the sink";
        pub refused: Counter = "cloud_refused", "Events that the sink rejected and that are stored separately";
        pub missing: Gauge = "cloud_missing", "Events that have not arrived and were not reported as lost";
    }
}

/// Prometheus collector that reports, for each lane, whether this process is writing its events or is on standby.
#[derive(Debug)]
pub struct StoringCollector(pub Arc<[LaneMonitor]>);

impl Collector for StoringCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> Result<(), std::fmt::Error> {
        let storing = Family::<LaneLabels, Gauge>::default();
        for lane in self.0.iter().map(LaneMonitor::status) {
            // A standby process counts as ready, but does not prove that the lane is stored: the owner may be
            // disconnected too.
            let is_storing = lane.ready && !lane.standby;
            storing.get_or_create(&LaneLabels { lane: lane.lane, sink: lane.sink }).set(i64::from(is_storing));
        }
        let help = "1 while this process consumes and stores the lane";
        storing.encode(to.encode_descriptor("cloud_storing", help, None, MetricType::Gauge)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::clock::Clock;

    #[test]
    fn cloud_storing_metric_is_one_only_while_connected_and_not_on_standby() {
        let board = LaneMonitor::new("alarms", "files", Clock::set_to(0).0);
        let metrics = Metrics::default();
        metrics.register(|r| r.register_collector(Box::new(StoringCollector([board.clone()].into()))));
        let shows = |value: u8| {
            let line = format!("tidegate_cloud_storing{{lane=\"alarms\",sink=\"files\"}} {value}\n");
            metrics.text().unwrap().contains(&line)
        };
        assert!(shows(0), "the broker was not reached yet");
        board.set_partitions(1);
        board.set_connected(0, true);
        assert!(shows(1));
        board.set_standby(true);
        assert!(shows(0));
    }
}
