//! Holds all sessions with their indexes, subscriptions and timers, and keeps these consistent. `[pure]`
//!
//! `queue_budget` has the methods that fill and drain the queues, and `session_memory` those that limit other state.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::overruns::Overruns;
use super::queue_budget::{QueueBudget, SessionUsage};
use super::record::{AppMessage, BrokerRecord, MessageId, Millis, SessionId, device_of};
use super::retained::RetainedMessage;
use super::route::Target;
use super::session::{ClientSession, NEVER, SubscriptionOptions, Will};
use super::session_owners::SessionOwners;
use super::table::{Slot, Table};
use super::{Authority, BrokerEffects, ClientName, ConnectionId, Counts, LimitKind, Limits, Timer, reschedule};
use crate::packet::ReasonCode;
use crate::topic::Filter;
use crate::topic::subscriptions::Subscriptions;
use tidegate_common::observe::limit::Limit;

#[derive(Debug)]
pub(super) struct Sessions {
    pub limits: Limits,
    pub authority: Arc<dyn Authority>,
    pub table: Table<ClientSession>,
    pub connections: HashMap<ConnectionId, Slot>,
    pub clients: HashMap<ClientName, Slot>,
    pub by_id: HashMap<SessionId, Slot>,
    pub owners: SessionOwners,
    pub subscriptions: Subscriptions<Slot, SubscriptionOptions>,
    pub timers: BTreeSet<(Millis, Timer)>,
    pub queue_budget: QueueBudget,
    next_session: SessionId,
    pub next_message: MessageId,
    pub next_turn: u64,
    /// Scratch buffer for routing, reused to avoid an allocation per message.
    pub targets: Vec<Target>,
    /// When each kind of limit was last logged as reached, for rate-limiting those log messages.
    pub limits_logged_at: [Option<Millis>; LimitKind::COUNT],
    pub overruns: Overruns,
    pub counts: Counts,
}

impl Sessions {
    pub(super) fn new(limits: Limits, first: SessionId, authority: Arc<dyn Authority>) -> Self {
        Self {
            limits,
            authority,
            table: Table::default(),
            connections: HashMap::new(),
            clients: HashMap::new(),
            by_id: HashMap::new(),
            owners: SessionOwners::default(),
            subscriptions: Subscriptions::new(),
            timers: BTreeSet::new(),
            queue_budget: QueueBudget::default(),
            next_session: first,
            next_message: 1,
            next_turn: 1,
            targets: Vec::new(),
            limits_logged_at: [None; LimitKind::COUNT],
            overruns: Overruns::default(),
            counts: Counts::default(),
        }
    }

    /// Marks the session as offline and starts its expiry timer (MQTT 5.0 §3.1.2.11.2).
    pub(super) fn start_expiry(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.table.get_mut(slot) else { return };
        if let Some(through) = session.outgoing.last_sent_qos_1() {
            // This record comes first, because the next one declares that no other message was sent.
            effects.records.push(BrokerRecord::OutgoingSent { session: session.id, through });
        }
        let expiry_s = session.expiry_s;
        session.expires_at = (expiry_s != NEVER).then(|| now + u64::from(expiry_s) * 1000);
        reschedule(&mut self.timers, Timer::Session(session.id), None, session.expires_at);
        let (session, expires_at) = (session.id, session.expires_at);
        effects.records.push(BrokerRecord::SessionExpiry { session, expires_at, expiry_s });
        self.set_offline_since(slot, Some(now));
    }

    /// Removes a session from all indexes, timers and usage totals.
    pub(super) fn remove_session(&mut self, slot: Slot) -> Option<Box<ClientSession>> {
        let session = self.table.remove(slot)?;
        let filters = session.subscriptions.iter().filter_map(|(filter, _)| Filter::parse(filter).ok());
        self.subscriptions.remove_all(filters, slot);
        self.clients.remove(&session.name());
        self.by_id.remove(&session.id);
        reschedule(&mut self.timers, Timer::Session(session.id), session.expires_at, None);
        reschedule(&mut self.timers, Timer::Will(session.id), session.will.as_ref().and_then(|will| will.due_at), None);
        self.apply_usage_change(slot, &session.owner, session.usage, SessionUsage::default());
        self.owners.update_matches(&session.owner, session.forms.matches(), 0);
        self.owners.update_offline_subscriber(&session.owner, slot, session.offline_since, None);
        self.owners.remove_session(&session.owner, slot, session.offline_since);
        Some(session)
    }

