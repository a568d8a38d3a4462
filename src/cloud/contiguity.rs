//! Detects entries that Pulsar skipped after the stored position. [pure]
//!
//! An acknowledgment covers all earlier entries, so an undetected skip loses events. Pulsar 4.0.7 skips entries of a
//! Failover subscription in two ways (`PersistentDispatcherSingleActiveConsumer`, `OpReadEntry`):
//! - The active consumer changes while a batch is in flight to the previous one. Once that batch is written, the broker
//!   reads the next batch for the new consumer. It rewinds to the first unacknowledged entry only a second later.
//! - The broker rewinds, in that case or on request, while a read is in progress. When the read completes, reading
//!   continues from the end of *that read*.
//!
//! Neither case reliably corrects itself, and requesting a rewind can make it worse. So the skipped entries are read
//! directly from the topic ([`gap_reader`](super::gap_reader)). tests/cloud_joint.rs reproduces this with a real
//! broker.

use super::control::documents::EntryId;
use super::lane_writer::Position;

/// Detects entries that the broker skipped, by tracking the position up to which a partition was received without a
/// gap.
#[derive(Clone, Copy, Debug)]
pub struct ContiguityTracker {
    /// The Pulsar entry that should arrive next, or `None` if unknown. All earlier entries were received without a gap.
    next: Option<EntryId>,
    /// The first Pulsar entry not yet handed to the storage writer. A new consumer resumes here after a reconnect.
    sent: Option<EntryId>,
}

impl ContiguityTracker {
    /// Creates a tracker for a partition whose messages are stored up to `through`.
    ///
    /// The entry at `through` is expected again, because its batch may be only partly stored.
    pub fn new(through: Option<Position>) -> Self {
        let next = through.map(|through| through.entry);
        Self { next, sent: next }
    }

    /// Rewinds to the last position sent to the lane writer. Call this when a new consumer starts.
    pub fn rewind(&mut self) {
        self.next = self.sent;
    }

    /// Returns `false` if the broker may have skipped Pulsar entries before the message at `at`.
    ///
    /// Otherwise returns `true`. The last message of an entry also advances the expected position.
    pub fn accepts(&mut self, at: Position, ends_entry: bool) -> bool {
        let Some(next) = self.next.filter(|next| at.entry <= *next) else { return false };
        if ends_entry && at.entry == next {
            self.next = Some(EntryId { entry: next.entry + 1, ..next });
        }
        true
    }

    /// Saves the current position as the point where a new consumer resumes.
    ///
    /// Call this after handing all received entries to the storage writer.
    pub fn mark_sent(&mut self) {
        self.sent = self.next;
    }

    pub fn next(&self) -> Option<EntryId> {
        self.next
    }

    /// Returns `true` if the topic ends before the stored position, which means that it was replaced.
    ///
    /// A recreated topic, or one on another cluster, restarts at low positions.
    pub fn is_of_another_topic(&self, last: EntryId) -> bool {
        self.next.is_some_and(|next| {
            last.ledger < next.ledger || (last.ledger == next.ledger && last.entry.saturating_add(1) < next.entry)
        })
    }

