//! Prometheus metrics of the MQTT server.

use std::sync::Arc;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use strum::VariantArray as _;

use super::event_forwarder::ForwardErrorKind;
use super::sys_topics::SysCounters;
use super::transport::TransportKind;
use crate::gauge_guard::GaugeGuard;
use crate::losses::{self, LossKind};
use tidegate_common::observe::metrics::Metrics;
use tidegate_mqtt::broker::Counts;
use tidegate_mqtt::packet::{Packet, QoS};

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct KindLabel {
    kind: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct TypeLabel {
    r#type: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct OutcomeLabel {
    qos: u8,
    fate: &'static str,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ReasonLabel {
    reason: &'static str,
}

/// Packet type names, indexed by type number (MQTT 5.0 §2.1.2).
const TYPES: [&str; 16] = [
    "reserved",
    "connect",
    "connack",
    "publish",
    "puback",
    "pubrec",
    "pubrel",
    "pubcomp",
    "subscribe",
    "suback",
    "unsubscribe",
    "unsuback",
    "pingreq",
    "pingresp",
    "disconnect",
    "auth",
];

/// Values of the `fate` label, in the order of the [`MessageOutcome`] variants.
const OUTCOMES: [&str; 5] = ["upstream", "local", "refused", "lost", "held"];

/// Histogram buckets in seconds, from a commit on a fast disk up to a stalled disk.
const ACK_BUCKETS_S: [f64; 13] = [0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0, 30.0];

/// The outcome of a message that a client published, as counted in the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageOutcome {
    /// Stored in the outbox for delivery to Pulsar.
    Forwarded,
    /// Delivered to local subscribers only.
    Local,
    /// Not stored in the outbox, for the given reason.
    Rejected(ForwardErrorKind),
    /// Acknowledged but not stored: the message can never be accepted, and MQTT 3.1.1 has no negative acknowledgment.
    Lost(ForwardErrorKind),
    /// Refused for the given reason, and held on disk until it is allowed.
    Held(ForwardErrorKind),
}

impl MessageOutcome {
    /// Returns whether the message is not stored, and either is not sent again or would be rejected again.
    fn is_discarded(self, qos: QoS) -> bool {
        use ForwardErrorKind::{Invalid, Subject, TooLarge, Topic};
        match self {
            Self::Forwarded | Self::Local | Self::Held(_) => false,
            Self::Lost(_) | Self::Rejected(Invalid | TooLarge | Subject | Topic) => true,
            Self::Rejected(_) => qos == QoS::AtMostOnce,
        }
    }
}

/// Metrics of the MQTT server, shared by all clones. Labeled metrics on the hot path are resolved once at startup.
#[derive(Clone)]
pub struct MqttMetrics(Arc<Inner>);

struct Inner {
    connections: [Counter; 4],
    open: [Gauge; 4],
    packets_in: [Counter; 16],
    packets_out: [Counter; 16],
    outcomes: [[Counter; OUTCOMES.len()]; 3],
    refused: [Counter; ForwardErrorKind::VARIANTS.len()],
    /// Only for `$SYS`.
    bytes_out: Counter,
    registered: RegisteredMetrics,
}

tidegate_common::metrics! {
    struct RegisteredMetrics {
        bytes_in: Counter = "mqtt_received_bytes", "Bytes received from clients, excluding TLS and WebSocket overhead";
        connects_refused: Counter = "mqtt_connects_refused", "Connections that closed before a session was established";
        ack_seconds: Histogram = "mqtt_ack_seconds", "Time from receiving a QoS 1 or 2 PUBLISH to its PUBACK or PUBREC",
            Histogram::new(ACK_BUCKETS_S);
        memory: Gauge = "mqtt_memory_bytes",
            "Memory reserved for large packets and for messages waiting to be written to disk";
        connections: Family<KindLabel, Counter> = "mqtt_connections", "Accepted connections by transport";
        open: Family<KindLabel, Gauge> = "mqtt_connections_open", "Currently open connections";
        packets_in: Family<TypeLabel, Counter> = "mqtt_packets_received", "Packets from clients";
        packets_out: Family<TypeLabel, Counter> = "mqtt_packets_sent", "Packets to clients";
        messages: Family<OutcomeLabel, Counter> = "mqtt_messages", "Messages from clients by QoS and outcome";
        discarded: Counter = "mqtt_discarded", "Messages that were not stored, and that no retry will bring";
        refused: Family<ReasonLabel, Counter> = "mqtt_refused",
            "Messages that were not stored in the outbox, by reason";
    }
}

fn each<L, C, const N: usize>(family: &Family<L, C>, label: impl Fn(usize) -> L) -> [C; N]
where
    L: Clone + std::hash::Hash + Eq,
    C: Clone + Default,
{
    std::array::from_fn(|i| family.get_or_create(&label(i)).clone())
}

