//! Divides the range of a chart into steps: as many as can be drawn, or those that the caller asks for.

use std::ops::Range;

use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};

use super::level::{DAY_MS, Level, MINUTE_MS};
use tidegate_readings::steps::Bounds;

/// The number of points that a chart aims at. This is enough to show a month by the hour.
const POINTS_MAX: i64 = 750;
/// The number of points that each line of a comparison aims at. More would only blur the lines.
const COMPARED_POINTS_MAX: i64 = 300;
/// The steps of a comparison that are shorter than a day, in minutes.
const COMPARED_STEPS_MINUTES: [i64; 8] = [1, 2, 5, 15, 60, 180, 360, 720];
/// With fewer buckets than this in its range, a chart is drawn from the stored events.
const POINTS_MIN: i64 = 50;
/// Maximum number of steps that a caller can ask for. This is enough for five years of days.
const STEPS_MAX: i64 = 2000;
const LONGEST_MONTH_MS: i64 = 31 * DAY_MS;

#[derive(Debug, thiserror::Error)]
pub enum AxisError {
    #[error("the step is neither whole days nor an even part of a day; use one such as 15min, 1h, 1d or 1mo")]
    UnevenStep,
    #[error("the range has {0} steps, and the limit is {STEPS_MAX}; use a shorter range or a longer step")]
    TooManySteps(i64),
    #[error("unknown time zone {0:?}; use a name such as Europe/Berlin or UTC")]
    UnknownZone(String),
    #[error("the steps do not fit into the calendar: {0}; use a shorter step")]
    Calendar(#[from] jiff::Error),
}

#[derive(Clone, Debug)]
pub struct Axis {
    /// The usual length of a step.
    pub step_ms: i64,
    pub bounds: Bounds,
    /// Whether the caller has asked for these steps, so that no others may be taken.
    pub is_fixed: bool,
}

impl Axis {
    /// Returns the steps for drawing `range_ms`. They are whole buckets, unless these would give too few points.
    pub fn automatic(range_ms: &Range<i64>) -> Self {
        let span_ms = range_ms.end - range_ms.start;
        if !has_enough_points(range_ms, Level::MINUTES) {
            return Self::every(range_ms, divide_rounding_up(span_ms, POINTS_MAX));
        }
        // A step of up to twice the wanted length still gives half of the wanted points.
        let is_fine_enough = |level: &Level| level.step_ms <= 2 * divide_rounding_up(span_ms, POINTS_MAX);
        let level = Level::ALL.into_iter().rev().find(is_fine_enough).unwrap_or(Level::MINUTES);
        Self::of_level(range_ms, level)
    }

    /// Returns the steps for drawing several series of `range_ms` in one chart.
    pub fn for_comparison(range_ms: &Range<i64>) -> Self {
        let shortest_ms = divide_rounding_up(range_ms.end - range_ms.start, COMPARED_POINTS_MAX);
        if !has_enough_points(range_ms, Level::MINUTES) {
            return Self::every(range_ms, shortest_ms);
        }
        let mut steps_ms = COMPARED_STEPS_MINUTES.into_iter().map(|minutes| minutes * MINUTE_MS);
        let step_ms = steps_ms.find(|step_ms| *step_ms >= shortest_ms);
        Self::every(range_ms, step_ms.unwrap_or(divide_rounding_up(shortest_ms, DAY_MS) * DAY_MS))
    }

    /// Returns the shortest steps that consist of whole buckets of `level`, and are few enough to be drawn.
    pub fn of_level(range_ms: &Range<i64>, level: Level) -> Self {
        let buckets_per_step = divide_rounding_up(range_ms.end - range_ms.start, POINTS_MAX * level.step_ms);
        Self::every(range_ms, buckets_per_step * level.step_ms)
    }

    pub fn every(range_ms: &Range<i64>, step_ms: i64) -> Self {
        Self { step_ms, bounds: Bounds::every(range_ms.clone(), step_ms), is_fixed: false }
    }

