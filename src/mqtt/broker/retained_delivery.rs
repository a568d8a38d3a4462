//! Delivers retained messages to new subscriptions. They are fetched as the client can accept them, so they need no
//! queue. `[pure]`
//!
//! Each call searches a bounded number of topics and resumes there on the next. A search with 10,000 filters over
//! 10,000 messages therefore delays only the client that requested it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::BrokerEffects;
use super::outgoing;
use super::outgoing::NewDelivery;
use super::record::{AppMessage, BrokerRecord, MessageId, Millis};
use super::retained::RetainedMessage;
use super::route::Router;
use super::session::SubscriptionOptions;
use super::table::Slot;
use crate::packet::QoS;
use crate::permissions::is_denied;
use crate::topic::Filter;
use crate::topic::filter::matches;
use crate::topic::retained::Cursor;

/// Maximum number of retained topics checked against a client's new subscriptions in one call. This keeps each call
/// under a millisecond.
pub(super) const STEPS_MAX: usize = 1_000;

const ID_BYTES: usize = size_of::<u32>();

/// Maximum number of retained messages per session that are sent early, so that they arrive before a newer live message
/// on the same topic.
///
/// Tracking them takes 2 KB. Further ones are delivered when the search reaches them.
const AHEAD_MAX: usize = 250;

/// The progress of delivering retained messages to one new subscription.
#[derive(Debug)]
struct RetainedDelivery {
    options: SubscriptionOptions,
    cursor: Cursor,
    /// The broker's message counter at the time of subscribing. Messages retained later are skipped, because the client
    /// has received them as live messages.
    before: MessageId,
    /// Retained messages that this subscription has already received out of order, and that must not be sent again.
    ///
    /// They were sent early to precede a newer message on their topic. Identified by [`RetainedMessage::since`].
    ahead: Vec<MessageId>,
}

/// Tracks which of a session's new subscriptions are still waiting for retained messages, indexed by topic filter.
///
/// A client may subscribe to thousands of filters at a time, and every live message must check whether an older
/// retained one has to go first.
#[derive(Debug, Default)]
pub(super) struct RetainedDeliveries {
    by_filter: BTreeMap<Box<str>, RetainedDelivery>,
    /// Number of retained messages sent early across the session's subscriptions, limited by [`AHEAD_MAX`].
    ahead: usize,
}

impl RetainedDeliveries {
    pub fn is_empty(&self) -> bool {
        self.by_filter.is_empty()
    }

    pub fn remove(&mut self, filter: &str) {
        if let Some(delivery) = self.by_filter.remove(filter) {
            self.ahead -= delivery.ahead.len();
        }
    }

    /// Starts sending retained messages to the subscription `filter`, restarting if that is already in progress.
    fn start(&mut self, filter: &str, options: SubscriptionOptions, before: MessageId) {
        self.remove(filter);
        let delivery = RetainedDelivery { options, cursor: Cursor::default(), before, ahead: Vec::new() };
        self.by_filter.insert(filter.into(), delivery);
    }

    /// Returns the filter and progress of the subscription whose retained messages are currently being sent.
    fn first(&self) -> Option<(&str, &RetainedDelivery)> {
        self.by_filter.first_key_value().map(|(filter, delivery)| (&**filter, delivery))
    }

    fn finish_first(&mut self) {
        if let Some((_, delivery)) = self.by_filter.pop_first() {
            self.ahead -= delivery.ahead.len();
        }
    }

    fn pending_for(&self, filter: &str, topic: &str, since: MessageId) -> Option<&RetainedDelivery> {
        let is_pending = |delivery: &&RetainedDelivery| {
            since < delivery.before
                && matches(filter, topic)
                && !delivery.ahead.contains(&since)
                && !delivery.cursor.has_passed(topic)
        };
        self.by_filter.get(filter).filter(is_pending)
    }

    fn mark_sent_ahead(&mut self, filter: &str, since: MessageId) {
        if let Some(delivery) = self.by_filter.get_mut(filter) {
            delivery.ahead.push(since);
            self.ahead += 1;
        }
    }
}

