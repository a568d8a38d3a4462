//! Decides in which folder an event lies, and which folders can have the events of a range of time. `[pure]`

use std::ops::Range;

use serde::{Deserialize, Serialize};

use tidegate_common::event::Timestamp;
use tidegate_readings::series::SET_CLOCK_MS_MIN;
use tidegate_readings::steps::TimeSpan;

const DAY_MS: i64 = 86_400_000;
const YEAR_MS: i64 = 366 * DAY_MS;

/// How far the readings of an event in a day's folder can lie before and after that event's time.
const REACH_BEFORE_MS: i64 = 7 * DAY_MS;
const REACH_AFTER_MS: i64 = DAY_MS;
/// A gateway can be offline for years, and a forecast can be for next year.
const BEFORE_STORED_MS_MAX: i64 = 10 * YEAR_MS;
const AFTER_STORED_MS_MAX: i64 = YEAR_MS;
/// Limits the number of folders over which a device with random times can spread one log.
const BEFORE_ARRIVAL_MS_MAX: i64 = YEAR_MS;

const PREFIX: &str = "date=";
/// Hive's name for null, which Spark, Athena, DuckDB, Polars and pyarrow understand.
const NULL: &str = "__HIVE_DEFAULT_PARTITION__";

/// A folder of Parquet files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Day {
    /// The events whose time is unlikely, or far from that of their readings.
    #[default]
    Unknown,
    /// The events of one UTC day, counted from the Unix epoch.
    Date(i64),
}

/// The times of an event, in Unix milliseconds.
#[derive(Clone, Copy, Debug)]
pub struct EventTimes {
    pub time_ms: i64,
    /// When its gateway received it.
    pub arrival_ms: i64,
    /// All times by which a query looks for it or its readings.
    pub readings: TimeSpan,
}

impl Day {
    /// Returns the folder of an event whose log was written during `stored`.
    pub fn of(event: EventTimes, stored: TimeSpan) -> Self {
        let EventTimes { time_ms, arrival_ms, readings } = event;
        let is_server_clock_unset = stored.min_ms < SET_CLOCK_MS_MIN;
        let likely_ms = stored.min_ms - BEFORE_STORED_MS_MAX..=stored.max_ms + AFTER_STORED_MS_MAX;
        let is_likely = time_ms >= SET_CLOCK_MS_MIN
            && time_ms >= arrival_ms - BEFORE_ARRIVAL_MS_MAX
            && (is_server_clock_unset || likely_ms.contains(&time_ms));
        let is_in_reach = readings.min_ms >= time_ms - REACH_BEFORE_MS && readings.max_ms <= time_ms + REACH_AFTER_MS;
        if is_likely && is_in_reach { Self::Date(time_ms.div_euclid(DAY_MS)) } else { Self::Unknown }
    }

    /// Returns whether the folder can have an event or a reading in `range_ms`.
    pub fn reaches(self, range_ms: &Range<i64>) -> bool {
        let Self::Date(day) = self else { return true };
        let reach = TimeSpan { min_ms: day * DAY_MS - REACH_BEFORE_MS, max_ms: (day + 1) * DAY_MS + REACH_AFTER_MS };
        reach.overlaps(range_ms.start, range_ms.end)
    }

    /// Returns the folder's name, such as `date=2026-12-23`.
    pub fn folder(self) -> String {
        let Self::Date(day) = self else { return format!("{PREFIX}{NULL}") };
        let midnight = Timestamp::from_unix_ms(day * DAY_MS).to_string();
        format!("{PREFIX}{}", midnight.split('T').next().unwrap_or_default())
    }

    pub fn from_folder(name: &str) -> Option<Self> {
        let value = name.strip_prefix(PREFIX)?;
        if value == NULL {
            return Some(Self::Unknown);
        }
        Self::from_date(value)
    }

    /// Returns its month, such as `2026-12`.
    pub fn month(self) -> Option<String> {
        Some(self.folder().strip_prefix(PREFIX)?.rsplit_once('-')?.0.to_owned())
    }

    pub fn from_date(date: &str) -> Option<Self> {
        let midnight = Timestamp::parse(&format!("{date}T00:00:00Z")).ok()?;
        Some(Self::Date(midnight.unix_ms().div_euclid(DAY_MS)))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW_MS: i64 = 1_798_000_000_000;

    fn folder(time_ms: i64, arrival_ms: i64, stored_ms: i64) -> String {
        let event = EventTimes { time_ms, arrival_ms, readings: TimeSpan::at(time_ms) };
        Day::of(event, TimeSpan::at(stored_ms)).folder()
    }

    #[test]
    fn event_lies_in_its_day_unless_its_time_is_unlikely() {
        let unknown = "date=__HIVE_DEFAULT_PARTITION__";
        assert_eq!(folder(NOW_MS, NOW_MS, NOW_MS), "date=2026-12-23");
        assert_eq!(folder(NOW_MS, NOW_MS, NOW_MS + 5 * YEAR_MS), "date=2026-12-23", "the gateway was offline");
        assert_eq!(folder(NOW_MS, NOW_MS, 0), "date=2026-12-23", "the server's clock is not set");
        assert_eq!(folder(5, 5, 5), unknown);
        assert_eq!(folder(NOW_MS - 2 * YEAR_MS, NOW_MS, NOW_MS), unknown);
        assert_eq!(folder(NOW_MS + 2 * YEAR_MS, NOW_MS + 2 * YEAR_MS, NOW_MS), unknown);
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn folder_of_an_event_reaches_each_of_its_readings(
            time_ms in NOW_MS..NOW_MS + DAY_MS,
            offset_ms in -9 * DAY_MS..3 * DAY_MS,
        ) {
            let reading_ms = time_ms + offset_ms;
            let day = Day::of(
                EventTimes { time_ms, arrival_ms: time_ms, readings: TimeSpan::at(reading_ms) },
                TimeSpan::at(NOW_MS),
            );
            prop_assert!(day.reaches(&(reading_ms..reading_ms + 1)));
            prop_assert_eq!(Day::from_folder(&day.folder()), Some(day));
        }
    }
}
