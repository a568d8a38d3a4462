//! Shared subscriptions (MQTT 5.0 §4.8.2): chooses the group member for a message, and reassigns the messages of
//! members that leave. `[pure]`

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use super::outgoing::{self, NewDelivery, OutgoingDelivery};
use super::record::{AppMessage, BrokerRecord, MessageId, Millis, QueuedDelivery, SessionId};
use super::route::Router;
use super::session::{ClientSession, SubscriptionOptions};
use super::table::Slot;
use super::{Authority, BrokerEffects, Limits, TopicPermissions};
use crate::packet::QoS;
use crate::permissions::is_denied;
use crate::topic::Filter;
use tidegate_common::observe::limit::Limit;

/// Returns `true` if the session's own limits allow one more message without dropping any.
pub(super) fn has_capacity(session: &ClientSession, qos: QoS, bytes: usize, limits: &Limits) -> bool {
    match (qos, &session.connection) {
        // A QoS 0 message can always be queued, but beyond this limit it displaces older ones.
        (QoS::AtMostOnce, Some(connection)) => connection.unreliable.bytes + bytes <= limits.max_queued_bytes,
        (QoS::AtMostOnce, None) => false,
        _ => session.outgoing.has_capacity(bytes, limits),
    }
}

/// Returns `false` for an offline session whose identity was blocked, or has lost the right to the group `share`.
///
/// Such a session gets a message only if no other member can, because an unreadable devices file blocks everyone.
pub(super) fn is_still_member(authority: &dyn Authority, session: &ClientSession, share: &str) -> bool {
    let may_join = |f: Filter<'_>| authority.may_join(&session.owner, f.group().unwrap_or_default(), f.pattern());
    session.connected() || Filter::parse(share).is_ok_and(may_join)
}

/// The facts about one group member that depend on the message.
#[derive(Clone, Copy)]
pub(super) struct MemberOffer {
    pub has_capacity: bool,
    pub is_chosen_already: bool,
}

/// Ranks a member of a shared subscription for delivery. The member with the lowest rank gets the message.
///
/// MQTT 5.0 §4.8.2 leaves the choice to the server. Members with a full queue come last, so that a stalled one cannot
/// swallow messages. Of the rest, members with an open window come first, then other connected ones, then offline ones.
/// Ties go to the shortest queue, then to the least recently chosen member.
pub(super) fn member_rank(session: &ClientSession, offer: MemberOffer) -> impl Ord + use<> {
    let waiting = session.outgoing.len();
    let (class, load) = match session.connection.as_ref().filter(|connection| !connection.closing) {
        Some(connection) if waiting < connection.window => (0, waiting + connection.unreliable.messages.len()),
        Some(connection) => (1, waiting + connection.unreliable.messages.len()),
        None => (2, waiting),
    };
    (!offer.has_capacity, class, offer.is_chosen_already, load, session.shared_turn)
}

/// The remaining members of a shared subscription, to which undelivered messages are reassigned when a client leaves.
///
/// They are tried round-robin, offline clients last.
struct GroupMembers {
    filter: Arc<str>,
    online: VecDeque<(Slot, SubscriptionOptions)>,
    offline: VecDeque<(Slot, SubscriptionOptions)>,
}

/// The group member whose messages are being reassigned.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DepartedMember {
    Ended {
        session: SessionId,
        persistent: bool,
    },
    /// The client disconnected, but its session persists.
    Offline(SessionId),
}

