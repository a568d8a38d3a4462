//! A subscription: its consumers, their acknowledgments, and which consumer gets which entry. `[pure]`
//!
//! Exclusive and Failover subscriptions send everything to one consumer, and rewind when it changes. Shared and
//! `Key_Shared` subscriptions track each entry (`shared`).

mod shared;
#[cfg(test)]
mod tests;
mod window;

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};

use pulsar::message::proto::{ServerError, command_subscribe::SubType};

pub use window::Window;

use crate::cursor::Cursor;
use crate::entry::{Entry, Offset};
use crate::refusal::Refusal;
use shared::SharedDelivery;
use window::Lookup;

/// Ticks for which a Failover subscription pauses when a connected consumer loses it, so that the acknowledgments on
/// their way still count. Pulsar pauses for a second too.
const HANDOVER_TICKS: u8 = 2;

/// Saving a cursor writes more than its probe did, so an idle server does that only about every ten minutes.
const UNSAVED_PROBES_MAX: u64 = 20;

/// Maximum number of partly acknowledged batches that are remembered. Others are delivered again whole.
const PARTIAL_BATCHES_MAX: usize = 10_000;

/// Sends entries and notifications to a consumer's client.
pub trait Outlet {
    /// Returns whether the client's connection can take another entry now.
    fn has_room(&self) -> bool;
    /// Sends an entry. `unacknowledged` is the bit set of a partly acknowledged batch, and otherwise empty.
    fn deliver(&self, entry: &Entry, redeliveries: u32, unacknowledged: &[i64], redelivery_round: Option<u64>);
    /// Tells a Failover consumer whether it is the active one.
    fn set_active(&self, is_active: bool);
}

#[derive(Clone, Debug)]
pub struct Consumer<L> {
    /// A number that no other producer or consumer of this process has.
    pub key: u64,
    pub name: String,
    /// Consumers with a lower level are served first.
    pub priority: i32,
    /// The client's count of redelivery requests, by which it recognizes entries sent before the last one.
    pub redelivery_round: Option<u64>,
    /// The hash ranges that a sticky `Key_Shared` consumer asked for. Empty if the broker assigns the keys.
    pub hashes: Vec<RangeInclusive<i32>>,
    /// Number of messages that the client still asks for. A batch can make it negative.
    pub permits: i64,
    /// Number of entries that a consumer of a shared subscription has not acknowledged.
    pub unacknowledged: usize,
    pub link: L,
}

/// An amount of traffic.
#[derive(Clone, Copy, Debug, Default)]
pub struct Volume {
    pub messages: u64,
    pub bytes: u64,
}

#[derive(Debug)]
pub struct Subscription<L> {
    cursor: Cursor,
    kind: SubType,
    /// The topic's partition index, or -1.
    partition: i32,
    consumers: Vec<Consumer<L>>,
    /// The key of the consumer that an Exclusive or Failover subscription serves.
    active: Option<u64>,
    pause_ticks: u8,
    /// The first entry that was not dispatched yet.
    read: Offset,
    window: Window,
    /// Whether an entry was read or sent since the last tick.
    is_moving: bool,
    shared: SharedDelivery,
    /// For each partly acknowledged batch, the bit set of its unacknowledged messages.
    partial: BTreeMap<Offset, Vec<i64>>,
    /// Whether the cursor has changed since it was saved.
    pub is_dirty: bool,
    /// The cursor's floor when it was saved.
    pub saved_floor: Offset,
    /// The newest row of entries that are all probes.
    probes: Range<Offset>,
    /// Messages and bytes sent since the caller reset these counts.
    pub sent: Volume,
}

impl<L: Outlet> Subscription<L> {
    pub fn new(cursor: Cursor, partition: i32) -> Self {
        Self {
            read: cursor.floor(),
            saved_floor: cursor.floor(),
            probes: 0..0,
            cursor,
            kind: SubType::Exclusive,
            partition,
            consumers: Vec::new(),
            active: None,
            pause_ticks: 0,
            window: Window::default(),
            is_moving: false,
            shared: SharedDelivery::default(),
            partial: BTreeMap::new(),
            is_dirty: false,
            sent: Volume::default(),
        }
    }

    pub fn cursor(&self) -> &Cursor {
        &self.cursor
    }

    /// Returns whether the cursor has passed only a few probes since it was saved. Delivering them again does no harm.
    pub fn may_delay_save(&self) -> bool {
        let end_max = self.probes.end.min(self.saved_floor + UNSAVED_PROBES_MAX);
        self.probes.contains(&self.saved_floor) && self.cursor.top() <= end_max
    }

