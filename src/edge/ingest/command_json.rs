//! Parses and renders the JSON representation of commands, for the HTTP API and for answers to the center.

use std::borrow::Cow;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

#[cfg(test)]
use crate::http::openapi;
use tidegate_commands::command::{Command, FinishedCommand, Millis, check_content_type, check_id, check_name};
use tidegate_commands::{CommandState, Request};
use tidegate_common::event::Timestamp;
use tidegate_config::units::parse_duration;
use tidegate_decode::rejection::{Rejection, RejectionKind};
use tidegate_decode::request::{BASE64, is_json, json_data, json_text};

/// Request body with which an operator sends a command.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "CommandRequest"))]
#[serde(deny_unknown_fields)]
pub struct Document<'a> {
    #[cfg_attr(test, schemars(with = "openapi::CommandName"))]
    name: String,
    #[serde(borrow)]
    data: Option<&'a RawValue>,
    #[cfg_attr(test, schemars(with = "Option<openapi::Base64>"))]
    data_base64: Option<Cow<'a, str>>,
    #[cfg_attr(test, schemars(with = "Option<openapi::ContentType>"))]
    datacontenttype: Option<String>,
    #[cfg_attr(test, schemars(with = "Option<openapi::CommandId>"))]
    id: Option<String>,
    #[cfg_attr(test, schemars(with = "Option<openapi::Duration>"))]
    expires_in: Option<String>,
}

/// Parses and validates a command that the operator `sender` sends to `device`.
pub fn request(sender: &str, device: &str, body: &[u8]) -> Result<Request, Rejection> {
    let document: Document<'_> = tidegate_common::json::from_str(json_text(body)?).map_err(|e| {
        let detail = format!(
            "the body is not {{\"name\":…,\"data\":…}} (optional fields: data_base64, datacontenttype, id, \
             expires_in): {e}"
        );
        Rejection::new(RejectionKind::MalformedBody, detail)
    })?;
    let wrong = |text: String| Rejection::new(RejectionKind::BadRequest, text);
    let invalid_name = |error: tidegate_fleet::names::NameError| wrong(error.to_string());
    check_name(&document.name).map_err(invalid_name)?;
    document.id.as_deref().map_or(Ok(()), check_id).map_err(invalid_name)?;
    document.datacontenttype.as_deref().map_or(Ok(()), check_content_type).map_err(invalid_name)?;
    let expires_in = match document.expires_in.as_deref().map(parse_duration) {
        None => None,
        Some(Ok(time)) if time > Duration::ZERO => Some(time),
        Some(Ok(_)) => return Err(wrong("expires_in: must be greater than zero".to_owned())),
        Some(Err(e)) => return Err(wrong(format!("expires_in: {e}"))),
    };
    let mut content_type = document.datacontenttype;
    let payload = match (document.data, document.data_base64) {
        (Some(_), Some(_)) => return Err(wrong("\"data\" and \"data_base64\" are both given; send one".to_owned())),
        (Some(raw), None) => json_data(raw, &mut content_type, Bytes::copy_from_slice)
            .map_err(|e| Rejection::new(RejectionKind::MalformedBody, format!("data: {e}")))?,
        (None, Some(text)) => BASE64.decode(text.as_bytes()).map_err(|e| wrong(format!("data_base64: {e}")))?.into(),
        (None, None) => Bytes::new(),
    };
    let device = device.to_owned();
    let sender = Some(sender.to_owned());
    Ok(Request { device, id: document.id, name: document.name, content_type, payload, expires_in, sender })
}

/// Converts a reading of the command queue's internal clock to a wall-clock timestamp.
pub type ToTimestamp<'a> = &'a dyn Fn(Millis) -> Timestamp;

/// A command's payload as it appears in the `data` field.
#[derive(Serialize)]
#[serde(untagged)]
enum Data<'a> {
    Json(&'a RawValue),
    Text(&'a str),
}

/// JSON representation of a device command in API responses. It includes the payload while the command is pending, and
/// the outcome once it has finished.
#[derive(Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Command"))]
pub struct CommandView<'a> {
    #[cfg_attr(test, schemars(with = "openapi::CommandId"))]
    id: &'a str,
    #[cfg_attr(test, schemars(with = "openapi::DeviceName"))]
    device: &'a str,
    #[cfg_attr(test, schemars(with = "openapi::CommandName"))]
    name: &'a str,
    #[cfg_attr(test, schemars(extend("enum" = ["waiting", "done", "failed", "rejected", "expired", "cancelled"])))]
    state: &'static str,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    created: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    expires: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "openapi::ContentType"))]
    datacontenttype: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "serde_json::Value"))]
    data: Option<Data<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "openapi::Base64"))]
    data_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    ended: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    detail: Option<&'a RawValue>,
}

pub fn waiting(to_timestamp: ToTimestamp<'_>, command: &Command) -> Vec<u8> {
    let text = std::str::from_utf8(&command.payload).ok();
    let declares_json = command.content_type.as_deref().is_some_and(is_json);
    let data = match text {
        _ if command.payload.is_empty() => None,
        Some(text) if declares_json => serde_json::from_str(text).ok().map(Data::Json),
        Some(text) if command.content_type.is_some() => Some(Data::Text(text)),
        _ => None,
    };
    let bare = data.is_none() && !command.payload.is_empty();
    to_json(&CommandView {
        id: &command.id,
        device: &command.device,
        name: &command.name,
        state: "waiting",
        created: to_timestamp(command.created).to_string(),
        expires: to_timestamp(command.expires).to_string(),
        datacontenttype: command.content_type.as_deref(),
        data,
        data_base64: bare.then(|| STANDARD.encode(&command.payload)),
        ..CommandView::default()
    })
}

