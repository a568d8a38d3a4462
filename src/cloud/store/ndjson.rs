//! Encodes an event as one line of NDJSON, and extracts the fields that database sinks also use. `[pure]`
//!
//! [`Readable`] decides whether the data becomes JSON, a JSON string or `data_base64`. A message from any Pulsar client
//! becomes an event. Pulsar metadata that has no field of its own is added to `properties`, as `pulsar.NAME`.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tidegate_pulsar::wire::Payload;

use tidegate_common::event::data::{DECODE_ERROR, Data, Readable};
use tidegate_common::event::time::SENT_TIME;
use tidegate_common::event::{Timestamp, trace};
use tidegate_pulsar::names;

/// Latest Pulsar event time that a [`Timestamp`] can hold, in milliseconds. A time sent in microseconds exceeds it.
const TIME_MS_MAX: u64 = i64::MAX as u64 / 1_000_000;

#[derive(Clone, Copy, Debug)]
pub struct EventOrigin<'a> {
    pub lane: &'a str,
    /// Stream name (`gateway.run.lane`), if the event came from a Tidegate gateway.
    pub stream: Option<&'a str>,
    /// Sequence number within the stream.
    pub seq: u64,
}

/// The known properties of a Pulsar message, extracted in one pass.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attributes<'a> {
    /// Stream name from the `tg_stream` property, not yet validated.
    pub stream: Option<&'a str>,
    /// Sequence number from the `tg_seq` property, not yet parsed.
    pub seq: Option<&'a str>,
    /// The `tg_run_start` property, not yet parsed.
    pub run_start: Option<&'a str>,
    pub late: bool,
    pub id: Option<&'a str>,
    pub source: Option<&'a str>,
    pub ty: Option<&'a str>,
    /// The CloudEvents subject, which names the device.
    pub subject: Option<&'a str>,
    pub time: Option<&'a str>,
    /// The `ce_time` property if it is invalid or out of range. `time` is then `None`.
    unusable_time: Option<&'a str>,
    pub content_type: Option<&'a str>,
    dataschema: Option<&'a str>,
    decode_error: Option<&'a str>,
    others: usize,
}

/// Validates the values of the properties `tg_stream` and `tg_seq`.
pub(super) fn parse_position<'a>(stream: Option<&'a str>, seq: Option<&str>) -> Option<(&'a str, u64)> {
    let is_name = |s: &&str| s.split('.').filter(|part| !part.is_empty()).count() == 3 && !s.contains('\0');
    let stream = stream.filter(is_name)?;
    // Databases store the sequence number as a signed integer.
    let seq = seq?.parse().ok().filter(|seq| (1..=i64::MAX as u64).contains(seq))?;
    Some((stream, seq))
}

impl<'a> Attributes<'a> {
    pub fn of(payload: &'a Payload) -> Self {
        let mut found = Self::default();
        for property in &payload.metadata.properties {
            let value = Some(property.value.as_str());
            match property.key.as_str() {
                names::STREAM => found.stream = value,
                names::SEQ => found.seq = value,
                names::RUN_START => found.run_start = value,
                names::LATE => found.late = property.value == "1",
                names::ID => found.id = value,
                names::SOURCE => found.source = value,
                names::TYPE => found.ty = value,
                names::SUBJECT => found.subject = value,
                names::TIME => found.time = value,
                names::CONTENT_TYPE => found.content_type = value,
                names::DATASCHEMA => found.dataschema = value,
                names::SPECVERSION => {}
                other => {
                    found.others += 1;
                    if other.strip_prefix(names::CE_PREFIX) == Some(DECODE_ERROR) {
                        found.decode_error = value;
                    }
                }
            }
        }
        if !found.is_time_canonical()
            && found.time.is_some_and(|time| !matches!(Timestamp::parse_event_time(time), Ok(Some(_))))
        {
            found.unusable_time = found.time.take();
        }
        found
    }

    /// Returns whether the event's timestamp can be copied to the output without parsing. This holds for in-range
    /// timestamps written by a gateway.
    fn is_time_canonical(&self) -> bool {
        self.seq.is_some() && self.time.is_some_and(|time| time.starts_with("20") && time.ends_with('Z'))
    }

    /// Returns the stream name and sequence number if both are present and well-formed.
    pub fn position(&self) -> Option<(&'a str, u64)> {
        parse_position(self.stream, self.seq)
    }

