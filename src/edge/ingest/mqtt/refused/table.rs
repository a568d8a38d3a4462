//! Keeps the held messages within their shares, and counts those that are dropped. `[pure]`

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::record::{HeldMessage, Record, Totals};
use tidegate_fleet::refused::RefusedStatus;

/// Maximum size of all held messages, in memory and in the journal.
pub const BYTES_MAX: usize = 4 << 20;

/// Maximum size of one sender's messages. That is two days of a small reading per minute.
const SHARE_BYTES_MAX: usize = 1 << 20;

/// Maximum size of one message, so that it cannot evict all the others of its sender.
const MESSAGE_BYTES_MAX: usize = SHARE_BYTES_MAX / 4;

/// Size of a message's record without its names, topic and payload.
const RECORD_BYTES: usize = 256;

/// The reason why an acknowledged message is gone. The audit shows its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum DropReason {
    /// Newer messages needed its space.
    Evicted,
    TooLarge,
    /// No permission or mapping can make it an event.
    Invalid,
    /// A bridge has rejected it.
    Bridged,
    /// Its record is damaged, or its key is gone.
    Damaged,
}

/// The order of eviction within a share: first the messages with QoS 0, and then the oldest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    device: String,
    is_acknowledged: bool,
    number: u64,
}

#[derive(Debug, Default)]
pub struct HeldTable {
    messages: BTreeMap<Key, Arc<HeldMessage>>,
    /// The bytes of each sender that has messages. All anonymous clients have the empty name.
    shares: BTreeMap<String, usize>,
    bytes: usize,
    totals: Totals,
    next_number: u64,
}

/// Collects the records of a journal at the start.
#[derive(Default)]
pub struct Recovery {
    messages: BTreeMap<u64, Arc<HeldMessage>>,
    totals: Totals,
}

impl Recovery {
    pub fn apply(&mut self, record: Record) {
        match record {
            Record::Held { number, message } => _ = self.messages.insert(number, message),
            Record::Changed { removed, totals } => {
                for number in removed {
                    self.messages.remove(&number);
                }
                self.totals = totals;
            }
            Record::Time => {}
        }
    }

    /// Returns the table. The messages that the totals have, but no record, count as damaged.
    pub fn finish(self) -> HeldTable {
        let mut table = HeldTable { totals: Totals { held: 0, dropped: self.totals.dropped }, ..HeldTable::default() };
        for (number, message) in self.messages {
            table.insert(number, message);
        }
        table.count(DropReason::Damaged, self.totals.held.saturating_sub(table.totals.held));
        table
    }
}

impl HeldTable {
    /// Holds `message`, and adds the journal's `records` for that. Returns the number of messages that this drops.
    ///
    /// `may_be_repeat` says that its ID stays the same if the sender transmits it again.
    pub fn hold(&mut self, message: HeldMessage, may_be_repeat: bool, records: &mut Vec<Record>) -> u64 {
        if may_be_repeat && self.of_sender(&message.device).any(|(_, held)| held.id == message.id) {
            return 0;
        }
        if size_of_message(&message) > MESSAGE_BYTES_MAX {
            if message.is_acknowledged {
                records.push(self.drop_messages(DropReason::TooLarge, 1));
            }
            return 1;
        }
        let number = self.next_number;
        let message = Arc::new(message);
        self.insert(number, message.clone());
        let mut removed = Vec::new();
        while let Some(key) = self.next_to_evict(&message.device) {
            self.remove(&key);
            self.count(DropReason::Evicted, u64::from(key.is_acknowledged));
            removed.push(key.number);
        }
        let evicted = removed.len() as u64;
        // A message with QoS 0 that finds no room costs no write.
        if message.is_acknowledged || removed != [number] {
            records.push(Record::Held { number, message });
            records.push(Record::Changed { removed, totals: self.totals.clone() });
        }
        evicted
    }

    /// Counts acknowledged messages that were never held.
    pub fn drop_messages(&mut self, reason: DropReason, count: u64) -> Record {
        self.count(reason, count);
        Record::Changed { removed: Vec::new(), totals: self.totals.clone() }
    }

