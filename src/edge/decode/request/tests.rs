//! Tests decoding of every content type, and every rejection with its line or index.

use std::assert_matches;

use super::*;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use proptest::prelude::*;

fn context() -> Context {
    Context {
        gateway: "n".into(),
        device: None,
        subject: None,
        source: None,
        ty: None,
        now: Timestamp::from_unix_ms(5),
        max_events: 3,
        input: Input::Http,
    }
}

fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
    pairs.iter().map(|(n, v)| (HeaderName::from_static(n), HeaderValue::from_static(v))).collect()
}

fn run(content_type: &'static str, context: &Context, body: &str) -> Result<Decoded, Rejection> {
    let format = Format::from_headers(&headers(&[("content-type", content_type)]))?;
    decode(format, context, &Bytes::copy_from_slice(body.as_bytes()))
}

fn refused(content_type: &'static str, body: &str) -> Rejection {
    run(content_type, &context(), body).unwrap_err()
}

#[test]
fn batch_rejection_names_the_offending_event() {
    const BATCH: &str = "application/cloudevents-batch+json";
    const LINES: &str = "application/x-ndjson";
    let ok = r#"{"specversion":"1.0","id":"1","source":"s","type":"t"}"#;
    let at = Some(ItemPosition::Index(1));
    for (body, kind, words) in [
        (format!("[{ok},{{}}]"), RejectionKind::InvalidEvent, "\"specversion\" is missing"),
        (format!("[{ok},7]"), RejectionKind::InvalidEvent, "a CloudEvent, a JSON object"),
        (format!("[{ok},{{\"id\":}}]"), RejectionKind::MalformedBody, "column"),
        (format!("[{ok},{}]", ok.replace("1.0", "0.3")), RejectionKind::InvalidEvent, "\"0.3\" is not supported"),
        (format!("[{ok},{}]", ok.replace("\"t\"", "\"\"")), RejectionKind::InvalidEvent, "\"type\" is empty"),
        (
            format!("[{ok},{}]", ok.replace("\"1\"", "1.5")),
            RejectionKind::InvalidEvent,
            "attribute \"id\" to be a string",
        ),
        (
            format!("[{ok},{}]", ok.replace("\"1\"", "{}")),
            RejectionKind::InvalidEvent,
            "attribute \"id\" to be a string",
        ),
        (format!("[{ok},{}]", ok.replace("type", "tYpe")), RejectionKind::InvalidEvent, "\"type\" is missing"),
        (format!("[{ok},{}]", ok.replace("}", ",\"id\":\"2\"}")), RejectionKind::InvalidEvent, "\"id\" is given twice"),
        (format!("[{ok},{}]", ok.replace("}", ",\"time\":\"x\"}")), RejectionKind::InvalidEvent, "RFC 3339"),
        (format!("[{ok},{}]", ok.replace("}", ",\"data_base64\":\"!\"}")), RejectionKind::InvalidEvent, "data_base64"),
        (
            format!("[{ok},{}]", ok.replace("}", ",\"data\":1,\"data\":2}")),
            RejectionKind::InvalidEvent,
            "\"data\" is given twice",
        ),
        (
            format!("[{ok},{}]", ok.replace("}", ",\"data\":1,\"data_base64\":\"\"}")),
            RejectionKind::InvalidEvent,
            "both given",
        ),
        (format!("[{ok},{}]", ok.replace("}", ",\"Bad\":\"x\"}")), RejectionKind::InvalidEvent, "\"Bad\""),
        (format!("[{ok},{}", &ok[..20]), RejectionKind::MalformedBody, "EOF"),
    ] {
        let refusal = refused(BATCH, &body);
        assert_eq!((refusal.kind, refusal.position), (kind, at), "{body}: {refusal}");
        assert!(refusal.detail.starts_with("event 1: ") && refusal.detail.contains(words), "{body}: {refusal}");
    }
    let refusal = refused(LINES, &format!("{ok}\n\n{{\"a\":1"));
    assert_eq!(
        (refusal.kind, refusal.position),
        (RejectionKind::MalformedBody, Some(ItemPosition::Line(3))),
        "{refusal}"
    );
}

