//! Deduplicates a topic's entries with Pulsar's rule. [pure]
//!
//! An entry is a duplicate if its *lowest* sequence ID is not above the highest one accepted from its producer.

use std::collections::HashMap;
use std::sync::Arc;

use crate::entry::Offset;
use tidegate_common::sys::fields::{FieldReader, FieldWriter};

/// Maximum number of producer names that a topic remembers. Beyond it, the least recent 10% are forgotten.
pub const PRODUCERS_MAX: usize = 30_000;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Dedup {
    /// Each producer's highest sequence ID on disk, and the offset of that entry.
    stored: HashMap<Arc<str>, (u64, Offset)>,
    /// The highest sequence ID of each producer whose entries still wait for the disk.
    accepted: HashMap<Arc<str>, u64>,
}

impl Dedup {
    pub fn last(&self, producer: &str) -> Option<u64> {
        self.accepted.get(producer).copied().or_else(|| self.stored.get(producer).map(|(sequence, _)| *sequence))
    }

    pub fn is_duplicate(&self, producer: &str, lowest: u64) -> bool {
        self.last(producer).is_some_and(|last| lowest <= last)
    }

    pub fn accept(&mut self, producer: &Arc<str>, highest: u64) {
        self.accepted.insert(producer.clone(), highest);
    }

    /// Records that an entry is on disk.
    pub fn store(&mut self, producer: &str, highest: u64, offset: Offset) {
        if self.accepted.get(producer) == Some(&highest) {
            self.accepted.remove(producer);
        }
        match self.stored.get_mut(producer) {
            Some(stored) => *stored = (highest, offset),
            None => drop(self.stored.insert(producer.into(), (highest, offset))),
        }
        if self.stored.len() > PRODUCERS_MAX {
            let mut offsets: Vec<Offset> = self.stored.values().map(|(_, offset)| *offset).collect();
            let oldest_kept = *offsets.select_nth_unstable(PRODUCERS_MAX / 10).1;
            self.stored.retain(|_, (_, offset)| *offset >= oldest_kept);
        }
    }

    /// Forgets the entries that are not on disk, so that they are accepted again after a failed write.
    pub fn roll_back(&mut self) {
        self.accepted.clear();
    }

    /// Encodes the state of the entries on disk.
    pub fn snapshot(&self) -> Vec<u8> {
        let mut out = FieldWriter::default();
        for (producer, (sequence, offset)) in &self.stored {
            out.text(producer);
            out.u64(*sequence);
            out.u64(*offset);
        }
        out.0
    }

    pub fn restore(&mut self, snapshot: &[u8]) {
        let mut fields = FieldReader(snapshot);
        while let (Some(producer), Some(sequence), Some(offset)) = (fields.text(), fields.u64(), fields.u64()) {
            self.store(producer, sequence, offset);
        }
    }

    /// Adds the producers that only the earlier state `older` knows.
    pub fn inherit(&mut self, older: Self) {
        for (producer, stored) in older.stored {
            self.stored.entry(producer).or_insert(stored);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_deduplication_keeps_only_durable_entries_after_failure_or_restart() {
        let (mut dedup, name) = (Dedup::default(), Arc::from("a"));
        dedup.accept(&name, 10);
        dedup.accept(&name, 20);
        dedup.store("a", 10, 0);
        assert!(dedup.is_duplicate("a", 20) && !dedup.is_duplicate("a", 21) && !dedup.is_duplicate("b", 0));
        let mut restored = Dedup::default();
        restored.restore(&dedup.snapshot());
        dedup.roll_back();
        assert_eq!((dedup.last("a"), restored.last("a")), (Some(10), Some(10)));
    }

    #[test]
    fn broker_deduplication_evicts_least_recently_active_producers_first() {
        let mut dedup = Dedup::default();
        for n in 0..PRODUCERS_MAX as u64 {
            dedup.store(&n.to_string(), 1, n);
        }
        dedup.store("0", 2, 100_000);
        dedup.store("new", 1, 100_001);
        assert_eq!(["0", "1", "29999", "new"].map(|name| dedup.last(name)), [Some(2), None, Some(1), Some(1)]);
    }
}
