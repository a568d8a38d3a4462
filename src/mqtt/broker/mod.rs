//! The MQTT broker as one state machine: sessions, subscriptions, retained messages, queues and wills. [pure]
//!
//! Each method takes an input and the current time, updates the state, and returns [`BrokerEffects`]. The caller
//! performs them: it writes records, replies once they are durable, and wakes or closes connections. No method blocks.

mod compact;
mod connect;
mod counts;
mod delivered_unstored;
mod end;
mod forms;
mod inbound;
mod outbound;
mod outgoing;
mod overruns;
mod packets;
mod publish;
mod queue_budget;
mod recent_ends;
pub mod record;
mod restore;
mod retained;
mod retained_delivery;
mod route;
mod session;
mod session_memory;
mod session_owners;
mod shared_subscriptions;
mod subscribe;
mod table;
mod will;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

pub use compact::CompactionCursor;
pub use counts::{Client, Counts};
use delivered_unstored::DeliveredUnstored;
pub use overruns::Overrun;
use overruns::Overruns;
use queue_budget::QueueBudget;
use recent_ends::RecentlyEndedSessions;
use record::{AppMessage, BrokerRecord, MessageId, Millis, SessionId};
use retained::{RetainedMessage, RetainedUsage};
use route::Target;
use session::{ClientSession, SubscriptionOptions};
pub use session_memory::{LimitKind, MemoryLimit};
use session_owners::SessionOwners;
use table::Slot;
use table::Table;

use super::packet::{Packet, PacketId, QoS, ReasonCode};
use super::topic::retained::Retained;
use super::topic::subscriptions::Subscriptions;

/// Maximum number of QoS 1 and 2 messages in flight to one client, even if its receive maximum is higher (MQTT 5.0
/// §4.9).
///
/// MQTT 3.1.1 clients cannot declare a limit. The window is small because it is resent after a disconnect and scanned
/// on every acknowledgment. At a round trip of 50 ms it still allows 2,000 messages per second per client.
pub const WINDOW_MAX: u16 = 100;

/// Maximum length of a client ID in bytes. IDs appear in records, logs and maps. MQTT 3.1.1 §3.1.3.1 requires at least
/// 23.
pub const CLIENT_ID_BYTES_MAX: usize = 256;

/// Maximum number of outgoing topic aliases per client. Kept small because they are searched linearly.
pub const ALIASES_OUT_MAX: u16 = 32;

/// Maximum length in bytes of a topic that has an alias (in either direction) or a retained message.
///
/// Such a topic stays in memory without being counted as part of a message. Forwarded events have the same limit
/// (`event::topic`).
pub const KEPT_TOPIC_BYTES_MAX: usize = 1 << 10;

/// Maximum total size of a will in bytes, equal to the largest will payload in MQTT 3.1.1.
pub const WILL_BYTES_MAX: usize = 64 << 10;

/// Maximum number of a session's QoS 2 messages that await PUBREL, as a multiple of the receive maximum.
///
/// A client that releases its messages stays within the receive maximum. A client that loses its state never releases
/// them, so they remain until the session ends.
pub const UNRELEASED_FACTOR: usize = 10;

/// Longest downtime that is considered plausible after a restart. A longer one suggests a wrong clock, so it does not
/// expire sessions.
///
/// A clock with a dead battery can show any year, which would end all sessions and drop their queues. If the downtime
/// was real, sessions merely last longer. Messages still expire, because late delivery is worse than loss
/// [MQTT-3.3.2-5].
pub const PLAUSIBLE_DOWNTIME_MAX_MS: Millis = 31 * 86_400_000;

/// Minimum interval between repeated log messages of the same kind, in milliseconds.
///
/// It applies separately to each limit, to each client's queue, to session evictions, and to expired sessions.
const NOTICE_INTERVAL_MS: Millis = 60_000;

/// Identifies one client connection. IDs are never reused within a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// The topics that a client's identity may publish and subscribe to.
pub trait TopicPermissions: Send + Sync + std::fmt::Debug {
    fn may_publish(&self, topic: &str) -> bool;
    /// Returns `true` if the client may receive every topic that `filter` can match.
    ///
    /// `filter` has no `$share/group/` prefix. Topics in [`Limits::deny_subscribe`] are ignored, because the broker
    /// never delivers them.
    fn may_subscribe(&self, filter: &str) -> bool;
    /// Returns `true` if the client may join the shared subscription `$share/group/filter`.
    fn may_join(&self, _group: &str, filter: &str) -> bool {
        self.may_subscribe(filter)
    }
    /// Returns `true` if the client may receive the topics of `filter`, as a member of `group` if there is one.
    fn may_receive(&self, group: Option<&str>, filter: &str) -> bool {
        group.map_or_else(|| self.may_subscribe(filter), |group| self.may_join(group, filter))
    }
    /// Returns `false` once the client's credential has been changed, disabled or removed, or has expired.
    fn is_current(&self) -> bool {
        true
    }
}

