//! The three resolutions at which history keeps every series. `[pure]`
//!
//! A *bucket* is the summary of a series in one step of a level. Its *slot* is the step's start in Unix milliseconds,
//! divided by the step's length.

use std::ops::Range;

use super::windows::Readings;
use tidegate_readings::steps::{self, Summary};

pub const MINUTE_MS: i64 = 60_000;
pub const DAY_MS: i64 = 86_400_000;
/// Values that are kept for at least this many periods expire by whole periods.
const WHOLE_PERIODS_MIN: i64 = 16;

/// Buckets with their slots, in order.
pub type Buckets = Vec<(i64, Summary)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    /// Identifies the level in the database.
    pub id: u8,
    /// Begins the names of its files.
    pub name: &'static str,
    pub step_ms: i64,
    /// The longest time for which its buckets are kept. `history.keep_for` and the size limit can shorten it.
    pub kept_ms: i64,
    /// The number of slots in one row. Each commit writes the newest row of every series again, so rows are short.
    pub slots_per_block: i64,
    /// The length of a period, whose blocks move from the database to a file together.
    pub period_ms: i64,
}

impl Level {
    pub const MINUTES: Self = Self {
        id: 0,
        name: "minutes",
        step_ms: MINUTE_MS,
        kept_ms: 2 * DAY_MS,
        slots_per_block: 15,
        period_ms: DAY_MS / 4,
    };
    pub const QUARTER_HOURS: Self = Self {
        id: 1,
        name: "quarter-hours",
        step_ms: 15 * MINUTE_MS,
        kept_ms: 31 * DAY_MS,
        slots_per_block: 8,
        period_ms: DAY_MS,
    };
    pub const HOURS: Self = Self {
        id: 2,
        name: "hours",
        step_ms: 60 * MINUTE_MS,
        kept_ms: i64::MAX,
        slots_per_block: 12,
        period_ms: 16 * DAY_MS,
    };
    pub const ALL: [Self; 3] = [Self::MINUTES, Self::QUARTER_HOURS, Self::HOURS];

    pub fn slot_at(self, time_ms: i64) -> i64 {
        time_ms.div_euclid(self.step_ms)
    }

    /// Returns the slots that have a part of `range_ms`.
    pub fn slots_in(self, range_ms: &Range<i64>) -> Range<i64> {
        self.slot_at(range_ms.start)..self.slot_at(range_ms.end - 1) + 1
    }

    pub fn range_ms(self, slot: i64) -> Range<i64> {
        slot * self.step_ms..(slot + 1) * self.step_ms
    }

    /// Returns the number of the block that holds `slot`.
    pub fn block_of(self, slot: i64) -> i64 {
        slot.div_euclid(self.slots_per_block)
    }

    /// Returns the number of the period that holds the block with this `number`.
    pub fn period_of(self, number: i64) -> i64 {
        number.div_euclid(self.blocks_per_period())
    }

    /// Returns the numbers of the blocks in `period`.
    pub fn blocks_of(self, period: i64) -> Range<i64> {
        period * self.blocks_per_period()..(period + 1) * self.blocks_per_period()
    }

    /// Returns the steps in which values expire if they are kept for `kept_ms`. A step within a period costs the writing
    /// of its files, so long times end with whole periods.
    pub fn expiry_step_ms(self, kept_ms: i64) -> i64 {
        if kept_ms / self.period_ms >= WHOLE_PERIODS_MIN { self.period_ms } else { self.period_ms.min(DAY_MS) }
    }

    fn blocks_per_period(self) -> i64 {
        self.period_ms / (self.step_ms * self.slots_per_block)
    }

    /// Returns the buckets of this level for those of a finer one.
    fn coarsen(self, finer: &Buckets) -> Buckets {
        self.group(finer.iter().map(|(_, summary)| summary))
    }

    /// Leaves out the summaries whose windows do not fit into a step. A drawing notices that samples are missing.
    fn summarize_with_windows(self, readings: Readings<'_>) -> Buckets {
        let mut fitting = readings.summaries.to_vec();
        fitting.retain(|summary| self.step_ms % summary.window_ms == 0);
        self.group(
            &Readings { summaries: &fitting, ..readings }
                .interleave(|samples| steps::summarize(samples, |at_ms| self.slot_at(at_ms))),
        )
    }

    /// Merges the `parts` of each step. They are in order, and none reaches into a second step.
    fn group<'s>(self, parts: impl IntoIterator<Item = &'s Summary>) -> Buckets {
        let mut buckets = Buckets::new();
        for summary in parts {
            match buckets.last_mut() {
                Some((slot, bucket)) if self.range_ms(*slot).contains(&summary.first_ms) => bucket.merge(summary),
                _ => buckets.push((self.slot_at(summary.first_ms), summary.clone())),
            }
        }
        buckets
    }
}

/// Returns the buckets of `readings` at every level.
///
/// There are no minutes if all of them would lie before `minutes_from_ms`, as in an old backlog.
pub fn summarize(readings: Readings<'_>, minutes_from_ms: i64) -> [(Level, Buckets); 3] {
    if !readings.summaries.is_empty() {
        return Level::ALL.map(|level| (level, level.summarize_with_windows(readings)));
    }
    let samples = readings.samples;
    let mut minutes = Buckets::new();
    let quarter_hours = if samples.last().is_some_and(|last| last.at_ms >= minutes_from_ms) {
        minutes = steps::summarize(samples, |at_ms| Level::MINUTES.slot_at(at_ms));
        Level::QUARTER_HOURS.coarsen(&minutes)
    } else {
        steps::summarize(samples, |at_ms| Level::QUARTER_HOURS.slot_at(at_ms))
    };
    let hours = Level::HOURS.coarsen(&quarter_hours);
    [(Level::MINUTES, minutes), (Level::QUARTER_HOURS, quarter_hours), (Level::HOURS, hours)]
}
