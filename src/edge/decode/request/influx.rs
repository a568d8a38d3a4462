//! Decodes a request body in Influx line protocol into one event per line.
//!
//! An invalid line among valid ones becomes an event with the attribute `decodeerror`. A rejection would cost the valid
//! lines: Telegraf either drops a rejected batch, or repeats it without end.

use bytes::Bytes;

use super::{Context, Decoded, ItemPositions, PartialEvent, TYPE_DEFAULT, too_many};
use crate::payload::error_extension;
use crate::payload::influx::{Point, lines};
use crate::rejection::{ItemPosition, Rejection, RejectionKind};
use crate::url::decode_query_value;
use tidegate_common::event::Timestamp;
use tidegate_common::observe::limit::Limit;
use tidegate_config::edge::Precision;

/// Name of the extension attribute that holds the bucket or database of an InfluxDB write.
const BUCKET_EXTENSION: &str = "influxbucket";

/// Maximum size of the JSON from one request, in bytes. It is twice the default of `http.max_body`.
const JSON_BYTES_MAX: usize = 32 << 20;

/// Number of lines to inspect when detecting InfluxDB line protocol in a `text/plain` body.
const SAMPLE_LINES: usize = 8;

/// Minimum number of timestamp digits for a `text/plain` body to be detected as InfluxDB line protocol.
///
/// Unix time in nanoseconds has had at least 18 digits since 1973.
const TIMESTAMP_DIGITS_MIN: usize = 18;

/// Maximum length in bytes of a `host` tag that is used as the event subject. Equals the limit for a DNS name.
const HOST_BYTES_MAX: usize = 253;

#[derive(Debug)]
pub struct InfluxOptions {
    /// The unit of the timestamps, in nanoseconds.
    unit_ns: i64,
    bucket: Option<String>,
}

impl Default for InfluxOptions {
    fn default() -> Self {
        Self { unit_ns: 1, bucket: None }
    }
}

impl InfluxOptions {
    /// Applies a query parameter whose value is still percent-encoded. Ignores unknown ones, as InfluxDB does.
    pub fn set(&mut self, name: &str, encoded: &str) -> Result<(), Rejection> {
        match name {
            "precision" => {
                let value = decode_query_value(name, encoded)?;
                let name = match value.as_str() {
                    "" | "n" => "ns",
                    "u" => "us",
                    other => other,
                };
                let Some((_, precision)) = Precision::NAMES.iter().find(|(known, _)| *known == name) else {
                    let detail = format!("unknown precision {value:?}; use ns, us, ms, s, m or h");
                    return Err(Rejection::new(RejectionKind::BadRequest, detail));
                };
                self.unit_ns = precision.0;
            }
            "db" | "bucket" => self.bucket = Some(decode_query_value(name, encoded)?).filter(|name| !name.is_empty()),
            _ => {}
        }
        Ok(())
    }
}

/// Returns `true` if `body` is unmistakably line protocol, and has no comment that decoding would drop.
///
/// Each of the first lines must end with a timestamp in nanoseconds, and at least half of them must be valid.
pub fn is_line_protocol(body: &[u8]) -> bool {
    let mut sampled = 0;
    let mut valid = 0;
    for line in lines(body).take(SAMPLE_LINES) {
        let last = line.text.trim_ascii_end().rsplit(|byte| *byte == b' ').next().unwrap_or_default();
        if last.len() < TIMESTAMP_DIGITS_MIN || !last.iter().all(u8::is_ascii_digit) {
            return false;
        }
        sampled += 1;
        valid += usize::from(line.point.is_ok());
    }
    valid > 0 && 2 * valid >= sampled && !has_comment(body)
}

/// Returns whether an InfluxDB line protocol body contains a comment.
///
/// A `#` may also be part of a name or value, so only those outside data lines count.
fn has_comment(body: &[u8]) -> bool {
    let count = |text: &[u8]| memchr::memchr_iter(b'#', text).count();
    let total = count(body);
    total > 0 && lines(body).map(|line| count(line.text)).sum::<usize>() < total
}

/// Decodes the lines of `body`, which may have none. Fails if all of them are invalid.
pub fn decode(options: &InfluxOptions, context: &Context, body: &Bytes) -> Result<Decoded, Rejection> {
    let mut events = Vec::new();
    let mut numbers = Vec::new();
    let mut json_bytes = 0;
    let mut first_error = None;
    for line in lines(body) {
        if events.len() == context.max_events {
            return Err(too_many(context.max_events));
        }
        let position = Some(ItemPosition::Line(line.number));
        let mut draft = match line.point {
            Ok(point) => {
                json_bytes += point.json.len();
                draft(point, options, context)
            }
            Err(error) => {
                let reason = error.to_string();
                let data = body.slice_ref(line.text);
                let extensions = vec![error_extension(&reason)];
                first_error
                    .get_or_insert(Rejection { position, ..Rejection::new(RejectionKind::MalformedBody, reason) });
                PartialEvent {
                    datacontenttype: Some("text/plain".to_owned()),
                    data,
                    extensions,
                    ..PartialEvent::default()
                }
            }
        };
        if json_bytes > JSON_BYTES_MAX {
            let detail = format!("the lines exceed the limit of {JSON_BYTES_MAX} bytes as JSON; send several requests");
            return Err(Rejection::new(RejectionKind::InflatedTooLarge, detail).for_limit(Limit::InfluxJson));
        }
        draft.extensions.extend(options.bucket.clone().map(|name| (BUCKET_EXTENSION.to_owned(), name)));
        events.push(context.finish(draft, Some(TYPE_DEFAULT)).map_err(|e| e.at(position))?);
        numbers.push(line.number);
    }
    match first_error {
        Some(error) if json_bytes == 0 => Err(error),
        _ => Ok(Decoded { events, positions: ItemPositions::Lines(numbers) }),
    }
}

fn draft(point: Point, options: &InfluxOptions, context: &Context) -> PartialEvent {
    let time = point.timestamp.and_then(|count| Timestamp::event_time(count, options.unit_ns));
    let has_subject = context.device.is_some() || context.subject.is_some();
    let host =
        point.host.filter(|host| !has_subject && host.len() <= HOST_BYTES_MAX && !host.contains(char::is_control));
    PartialEvent {
        subject: host,
        time,
        unusable_time: point.timestamp.filter(|_| time.is_none()).map(|count| count.to_string()),
        datacontenttype: Some("application/json".to_owned()),
        extensions: point.flaw.as_deref().map(error_extension).into_iter().collect(),
        data: point.json.into(),
        ..PartialEvent::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn body_is_detected_as_influx_line_protocol_only_if_timestamped_and_comment_free() {
        let line = "m,t=#1 v=1 1700000000000000000\r\n";
        assert!(is_line_protocol(line.repeat(9).as_bytes()));
        let (late_comment, mixed) = (line.repeat(9) + "# note", format!("{line}bye"));
        for text in ["# note\nset x=1\n", "ERROR code=5", "ERROR code=5 12", "", late_comment.as_str(), mixed.as_str()]
        {
            assert!(!is_line_protocol(text.as_bytes()), "{text}");
        }
    }
}