    /// Returns the session of a connection, unless the connection is closing or closed.
    pub(super) fn slot_of(&self, connection: ConnectionId) -> Option<Slot> {
        let slot = *self.connections.get(&connection)?;
        let open = self.table.get(slot)?.connection.as_ref().is_some_and(|c| !c.closing);
        open.then_some(slot)
    }

    pub(super) fn slot_of_client(&self, owner: &str, client_id: &str) -> Option<Slot> {
        let name: ClientName = (owner.into(), client_id.into());
        self.clients.get(&name).copied()
    }

    /// Adds a session to the table and its indexes. Returns `None` if the table is full.
    pub(super) fn insert_session(&mut self, session: Box<ClientSession>) -> Option<Slot> {
        let id = session.id;
        let name = session.name();
        let slot = self.table.insert(session)?;
        self.owners.add_session(&name.0);
        self.clients.insert(name, slot);
        self.by_id.insert(id, slot);
        self.update_usage(slot);
        Some(slot)
    }

    pub(super) fn new_session_id(&mut self) -> SessionId {
        while self.by_id.contains_key(&self.next_session) {
            self.next_session = self.next_session.wrapping_add(1);
        }
        let id = self.next_session;
        self.next_session = id.wrapping_add(1);
        id
    }

    pub(super) fn new_message_id(&mut self) -> MessageId {
        self.next_message += 1;
        self.next_message - 1
    }

    /// Marks the connection as closing, so that the caller closes it and further packets are ignored.
    pub(super) fn close(&mut self, slot: Slot, reason: ReasonCode, why: &'static str, effects: &mut BrokerEffects) {
        if let Some(connection) = self.table.get_mut(slot).and_then(|s| s.connection.as_mut()) {
            connection.closing = true;
            effects.close = Some((reason, why));
        }
    }

    /// Returns `true` if the message is a command or configuration for a device, and its publisher has since lost
    /// permission to send it.
    pub(super) fn is_withdrawn(&self, message: &AppMessage) -> bool {
        message.publisher.as_ref().is_some_and(|publisher| {
            self.authority.is_operator_topic(&message.topic)
                && !self.authority.is_still_valid(publisher, &message.topic)
        })
    }

    pub(super) fn over_limit(&mut self, slot: Slot, limit: Limit) {
        if let Some(session) = self.table.get(slot) {
            self.overruns.add(limit, &session.client_id);
        }
    }

    /// Returns the identity to record as a message's publisher, if it must be checked again on delivery.
    ///
    /// That applies in two cases. Devices obey messages on operator topics, so those are delivered only while the
    /// publisher is an operator. A retained message is delivered only while its publisher may publish it, but a
    /// `devices/{device}/…` topic already names the publisher.
    pub(super) fn publisher(&self, from: Slot, topic: &str, retain: bool) -> Option<Arc<str>> {
        let owner = &self.table.get(from)?.owner;
        let is_named = || owner.is_empty() || device_of(topic) == Some(&**owner);
        (self.authority.is_operator_topic(topic) || retain && !is_named()).then(|| owner.clone())
    }

    /// Returns whether a retained message may still be delivered, based on its publisher's current permissions.
    ///
    /// It may not if the publisher was disabled or removed, or may no longer publish it. The message stays stored,
    /// since permissions can change again.
    pub(super) fn may_deliver_retained(&self, retained: &RetainedMessage) -> bool {
        let topic = &retained.message.topic;
        match &retained.message.publisher {
            // Messages from the gateway itself are always allowed.
            _ if !retained.durable => true,
            Some(publisher) => self.authority.is_still_valid(publisher, topic),
            None => device_of(topic).is_none_or(|device| !self.authority.is_blocked(device)),
        }
    }

    pub(super) fn owner(&self, from: Option<Slot>) -> Option<Arc<str>> {
        let owner = &self.table.get(from?)?.owner;
        (!owner.is_empty()).then(|| owner.clone())
    }

    /// Returns `true` if a new session of `owner` fits, possibly by evicting an offline session.
    pub(super) fn has_session_capacity(&self, owner: &str) -> bool {
        self.table.len() < self.limits.max_sessions || self.owners.eviction_candidate(owner).is_some()
    }

