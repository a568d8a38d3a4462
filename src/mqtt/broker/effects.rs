//! What the caller must do after a call into the broker. `[pure]`

use std::sync::Arc;

use bytes::Bytes;

use super::record::{AppMessage, BrokerRecord, SessionId};
use super::{ConnectionId, LimitKind};
use crate::packet::{Packet, PacketId, QoS, ReasonCode};

/// The I/O that the caller must perform after a call into the broker, such as writing journal records, sending packets
/// and closing connections.
///
/// In order: append `records` to the journal, send `replies` once the records are durable (immediately if there are
/// none), then `wake`, `kick` and `close`.
///
/// The caller must append records in the order the broker produced them, across all connections. It must also send each
/// connection's replies in order, even if a later reply has no records to wait for.
#[derive(Debug, Default)]
pub struct BrokerEffects {
    /// Journal records that must be durable before the replies are sent.
    pub records: Vec<BrokerRecord>,
    /// Journal records that need not be on disk before the replies are sent.
    ///
    /// They are appended after `records`. If the journal is full, only session ends are appended, and compaction
    /// rewrites the rest.
    pub background_records: Vec<BrokerRecord>,
    /// Packets to send on this connection, in order.
    pub replies: Vec<Packet>,
    /// Connections that now have packets to fetch with [`Broker::next_packets`](super::Broker::next_packets).
    pub wake: Vec<ConnectionId>,
    /// Other connections to close, each with the reason code for an MQTT 5.0 DISCONNECT.
    pub kick: Vec<(ConnectionId, ReasonCode)>,
    /// Will messages published during this call. The caller forwards them to Pulsar like any other message whose topic
    /// is configured for forwarding.
    pub published: Vec<LastWill>,
    /// Actions that this connection was denied, for the audit log.
    pub denied: Vec<DeniedOperation>,
    /// Messages of this connection that were refused because of their topic, for the log and the metrics.
    pub refused: Vec<RefusedPublish>,
    /// Wills that were suppressed because their owner lost permission.
    pub withheld: Vec<WithheldWill>,
    /// Conditions to log for the operator.
    pub notices: Vec<Notice>,
    /// Devices' configurations that this client has acknowledged, or that were sent to it with QoS 0.
    pub received_configs: Vec<Arc<AppMessage>>,
    /// Size in bytes of the next outgoing message, if it was too large for the limit passed to
    /// [`Broker::next_packets`](super::Broker::next_packets).
    pub needed_bytes: Option<usize>,
    /// Whether the caller must poll this connection again after a delay, because its output is paused until the queues
    /// shrink.
    pub poll_later: bool,
    /// Reason strings for negative acknowledgments, by packet ID.
    pub reason_strings: Vec<(PacketId, &'static str)>,
    /// Requests that this connection be closed after the replies, followed by a call to
    /// [`Broker::closed`](super::Broker::closed).
    ///
    /// MQTT 5.0 clients get a DISCONNECT with this reason. None is sent in 3.1.1, or after a failing CONNACK
    /// [MQTT-3.14.0-1].
    pub close: Option<(ReasonCode, &'static str)>,
}

/// A condition that the caller should log for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Notice {
    /// Messages were dropped from the largest client queue, because the memory limit shared by all queues was reached.
    Evicted {
        client_id: Arc<str>,
        /// Number of messages evicted since the last notice for this client.
        messages: u64,
    },
    /// A client's request was rejected because a limit was reached.
    Limited {
        what: LimitKind,
        /// The topic or filter of the request, or empty if it has none.
        name: String,
        client_id: Arc<str>,
    },
    /// The longest-offline session was deleted, because the session limit or the limit on overlapping subscriptions was
    /// reached.
    SessionEnded {
        client_id: Arc<str>,
        /// Name of the session's identity, empty if anonymous.
        owner: Arc<str>,
        /// Number of sessions evicted since the last such notice.
        sessions: u64,
    },
    /// A session expired while messages were queued for it.
    SessionExpired {
        client_id: Arc<str>,
        /// Number of queued messages that were dropped.
        messages: u64,
    },
    /// The memory limit shared by the message queues of all sessions is nearly reached.
    NearlyFull {
        /// Bytes of queued messages that currently count toward the limit.
        bytes: usize,
        /// The limit, `mqtt.max_total_bytes`.
        bytes_max: usize,
    },
}

/// A published will message and the client it belonged to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastWill {
    pub message: Arc<AppMessage>,
    pub client_id: Arc<str>,
    /// Name of the client's identity, empty if anonymous.
    pub owner: Arc<str>,
    /// Memory used by the message, in bytes.
    pub bytes: usize,
}

