//! Queues messages in sessions, tracks their bytes, and evicts messages when the total exceeds its limit. `[pure]`
//!
//! Each connected session may queue [`Limits::guaranteed_bytes`](super::Limits) for free. Anything beyond that, and
//! everything queued for offline clients, counts against [`Limits::max_total_bytes`](super::Limits). When that budget
//! is exhausted, the largest queues lose messages, starting with those of offline clients.
//!
//! Connected clients have that priority only for half of the budget, because they may never acknowledge. Beyond it,
//! their queues lose messages first, and each gets little more in flight.

use std::collections::BTreeSet;

use super::outgoing::{NewDelivery, OutgoingDelivery};
use super::record::{BrokerRecord, Millis, QueuedDelivery};
use super::session::ClientSession;
use super::sessions::Sessions;
use super::table::Slot;
use super::{BrokerEffects, NOTICE_INTERVAL_MS, Notice};
use super::{session_memory, wake};
use crate::packet::QoS;
use tidegate_common::observe::limit::Limit;

/// Maximum number of queues searched for an evictable message, largest first. Messages in flight cannot be evicted.
const VICTIMS_MAX: usize = 8;

/// High and low watermarks for the warning about queue memory, in percent. After a warning, usage must fall to the low
/// one before it can repeat.
const NEARLY_FULL_PERCENT: usize = 80;
const RELIEVED_PERCENT: usize = 70;

/// The memory that one session uses for queued messages and other state, as counted toward the broker-wide limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SessionUsage {
    messages: usize,
    bytes: usize,
    /// Bytes that count against `max_total_bytes`.
    pub charge: usize,
    /// Bytes of queued QoS 0 messages.
    unreliable: usize,
    offline: bool,
    /// Bytes of session state other than messages.
    pub state_bytes: usize,
}

impl SessionUsage {
    fn of(session: &ClientSession, guaranteed: usize) -> Self {
        let unreliable = session.connection.as_ref().map_or(0, |connection| connection.unreliable.bytes);
        let bytes = session.outgoing.bytes + unreliable;
        let offline = !session.connected();
        let charge = if offline { bytes } else { bytes.saturating_sub(guaranteed) };
        let state_bytes = session_memory::session_bytes(session);
        Self { messages: session.outgoing.len(), bytes, charge, unreliable, offline, state_bytes }
    }

    /// Returns how many more bytes would count against the shared queue limit if this session queued a message of
    /// `bytes`.
    fn added_charge(&self, bytes: usize, guaranteed: usize) -> usize {
        let free = if self.offline { 0 } else { guaranteed };
        (self.bytes + bytes).saturating_sub(free) - self.charge
    }
}

/// The session for whose new message others must make room.
#[derive(Clone, Copy, Default)]
struct Requester {
    /// Its bytes that count against `max_total_bytes`, with that message.
    charge: usize,
    is_offline: bool,
    /// Whether it is connected, and already has more than its guaranteed bytes.
    has_backlog: bool,
}

/// Tracks the memory used by all sessions, and sorts their queues by size so that messages can be dropped from the
/// largest first.
#[derive(Debug, Default)]
pub(super) struct QueueBudget {
    pub messages: usize,
    pub bytes: usize,
    pub charge: usize,
    /// The part of `charge` that connected sessions have.
    connected_charge: usize,
    /// Memory used by subscriptions, wills and other session state apart from messages, in bytes. Each session's
    /// guaranteed allowance is not counted.
    pub state_bytes: usize,
    /// The sessions' QoS 1 and 2 queues, sorted to choose where to drop messages when memory runs out.
    ///
    /// Each entry is (is offline, bytes, session). Eviction starts with the last entry: the largest queue of an offline
    /// client.
    queues: BTreeSet<(bool, usize, Slot)>,
    /// QoS 0 queues that count against the budget, ordered by size.
    unreliable: BTreeSet<(usize, Slot)>,
    nearly_full: bool,
    /// Total number of QoS 1 and 2 messages evicted to stay within the budget.
    evicted: u64,
}

impl QueueBudget {
    /// Updates the totals and rankings after a session's usage changed from `old` to `new`.
    pub fn change(&mut self, slot: Slot, old: SessionUsage, new: SessionUsage) {
        self.messages = self.messages - old.messages + new.messages;
        self.bytes = self.bytes - old.bytes + new.bytes;
        self.charge = self.charge - old.charge + new.charge;
        let connected = |usage: &SessionUsage| if usage.offline { 0 } else { usage.charge };
        self.connected_charge = self.connected_charge - connected(&old) + connected(&new);
        let queue = |b: &SessionUsage| (b.charge > 0 && b.messages > 0).then_some((b.offline, b.charge, slot));
        let unreliable = |b: &SessionUsage| (b.charge > 0 && b.unreliable > 0).then_some((b.unreliable, slot));
        replace(&mut self.queues, queue(&old), queue(&new));
        replace(&mut self.unreliable, unreliable(&old), unreliable(&new));
    }

