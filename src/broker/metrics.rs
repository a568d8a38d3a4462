//! Shows how much of its connections and disk space the broker uses.

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType;

use crate::broker::Broker;
use crate::listener::PortUsage;

pub struct BrokerCollector {
    pub broker: Arc<Broker>,
    pub ports: Vec<PortUsage>,
}

impl fmt::Debug for BrokerCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrokerCollector").finish_non_exhaustive()
    }
}

impl Collector for BrokerCollector {
    fn encode(&self, mut to: DescriptorEncoder<'_>) -> fmt::Result {
        let mut of_ports = |name, help, value: fn(&PortUsage) -> usize| {
            let mut family = to.encode_descriptor(name, help, None, MetricType::Gauge)?;
            let encode =
                |port: &PortUsage| family.encode_family(&[("port", port.key)])?.encode_gauge(&(value(port) as u64));
            self.ports.iter().try_for_each(encode)
        };
        // A listener holds the slot for its next client.
        of_ports("broker_connections", "Open connections to the embedded broker", |port| {
            (port.capacity.shared + port.capacity.reserved).saturating_sub(port.limit.free() + 1)
        })?;
        of_ports("broker_gateways_max", "Connections above which gateways are refused", |port| port.capacity.shared)?;
        let space = &self.broker.store.space;
        let gauges = [
            ("broker_topics", "Topics and partitions of the embedded broker", self.broker.topics("").len() as u64),
            ("broker_disk_used_bytes", "Size of the embedded broker's messages", space.used()),
            ("broker_disk_available_bytes", "Room for further unacknowledged messages", space.available()),
        ];
        for (name, help, value) in gauges {
            to.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)?;
        }
        Ok(())
    }
}
