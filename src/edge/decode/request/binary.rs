//! Decodes CloudEvents in binary mode: attributes are in `ce-*` headers (HTTP) or user properties (MQTT 5.0), and the
//! body is the data. `[pure]`

use bytes::Bytes;
use hyper::header::{HeaderMap, HeaderValue};
use percent_encoding::percent_decode_str;

use super::media::is_json;
use super::{Context, PartialEvent, TYPE_DEFAULT, json};
use crate::rejection::{Rejection, RejectionKind};
use tidegate_common::event::Event;

/// Event attributes read from HTTP headers or MQTT user properties.
#[derive(Debug)]
pub struct Attributes(PartialEvent);

impl Attributes {
    /// Reads the `ce-*` headers.
    pub fn from_headers(headers: &HeaderMap, content_type: Option<&str>) -> Result<Self, Rejection> {
        let mut draft = PartialEvent::default();
        for (name, value) in headers {
            let Some(attribute) = name.as_str().strip_prefix("ce-") else { continue };
            set_from_header(&mut draft, attribute, value)
                .map_err(|error| Rejection::new(RejectionKind::InvalidEvent, error.to_string()))?;
        }
        if let Some(content_type) = content_type {
            draft.datacontenttype = Some(content_type.to_owned());
        }
        Ok(Self(draft))
    }

    /// Reads attributes from the user properties of an MQTT 5.0 message (MQTT binding 1.0.2 §3.1.3).
    ///
    /// The binding has no prefix that marks attributes, so properties whose names are not valid attribute names are
    /// ignored.
    pub fn from_properties(properties: &[(String, String)], content_type: Option<&str>) -> Result<Self, Rejection> {
        let mut draft = PartialEvent::default();
        let named = |name: &str| name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        for (name, value) in properties.iter().filter(|(name, _)| !name.is_empty() && named(name)) {
            let invalid =
                |reason: &str| Rejection::new(RejectionKind::InvalidEvent, format!("user property {name:?}: {reason}"));
            if name == "datacontenttype" {
                return Err(invalid("not allowed in binary mode; set the message's content type instead"));
            }
            draft.set(name, value.clone()).map_err(|error| invalid(&error.to_string()))?;
        }
        draft.datacontenttype = content_type.map(str::to_owned);
        Ok(Self(draft))
    }

    /// Builds an event with these attributes and `body` as its data.
    pub fn event(self, context: &Context, body: &Bytes) -> Result<Event, Rejection> {
        let draft = PartialEvent { data: body.clone(), ..self.0 };
        // Validate JSON now, while the sender can still be told. An empty body is allowed, because libraries set a
        // content type even for events without data.
        if !body.is_empty() && draft.datacontenttype.as_deref().is_some_and(is_json) {
            json::peek(&json::trim(body))?;
        }
        context.finish(draft, Some(TYPE_DEFAULT))
    }
}

#[derive(Debug, thiserror::Error)]
enum HeaderError {
    #[error("header ce-datacontenttype is not allowed in binary mode; use Content-Type instead")]
    ContentType,
    #[error("header ce-{attribute}: {reason}")]
    Text { attribute: String, reason: HeaderTextError },
    #[error(transparent)]
    Attribute(#[from] super::SetAttributeError),
}

fn set_from_header(draft: &mut PartialEvent, attribute: &str, value: &HeaderValue) -> Result<(), HeaderError> {
    if attribute == "datacontenttype" {
        return Err(HeaderError::ContentType);
    }
    let text = header_text(value).map_err(|reason| HeaderError::Text { attribute: attribute.to_owned(), reason })?;
    Ok(draft.set(attribute, text)?)
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum HeaderTextError {
    #[error("has bytes that are not UTF-8; percent-encode the text as UTF-8")]
    NotUtf8,
    #[error("is not UTF-8 once percent-decoded")]
    NotUtf8WhenDecoded,
}

/// Decodes a header value as the CloudEvents HTTP binding specifies (§3.1.3.2).
///
/// First removes the double quotes and backslash escapes of older specification versions, then percent-decodes. The
/// result must be UTF-8. Unencoded UTF-8 is also accepted, because the CloudEvents library for Go does not encode
/// values.
fn header_text(value: &HeaderValue) -> Result<String, HeaderTextError> {
    let text = std::str::from_utf8(value.as_bytes());
    let text = text.map_err(|_| HeaderTextError::NotUtf8)?;
    let inner = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let unquoted = match inner {
        Some(inner) => &unescape(inner),
        None => text,
    };
    let decoded = percent_decode_str(unquoted).decode_utf8();
    decoded.map(std::borrow::Cow::into_owned).map_err(|_| HeaderTextError::NotUtf8WhenDecoded)
}

fn unescape(quoted: &str) -> String {
    let mut out = String::with_capacity(quoted.len());
    let mut chars = quoted.chars();
    while let Some(c) = chars.next() {
        out.push(if c == '\\' { chars.next().unwrap_or(c) } else { c });
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(value: &'static str) -> Result<String, HeaderTextError> {
        header_text(&HeaderValue::from_static(value))
    }

    #[test]
    fn binary_mode_headers_are_percent_decoded() {
        assert_eq!(text("Euro%20%E2%82%AC%20%F0%9F%98%80").unwrap(), "Euro € 😀");
        assert_eq!(text("\"a \\\"b\\\" %41\"").unwrap(), "a \"b\" A");
        assert_eq!(text("50%").unwrap(), "50%");
        assert_eq!(
            header_text(&HeaderValue::from_bytes("Prüfstand%203 €".as_bytes()).unwrap()).unwrap(),
            "Prüfstand 3 €"
        );
        assert_eq!(text("\"").unwrap(), "\"");
        assert!(text("%FF").unwrap_err().to_string().contains("UTF-8"));
        assert!(
            header_text(&HeaderValue::from_bytes(b"\xe4").unwrap()).unwrap_err().to_string().contains("percent-encode")
        );
    }
}
