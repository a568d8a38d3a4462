//! Finds the pace that a series had at a past time, from the summaries of its hours. `[pure]`
//!
//! Nothing about the pace is saved, so it costs a reading no work, and does not depend on the order of arrival. A summary
//! knows the gaps to its neighbors exactly. The readings within it count as evenly spaced.

use super::summary::Summary;
use crate::pace::{Pace, ValueKind};

const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 86_400_000;
/// A pace is learned from the days before the present one, and from at least this many earlier summaries.
const LEARNED_MS: i64 = 7 * DAY_MS;
const LEARNED_HOURS_MIN: usize = 12;
/// This many gaps give a pace, and a further division of an hour changes no deadline.
const GAPS_PER_HOUR_MAX: i64 = 10;

#[derive(Default)]
struct Learner<'s> {
    pace: Pace,
    previous: Option<&'s Summary>,
}

/// Returns the pace at each of the ascending `times_ms`. It knows the `hours` that had ended by then.
///
/// The result for one time does not depend on the others, if the hours [reach far enough](has_enough_hours).
pub fn paces_at(hours: &[Summary], times_ms: &[i64]) -> Vec<Pace> {
    let mut paces = Vec::with_capacity(times_ms.len());
    for day in times_ms.chunk_by(|one, next| start_of_day_ms(*one) == start_of_day_ms(*next)) {
        let mut unread = hours[first_learned(hours, day[0]).unwrap_or(0)..].iter().peekable();
        let mut learner = Learner::default();
        for time_ms in day {
            while let Some(hour) = unread.next_if(|hour| hour.last_ms <= *time_ms) {
                learner.add(hour);
            }
            paces.push(learner.pace);
        }
    }
    paces
}

/// Returns whether earlier hours would not change the pace at `time_ms`, or at a later time.
pub fn has_enough_hours(hours: &[Summary], time_ms: i64) -> bool {
    first_learned(hours, time_ms).is_some()
}

/// Returns the index of the first hour that counts at `time_ms`, unless that lies before all `hours`.
fn first_learned(hours: &[Summary], time_ms: i64) -> Option<usize> {
    let count_before = |end_ms: i64| hours.partition_point(|hour| hour.first_ms < end_ms);
    let day_ms = start_of_day_ms(time_ms);
    // The week's first gap begins before it.
    let before_week = count_before(day_ms - LEARNED_MS).checked_sub(1)?;
    Some(before_week.min(count_before(day_ms).checked_sub(LEARNED_HOURS_MIN)?))
}

fn start_of_day_ms(time_ms: i64) -> i64 {
    time_ms - time_ms.rem_euclid(DAY_MS)
}

impl<'s> Learner<'s> {
    fn add(&mut self, hour: &'s Summary) {
        let is_constant = is_constant(hour);
        let is_repeat = self.previous.is_some_and(|previous| {
            previous.held_number() == hour.held_number() && previous.held_state() == hour.held_state()
        });
        self.pace.record(hour.first_ms, kind_of(hour, is_constant && is_repeat));

        // Even spacing must not make a burst look like the work of a timer.
        let length_ms = hour.last_ms - hour.first_ms;
        let gaps = (hour.samples - 1).min(length_ms / MINUTE_MS).clamp(1, GAPS_PER_HOUR_MAX);
        let kind = kind_of(hour, is_constant);
        for gap in 1..=gaps {
            self.pace.record(hour.first_ms + length_ms * gap / gaps, kind);
        }
        self.previous = Some(hour);
    }
}

fn is_constant(hour: &Summary) -> bool {
    match hour.numbers {
        Some(numbers) => numbers.min == numbers.max && numbers.count == hour.samples,
        None => hour.changes.len() <= 1,
    }
}

fn kind_of(hour: &Summary, is_repeat: bool) -> ValueKind {
    let mut numbers = hour.numbers.iter().flat_map(|numbers| [numbers.first, numbers.last, numbers.min, numbers.max]);
    let measurement = numbers.find(|number| ValueKind::of(Some(*number), is_repeat).is_measurement());
    ValueKind::of(measurement, is_repeat)
}
