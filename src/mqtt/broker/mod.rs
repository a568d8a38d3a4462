//! The MQTT broker as one state machine: sessions, subscriptions, retained messages, queues and wills. `[pure]`
//!
//! Each method takes an input and the current time, updates the state, and returns [`BrokerEffects`]. The caller
//! performs them: it writes records, replies once they are durable, and wakes or closes connections. No method blocks.
//!
//! The state has two owners, `Sessions` and `RetainedStore`. Each job borrows the parts that it needs, and calls only
//! the jobs below it:
//!
//! ```text
//! Broker                     CONNECT, SUBSCRIBE, and the entry points of all others
//! Lifecycle                  closed connections, expiry, eviction, wills
//! PublishHandler, Sender     messages from a client, and to a client
//! Router                     finds the subscribers of a message
//! Restorer, LiveState        read and write the journal's records
//! ```

mod access;
mod compact;
mod connect;
mod counts;
mod delivered_unstored;
mod effects;
mod end;
mod forms;
mod inbound;
mod outbound;
mod outgoing;
mod overruns;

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
mod sessions;
mod shared_subscriptions;
mod subscribe;
mod table;
mod will;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

pub use access::{Authority, ClientIdentity, TopicPermissions};
pub use compact::CompactionCursor;
use compact::LiveState;
pub use counts::{Client, ClientTopics, Counts};
use delivered_unstored::DeliveredUnstored;
pub use effects::{
    BrokerEffects, DeniedOperation, EventId, LastWill, Notice, PublishOutcome, RefusedPublish, StoreFailure,
    WithheldWill,
};
use end::{Endings, Lifecycle};
use outbound::Sender;
pub use overruns::Overrun;
use publish::{PublishHandler, Unstored};
use record::{AppMessage, BrokerRecord, Millis, SessionId};
use restore::Restorer;
use retained::RetainedStore;
use route::Router;
use session::ClientSession;
pub use session_memory::{LimitKind, MemoryLimit};
use sessions::Sessions;
use table::Slot;

use super::packet::{Disconnect, Packet, PacketId, Publish, QoS, ReasonCode};

