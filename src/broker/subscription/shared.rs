//! Spreads entries over the consumers of a Shared or `Key_Shared` subscription. `[pure]`
//!
//! Two rules keep a key's order while consumers join and leave. An entry waits while another consumer has
//! unacknowledged entries of its hash, and while an earlier entry of its hash waits.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::Range;

use pulsar::message::proto::command_subscribe::SubType;

use super::window::Lookup;
use super::{Consumer, Outlet, Subscription, remove_range};
use crate::entry::{Entry, Offset};
use tidegate_pulsar::murmur;

/// Number of unacknowledged entries at which a consumer gets no more (Pulsar's default).
pub(super) const UNACKNOWLEDGED_MAX: usize = 50_000;

/// Number of entries that may wait for busy consumers before the others get no new entries either.
const WAITING_MAX: usize = 2_000;

/// Number of delayed entries at which the subscription stops reading until some are due.
const DELAYED_MAX: usize = 100_000;

/// The constraint on an entry's consumer. Entries of a Shared subscription have none, unless they are chunks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Route {
    hash: u16,
    /// Whether the entry is a later chunk, which must follow the first one to its consumer.
    is_continuation: bool,
}

#[derive(Debug, Default)]
pub(super) struct SharedDelivery {
    /// Entries below the read offset that wait for a consumer.
    waiting: BTreeMap<Offset, Option<Route>>,
    /// Entries below the read offset that wait for their time, in Unix milliseconds.
    delayed: BTreeSet<(u64, Offset, Option<Route>)>,
    /// Unacknowledged entries, with the key of their consumer.
    delivered: BTreeMap<Offset, (u64, Option<Route>)>,
    /// For each hash with unacknowledged entries, their consumer and their number.
    holders: HashMap<u16, (u64, usize)>,
    redeliveries: BTreeMap<Offset, u32>,
    /// The index at which the search for a consumer starts, so that they take turns.
    turn: usize,
}

impl SharedDelivery {
    pub(super) fn is_waiting(&self, offset: Offset) -> bool {
        self.waiting.contains_key(&offset)
    }

    pub(super) fn forget_deliveries(&mut self) {
        *self = Self { redeliveries: std::mem::take(&mut self.redeliveries), ..Self::default() };
    }
}

impl<L: Outlet> Subscription<L> {
    pub(super) fn dispatch_shared(&mut self, end: Offset, now_ms: u64) -> Result<(), Offset> {
        while let Some(&(_, offset, route)) = self.shared.delayed.first().filter(|(due_ms, ..)| *due_ms <= now_ms) {
            self.shared.delayed.pop_first();
            if self.cursor.next_unacknowledged(offset) == offset {
                self.shared.waiting.insert(offset, route);
            }
        }
        let mut blocked = HashSet::new();
        let mut from = 0;
        while let Some((&offset, &route)) = self.shared.waiting.range(from..).next() {
            if !self.consumers.iter().any(Consumer::is_ready) {
                return Ok(());
            }
            from = offset + 1;
            let Some(index) = self.choose(route, &mut blocked) else { continue };
            match self.window.get(offset) {
                Lookup::OnDisk => return Err(offset),
                Lookup::MissingUntil(next) => self.acknowledge(offset..next),
                Lookup::Found(entry) => self.hand_over(index, &entry, route),
            }
        }
        while self.shared.waiting.len() < WAITING_MAX
            && self.shared.delayed.len() < DELAYED_MAX
            && self.consumers.iter().any(Consumer::is_ready)
        {
            let Some(entry) = self.next_entry(end)? else { break };
            let (chunk, chunks) = entry.metadata.chunk;
            let route = (self.kind == SubType::KeyShared || chunks > 1)
                .then_some(Route { hash: entry.metadata.hash, is_continuation: chunk > 0 });
            if entry.metadata.deliver_at_ms > now_ms {
                self.shared.delayed.insert((entry.metadata.deliver_at_ms, entry.offset, route));
            } else if let Some(index) = self.choose(route, &mut blocked) {
                self.hand_over(index, &entry, route);
            } else {
                self.shared.waiting.insert(entry.offset, route);
            }
        }
        Ok(())
    }

