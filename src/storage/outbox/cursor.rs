//! Tracks a lane's confirmed position and the ranges of lost events beyond it. `[pure]`

use super::Seq;

/// An inclusive range of sequence numbers whose events no longer exist.
pub type SeqRange = (Seq, Seq);

/// Subtracts the `covered` ranges from `range` and returns the remaining pieces. The `covered` ranges must be sorted,
/// and each must overlap `range`.
pub fn uncovered(range: SeqRange, covered: impl Iterator<Item = SeqRange>) -> Vec<SeqRange> {
    let mut next = range.0;
    let mut holes = Vec::new();
    for (first, last) in covered {
        if first > next {
            holes.push((next, first - 1));
        }
        next = next.max(last + 1);
    }
    if next <= range.1 {
        holes.push((next, range.1));
    }
    holes
}

/// Tracks how far Pulsar has confirmed a lane's events, and which later events are lost. The position never moves
/// backward or past the last event on disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    confirmed: Seq,
    synced: Seq,
    gaps: Vec<SeqRange>,
}

impl Cursor {
    pub fn at(confirmed: Seq) -> Self {
        Self { confirmed, synced: confirmed, gaps: Vec::new() }
    }

    /// Returns the sequence number up to which every event is confirmed or lost.
    pub fn confirmed(&self) -> Seq {
        self.confirmed
    }

    /// Marks events up to sequence number `through` as confirmed by Pulsar. The position is capped at `last`, the last
    /// stored event.
    pub fn raise(&mut self, through: Seq, last: Seq) {
        self.confirmed = self.confirmed.max(through.min(last));
        self.pass_gaps();
    }

    /// Marks the events in `gap` as lost. The range must not extend beyond the lane's last event.
    pub fn lose(&mut self, gap: SeqRange) {
        if gap.0 > gap.1 || gap.1 <= self.confirmed {
            return;
        }
        let at = self.gaps.partition_point(|g| g.1.saturating_add(1) < gap.0);
        let end = self.gaps.partition_point(|g| g.0 <= gap.1.saturating_add(1));
        let merged = self.gaps[at..end.max(at)].iter().fold(gap, |a, b| (a.0.min(b.0), a.1.max(b.1)));
        self.gaps.splice(at..end.max(at), [merged]);
        self.pass_gaps();
    }

    /// Returns the parts of `gap` that are neither confirmed nor already marked as lost.
    pub fn unknown(&self, gap: SeqRange) -> Vec<SeqRange> {
        let from = gap.0.max(self.confirmed + 1);
        let known = self.gaps.iter().skip_while(|g| g.1 < from).take_while(|g| g.0 <= gap.1);
        uncovered((from, gap.1), known.copied())
    }

    /// Returns whether every event in `gap` is confirmed or marked as lost.
    pub fn covers(&self, gap: SeqRange) -> bool {
        self.unknown(gap).is_empty()
    }

    /// Returns whether event `seq` is marked as lost, so that readers must skip it. Only events that Pulsar has not
    /// confirmed yet are tracked.
    pub fn is_gone(&self, seq: Seq) -> bool {
        let at = self.gaps.partition_point(|gap| gap.1 < seq);
        self.gaps.get(at).is_some_and(|gap| gap.0 <= seq)
    }

    /// Returns the number of events up to `last` that are neither confirmed nor lost.
    pub fn waiting(&self, last: Seq) -> u64 {
        let lost: u64 = self.gaps.iter().map(|g| g.1 - g.0.max(self.confirmed + 1) + 1).sum();
        last.saturating_sub(self.confirmed).saturating_sub(lost)
    }

    /// Returns the confirmed position if it has not been written to disk yet.
    pub fn unsynced(&self) -> Option<Seq> {
        (self.confirmed != self.synced).then_some(self.confirmed)
    }

    /// Returns the confirmed position that is on disk. Events up to it may be deleted.
    pub fn synced(&self) -> Seq {
        self.synced
    }

    pub fn mark_synced(&mut self, position: Seq) {
        self.synced = self.synced.max(position.min(self.confirmed));
    }

    fn pass_gaps(&mut self) {
        while let Some(&(first, last)) = self.gaps.first() {
            if first > self.confirmed + 1 {
                break;
            }
            self.confirmed = self.confirmed.max(last);
            self.gaps.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn lane_cursor_skips_lost_events() {
        let mut c = Cursor::at(3);
        c.lose((6, 9));
        assert_eq!((c.confirmed(), c.waiting(10)), (3, 3));
        c.raise(5, 10);
        assert_eq!((c.confirmed(), c.waiting(10)), (9, 1));
        c.lose((10, 10));
        assert_eq!((c.confirmed(), c.waiting(10)), (10, 0));
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn confirmed_position_of_a_lane_never_moves_backward(
            last in 1..60u64,
            steps in proptest::collection::vec((any::<bool>(), 0..70u64, 0..8u64), 0..40),
        ) {
            let mut cursor = Cursor::at(0);
            let mut lost = BTreeSet::new();
            let mut raised = 0;
            for (confirm, at, len) in steps {
                let before = cursor.clone();
                if confirm {
                    cursor.raise(at, last);
                    raised = raised.max(at.min(last));
                } else if at >= 1 && at + len <= last {
                    cursor.lose((at, at + len));
                    lost.extend(at..=at + len);
                }
                let mut expected = raised.max(before.confirmed());
                while lost.contains(&(expected + 1)) {
                    expected += 1;
                }
                prop_assert_eq!(cursor.confirmed(), expected);
                prop_assert!(cursor.confirmed() <= last && cursor.synced() <= cursor.confirmed());
                let unknown: Vec<Seq> = cursor.unknown((at.max(1), last)).iter().flat_map(|g| g.0..=g.1).collect();
                let left = (at.max(expected + 1).max(1)..=last).filter(|s| !lost.contains(s));
                prop_assert_eq!(unknown, left.collect::<Vec<_>>());
                let waiting = (expected + 1..=last).filter(|s| !lost.contains(s)).count() as u64;
                prop_assert_eq!(cursor.waiting(last), waiting);
                if let Some(position) = cursor.unsynced() {
                    cursor.mark_synced(position);
                }
                prop_assert_eq!(cursor.synced(), cursor.confirmed());
            }
        }
    }
}
