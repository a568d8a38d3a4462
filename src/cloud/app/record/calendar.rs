//! The days, months and steps of a time zone.

use std::ops::Range;

use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan as _, ZonedDateTime};

use super::RecordError;
use tidegate_api::history::StepLength;

pub const DAY_MS: i64 = 86_400_000;

pub struct Calendar {
    /// The IANA name of the zone.
    pub name: String,
    rules: TimeZone,
}

impl Calendar {
    pub fn of_zone(name: &str) -> Option<Self> {
        Some(Self { name: name.to_owned(), rules: TimeZone::get(name).ok()? })
    }

    pub fn unix_ms(&self, time: DateTime) -> Result<i64, RecordError> {
        Ok(self.rules.to_timestamp(time)?.as_millisecond())
    }

    pub fn local(&self, at_ms: i64) -> Result<ZonedDateTime, RecordError> {
        Ok(Timestamp::from_millisecond(at_ms)?.to_zoned_datetime(self.rules.clone()))
    }

    /// Returns the start of the local day that is `days_later` days after that of `at_ms`.
    pub fn midnight_ms(&self, at_ms: i64, days_later: i64) -> Result<i64, RecordError> {
        let day: Date = self.local(at_ms)?.date().checked_add(days_later.days())?;
        self.unix_ms(day.into())
    }

    /// Returns the time of a month such as `2026-12`, between 1970 and 2200.
    pub fn month_ms(&self, month: &str) -> Option<Range<i64>> {
        let first = Date::strptime("%Y-%m-%d", format!("{month}-01")).ok()?;
        if !(1970..=2200).contains(&first.year()) {
            return None;
        }
        let start_ms = self.unix_ms(first.into()).ok()?;
        Some(start_ms..self.next_month_ms(start_ms).ok()?)
    }

    pub(super) fn text(&self, at_ms: i64) -> Result<String, RecordError> {
        Ok(self.local(at_ms)?.strftime("%Y-%m-%d %H:%M").to_string())
    }

    /// Returns the steps of a chart of `range_ms`. The chart itself lists only those that have a number.
    pub(super) fn steps_ms(&self, range_ms: &Range<i64>, step: StepLength) -> Result<Vec<Range<i64>>, RecordError> {
        let mut steps_ms = Vec::new();
        let mut start_ms = range_ms.start;
        while start_ms < range_ms.end {
            let end_ms = match step {
                StepLength::Month => self.next_month_ms(start_ms)?,
                StepLength::Millis(step_ms) if step_ms >= DAY_MS => self.midnight_ms(start_ms, step_ms / DAY_MS)?,
                StepLength::Millis(step_ms) => {
                    let passed_ms = (start_ms - self.midnight_ms(start_ms, 0)?) % step_ms;
                    let end_ms = start_ms - passed_ms + step_ms;
                    let next_day_ms = self.midnight_ms(start_ms, 1)?;
                    // Some zones have set their clocks back across midnight.
                    if next_day_ms > start_ms { end_ms.min(next_day_ms) } else { end_ms }
                }
            };
            steps_ms.push(start_ms..end_ms.min(range_ms.end));
            start_ms = end_ms;
        }
        Ok(steps_ms)
    }

    fn next_month_ms(&self, at_ms: i64) -> Result<i64, RecordError> {
        let first: Date = self.local(at_ms)?.date().first_of_month().checked_add(1.month())?;
        self.unix_ms(first.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_history::axis::Axis;
    use tidegate_readings::steps::Bounds;

    #[test]
    fn rows_of_a_record_are_the_steps_of_a_chart() {
        for zone in ["Europe/Berlin", "Asia/Kolkata", "America/Santiago", "Australia/Lord_Howe"] {
            let calendar = Calendar::of_zone(zone).unwrap();
            for month in ["2025-03", "2025-04", "2025-09", "2025-10"] {
                let month_ms = calendar.month_ms(month).unwrap();
                let range_ms = month_ms.start + 5_000_000..month_ms.end + 5_000_000;
                let rows = |step| {
                    let steps_ms = calendar.steps_ms(&range_ms, step).unwrap();
                    Bounds::new(range_ms.clone(), steps_ms.into_iter().map(|step_ms| step_ms.start))
                };
                assert_eq!(rows(StepLength::Month), Axis::months(&range_ms, zone).unwrap().bounds);
                for step_ms in [DAY_MS / 24, DAY_MS / 3, DAY_MS, 7 * DAY_MS] {
                    assert_eq!(
                        rows(StepLength::Millis(step_ms)),
                        Axis::local(&range_ms, step_ms, zone).unwrap().bounds
                    );
                }
            }
        }
    }
}