impl Router<'_> {
    /// Reassigns an ended session's shared subscription messages to other members.
    ///
    /// QoS 2 messages that were sent must not be reassigned [MQTT-4.8.2-5]. QoS 1 messages should be, even if they were
    /// sent (§4.8.2).
    pub(super) fn reassign_all(&mut self, now: Millis, session: &mut ClientSession, effects: &mut BrokerEffects) {
        let free = |d: &OutgoingDelivery| d.qos == QoS::AtLeastOnce || d.is_unseen();
        let departed = DepartedMember::Ended { session: session.id, persistent: session.persistent };
        let mut candidates = HashMap::new();
        for delivery in std::mem::take(&mut session.outgoing.queue) {
            if free(&delivery)
                && !delivery.expired(now)
                && let Some(candidates) = self.group_members(now, &delivery, departed, &mut candidates)
                && self.reassign(now, &delivery, departed, candidates, effects).is_err()
            {
                self.sessions.overruns.add(Limit::MqttQueue, &session.client_id);
                self.sessions.counts.dropped.full += 1;
            }
        }
    }

    /// Reassigns the unsent messages of a member that went offline to connected members with persistent sessions.
    ///
    /// Sent messages wait for the client to return, which is required for QoS 2 [MQTT-4.8.2-4] and allowed for QoS 1
    /// (§4.8.2).
    pub(super) fn reassign_unsent(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get(slot).filter(|s| s.persistent && !s.connected()) else { return };
        let departed = DepartedMember::Offline(session.id);
        let free = |d: &&OutgoingDelivery| d.share.is_some() && d.is_unseen() && !d.expired(now);
        let free: Vec<_> = session.outgoing.queue.iter().filter(free).map(|d| d.id).collect();
        let mut candidates = HashMap::new();
        for id in free {
            // The message may have been evicted to make room for the earlier ones.
            let Some(session) = self.sessions.table.get_mut(slot) else { return };
            let Some(delivery) = session.outgoing.remove(id) else { continue };
            self.sessions.update_usage(slot);
            let passed = match self.group_members(now, &delivery, departed, &mut candidates) {
                Some(candidates) => self.reassign(now, &delivery, departed, candidates, effects),
                None => Err(()),
            };
            if passed.is_err()
                && let Some(session) = self.sessions.table.get_mut(slot)
            {
                session.outgoing.restore(delivery);
                self.sessions.update_usage(slot);
            }
        }
    }

    /// Removes queued messages that a reconnected client may no longer receive, reassigning those of shared
    /// subscriptions. QoS 2 exchanges that have started must complete.
    pub(super) fn remove_denied_messages(
        &mut self,
        now: Millis,
        slot: Slot,
        rules: &dyn TopicPermissions,
        effects: &mut BrokerEffects,
    ) {
        let Some(session) = self.sessions.table.get(slot) else { return };
        let departed = DepartedMember::Ended { session: session.id, persistent: session.persistent };
        let free = |d: &&OutgoingDelivery| d.qos == QoS::AtLeastOnce || d.is_unseen();
        let free = session.outgoing.queue.iter().filter(free);
        let is_lost = |d: &&OutgoingDelivery| {
            let group = d.share.as_deref().and_then(|share| Filter::parse(share).ok()?.group());
            !rules.may_receive(group, &d.message.topic)
        };
        let lost: Vec<_> = free.filter(is_lost).map(|d| d.id).collect();
        let mut candidates = HashMap::new();
        for id in lost {
            // The message may have been evicted to make room for the earlier ones.
            let Some(session) = self.sessions.table.get_mut(slot) else { return };
            let Some(delivery) = session.outgoing.remove(id) else { continue };
            self.sessions.update_usage(slot);
            if !delivery.expired(now)
                && let Some(candidates) = self.group_members(now, &delivery, departed, &mut candidates)
                && self.reassign(now, &delivery, departed, candidates, effects).is_err()
            {
                self.sessions.over_limit(slot, Limit::MqttQueue);
                self.sessions.counts.dropped.full += 1;
            }
            self.sessions.finish_delivery(slot, &delivery, effects);
        }
    }

    /// Returns the members of the shared subscription to which an undelivered message can be reassigned. The result is
    /// cached per group in `known`.
    fn group_members<'a>(
        &self,
        now: Millis,
        delivery: &OutgoingDelivery,
        departed: DepartedMember,
        known: &'a mut HashMap<Arc<str>, GroupMembers>,
    ) -> Option<&'a mut GroupMembers> {
        let share = delivery.share.as_ref()?;
        if !known.contains_key(share) {
            let group = self.sessions.subscriptions.group(Filter::parse(share).ok()?)?;
            let mut candidates =
                GroupMembers { filter: group.filter().clone(), online: VecDeque::new(), offline: VecDeque::new() };
            for &(slot, options) in group.members() {
                let Some(session) = self.sessions.table.get(slot) else { continue };
                // Skip sessions that are about to be removed: many can expire at the same time.
                let lasts = session.expires_at.is_none_or(|at| at > now);
                let open = session.connection.as_ref().is_some_and(|connection| !connection.closing);
                match departed {
                    DepartedMember::Offline(id) if id == session.id || !session.persistent || !open => {}
                    DepartedMember::Offline(_) if options.qos == QoS::AtMostOnce => {}
                    _ if open => candidates.online.push_back((slot, options)),
                    _ if session.persistent && lasts && options.qos != QoS::AtMostOnce => {
                        candidates.offline.push_back((slot, options));
                    }
                    _ => {}
                }
            }
            let is_member = |(slot, _): &(Slot, SubscriptionOptions)| {
                self.sessions
                    .table
                    .get(*slot)
                    .is_some_and(|session| is_still_member(&*self.sessions.authority, session, share))
            };
            if candidates.offline.iter().any(is_member) {
                candidates.offline.retain(is_member);
            }
            known.insert(share.clone(), candidates);
        }
        known.get_mut(share)
    }

    /// Moves an undelivered message to the next member of its shared subscription that has queue space, and fails if
    /// there is none.
    ///
    /// Full members are removed from the rotation.
    fn reassign(
        &mut self,
        now: Millis,
        delivery: &OutgoingDelivery,
        departed: DepartedMember,
        candidates: &mut GroupMembers,
        effects: &mut BrokerEffects,
    ) -> Result<(), ()> {
        let message = &delivery.message;
        let bytes = outgoing::bytes(message) + outgoing::extra_bytes(&[0], Some(&candidates.filter));
        for members in [&mut candidates.online, &mut candidates.offline] {
            for _ in 0..members.len() {
                let Some((slot, options)) = members.pop_front() else { break };
                let qos = options.qos.min(message.qos);
                let Some(session) = self.sessions.table.get(slot) else { continue };
                if is_denied(&self.sessions.limits.deny_subscribe, &session.owner, &message.topic) {
                    members.push_back((slot, options));
                    continue;
                }
                if !has_capacity(session, qos, bytes, &self.sessions.limits) {
                    continue;
                }
                if matches!(departed, DepartedMember::Offline(_))
                    && !self.sessions.evict_to_fit(now, slot, bytes, false, effects)
                {
                    return Err(()); // the message can stay in its queue, so evict nothing for it
                }
                let offer = NewDelivery {
                    id: self.sessions.new_message_id(),
                    message,
                    qos,
                    retain: message.retain && options.retain_as_published,
                    ids: options.id.iter().map(|id| id.get()).collect(),
                    share: Some(candidates.filter.clone()),
                };
                let id = offer.id;
                members.push_back((slot, options));
                // `None` means that nothing goes to disk, or that the budget was full and `offer` counted the drop.
                if let Some(waiting) = self.sessions.offer(now, slot, offer, effects) {
                    effects.records.push(moved(id, message, waiting, departed, delivery.id));
                }
                if let Some(connection) = self.sessions.table.get_mut(slot).and_then(|s| s.connection.as_mut()) {
                    connection.has_reassigned_qos_2 |= qos == QoS::ExactlyOnce;
                }
                return Ok(());
            }
        }
        Err(())
    }
}

fn moved(
    id: MessageId,
    message: &Arc<AppMessage>,
    waiting: QueuedDelivery,
    departed: DepartedMember,
    old: MessageId,
) -> BrokerRecord {
    let from = match departed {
        DepartedMember::Offline(session) | DepartedMember::Ended { session, persistent: true } => Some(session),
        DepartedMember::Ended { persistent: false, .. } => None,
    };
    let moved = from.map(|session| (session, old));
    BrokerRecord::Queued { id, message: message.clone(), to: vec![waiting], received: None, moved }
}