    /// Records the time at which a session went offline, or `None` if it is connected.
    pub(super) fn set_offline_since(&mut self, slot: Slot, since: Option<Millis>) {
        let Some(session) = self.table.get_mut(slot) else { return };
        let old = std::mem::replace(&mut session.offline_since, since);
        if old != since {
            self.owners.update_offline_since(&session.owner, slot, old, since);
            let subscriber_since = since.filter(|_| !session.subscriptions.is_empty());
            self.owners.update_offline_subscriber(&session.owner, slot, old, subscriber_since);
        }
    }

    /// Returns `true` if the per-identity totals match a recount from the sessions.
    #[cfg(test)]
    pub(super) fn owners_are_consistent(&self) -> bool {
        let mut owners = SessionOwners::default();
        for (slot, session) in self.table.from(0) {
            owners.add_session(&session.owner);
            owners.update_matches(&session.owner, 0, session.forms.matches());
            owners.update_state_bytes(&session.owner, 0, self.limits.session_memory.charge(session.usage.state_bytes));
            owners.update_offline_since(&session.owner, slot, None, session.offline_since);
            let subscriber_since = session.offline_since.filter(|_| !session.subscriptions.is_empty());
            owners.update_offline_subscriber(&session.owner, slot, None, subscriber_since);
            if session.connected() == session.offline_since.is_some() {
                return false;
            }
        }
        owners == self.owners
    }

    /// Inserts a new subscription at index `at` of the session's sorted list. `text` is the complete filter.
    pub(super) fn put_subscription(
        &mut self,
        slot: Slot,
        at: usize,
        filter: Filter<'_>,
        text: &str,
        options: SubscriptionOptions,
    ) {
        let Some(session) = self.table.get_mut(slot) else { return };
        let before = session.forms.matches();
        session.forms.add(filter);
        session.subscription_bytes += text.len();
        session.subscription_levels += filter.levels();
        session.subscriptions.insert(at, (text.into(), options));
        self.owners.update_matches(&session.owner, before, session.forms.matches());
    }

    /// Removes a subscription, and returns `true` if it existed.
    pub(super) fn remove_subscription(&mut self, slot: Slot, filter: &str, effects: &mut BrokerEffects) -> bool {
        let Some(session) = self.table.get_mut(slot) else { return false };
        let Ok(at) = session.subscriptions.binary_search_by(|(f, _)| (**f).cmp(filter)) else { return false };
        session.subscriptions.remove(at);
        if session.subscriptions.is_empty() {
            // During journal replay, the session may be offline.
            self.owners.update_offline_subscriber(&session.owner, slot, session.offline_since, None);
        }
        session.subscription_bytes -= filter.len();
        if let Ok(parsed) = Filter::parse(filter) {
            let before = session.forms.matches();
            session.forms.remove(parsed);
            self.owners.update_matches(&session.owner, before, session.forms.matches());
            session.subscription_levels -= parsed.levels();
            self.subscriptions.remove(parsed, slot);
        }
        session.retained_deliveries.remove(filter);
        if session.persistent {
            effects.records.push(BrokerRecord::Unsubscribed { session: session.id, filter: filter.to_owned() });
        }
        self.update_usage(slot);
        true
    }

    /// Replaces or clears a session's will, and records the change.
    pub(super) fn set_will(&mut self, slot: Slot, will: Option<Box<Will>>, effects: &mut BrokerEffects) {
        let Some(session) = self.table.get_mut(slot) else { return };
        let old = std::mem::replace(&mut session.will, will);
        reschedule(&mut self.timers, Timer::Will(session.id), old.as_ref().and_then(|old| old.due_at), None);
        if session.persistent && (old.is_some() || session.will.is_some()) {
            let will = session.will.as_ref();
            effects.records.push(BrokerRecord::Will {
                session: session.id,
                will: will.map(|will| (will.message.clone(), will.delay_s)),
                due_at: will.and_then(|will| will.due_at),
            });
        } else if !session.persistent {
            // No reply waits for these records, so a departing client's last messages are stored even while the journal
            // is failing.
            if old.is_some_and(|old| old.message.retain) {
                effects.background_records.push(BrokerRecord::SessionEnded { session: session.id });
            }
            if session.is_on_disk() {
                effects.background_records.push(BrokerRecord::Session(Box::new(session.state())));
            }
        }
        self.update_usage(slot);
    }
}
