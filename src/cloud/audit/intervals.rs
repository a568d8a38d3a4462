//! Stores a set of sequence numbers as intervals, which is compact when they arrive mostly in order. `[pure]`

use std::collections::BTreeMap;

/// Maximum number of intervals per set, which take about 10 MB. Beyond this limit, the lowest intervals are discarded
/// (see [`Outcome::Forgotten`]).
///
/// A set gets this large only if a gateway has thinned half a million events in one run.
pub const INTERVALS_MAX: usize = 1 << 18;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The number was not in the set.
    New,
    /// The number was already in the set.
    Known,
    /// The number is too low to check, because the lowest intervals were discarded to save memory.
    Forgotten,
}

/// A set of positive integers, stored as inclusive intervals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Intervals {
    /// Upper end of the low intervals that were discarded to save memory, or 0 if none were. Membership is unknown for
    /// numbers up to this value.
    floor: u64,
    /// All intervals except the highest, as a map from start to inclusive end.
    lower: BTreeMap<u64, u64>,
    /// The highest interval, kept separately because almost every insertion extends it.
    top: Option<(u64, u64)>,
    /// Number of distinct values inserted.
    count: u64,
}

impl Intervals {
    /// Returns the set of all numbers in `first..=last`, which must not be empty or contain 0.
    pub fn of_range(first: u64, last: u64) -> Self {
        Self { top: Some((first, last)), count: last - first + 1, ..Self::default() }
    }

    /// Inserts `n`, which must not be 0.
    pub fn insert(&mut self, n: u64) -> Outcome {
        if n <= self.floor {
            return Outcome::Forgotten;
        }
        let Some((start, end)) = self.top else {
            self.top = Some((n, n));
            self.count += 1;
            return Outcome::New;
        };
        if n > end {
            if end + 1 == n {
                self.top = Some((start, n));
            } else {
                self.lower.insert(start, end);
                self.top = Some((n, n));
                self.shrink_to(INTERVALS_MAX);
            }
            self.count += 1;
            return Outcome::New;
        }
        if n >= start || !self.insert_lower(n, start) {
            return Outcome::Known;
        }
        self.count += 1;
        self.shrink_to(INTERVALS_MAX);
        Outcome::New
    }

    /// Inserts `n`, which must be below `top_start`, the start of the highest interval. Returns `false` if `n` was
    /// already present.
    fn insert_lower(&mut self, n: u64, top_start: u64) -> bool {
        let before = self.lower.range(..=n).next_back().map(|(&s, &e)| (s, e));
        if before.is_some_and(|(_, e)| e >= n) {
            return false;
        }
        let start = match before {
            Some((s, e)) if e + 1 == n => s,
            _ => n,
        };
        if n + 1 == top_start {
            self.lower.remove(&start);
            self.top = self.top.map(|(_, e)| (start, e));
        } else {
            let end = self.lower.remove(&(n + 1)).unwrap_or(n);
            self.lower.insert(start, end);
        }
        true
    }

    /// Counts a number as inserted even though it was too low to check for duplicates.
    pub fn count_forgotten(&mut self) {
        self.count += 1;
    }

    /// Frees memory by discarding the lowest intervals until at most `max` remain. Membership of the discarded numbers
    /// becomes unknown.
    pub fn shrink_to(&mut self, max: usize) {
        while self.lower.len() >= max {
            match self.lower.pop_first() {
                Some((_, end)) => self.floor = end,
                None => return,
            }
        }
    }

    /// Returns the number of distinct values inserted.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns the highest number, or 0 if the set is empty.
    pub fn highest(&self) -> u64 {
        self.top.map_or(0, |(_, end)| end)
    }

    /// Returns the lowest number that is still tracked, or 0 if the set is empty.
    pub fn lowest(&self) -> u64 {
        self.iter().next().map_or(0, |(start, _)| start)
    }

    /// Counts the numbers in `first..=last` that are missing from a set whose numbers begin at `start`.
    ///
    /// In the low range that was discarded to save memory, only their total is known. They count as its lowest numbers.
    pub fn absent(&self, start: u64, first: u64, last: u64) -> u64 {
        let above = || self.iter().map(|(start, end)| end - start + 1).sum::<u64>();
        let forgotten = if first <= self.floor {
            (self.floor + 1).saturating_sub(start).saturating_sub(self.count.saturating_sub(above()))
        } else {
            0
        };
        let below = (start + forgotten).min(last.saturating_add(1)).saturating_sub(first).min(forgotten);
        let first = first.max(self.floor + 1);
        if first > last {
            return below;
        }
        let before = self.lower.range(..first).next_back().map_or(first, |(&start, _)| start);
        let near = self.lower.range(before..=last).map(|(&start, &end)| (start, end)).chain(self.top);
        let there: u64 = near.map(|(start, end)| (end.min(last) + 1).saturating_sub(start.max(first))).sum();
        below + (last - first + 1 - there)
    }

    /// Returns the upper end of the low intervals that were discarded to save memory, or 0 if none were.
    pub fn floor(&self) -> u64 {
        self.floor
    }

