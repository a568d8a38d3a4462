//! Says where the raw events of a time are in their lane. It is small, because events mostly arrive in the order of
//! their times. `[pure]`

use std::ops::{Range, RangeInclusive};

use serde::{Deserialize, Serialize};

use tidegate_readings::summaries::{WINDOW_MS_MAX, Window};
use tidegate_storage::outbox::Seq;

/// Maximum number of periods. Beyond 85 days of hours, the smallest neighbors are merged.
const PERIODS_MAX: usize = 2048;
/// Maximum number of ranges in one set. Beyond it, the nearest ones are merged.
const RANGES_MAX: usize = 8;
/// Reading this many events in between costs less than searching for the next range.
const GAP_MIN: Seq = 64;

/// Ascending ranges that include some events, and perhaps others between them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeqRanges(Vec<(Seq, Seq)>);

/// Periods in the order of their times. No two share an hour.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index(Vec<Period>);

/// The raw events whose windows lie in one hour, or in several.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    /// The start of the first window and the end of the last one, in Unix milliseconds.
    pub from_ms: i64,
    pub to_ms: i64,
    pub ranges: SeqRanges,
    pub events: u64,
    pub bytes: u64,
    /// Whether summaries may have events that `ranges` lacks. Such a summary cannot be made again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partial: bool,
    /// In a partial period, the windows that start at this time or later still have all their events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intact_from_ms: Option<i64>,
}

impl SeqRanges {
    /// Returns the ranges that cover all of `sets`, without any limit on their number.
    pub fn union<'s>(sets: impl Iterator<Item = &'s Self>) -> Self {
        let mut all: Vec<(Seq, Seq)> = sets.flat_map(|set| set.0.iter().copied()).collect();
        all.sort_unstable();
        let mut union = Self::default();
        all.into_iter().for_each(|(first, last)| union.extend(first, last));
        union
    }

    /// Adds an event that is not before any earlier one.
    pub fn push(&mut self, seq: Seq) {
        self.extend(seq, seq);
        self.shrink();
    }

    pub fn first(&self) -> Option<Seq> {
        self.0.first().map(|(first, _)| *first)
    }

    pub fn last(&self) -> Option<Seq> {
        self.0.last().map(|(_, last)| *last)
    }

    /// Returns the parts of the ranges that lie `within`.
    pub fn clipped(&self, within: RangeInclusive<Seq>) -> impl Iterator<Item = RangeInclusive<Seq>> {
        let clipped = self.0.iter().map(move |(first, last)| *first.max(within.start())..=*last.min(within.end()));
        clipped.filter(|range| !range.is_empty())
    }

    fn len(&self) -> u64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    fn extend(&mut self, first: Seq, last: Seq) {
        match self.0.last_mut() {
            Some((_, end)) if first <= *end + GAP_MIN => *end = last.max(*end),
            _ => self.0.push((first, last)),
        }
    }

    fn shrink(&mut self) {
        while self.0.len() > RANGES_MAX
            && let Some(index) = (1..self.0.len()).min_by_key(|index| self.0[*index].0 - self.0[index - 1].1)
        {
            self.0[index - 1].1 = self.0.remove(index).1;
        }
    }
}

impl Index {
    /// Adds an event that has readings in `windows`. Its size counts for the first one.
    pub fn add(&mut self, seq: Seq, windows: &[Window], bytes: u64) {
        for (position, window) in windows.iter().enumerate() {
            let index = self.find(*window).unwrap_or_else(|index| {
                self.0.insert(index, Period { from_ms: window.start_ms, to_ms: window.end_ms(), ..Period::default() });
                index
            });
            let period = &mut self.0[index];
            period.from_ms = period.from_ms.min(window.start_ms);
            period.to_ms = period.to_ms.max(window.end_ms());
            period.ranges.push(seq);
            if position == 0 {
                period.events += 1;
                period.bytes += bytes;
            }
            if self.0.len() > PERIODS_MAX {
                self.merge_smallest_neighbors();
            }
        }
    }

    /// Returns the period that may have events of `window`.
    pub fn period_of(&self, window: Window) -> Option<&Period> {
        let period = &self.0[self.find(window).ok()?];
        period.overlaps(&window.range_ms()).then_some(period)
    }

    pub fn mark_partial(&mut self, window: Window) {
        if let Ok(index) = self.find(window) {
            self.0[index].lose_events(None);
        }
    }