    /// Returns the device name. Falls back to the message key and then the ordering key, where producers other than
    /// Tidegate may put it. A key that is not text is returned as Base64.
    pub fn device(&self, payload: &'a Payload) -> Option<Cow<'a, str>> {
        if self.subject.is_some() || self.position().is_some() {
            return self.subject.map(Cow::Borrowed);
        }
        let metadata = &payload.metadata;
        match metadata.partition_key.as_deref().filter(|key| !key.is_empty()) {
            Some(key) if metadata.partition_key_b64_encoded() => {
                Some(STANDARD.decode(key).map_or(key.into(), |bytes| key_text(&bytes).into()))
            }
            Some(key) if key.contains('\0') => Some(key_text(key.as_bytes()).into()),
            Some(key) => Some(key.into()),
            None => metadata.ordering_key.as_deref().filter(|key| !key.is_empty()).map(|key| key_text(key).into()),
        }
    }

    /// Returns the event time set by the producer, or the publish time if there is none.
    pub fn time(&self, payload: &Payload) -> Timestamp {
        self.time.and_then(|time| Timestamp::parse(time).ok()).unwrap_or_else(|| broker_time(payload))
    }

    /// Returns the event's data, classified by its content type and its bytes.
    pub fn data(&self, payload: &'a Payload) -> Readable<'a> {
        // In Avro and in Pulsar's number schemas, a closing zero byte is part of the value.
        let is_encoded = schema_version(payload).is_some() && payload.data.ends_with(b"\0");
        if is_encoded || payload.is_opaque() {
            Data::Binary(&payload.data).into()
        } else {
            Readable::new(self.content_type, &payload.data)
        }
    }

    /// Appends a JSON object with the event attributes that have no database column of their own. Appends nothing if
    /// they all have default values.
    pub fn write_extra(&self, out: &mut Vec<u8>, payload: &Payload, data: &Readable<'_>) {
        let start = out.len();
        if self.late {
            out.extend_from_slice(b",\"late\":true");
        }
        let content_type = self.content_type.filter(|kind| *kind != "application/json");
        self.write_optional(out, content_type, payload, data);
        if let Some(comma) = out.get_mut(start) {
            *comma = b'{';
            out.push(b'}');
        }
    }

    fn write_optional(&self, out: &mut Vec<u8>, content_type: Option<&str>, payload: &Payload, data: &Readable<'_>) {
        for (name, value) in [("datacontenttype", content_type), ("dataschema", self.dataschema)] {
            if value.is_some() {
                key(out, name);
                optional(out, value);
            }
        }
        let notes = pulsar_notes(payload);
        let decode_error = data.decode_error(self.decode_error);
        if self.others > 0 || self.unusable_time.is_some() || !notes.is_empty() || decode_error.is_some() {
            self.write_extensions(out, payload, &notes, decode_error.as_deref());
        }
    }

    /// Writes CloudEvents extensions and other Pulsar message properties as two nested JSON objects. Nesting prevents
    /// name collisions with top-level fields.
    fn write_extensions(
        &self,
        out: &mut Vec<u8>,
        payload: &Payload,
        notes: &[(&'static str, String)],
        decode_error: Option<&str>,
    ) {
        let known =
            [names::ID, names::SOURCE, names::TYPE, names::SUBJECT, names::TIME, names::DATASCHEMA, names::SPECVERSION];
        let ours = [names::STREAM, names::SEQ, names::RUN_START, names::LATE, names::CONTENT_TYPE];
        let all = payload.metadata.properties.iter().map(|property| (property.key.as_str(), property.value.as_str()));
        let extensions = all.clone().filter(|(name, _)| !known.contains(name));
        let extensions = extensions.filter_map(|(name, value)| Some((name.strip_prefix(names::CE_PREFIX)?, value)));
        let extensions = extensions.filter(|(name, _)| *name != DECODE_ERROR || decode_error.is_none());
        let added = [(SENT_TIME, self.unusable_time), (DECODE_ERROR, decode_error)];
        object(out, "extensions", extensions.chain(added.into_iter().filter_map(|(name, value)| Some((name, value?)))));
        // An event from a gateway already carries its trace context as an extension.
        let is_copy = |name: &str| trace::is_trace_attribute(name) && self.position().is_some();
        let properties =
            all.filter(|(name, _)| !name.starts_with(names::CE_PREFIX) && !ours.contains(name) && !is_copy(name));
        object(out, "properties", properties.chain(notes.iter().map(|(name, value)| (*name, value.as_str()))));
    }
}

/// Appends the event as one newline-terminated line, and returns the offset in `out` where its data field starts.
pub fn write(out: &mut Vec<u8>, origin: EventOrigin<'_>, attributes: &Attributes<'_>, payload: &Payload) -> usize {
    let mut parts = origin.stream.into_iter().flat_map(|s| s.splitn(3, '.'));
    out.extend_from_slice(b"{\"gateway\":");
    optional(out, parts.next());
    out.extend_from_slice(b",\"run\":");
    optional(out, parts.next());
    out.extend_from_slice(b",\"lane\":");
    string(out, origin.lane);
    out.extend_from_slice(b",\"seq\":");
    match origin.stream {
        Some(_) => number(out, origin.seq),
        None => out.extend_from_slice(b"null"),
    }
    for (name, value) in [("id", attributes.id), ("source", attributes.source), ("type", attributes.ty)] {
        key(out, name);
        optional(out, value);
    }
    key(out, "subject");
    optional(out, attributes.device(payload).as_deref());
    key(out, "time");
    match attributes.time.filter(|_| attributes.is_time_canonical()) {
        Some(time) => string(out, time),
        None => string(out, &attributes.time(payload).to_string()),
    }
    out.extend_from_slice(if attributes.late { b",\"late\":true" } else { b",\"late\":false" });
    let data = attributes.data(payload);
    attributes.write_optional(out, attributes.content_type, payload, &data);
    let data_at = out.len();
    data.data().write_field(out);
    out.extend_from_slice(b"}\n");
    data_at
}

/// Returns the message's Pulsar event time, or its publish time. Used for events without a usable `ce_time`.
fn broker_time(payload: &Payload) -> Timestamp {
    let ms = payload.metadata.event_time.filter(|ms| (1..=TIME_MS_MAX).contains(ms));
    Timestamp::from_unix_ms(i64::try_from(ms.unwrap_or(payload.metadata.publish_time)).unwrap_or(i64::MAX))
}

/// Returns a key as text, or as Base64 if it is not UTF-8 or has control characters.
fn key_text(key: &[u8]) -> String {
    let text = std::str::from_utf8(key).ok().filter(|text| !text.contains(char::is_control));
    text.map_or_else(|| STANDARD.encode(key), str::to_owned)
}

/// Returns the version of the topic's schema that the producer used, if it used one.
fn schema_version(payload: &Payload) -> Option<u64> {
    Some(u64::from_be_bytes(payload.metadata.schema_version.as_deref()?.try_into().ok()?))
}

/// Returns the `pulsar.*` properties for metadata that only other producers set, such as a schema version.
fn pulsar_notes(payload: &Payload) -> Vec<(&'static str, String)> {
    let metadata = &payload.metadata;
    let mut notes = Vec::new();
    let mut note = |name, value: Option<String>| notes.extend(value.map(|value| (name, value)));
    let chunk = || format!("{} {}/{}", metadata.uuid(), metadata.chunk_id(), metadata.num_chunks_from_msg());
    note("pulsar.ordering_key", metadata.ordering_key.as_deref().filter(|key| !key.is_empty()).map(key_text));
    note("pulsar.event_time", metadata.event_time.filter(|ms| *ms > TIME_MS_MAX).map(|ms| ms.to_string()));
    note("pulsar.null_value", metadata.null_value().then(|| "true".to_owned()));
    note("pulsar.schema_version", schema_version(payload).map(|version| version.to_string()));
    note("pulsar.encrypted", metadata.encryption_keys.first().map(|key| key.key.clone()));
    note("pulsar.chunk", payload.is_chunk().then(chunk));
    notes
}

/// Appends a field whose value is an object of strings. Appends nothing if there are no `members`.
fn object<'m>(out: &mut Vec<u8>, name: &str, members: impl Iterator<Item = (&'m str, &'m str)>) {
    let start = out.len();
    for (member, value) in members {
        if out.len() == start {
            key(out, name);
            out.push(b'{');
        } else {
            out.push(b',');
        }
        string(out, member);
        out.push(b':');
        string(out, value);
    }
    if out.len() > start {
        out.push(b'}');
    }
}

/// Appends a comma and the name of the next field.
pub fn key(out: &mut Vec<u8>, name: &str) {
    out.extend_from_slice(b",\"");
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

fn optional(out: &mut Vec<u8>, value: Option<&str>) {
    match value {
        Some(value) => string(out, value),
        None => out.extend_from_slice(b"null"),
    }
}

/// Appends a JSON string. A zero byte becomes U+FFFD, because PostgreSQL cannot store it.
pub fn string(out: &mut Vec<u8>, value: &str) {
    if value.bytes().all(|b| b >= 0x20 && b != b'"' && b != b'\\') {
        out.push(b'"');
        out.extend_from_slice(value.as_bytes());
        out.push(b'"');
    } else if serde_json::to_writer(&mut *out, &value.replace('\0', "\u{fffd}")).is_err() {
        // Unreachable: serializing a string into memory cannot fail.
        out.extend_from_slice(b"null");
    }
}

fn number(out: &mut Vec<u8>, n: u64) {
    use std::io::Write;
    // Writing to a Vec cannot fail.
    let _ = write!(out, "{n}");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use pulsar::message::proto::{EncryptionKeys, KeyValue, MessageMetadata};
    use serde_json::{Value, json};

    use super::*;

    fn message(properties: &[(&str, &str)], data: &[u8]) -> Payload {
        let properties = properties.iter().map(|(k, v)| KeyValue { key: (*k).into(), value: (*v).into() }).collect();
        let metadata = MessageMetadata { properties, publish_time: 1_700_000_000_000, ..MessageMetadata::default() };
        Payload { metadata, data: data.to_vec().into() }
    }

    fn line(payload: &Payload) -> String {
        let attributes = Attributes::of(payload);
        let (stream, seq) = attributes.position().unzip();
        let mut out = Vec::new();
        write(&mut out, EventOrigin { lane: "telemetry", stream, seq: seq.unwrap_or(0) }, &attributes, payload);
        let text = String::from_utf8(out).unwrap();
        assert_eq!(text.matches('\n').count(), 1, "{text}");
        assert!(text.ends_with('\n'));
        text
    }

    fn value(payload: &Payload) -> Value {
        serde_json::from_str(&line(payload)).unwrap()
    }

    fn typed(content_type: &str, data: &[u8]) -> Value {
        value(&message(&[("content-type", content_type)], data))
    }

    #[test]
    fn ndjson_line_of_gateway_event_has_all_fields() {
        let payload = message(
            &[
                ("tg_stream", "press-7.00ff.telemetry"),
                ("tg_seq", "42"),
                ("tg_late", "1"),
                ("ce_specversion", "1.0"),
                ("ce_id", "e\"1"),
                ("ce_source", "urn:x"),
                ("ce_type", "reading"),
                ("ce_subject", "dev-1"),
                ("ce_time", "2026-01-31T12:00:00Z"),
                ("content-type", "application/json"),
                ("ce_site", "plant-7"),
            ],
            br#"{"value":1}"#,
        );
        assert_eq!(
            value(&payload),
            json!({
                "gateway": "press-7", "run": "00ff", "lane": "telemetry", "seq": 42, "id": "e\"1", "source": "urn:x",
                "type": "reading", "subject": "dev-1", "time": "2026-01-31T12:00:00Z", "late": true,
                "datacontenttype": "application/json", "extensions": {"site": "plant-7"}, "data": {"value": 1},
            })
        );
    }

    #[test]
    fn ndjson_line_contains_the_trace_context_only_once() {
        let properties = [("ce_traceparent", "device"), ("traceparent", "uplink"), ("tracestate", "a=1")];
        let ours = [&[("tg_stream", "n.i.l"), ("tg_seq", "1")][..], &properties].concat();
        let line = value(&message(&ours, b""));
        assert_eq!((&line["extensions"], &line["properties"]), (&json!({"traceparent": "device"}), &Value::Null));
        let foreign = value(&message(&properties[1..], b""));
        assert_eq!(foreign["properties"], json!({"traceparent": "uplink", "tracestate": "a=1"}));
    }

    #[test]
    fn ndjson_line_keeps_properties_of_third_party_event() {
        let mut payload = message(&[("colour", "red"), ("tg_seq", "1")], b"[1]");
        payload.metadata.partition_key = Some("dev-2".into());
        assert_eq!(
            value(&payload),
            json!({
                "gateway": null, "run": null, "lane": "telemetry", "seq": null, "id": null, "source": null,
                "type": null, "subject": "dev-2", "time": "2023-11-14T22:13:20Z", "late": false,
                "properties": {"colour": "red"}, "data": [1],
            })
        );
    }

    #[test]
    fn ndjson_line_keeps_json_data_verbatim_on_one_line() {
        let pretty = b"{\n  \"a b\" : [ 1.0, 1e300, 12345678901234567890123 ],\r\n\t\"q\\\" x\\\\\" : \" \\n \" }";
        let text = line(&message(&[("content-type", "application/vnd.x+json; charset=utf-8")], pretty));
        let expected = r#""data":{"a b":[1.0,1e300,12345678901234567890123],"q\" x\\":" \n "}}"#;
        assert!(text.trim_end().ends_with(expected), "{text}");
    }

    #[test]
    fn ndjson_stores_non_json_data_as_text_or_base64() {
        assert_eq!(typed("Text/plain", "21 °C\n".as_bytes())["data"], "21 °C\n");
        assert_eq!(typed("text/plain", b"\xff")["data_base64"], "/w==");
        assert_eq!(typed("application/octet-stream", b"{}")["data_base64"], "e30=");
        assert_eq!(typed("application/json", b"{} x")["data"], "{} x");
        assert_eq!(typed("application/json", b"")["data"], Value::Null);
    }

    #[test]
    fn sink_adds_its_repairs_to_the_decode_error_of_the_gateway() {
        let line = value(&message(&[("ce_decodeerror", "no birth")], br#"{"a":17.1,"b":nan}"#));
        assert_eq!(line["data"], json!({"a": 17.1, "b": null}));
        assert_eq!(line["extensions"], json!({"decodeerror": "no birth; NaN or infinity became null"}));
    }

    #[test]
    fn sink_replaces_invalid_or_ancient_event_time_with_pulsar_publish_time() {
        for time in ["0001-01-01T00:00:00Z", "1753-01-01T00:00:00Z", "yesterday"] {
            let line = value(&message(&[("tg_stream", "n.i.l"), ("tg_seq", "1"), ("ce_time", time)], b""));
            assert_eq!(line["time"], "2023-11-14T22:13:20Z");
            assert_eq!(line["extensions"], json!({"tgsenttime": time}));
        }
        assert_eq!(value(&message(&[("ce_time", "2026-01-31t13:00:00+01:00")], b""))["time"], "2026-01-31T12:00:00Z");
    }

    #[test]
    fn binary_message_key_becomes_subject_if_it_is_text() {
        for (key, device) in [("cHJlc3MtNw==", "press-7"), ("AAAABw==", "AAAABw=="), ("/w==", "/w==")] {
            let mut payload = message(&[], b"");
            payload.metadata.partition_key = Some(key.into());
            payload.metadata.partition_key_b64_encoded = Some(true);
            assert_eq!(value(&payload)["subject"], device);
        }
    }

    #[test]
    fn encrypted_message_is_stored_as_base64_regardless_of_content_type() {
        let mut payload = message(&[("content-type", "application/json")], b"1");
        payload.metadata.encryption_keys.push(EncryptionKeys { key: "k".into(), ..EncryptionKeys::default() });
        let line = value(&payload);
        assert_eq!((&line["data_base64"], &line["properties"]), (&json!("MQ=="), &json!({"pulsar.encrypted": "k"})));
    }

    #[test]
    fn sink_ignores_event_sequence_number_if_it_or_its_stream_is_invalid() {
        let position = |stream, seq| {
            let payload = message(&[("tg_stream", stream), ("tg_seq", seq)], b"");
            Attributes::of(&payload).position().map(|(_, seq)| seq)
        };
        assert_eq!(position("a.b.c", "7"), Some(7));
        let too_high = (i64::MAX as u64 + 1).to_string();
        for (stream, seq) in [
            ("a.b", "7"),
            ("a.b.c", "0"),
            ("a.b.c", "-1"),
            ("a.b.c", ""),
            ("a..c", "1"),
            ("a.b\0.c", "1"),
            ("a.b.c", &too_high),
        ] {
            assert_eq!(position(stream, seq), None, "{stream} {seq}");
        }
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn file_sink_encodes_arbitrary_event_as_one_valid_json_line(
            id in "\\PC{0,20}|[\\x00-\\x1f]{0,9}", name in "[a-z]{1,5}", text in "\\PC{0,40}",
            data in proptest::collection::vec(any::<u8>(), 0..200), kind in "application/json|text/x|x/y",
        ) {
            let payload = message(&[("ce_id", &id), (&format!("ce_x{name}"), &text), ("content-type", &kind)], &data);
            let value = value(&payload);
            prop_assert_eq!(&value["id"], &id.replace('\0', "\u{fffd}"));
            prop_assert_eq!(value["extensions"][format!("x{name}")].as_str(), Some(&*text));
        }

        #[test]
        fn file_sink_preserves_json_value_when_removing_whitespace(
            text in "\\PC{0,20}",
            n in any::<i64>(),
            f in any::<f64>(),
        ) {
            let original = json!({&*text: [n, f, {"\n": text}], "": null});
            let pretty = serde_json::to_vec_pretty(&original).unwrap();
            let expected: Value = serde_json::from_slice(&pretty).unwrap();
            prop_assert_eq!(&typed("application/json", &pretty)["data"], &expected);
        }
    }
}
