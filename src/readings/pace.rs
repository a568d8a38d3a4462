//! Learns how often a series has a value, and from that when its value is overdue. `[pure]`
//!
//! History feeds a [`Pace`] with the readings' own times, and the rules feed it with arrivals in running time.
//!
//! The longest gap decides, not the usual one. Many devices send only changes or sleep at night, and a multiple of
//! their usual gap would declare them dead several times a week.

use serde::{Deserialize, Serialize};

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 24 * 60 * MINUTE_MS;

/// No value is overdue sooner.
pub const OVERDUE_AFTER_MS_MIN: i64 = 30 * MINUTE_MS;
/// A value is overdue after this time at the latest, unless its usual gap is over a third of it.
pub const OVERDUE_AFTER_MS_MAX: i64 = 25 * 60 * MINUTE_MS;
/// A value is overdue after this many gaps.
const OVERDUE_GAPS: i64 = 3;
/// The number of gaps from which a series has a pace.
const GAPS_MIN: u8 = 10;
const DAYS: usize = 7;
/// The usual gap is the median of this many.
const RECENT_GAPS: usize = 5;
/// The gaps within this time count as one, unless a timer makes them. A person who turns a knob sets no pace.
const BURST_MS: i64 = MINUTE_MS;
/// Shorter gaps are equal by chance too often to show a timer.
const TIMER_GAP_MS_MIN: i64 = 900;
/// Longer gaps are also equal on a schedule, such as one of two or three shifts.
const TIMER_GAP_MS_MAX: i64 = 7 * 60 * MINUTE_MS;
/// A number is a *setting* if it rests for longer than this, and then returns to one of its last few values.
const SETTING_GAP_MS_MIN: i64 = 60 * MINUTE_MS;
const KNOWN_NUMBERS: usize = 4;

/// The kind of a reading that has a value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ValueKind {
    /// A number other than 0 and 1, which differs from the reading before.
    ChangedNumber(f64),
    RepeatedNumber,
    /// The same state as in the reading before.
    RepeatedState,
    ChangedState,
}

/// The rhythm of one series. All times are milliseconds of one clock, which the caller chooses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pace {
    last_ms: Option<i64>,
    last_gap_ms: u32,
    /// The end of the last gap that was counted.
    counted_ms: i64,
    /// The day on which the last gap ended, and the longest gaps of that day and of those before it.
    day: i64,
    longest_gaps_ms: [u32; DAYS],
    /// The gaps that were counted last, the newest first. Zero stands for none.
    recent_gaps_ms: [u32; RECENT_GAPS],
    /// The number of gaps that speak for a pace, up to [`GAPS_MIN`].
    gaps: u8,
    is_measurement: bool,
    /// The bits of the last different numbers, the newest first, until there is a pace. Zero stands for none.
    #[serde(skip_serializing_if = "has_no_numbers")]
    known_numbers: [u32; KNOWN_NUMBERS],
}

impl ValueKind {
    /// `number` is `None` for a word. `is_repeat` says whether the reading before had the same value.
    pub fn of(number: Option<f64>, is_repeat: bool) -> Self {
        match number.filter(|number| *number != 0.0 && *number != 1.0) {
            Some(_) if is_repeat => Self::RepeatedNumber,
            Some(number) => Self::ChangedNumber(number),
            None if is_repeat => Self::RepeatedState,
            None => Self::ChangedState,
        }
    }

    pub fn is_measurement(self) -> bool {
        matches!(self, Self::ChangedNumber(_) | Self::RepeatedNumber)
    }
}

impl Pace {
    /// Learns from a reading with a value. A reading that is not newer than the last one teaches nothing.
    pub fn record(&mut self, time_ms: i64, kind: ValueKind) {
        self.is_measurement |= kind.is_measurement();
        let Some(last_ms) = self.last_ms else {
            self.skip_to(time_ms);
            self.remember(kind);
            return;
        };
        if time_ms <= last_ms {
            return;
        }
        let gap_ms = u32::try_from(time_ms.saturating_sub(last_ms)).unwrap_or(u32::MAX);
        self.begin_day(time_ms.div_euclid(DAY_MS));
        self.longest_gaps_ms[0] = self.longest_gaps_ms[0].max(gap_ms);

        let is_timed = i64::from(gap_ms) >= TIMER_GAP_MS_MIN && gap_ms.abs_diff(self.last_gap_ms) <= gap_ms / 10;
        if is_timed || time_ms.saturating_sub(self.counted_ms) >= BURST_MS || self.recent_gaps_ms[0] == 0 {
            self.count(gap_ms, kind, is_timed);
            self.counted_ms = time_ms;
        }
        self.remember(kind);
        self.last_ms = Some(time_ms);
        self.last_gap_ms = gap_ms;
    }

    /// Lets the next gap begin at `time_ms`, which may be earlier than the last reading, and learns nothing.
    ///
    /// This is for a retained message, a repeat at a start, or a clock that was set.
    pub fn skip_to(&mut self, time_ms: i64) {
        self.last_ms = Some(time_ms);
        self.counted_ms = time_ms;
    }

