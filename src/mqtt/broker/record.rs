//! The journal records of the broker. Replaying them in order restores its persistent state. `[pure]`

use std::sync::Arc;

use bytes::Bytes;

use crate::packet::{FilterOptions, PacketId, Properties, QoS};

/// A permanent session ID. A later session of the same client gets a different one.
pub type SessionId = u64;

/// The ID of a queued or retained message. IDs increase over time.
pub type MessageId = u64;

/// A timestamp in milliseconds on the broker's own clock, which never goes backward, even across restarts.
///
/// The caller starts at the later of the wall clock and the last recorded time, and advances with the monotonic clock.
/// A gateway that boots in 1970 therefore expires nothing early.
pub type Millis = u64;

/// An application message as the broker stores it: queued, retained, or as a will.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppMessage {
    pub topic: Arc<str>,
    pub qos: QoS,
    pub retain: bool,
    pub payload: Bytes,
    /// The published properties, without topic alias and subscription identifiers.
    pub properties: Option<Box<Properties>>,
    /// The time of arrival plus the message expiry interval, if there is one.
    pub expires_at: Option<Millis>,
    /// The name of the publisher, set only if its permissions must be checked again on delivery.
    ///
    /// See [`Broker::publisher`](super::Broker).
    pub publisher: Option<Arc<str>>,
}

impl AppMessage {
    /// Creates a message without properties, expiry or publisher.
    pub fn new(topic: Arc<str>, qos: QoS, retain: bool, payload: Bytes) -> Self {
        Self { topic, qos, retain, payload, properties: None, expires_at: None, publisher: None }
    }
}

/// Returns the device name from a topic of the form `devices/{device}/…`.
pub fn device_of(topic: &str) -> Option<&str> {
    topic.strip_prefix("devices/")?.split('/').next().filter(|device| !device.is_empty())
}

/// Hashes a message, to tell a retransmission from a new message that reuses the packet ID after the client lost its
/// state.
///
/// CRC32 is enough, since a client gains nothing from a collision with its own message. Never returns 0, which means
/// unknown.
pub fn digest(topic: &str, payload: &[u8]) -> u64 {
    let mut of_topic = crc32fast::Hasher::new();
    of_topic.update(topic.as_bytes());
    of_topic.update(&(payload.len() as u64).to_le_bytes());
    let digest = u64::from(crc32fast::hash(payload)) << 32 | u64::from(of_topic.finalize());
    digest.max(1)
}