#[test]
fn empty_body_and_oversized_batch_are_rejected() {
    assert_eq!(refused("application/cloudevents-batch+json", "").kind, RejectionKind::MalformedBody);
    assert_eq!(refused("text/plain", "").kind, RejectionKind::MalformedBody);
    assert_eq!(refused("application/x-ndjson", " \n\r\n").kind, RejectionKind::MalformedBody);
    assert_eq!(refused("application/json", "").kind, RejectionKind::MalformedBody);
    assert_eq!(run("application/x-ndjson", &context(), "1\n2\n3\n").unwrap().events.len(), 3);
    assert_eq!(refused("application/x-ndjson", "1\n2\n3\n4").kind, RejectionKind::TooManyEvents);
    let four = format!("[{}]", [r#"{"specversion":"1.0","id":"1","source":"s","type":"t"}"#; 4].join(","));
    assert_eq!(refused("application/cloudevents-batch+json", &four).kind, RejectionKind::TooManyEvents);
}

/// Tiny attributes use a lot of memory once parsed, so parsing must stop at the limit, before it reaches the syntax
/// error.
#[test]
fn event_parsing_stops_at_the_extension_attribute_limit() {
    let begun = r#"{"specversion":"1.0","id":"1","source":"s","type":"t""#;
    let without_end = |n| refused("application/cloudevents+json", &format!("{begun}{}", r#","a":0"#.repeat(n)));
    assert_eq!(without_end(EXTENSIONS_MAX).kind, RejectionKind::MalformedBody);
    let refusal = without_end(EXTENSIONS_MAX + 1);
    assert_eq!(refusal.kind, RejectionKind::InvalidEvent, "{refusal}");
}

#[test]
fn cloudevent_sent_as_plain_json_gets_content_type_hint() {
    let refusal = refused("application/json", r#"{"specversion":"1.0"}"#);
    assert_eq!(refusal.kind, RejectionKind::UnsupportedMediaType);
    assert!(refusal.detail.contains("application/cloudevents+json"));
}

#[test]
fn http_request_with_unsupported_or_conflicting_content_type_is_rejected() {
    let kind = |pairs: &[(&'static str, &'static str)]| Format::from_headers(&headers(pairs)).map_err(|e| e.kind);
    assert_matches!(kind(&[("content-type", "Application/JSON; charset=\"UTF-8\"")]), Ok(Format::Plain(_)));
    assert_matches!(kind(&[("ce-id", "1")]), Ok(Format::Binary(_)));
    for refused in [
        &[("content-type", "application/json; charset=latin1")][..],
        &[("content-type", "application/cloudevents+xml"), ("ce-id", "1")],
        &[("content-type", "application/x-www-form-urlencoded")],
        &[("content-type", "")],
        &[],
    ] {
        assert_eq!(kind(refused).unwrap_err(), RejectionKind::UnsupportedMediaType, "{refused:?}");
    }
    let lines = kind(&[("content-type", "application/x-ndjson"), ("ce-type", "t")]);
    assert_eq!(lines.unwrap_err(), RejectionKind::BadRequest);
    let twice = kind(&[("content-type", "text/plain"), ("ce-datacontenttype", "text/html")]);
    assert_eq!(twice.unwrap_err(), RejectionKind::InvalidEvent);
}

#[test]
fn binary_mode_event_may_have_no_data() {
    let format =
        Format::from_headers(&headers(&[("content-type", "application/json; charset=utf-8"), ("ce-type", "opened")]));
    let event = decode(format.unwrap(), &context(), &Bytes::new()).unwrap().events.remove(0);
    assert_eq!((event.ty.as_str(), event.data.len()), ("opened", 0));
}

#[test]
fn device_in_request_path_determines_event_subject() {
    let mut context = Context { device: Some("d".into()), ..context() };
    let event =
        |subject: &str| format!(r#"{{"specversion":"1.0","id":"1","source":"s","type":"t","subject":"{subject}"}}"#);
    let run = |context: &Context, subject| run("application/cloudevents+json", context, &event(subject));
    assert_eq!(run(&context, "d").unwrap().events[0].subject.as_deref(), Some("d"));
    assert_eq!(run(&context, "e").unwrap_err().kind, RejectionKind::SubjectMismatch);
    context.device = None;
    context.subject = Some("d".into());
    assert_eq!(run(&context, "e").unwrap().events[0].subject.as_deref(), Some("e"), "?subject= only fills a gap");
}

#[test]
fn structured_event_without_type_uses_request_type_or_is_rejected() {
    let body = r#"{"specversion":"1.0","id":"1","source":"s"}"#;
    assert!(refused("application/cloudevents+json", body).detail.contains("\"type\" is missing"));
    let typed = Context { ty: Some("t".into()), ..context() };
    assert_eq!(run("application/cloudevents+json", &typed, body).unwrap().events[0].ty, "t");
}

#[test]
fn cloudevent_decoder_does_not_copy_event_data_from_request_body() {
    let body = Bytes::from_static(br#"{"specversion":"1.0","id":"1","source":"s","type":"t","data":{"a":1}}"#);
    let event = decode(Format::Structured, &context(), &body).unwrap().events.remove(0);
    let offset = event.data.as_ptr() as usize - body.as_ptr() as usize;
    assert_eq!(&body[offset..][..event.data.len()], br#"{"a":1}"#);
}

proptest! {
    #![proptest_config(tidegate_common::cases!(256))]

    #[test]
    fn body_decoder_never_panics_on_random_input(body in "[\\[\\]{}\",:0-9a-z\\\\\n ]{0,60}") {
        for content_type in ["application/json", "application/x-ndjson", "application/cloudevents+json",
                             "application/cloudevents-batch+json"] {
            if let Ok(decoded) = run(content_type, &context(), &body) {
                let is_empty_batch = content_type.contains("batch") && body.replace([' ', '\n'], "") == "[]";
                prop_assert_eq!(decoded.events.is_empty(), is_empty_batch);
            }
        }
    }

    /// Any JSON that serde_json produces is accepted, and its bytes are preserved.
    #[test]
    fn plain_json_body_is_preserved_byte_for_byte(
        numbers in proptest::collection::vec(any::<f64>(), 0..5),
        text in "\\PC{0,20}"
    ) {
        let body = serde_json::json!({ "n": numbers, "t": text }).to_string();
        let decoded = run("application/json", &context(), &body).unwrap();
        prop_assert_eq!(&decoded.events[0].data, body.as_bytes());
    }

    #[test]
    fn base64_event_data_is_decoded(data in proptest::collection::vec(any::<u8>(), 0..50)) {
        use base64::Engine as _;
        let text = base64::engine::general_purpose::STANDARD.encode(&data);
        let body = format!(r#"{{"specversion":"1.0","id":"1","source":"s","type":"t","data_base64":"{text}"}}"#);
        let decoded = run("application/cloudevents+json", &context(), &body).unwrap();
        prop_assert_eq!(&decoded.events[0].data, &data);
    }

    #[test]
    fn arbitrary_binary_mode_header_never_panics(value in proptest::collection::vec(0x20u8..0xff, 0..30)) {
        let mut map = headers(&[("ce-type", "t")]);
        if let Ok(value) = HeaderValue::from_bytes(&value) {
            map.insert("ce-x", value);
            let _ = Format::from_headers(&map);
        }
    }
}