    /// Returns the time at which the current gap began.
    pub fn last_ms(&self) -> Option<i64> {
        self.last_ms
    }

    /// Returns the age from which the last value is overdue, or `None` if the series has no pace.
    pub fn overdue_after_ms(&self) -> Option<i64> {
        if self.gaps < GAPS_MIN {
            return None;
        }
        let longest_ms = self.longest_gaps_ms.into_iter().max().map_or(0, i64::from);
        let after_ms = (OVERDUE_GAPS * longest_ms).max(OVERDUE_AFTER_MS_MIN);
        if after_ms <= OVERDUE_AFTER_MS_MAX {
            return Some(after_ms);
        }
        let usual_ms = self.usual_gap_ms().unwrap_or(0);
        Some(after_ms.min((OVERDUE_GAPS * usual_ms).max(OVERDUE_AFTER_MS_MAX)))
    }

    /// Returns the median of the last gaps, also of a series without a pace. It is `None` before the first gap.
    pub fn usual_gap_ms(&self) -> Option<i64> {
        let mut gaps_ms = self.recent_gaps_ms;
        gaps_ms.sort_unstable();
        let known = &gaps_ms[gaps_ms.partition_point(|gap_ms| *gap_ms == 0)..];
        known.get(known.len() / 2).copied().map(i64::from)
    }

    /// Returns the usual gap, unless the series is a state that has so far come only when it changed.
    pub fn expected_gap_ms(&self) -> Option<i64> {
        self.usual_gap_ms().filter(|_| self.gaps > 0)
    }

    /// Forgets the days that are more than a week before `day`.
    fn begin_day(&mut self, day: i64) {
        if day > self.day {
            let passed = usize::try_from(day - self.day).map_or(DAYS, |passed| passed.min(DAYS));
            self.longest_gaps_ms.rotate_right(passed);
            self.longest_gaps_ms[..passed].fill(0);
        }
        self.day = day;
    }

    fn count(&mut self, gap_ms: u32, kind: ValueKind, is_timed: bool) {
        self.recent_gaps_ms.copy_within(..RECENT_GAPS - 1, 1);
        self.recent_gaps_ms[0] = gap_ms;
        if self.gaps >= GAPS_MIN {
            return;
        }
        let gap_ms = i64::from(gap_ms);
        let has_rested = gap_ms > if is_timed { TIMER_GAP_MS_MAX } else { SETTING_GAP_MS_MIN };
        let speaks_for_pace = match kind {
            ValueKind::RepeatedNumber | ValueKind::RepeatedState => true,
            ValueKind::ChangedNumber(number) => !has_rested || !self.known_numbers.contains(&bits(number)),
            ValueKind::ChangedState => !has_rested && self.is_measurement,
        };
        if speaks_for_pace {
            self.gaps += 1;
        } else {
            // A door or a setpoint also repeats itself now and then. That must never add up to a pace.
            self.gaps /= 2;
        }
    }

    fn remember(&mut self, kind: ValueKind) {
        if self.gaps >= GAPS_MIN {
            self.known_numbers = [0; KNOWN_NUMBERS];
        } else if let ValueKind::ChangedNumber(number) = kind {
            let bits = bits(number);
            let replaced = self.known_numbers.iter().position(|known| *known == bits).unwrap_or(KNOWN_NUMBERS - 1);
            self.known_numbers.copy_within(..replaced, 1);
            self.known_numbers[0] = bits;
        }
    }
}

/// Single precision tells settings apart, and keeps the state of a series small.
#[allow(clippy::cast_possible_truncation)]
fn bits(number: f64) -> u32 {
    (number as f32).to_bits()
}

fn has_no_numbers(numbers: &[u32; KNOWN_NUMBERS]) -> bool {
    numbers[0] == 0
}

#[cfg(test)]
mod tests {
    use super::ValueKind::{ChangedNumber, ChangedState, RepeatedNumber, RepeatedState};
    use super::*;

    const HOUR_MS: i64 = 60 * MINUTE_MS;

    /// Adds `count` readings, each `gap_ms` after the one before.
    fn send(pace: &mut Pace, count: usize, gap_ms: i64, kind: ValueKind) {
        for _ in 0..count {
            pace.record(pace.last_ms().map_or(0, |last_ms| last_ms + gap_ms), kind);
        }
    }

    #[test]
    fn measurement_has_a_pace_after_ten_gaps() {
        for (gap_ms, after_ms) in [(1000, 30 * MINUTE_MS), (10 * MINUTE_MS, 30 * MINUTE_MS), (HOUR_MS, 3 * HOUR_MS)] {
            let mut pace = Pace::default();
            send(&mut pace, 10, gap_ms, RepeatedNumber);
            assert_eq!(pace.overdue_after_ms(), None);
            send(&mut pace, 1, gap_ms, RepeatedNumber);
            assert_eq!(pace.overdue_after_ms(), Some(after_ms));
            assert_eq!(pace.usual_gap_ms(), Some(gap_ms));
        }
    }