    /// Returns steps of `step_ms` that start at midnight in the IANA time zone `zone`. A day can have 23 or 25 hours.
    pub fn local(range_ms: &Range<i64>, step_ms: i64, zone: &str) -> Result<Self, AxisError> {
        if step_ms <= 0 || (DAY_MS % step_ms != 0 && step_ms % DAY_MS != 0) {
            return Err(AxisError::UnevenStep);
        }
        let steps = divide_rounding_up(range_ms.end - range_ms.start, step_ms);
        if steps > STEPS_MAX {
            return Err(AxisError::TooManySteps(steps));
        }
        let zone = TimeZone::get(zone).map_err(|_| AxisError::UnknownZone(zone.to_owned()))?;
        let mut day = Timestamp::from_millisecond(range_ms.start)?.to_zoned_datetime(zone.clone()).date();
        let mut midnight_ms = day.to_zoned_datetime(zone.clone())?.timestamp().as_millisecond();
        let days_per_step = Span::new().try_days((step_ms / DAY_MS).max(1))?;
        let mut cuts_ms = Vec::new();
        while midnight_ms < range_ms.end {
            day = day.checked_add(days_per_step)?;
            let next_midnight_ms = day.to_zoned_datetime(zone.clone())?.timestamp().as_millisecond();
            cuts_ms.push(midnight_ms);
            if step_ms < DAY_MS {
                let first = ((range_ms.start - midnight_ms) / step_ms).max(1);
                let end_ms = next_midnight_ms.min(range_ms.end);
                cuts_ms.extend((first..).map(|index| midnight_ms + index * step_ms).take_while(|cut| *cut < end_ms));
            }
            midnight_ms = next_midnight_ms;
        }
        Ok(Self { step_ms, bounds: Bounds::new(range_ms.clone(), cuts_ms), is_fixed: true })
    }

    /// Returns the calendar months of the IANA time zone `zone`.
    pub fn months(range_ms: &Range<i64>, zone: &str) -> Result<Self, AxisError> {
        let zone = TimeZone::get(zone).map_err(|_| AxisError::UnknownZone(zone.to_owned()))?;
        let first = Timestamp::from_millisecond(range_ms.start)?.to_zoned_datetime(zone.clone()).date();
        let last = Timestamp::from_millisecond(range_ms.end - 1)?.to_zoned_datetime(zone.clone()).date();
        let steps = 12 * i64::from(last.year() - first.year()) + i64::from(last.month() - first.month()) + 1;
        if steps > STEPS_MAX {
            return Err(AxisError::TooManySteps(steps));
        }
        let mut cuts_ms = Vec::new();
        for months in 1..steps {
            let day = first.first_of_month().checked_add(Span::new().try_months(months)?)?;
            cuts_ms.push(day.to_zoned_datetime(zone.clone())?.timestamp().as_millisecond());
        }
        Ok(Self { step_ms: LONGEST_MONTH_MS, bounds: Bounds::new(range_ms.clone(), cuts_ms), is_fixed: true })
    }
}

/// Returns whether the buckets of `level` are enough to draw `range_ms`.
pub fn has_enough_points(range_ms: &Range<i64>, level: Level) -> bool {
    range_ms.end - range_ms.start >= POINTS_MIN * level.step_ms
}

fn divide_rounding_up(dividend: i64, divisor: i64) -> i64 {
    (dividend - 1) / divisor + 1
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const HOUR_MS: i64 = 3_600_000;
    /// 2026-10-24T00:00:00+02:00. Berlin's clocks go back in the night after.
    const SATURDAY_MS: i64 = 1_792_792_800_000;

    #[test]
    fn local_day_can_have_25_hours() {
        let range_ms = SATURDAY_MS..SATURDAY_MS + 73 * HOUR_MS;
        let days = Axis::local(&range_ms, DAY_MS, "Europe/Berlin").unwrap().bounds;
        assert_eq!(days, Bounds::new(range_ms.clone(), [24, 49].map(|hours| SATURDAY_MS + hours * HOUR_MS)));
        assert_eq!(Axis::local(&range_ms, HOUR_MS, "Europe/Berlin").unwrap().bounds.step_count(), 73);
        assert_eq!(Axis::local(&range_ms, HOUR_MS, "Asia/Kolkata").unwrap().bounds.step_count(), 74);
    }

    #[test]
    fn months_start_on_their_first_local_midnight() {
        let range_ms = SATURDAY_MS..SATURDAY_MS + 130 * DAY_MS;
        let cuts_ms = [8, 38, 69, 100, 128].map(|days| SATURDAY_MS + days * DAY_MS + HOUR_MS);
        assert_eq!(Axis::months(&range_ms, "Europe/Berlin").unwrap().bounds, Bounds::new(range_ms, cuts_ms));
        assert_matches!(Axis::months(&(0..70_000 * DAY_MS), "UTC"), Err(AxisError::TooManySteps(_)));
    }

    #[test]
    fn impossible_steps_are_rejected() {
        let local = |step_ms, zone| Axis::local(&(0..DAY_MS), step_ms, zone).unwrap_err();
        assert_matches!(local(7 * HOUR_MS, "UTC"), AxisError::UnevenStep);
        assert_matches!(local(0, "UTC"), AxisError::UnevenStep);
        assert_matches!(local(1000, "UTC"), AxisError::TooManySteps(86_400));
        assert_matches!(local(HOUR_MS, "Berlin"), AxisError::UnknownZone(_));
    }
}
