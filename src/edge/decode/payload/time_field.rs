//! Reads the time of an event from a field of its JSON data. `[pure]`

use serde::de::{Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::json_parts::{self, find};
use tidegate_common::event::Timestamp;
use tidegate_common::event::data::json_range;
use tidegate_common::sys::text::truncate;
use tidegate_readings::series::parse_time;

const QUOTE_BYTES_MAX: usize = 64;
/// The names of the fields that date an event without a mapping, in any letter case and with any punctuation.
const TIME_KEYS: [&str; 9] =
    ["time", "timestamp", "ts", "datetime", "date", "unixtime", "epoch", "measuredat", "recordedat"];
const KEY_ENDINGS: [&str; 3] = ["", "ms", "utc"];
/// The length of a date, and of Unix time in seconds.
const TIME_BYTES_MIN: usize = 10;

/// The JSON under each of the [`TIME_KEYS`].
type TimeValues<'j> = [Option<&'j [u8]>; TIME_KEYS.len()];

/// A time that a device has written into its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldTime {
    WithOffset(Timestamp),
    /// A date and a time of day in an unknown zone, read as UTC.
    Local(Timestamp),
    /// Unix time, or a count that looks like it.
    Number(Timestamp),
}

/// A value in a time field that is no plausible time.
#[derive(Debug, PartialEq, Eq)]
pub struct UnusableTime {
    /// The start of the value, for an attribute of the event.
    pub sent: String,
}

/// Returns the time in the first of the fields that `data` has. The error is the text of a value that is no usable
/// time.
pub fn read(data: &[u8], pointers: &[String]) -> Option<Result<Timestamp, UnusableTime>> {
    let json = &data[json_range(data)];
    let value = pointers.iter().find_map(|pointer| find(json, pointer).filter(|value| *value != b"null"))?;
    let text = json_parts::text(value);
    let time = parse_time(&text);
    Some(time.ok_or_else(|| UnusableTime { sent: truncate(&text, QUOTE_BYTES_MAX).replace(char::is_control, " ") }))
}

/// Returns the time in the first field of a JSON object whose name and value are those of a time.
///
/// Any other value, such as a duration, is only a reading.
pub fn read_default(data: &[u8]) -> Option<FieldTime> {
    time_values(data)?.into_iter().flatten().find_map(|value| FieldTime::parse(&json_parts::text(value)))
}

/// Returns the time in the field `time` of a line of NDJSON, unless it lacks an offset.
pub(crate) fn read_of_line(line: &[u8]) -> Option<Timestamp> {
    let [time, ..] = time_values(line)?;
    parse_time(&json_parts::text(time?))
}

impl FieldTime {
    pub fn parse(text: &str) -> Option<Self> {
        if !text.contains(':') {
            return parse_time(text).map(Self::Number);
        }
        let local = || parse_time(&(text.replace('/', "-") + "Z")).map(Self::Local);
        parse_time(text).map(Self::WithOffset).or_else(local)
    }
}

fn time_values(data: &[u8]) -> Option<TimeValues<'_>> {
    let json = &data[json_range(data)];
    if !json.trim_ascii_start().starts_with(b"{") || !may_have_time(json) {
        return None;
    }
    if let Ok(values) = serde_json::Deserializer::from_slice(json).deserialize_map(TimeKeys) {
        return Some(values);
    }
    // This also reads flawed JSON, but costs several times as much.
    let mut values = TimeValues::default();
    for (key, value) in json_parts::members(json).ok()? {
        if let Some(rank) = rank(&key) {
            values[rank] = Some(value);
        }
    }
    Some(values)
}

/// Returns whether some value begins like a date or like Unix time. Most data without a time is ruled out unparsed.
fn may_have_time(json: &[u8]) -> bool {
    memchr::memchr_iter(b':', json).any(|colon| {
        let value = json[colon + 1..].trim_ascii_start();
        let value = value.strip_prefix(b"\"").unwrap_or(value);
        let start = value.get(..TIME_BYTES_MIN).unwrap_or(b"?");
        start.iter().all(|byte| byte.is_ascii_digit() || matches!(byte, b'-' | b'/' | b'.'))
    })
}