    #[test]
    fn longest_gap_counts_for_a_week() {
        let mut pace = Pace::default();
        send(&mut pace, 11, 10 * MINUTE_MS, RepeatedNumber);
        send(&mut pace, 1, 2 * HOUR_MS, RepeatedNumber);
        send(&mut pace, 6 * 144, 10 * MINUTE_MS, RepeatedNumber);
        assert_eq!(pace.overdue_after_ms(), Some(6 * HOUR_MS));
        send(&mut pace, 144, 10 * MINUTE_MS, RepeatedNumber);
        assert_eq!(pace.overdue_after_ms(), Some(30 * MINUTE_MS));
    }

    #[test]
    fn deadline_is_at_most_25_hours_or_three_usual_gaps() {
        let mut pace = Pace::default();
        send(&mut pace, 11, 10 * MINUTE_MS, RepeatedNumber);
        send(&mut pace, 1, 9 * DAY_MS, RepeatedNumber);
        assert_eq!(pace.overdue_after_ms(), Some(25 * HOUR_MS));
        send(&mut pace, 3, DAY_MS, RepeatedNumber);
        assert_eq!(pace.overdue_after_ms(), Some(3 * DAY_MS));
    }

    #[test]
    fn state_has_a_pace_only_if_it_keeps_repeating() {
        let mut door = Pace::default();
        for _ in 0..100 {
            send(&mut door, 1, HOUR_MS, ChangedState);
            send(&mut door, 2, 2 * MINUTE_MS, RepeatedState);
        }
        assert_eq!(door.overdue_after_ms(), None);
        send(&mut door, 10, HOUR_MS, RepeatedState);
        send(&mut door, 20, MINUTE_MS, ChangedState);
        assert_eq!(door.overdue_after_ms(), Some(3 * HOUR_MS));
    }

    /// Returns the deadline after a month of readings that go round `gaps_h` and `numbers`.
    fn deadline_after_a_month(gaps_h: &[i64], numbers: &[f64]) -> Option<i64> {
        let mut pace = Pace::default();
        for (gap_h, number) in gaps_h.iter().cycle().zip(numbers.iter().cycle()) {
            if pace.last_ms().is_some_and(|last_ms| last_ms > 31 * DAY_MS) {
                break;
            }
            send(&mut pace, 1, gap_h * HOUR_MS, ValueKind::of(Some(*number), false));
        }
        pace.overdue_after_ms()
    }

    #[test]
    fn setting_on_a_schedule_has_no_pace() {
        let weekdays = [12, 12, 12, 12, 12, 12, 12, 12, 12, 60];
        assert_eq!(deadline_after_a_month(&weekdays, &[21.0, 16.0]), None);
        assert_eq!(deadline_after_a_month(&[6, 4, 7, 7], &[21.0, 0.0]), None);
        assert_eq!(deadline_after_a_month(&[8], &[21.0, 19.0, 16.5]), None);
        assert_eq!(deadline_after_a_month(&[24, 24, 24, 24, 72], &[4.0, 5.0, 6.0, 5.0]), None);
    }

    #[test]
    fn slow_logger_is_no_setting() {
        assert_eq!(deadline_after_a_month(&[6], &[-20.0, -19.0]), Some(18 * HOUR_MS));
        assert_eq!(deadline_after_a_month(&[24], &[4.1, 4.4, 3.9, 4.0, 4.2]), Some(3 * DAY_MS));
    }

    #[test]
    fn zero_and_one_are_states() {
        assert_eq!(ValueKind::of(Some(0.0), false), ChangedState);
        assert_eq!(ValueKind::of(Some(1.0), true), RepeatedState);
        assert_eq!(ValueKind::of(None, true), RepeatedState);
        assert_eq!(ValueKind::of(Some(-20.0), true), RepeatedNumber);
        assert_eq!(ValueKind::of(Some(-20.0), false), ChangedNumber(-20.0));
    }

    #[test]
    fn burst_sets_no_pace() {
        let mut pace = Pace::default();
        for gap_ms in [3000, 1200, 2000, 700, 10, 10, 10].repeat(5) {
            send(&mut pace, 1, gap_ms, RepeatedNumber);
        }
        assert_eq!(pace.overdue_after_ms(), None);
    }

    #[test]
    fn skipped_and_earlier_times_teach_nothing() {
        let mut pace = Pace::default();
        send(&mut pace, 11, 10 * MINUTE_MS, RepeatedNumber);
        let before = pace;
        pace.record(MINUTE_MS, RepeatedNumber);
        assert_eq!(pace, before);
        pace.skip_to(DAY_MS);
        send(&mut pace, 1, 10 * MINUTE_MS, RepeatedNumber);
        assert_eq!(pace.overdue_after_ms(), Some(30 * MINUTE_MS));
    }
}