    /// Makes `entry` the next expected Pulsar entry. The caller guarantees that all earlier entries are stored.
    pub fn resume_at(&mut self, entry: EntryId) {
        self.next = self.next.max(Some(entry));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const fn at(ledger: u64, entry: u64, index: u32) -> Position {
        Position { entry: EntryId { ledger, entry }, index }
    }

    #[test]
    fn only_what_goes_on_is_taken() {
        let mut joint = ContiguityTracker::new(Some(at(7, 50, 3)));
        // Entry 50 may contain more messages.
        assert!(!joint.accepts(at(7, 51, 0), true));
        assert!(joint.accepts(at(7, 50, 3), false) && !joint.accepts(at(7, 51, 0), true));
        assert!(joint.accepts(at(7, 50, 4), true) && joint.accepts(at(7, 51, 0), true));
        assert!(!joint.accepts(at(7, 53, 0), true) && !joint.accepts(at(9, 0, 0), true));
        assert!(joint.accepts(at(7, 45, 0), true), "what comes again is taken, and removed later");
        joint.resume_at(EntryId { ledger: 9, entry: 0 });
        assert!(joint.accepts(at(9, 0, 0), true));
    }

    #[test]
    fn a_topic_without_what_is_stored_is_another_one() {
        let entry = |ledger, entry| EntryId { ledger, entry };
        let mut joint = ContiguityTracker::new(Some(at(7, 50, 3)));
        assert!(!joint.is_of_another_topic(entry(7, 50)) && !joint.is_of_another_topic(entry(9, 0)));
        assert!(joint.is_of_another_topic(entry(7, 48)) && joint.is_of_another_topic(entry(3, 900)));
        assert!(joint.accepts(at(7, 50, 4), true));
        assert!(!joint.is_of_another_topic(entry(7, 50)) && joint.is_of_another_topic(entry(7, 49)));
        assert!(!ContiguityTracker::new(None).is_of_another_topic(entry(0, 0)));
    }

    /// A message counts only once it is reported as passed to the store. The next consumer resumes from there.
    #[test]
    fn a_consumer_that_broke_is_followed_from_what_was_given() {
        let mut joint = ContiguityTracker::new(None);
        assert!(!joint.accepts(at(7, 0, 0), true));
        joint.resume_at(EntryId { ledger: 7, entry: 0 });
        assert!(joint.accepts(at(7, 0, 0), true) && joint.accepts(at(7, 1, 0), true));
        joint.mark_sent();
        assert!(joint.accepts(at(7, 2, 0), true));
        joint.rewind();
        assert!(!joint.accepts(at(7, 3, 0), true));
        assert!(joint.accepts(at(7, 2, 0), true));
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
        /// Another process stores and acknowledges the next entries.
        Other(usize),
        Acknowledge,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0..40usize, 1..12usize).prop_map(|(from, count)| Step::Deliver { from, count }),
            1 => Just(Step::Break),
            3 => Just(Step::Given),
            1 => (0..6usize).prop_map(Step::Other),
            2 => Just(Step::Acknowledge),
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
        acknowledged: usize,
        /// Entries received but not yet passed to the store.
        taken: Vec<usize>,
        /// The last entry passed to the store, which acknowledges it cumulatively.
        last: usize,
        /// Whether each entry is stored.
        stored: Vec<bool>,
    }

    impl World {
        fn message(&mut self, index: usize) {
            let place = Position { entry: self.log[index], index: 0 };
            if !self.joint.accepts(place, true) {
                self.gap(index);
                assert!(self.joint.accepts(place, true));
            }
            self.taken.push(index);
        }

        /// Mirrors `super::gap`.
        fn gap(&mut self, to: usize) {
            let unacknowledged = self.log.get(self.acknowledged).copied();
            let from = self.joint.next().max(unacknowledged);
            self.taken.extend((0..to).filter(|index| Some(self.log[*index]) >= from));
            self.joint.resume_at(self.log[to]);
        }

        fn step(&mut self, step: &Step) {
            match *step {
                Step::Deliver { from, count } => {
                    (from..self.log.len()).take(count).for_each(|index| self.message(index))
                }
                Step::Break => {
                    self.taken.clear();
                    self.joint.rewind();
                }
                Step::Given => {
                    for index in std::mem::take(&mut self.taken) {
                        self.stored[index] = true;
                        self.last = self.last.max(index + 1);
                    }
                    self.joint.mark_sent();
                }
                Step::Other(count) => {
                    let to = (self.acknowledged + count).min(self.log.len());
                    self.stored[self.acknowledged..to].fill(true);
                    self.acknowledged = to;
                }
                Step::Acknowledge => self.acknowledged = self.acknowledged.max(self.last),
            }
            let lost = self.stored[..self.acknowledged].iter().position(|is_stored| !is_stored);
            assert_eq!(lost, None, "acknowledged and not stored, of {:?}", self.log);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 5000, ..ProptestConfig::default() })]

        /// Only stored entries are acknowledged, wherever the broker resumes.
        #[test]
        fn nothing_is_acknowledged_that_was_passed_over(log in log(), steps in prop::collection::vec(step(), 0..40)) {
            let stored = vec![false; log.len()];
            let joint = ContiguityTracker::new(None);
            let mut world = World { log, joint, acknowledged: 0, taken: Vec::new(), last: 0, stored };
            for step in &steps {
                world.step(step);
            }
        }
    }
}
