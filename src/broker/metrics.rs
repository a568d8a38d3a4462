//! Shows how much of its disk space the broker uses.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use crate::broker::Broker;

pub struct BrokerCollector {
    pub broker: Arc<Broker>,
}

impl fmt::Debug for BrokerCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrokerCollector").finish_non_exhaustive()
    }
}

impl Collector for BrokerCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        let space = &self.broker.store.space;
        let gauges = [
            ("broker_disk_used_bytes", "Size of the embedded broker's messages", space.used()),
            ("broker_disk_available_bytes", "Room for further unacknowledged messages", space.available()),
        ];
        for (name, help, value) in gauges {
            to.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)?;
        }
        Ok(())
    }
}
