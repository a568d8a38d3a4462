//! Parses a device's response to a command, and builds the result event for the cloud. `[pure]`

use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::command::{Outcome, Status};
use super::core::CommandRef;
use tidegate_common::event::{Event, Timestamp};

/// CloudEvents type of the event that reports a command's result.
pub const EVENT_TYPE: &str = "tidegate.command.result";

/// Maximum size of a device's response, in bytes.
pub const ANSWER_BYTES_MAX: usize = 64 << 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document<'a> {
    status: Option<String>,
    #[serde(borrow)]
    detail: Option<&'a RawValue>,
}

/// The reason why a device's result is invalid. The message is meant for the device.
#[derive(Debug, thiserror::Error)]
pub enum ResultError {
    #[error("the result has {bytes} bytes, the limit is {ANSWER_BYTES_MAX}")]
    TooLarge { bytes: usize },
    #[error(
        "the result must be {{\"status\":\"done\"|\"failed\"|\"rejected\",\"detail\":…}}, or empty for done: {reason}"
    )]
    Malformed { reason: String },
    #[error("unknown status {text:?}; use \"done\", \"failed\" or \"rejected\"")]
    UnknownStatus { text: String },
    #[error("invalid detail: {reason}")]
    Detail { reason: serde_json::Error },
}

/// Parses a device's response to a command. An empty payload counts as success. The error text is meant for the
/// device's developer.
pub fn parse(payload: &[u8]) -> Result<Outcome, ResultError> {
    if payload.len() > ANSWER_BYTES_MAX {
        return Err(ResultError::TooLarge { bytes: payload.len() });
    }
    if payload.iter().all(u8::is_ascii_whitespace) {
        return Ok(Outcome::plain(Status::Done));
    }
    let document: Document<'_> =
        tidegate_common::json::from_slice(payload).map_err(|e| ResultError::Malformed { reason: e.to_string() })?;
    let status = match document.status.as_deref() {
        None => Status::Done,
        Some(text) => Status::from_device(text).ok_or_else(|| ResultError::UnknownStatus { text: text.to_owned() })?,
    };
    // The detail is stored verbatim, but must not be nested too deeply for later JSON parsers.
    if let Some(Err(e)) = document.detail.map(|raw| serde_json::from_str::<serde_json::Value>(raw.get())) {
        return Err(ResultError::Detail { reason: e });
    }
    let detail = document.detail.map_or(Bytes::new(), |raw| Bytes::copy_from_slice(raw.get().as_bytes()));
    Ok(Outcome { status, detail })
}

/// Builds the result event of a command. The event ID is deterministic, so a repeated result can be deduplicated.
pub fn event(gateway: &str, subject: &CommandRef, outcome: &Outcome, time: Timestamp) -> Event {
    let status = outcome.status.text();
    let mut data = format!("{{\"status\":\"{status}\"").into_bytes();
    if !outcome.detail.is_empty() {
        data.extend_from_slice(b",\"detail\":");
        data.extend_from_slice(&outcome.detail);
    }
    data.push(b'}');
    let device = utf8_percent_encode(&subject.device, NON_ALPHANUMERIC);
    let extension = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    Event {
        id: format!("{}:{status}", subject.id),
        id_is_ours: false,
        source: format!("/gateways/{gateway}/devices/{device}/commands"),
        ty: EVENT_TYPE.to_owned(),
        subject: Some(subject.device.to_string()),
        time,
        time_is_ours: true, // differs for each attempt to report the result
        datacontenttype: Some("application/json".to_owned()),
        dataschema: None,
        extensions: vec![
            extension("commandid", &subject.id),
            extension("commandname", &subject.name),
            extension("commandstatus", status),
        ],
        data: data.into(),
    }
}

#[cfg(test)]
mod tests {
    use strum::VariantArray as _;

    use super::*;
    use crate::command::{DEVICE_BYTES_MAX, ID_BYTES_MAX, NAME_BYTES_MAX};
    use tidegate_common::formats::Sample;

    #[test]
    fn command_result_parser_accepts_done_or_failed_and_rejects_malformed_bodies() {
        let read = |text: &str| parse(text.as_bytes());
        for done in ["", " \n", "{}", r#"{"status":"done"}"#, r#"{"status":"done","detail":null}"#] {
            assert_eq!(read(done).unwrap().status, Status::Done, "{done}");
        }
        let failed = read(r#"{"detail": {"code": 1.0} ,"status":"failed"}"#).unwrap();
        assert_eq!((failed.status, failed.detail), (Status::Failed, Bytes::from_static(br#"{"code": 1.0}"#)));
        for bad in
            ["done", "\"done\"", r#"{"state":"failed"}"#, r#"{"status":"expired"}"#, "[]", "{\"status\":\"done\"} x"]
        {
            assert!(read(bad).is_err(), "{bad}");
        }
        let deep = format!("{{\"detail\":{}{}}}", "[".repeat(200), "]".repeat(200));
        assert!(read(&deep).unwrap_err().to_string().contains("recursion"));
        assert!(parse(&vec![b' '; ANSWER_BYTES_MAX + 1]).unwrap_err().to_string().contains("65537"));
    }

    #[test]
    fn command_result_with_longest_names_makes_a_valid_event() {
        let subject = CommandRef {
            device: "ä".repeat(DEVICE_BYTES_MAX / 2).into(),
            id: "i".repeat(ID_BYTES_MAX).into(),
            name: "n".repeat(NAME_BYTES_MAX),
        };
        let outcome = Outcome { status: Status::Rejected, detail: Bytes::from_static(b"\"no\"") };
        let event = event(&"n".repeat(64), &subject, &outcome, Timestamp::from_unix_ms(1));
        assert_eq!(event.check(), Ok(()));
        assert_eq!(event.data, r#"{"status":"rejected","detail":"no"}"#);
    }

    #[test]
    fn result_event_keeps_its_format() {
        let command = CommandRef { device: "pump 1".into(), id: "c1".into(), name: "open".into() };
        let lines = Status::VARIANTS.iter().map(|&status| {
            let outcome = Outcome { status, detail: Bytes::from_static(b"7") };
            let Event { id, source, ty, extensions, data, .. } =
                event("gw", &command, &outcome, Timestamp::from_unix_ms(0));
            format!("{id} {source} {ty} {extensions:?} {}\n", String::from_utf8_lossy(&data))
        });
        Sample::named("command-result.txt").check_bytes(lines.collect::<String>());
    }
}