/// Returns the position of `key` among the [`TIME_KEYS`].
fn rank(key: &str) -> Option<usize> {
    let letters = key.bytes().filter(u8::is_ascii_alphanumeric).map(|letter| letter.to_ascii_lowercase());
    TIME_KEYS.iter().position(|wanted| {
        let mut rest = letters.clone();
        wanted.bytes().all(|letter| rest.next() == Some(letter))
            && KEY_ENDINGS.iter().any(|ending| rest.clone().eq(ending.bytes()))
    })
}

struct TimeKeys;

impl<'j> Visitor<'j> for TimeKeys {
    type Value = TimeValues<'j>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'j>>(self, mut map: M) -> Result<Self::Value, M::Error> {
        let mut values = TimeValues::default();
        while let Some(key) = map.next_key::<&str>()? {
            if let Some(rank) = rank(key) {
                values[rank] = Some(map.next_value::<&RawValue>()?.get().as_bytes());
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(value: &str) -> Option<Result<String, UnusableTime>> {
        let data = format!(r#"{{"b":nan,"in":[{{"a/b":{value}}}]}}"#);
        read(data.as_bytes(), &["/ts".to_owned(), "/in/0/a~1b".to_owned()])
            .map(|time| time.map(|time| time.to_string()))
    }

    #[test]
    fn time_field_takes_unix_time_in_any_unit_and_text_with_an_offset() {
        for value in [
            "1767268800.25",
            "1767268800250",
            "1.76726880025e12",
            "\"1767268800250\"",
            "1767268800250000",
            "\"2026-01-01T12:00:00.25Z\\u0000\"",
            "1767268800250000000",
            "\"2026-01-01T13:00:00.25+01:00\"",
            "\"2026-01-01 13:00:00.25+0100\"",
        ] {
            assert_eq!(of(value), Some(Ok("2026-01-01T12:00:00.250Z".to_owned())), "{value}");
        }
    }

    #[test]
    fn field_time_is_found_in_clean_and_in_flawed_json() {
        let time = Timestamp::from_unix_ms(1_767_268_800_000);
        for other in [r#""t":1"#, r#""t":nan"#, r#""time":0"#, r#""in":{"time":1700000000}"#] {
            for key in ["time", "ts", "@timestamp", "TimeStamp", "date_time", "timestamp_ms", "measuredAt"] {
                let data = format!(r#"{{{other},"{key}": 1767268800}}"#);
                assert_eq!(read_default(data.as_bytes()), Some(FieldTime::Number(time)), "{data}");
            }
        }
        assert_eq!(read_default(br#"{"ts":"2026-01-01T13:00:00+01:00"}"#), Some(FieldTime::WithOffset(time)));
        assert_eq!(read_default(br#"{"Time":"2026-01-01 12:00:00"}"#), Some(FieldTime::Local(time)));
        assert_eq!(read_default(br#"{"date":"2026/01/01 12:00:00"}"#), Some(FieldTime::Local(time)));
        for field in [r#""time":null"#, r#""time":12.5"#, r#""in":{"time":1767268800}"#, r#""boot_time":1767268800"#] {
            assert_eq!(read_default(format!("{{{field}}}").as_bytes()), None, "{field}");
        }
    }

    #[test]
    fn time_field_refuses_local_times_and_clocks_that_are_not_set() {
        for value in [
            "12.5",
            "0",
            "-176726880",
            "4294967295",
            "nan",
            "\"2026-01-01T13:00:00\"",
            "\"1970-01-01T00:00:09Z\"",
            "true",
        ] {
            assert_eq!(of(value), Some(Err(UnusableTime { sent: value.trim_matches('"').to_owned() })));
        }
        assert_eq!(of("null"), None);
    }
}
