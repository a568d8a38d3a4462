//! Value types for uplink limits: data rates and times of day. `[pure]`

use std::fmt;

use toml::de::DeValue;

use crate::syntax::units::{format_rate, parse_rate};
use crate::syntax::value_error::ValueError;
use crate::syntax::value_types::{ValueType, in_range, parse_with_unit, quoted};

const MINUTES_PER_DAY: u16 = 24 * 60;

/// A daily time range in the gateway's time zone, which may span midnight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hours {
    /// Minutes since midnight. The range includes `from`, but not `to`.
    from: u16,
    to: u16,
}

impl Hours {
    /// Parses a range such as "22:00-06:00". "00:00-24:00" covers the whole day.
    pub fn parse(text: &str) -> Option<Self> {
        let (from, to) = text.split_once('-')?;
        let from = minute_of_day(from)?;
        let to = minute_of_day(to)?;
        if from == to || from == MINUTES_PER_DAY {
            return None;
        }
        Some(Self { from, to })
    }

    /// Returns whether the range contains `minute`, counted from midnight.
    pub fn contains(self, minute: u16) -> bool {
        if self.from < self.to {
            (self.from..self.to).contains(&minute)
        } else {
            minute >= self.from || minute < self.to
        }
    }
}

/// Parses a time from "00:00" to "24:00" into minutes since midnight.
fn minute_of_day(text: &str) -> Option<u16> {
    let (hours, minutes) = text.trim().split_once(':')?;
    let hours = two_digits(hours)?;
    let minutes = two_digits(minutes)?;
    let total = 60 * hours + minutes;
    if minutes >= 60 || total > MINUTES_PER_DAY {
        return None;
    }
    Some(total)
}

fn two_digits(text: &str) -> Option<u16> {
    if text.len() != 2 || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

impl fmt::Display for Hours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, to } = self;
        write!(f, "{:02}:{:02}-{:02}:{:02}", from / 60, from % 60, to / 60, to % 60)
    }
}

/// Value type for [`Hours`].
pub(crate) struct HoursOfDay;

impl ValueType for HoursOfDay {
    type Value = Hours;

    fn expected(&self) -> String {
        "hours of the day such as \"22:00-06:00\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<Hours, ValueError> {
        Hours::parse(text).ok_or_else(|| self.invalid(text, "is not a valid time range"))
    }

    fn render(&self, value: &Hours) -> Option<String> {
        Some(quoted(&value.to_string()))
    }
}

/// Value type for a data rate in bytes per second, with an inclusive minimum and maximum.
pub(crate) struct Rate(pub(crate) u64, pub(crate) u64);

impl ValueType for Rate {
    type Value = u64;

    fn expected(&self) -> String {
        "a rate such as \"256kbit/s\" or \"32kB/s\"".to_owned()
    }

    fn bounds(&self) -> Option<String> {
        Some(format!("From {} to {}.", format_rate(self.0), format_rate(self.1)))
    }

    fn parse_text(&self, text: &str) -> Result<u64, ValueError> {
        in_range(parse_rate(text)?, self.0, self.1, "rate", format_rate)
    }

    fn parse_toml(&self, value: &DeValue<'_>) -> Result<u64, Vec<ValueError>> {
        parse_with_unit(self, value)
    }

    fn render(&self, value: &u64) -> Option<String> {
        Some(quoted(&format_rate(*value)))
    }

    fn json(&self, value: &u64) -> serde_json::Value {
        serde_json::Value::from(*value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiet_hours_range_contains_the_right_times_even_across_midnight() {
        for (text, inside, outside) in
            [("06:00-18:30", 18 * 60 + 29, 18 * 60 + 30), ("22:00-06:00", 5 * 60, 6 * 60), ("18:00-24:00", 1439, 0)]
        {
            let hours = Hours::parse(text).unwrap();
            assert_eq!(
                (hours.contains(inside), hours.contains(outside), hours.to_string().as_str()),
                (true, false, text)
            );
        }
        for text in ["", "6-18", "06:00", "06:00-06:00", "24:00-06:00", "25:00-26:00", "06:60-07:00", "+6:00-07:00"] {
            assert_eq!(Hours::parse(text), None, "{text}");
        }
        assert!((0..MINUTES_PER_DAY).all(|minute| Hours::parse("00:00-24:00").unwrap().contains(minute)));
    }
}