fn finished(to_timestamp: ToTimestamp<'_>, closed: &FinishedCommand) -> Vec<u8> {
    to_json(&CommandView {
        id: &closed.id,
        device: &closed.device,
        name: &closed.name,
        state: closed.outcome.status.text(),
        created: to_timestamp(closed.created).to_string(),
        expires: to_timestamp(closed.expires).to_string(),
        ended: Some(to_timestamp(closed.closed).to_string()),
        detail: serde_json::from_slice(&closed.outcome.detail).ok(),
        ..CommandView::default()
    })
}

fn to_json(view: &CommandView<'_>) -> Vec<u8> {
    serde_json::to_vec(view).unwrap_or_default()
}

/// Renders a waiting or finished command as JSON.
pub fn state(to_timestamp: ToTimestamp<'_>, state: &CommandState) -> Vec<u8> {
    match state {
        CommandState::Waiting(command) => waiting(to_timestamp, command),
        CommandState::Closed(closed) => finished(to_timestamp, closed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::Sample;

    fn read(body: &str) -> Result<Request, Rejection> {
        request("device:d", "d", body.as_bytes())
    }

    fn shown(content_type: Option<&str>, payload: &'static [u8]) -> serde_json::Value {
        let command = Command {
            device: "d".into(),
            id: "a".into(),
            seq: 1,
            name: "n".into(),
            content_type: content_type.map(str::to_owned),
            payload: Bytes::from_static(payload),
            created: 0,
            expires: 1000,
        };
        serde_json::from_slice(&waiting(&|ms| Timestamp::from_unix_ms(i64::try_from(ms).unwrap()), &command)).unwrap()
    }

    #[test]
    fn command_data_is_preserved_byte_for_byte() {
        let json = read(r#"{"name":"open","data":{"valve": 3.0}}"#).unwrap();
        assert_eq!(
            (json.payload.as_ref(), json.content_type.as_deref()),
            (&b"{\"valve\": 3.0}"[..], Some("application/json"))
        );
        let text = read(r#"{"name":"say","datacontenttype":"text/plain","data":"a\nb"}"#).unwrap();
        assert_eq!(text.payload, "a\nb");
        let bytes = read(r#"{"name":"say","data_base64":"AAE","expires_in":"1h","id":"x"}"#).unwrap();
        assert_eq!((bytes.payload.as_ref(), bytes.content_type), (&[0, 1][..], None));
        assert_eq!((bytes.expires_in, bytes.id.as_deref()), (Some(Duration::from_secs(3600)), Some("x")));
        assert!(read(r#"{"name":"reboot"}"#).unwrap().payload.is_empty());
    }

    #[test]
    fn invalid_command_json_is_rejected_with_reason() {
        for (body, word) in [
            ("{", "not {\"name\""),
            ("{}", "name"),
            (r#"{"name":""}"#, "empty"),
            (r#"{"name":"n","dat":1}"#, "dat"),
            (r#"{"name":"n","data":1,"data_base64":"AA"}"#, "both"),
            (r#"{"name":"n","data_base64":"%"}"#, "data_base64"),
            (r#"{"name":"n","id":"a/b"}"#, "a/b"),
            (r#"{"name":"n","expires_in":"soon"}"#, "soon"),
            (r#"{"name":"n","expires_in":"0s"}"#, "greater than zero"),
            (r#"{"name":"n","datacontenttype":"a\nb"}"#, "content type"),
        ] {
            let e = read(body).unwrap_err();
            assert!(e.detail.contains(word), "{body}: {e}");
        }
        let deep = format!("{{\"name\":\"n\",\"data\":{}{}}}", "[".repeat(200), "]".repeat(200));
        assert!(read(&deep).unwrap_err().detail.contains("deeper"));
    }

    #[test]
    fn command_payload_is_rendered_as_json_text_or_base64() {
        assert_eq!(shown(Some("application/json"), b"{\"a\":1}")["data"]["a"], 1);
        assert_eq!(shown(Some("text/plain"), b"hello")["data"], "hello");
        assert_eq!(shown(Some("application/json"), b"{")["data_base64"], "ew==");
        assert_eq!(shown(Some("text/plain"), b"\xff")["data_base64"], "/w==");
        assert_eq!(shown(None, b"raw")["data_base64"], "cmF3");
        let nothing = shown(None, b"");
        assert!(nothing.get("data").is_none() && nothing.get("data_base64").is_none());
        assert_eq!(nothing["expires"], "1970-01-01T00:00:01Z");
    }

    #[test]
    fn answer_about_a_command_keeps_its_format() {
        let view = CommandView {
            id: "c1",
            device: "pump",
            name: "open",
            state: "waiting",
            created: "2027-01-15T08:00:00Z".to_owned(),
            expires: "2027-01-16T08:00:00Z".to_owned(),
            datacontenttype: Some("text/plain"),
            data: Some(Data::Text("50 %")),
            data_base64: Some("AAE=".to_owned()),
            ended: Some("2027-01-15T09:00:00Z".to_owned()),
            detail: serde_json::from_str("7").ok(),
        };
        Sample::named("command-state.json").check_bytes([to_json(&view), vec![b'\n']].concat());
    }
}
