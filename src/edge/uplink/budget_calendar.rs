//! Keeps the time by which the days and months of the data limits end. `[pure]`
//!
//! A wall clock that jumps must not start a new period. The calendar therefore takes the wall clock's time only once.
//! After that it follows the trusted time, and without one it counts running time, also across restarts.

use tidegate_common::sys::clock::{EARLIEST_MS, agree};

/// The longest downtime for which a wall clock is believed, in milliseconds. It keeps the days of a gateway without a
/// time service in step with its clock when it reboots.
const DOWNTIME_MS_MAX: i64 = 3_600_000;

/// The clocks at one moment, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct TimeSample {
    pub running_ms: i64,
    pub wall_ms: i64,
    pub trusted_ms: Option<i64>,
}

/// The way in which the calendar has come to its new time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Running,
    /// The time before was unknown or wrong. No time has passed.
    Jump,
    /// A trusted clock has shown the time, after the calendar had to count for itself. A later time has passed.
    Confirmation,
}

#[derive(Debug, Default)]
pub struct BudgetCalendar {
    /// In Unix milliseconds. `None` until a clock has been plausible.
    now_ms: Option<i64>,
    last: Option<TimeSample>,
}

impl BudgetCalendar {
    /// Continues from the [`Self::now_ms`] of an earlier process.
    pub fn resume(now_ms: Option<i64>) -> Self {
        Self { now_ms, last: None }
    }

    pub fn now_ms(&self) -> Option<i64> {
        self.now_ms
    }

    pub fn advance(&mut self, sample: TimeSample) -> Step {
        let last = self.last.replace(sample);
        let Some(before_ms) = self.now_ms else {
            self.now_ms = sample.trusted_ms.or(Some(sample.wall_ms)).filter(|now_ms| *now_ms >= EARLIEST_MS);
            return Step::Jump;
        };
        let counted_ms = before_ms.saturating_add(last.map_or(0, |last| sample.running_ms - last.running_ms));
        let Some(trusted_ms) = sample.trusted_ms else {
            let downtime_ms = sample.wall_ms.saturating_sub(counted_ms);
            let is_short_stop = last.is_none() && (0..=DOWNTIME_MS_MAX).contains(&downtime_ms);
            self.now_ms = Some(if is_short_stop { sample.wall_ms } else { counted_ms });
            return Step::Running;
        };
        self.now_ms = Some(trusted_ms);
        if agree(trusted_ms, counted_ms) {
            Step::Running
        } else if last.is_some_and(|last| last.trusted_ms.is_some()) {
            Step::Jump
        } else {
            Step::Confirmation
        }
    }
}
