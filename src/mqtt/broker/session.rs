//! The broker's state for one client: its session, will and current connection. `[pure]`

use std::num::NonZeroU16;
use std::num::NonZeroU32;
use std::sync::Arc;

use super::forms::Forms;
use super::inbound::Inbound;
use super::outgoing::{self, OutgoingDelivery, OutgoingQueue, Queue};
use super::queue_budget::SessionUsage;
use super::record::{AppMessage, Millis, SessionId, SessionState};
use super::retained_delivery::RetainedDeliveries;
use super::{ClientName, ConnectionId, TopicPermissions};
use crate::packet::{FilterOptions, QoS, RetainHandling, Version};

/// The session expiry interval that means "never expires" (MQTT 5.0 §3.1.2.11.2).
pub(super) const NEVER: u32 = u32::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SubscriptionOptions {
    pub qos: QoS,
    pub no_local: bool,
    pub retain_as_published: bool,
    pub retain_handling: RetainHandling,
    pub id: Option<NonZeroU32>,
}

impl SubscriptionOptions {
    pub fn new(filter: &FilterOptions, id: Option<u32>) -> Self {
        Self {
            qos: filter.qos,
            no_local: filter.no_local,
            retain_as_published: filter.retain_as_published,
            retain_handling: filter.retain_handling,
            id: id.and_then(NonZeroU32::new),
        }
    }

    fn with_filter(self, filter: &str) -> (FilterOptions, Option<u32>) {
        let options = FilterOptions {
            filter: filter.to_owned(),
            qos: self.qos,
            no_local: self.no_local,
            retain_as_published: self.retain_as_published,
            retain_handling: self.retain_handling,
        };
        (options, self.id.map(NonZeroU32::get))
    }
}

/// A will that has not been published yet, because its client is connected or its delay is running.
#[derive(Debug)]
pub(super) struct Will {
    pub message: Arc<AppMessage>,
    pub delay_s: u32,
    /// When the will is to be published, or `None` while the client is connected.
    pub due_at: Option<Millis>,
    /// Memory used by the message, in bytes.
    pub bytes: usize,
    /// The client's permissions, or `None` if the will was restored from the journal.
    pub rules: Option<Arc<dyn TopicPermissions>>,
}

impl Will {
    pub fn new(message: Arc<AppMessage>, delay_s: u32, due_at: Option<Millis>) -> Box<Self> {
        let bytes = outgoing::bytes(&message);
        Box::new(Self { message, delay_s, due_at, bytes, rules: None })
    }
}

#[derive(Debug, Default)]
pub(super) struct ClientSession {
    pub id: SessionId,
    pub client_id: Arc<str>,
    pub owner: Arc<str>,
    /// Whether the client's last CONNECT identified it as another broker's bridge. Not persisted.
    pub bridge: bool,
    /// Whether the session outlives its connection and is therefore written to the journal.
    pub persistent: bool,
    pub expiry_s: u32,
    pub expires_at: Option<Millis>,
    /// When the client went offline, or `None` while it is connected. Set only by
    /// [`Broker::set_offline_since`](super::Broker).
    pub offline_since: Option<Millis>,
    /// Subscriptions, sorted by the filter text that the client sent.
    pub subscriptions: Vec<(Box<str>, SubscriptionOptions)>,
    pub subscription_bytes: usize,
    /// Total number of levels in all of the session's filters.
    pub subscription_levels: usize,
    pub forms: Forms,
    /// Retained messages that new subscriptions have yet to receive.
    pub retained_deliveries: RetainedDeliveries,
    pub inbound: Inbound,
    pub outgoing: OutgoingQueue,
    pub will: Option<Box<Will>>,
    pub connection: Option<Box<Connection>>,
    /// Round-robin position for shared subscriptions. It is a counter value taken when this session last received a
    /// shared message.
    pub shared_turn: u64,
    /// This session's memory usage as last added to the broker's totals. See [`Broker::update_usage`](super::Broker).
    pub usage: SessionUsage,
    /// Number of messages evicted from this session's queue since the last log message about evictions.
    pub evicted: u64,
    /// Time of the last log message about evictions from this session's queue, used for rate limiting.
    pub eviction_logged_at: Option<Millis>,
}