/// A journal entry for one change to the broker's persistent state. Replies wait for the disk, so a power failure loses
/// only unacknowledged changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BrokerRecord {
    /// A full snapshot of a session that replaces its earlier records. Written for new sessions and during compaction.
    Session(Box<SessionState>),
    /// The session ended, and all its state is discarded.
    SessionEnded {
        session: SessionId,
    },
    /// The client connected or disconnected. The session ends at `expires_at`, which is `None` if it is connected or
    /// never expires.
    SessionExpiry {
        session: SessionId,
        expires_at: Option<Millis>,
        /// Session expiry interval in seconds, counted from a disconnect or crash. `u32::MAX` means never.
        expiry_s: u32,
    },
    Subscribed {
        session: SessionId,
        options: FilterOptions,
        subscription_id: Option<u32>,
    },
    Unsubscribed {
        session: SessionId,
        filter: String,
    },
    /// An incoming QoS 2 message has been given a deduplication ID and is about to be stored in the outbox.
    ///
    /// A retransmission after a crash gets the same event ID, so the outbox deduplicates it. This record must be on
    /// disk before the outbox append, or a power failure would give the message a new ID.
    Intent {
        session: SessionId,
        packet_id: PacketId,
        event_number: u64,
        /// Hash of the message, from [`digest`].
        digest: u64,
    },
    /// An incoming QoS 2 message was stored after its connection closed. If the client retransmits it, it is delivered
    /// and acknowledged but not stored again.
    Stored {
        session: SessionId,
        packet_id: PacketId,
    },
    /// An incoming QoS 2 message was stored and delivered, and now awaits PUBREL. A retransmission is acknowledged but
    /// not delivered again.
    Received {
        session: SessionId,
        packet_id: PacketId,
    },
    /// A QoS 2 packet ID is free again, after PUBREL or a rejection.
    Released {
        session: SessionId,
        packet_id: PacketId,
    },
    /// A message was queued for these sessions.
    ///
    /// Queues are ordered by message ID, and an entry with the same ID is replaced. A session that also matches through
    /// a shared subscription is listed more than once, each time with a different ID (MQTT 5.0 §4.8.2).
    Queued {
        id: MessageId,
        message: Arc<AppMessage>,
        to: Vec<QueuedDelivery>,
        /// The publisher's session and packet ID, for a QoS 2 message. Including them makes receiving and queuing one
        /// atomic journal write.
        ///
        /// This makes the record a `Received` record too. With two records, a power failure could lose or duplicate the
        /// message.
        received: Option<(SessionId, PacketId)>,
        /// The original session and message ID, if the message was reassigned within a shared subscription.
        ///
        /// Recorded here to make the move atomic.
        moved: Option<(SessionId, MessageId)>,
    },
    /// Marks a session's outgoing messages up to ID `through` as sent, so that they are resent with the DUP flag after
    /// a restart.
    ///
    /// This record must be on disk before a QoS 2 message is first sent: a sent message is bound to its session, while
    /// an unsent one may still expire or be reassigned. For QoS 1 it is written when the connection ends.
    OutgoingSent {
        session: SessionId,
        through: MessageId,
    },
    /// PUBREC arrived for an outgoing QoS 2 message, so only PUBREL is sent from now on.
    OutgoingReceived {
        session: SessionId,
        id: MessageId,
    },
    /// An outgoing message left the queue because it was acknowledged, expired or dropped.
    OutgoingDone {
        session: SessionId,
        id: MessageId,
    },
    /// Sets the retained message of a topic, or deletes it if `message` is `None`.
    Retained {
        topic: Arc<str>,
        message: Option<Arc<AppMessage>>,
    },
    /// Sets or clears the will of a persistent session, or a delayed will, so that it is published even after a crash.
    Will {
        session: SessionId,
        will: Option<(Arc<AppMessage>, u32)>,
        due_at: Option<Millis>,
    },
    /// A timestamp, written periodically so that the broker's clock does not go backward after a restart.
    Time(Millis),
}

/// One session's delivery state for a queued message, as stored in the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuedDelivery {
    pub session: SessionId,
    /// The QoS of the delivery, either 1 or 2.
    pub qos: QoS,
    /// The RETAIN flag to send to this subscriber.
    pub retain: bool,
    /// The packet ID of a QoS 2 delivery. It is fixed when the message is queued, because it must not change after a
    /// crash.
    pub packet_id: Option<PacketId>,
    pub subscription_ids: Vec<u32>,
    /// Whether the client has replied with PUBREC.
    pub received: bool,
    /// Whether the message may already have been sent.
    pub sent: bool,
    /// The full filter of the shared subscription that matched, if any.
    pub share: Option<Arc<str>>,
    /// ID of the second copy of a message that matches both an ordinary and a shared subscription of one session.
    ///
    /// See [`BrokerRecord::Queued`].
    pub id: Option<MessageId>,
}

/// An incoming QoS 2 message that has an event ID but has not been acknowledged yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Intent {
    pub packet_id: PacketId,
    pub event_number: u64,
    /// Hash of the message, from [`digest`].
    pub digest: u64,
    /// Whether the outbox has the message. See [`BrokerRecord::Stored`].
    pub stored: bool,
}

/// A snapshot of a session's persistent state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionState {
    pub session: SessionId,
    pub client_id: String,
    /// Name of the session's identity, empty if anonymous.
    pub owner: String,
    /// When the session expires, or `None` if it is connected or never expires.
    pub expires_at: Option<Millis>,
    /// The last granted session expiry interval in seconds, counted from the disconnect. `u32::MAX` means never.
    pub expiry_s: u32,
    pub subscriptions: Vec<(FilterOptions, Option<u32>)>,
    pub intents: Vec<Intent>,
    /// Packet ID and [`digest`] of each incoming QoS 2 message that awaits PUBREL.
    pub received: Vec<(PacketId, u64)>,
    /// Outgoing messages, ordered by message ID.
    pub queue: Vec<(MessageId, Arc<AppMessage>, QueuedDelivery)>,
    /// Whether the session's queue was too long for this record and continues in subsequent `Queued` records.
    ///
    /// If so, replay keeps the later entries that it already has.
    pub queue_continues: bool,
    pub will: Option<(Arc<AppMessage>, u32, Option<Millis>)>,
}