/// A will that was suppressed because its owner may no longer publish to the topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WithheldWill {
    /// Name of the client's identity, empty if anonymous.
    pub owner: Arc<str>,
    pub client_id: Arc<str>,
    pub topic: Arc<str>,
}

/// A message that was refused because of its topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedPublish {
    pub topic: Arc<str>,
    pub payload: Bytes,
    pub qos: QoS,
    /// The cause and the remedy, for the operator.
    pub why: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeniedOperation {
    /// The client may not publish to this topic.
    Publish(Arc<str>),
    /// The client may not publish to the topic of its will, so it cannot connect.
    Will(Arc<str>),
    /// The client may not subscribe to this filter, or keep an existing subscription to it.
    Subscribe(String),
    /// A subscription to this filter was rejected because a limit was reached.
    Limited(String),
}

/// The result of handling a PUBLISH, which tells the caller whether to store the message.
#[derive(Debug)]
pub enum PublishOutcome {
    /// A new message, which the caller must store in the outbox if its topic is configured for forwarding to Pulsar.
    ///
    /// For QoS 1 and 2, the caller then waits for the journal records and calls
    /// [`Broker::stored`](super::Broker::stored), even if the message stays local. Local subscribers already have QoS 0
    /// and 1 messages. They get QoS 2 messages in `stored`.
    New {
        /// The message, with its topic alias resolved.
        message: Arc<AppMessage>,
        /// The ID that prevents a QoS 2 message from being stored twice if it is retransmitted after a crash. Set only
        /// for persistent sessions.
        ///
        /// The intent record must be written (not synced) before the outbox append.
        name: Option<EventId>,
    },
    /// A message from an MQTT 3.1.1 client that was refused for good. No subscriber gets it.
    ///
    /// The client cannot be told, and takes the acknowledgment for a success. So the caller first holds or counts the
    /// message on disk, and then passes a permanent failure to [`Broker::stored`](super::Broker::stored).
    Refused {
        /// The payload of an oversized message is empty.
        message: Arc<AppMessage>,
        /// As in [`Self::New`].
        name: Option<EventId>,
        /// The reason code that MQTT 5.0 would have.
        reason: ReasonCode,
    },
    /// The caller has nothing to store, because the message was rejected or is a QoS 2 duplicate. The broker generates
    /// the acknowledgment itself.
    ///
    /// The reply is in the effects, or follows after earlier ones.
    Answered,
    /// A retransmission of a QoS 2 message that is still being stored. One reply covers both packets.
    Pending,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoreFailure {
    /// The reason code for MQTT 5.0 clients.
    pub reason: ReasonCode,
    /// Whether a retry cannot succeed, for example because the message is invalid, too large or not authorized.
    ///
    /// An MQTT 3.1.1 client gets an acknowledgment anyway, or it would resend the message endlessly and block its
    /// queue.
    pub is_permanent: bool,
    /// Whether an earlier transmission of this message might already be on disk. Set if the failure occurred before the
    /// duplicate check.
    pub may_be_stored: bool,
}

impl StoreFailure {
    pub fn permanent(reason: ReasonCode) -> Self {
        Self { reason, is_permanent: true, may_be_stored: false }
    }

    pub fn transient(reason: ReasonCode) -> Self {
        Self { reason, is_permanent: false, may_be_stored: false }
    }
}

/// An ID that is never reused, given to an incoming QoS 2 message so that a retransmission is not stored twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct EventId {
    pub session: SessionId,
    pub number: u64,
}
