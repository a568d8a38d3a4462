//! The value of `cloud.time_zone`, and times as people read them.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use tidegate_config::syntax::value_error::ValueError;
use tidegate_config::syntax::value_types::{ValueType, quoted};

/// Value type for the IANA name of a time zone.
pub(crate) struct ZoneName;

impl ValueType for ZoneName {
    type Value = String;

    fn expected(&self) -> String {
        "a time zone such as \"Europe/Berlin\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        match TimeZone::get(text) {
            Ok(_) => Ok(text.to_owned()),
            Err(_) => Err(self.invalid(text, "is not a known time zone")),
        }
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(quoted(value))
    }
}

/// Formats a time such as "2027-01-04 07:30:00 CET".
pub fn local_time(unix_ms: i64, zone: &TimeZone) -> String {
    let nearest = if unix_ms < 0 { Timestamp::MIN } else { Timestamp::MAX };
    let time = Timestamp::from_millisecond(unix_ms).unwrap_or(nearest);
    time.to_zoned_datetime(zone.clone()).strftime("%Y-%m-%d %H:%M:%S %Z").to_string()
}