    /// Returns the index of a consumer that may take an entry now. Otherwise adds the entry's hash to `blocked`.
    fn choose(&self, route: Option<Route>, blocked: &mut HashSet<u16>) -> Option<usize> {
        let count = self.consumers.len();
        let Some(Route { hash, is_continuation }) = route else {
            let in_turn = (0..count).map(|n| (self.shared.turn + n) % count);
            return in_turn.filter(|i| self.consumers[*i].is_ready()).min_by_key(|i| self.consumers[*i].priority);
        };
        if blocked.contains(&hash) {
            return None;
        }
        let holder = self.shared.holders.get(&hash).map(|(key, _)| *key);
        let key = if is_continuation && holder.is_some() { holder } else { self.owner(hash) };
        let is_free = holder.is_none() || holder == key;
        let index = self.consumers.iter().position(|c| is_free && Some(c.key) == key && c.is_ready());
        if index.is_none() {
            blocked.insert(hash);
        }
        index
    }

    /// Returns the key of a hash's consumer. With rendezvous hashing, only the hashes of a consumer that joins or
    /// leaves change their owner.
    fn owner(&self, hash: u16) -> Option<u64> {
        let accepts = |c: &&Consumer<L>| c.hashes.is_empty() || c.hashes.iter().any(|r| r.contains(&i32::from(hash)));
        let keys = self.consumers.iter().filter(accepts).map(|consumer| consumer.key);
        keys.max_by_key(|key| murmur::java(&((key << 16) | u64::from(hash)).to_le_bytes()))
    }

    fn hand_over(&mut self, index: usize, entry: &Entry, route: Option<Route>) {
        let key = self.consumers[index].key;
        self.consumers[index].unacknowledged += 1;
        self.shared.turn = index + 1;
        self.shared.waiting.remove(&entry.offset);
        self.shared.delivered.insert(entry.offset, (key, route));
        if let Some(route) = route {
            let (_, count) = self.shared.holders.entry(route.hash).or_insert((key, 0));
            *count += 1;
        }
        self.send(index, entry, self.shared.redeliveries.get(&entry.offset).copied().unwrap_or(0));
    }

    /// Makes all or some of a consumer's unacknowledged entries wait again, and adds `count` to their redeliveries.
    pub(super) fn take_back(&mut self, key: u64, offsets: Option<&[Offset]>, count: u32) {
        let offsets = match offsets {
            Some(offsets) => offsets.to_vec(),
            None => self.shared.delivered.keys().copied().collect(),
        };
        for offset in offsets {
            let Some(&(_, route)) = self.shared.delivered.get(&offset).filter(|(to, _)| *to == key) else { continue };
            self.shared.delivered.remove(&offset);
            self.release(key, route);
            self.shared.waiting.insert(offset, route);
            let redeliveries = self.shared.redeliveries.entry(offset).or_default();
            *redeliveries = redeliveries.saturating_add(count);
        }
    }

    /// Stops tracking acknowledged entries.
    pub(super) fn forget(&mut self, offsets: &Range<Offset>) {
        remove_range(&mut self.shared.waiting, offsets);
        remove_range(&mut self.shared.redeliveries, offsets);
        for (key, route) in remove_range(&mut self.shared.delivered, offsets) {
            self.release(key, route);
        }
    }

    fn release(&mut self, key: u64, route: Option<Route>) {
        if let Some(consumer) = self.consumers.iter_mut().find(|consumer| consumer.key == key) {
            consumer.unacknowledged -= 1;
        }
        let Some(Route { hash, .. }) = route else { return };
        match self.shared.holders.get_mut(&hash) {
            Some((_, count)) if *count > 1 => *count -= 1,
            _ => {
                self.shared.holders.remove(&hash);
            }
        }
    }
}
