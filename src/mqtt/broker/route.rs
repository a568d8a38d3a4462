//! Routes a message to the queues of all matching subscribers. `[pure]`

use std::collections::HashSet;
use std::sync::Arc;

use super::outgoing::{self, NewDelivery};
use super::record::{AppMessage, BrokerRecord, MessageId, Millis, QueuedDelivery, SessionId};
use super::retained::RetainedStore;
use super::session::{ClientSession, SubscriptionOptions};
use super::session_memory::LimitKind;
use super::sessions::Sessions;
use super::shared_subscriptions::MemberOffer;
use super::table::Slot;
use super::{BrokerEffects, Source, shared_subscriptions};
use crate::packet::{PacketId, QoS};
use crate::permissions::is_denied;
use crate::topic::subscriptions::Match;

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

/// Puts messages into the queues of subscribers. `retained_delivery` and `shared_subscriptions` have its other methods.
pub(super) struct Router<'a> {
    pub sessions: &'a mut Sessions,
    pub retained: &'a mut RetainedStore,
}

impl Router<'_> {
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
        if message.retain && !self.retained.retain(self.sessions, Some(from), message, true, effects) {
            self.sessions.log_limit(now, from, LimitKind::Retained, &message.topic, effects);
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
        if self.sessions.subscriptions.is_empty() {
            return None;
        }
        let mut targets = std::mem::take(&mut self.sessions.targets);
        self.find_targets(message, source, &mut targets);
        let mut on_disk = None;
        for target in targets.iter().filter(|target| target.share.is_none()) {
            self.deliver_retained_ahead(now, target.slot, message, effects);
        }
        if !targets.is_empty() {
            let id = self.sessions.new_message_id();
            let mut to = Vec::new();
            let evicted = self.sessions.queue_budget.evicted();
            let mut last = None;
            for target in targets.drain(..) {
                // A further copy for the same session needs its own ID, so that records can tell the copies apart.
                let copy_id = (last == Some(target.slot)).then(|| self.sessions.new_message_id());
                last = Some(target.slot);
                let offer = NewDelivery {
                    id: copy_id.unwrap_or(id),
                    message,
                    qos: target.qos.min(message.qos),
                    retain: message.retain && target.retain_as_published,
                    ids: target.ids,
                    share: target.share,
                };
                let waiting = self.sessions.offer(now, target.slot, offer, effects);
                to.extend(waiting.map(|waiting| QueuedDelivery { id: copy_id, ..waiting }));
            }
            if evicted != self.sessions.queue_budget.evicted() {
                // Making room for a later subscriber may have evicted this message from an earlier one's queue.
                to.retain(|waiting: &QueuedDelivery| self.is_queued(waiting.session, waiting.id.unwrap_or(id)));
            }
            on_disk = Some((id, to)).filter(|(_, to)| !to.is_empty());
        }
        self.sessions.targets = targets;
        on_disk
    }

    /// Collects the recipients of a message into `targets`, sorted by session.
    fn find_targets(&mut self, message: &AppMessage, source: Source, targets: &mut Vec<Target>) {
        // Thousands of groups may match, so `chosen` is a set: searching a list for every member would be too slow.
        let mut turns = Vec::new();
        let mut chosen = HashSet::new();
        let sessions = &self.sessions.table;
        let authority = &*self.sessions.authority;
        let limits = &self.sessions.limits;
        let denied = &self.sessions.limits.deny_subscribe;
        let bytes = outgoing::bytes(message) + outgoing::extra_bytes(&[0], None);
        let open = |slot: Slot| {
            let owner = || sessions.get(slot).map_or("", |session| &session.owner);
            let back = source == Source::Bridge && sessions.get(slot).is_some_and(|session| session.bridge);
            !back && (denied.is_empty() || !is_denied(denied, owner(), &message.topic))
        };
        self.sessions.subscriptions.matches(&message.topic, |found| match found {
            Match::Each(subscribers) => {
                let is_publisher = |slot| source == Source::Client(slot);
                let is_recipient = |(slot, options): &&(Slot, SubscriptionOptions)| {
                    !(options.no_local && is_publisher(*slot)) && open(*slot)
                };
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
                    let offer =
                        MemberOffer { has_capacity: has_capacity_left, is_chosen_already: chosen.contains(slot) };
                    shared_subscriptions::member_rank(session, offer)
                };
                let is_member =
                    |session: &ClientSession| shared_subscriptions::is_still_member(authority, session, filter);
                let next = eligible.clone().min_by_key(rank).map(|best| {
                    if is_member(best.0) {
                        best
                    } else {
                        eligible.filter(|other| is_member(other.0)).min_by_key(rank).unwrap_or(best)
                    }
                });
                if let Some((_, (slot, options))) = next {
                    turns.push(*slot);
                    chosen.insert(*slot);
                    targets.push(Target::new(*slot, options, Some(filter.clone())));
                }
            }
        });
        for slot in turns {
            if let Some(session) = self.sessions.table.get_mut(slot) {
                session.shared_turn = self.sessions.next_turn;
                self.sessions.next_turn += 1;
            }
        }
        self.merge_targets(targets);
    }

    /// Sorts `targets` by session, and merges those that one copy of the message serves.
    fn merge_targets(&self, targets: &mut Vec<Target>) {
        if targets.len() > 1 {
            // The stable sort keeps the deterministic order of the filters.
            targets.sort_by_key(|target| (target.slot, target.share.is_some()));
            let sessions = &self.sessions.table;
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

    fn is_queued(&mut self, session: SessionId, id: MessageId) -> bool {
        let session = self.sessions.by_id.get(&session).and_then(|slot| self.sessions.table.get_mut(*slot));
        session.is_some_and(|session| session.outgoing.find_queued(id).is_some())
    }
}
