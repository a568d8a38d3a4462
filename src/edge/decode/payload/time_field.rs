//! Reads the time of an event from a field of its JSON data. `[pure]`

use std::sync::LazyLock;

use memchr::memmem::Finder;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::json_parts::{self, find};
use tidegate_common::event::Timestamp;
use tidegate_common::event::data::json_range;
use tidegate_common::sys::text::truncate;
use tidegate_readings::series::parse_time;

const QUOTE_BYTES_MAX: usize = 64;

static TIME_KEY: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(r#""time""#));

#[derive(Deserialize)]
struct DefaultField<'j> {
    #[serde(borrow)]
    time: Option<&'j RawValue>,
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

/// Returns the time in the field `time` of a JSON object. It dates an event that has no other time, on every transport.
///
/// Any other value, such as a duration, is only a reading.
pub fn read_default(data: &[u8]) -> Option<Timestamp> {
    let json = &data[json_range(data)];
    if !json.trim_ascii_start().starts_with(b"{") || TIME_KEY.find(json).is_none() {
        return None;
    }
    // `find` also reads flawed JSON, but costs several times as much.
    let value = match serde_json::from_slice::<DefaultField<'_>>(json) {
        Ok(field) => field.time?.get().as_bytes(),
        Err(_) => find(json, "/time")?,
    };
    parse_time(&json_parts::text(value))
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
        for other in [r#""t":1"#, r#""t":nan"#, r#""time":0"#, r#""in":{"time":1700000000}"#] {
            let data = format!(r#"{{{other},"time":1767268800}}"#);
            assert_eq!(read_default(data.as_bytes()).map(Timestamp::unix_ms), Some(1_767_268_800_000), "{data}");
        }
        for data in [r#"{"time":null}"#, r#"{"time":12.5}"#, r#"{"in":{"time":1767268800}}"#] {
            assert_eq!(read_default(data.as_bytes()), None, "{data}");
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