    pub fn kind(&self) -> SubType {
        self.kind
    }

    pub fn read_offset(&self) -> Offset {
        self.read
    }

    pub fn consumers(&self) -> &[Consumer<L>] {
        &self.consumers
    }

    pub fn consumer(&self, key: u64) -> Option<&Consumer<L>> {
        self.consumers.iter().find(|consumer| consumer.key == key)
    }

    pub fn is_shared(&self) -> bool {
        matches!(self.kind, SubType::Shared | SubType::KeyShared)
    }

    pub fn join(&mut self, kind: SubType, consumer: Consumer<L>) -> Result<(), Refusal> {
        if let Some(first) = self.consumers.first() {
            if kind != self.kind || first.hashes.is_empty() != consumer.hashes.is_empty() {
                return Err(Refusal::new(ServerError::ConsumerBusy, "Subscription is of different type"));
            }
            if kind == SubType::Exclusive {
                return Err(Refusal::new(ServerError::ConsumerBusy, "Exclusive consumer is already connected"));
            }
        }
        let mut taken = self.consumers.iter().flat_map(|other| &other.hashes);
        if taken.any(|a| consumer.hashes.iter().any(|b| a.start() <= b.end() && b.start() <= a.end())) {
            return Err(Refusal::new(ServerError::ConsumerAssignError, "Range conflict with another consumer"));
        }
        self.kind = kind;
        self.consumers.push(consumer);
        if !self.elect()
            && let (SubType::Failover, Some(standby)) = (kind, self.consumers.last())
        {
            standby.link.set_active(false);
        }
        Ok(())
    }

    /// Removes a consumer. Its unacknowledged entries go to the others.
    pub fn leave(&mut self, key: u64) -> Option<Consumer<L>> {
        let index = self.consumers.iter().position(|consumer| consumer.key == key)?;
        self.take_back(key, None, 0);
        let consumer = self.consumers.remove(index);
        self.elect();
        if self.consumers.is_empty() {
            self.read = self.cursor.floor();
            self.window = Window::default();
            self.shared.forget_deliveries();
        }
        Some(consumer)
    }

    /// Chooses the active consumer as Pulsar does, and returns whether it has changed.
    fn elect(&mut self) -> bool {
        let best = self.consumers.iter().map(|consumer| consumer.priority).min().filter(|_| !self.is_shared());
        let mut candidates: Vec<_> = self.consumers.iter().filter(|consumer| Some(consumer.priority) == best).collect();
        let index = usize::try_from(self.partition).map_or(0, |partition| {
            candidates.sort_by_key(|consumer| &consumer.name);
            partition % candidates.len().max(1)
        });
        let active = candidates.get(index).map(|consumer| consumer.key);
        if active == self.active {
            return false;
        }
        let is_handover = self.active.is_some_and(|previous| self.consumer(previous).is_some());
        self.pause_ticks = if is_handover { HANDOVER_TICKS } else { 0 };
        self.active = active;
        self.read = self.cursor.floor();
        if self.kind == SubType::Failover {
            self.consumers.iter().for_each(|consumer| consumer.link.set_active(Some(consumer.key) == active));
        }
        true
    }

    pub fn add_permits(&mut self, key: u64, permits: u32) {
        if let Some(consumer) = self.consumers.iter_mut().find(|consumer| consumer.key == key) {
            consumer.permits = consumer.permits.saturating_add(permits.into());
        }
    }

    /// Delivers a consumer's unacknowledged entries again. Only a shared subscription can select some by `offsets`.
    pub fn redeliver(&mut self, key: u64, offsets: Option<&[Offset]>, redelivery_round: Option<u64>) {
        if let Some(consumer) = self.consumers.iter_mut().find(|consumer| consumer.key == key) {
            consumer.redelivery_round = consumer.redelivery_round.max(redelivery_round);
        }
        self.take_back(key, offsets, 1);
        if self.active == Some(key) {
            self.read = self.cursor.floor();
        }
    }

    pub fn acknowledge(&mut self, offsets: Range<Offset>) {
        if offsets.is_empty() || offsets.end <= self.cursor.floor() {
            return;
        }
        remove_range(&mut self.partial, &offsets);
        self.forget(&offsets);
        self.cursor.acknowledge(offsets);
        self.is_dirty = true;
    }

