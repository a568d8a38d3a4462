//! UTC timestamps with nanosecond precision, formatted as RFC 3339 as CloudEvents requires. `[pure]`

use jiff::civil::{DateTime, date};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Extension attribute that preserves the sender's original timestamp when it is not usable as the event time.
pub const SENT_TIME: &str = "tgsenttime";

/// Extension attribute that says that the gateway's clock was wrong when it gave the event its time. The value is
/// [`CLOCK_CORRECTED`] or [`CLOCK_UNCERTAIN`].
pub const CLOCK: &str = "tgclock";
pub const CLOCK_CORRECTED: &str = "corrected";
pub const CLOCK_UNCERTAIN: &str = "uncertain";

/// Extension attribute that holds the time that the gateway's clock showed, if the event has another one.
pub const ORIGINAL_TIME: &str = "tgoriginaltime";

/// Extension attribute that holds when the gateway received the event, if the sender's time was far from that.
pub const RECEIVED_TIME: &str = "tgreceived";

/// Extension attribute that holds the length of a window in seconds, on a summary and on the raw events that it stands
/// for.
pub const WINDOW: &str = "tgwindow";

/// The attributes about time that the outbox adds.
pub const CLOCK_ATTRIBUTES: [&str; 4] = [CLOCK, ORIGINAL_TIME, RECEIVED_TIME, WINDOW];

/// Start of the year 1900 in milliseconds since the Unix epoch. ClickHouse cannot store earlier times.
const EVENT_TIME_MS_MIN: i64 = -2_208_988_800_000;

/// The start of Unix time. Dates reach the end of the year 9999, which `jiff::Timestamp` does not.
pub const UNIX_START: DateTime = date(1970, 1, 1).at(0, 0, 0, 0);

/// Nanoseconds since the Unix epoch, which covers the years 1678 to 2262.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(i64);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimeError {
    #[error("time {text:?} is not an RFC 3339 time such as 2026-01-31T12:00:00Z: {reason}")]
    Malformed { text: String, reason: &'static str },
    #[error("time {0:?} is outside the years 1678 to 2262")]
    OutOfRange(String),
}

impl Timestamp {
    /// Converts milliseconds since the Unix epoch, saturating at the ends of the range.
    pub fn from_unix_ms(ms: i64) -> Self {
        Self(ms.saturating_mul(1_000_000))
    }

    pub fn from_unix_ns(ns: i64) -> Self {
        Self(ns)
    }

    pub fn unix_ns(self) -> i64 {
        self.0
    }

    /// Returns the milliseconds since the Unix epoch, rounded down.
    pub fn unix_ms(self) -> i64 {
        self.0.div_euclid(1_000_000)
    }

    /// Parses an RFC 3339 time with any UTC offset. The error message is meant for the sender.
    ///
    /// The parser of jiff 1.1 has other rules: it accepts much of ISO 8601, and rejects fractions of over nine digits.
    pub fn parse(text: &str) -> Result<Self, TimeError> {
        let malformed = |reason| TimeError::Malformed { text: text.to_owned(), reason };
        let (local_s, rest) = parse_seconds(text).ok_or_else(|| malformed("the date or time of day is invalid"))?;
        let (fraction_ns, rest) = parse_fraction(rest).ok_or_else(|| malformed("no digit follows the point"))?;
        let offset_s = parse_offset(rest).ok_or_else(|| malformed("it must end in Z or an offset such as +01:00"))?;
        let ns = i128::from(local_s - offset_s) * 1_000_000_000 + i128::from(fraction_ns);
        i64::try_from(ns).map(Self).map_err(|_| TimeError::OutOfRange(text.to_owned()))
    }

    /// Converts `count` units of `unit_ns` nanoseconds since the Unix epoch into the time of an event. Returns `None`
    /// outside the years 1900 to 2262.
    pub fn event_time(count: i64, unit_ns: i64) -> Option<Self> {
        count.checked_mul(unit_ns).map(Self).filter(|time| time.unix_ms() >= EVENT_TIME_MS_MIN)
    }

    /// Parses the `time` of an event. Returns `None` for a time outside the years 1900 to 2262, which not every sink
    /// can store.
    ///
    /// Programs send such times for "not set": the year 1 in Go and .NET, 1601 in OPC UA, 1899 in Delphi, or 9999.
    pub fn parse_event_time(text: &str) -> Result<Option<Self>, TimeError> {
        // .NET writes its zero time without an offset, and MySQL's has the month 0. So the year alone decides.
        let year = text.split_once('-').and_then(|(year, _)| year.parse::<u32>().ok().filter(|_| year.len() >= 4));
        match Self::parse(text) {
            Ok(time) => Ok(Self::event_time(time.0, 1)),
            Err(_) if year.is_some_and(|year| !(1900..2262).contains(&year)) => Ok(None),
            Err(reason) => Err(reason),
        }
    }
}

impl std::fmt::Display for Timestamp {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let time = jiff::Timestamp::from_nanosecond(self.0.into()).map_err(|_| std::fmt::Error)?;
        let digits = match self.0 % 1_000_000_000 {
            0 => 0,
            ns if ns % 1_000_000 == 0 => 3,
            ns if ns % 1_000 == 0 => 6,
            _ => 9,
        };
        write!(f, "{time:.digits$}")
    }
}

