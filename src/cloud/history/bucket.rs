//! Summarizes the values of a series in steps of time, at three resolutions. [pure]
//!
//! A *slot* is the number of a step: its start in Unix milliseconds, divided by the step's length.

pub const MINUTE_MS: i64 = 60_000;
pub const DAY_MS: i64 = 86_400_000;

/// A resolution at which history keeps every series.
#[derive(Clone, Copy, Debug)]
pub struct Level {
    /// Identifies the level in the database.
    pub id: u8,
    pub step_ms: i64,
    /// The longest time for which its buckets are kept. `history.keep_for` and the size limit can shorten it.
    pub kept_ms: i64,
}

impl Level {
    pub const MINUTES: Self = Self { id: 0, step_ms: MINUTE_MS, kept_ms: 2 * DAY_MS };
    pub const QUARTER_HOURS: Self = Self { id: 1, step_ms: 15 * MINUTE_MS, kept_ms: 31 * DAY_MS };
    pub const HOURS: Self = Self { id: 2, step_ms: 60 * MINUTE_MS, kept_ms: i64::MAX };
    pub const ALL: [Self; 3] = [Self::MINUTES, Self::QUARTER_HOURS, Self::HOURS];

    pub fn slot_at(self, time_ms: i64) -> i64 {
        time_ms.div_euclid(self.step_ms)
    }
}

/// The summary of one series in one step of time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Bucket {
    /// How many samples were numbers. If none were, `sum`, `min` and `max` mean nothing.
    pub count: i64,
    pub sum: f64,
    pub min: f64,
    pub max: f64,
    /// The latest state in this step. A boolean counts as a number, not as a state.
    pub state: Option<TimedState>,
}

#[derive(Clone, Debug, PartialEq)]
pub struct TimedState {
    pub at_ms: i64,
    pub text: Box<str>,
}

impl Bucket {
    pub fn of_number(number: f64) -> Self {
        Self { count: 1, sum: number, min: number, max: number, state: None }
    }

    pub fn of_state(state: TimedState) -> Self {
        Self { state: Some(state), ..Self::default() }
    }

    pub fn merge(&mut self, other: Self) {
        if other.count > 0 {
            self.merge_numbers(&other);
        }
        if let Some(state) = other.state
            && self.state.as_ref().is_none_or(|current| state.at_ms >= current.at_ms)
        {
            self.state = Some(state);
        }
    }

    fn merge_numbers(&mut self, other: &Self) {
        if self.count > 0 {
            self.min = self.min.min(other.min);
            self.max = self.max.max(other.max);
        } else {
            self.min = other.min;
            self.max = other.max;
        }
        self.count += other.count;
        self.sum += other.sum;
    }

    pub fn mean(&self) -> f64 {
        let mean = self.sum / self.count as f64;
        // The sum is rounded and can overflow, which could put the mean outside the extremes.
        mean.max(self.min).min(self.max)
    }
}
