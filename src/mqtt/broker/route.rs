//! Routes a message to the queues of all matching subscribers. [pure]

use std::collections::HashSet;
use std::sync::Arc;

use super::outgoing::{self, NewDelivery, OutgoingDelivery};
use super::record::{AppMessage, BrokerRecord, MessageId, Millis, QueuedDelivery, SessionId};
use super::session::{ClientSession, SubscriptionOptions};
use super::session_memory::LimitKind;
use super::table::Slot;
use super::{Broker, BrokerEffects, Source, shared_subscriptions, wake};
use crate::packet::{PacketId, QoS};
use crate::permissions::is_denied;
use crate::topic::subscriptions::Match;
use tidegate_common::observe::limit::Limit;

/// The default client ID prefix of Node-RED, which drops messages that carry several subscription identifiers.
///
/// Such clients get one copy per identifier instead, which the standard also allows (MQTT 5.0 §3.3.4).
const NODE_RED_PREFIX: &str = "nodered";

/// A session that receives a message, with the options of its matching subscriptions.
#[derive(Debug)]
pub(super) struct Target {
    slot: Slot,
    /// The maximum QoS granted to the subscription.
    qos: QoS,
    retain_as_published: bool,
    /// The full filter, if the subscription is shared.
    share: Option<Arc<str>>,
    ids: Vec<u32>,
}

impl Target {
    fn new(slot: Slot, options: &SubscriptionOptions, share: Option<Arc<str>>) -> Self {
        Self {
            slot,
            qos: options.qos,
            retain_as_published: options.retain_as_published,
            share,
            ids: options.id.iter().map(|id| id.get()).collect(),
        }
    }

    /// Merges two matching subscriptions of one client into one delivery with the highest QoS and all identifiers (MQTT
    /// 5.0 §3.3.4).
    fn merge(&mut self, other: &mut Self) {
        self.qos = self.qos.max(other.qos);
        self.retain_as_published |= other.retain_as_published;
        self.ids.append(&mut other.ids);
    }
}

impl Broker {
    /// Delivers a message to all subscribers, and retains it if its RETAIN flag is set. `from` is the publisher's
    /// session. The QoS 2 receipt in `received` is recorded atomically with the queue entries.
    pub(super) fn deliver(
        &mut self,
        now: Millis,
        message: &Arc<AppMessage>,
        from: Slot,
        received: Option<(SessionId, PacketId)>,
        effects: &mut BrokerEffects,
    ) {
        if message.retain && !self.retain(Some(from), message, true, effects) {
            self.log_limit(now, from, LimitKind::Retained, &message.topic, effects);
        }
        match (self.route(now, message, Source::Client(from), effects), received) {
            (Some((id, to)), _) => {
                effects.records.push(BrokerRecord::Queued { id, message: message.clone(), to, received, moved: None });
            }
            (None, Some((session, packet_id))) => effects.records.push(BrokerRecord::Received { session, packet_id }),
            (None, None) => {}
        }
    }

    /// Queues a message for all subscribers. Returns the message ID and the deliveries that must be written to the
    /// journal.
    pub(super) fn route(
        &mut self,
        now: Millis,
        message: &Arc<AppMessage>,
        source: Source,
        effects: &mut BrokerEffects,
    ) -> Option<(MessageId, Vec<QueuedDelivery>)> {
        let mut targets = std::mem::take(&mut self.targets);
        self.find_targets(message, source, &mut targets);
        let mut on_disk = None;
        for target in targets.iter().filter(|target| target.share.is_none()) {
            self.deliver_retained_ahead(now, target.slot, message, effects);
        }
        if !targets.is_empty() {
            let id = self.new_message_id();
            let (mut to, evicted, mut last) = (Vec::new(), self.queue_budget.evicted(), None);
            for target in targets.drain(..) {
                // A further copy for the same session needs its own ID, so that records can tell the copies apart.
                let own = (last == Some(target.slot)).then(|| self.new_message_id());
                last = Some(target.slot);
                let offer = NewDelivery {
                    id: own.unwrap_or(id),
                    message,
                    qos: target.qos.min(message.qos),
                    retain: message.retain && target.retain_as_published,
                    ids: target.ids,
                    share: target.share,
                };
                let waiting = self.offer(now, target.slot, offer, effects);
                to.extend(waiting.map(|waiting| QueuedDelivery { id: own, ..waiting }));
            }
            if evicted != self.queue_budget.evicted() {
                // Making room for a later subscriber may have evicted this message from an earlier one's queue.
                to.retain(|waiting: &QueuedDelivery| self.is_queued(waiting.session, waiting.id.unwrap_or(id)));
            }
            on_disk = Some((id, to)).filter(|(_, to)| !to.is_empty());
        }
        self.targets = targets;
        on_disk
    }

