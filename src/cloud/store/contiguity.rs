//! Detects entries that Pulsar skipped after the stored position. `[pure]`
//!
//! An acknowledgment covers all earlier entries, so an undetected skip loses events. Pulsar 4.0.7 skips entries of a
//! Failover subscription in two ways (`PersistentDispatcherSingleActiveConsumer`, `OpReadEntry`):
//! - The active consumer changes while a batch is in flight to the previous one. Once that batch is written, the broker
//!   reads the next batch for the new consumer. It rewinds to the first unacknowledged entry only a second later.
//! - The broker rewinds, in that case or on request, while a read is in progress. When the read completes, reading
//!   continues from the end of *that read*.
//!
//! Neither case reliably corrects itself, and requesting a rewind can make it worse. So the skipped entries are read
//! directly from the topic ([`gap_reader`](super::gap_reader)). tests/cloud/contiguity.rs reproduces this with a real
//! broker.

use super::checkpoint::Position;
use tidegate_topics::EntryId;

/// Detects entries that the broker skipped, by tracking the position up to which a partition was received without a
/// gap.
#[derive(Clone, Copy, Debug)]
pub struct ContiguityTracker {
    /// The Pulsar entry that should arrive next. All earlier entries were received without a gap.
    next: EntryId,
}

impl ContiguityTracker {
    /// Creates a tracker for a partition whose messages are stored up to `through`.
    pub fn new(through: Option<Position>) -> Self {
        Self { next: through.map_or(EntryId { ledger: 0, entry: 0 }, |through| through.resume) }
    }

    /// Returns `false` if the broker may have skipped Pulsar entries before `entry`. Otherwise records its arrival.
    pub fn accepts(&mut self, entry: EntryId) -> bool {
        let is_contiguous = entry <= self.next;
        if is_contiguous {
            self.advance(entry);
        }
        is_contiguous
    }

    /// Records the arrival of `entry`. The caller guarantees that all earlier entries have arrived.
    pub fn advance(&mut self, entry: EntryId) {
        self.next = self.next.max(EntryId { entry: entry.entry.saturating_add(1), ..entry });
    }

    pub fn next(&self) -> EntryId {
        self.next
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn at(ledger: u64, entry: u64) -> EntryId {
        EntryId { ledger, entry }
    }

    #[test]
    fn cloud_consumer_refuses_pulsar_entry_that_follows_a_skipped_entry() {
        assert!(!ContiguityTracker::new(None).accepts(at(7, 0)));
        let mut joint = ContiguityTracker::new(Some(Position::new(at(7, 50), 3, 0)));
        assert!(!joint.accepts(at(7, 52)) && joint.accepts(at(7, 51)));
        assert!(!joint.accepts(at(7, 53)) && !joint.accepts(at(9, 0)));
        assert!(joint.accepts(at(7, 45)), "what comes again is taken, and removed later");
        joint.advance(at(9, 0));
        assert!(joint.accepts(at(9, 1)));
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// The broker resumes at an arbitrary position and sends `count` entries.
        Deliver {
            from: usize,
            count: usize,
        },
        /// The latest messages did not reach the store, and a new consumer takes over.
        Break,
        Given,
        /// The sink is restored from a backup that ends before this entry.
        Restore(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0..40usize, 1..12usize).prop_map(|(from, count)| Step::Deliver { from, count }),
            1 => Just(Step::Break),
            3 => Just(Step::Given),
            1 => (0..40usize).prop_map(Step::Restore),
        ]
    }

    /// Ledgers of a few entries, some of which hold no message.
    fn log() -> impl Strategy<Value = Vec<EntryId>> {
        prop::collection::vec(prop::collection::vec(any::<bool>(), 1..8), 1..6).prop_map(|ledgers| {
            let of_ledger = |(ledger, entries): (u64, Vec<bool>)| {
                let full = (0..).zip(entries).filter(|(_, is_full)| *is_full);
                full.map(|(entry, _)| EntryId { ledger, entry }).collect::<Vec<_>>()
            };
            (3..).step_by(2).zip(ledgers).flat_map(of_ledger).collect()
        })
    }

    struct World {
        log: Vec<EntryId>,
        joint: ContiguityTracker,
        /// Entries received but not yet passed to the store.
        taken: Vec<usize>,
        /// The last entry passed to the store, which acknowledges it cumulatively.
        last: usize,
        /// Whether each entry is stored.
        stored: Vec<bool>,
    }

    impl World {
        /// Mirrors `partition_consumer`.
        fn message(&mut self, to: usize) {
            if !self.joint.accepts(self.log[to]) {
                self.taken.extend((0..to).filter(|index| self.log[*index] >= self.joint.next()));
                self.joint.advance(self.log[to]);
            }
            self.taken.push(to);
        }

        fn reconnect(&mut self) {
            self.taken.clear();
            self.joint = ContiguityTracker::new(self.log[..self.last].last().map(|entry| Position::new(*entry, 0, 0)));
        }

        fn step(&mut self, step: &Step) {
            match *step {
                Step::Deliver { from, count } => {
                    (from..self.log.len()).take(count).for_each(|index| self.message(index))
                }
                Step::Break => self.reconnect(),
                Step::Given => {
                    for index in std::mem::take(&mut self.taken) {
                        self.stored[index] = true;
                        self.last = self.last.max(index + 1);
                    }
                }
                Step::Restore(end) => {
                    self.last = self.last.min(end);
                    self.stored[self.last..].fill(false);
                    self.reconnect();
                }
            }
            let lost = self.stored[..self.last].iter().position(|is_stored| !is_stored);
            assert_eq!(lost, None, "acknowledged and not stored, of {:?}", self.log);
        }
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(2000))]

        /// Only stored entries are acknowledged, wherever the broker resumes.
        #[test]
        fn cloud_never_acknowledges_unstored_entries_that_pulsar_skipped(
            log in log(),
            steps in prop::collection::vec(step(), 0..40),
        ) {
            let stored = vec![false; log.len()];
            let joint = ContiguityTracker::new(None);
            let mut world = World { log, joint, taken: Vec::new(), last: 0, stored };
            for step in &steps {
                world.step(step);
            }
        }
    }
}