impl Serialize for Timestamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// Parses a leading `2026-01-31T12:00:00`. Returns its Unix seconds as if it were in UTC, and the remaining text.
fn parse_seconds(text: &str) -> Option<(i64, &str)> {
    let (start, rest) = text.split_at_checked(19)?;
    let bytes = start.as_bytes();
    if [bytes[4], bytes[7], bytes[13], bytes[16]] != *b"--::" || !matches!(bytes[10], b'T' | b't' | b' ') {
        return None;
    }
    let field = |at| two_digits(bytes, at);
    let year = 100 * i16::from(field(0)?) + i16::from(field(2)?);
    let minute = DateTime::new(year, field(5)?, field(8)?, field(11)?, field(14)?, 0, 0).ok()?;
    // A leap second counts as the first second of the next minute.
    let second = field(17).filter(|second| *second <= 60)?;
    Some((minute.duration_since(UNIX_START).as_secs() + i64::from(second), rest))
}

/// Parses an optional leading `.25`. Returns its whole nanoseconds, and the remaining text.
fn parse_fraction(text: &str) -> Option<(u32, &str)> {
    let Some(text) = text.strip_prefix('.') else { return Some((0, text)) };
    let length = text.bytes().take_while(u8::is_ascii_digit).count();
    let digits = &text[..length.min(9)];
    let value: u32 = digits.parse().ok()?;
    Some((value * 10_u32.pow(9 - digits.len() as u32), &text[length..]))
}

/// Parses `Z` or an offset such as `+01:00` into seconds east of UTC.
fn parse_offset(text: &str) -> Option<i64> {
    if text == "Z" || text == "z" {
        return Some(0);
    }
    // Some locales write Unicode's minus sign.
    let bytes = text.strip_prefix(['+', '-', '\u{2212}'])?.as_bytes();
    if bytes.len() != 5 || bytes[2] != b':' {
        return None;
    }
    let hours = two_digits(bytes, 0).filter(|hours| *hours < 24)?;
    let minutes = two_digits(bytes, 3).filter(|minutes| *minutes < 60)?;
    let seconds = 3600 * i64::from(hours) + 60 * i64::from(minutes);
    Some(if text.starts_with('+') { seconds } else { -seconds })
}

fn two_digits(bytes: &[u8], at: usize) -> Option<i8> {
    match bytes.get(at..at + 2)? {
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => Some((10 * (tens - b'0') + (ones - b'0')).cast_signed()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use proptest::prelude::*;

    #[test]
    fn timestamp_offsets_are_converted_to_utc() {
        let t = Timestamp::parse("2026-01-31T12:00:00.25+02:00").unwrap();
        assert_eq!(t.to_string(), "2026-01-31T10:00:00.250Z");
        assert_eq!(Timestamp::from_unix_ms(-1).unix_ms(), -1);
        assert!(Timestamp::parse("yesterday").unwrap_err().to_string().contains("yesterday"));
        assert!(Timestamp::parse("0001-01-01T00:00:00Z").unwrap_err().to_string().contains("1678"));
    }

    #[test]
    fn timestamp_accepts_rfc_3339_and_no_other_iso_form() {
        for (text, utc) in [
            ("2026-01-31 12:00:00z", "2026-01-31T12:00:00Z"),
            ("2026-01-31t12:00:00.0001-00:30", "2026-01-31T12:30:00.000100Z"),
            ("2026-01-31T12:00:00.1234567899\u{2212}01:00", "2026-01-31T13:00:00.123456789Z"),
            ("2016-12-31T23:59:60.5Z", "2017-01-01T00:00:00.500Z"),
            ("1969-12-31T23:59:59.999Z", "1969-12-31T23:59:59.999Z"),
        ] {
            assert_eq!(Timestamp::parse(text).unwrap().to_string(), utc);
        }
        for text in [
            "20260131T120000Z",
            "2026-01-31T12:00Z",
            "2026-02-29T12:00:00Z",
            "2026-01-31T24:00:00Z",
            "2026-01-31T12:00:61Z",
            "2026-01-31T12:00:0ü",
            "2026-01-31T12:00:00.Z",
            "2026-01-31T12:00:00,5Z",
            "2026-01-31T12:00:00+0100",
            "2026-01-31T12:00:00+24:00",
            "2026-01-31T12:00:00Z[UTC]",
        ] {
            assert_matches!(Timestamp::parse(text), Err(TimeError::Malformed { .. }), "{text}");
        }
    }

    #[test]
    fn zero_value_timestamps_count_as_missing_event_time() {
        for zero in [
            "0001-01-01T00:00:00Z",
            "0001-01-01T00:00:00",
            "0000-00-00 00:00:00",
            "1601-01-01T00:00:00Z",
            "1899-12-30T00:00:00Z",
            "9999-12-31T23:59:59.9999999+00:00",
            "+57971-02-25T00:00:00Z",
        ] {
            assert_eq!(Timestamp::parse_event_time(zero), Ok(None), "{zero}");
        }
        for time in ["1900-01-01T00:00:00Z", "1970-01-01T00:00:00Z", "2262-01-01T00:00:00Z"] {
            assert_eq!(Timestamp::parse_event_time(time), Timestamp::parse(time).map(Some));
        }
        for wrong in ["", "2026-01-31T12:00:00", "31-01-2026"] {
            assert!(Timestamp::parse_event_time(wrong).is_err(), "{wrong}");
        }
    }

    proptest! {
        #![proptest_config(crate::cases!(256))]

        #[test]
        fn timestamp_round_trips_through_text(ns in any::<i64>()) {
            let t = Timestamp::from_unix_ns(ns);
            prop_assert_eq!(Timestamp::parse(&t.to_string()), Ok(t));
        }
    }
}