    /// Collects the recipients of a message into `targets`, sorted by session.
    fn find_targets(&mut self, message: &AppMessage, source: Source, targets: &mut Vec<Target>) {
        // Thousands of groups may match, so `chosen` is a set: searching a list for every member would be too slow.
        let (mut turns, mut chosen) = (Vec::new(), HashSet::new());
        let (sessions, authority) = (&self.sessions, &*self.authority);
        let (limits, denied) = (&self.limits, &self.limits.deny_subscribe);
        let bytes = outgoing::bytes(message) + outgoing::extra_bytes(&[0], None);
        let open = |slot: Slot| {
            let owner = || sessions.get(slot).map_or("", |session| &session.owner);
            let back = source == Source::Bridge && sessions.get(slot).is_some_and(|session| session.bridge);
            !back && (denied.is_empty() || !is_denied(denied, owner(), &message.topic))
        };
        self.subscriptions.matches(&message.topic, |found| match found {
            Match::Each(subscribers) => {
                let own = |slot| source == Source::Client(slot);
                let is_recipient =
                    |(slot, options): &&(Slot, SubscriptionOptions)| !(options.no_local && own(*slot)) && open(*slot);
                let recipients = subscribers.iter().filter(is_recipient);
                targets.extend(recipients.map(|(slot, options)| Target::new(*slot, options, None)));
            }
            Match::OneOf { filter, members } => {
                let bytes = bytes + filter.len();
                let eligible = members.iter().filter_map(|member| Some((sessions.get(member.0)?, member)));
                let eligible = eligible.filter(|(session, (slot, options))| {
                    let reliable = session.persistent && options.qos.min(message.qos) != QoS::AtMostOnce;
                    (session.connected() || reliable) && open(*slot)
                });
                let rank = |(session, (slot, options)): &(&ClientSession, &(Slot, SubscriptionOptions))| {
                    let qos = options.qos.min(message.qos);
                    let has_capacity_left = shared_subscriptions::has_capacity(session, qos, bytes, limits);
                    shared_subscriptions::member_rank(session, has_capacity_left, chosen.contains(slot))
                };
                let is_member =
                    |session: &ClientSession| shared_subscriptions::is_still_member(authority, session, filter);
                let next = eligible.clone().min_by_key(rank).map(|best| match is_member(best.0) {
                    true => best,
                    false => eligible.filter(|other| is_member(other.0)).min_by_key(rank).unwrap_or(best),
                });
                if let Some((_, (slot, options))) = next {
                    turns.push(*slot);
                    chosen.insert(*slot);
                    targets.push(Target::new(*slot, options, Some(filter.clone())));
                }
            }
        });
        for slot in turns {
            if let Some(session) = self.sessions.get_mut(slot) {
                session.shared_turn = self.next_turn;
                self.next_turn += 1;
            }
        }
        if targets.len() > 1 {
            // The stable sort keeps the deterministic order of the filters.
            targets.sort_by_key(|target| (target.slot, target.share.is_some()));
            let sessions = &self.sessions;
            let needs_copy_per_id = |slot| sessions.get(slot).is_some_and(|s| s.client_id.starts_with(NODE_RED_PREFIX));
            targets.dedup_by(|later, earlier| {
                let same = later.slot == earlier.slot
                    && later.share.is_none()
                    && earlier.share.is_none()
                    && (later.ids.is_empty() || earlier.ids.is_empty() || !needs_copy_per_id(later.slot));
                if same {
                    earlier.merge(later);
                }
                same
            });
        }
    }