/// Looks up the current permissions of an identity by name, for wills and messages that take effect after their client
/// is gone.
pub trait Authority: Send + Sync + std::fmt::Debug {
    /// Returns `true` if `owner` may publish to `topic`. An empty owner is anonymous.
    fn may_publish(&self, owner: &str, topic: &str) -> bool;
    /// Returns `true` if a stored message that `owner` published on `topic` may still be delivered, since permissions
    /// may have changed in the meantime.
    fn is_still_valid(&self, owner: &str, topic: &str) -> bool;
    /// Returns `true` if `owner` would be denied a connection now.
    fn is_blocked(&self, owner: &str) -> bool;
    /// Returns `true` if `owner` may still be a member of the shared subscription `$share/group/filter`.
    fn may_join(&self, owner: &str, _group: &str, _filter: &str) -> bool {
        !self.is_blocked(owner)
    }
    /// Returns `true` if `topic` carries commands or configuration for devices, which only operators may publish.
    fn is_operator_topic(&self, topic: &str) -> bool;
}

/// The authenticated identity of a connection, with its permissions.
#[derive(Clone, Debug)]
pub struct ClientIdentity {
    /// Name of the identity, empty if anonymous. Client IDs and sessions are scoped per identity.
    pub owner: Arc<str>,
    pub rules: Arc<dyn TopicPermissions>,
}