    pub fn evicted(&self) -> u64 {
        self.evicted
    }
}

fn replace<T: Ord>(set: &mut BTreeSet<T>, old: Option<T>, new: Option<T>) {
    if old != new {
        old.map(|old| set.remove(&old));
        set.extend(new);
    }
}

impl Sessions {
    /// Recounts a session's usage. Must be called after every change to its queues, its state or its connection.
    pub(super) fn update_usage(&mut self, slot: Slot) {
        let Some(session) = self.table.get_mut(slot) else { return };
        let new = SessionUsage::of(session, self.limits.guaranteed_bytes);
        let old = std::mem::replace(&mut session.usage, new);
        if old != new {
            let owner = session.owner.clone();
            self.apply_usage_change(slot, &owner, old, new);
        }
    }

    pub(super) fn apply_usage_change(&mut self, slot: Slot, owner: &str, old: SessionUsage, new: SessionUsage) {
        let share = self.limits.session_memory;
        let before = share.charge(old.state_bytes);
        let after = share.charge(new.state_bytes);
        if before != after {
            self.queue_budget.state_bytes = self.queue_budget.state_bytes - before + after;
            self.owners.update_state_bytes(owner, before, after);
        }
        self.queue_budget.change(slot, old, new);
    }

    /// Drops queued messages until a new message of size `bytes` fits the memory limit, and returns whether it fits.
    /// Drops only QoS 0 unless `reliable` is set.
    pub(super) fn evict_to_fit(
        &mut self,
        now: Millis,
        slot: Slot,
        bytes: usize,
        reliable: bool,
        effects: &mut BrokerEffects,
    ) -> bool {
        let max = self.limits.max_total_bytes;
        loop {
            let Some(usage) = self.table.get(slot).map(|session| session.usage) else { return false };
            let more = usage.added_charge(bytes, self.limits.guaranteed_bytes);
            if more == 0 || self.queue_budget.charge + more <= max {
                return true;
            }
            let requester = Requester {
                charge: usage.charge + more,
                is_offline: usage.offline,
                has_backlog: !usage.offline && usage.charge > 0,
            };
            if more > max || !self.evict(now, requester, reliable, effects) {
                return false;
            }
        }
    }

    /// Evicts messages until usage is within the budget, for example after a disconnect or a lowered limit.
    pub(super) fn enforce_queue_budget(&mut self, now: Millis, effects: &mut BrokerEffects) {
        let nobody = Requester::default();
        while self.queue_budget.charge > self.limits.max_total_bytes && self.evict(now, nobody, true, effects) {}
    }

    /// Returns `true` if `session` must acknowledge a message before it gets another. Messages in flight cannot be evicted.
    pub(super) fn is_window_full(&self, session: &ClientSession) -> bool {
        let in_flight = &session.outgoing.in_flight;
        let bytes = || in_flight.iter().map(OutgoingDelivery::bytes).sum::<usize>();
        session.connection.as_ref().is_none_or(|connection| in_flight.len() >= connection.window)
            || self.are_connected_over_half(0) && bytes() > self.limits.guaranteed_bytes
    }

    /// Returns `true` if connected sessions use more than half of the budget, with `more_bytes`.
    pub(super) fn are_connected_over_half(&self, more_bytes: usize) -> bool {
        self.queue_budget.connected_charge + more_bytes > self.limits.max_total_bytes / 2
    }

    /// Returns the QoS 1 and 2 queue that must lose a message for `requester`.
    fn victim(&self, requester: Requester) -> Option<Slot> {
        let queues = &self.queue_budget.queues;
        let can_lose = |slot| self.table.get(slot).is_some_and(|session| session.outgoing.oldest_unsent().is_some());
        if self.are_connected_over_half(0) {
            let mut connected = queues.range(..(true, 0, 0)).rev().take(VICTIMS_MAX);
            let found = connected
                .find(|(_, bytes, slot)| (requester.is_offline || *bytes > requester.charge) && can_lose(*slot));
            if found.is_some() || requester.has_backlog {
                return found.map(|(.., slot)| *slot);
            }
        }
        let mut largest = queues.iter().rev().take(VICTIMS_MAX);
        let found =
            largest.find(|(is_offline, bytes, slot)| (*is_offline || *bytes > requester.charge) && can_lose(*slot));
        found.map(|(.., slot)| *slot)
    }