    pub fn overlapping(&self, range_ms: &Range<i64>) -> impl Iterator<Item = &Period> {
        self.0.iter().filter(|period| period.overlaps(range_ms))
    }

    /// Estimates the number and the size of the events in `range_ms`.
    pub fn measure(&self, range_ms: &Range<i64>) -> (u64, u64) {
        let mut events = 0.0;
        let mut bytes = 0.0;
        for period in self.overlapping(range_ms) {
            let overlap_ms = period.to_ms.min(range_ms.end) - period.from_ms.max(range_ms.start);
            let share = overlap_ms as f64 / (period.to_ms - period.from_ms) as f64;
            events += share * period.events as f64;
            bytes += share * period.bytes as f64;
        }
        (events.ceil() as u64, bytes.ceil() as u64)
    }

    /// Forgets the events before `oldest`. None of them is in a window that starts at `intact_from_ms` or later.
    pub fn expire(&mut self, oldest: Seq, intact_from_ms: Option<i64>) {
        for period in self.0.iter_mut().filter(|period| period.ranges.first() < Some(oldest)) {
            let before = period.ranges.len();
            period.ranges =
                SeqRanges(period.ranges.clipped(oldest..=Seq::MAX).map(RangeInclusive::into_inner).collect());
            let share = period.ranges.len() as f64 / before as f64;
            period.events = (share * period.events as f64).ceil() as u64;
            period.bytes = (share * period.bytes as f64).ceil() as u64;
            period.lose_events(intact_from_ms);
        }
        self.0.retain(|period| period.ranges.first().is_some());
    }

    /// Returns the position of the period with the hour of `window`, or else the position for one.
    fn find(&self, window: Window) -> Result<usize, usize> {
        let hour = Window::at(window.start_ms, WINDOW_MS_MAX);
        let index = self.0.partition_point(|period| period.to_ms <= hour.start_ms);
        if self.0.get(index).is_some_and(|period| period.from_ms < hour.end_ms()) { Ok(index) } else { Err(index) }
    }

    fn merge_smallest_neighbors(&mut self) {
        let size = |index: &usize| self.0[index - 1].bytes + self.0[*index].bytes;
        let Some(index) = (1..self.0.len()).min_by_key(size) else { return };
        let later = self.0.remove(index);
        let period = &mut self.0[index - 1];
        period.to_ms = later.to_ms;
        period.ranges = SeqRanges::union([&period.ranges, &later.ranges].into_iter());
        period.ranges.shrink();
        period.events += later.events;
        period.bytes += later.bytes;
        if later.is_partial {
            period.lose_events(later.intact_from_ms);
        }
    }
}

impl Period {
    /// Returns whether `ranges` has all events that summaries of `window` have.
    pub fn is_intact(&self, window: Window) -> bool {
        !self.is_partial || self.intact_from_ms.is_some_and(|from_ms| from_ms <= window.start_ms)
    }

    fn lose_events(&mut self, intact_from_ms: Option<i64>) {
        let earlier_ms = if self.is_partial { self.intact_from_ms } else { intact_from_ms };
        self.intact_from_ms = earlier_ms.zip(intact_from_ms).map(|(earlier_ms, from_ms)| earlier_ms.max(from_ms));
        self.is_partial = true;
    }

    fn overlaps(&self, range_ms: &Range<i64>) -> bool {
        self.from_ms < range_ms.end && range_ms.start < self.to_ms
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(tidegate_common::cases!(8))]

        #[test]
        fn index_finds_every_event_within_its_limits(quarters in prop::collection::vec(-20_000..20_000_i64, 3000)) {
            let windows: Vec<Window> = quarters.iter().map(|quarter| Window::at(quarter * 900_000, 900_000)).collect();
            let mut index = Index::default();
            (1..).zip(&windows).for_each(|(seq, window)| index.add(seq, &[*window], 10));
            prop_assert!(index.0.len() <= PERIODS_MAX);
            prop_assert_eq!(index.measure(&(i64::MIN..i64::MAX)), (3000, 30_000));
            index.expire(1000, None);
            for (seq, window) in (1..).zip(&windows).skip(999) {
                prop_assert_eq!(index.period_of(*window).unwrap().ranges.clipped(seq..=seq).count(), 1);
            }
        }
    }
}