/// The broker's limits, mostly from the `[mqtt]` configuration section.
#[derive(Clone, Debug)]
pub struct Limits {
    pub receive_max: u16,
    pub max_packet: u32,
    pub topic_alias_max: u16,
    pub keep_alive_max_s: u16,
    pub session_expiry_max_s: u32,
    pub max_sessions: usize,
    /// Maximum number of subscriptions under one credential that may match the same message, which bounds fan-out. For
    /// anonymous clients it applies per session.
    pub max_matches: usize,
    pub max_queued: usize,
    pub max_queued_bytes: usize,
    pub max_total_bytes: usize,
    /// Bytes that each connected session may queue without counting against `max_total_bytes`.
    pub guaranteed_bytes: usize,
    /// Memory limit for session state other than queued messages.
    pub session_memory: MemoryLimit,
    pub max_retained: usize,
    pub max_retained_bytes: usize,
    /// Topic patterns that are never delivered to any subscriber (`EdgeConfig::hidden_topics`).
    pub deny_subscribe: Arc<[String]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The message comes from a local client. That client's subscriptions with the No Local option are skipped.
    Client(u32),
    /// The message comes from the gateway itself, for example an event received over HTTP.
    Gateway,
    /// The message comes from another broker. Clients that are bridges are skipped, to prevent a loop.
    Bridge,
}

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
    /// Connections that now have packets to fetch with [`Broker::next_packets`].
    pub wake: Vec<ConnectionId>,
    /// Other connections to close, each with the reason code for an MQTT 5.0 DISCONNECT.
    pub kick: Vec<(ConnectionId, ReasonCode)>,
    /// Will messages published during this call. The caller forwards them to Pulsar like any other message whose topic
    /// is configured for forwarding.
    pub published: Vec<LastWill>,
    /// Actions that this connection was denied, for the audit log.
    pub denied: Vec<DeniedOperation>,
    /// Messages of this connection that were dropped because of their topic, for the log and the metrics.
    pub refused: Vec<RefusedPublish>,
    /// Wills that were suppressed because their owner lost permission.
    pub withheld: Vec<WithheldWill>,
    /// Conditions to log for the operator.
    pub notices: Vec<Notice>,
    /// Size in bytes of the next outgoing message, if it was too large for the limit passed to
    /// [`Broker::next_packets`].
    pub needed_bytes: Option<usize>,
    /// Whether the caller must poll this connection again after a delay, because its output is paused until the queues
    /// shrink.
    pub poll_later: bool,
    /// Reason strings for negative acknowledgments, by packet ID.
    pub reason_strings: Vec<(PacketId, &'static str)>,
    /// Requests that this connection be closed after the replies, followed by a call to [`Broker::closed`].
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

/// A message that was dropped because of its topic. An MQTT 3.1.1 client gets a normal acknowledgment for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedPublish {
    pub topic: Arc<str>,
    pub qos: QoS,
    /// The cause and the remedy, for the operator.
    pub why: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeniedOperation {
    /// The client may not publish to this topic, directly or as a will.
    Publish(Arc<str>),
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
    /// For QoS 1 and 2, the caller then waits for the journal records and calls [`Broker::stored`], even if the message
    /// stays local. Local subscribers already have QoS 0 and 1 messages. They get QoS 2 messages in `stored`.
    New {
        /// The message, with its topic alias resolved.
        message: Arc<AppMessage>,
        /// The ID that prevents a QoS 2 message from being stored twice if it is retransmitted after a crash. Set only
        /// for persistent sessions.
        ///
        /// The intent record must be written (not synced) before the outbox append.
        name: Option<EventId>,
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
    pub session: record::SessionId,
    pub number: u64,
}

/// The key of a session: identity name and client ID.
///
/// The client ID names the session (MQTT 5.0 §3.1.3.1), and a second connection with it closes the first (§3.1.4). The
/// server must check that it is the same client (§5.4.2). Scoping IDs by identity means that no client can take over or
/// block another identity's session.
type ClientName = (Arc<str>, Arc<str>);

/// The state of all sessions, subscriptions, retained messages and wills.
///
/// Architecture invariant: everything that a reply promises is in the records of the same [`BrokerEffects`] or an
/// earlier one.
#[derive(Debug)]
pub struct Broker {
    limits: Limits,
    authority: Arc<dyn Authority>,
    sessions: Table<ClientSession>,
    connections: HashMap<ConnectionId, Slot>,
    /// Closed connections whose messages the caller is still storing.
    closing: HashMap<ConnectionId, ClosingConnection>,
    clients: HashMap<ClientName, Slot>,
    by_id: HashMap<SessionId, Slot>,
    subscriptions: Subscriptions<Slot, SubscriptionOptions>,
    retained: Retained<RetainedMessage>,
    /// The number and size of the retained messages published under each credential, used to enforce per-credential
    /// limits.
    retained_by: HashMap<Arc<str>, RetainedUsage>,
    timers: BTreeSet<(Millis, Timer)>,
    ended: RecentlyEndedSessions,
    delivered_unstored: DeliveredUnstored,
    last_started: Option<Slot>,
    next_session: SessionId,
    next_event_number: u64,
    next_message: MessageId,
    next_turn: u64,
    queue_budget: QueueBudget,
    /// When each kind of limit was last logged as reached, for rate-limiting those log messages.
    limits_logged_at: [Option<Millis>; LimitKind::COUNT],
    overruns: Overruns,
    counts: Counts,
    owners: SessionOwners,
    /// Number of sessions evicted since evictions were last logged, to be included in the next rate-limited log
    /// message.
    unlogged_evictions: u64,
    evictions_logged_at: Option<Millis>,
    expiry_logged_at: Option<Millis>,
    /// Set by [`Broker::stop`] when the gateway shuts down.
    stopping: bool,
    /// Scratch buffer for routing, reused to avoid an allocation per message.
    targets: Vec<Target>,
    /// A preallocated empty string, reused as the topic name of outgoing PUBLISH packets that carry only a topic alias.
    no_topic: Arc<str>,
}

/// A closed connection with QoS 2 messages that are still being stored.
#[derive(Debug)]
struct ClosingConnection {
    session: SessionId,
    /// The packet ID and deduplication ID of each QoS 2 message that was still being written to disk when the
    /// connection closed.
    storing: Vec<(PacketId, u64)>,
}

/// A timer: a delayed will, or the expiry of a session or retained message.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Will(SessionId),
    Session(SessionId),
    Retained(Arc<str>),
}

impl Broker {
    /// Creates an empty broker. `first` must be random, so that IDs derived from it differ from those of earlier runs.
    ///
    /// Both session IDs and QoS 2 deduplication IDs are derived from it.
    pub fn new(limits: Limits, first: SessionId, authority: Arc<dyn Authority>) -> Self {
        Self {
            limits,
            authority,
            sessions: Table::default(),
            connections: HashMap::new(),
            closing: HashMap::new(),
            clients: HashMap::new(),
            by_id: HashMap::new(),
            subscriptions: Subscriptions::new(),
            retained: Retained::new(),
            retained_by: HashMap::new(),
            timers: BTreeSet::new(),
            ended: RecentlyEndedSessions::default(),
            delivered_unstored: DeliveredUnstored::default(),
            last_started: None,
            next_session: first,
            next_event_number: first,
            next_message: 1,
            next_turn: 1,
            queue_budget: QueueBudget::default(),
            limits_logged_at: [None; LimitKind::COUNT],
            overruns: Overruns::default(),
            counts: Counts::default(),
            owners: SessionOwners::default(),
            unlogged_evictions: 0,
            evictions_logged_at: None,
            expiry_logged_at: None,
            stopping: false,
            targets: Vec::new(),
            no_topic: Arc::from(""),
        }
    }

    /// Applies new limits at run time. Limits that were announced to clients in CONNACK, or that determine the
    /// journal's size, stay unchanged.
    ///
    /// A client that respects the announced limits must not be disconnected for it (MQTT 5.0 §3.2.2.3). Existing state
    /// above a lowered limit is not evicted.
    pub fn set_limits(&mut self, limits: Limits) {
        let Limits { receive_max, max_packet, topic_alias_max, max_total_bytes, max_retained_bytes, .. } = self.limits;
        self.limits =
            Limits { receive_max, max_packet, topic_alias_max, max_total_bytes, max_retained_bytes, ..limits };
    }

    /// Returns the session of a connection, unless the connection is closing or closed.
    fn slot_of(&self, connection: ConnectionId) -> Option<Slot> {
        let slot = *self.connections.get(&connection)?;
        let open = self.sessions.get(slot)?.connection.as_ref().is_some_and(|c| !c.closing);
        open.then_some(slot)
    }

    /// Returns the number of messages from this connection that await an acknowledgment.
    pub fn unanswered(&self, connection: ConnectionId) -> usize {
        let session = self.slot_of(connection).and_then(|slot| self.sessions.get(slot));
        session.map_or(0, |session| session.inbound.unanswered())
    }

    fn slot_of_client(&self, owner: &str, client_id: &str) -> Option<Slot> {
        let name: ClientName = (owner.into(), client_id.into());
        self.clients.get(&name).copied()
    }

    pub fn has_persistent_session(&self, client_id: &str, owner: &str) -> bool {
        let session = self.slot_of_client(owner, client_id).and_then(|slot| self.sessions.get(slot));
        session.is_some_and(|session| session.persistent)
    }

    /// Returns `true` if the journal holds anything whose expiry depends on how long the gateway has run.
    pub fn has_expiring_state(&self) -> bool {
        let is_persistent = |slot: &Slot| self.sessions.get(*slot).is_some_and(|session| session.persistent);
        !self.timers.is_empty() || self.by_id.values().any(is_persistent)
    }

    /// Adds a session to the table and its indexes. Returns `None` if the table is full.
    fn insert_session(&mut self, session: Box<ClientSession>) -> Option<Slot> {
        let (id, name) = (session.id, session.name());
        let slot = self.sessions.insert(session)?;
        self.owners.add_session(&name.0);
        self.clients.insert(name, slot);
        self.by_id.insert(id, slot);
        self.update_usage(slot);
        Some(slot)
    }

    fn new_session_id(&mut self) -> SessionId {
        while self.by_id.contains_key(&self.next_session) {
            self.next_session = self.next_session.wrapping_add(1);
        }
        let id = self.next_session;
        self.next_session = id.wrapping_add(1);
        id
    }

    fn new_message_id(&mut self) -> MessageId {
        self.next_message += 1;
        self.next_message - 1
    }

    /// Marks the connection as closing, so that the caller closes it and further packets are ignored.
    fn close(&mut self, slot: Slot, reason: ReasonCode, why: &'static str, effects: &mut BrokerEffects) {
        if let Some(connection) = self.sessions.get_mut(slot).and_then(|s| s.connection.as_mut()) {
            connection.closing = true;
            effects.close = Some((reason, why));
        }
    }
}

fn wake(session: &mut ClientSession, effects: &mut BrokerEffects) {
    if let Some(connection) = session.connection.as_mut().filter(|c| !c.awake && !c.closing) {
        connection.awake = true;
        effects.wake.push(connection.id);
    }
}

/// Moves `key` from time `old` to time `new` in a set that is ordered by time. `None` stands for no entry.
fn reschedule<K: Ord + Clone>(set: &mut BTreeSet<(Millis, K)>, key: K, old: Option<Millis>, new: Option<Millis>) {
    if let Some(at) = old {
        set.remove(&(at, key.clone()));
    }
    set.extend(new.map(|at| (at, key)));
}

#[cfg(test)]
pub mod tests;