impl MqttMetrics {
    pub fn new(metrics: &Metrics) -> Self {
        let registered = RegisteredMetrics::new(metrics);
        let kind = |i: usize| KindLabel { kind: TransportKind::VARIANTS[i].name() };
        let packet_type = |i: usize| TypeLabel { r#type: TYPES[i] };
        Self(Arc::new(Inner {
            connections: each(&registered.connections, kind),
            open: each(&registered.open, kind),
            packets_in: each(&registered.packets_in, packet_type),
            packets_out: each(&registered.packets_out, packet_type),
            outcomes: [0, 1, 2].map(|qos| each(&registered.messages, |i| OutcomeLabel { qos, fate: OUTCOMES[i] })),
            refused: each(&registered.refused, |i| ReasonLabel { reason: ForwardErrorKind::VARIANTS[i].name() }),
            bytes_out: Counter::default(),
            registered,
        }))
    }

    /// Counts an accepted connection and increments the gauge of open connections. Dropping the returned guard
    /// decrements the gauge.
    pub fn open(&self, kind: TransportKind) -> GaugeGuard {
        self.0.connections[kind as usize].inc();
        GaugeGuard::new(&self.0.open[kind as usize])
    }

    pub fn packet_in(&self, packet: &Packet) {
        self.0.packets_in[number(packet)].inc();
    }

    /// Counts packets that have been written to the socket.
    pub fn packets_out(&self, tally: &PacketCounts) {
        for (counter, &n) in self.0.packets_out.iter().zip(&tally.0).filter(|(_, n)| **n > 0) {
            counter.inc_by(n.into());
        }
    }

    pub fn count_outcome(&self, qos: QoS, outcome: MessageOutcome, n: u64) {
        let at = match outcome {
            MessageOutcome::Forwarded => 0,
            MessageOutcome::Local => 1,
            MessageOutcome::Rejected(why) | MessageOutcome::Lost(why) => {
                self.0.refused[why as usize].inc_by(n);
                if matches!(outcome, MessageOutcome::Rejected(_)) { 2 } else { 3 }
            }
            MessageOutcome::Held(why) => {
                self.0.refused[why as usize].inc_by(n);
                losses::record(LossKind::MqttHeld, "", n);
                4
            }
        };
        self.0.outcomes[qos as usize][at].inc_by(n);
        if outcome.is_discarded(qos) {
            self.count_discarded(n);
        }
    }

    /// Like [`Self::count_outcome`], for a will. Nobody sends a rejected one again.
    pub fn count_will(&self, qos: QoS, outcome: MessageOutcome) {
        self.count_outcome(qos, outcome, 1);
        if matches!(outcome, MessageOutcome::Rejected(_)) && !outcome.is_discarded(qos) {
            self.count_discarded(1);
        }
    }

    pub fn count_discarded(&self, n: u64) {
        self.0.registered.discarded.inc_by(n);
        losses::record(LossKind::MqttDiscarded, "", n);
    }

    pub fn bytes_in(&self, n: usize) {
        self.0.registered.bytes_in.inc_by(n as u64);
    }

    pub fn bytes_out(&self, n: usize) {
        self.0.bytes_out.inc_by(n as u64);
    }

    /// Counts a connection that closed before a session was established.
    pub fn connect_refused(&self) {
        self.0.registered.connects_refused.inc();
    }

    /// Records the time from a PUBLISH to its acknowledgment.
    pub fn ack_seconds(&self, seconds: f64) {
        self.0.registered.ack_seconds.observe(seconds);
    }

    /// Returns the gauge to which the memory budgets report their usage.
    pub fn memory(&self) -> Gauge {
        self.0.registered.memory.clone()
    }

    /// Returns the totals that are published under `$SYS`.
    pub fn sys_counters(&self, broker: Counts) -> SysCounters {
        let sum = |counters: &[Counter]| counters.iter().map(Counter::get).sum();
        SysCounters {
            broker,
            messages_received: sum(&self.0.packets_in),
            messages_sent: sum(&self.0.packets_out),
            bytes_received: self.0.registered.bytes_in.get(),
            bytes_sent: self.0.bytes_out.get(),
            sockets: sum(&self.0.connections),
            connects: self.0.packets_in[1].get(),
        }
    }
}

/// Number of packets of each type, indexed by type number.
#[derive(Clone, Debug, Default)]
pub struct PacketCounts([u32; 16]);

impl PacketCounts {
    pub fn add(&mut self, packet: &Packet) {
        self.0[number(packet)] += 1;
    }
}

fn number(packet: &Packet) -> usize {
    match packet {
        Packet::Connect(_) => 1,
        Packet::Connack(_) => 2,
        Packet::Publish(_) | Packet::Oversized(..) => 3,
        Packet::Puback(_) => 4,
        Packet::Pubrec(_) => 5,
        Packet::Pubrel(_) => 6,
        Packet::Pubcomp(_) => 7,
        Packet::Subscribe(_) => 8,
        Packet::Suback(_) => 9,
        Packet::Unsubscribe(_) => 10,
        Packet::Unsuback(_) => 11,
        Packet::Pingreq => 12,
        Packet::Pingresp => 13,
        Packet::Disconnect(_) => 14,
        Packet::Auth(_) => 15,
    }
}