    /// Drops the oldest message of a large queue to free memory. Tries QoS 0 queues first.
    fn evict(&mut self, now: Millis, requester: Requester, reliable: bool, effects: &mut BrokerEffects) -> bool {
        if let Some(&(_, slot)) = self.queue_budget.unreliable.last() {
            return self.drop_unreliable(slot);
        }
        if !reliable {
            return false;
        }
        let Some(slot) = self.victim(requester) else { return false };
        let Some(session) = self.table.get_mut(slot) else { return false };
        let Some(delivery) = session.outgoing.drop_oldest() else { return false };
        session.evicted += 1;
        if session.eviction_logged_at.is_none_or(|at| at + NOTICE_INTERVAL_MS <= now) {
            session.eviction_logged_at = Some(now);
            let client_id = session.client_id.clone();
            let messages = std::mem::take(&mut session.evicted);
            effects.notices.push(Notice::Evicted { client_id, messages });
        }
        self.over_limit(slot, Limit::MqttAllQueues);
        self.counts.dropped.total += 1;
        self.queue_budget.evicted += 1;
        self.finish_delivery(slot, &delivery, effects);
        true
    }

    /// Requests a log warning when the message queues come close to their shared memory limit.
    pub(super) fn warn_if_nearly_full(&mut self, effects: &mut BrokerEffects) {
        let bytes = self.queue_budget.charge;
        let bytes_max = self.limits.max_total_bytes;
        let percent = |percent: usize| bytes_max / 100 * percent;
        if !self.queue_budget.nearly_full && bytes >= percent(NEARLY_FULL_PERCENT) && bytes > 0 {
            self.queue_budget.nearly_full = true;
            effects.notices.push(Notice::NearlyFull { bytes, bytes_max });
        } else if bytes < percent(RELIEVED_PERCENT) {
            self.queue_budget.nearly_full = false;
        }
    }

    /// Returns the tracked totals and a fresh recount, for comparison.
    #[cfg(test)]
    pub(super) fn tracked_and_actual_usage(&self) -> [(usize, usize, usize, usize); 2] {
        let mut there = (0, 0, 0, 0);
        for (_, session) in self.table.from(0) {
            let usage = SessionUsage::of(session, self.limits.guaranteed_bytes);
            let state_bytes = there.3 + self.limits.session_memory.charge(usage.state_bytes);
            there = (there.0 + usage.messages, there.1 + usage.bytes, there.2 + usage.charge, state_bytes);
        }
        [
            (
                self.queue_budget.messages,
                self.queue_budget.bytes,
                self.queue_budget.charge,
                self.queue_budget.state_bytes,
            ),
            there,
        ]
    }

    /// Drops a client's oldest queued QoS 0 message. Returns `false` if there is none.
    pub(super) fn drop_unreliable(&mut self, slot: Slot) -> bool {
        let connection = self.table.get_mut(slot).and_then(|session| session.connection.as_mut());
        let dropped = connection.and_then(|connection| connection.unreliable.pop()).is_some();
        if dropped {
            self.over_limit(slot, Limit::MqttAllQueues);
            self.counts.dropped.slow += 1;
        }
        self.update_usage(slot);
        dropped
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
        let session = self.table.get_mut(slot)?;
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
        let session = self.table.get_mut(slot)?;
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

    /// Returns `true` if the session's own limits allow another message of `bytes`. An empty queue accepts any size.
    pub(super) fn has_queue_capacity(&self, slot: Slot, bytes: usize) -> bool {
        self.table.get(slot).is_some_and(|session| session.outgoing.has_capacity(bytes, &self.limits))
    }

    /// Queues a QoS 0 message for a connected client. A slow client loses its oldest QoS 0 messages, so that it does
    /// not affect others.
    fn offer_unreliable(&mut self, now: Millis, slot: Slot, offer: NewDelivery<'_>, effects: &mut BrokerEffects) {
        let bytes = offer.bytes();
        let Some(session) = self.table.get_mut(slot) else { return };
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
        let Some(session) = self.table.get_mut(slot) else { return };
        let Some(connection) = session.connection.as_mut() else { return };
        connection.unreliable.push(OutgoingDelivery::new(offer));
        wake(session, effects);
        self.update_usage(slot);
    }

    /// Drops expired messages from a session's queue to make room.
    fn drop_expired(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        let Some(session) = self.table.get_mut(slot) else { return };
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
        if let Some(session) = self.table.get(slot).filter(|s| s.persistent) {
            effects.records.push(BrokerRecord::OutgoingDone { session: session.id, id: delivery.id });
        }
    }
}