    pub fn interval_count(&self) -> usize {
        self.lower.len() + usize::from(self.top.is_some())
    }

    /// Returns the inclusive intervals in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.lower.iter().map(|(&s, &e)| (s, e)).chain(self.top)
    }

    /// Returns the ranges of numbers in `first..=last` that are missing from the set, above [`Self::floor`].
    pub fn gaps(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, u64)> + '_ {
        let mut next = first.max(self.floor + 1);
        self.iter().chain([(u64::MAX, u64::MAX)]).filter_map(move |(start, end)| {
            let gap = (start > next && next <= last).then(|| (next, last.min(start - 1)));
            next = next.max(end.saturating_add(1));
            gap
        })
    }

    /// Rebuilds a set from a snapshot. Returns `None` unless the intervals are ascending, separate and above the floor.
    pub fn from_parts(floor: u64, count: u64, intervals: impl IntoIterator<Item = (u64, u64)>) -> Option<Self> {
        let mut set = Self { floor, count, ..Self::default() };
        for (start, end) in intervals {
            let follows = start > floor && set.top.is_none_or(|(_, e)| start > e.saturating_add(1));
            if !follows || end < start {
                return None;
            }
            if let Some((s, e)) = set.top.replace((start, end)) {
                set.lower.insert(s, e);
            }
        }
        Some(set)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn naive_gaps(set: &BTreeSet<u64>) -> Vec<(u64, u64)> {
        let mut gaps: Vec<(u64, u64)> = Vec::new();
        for n in 1..set.last().copied().unwrap_or(0) {
            if !set.contains(&n) {
                match gaps.last_mut() {
                    Some((_, end)) if *end + 1 == n => *end = n,
                    _ => gaps.push((n, n)),
                }
            }
        }
        gaps
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn sequence_number_set_reports_same_counts_and_gaps_as_plain_set(
            numbers in proptest::collection::vec(1u64..60, 0..120),
        ) {
            let mut set = Intervals::default();
            let mut model = BTreeSet::new();
            for n in numbers {
                let expected = if model.insert(n) { Outcome::New } else { Outcome::Known };
                prop_assert_eq!(set.insert(n), expected, "{}", n);
                prop_assert_eq!(set.count(), model.len() as u64);
                prop_assert_eq!(set.gaps(1, set.highest()).collect::<Vec<_>>(), naive_gaps(&model));
                for (first, last) in [(1, n), (n, 70), (n / 2 + 1, n + 3)] {
                    let absent = (first..=last).filter(|n| !model.contains(n)).count() as u64;
                    prop_assert_eq!(set.absent(1, first, last), absent);
                }
                prop_assert_eq!(set.lowest(), *model.first().unwrap_or(&0));
                prop_assert_eq!(set.interval_count(), naive_gaps(&model).len() + usize::from(set.lowest() == 1));
            }
            let again = Intervals::from_parts(set.floor(), set.count(), set.iter());
            prop_assert_eq!(again, Some(set));
        }
    }

    #[test]
    fn sequence_number_set_reports_oldest_numbers_as_forgotten_after_shrinking() {
        let mut set = Intervals::default();
        for n in 1..=5 {
            set.insert(n * 10);
        }
        set.shrink_to(2);
        assert_eq!((set.floor(), set.interval_count(), set.count()), (30, 2, 5));
        assert_eq!((set.absent(1, 1, set.floor()), set.absent(1, 1, 60)), (27, 27 + 28));
        assert_eq!(set.insert(7), Outcome::Forgotten);
        assert_eq!(set.insert(30), Outcome::Forgotten);
        assert_eq!(set.insert(31), Outcome::New);
        assert_eq!(set.gaps(1, 50).collect::<Vec<_>>(), [(32, 39), (41, 49)]);
    }

    #[test]
    fn sequence_number_set_forgets_oldest_ranges_beyond_its_range_limit() {
        let mut set = Intervals::default();
        for n in 1..=(INTERVALS_MAX as u64 + 1000) {
            set.insert(n * 2);
        }
        assert_eq!(set.interval_count(), INTERVALS_MAX);
        assert!(set.floor() > 0);
    }

    #[test]
    fn sequence_number_set_holds_largest_u64_without_overflow() {
        let mut set = Intervals::default();
        assert_eq!(set.insert(u64::MAX), Outcome::New);
        assert_eq!(set.insert(u64::MAX), Outcome::Known);
        assert_eq!(set.insert(u64::MAX - 1), Outcome::New);
        assert_eq!(set.insert(1), Outcome::New);
        assert_eq!(set.absent(1, 1, u64::MAX - 2), u64::MAX - 3);
        assert_eq!(set.gaps(1, u64::MAX - 1).collect::<Vec<_>>(), [(2, u64::MAX - 2)]);
    }

    #[test]
    fn sequence_number_set_refuses_to_load_inconsistent_saved_ranges() {
        assert_eq!(Intervals::from_parts(0, 1, [(5, 4)]), None);
        assert_eq!(Intervals::from_parts(0, 2, [(5, 6), (7, 8)]), None);
        assert_eq!(Intervals::from_parts(5, 2, [(5, 6)]), None);
    }
}