    /// Acknowledges the messages of an entry whose bits are not set in `unacknowledged`.
    pub fn acknowledge_messages(&mut self, offset: Offset, unacknowledged: &[i64]) {
        let left = match self.partial.remove(&offset) {
            Some(before) => before.iter().zip(unacknowledged).map(|(a, b)| a & b).collect(),
            None => unacknowledged.to_vec(),
        };
        if left.iter().all(|word| *word == 0) {
            self.acknowledge(offset..offset + 1);
        } else if self.partial.len() < PARTIAL_BATCHES_MAX && self.cursor.next_unacknowledged(offset) == offset {
            self.partial.insert(offset, left);
        }
    }

    /// Moves the cursor to `offset`, and returns the consumers, which must subscribe again.
    pub fn seek(&mut self, offset: Offset) -> Vec<Consumer<L>> {
        let moved = Self { is_dirty: true, ..Self::new(Cursor::at(offset), self.partition) };
        std::mem::replace(self, moved).consumers
    }

    /// Offers newly committed entries, which saves reading them from disk.
    pub fn offer(&mut self, entries: &[Entry]) {
        for probe in entries.iter().filter(|entry| entry.metadata.is_probe) {
            if probe.offset != self.probes.end {
                self.probes.start = probe.offset;
            }
            self.probes.end = probe.offset + 1;
        }
        if !self.consumers.is_empty() {
            self.window.extend(entries, self.read);
        }
    }

    /// Takes the entries that [`Self::dispatch`] asked for.
    pub fn fill(&mut self, window: Window) {
        self.window = window;
        self.is_moving = true;
    }

    /// Ends failover pauses, and frees the memory of an idle subscription. Call it about twice a second.
    pub fn tick(&mut self) {
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        if !std::mem::take(&mut self.is_moving) {
            self.window = Window::default();
        }
    }

    /// Sends entries for as long as consumers take them. `stored` is the range of the topic's entries.
    ///
    /// Returns the offset from which entries must be read from disk to continue.
    pub fn dispatch(&mut self, stored: Range<Offset>, now_ms: u64) -> Option<Offset> {
        self.acknowledge(0..stored.start);
        let wanted = if self.is_shared() {
            self.dispatch_shared(stored.end, now_ms)
        } else {
            self.dispatch_to_active(stored.end)
        };
        self.window.release(|offset| offset < self.read && !self.shared.is_waiting(offset));
        wanted.err()
    }

    fn dispatch_to_active(&mut self, end: Offset) -> Result<(), Offset> {
        let active = self.consumers.iter().position(|consumer| Some(consumer.key) == self.active);
        while let Some(index) = active.filter(|index| self.pause_ticks == 0 && self.consumers[*index].is_ready()) {
            let Some(entry) = self.next_entry(end)? else { break };
            self.send(index, &entry, 0);
        }
        Ok(())
    }

    /// Advances to the next unacknowledged entry below `end`. The error is its offset if it is not in memory.
    fn next_entry(&mut self, end: Offset) -> Result<Option<Entry>, Offset> {
        loop {
            self.read = self.cursor.next_unacknowledged(self.read);
            match self.window.get(self.read) {
                _ if self.read >= end => return Ok(None),
                Lookup::OnDisk => return Err(self.read),
                Lookup::MissingUntil(next) => {
                    self.acknowledge(self.read..next);
                    self.read = next;
                }
                Lookup::Found(entry) => {
                    self.read += 1;
                    return Ok(Some(entry));
                }
            }
        }
    }

    fn send(&mut self, index: usize, entry: &Entry, redeliveries: u32) {
        let all = i64::from(entry.metadata.messages());
        let unacknowledged = self.partial.get(&entry.offset).map_or(&[][..], Vec::as_slice);
        let left: i64 = unacknowledged.iter().map(|word| i64::from(word.count_ones())).sum();
        let messages = if left == 0 { all } else { left.min(all) };
        let consumer = &mut self.consumers[index];
        consumer.permits -= messages;
        consumer.link.deliver(entry, redeliveries, unacknowledged, consumer.redelivery_round);
        self.sent.messages += messages.cast_unsigned();
        self.sent.bytes += entry.bytes.len() as u64;
        self.is_moving = true;
    }
}

impl<L: Outlet> Consumer<L> {
    fn is_ready(&self) -> bool {
        self.permits > 0 && self.unacknowledged < shared::UNACKNOWLEDGED_MAX && self.link.has_room()
    }
}

fn remove_range<T>(map: &mut BTreeMap<Offset, T>, offsets: &Range<Offset>) -> Vec<T> {
    let keys: Vec<Offset> = map.range(offsets.clone()).map(|(offset, _)| *offset).collect();
    keys.iter().filter_map(|offset| map.remove(offset)).collect()
}