    /// Removes messages whose events are in the outbox.
    pub fn release(&mut self, keys: &[Key]) -> Record {
        for key in keys {
            self.remove(key);
        }
        Record::Changed { removed: keys.iter().map(|key| key.number).collect(), totals: self.totals.clone() }
    }

    /// Returns the messages of each sender, in the order of their arrival.
    pub fn by_sender(&self) -> Vec<Vec<(Key, Arc<HeldMessage>)>> {
        let in_order = |device: &String| {
            let mut messages: Vec<_> = self.of_sender(device).map(|(key, held)| (key.clone(), held.clone())).collect();
            messages.sort_by_key(|(key, _)| key.number);
            messages
        };
        self.shares.keys().map(in_order).collect()
    }

    /// Returns `None` if no acknowledged message is held or was dropped.
    pub fn status(&self) -> Option<RefusedStatus> {
        let lasts = self.shares.keys().filter_map(|device| self.of_sender(device).next_back());
        let newest = lasts.filter(|(key, _)| key.is_acknowledged).max_by_key(|(key, _)| key.number);
        let status = RefusedStatus {
            held: self.totals.held,
            newest_id: newest.map(|(_, held)| held.id.clone()).unwrap_or_default(),
            newest_sender: newest.map(|(_, held)| held.device.clone()).unwrap_or_default(),
            dropped: self.totals.dropped.clone(),
        };
        (status != RefusedStatus::default()).then_some(status)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the records of about `bytes_max` bytes of messages behind `after`, and where to go on.
    pub fn live_records(&self, after: Option<&Key>, bytes_max: usize) -> (Vec<Record>, Option<Key>) {
        let mut records = vec![Record::Changed { removed: Vec::new(), totals: self.totals.clone() }];
        let mut bytes = 0;
        for (key, message) in self.messages.range((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)) {
            records.push(Record::Held { number: key.number, message: message.clone() });
            bytes += size_of_message(message);
            if bytes >= bytes_max {
                return (records, Some(key.clone()));
            }
        }
        (records, None)
    }

    /// Returns the message that must go after `device` has added one. A full table evicts from the largest share.
    fn next_to_evict(&self, device: &str) -> Option<Key> {
        let device = if self.shares.get(device).is_some_and(|bytes| *bytes > SHARE_BYTES_MAX) {
            device
        } else if self.bytes > BYTES_MAX {
            self.shares.iter().max_by_key(|(_, bytes)| **bytes)?.0
        } else {
            return None;
        };
        self.of_sender(device).next().map(|(key, _)| key.clone())
    }

    fn of_sender(&self, device: &str) -> impl DoubleEndedIterator<Item = (&Key, &Arc<HeldMessage>)> {
        let first = Key { device: device.to_owned(), is_acknowledged: false, number: 0 };
        let last = Key { device: device.to_owned(), is_acknowledged: true, number: u64::MAX };
        self.messages.range(first..=last)
    }

    fn insert(&mut self, number: u64, message: Arc<HeldMessage>) {
        let bytes = size_of_message(&message);
        *self.shares.entry(message.device.clone()).or_default() += bytes;
        self.bytes += bytes;
        self.totals.held += u64::from(message.is_acknowledged);
        self.next_number = number + 1;
        let key = Key { device: message.device.clone(), is_acknowledged: message.is_acknowledged, number };
        self.messages.insert(key, message);
    }

    fn remove(&mut self, key: &Key) {
        let Some(message) = self.messages.remove(key) else { return };
        let bytes = size_of_message(&message);
        self.bytes -= bytes;
        self.totals.held -= u64::from(key.is_acknowledged);
        if let Some(share) = self.shares.remove(&key.device).filter(|share| *share > bytes) {
            self.shares.insert(key.device.clone(), share - bytes);
        }
    }

    fn count(&mut self, reason: DropReason, count: u64) {
        if count > 0 {
            *self.totals.dropped.entry(reason.to_string()).or_default() += count;
        }
    }
}

/// Returns the approximate size of the record of `message`, which has the payload in base64.
fn size_of_message(message: &HeldMessage) -> usize {
    // JSON can take six bytes for a control character.
    let escaped =
        |text: &str| text.len() + 5 * text.bytes().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\')).count();
    let names = escaped(&message.device) + escaped(&message.client) + message.user_hash.len();
    RECORD_BYTES + names + escaped(&message.topic) + message.payload.len().div_ceil(3) * 4
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message(device: &str, id: usize, bytes: usize) -> HeldMessage {
        let payload = vec![0; bytes];
        HeldMessage { id: id.to_string(), device: device.into(), payload, is_acknowledged: true, ..Default::default() }
    }

    fn recover(records: impl IntoIterator<Item = Record>) -> HeldTable {
        let mut recovery = Recovery::default();
        records.into_iter().for_each(|record| recovery.apply(record));
        recovery.finish()
    }

    fn ids(table: &HeldTable, device: &str) -> Vec<usize> {
        table.of_sender(device).map(|(_, held)| held.id.parse().unwrap()).collect()
    }

    #[test]
    fn floods_evict_only_the_oldest_messages_of_their_senders() {
        let mut table = HeldTable::default();
        table.hold(message("quiet", 0, 100), false, &mut Vec::new());
        for id in 0..100 {
            table.hold(message("loud", id, 75_000), false, &mut Vec::new());
        }
        assert_eq!(ids(&table, "loud"), Vec::from_iter(90..100));
        for id in 0..100 {
            table.hold(message(&format!("loud-{}", id % 10), id, 75_000), false, &mut Vec::new());
        }
        assert_eq!(ids(&table, "quiet"), [0]);
        assert!(table.bytes() <= BYTES_MAX);
    }

    #[test]
    fn message_with_qos_0_evicts_no_acknowledged_one_of_its_sender() {
        let mut table = HeldTable::default();
        for id in 0..100 {
            table.hold(HeldMessage { is_acknowledged: id < 10, ..message("a", id, 75_000) }, false, &mut Vec::new());
        }
        assert_eq!(ids(&table, "a"), Vec::from_iter(0..10));
        assert!(table.status().unwrap().dropped.is_empty());
    }

    #[test]
    fn retransmission_with_qos_2_is_held_once() {
        let mut table = HeldTable::default();
        for id in [1, 1, 2] {
            table.hold(message("a", id, 1), true, &mut Vec::new());
        }
        assert_eq!(ids(&table, "a"), [1, 2]);
    }

    #[test]
    fn unreadable_message_counts_as_damaged() {
        let mut table = HeldTable::default();
        let mut records = Vec::new();
        for id in 0..3 {
            table.hold(message("a", id, 1), false, &mut records);
        }
        records.remove(0);
        let status = recover(records).status().unwrap();
        assert_eq!((status.held, status.dropped), (2, [("damaged".to_owned(), 1)].into()));
    }

    proptest! {
        #[test]
        fn each_acknowledged_message_is_held_released_or_counted(
            steps in prop::collection::vec((0..8_usize, 0..220_000_usize, any::<bool>(), 0..30_u8), 0..120),
        ) {
            let mut table = HeldTable::default();
            let mut records = Vec::new();
            let mut unreleased = 0;
            for (id, (device, bytes, is_acknowledged, choice)) in steps.into_iter().enumerate() {
                table.hold(HeldMessage { is_acknowledged, ..message(&device.to_string(), id, bytes) }, false, &mut records);
                unreleased += u64::from(is_acknowledged);
                if choice == 0 {
                    let keys: Vec<Key> = table.by_sender().into_iter().take(1).flatten().map(|(key, _)| key).collect();
                    unreleased -= keys.iter().filter(|key| key.is_acknowledged).count() as u64;
                    records.push(table.release(&keys));
                } else if choice == 1 {
                    records = table.live_records(None, usize::MAX).0;
                }
                prop_assert!(table.bytes() <= BYTES_MAX && table.shares.values().all(|bytes| *bytes <= SHARE_BYTES_MAX));
            }
            let recovered = recover(records);
            prop_assert!(recovered.messages.keys().eq(table.messages.keys()));
            let status = recovered.status().unwrap_or_default();
            prop_assert_eq!(status.held + status.dropped_total(), unreleased);
        }
    }
}