enum DeliveryStep {
    Queued,
    /// Delivery must continue later, because the client's queue is full or the topic scan reached its work limit for
    /// this call.
    Later,
    /// The current subscription has received all its retained messages.
    Done,
}

impl Router<'_> {
    /// Starts or restarts retained delivery for these subscriptions (MQTT 5.0 §3.3.1.3). Shared subscriptions get no
    /// retained messages (§4.8.2).
    pub(super) fn start_retained_deliveries(
        &mut self,
        slot: Slot,
        subscriptions: Vec<(String, SubscriptionOptions)>,
        effects: &mut BrokerEffects,
    ) {
        let before = self.sessions.new_message_id();
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        for (filter, options) in subscriptions {
            if Filter::parse(&filter).is_ok_and(|filter| filter.group().is_none()) {
                session.retained_deliveries.start(&filter, options, before);
            }
        }
        if !session.retained_deliveries.is_empty() {
            super::wake(session, effects);
        }
    }

    /// Queues retained messages while the client's window has room. With `force`, one is queued even if the window is
    /// full, so that a busy client is not starved.
    pub(super) fn deliver_retained(
        &mut self,
        now: Millis,
        slot: Slot,
        force: bool,
        steps: &mut usize,
        effects: &mut BrokerEffects,
    ) {
        let mut force = force;
        while *steps > 0 {
            let Some(session) = self.sessions.table.get(slot) else { return };
            let (Some((_, delivery)), Some(connection)) =
                (session.retained_deliveries.first(), session.connection.as_ref())
            else {
                return;
            };
            let fits = match delivery.options.qos {
                QoS::AtMostOnce => connection.unreliable.messages.is_empty(),
                _ => session.outgoing.len() < connection.window && connection.unreliable.messages.is_empty(),
            };
            let reliable = delivery.options.qos != QoS::AtMostOnce;
            if !(fits || force && reliable) {
                return;
            }
            force = false;
            match self.deliver_next_retained(now, slot, steps, effects) {
                DeliveryStep::Queued => {}
                DeliveryStep::Later => return,
                DeliveryStep::Done => {
                    if let Some(session) = self.sessions.table.get_mut(slot) {
                        session.retained_deliveries.finish_first();
                    }
                }
            }
        }
    }

    fn deliver_next_retained(
        &mut self,
        now: Millis,
        slot: Slot,
        steps: &mut usize,
        effects: &mut BrokerEffects,
    ) -> DeliveryStep {
        let Some(session) = self.sessions.table.get(slot) else { return DeliveryStep::Later };
        let Some((filter, delivery)) = session.retained_deliveries.first() else { return DeliveryStep::Later };
        let Ok(filter) = Filter::parse(filter) else { return DeliveryStep::Done };
        let mut cursor = delivery.cursor.clone();
        let is_deliverable = |retained: &RetainedMessage| {
            retained.since < delivery.before
                && !delivery.ahead.contains(&retained.since)
                && retained.message.expires_at.is_none_or(|at| at > now)
                && !is_denied(&self.sessions.limits.deny_subscribe, &session.owner, &retained.message.topic)
                && self.sessions.may_deliver_retained(retained)
        };
        let found = loop {
            match self.retained.messages.next(filter, &mut cursor, steps) {
                Some(retained) if is_deliverable(retained) => break Some(retained.message.clone()),
                Some(_) => {}
                None => break None,
            }
        };
        let options = delivery.options;
        let Some(message) = found else {
            if *steps > 0 {
                return DeliveryStep::Done;
            }
            self.move_cursor(slot, cursor);
            return DeliveryStep::Later;
        };
        let bytes = outgoing::bytes(&message) + ID_BYTES * usize::from(options.id.is_some());
        if options.qos.min(message.qos) != QoS::AtMostOnce && !self.evict_to_fit_retained(now, slot, bytes, effects) {
            return DeliveryStep::Later;
        }
        self.move_cursor(slot, cursor);
        self.queue_retained(slot, options, message, effects);
        DeliveryStep::Queued
    }

    /// Queues any undelivered retained message on a topic ahead of the newer message `live`. Otherwise, the stale value
    /// would arrive last [MQTT-4.6.0-6].
    ///
    /// If there is no room for both, the retained message is delivered when the search reaches it.
    pub(super) fn deliver_retained_ahead(
        &mut self,
        now: Millis,
        slot: Slot,
        live: &AppMessage,
        effects: &mut BrokerEffects,
    ) {
        let Some(session) = self.sessions.table.get(slot).filter(|session| !session.retained_deliveries.is_empty())
        else {
            return;
        };
        let Some((retained, _)) =
            self.retained.messages.get(&live.topic).filter(|(kept, _)| self.sessions.may_deliver_retained(kept))
        else {
            return;
        };
        let since = retained.since;
        let message = retained.message.clone();
        if message.expires_at.is_some_and(|at| at <= now) {
            return;
        }
        for filter in session.forms.filters(&message.topic) {
            let Some(options) = self.options_if_pending(slot, &filter, since, &message, live) else { continue };
            if !self.sessions.evict_to_fit(now, slot, outgoing::bytes(&message), false, effects) {
                return;
            }
            if let Some(session) = self.sessions.table.get_mut(slot) {
                session.retained_deliveries.mark_sent_ahead(&filter, since);
            }
            self.queue_retained(slot, options, message.clone(), effects);
        }
    }

    fn options_if_pending(
        &self,
        slot: Slot,
        filter: &str,
        since: MessageId,
        message: &AppMessage,
        live: &AppMessage,
    ) -> Option<SubscriptionOptions> {
        let session = self.sessions.table.get(slot)?;
        let delivery = session.retained_deliveries.pending_for(filter, &message.topic, since)?;
        let queue = &session.outgoing;
        let limits = &self.sessions.limits;
        let ids = ID_BYTES * (1 + session.forms.matches());
        let bytes = outgoing::bytes(message) + outgoing::bytes(live) + ids;
        let fits = match delivery.options.qos.min(message.qos) {
            QoS::AtMostOnce => session.connected(),
            _ if !session.connected() && live.qos == QoS::AtMostOnce => false,
            _ => queue.len() + 1 < limits.max_queued && queue.bytes + bytes <= limits.max_queued_bytes,
        };
        (fits && session.retained_deliveries.ahead < AHEAD_MAX).then_some(delivery.options)
    }

    fn queue_retained(
        &mut self,
        slot: Slot,
        options: SubscriptionOptions,
        message: Arc<AppMessage>,
        effects: &mut BrokerEffects,
    ) {
        let id = self.sessions.new_message_id();
        let qos = options.qos.min(message.qos);
        let ids = options.id.iter().map(|id| id.get()).collect();
        let offer = NewDelivery { id, message: &message, qos, retain: true, ids, share: None };
        if qos == QoS::AtMostOnce {
            self.sessions.queue_unreliable(slot, offer, effects);
        } else if let Some(waiting) = self.sessions.queue(slot, offer, effects) {
            effects.records.push(BrokerRecord::Queued { id, message, to: vec![waiting], received: None, moved: None });
        }
    }

    /// Returns `true` if a retained message of `bytes` can be queued now.
    ///
    /// QoS 1 and 2 messages of other clients are evicted only if this session's queue is empty. With a full budget,
    /// retained messages thus go out one at a time, and wait if nothing can be evicted.
    fn evict_to_fit_retained(&mut self, now: Millis, slot: Slot, bytes: usize, effects: &mut BrokerEffects) -> bool {
        let first = self.sessions.table.get(slot).is_some_and(|session| session.outgoing.len() == 0);
        // The message might have to wait in the queue, where it could be evicted.
        if !first && self.sessions.are_connected_over_half(bytes) {
            return false;
        }
        // A message larger than the whole budget is sent once the budget is unused.
        let alone = first && self.sessions.queue_budget.charge == 0;
        let fits = alone
            || self.sessions.has_queue_capacity(slot, bytes)
                && self.sessions.evict_to_fit(now, slot, bytes, first, effects);
        effects.poll_later |= first && !fits;
        fits
    }

    fn move_cursor(&mut self, slot: Slot, cursor: Cursor) {
        let session = self.sessions.table.get_mut(slot);
        if let Some(mut first) = session.and_then(|session| session.retained_deliveries.by_filter.first_entry()) {
            first.get_mut().cursor = cursor;
        }
    }
}