    /// Queues a message for one session if the limits allow it. Returns the delivery if it must be written to the
    /// journal.
    pub(super) fn offer(
        &mut self,
        now: Millis,
        slot: Slot,
        offer: NewDelivery<'_>,
        effects: &mut BrokerEffects,
    ) -> Option<QueuedDelivery> {
        if offer.qos == QoS::AtMostOnce {
            self.offer_unreliable(now, slot, offer, effects);
            return None;
        }
        let session = self.sessions.get_mut(slot)?;
        if !session.connected() && !session.persistent {
            return None;
        }
        let bytes = offer.bytes();
        if !self.has_queue_capacity(slot, bytes) {
            self.drop_expired(now, slot, effects);
            if !self.has_queue_capacity(slot, bytes) {
                self.over_limit(slot, Limit::MqttQueue);
                self.counts.dropped.full += 1;
                return None;
            }
        }
        if !self.evict_to_fit(now, slot, bytes, true, effects) {
            self.over_limit(slot, Limit::MqttAllQueues);
            self.counts.dropped.total += 1;
            return None;
        }
        self.queue(slot, offer, effects)
    }

    /// Queues a QoS 1 or 2 message without checking the byte limits.
    pub(super) fn queue(
        &mut self,
        slot: Slot,
        offer: NewDelivery<'_>,
        effects: &mut BrokerEffects,
    ) -> Option<QueuedDelivery> {
        let session = self.sessions.get_mut(slot)?;
        let mut delivery = OutgoingDelivery::new(offer);
        if delivery.qos == QoS::ExactlyOnce {
            delivery.packet_id = session.outgoing.take_packet_id();
            if delivery.packet_id.is_none() {
                self.over_limit(slot, Limit::MqttQueue);
                self.counts.dropped.full += 1;
                return None;
            }
        }
        let waiting = session.persistent.then(|| delivery.to_record(session.id));
        session.outgoing.push(delivery);
        wake(session, effects);
        self.update_usage(slot);
        self.warn_if_nearly_full(effects);
        waiting
    }

    fn is_queued(&mut self, session: SessionId, id: MessageId) -> bool {
        let session = self.by_id.get(&session).and_then(|slot| self.sessions.get_mut(*slot));
        session.is_some_and(|session| session.outgoing.find_queued(id).is_some())
    }

    /// Returns `true` if the session's own limits allow another message of `bytes`. An empty queue accepts any size.
    pub(super) fn has_queue_capacity(&self, slot: Slot, bytes: usize) -> bool {
        self.sessions.get(slot).is_some_and(|session| session.outgoing.has_capacity(bytes, &self.limits))
    }

    /// Queues a QoS 0 message for a connected client. A slow client loses its oldest QoS 0 messages, so that it does
    /// not affect others.
    fn offer_unreliable(&mut self, now: Millis, slot: Slot, offer: NewDelivery<'_>, effects: &mut BrokerEffects) {
        let bytes = offer.bytes();
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let Some(connection) = session.connection.as_mut() else { return };
        let queue = &mut connection.unreliable;
        while !queue.messages.is_empty() && queue.bytes + bytes > self.limits.max_queued_bytes {
            queue.pop();
            self.overruns.add(Limit::MqttQueueBytes, &session.client_id);
            self.counts.dropped.slow += 1;
        }
        self.update_usage(slot);
        if !self.evict_to_fit(now, slot, bytes, false, effects) {
            self.over_limit(slot, Limit::MqttAllQueues);
            self.counts.dropped.slow += 1;
            return;
        }
        self.queue_unreliable(slot, offer, effects);
    }

    /// Queues a QoS 0 message without checking the limits.
    pub(super) fn queue_unreliable(&mut self, slot: Slot, offer: NewDelivery<'_>, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let Some(connection) = session.connection.as_mut() else { return };
        connection.unreliable.push(OutgoingDelivery::new(offer));
        wake(session, effects);
        self.update_usage(slot);
    }

    /// Drops expired messages from a session's queue to make room.
    fn drop_expired(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let before = session.outgoing.len();
        for id in session.outgoing.drop_expired(now) {
            if session.persistent {
                effects.records.push(BrokerRecord::OutgoingDone { session: session.id, id });
            }
        }
        let gone = before - session.outgoing.len();
        self.counts.dropped.expired += gone as u64;
        self.update_usage(slot);
    }

    pub(super) fn finish_delivery(&mut self, slot: Slot, delivery: &OutgoingDelivery, effects: &mut BrokerEffects) {
        self.update_usage(slot);
        if let Some(session) = self.sessions.get(slot).filter(|s| s.persistent) {
            effects.records.push(BrokerRecord::OutgoingDone { session: session.id, id: delivery.id });
        }
    }
}