/// The part of a session's state that lasts only as long as the connection.
#[derive(Debug)]
pub(super) struct Connection {
    pub id: ConnectionId,
    pub version: Version,
    pub rules: Arc<dyn TopicPermissions>,
    /// The session expiry requested in CONNECT. If it is 0, DISCONNECT must not raise it (MQTT 5.0 §3.14.2.2.2).
    pub requested_expiry_s: u32,
    /// How many more QoS 2 messages the client may have in flight (MQTT 5.0 §4.9).
    pub quota: u16,
    /// Maximum number of QoS 1 and 2 messages in flight to the client.
    pub window: usize,
    pub max_packet: usize,
    pub aliases_in: Vec<Option<Arc<str>>>,
    /// Memory used by the topic aliases of both directions, in bytes.
    pub alias_bytes: usize,
    /// Topics with an outgoing alias. The alias is the index plus 1.
    pub aliases_out: Vec<Arc<str>>,
    pub aliases_out_max: u16,
    /// Whether the session has enough memory left for another outgoing topic alias.
    pub has_alias_capacity: bool,
    /// QoS 0 messages waiting to be written to the socket.
    pub unreliable: Queue,
    /// Whether the connection's task has already been notified of packets to send and has not fetched them all yet.
    /// Avoids redundant notifications.
    pub awake: bool,
    /// Whether a QoS 2 message was reassigned to this client since it last fetched packets.
    pub has_reassigned_qos_2: bool,
    /// Whether the caller was asked to close the connection. No further packets are accepted or sent.
    pub closing: bool,
}

impl Connection {
    /// Returns the outgoing alias of `topic`, if it has one.
    pub fn alias(&self, topic: &str) -> Option<NonZeroU16> {
        let at = self.aliases_out.iter().position(|t| **t == *topic)?;
        u16::try_from(at + 1).ok().and_then(NonZeroU16::new)
    }
}

impl ClientSession {
    pub fn name(&self) -> ClientName {
        (self.owner.clone(), self.client_id.clone())
    }

    pub fn connected(&self) -> bool {
        self.connection.is_some()
    }

    /// Returns `true` if the session has journal records: it is persistent or has a retained will.
    ///
    /// If a power failure lost that will, the client's earlier retained message would stay forever [MQTT-3.1.2-8].
    pub fn is_on_disk(&self) -> bool {
        self.persistent || self.will.as_ref().is_some_and(|will| will.message.retain)
    }

    /// Returns a snapshot of the session's persistent state, without its queue.
    pub fn state(&self) -> SessionState {
        let will = self.will.as_ref().map(|will| (will.message.clone(), will.delay_s, will.due_at));
        if !self.persistent {
            let client_id = self.client_id.to_string();
            let owner = self.owner.to_string();
            return SessionState { session: self.id, client_id, owner, will, ..SessionState::default() };
        }
        SessionState {
            session: self.id,
            client_id: self.client_id.to_string(),
            owner: self.owner.to_string(),
            expires_at: self.expires_at,
            expiry_s: self.expiry_s,
            subscriptions: self.subscriptions.iter().map(|(filter, options)| options.with_filter(filter)).collect(),
            intents: self.inbound.intents().collect(),
            received: self.inbound.received().collect(),
            queue: Vec::new(),
            queue_continues: false,
            will,
        }
    }

    /// Iterates over the QoS 1 and 2 messages in sending order, starting with those in flight.
    pub fn waiting(&self) -> impl Iterator<Item = &OutgoingDelivery> {
        self.outgoing.in_flight.iter().chain(&self.outgoing.queue)
    }
}
