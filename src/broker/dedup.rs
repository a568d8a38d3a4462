//! Deduplicates a topic's entries with Pulsar's rule. `[pure]`
//!
//! An entry is a duplicate if its *lowest* sequence ID is not above the highest one accepted from its producer.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use crate::entry::Offset;
use tidegate_common::sys::fields::{FieldReader, FieldWriter};

/// Maximum number of producer names that a topic remembers.
pub const PRODUCERS_MAX: usize = 30_000;

/// A name counts as at least this many bytes. Longer ones count more, because every segment starts with all names.
const NAME_BYTES_MIN: usize = 128;
const BYTES_MAX: usize = PRODUCERS_MAX * NAME_BYTES_MIN;

/// A hash of the role that has used a name, or 0 if it is unknown or an admin.
pub type Owner = u64;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Dedup {
    stored: HashMap<Arc<str>, Stored>,
    /// The sum of the costs of the names in `stored`.
    bytes: usize,
    /// The highest sequence ID of each producer whose entries still wait for the disk.
    accepted: HashMap<Arc<str>, u64>,
}

/// A producer's highest sequence ID on disk, and the offset of that entry.
#[derive(Debug, PartialEq, Eq)]
struct Stored {
    highest: u64,
    offset: Offset,
    owner: Owner,
}

type Name = (Arc<str>, Stored);

impl Dedup {
    pub fn last(&self, producer: &str) -> Option<u64> {
        self.accepted.get(producer).copied().or_else(|| self.stored.get(producer).map(|stored| stored.highest))
    }

    pub fn is_duplicate(&self, producer: &str, lowest: u64) -> bool {
        self.last(producer).is_some_and(|last| lowest <= last)
    }

    /// Returns whether [`Self::last`] counts an entry that is not on disk yet.
    pub fn awaits_disk(&self, producer: &str) -> bool {
        self.accepted.contains_key(producer)
    }

    pub fn accept(&mut self, producer: &Arc<str>, highest: u64) {
        self.accepted.insert(producer.clone(), highest);
    }

    /// Records that an entry is on disk. Without an `owner`, the name keeps the one that it has.
    pub fn store(&mut self, producer: &str, highest: u64, offset: Offset, owner: Option<Owner>) {
        if self.accepted.get(producer) == Some(&highest) {
            self.accepted.remove(producer);
        }
        match self.stored.get_mut(producer) {
            Some(stored) => *stored = Stored { highest, offset, owner: owner.unwrap_or(stored.owner) },
            None => self.add(producer.into(), Stored { highest, offset, owner: owner.unwrap_or_default() }),
        }
    }

    fn add(&mut self, producer: Arc<str>, stored: Stored) {
        self.bytes += cost(&producer);
        self.stored.insert(producer, stored);
        if self.bytes > BYTES_MAX {
            self.evict();
        }
    }

    /// Forgets a tenth of the names: the least recent ones of the roles and gateways that have the most.
    fn evict(&mut self) {
        let mut names: Vec<Name> = self.stored.drain().collect();
        names.sort_unstable_by_key(|(_, stored)| Reverse(stored.offset));
        // Gateways may share a role, and the names in the last segment have no owner after a restart.
        take_turns(&mut names, |(name, stored)| {
            (stored.owner, name.split_once('.').map(|(gateway, _)| gateway.to_owned()))
        });
        take_turns(&mut names, |(_, stored)| stored.owner);
        self.bytes = 0;
        for (name, stored) in names {
            if self.bytes < BYTES_MAX / 10 * 9 {
                self.add(name, stored);
            }
        }
    }

    /// Forgets the entries that are not on disk, so that they are accepted again after a failed write.
    pub fn roll_back(&mut self) {
        self.accepted.clear();
    }

    /// Encodes the state of the entries on disk. An empty name introduces the owner of the names that follow.
    pub fn snapshot(&self) -> Vec<u8> {
        let mut out = FieldWriter::default();
        let mut owner = Owner::default();
        let mut put = |name: &str, numbers: [u64; 2]| {
            out.text(name);
            for number in numbers {
                out.u64(number);
            }
        };
        let mut names: Vec<_> = self.stored.iter().collect();
        names.sort_unstable_by_key(|(_, stored)| stored.owner);
        for (name, stored) in names {
            if stored.owner != owner {
                owner = stored.owner;
                put("", [owner, 0]);
            }
            put(name, [stored.highest, stored.offset]);
        }
        out.0
    }

    pub fn restore(&mut self, snapshot: &[u8]) {
        let mut fields = FieldReader(snapshot);
        let mut owner = None;
        while let (Some(name), Some(number), Some(offset)) = (fields.text(), fields.u64(), fields.u64()) {
            match name {
                "" => owner = Some(number),
                _ => self.store(name, number, offset, owner),
            }
        }
    }

    /// Adds the producers that only the earlier state `older` knows.
    pub fn inherit(&mut self, older: Self) {
        for (producer, stored) in older.stored {
            if !self.stored.contains_key(&producer) {
                self.add(producer, stored);
            }
        }
    }
}

fn cost(name: &str) -> usize {
    name.len().max(NAME_BYTES_MIN)
}

/// Reorders `names`, so that the first of each group come first, then the second of each, and so on.
fn take_turns<G: Eq + Hash>(names: &mut Vec<Name>, group: impl Fn(&Name) -> G) {
    let mut counts = HashMap::new();
    let mut rank = |name: &Name| *counts.entry(group(name)).and_modify(|count| *count += 1).or_insert(0_usize);
    let mut ranked: Vec<_> = names.drain(..).map(|name| (rank(&name), name)).collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    names.extend(ranked.into_iter().map(|(_, name)| name));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_deduplication_keeps_only_durable_entries_after_failure_or_restart() {
        let (mut dedup, name) = (Dedup::default(), Arc::from("a"));
        dedup.accept(&name, 10);
        dedup.accept(&name, 20);
        dedup.store("a", 10, 0, None);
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
            dedup.store(&n.to_string(), 1, n, None);
        }
        dedup.store("0", 2, 100_000, None);
        dedup.store("new", 1, 100_001, None);
        assert_eq!(["0", "1", "29999", "new"].map(|name| dedup.last(name)), [Some(2), None, Some(1), Some(1)]);
    }

    /// The second flood has no owner, as after a restart.
    #[test]
    fn role_with_thousands_of_producer_names_evicts_only_its_own() {
        let mut before = Dedup::default();
        before.store("honest.a", 1, 0, Some(1));
        before.store("honest.b", 1, 1, Some(1));
        let mut dedup = Dedup::default();
        dedup.restore(&before.snapshot());
        assert_eq!(dedup, before);
        dedup.store("new.a", 1, 2, None);
        for n in 3..40_000 {
            dedup.store(&format!("{n}.a"), 1, n, Some(2));
        }
        for n in 40_000..60_000 {
            dedup.store(&format!("thief.{}{n}", "0".repeat(495)), 1, n, None);
        }
        assert_eq!(
            ["honest.a", "honest.b", "new.a", "3.a"].map(|name| dedup.last(name)),
            [Some(1), Some(1), Some(1), None]
        );
        assert!(dedup.snapshot().len() < BYTES_MAX);
    }
}
