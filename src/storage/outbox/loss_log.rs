//! Records which events of a lane were lost and why, in a bounded number of sequence ranges. `[pure]`
//!
//! The totals always stay exact. The ranges are exact beyond the confirmed position, where the reader needs them.
//! Behind it, neighboring ranges are merged.

use serde::{Deserialize, Serialize};
use strum::VariantArray as _;

use super::Seq;
use super::cursor::SeqRange;

/// Maximum number of entries that the log of lost events keeps for ranges behind the delivery position.
///
/// Ranges ahead of that position do not count toward the limit. They have at most one entry per damaged block.
pub const ENTRIES_MAX: usize = 64;

#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    strum::EnumString,
    strum::VariantArray,
)]
#[serde(from = "String", into = "String")]
#[strum(serialize_all = "kebab-case")]
pub enum LossReason {
    /// The events were corrupted or lost on disk.
    Damaged,
    /// The disk budget was exhausted, and the oldest events were evicted (`on_full`).
    Full,
    /// The disk budget was exhausted, and every second old event of each device was dropped (`on_full = "thin"`).
    Thinned,
    /// The broker permanently rejected the events, and they became dead letters.
    DeadLetter,
}

impl LossReason {
    /// Returns the machine-readable code used in the loss log, in reports and in metrics.
    pub fn code(self) -> &'static str {
        self.into()
    }
}

impl From<String> for LossReason {
    /// Parses a stored loss reason. One that a later release has added counts as `Damaged`.
    fn from(code: String) -> Self {
        code.parse().unwrap_or(Self::Damaged)
    }
}

impl From<LossReason> for String {
    fn from(reason: LossReason) -> Self {
        reason.code().to_owned()
    }
}

/// A range of sequence numbers in which events were lost for one reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loss {
    pub first: Seq,
    /// Last sequence number of the range (inclusive).
    pub last: Seq,
    /// Number of lost events in the range.
    ///
    /// Events that were delivered or lost earlier are not counted.
    pub events: u64,
    pub reason: LossReason,
    /// When the events were found missing or were deliberately dropped, in Unix milliseconds. Merged entries keep the
    /// latest time.
    pub at_ms: i64,
}

impl Loss {
    /// Creates a loss that covers every event in `gap`.
    pub fn all(gap: SeqRange, reason: LossReason, at_ms: i64) -> Self {
        Self { first: gap.0, last: gap.1, events: span(gap), reason, at_ms }
    }

    pub fn gap(&self) -> SeqRange {
        (self.first, self.last)
    }

    /// Merges two losses into one whose range also spans the events between them.
    fn merge(self, other: Self) -> Self {
        let gap = (self.first.min(other.first), self.last.max(other.last));
        let events = self.events.saturating_add(other.events).min(span(gap));
        Self { first: gap.0, last: gap.1, events, at_ms: self.at_ms.max(other.at_ms), ..self }
    }
}

fn span(gap: SeqRange) -> u64 {
    (gap.1 - gap.0).saturating_add(1)
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LossLog {
    losses: Vec<Loss>,
}

impl LossLog {
    /// Adds a loss, merging it with adjacent or overlapping entries that have the same reason.
    pub fn add(&mut self, mut loss: Loss) {
        if loss.first > loss.last {
            return;
        }
        self.losses.retain(|known| {
            let touches = known.reason == loss.reason
                && known.first <= loss.last.saturating_add(1)
                && loss.first <= known.last.saturating_add(1);
            if touches {
                loss = loss.merge(*known);
            }
            !touches
        });
        let at = self.losses.partition_point(|known| known.first <= loss.first);
        self.losses.insert(at, loss);
    }

    /// Merges nearby entries with the same reason, to limit the size of the log.
    ///
    /// Stops when at most `max` entries end at or before sequence number `behind`.
    pub fn merge_closest(&mut self, behind: Seq, max: usize) {
        while self.losses.iter().filter(|loss| loss.last <= behind).count() > max
            && let Some((at, next)) = self.nearest(behind)
        {
            let gone = self.losses.remove(next);
            if let Some(kept) = self.losses.get_mut(at) {
                *kept = kept.merge(gone);
            }
        }
    }

    fn nearest(&self, behind: Seq) -> Option<(usize, usize)> {
        let mut before: [Option<(usize, Seq)>; LossReason::VARIANTS.len()] = Default::default();
        let mut nearest: Option<(u64, usize, usize)> = None;
        for (at, loss) in self.losses.iter().enumerate().filter(|(_, loss)| loss.last <= behind) {
            if let Some((other, last)) = before[loss.reason as usize].replace((at, loss.last)) {
                let pair = (loss.first.saturating_sub(last), other, at);
                nearest = Some(nearest.map_or(pair, |known| known.min(pair)));
            }
        }
        nearest.map(|(_, at, next)| (at, next))
    }

    /// Returns the entries, sorted by first sequence number.
    pub fn losses(&self) -> &[Loss] {
        &self.losses
    }

    /// Returns the sequence ranges that readers must skip entirely. Downsampled ranges are excluded, because they still
    /// hold events.
    pub fn gaps(&self) -> impl Iterator<Item = SeqRange> + '_ {
        self.losses.iter().filter(|loss| loss.reason != LossReason::Thinned).map(Loss::gap)
    }

    /// Returns the number of lost events for each reason that has any.
    pub fn totals(&self) -> Vec<(LossReason, u64)> {
        LossReason::VARIANTS
            .iter()
            .map(|&reason| (reason, self.lost(reason)))
            .filter(|(_, events)| *events > 0)
            .collect()
    }

    pub fn lost(&self, reason: LossReason) -> u64 {
        self.losses.iter().filter(|loss| loss.reason == reason).map(|loss| loss.events).sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// For disjoint ranges in any order, totals stay exact, entries stay few, and ranges ahead of the cursor keep
        /// their exact bounds.
        #[test]
        fn loss_log_keeps_exact_totals_in_few_entries(
            cuts in prop::collection::btree_set(1..100_000_u64, 2..200),
            reasons in prop::collection::vec(0..4_usize, 200),
            order in any::<prop::sample::Index>(),
            behind in 0..100_000_u64,
        ) {
            let cuts: Vec<u64> = cuts.into_iter().collect();
            let mut losses: Vec<Loss> = cuts.as_chunks::<2>().0.iter().zip(&reasons)
                .map(|(cut, reason)| Loss::all((cut[0], cut[1] - 1), LossReason::VARIANTS[*reason], 0))
                .collect();
            let turn = order.index(losses.len());
            losses.rotate_left(turn);
            let mut ledger = LossLog::default();
            losses.iter().for_each(|loss| ledger.add(*loss));
            ledger.merge_closest(behind, 8);
            for &reason in LossReason::VARIANTS {
                let sum: u64 = losses.iter().filter(|l| l.reason == reason).map(|l| l.events).sum();
                prop_assert_eq!(ledger.lost(reason), sum);
            }
            prop_assert!(ledger.losses().iter().filter(|l| l.last <= behind).count() <= 8);
            prop_assert!(ledger.losses().is_sorted_by_key(|l| l.first));
            for loss in losses.iter().filter(|l| l.last > behind) {
                let covers = |l: &&Loss| l.reason == loss.reason && l.first <= loss.first && loss.last <= l.last;
                let kept = ledger.losses().iter().find(covers);
                prop_assert!(kept.is_some_and(|l| l.events == span(l.gap())), "{:?}", loss);
            }
        }
    }
}