use tidegate_common::event::topic;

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
    sessions: Sessions,
    retained: RetainedStore,
    unstored: Unstored,
    endings: Endings,
    /// The session that the last CONNECT has started, if it did not resume one.
    last_started: Option<Slot>,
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
            sessions: Sessions::new(limits, first, authority),
            retained: RetainedStore::new(),
            unstored: Unstored {
                closing: HashMap::new(),
                delivered: DeliveredUnstored::default(),
                next_event_number: first,
            },
            endings: Endings::default(),
            last_started: None,
            no_topic: Arc::from(""),
        }
    }

    /// Applies new limits at run time. Limits that were announced to clients in CONNACK, or that determine the
    /// journal's size, stay unchanged.
    ///
    /// A client that respects the announced limits must not be disconnected for it (MQTT 5.0 §3.2.2.3). Existing state
    /// above a lowered limit is not evicted.
    pub fn set_limits(&mut self, limits: Limits) {
        let Limits { receive_max, max_packet, topic_alias_max, max_total_bytes, max_retained_bytes, .. } =
            self.sessions.limits;
        self.sessions.limits =
            Limits { receive_max, max_packet, topic_alias_max, max_total_bytes, max_retained_bytes, ..limits };
    }

    /// Returns the number of messages from this connection that await an acknowledgment.
    pub fn unanswered(&self, connection: ConnectionId) -> usize {
        let session = self.sessions.slot_of(connection).and_then(|slot| self.sessions.table.get(slot));
        session.map_or(0, |session| session.inbound.unanswered())
    }

    /// Returns the filters to which this connection's session has subscribed.
    pub fn filters(&self, connection: ConnectionId) -> impl Iterator<Item = &str> {
        let session = self.sessions.slot_of(connection).and_then(|slot| self.sessions.table.get(slot));
        session.into_iter().flat_map(|session| &session.subscriptions).map(|(filter, _)| &**filter)
    }

    pub fn has_persistent_session(&self, client_id: &str, owner: &str) -> bool {
        let session = self.sessions.slot_of_client(owner, client_id).and_then(|slot| self.sessions.table.get(slot));
        session.is_some_and(|session| session.persistent)
    }

    /// Returns `true` if the journal holds anything whose expiry depends on how long the gateway has run.
    pub fn has_expiring_state(&self) -> bool {
        let is_persistent = |slot: &Slot| self.sessions.table.get(*slot).is_some_and(|session| session.persistent);
        !self.sessions.timers.is_empty() || self.sessions.by_id.values().any(is_persistent)
    }

    /// Handles a packet other than PUBLISH. After DISCONNECT the broker forgets the connection, and the caller must
    /// close it.
    pub fn packet(&mut self, now: Millis, connection: ConnectionId, packet: Packet) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        let Some(slot) = self.sessions.slot_of(connection) else { return effects };
        match packet {
            Packet::Puback(ack) => self.sender().acknowledged(slot, &ack, QoS::AtLeastOnce, &mut effects),
            Packet::Pubrec(ack) => self.sender().outgoing_received(slot, &ack, &mut effects),
            Packet::Pubcomp(ack) => self.sender().acknowledged(slot, &ack, QoS::ExactlyOnce, &mut effects),
            Packet::Pubrel(ack) => self.publish_handler().released(slot, ack.packet_id, &mut effects),
            Packet::Subscribe(subscribe) => self.subscribe(now, slot, *subscribe, &mut effects),
            Packet::Unsubscribe(unsubscribe) => self.unsubscribe(slot, &unsubscribe, &mut effects),
            Packet::Pingreq => effects.replies.push(Packet::Pingresp),
            Packet::Disconnect(disconnect) => self.disconnect(now, slot, &disconnect, &mut effects),
            Packet::Connect(_) => self.sessions.close(slot, ReasonCode::PROTOCOL_ERROR, "second CONNECT", &mut effects),
            Packet::Auth(_) => {
                self.sessions.close(
                    slot,
                    ReasonCode::PROTOCOL_ERROR,
                    "AUTH without authentication method",
                    &mut effects,
                );
            }
            Packet::Publish(_) | Packet::Oversized(..) => {
                self.sessions.close(slot, ReasonCode::IMPLEMENTATION_SPECIFIC, "unexpected PUBLISH", &mut effects)
            }
            Packet::Connack(_) | Packet::Suback(_) | Packet::Unsuback(_) | Packet::Pingresp => {
                self.sessions.close(slot, ReasonCode::PROTOCOL_ERROR, "a packet that only servers send", &mut effects);
            }
        }
        self.sessions.update_usage(slot);
        effects
    }

    /// Handles DISCONNECT, which may change the session expiry and discard the will (MQTT 5.0 §3.14).
    fn disconnect(&mut self, now: Millis, slot: Slot, disconnect: &Disconnect, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        if let (Some(expiry_s), Some(connection)) = (disconnect.session_expiry_s, session.connection.as_ref()) {
            if connection.requested_expiry_s == 0 && expiry_s != 0 {
                // §3.14.2.2.2
                self.sessions.close(
                    slot,
                    ReasonCode::PROTOCOL_ERROR,
                    "DISCONNECT with a session expiry after CONNECT with none",
                    effects,
                );
                return;
            }
            session.expiry_s = expiry_s.min(self.sessions.limits.session_expiry_max_s);
        }
        if disconnect.reason == ReasonCode::SUCCESS {
            // Only a normal disconnect discards the will [MQTT-3.14.4-3]. Any other reason, notably 0x04, keeps it.
            self.sessions.set_will(slot, None, effects);
        }
        self.lifecycle().detach(now, slot, false, effects);
    }

    /// Handles a PUBLISH, and adds to `effects`, which the messages of one read share. The added records must be on
    /// disk before [`Self::stored`] is called for it.
    pub fn publish(
        &mut self,
        now: Millis,
        connection: ConnectionId,
        publish: Publish,
        effects: &mut BrokerEffects,
    ) -> PublishOutcome {
        self.publish_handler().publish(now, connection, publish, effects)
    }

    /// Rejects a PUBLISH from an MQTT 5.0 client, replying with `reason` for QoS 1 and 2.
    ///
    /// A QoS 2 message that may have been stored before a crash is accepted anyway, because rejecting it could cause a
    /// duplicate.
    pub fn reject_publish(
        &mut self,
        now: Millis,
        connection: ConnectionId,
        publish: Publish,
        reason: ReasonCode,
    ) -> (PublishOutcome, BrokerEffects) {
        self.publish_handler().reject_publish(now, connection, publish, reason)
    }

    /// Rejects an oversized PUBLISH whose payload was skipped, keeping acknowledgments in order.
    ///
    /// Returns the topic with its alias resolved, or `None` if the connection is closed. Unlike
    /// [`Self::reject_publish`], this cannot accept a QoS 2 message that may already be stored.
    pub fn publish_oversized(
        &mut self,
        now: Millis,
        connection: ConnectionId,
        publish: Publish,
    ) -> (Option<Arc<str>>, PublishOutcome, BrokerEffects) {
        self.publish_handler().publish_oversized(now, connection, publish)
    }

    /// Handles the results of storing messages, and sends PUBACK and PUBREC in order of arrival [MQTT-4.6.0-2],
    /// [MQTT-4.6.0-3].
    pub fn stored(
        &mut self,
        now: Millis,
        connection: ConnectionId,
        results: &[(PacketId, Result<(), StoreFailure>)],
    ) -> BrokerEffects {
        self.publish_handler().stored(now, connection, results)
    }

    /// Returns the next packets to send to a client, about `max_bytes` in total. Call it whenever the connection is
    /// woken, until it returns no packets.
    ///
    /// That includes a wake-up caused by this call. Stops at a message larger than `largest`, and reports its size in
    /// [`BrokerEffects::needed_bytes`].
    pub fn next_packets(
        &mut self,
        now: Millis,
        connection: ConnectionId,
        max_bytes: usize,
        largest: usize,
    ) -> BrokerEffects {
        self.sender().next_packets(now, connection, max_bytes, largest)
    }

    /// Handles a closed connection. Publishes its will unless the client sent DISCONNECT, even if the gateway is
    /// shutting down (MQTT 5.0 §3.1.2.5).
    pub fn closed(&mut self, now: Millis, connection: ConnectionId) -> BrokerEffects {
        let effects = self.disconnected(now, connection);
        self.unstored.closing.remove(&connection);
        effects
    }

    /// Handles a closed connection whose messages are still being stored. Calls to [`Self::stored`] may follow, and
    /// then [`Self::closed`].
    pub fn disconnected(&mut self, now: Millis, connection: ConnectionId) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        if let Some(&slot) = self.sessions.connections.get(&connection) {
            self.lifecycle().detach(now, slot, false, &mut effects);
        }
        effects
    }

    /// Stops serving a connection after its state changes could not be written to the journal.
    ///
    /// No further replies are sent, neither for those records nor for messages still being stored. The caller must
    /// close the connection, and the client retries. `connects` is `true` if the records came from CONNECT.
    pub fn records_rejected(&mut self, connection: ConnectionId, connects: bool) {
        let Some(&slot) = self.sessions.connections.get(&connection) else { return };
        if connects && self.last_started == Some(slot) {
            // The CONNECT fails, so the session was never confirmed and its will must not be published.
            self.sessions.connections.remove(&connection);
            self.sessions.remove_session(slot);
            return;
        }
        self.publish_handler().remember_delivered(slot);
        if let Some(connection) = self.sessions.table.get_mut(slot).and_then(|session| session.connection.as_mut()) {
            connection.closing = true;
        }
    }

    /// Marks the broker as shutting down. All connections are about to close, so messages of shared subscriptions are
    /// no longer reassigned.
    pub fn stop(&mut self) {
        self.endings.stopping = true;
    }

    /// Expires sessions and retained messages, and publishes delayed wills that are due. Call it at
    /// [`Self::next_deadline`].
    pub fn tick(&mut self, now: Millis) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        self.lifecycle().run_timers(now, &mut effects);
        effects
    }

    /// Returns the time at which [`Self::tick`] must be called next.
    pub fn next_deadline(&self) -> Option<Millis> {
        self.sessions.timers.first().map(|(at, _)| *at)
    }

    /// Publishes a message from the gateway or a bridge to local subscribers only.
    ///
    /// A retained message is written to disk if `keep` is set, and otherwise stays in memory. A message with an invalid
    /// topic name, which a bridge can deliver, is dropped and counted.
    pub fn publish_local(&mut self, now: Millis, source: Source, mut message: AppMessage, keep: bool) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        if topic::check_name(&message.topic).is_err() {
            self.sessions.counts.dropped.not_allowed += 1;
            return effects;
        }
        // The remaining expiry interval reported by another broker counts from now (MQTT 5.0 §3.3.2.3.3).
        let expiry_s = message.properties.as_ref().and_then(|p| p.message_expiry_s);
        message.expires_at = message.expires_at.or(expiry_s.map(|s| now + u64::from(s) * 1000));
        let message = Arc::new(message);
        if message.retain {
            self.retained.retain(&mut self.sessions, None, &message, keep, &mut effects);
        }
        if let Some((id, to)) = self.router().route(now, &message, source, &mut effects) {
            effects.records.push(BrokerRecord::Queued { id, message, to, received: None, moved: None });
        }
        effects
    }

    /// Retains a message from the gateway in memory, without delivering it to current subscribers.
    pub fn retain_local(&mut self, message: AppMessage) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        self.retained.retain(&mut self.sessions, None, &Arc::new(message), false, &mut effects);
        effects
    }

    pub fn retained_message(&self, topic: &str) -> Option<Arc<AppMessage>> {
        self.retained.messages.get(topic).map(|(retained, _)| retained.message.clone())
    }

    /// Deletes the retained message of a topic without notifying subscribers.
    pub fn forget_retained(&mut self, topic: &Arc<str>, effects: &mut BrokerEffects) {
        self.retained.forget_retained(&mut self.sessions, topic, effects);
    }

    /// Completes recovery from the journal. Clients that were connected when the process stopped are treated as having
    /// disconnected just now.
    ///
    /// For `downtime_ms`, see [`PLAUSIBLE_DOWNTIME_MAX_MS`].
    pub fn finish_restore(&mut self, now: Millis, downtime_ms: Millis) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        if downtime_ms > PLAUSIBLE_DOWNTIME_MAX_MS {
            self.restorer().postpone_expiry(downtime_ms, &mut effects);
        }
        let cut_off = |session: &ClientSession| {
            let waits = session.expires_at.is_some() || session.expiry_s == session::NEVER;
            (!waits, session.will.as_ref().is_some_and(|will| will.due_at.is_none()))
        };
        let slots: Vec<_> = self.sessions.table.from(0).map(|(slot, session)| (slot, cut_off(session))).collect();
        for (slot, (in_use, has_will)) in slots {
            // A session that never expires has no record of its disconnect, so it counts as connected.
            let was_connected = self.sessions.table.get(slot).is_some_and(|session| session.expires_at.is_none());
            self.restorer().update_queue(slot, |outgoing| outgoing.infer_sent(was_connected));
            if in_use {
                self.sessions.start_expiry(now, slot, &mut effects);
            }
            if self.sessions.table.get(slot).is_some_and(|session| session.offline_since.is_none()) {
                // For sessions that never expire, the time of the disconnect is not recorded.
                self.sessions.set_offline_since(slot, Some(now));
            }
            if has_will {
                self.lifecycle().delay_will(now, slot, &mut effects);
            }
        }
        self.lifecycle().run_timers(now, &mut effects);
        self.sessions.enforce_queue_budget(now, &mut effects);
        self.sessions.warn_if_nearly_full(&mut effects);
        effects
    }

    /// Replays one record. All records must be replayed in order before the first connection.
    ///
    /// Records of unknown sessions are ignored: such a session has ended, and its first record was compacted away.
    pub fn restore(&mut self, record: BrokerRecord) {
        self.restorer().restore(record);
    }

    /// Finds the QoS 2 messages that reached the outbox just before a crash, and marks them as stored. `is_stored`
    /// looks them up by client ID and event ID.
    ///
    /// A retransmission is then acknowledged even if the outbox has forgotten the ID by that time. The other messages
    /// keep their IDs, since their outcome is unknown.
    pub fn resolve_intents(&mut self, is_stored: impl Fn(&str, EventId) -> bool) -> BrokerEffects {
        self.restorer().resolve_intents(is_stored)
    }

    /// Estimates the total size of the records that [`Self::compact`] produces, erring on the high side.
    pub fn live_bytes(&self) -> usize {
        self.live_state().live_bytes()
    }

    /// Compacts the journal incrementally: returns about `max_bytes` of records that restate the broker's current
    /// state, and a cursor for the next call.
    ///
    /// The cursor is `None` when compaction is finished. Other records may be written between batches. Once all batches
    /// are on disk, records from before the first batch may be dropped, oldest first.
    pub fn compact(&self, cursor: CompactionCursor, max_bytes: usize) -> (Vec<BrokerRecord>, Option<CompactionCursor>) {
        self.live_state().compact(cursor, max_bytes)
    }

    /// Returns the status of up to `max` clients that have a session, whether connected or offline.
    pub fn clients(&self, max: usize) -> Vec<Client> {
        let client = |session: &ClientSession| Client {
            name: if session.owner.is_empty() { session.client_id.clone() } else { session.owner.clone() },
            connected: session.offline_since.is_none(),
            queued: session.outgoing.len(),
        };
        self.sessions.table.from(0).take(max).map(|(_, session)| client(session)).collect()
    }

    /// Returns each connected client, with at most `filters_max` of its filters.
    pub fn client_topics(&self, filters_max: usize) -> impl Iterator<Item = ClientTopics> {
        let connected = self.sessions.table.from(0).filter(|(_, session)| session.connection.is_some());
        connected.map(move |(_, session)| ClientTopics {
            client_id: session.client_id.clone(),
            owner: session.owner.clone(),
            will_topic: session.will.as_ref().map(|will| will.message.topic.clone()),
            filters: session.subscriptions.iter().take(filters_max).map(|(filter, _)| filter.clone()).collect(),
        })
    }

    /// Returns each retained message that survives a restart, with the name of its publisher if that has one.
    pub fn retained_messages(&self) -> impl Iterator<Item = (Arc<AppMessage>, Option<Arc<str>>)> {
        let durable = self.retained.messages.after(None).filter(|retained| retained.durable);
        durable.map(|retained| (retained.message.clone(), retained.owner.clone()))
    }

    pub fn counts(&self) -> Counts {
        Counts {
            connections: self.sessions.connections.len(),
            sessions: self.sessions.table.len(),
            subscriptions: self.sessions.subscriptions.len(),
            shared_subscriptions: self.sessions.subscriptions.shared_len(),
            retained: self.retained.messages.len(),
            retained_bytes: self.retained.messages.bytes(),
            queued: self.sessions.queue_budget.messages,
            queued_bytes: self.sessions.queue_budget.bytes,
            queue_budget_bytes: self.sessions.queue_budget.charge,
            ..self.sessions.counts
        }
    }

    /// Returns the overruns since the last call.
    pub fn take_overruns(&mut self) -> Vec<Overrun> {
        self.sessions.overruns.take()
    }

    fn router(&mut self) -> Router<'_> {
        Router { sessions: &mut self.sessions, retained: &mut self.retained }
    }

    fn publish_handler(&mut self) -> PublishHandler<'_> {
        PublishHandler { sessions: &mut self.sessions, retained: &mut self.retained, unstored: &mut self.unstored }
    }

    fn sender(&mut self) -> Sender<'_> {
        Sender { sessions: &mut self.sessions, retained: &mut self.retained, no_topic: &self.no_topic }
    }

    fn lifecycle(&mut self) -> Lifecycle<'_> {
        Lifecycle {
            sessions: &mut self.sessions,
            retained: &mut self.retained,
            unstored: &mut self.unstored,
            endings: &mut self.endings,
        }
    }

    fn restorer(&mut self) -> Restorer<'_> {
        Restorer { sessions: &mut self.sessions, retained: &mut self.retained }
    }

    fn live_state(&self) -> LiveState<'_> {
        LiveState { sessions: &self.sessions, retained: &self.retained }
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
