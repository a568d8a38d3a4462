//! Prometheus metrics for device commands.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use super::command::Status;
use super::core::Counts;
use tidegate_common::observe::metrics::family;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct StatusLabels {
    status: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct TransportLabels {
    via: &'static str,
}

/// The transport over which a command or configuration was delivered to a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Stream,
    Poll,
    Mqtt,
}

impl Transport {
    const ALL: [Self; 3] = [Self::Stream, Self::Poll, Self::Mqtt];

    fn label(self) -> TransportLabels {
        let via = match self {
            Self::Stream => "stream",
            Self::Poll => "poll",
            Self::Mqtt => "mqtt",
        };
        TransportLabels { via }
    }
}

tidegate_common::metrics! {
    pub struct CommandMetrics {
        waiting: Gauge = "commands_waiting", "Commands waiting for the device's answer";
        unreported: Gauge = "commands_unreported", "Finished commands whose result event is not in the outbox yet";
        configs: Gauge = "commands_configs", "Devices with a configuration";
        bytes: Gauge = "commands_used_bytes", "Bytes currently counted against commands.max_bytes";
        added: Counter = "commands_added", "Commands accepted, excluding duplicates";
        delivered: Family<TransportLabels, Counter> = "commands_delivered",
            "Command deliveries to devices, including redeliveries",
            family(Transport::ALL.map(Transport::label));
        ended: Family<StatusLabels, Counter> = "commands_ended", "Finished commands, by status",
            family(Status::ALL.map(|status| StatusLabels { status: status.text() }));
    }
}

impl CommandMetrics {
    pub(super) fn export(&self, counts: &Counts) {
        let number = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        self.waiting.set(number(counts.waiting));
        self.unreported.set(number(counts.unreported));
        self.configs.set(number(counts.configs));
        self.bytes.set(i64::try_from(counts.bytes).unwrap_or(i64::MAX));
    }

    pub(super) fn added(&self) {
        self.added.inc();
    }

    pub(super) fn ended(&self, status: Status) {
        self.ended.get_or_create(&StatusLabels { status: status.text() }).inc();
    }

    pub fn delivered(&self, via: Transport) {
        self.delivered.get_or_create(&via.label()).inc();
    }
}
