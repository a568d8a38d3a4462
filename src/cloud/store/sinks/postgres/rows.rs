//! Encodes events as rows in the text format of PostgreSQL's `COPY`. `[pure]`

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::ndjson;
use crate::sinks::Event;
use tidegate_audit::STREAM_BYTES_MAX;
use tidegate_common::event::data::Data;
use tidegate_common::sys::hex::to_hex;

/// Column names, in the order in which each row lists its values.
pub const COLUMNS: [&str; 12] =
    ["gateway", "run", "lane", "seq", "device", "type", "time", "id", "source", "data", "bytes", "attributes"];

/// Buffer of encoded rows for the next commit.
#[derive(Debug, Default)]
pub struct Rows {
    text: BytesMut,
    /// End offset of each row in `text`.
    ends: Vec<usize>,
    scratch: Vec<u8>,
}

/// Immutable batch of encoded rows, ready for `COPY`.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    text: Bytes,
    ends: Vec<usize>,
}

impl Rows {
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Moves the buffered rows into a [`Batch`], leaving the buffer empty.
    pub fn take(&mut self) -> Batch {
        Batch { text: self.text.split().freeze(), ends: std::mem::take(&mut self.ends) }
    }

    /// Appends `event` as a row and returns the row's size in bytes.
    pub fn add(&mut self, event: &Event<'_>) -> usize {
        let start = self.text.len();
        let attributes = event.attributes;
        self.key(event);
        self.text(attributes.device(event.payload).as_deref());
        self.text(attributes.ty);
        self.text(Some(&attributes.time(event.payload).to_string()));
        self.text(attributes.id);
        self.text(attributes.source);
        let mut data = None;
        let mut bytes = None;
        let mut scratch = std::mem::take(&mut self.scratch);
        scratch.clear();
        let readable = attributes.data(event.payload);
        match readable.data() {
            Data::Empty => {}
            Data::Json(json) => data = Some(json.as_bytes()),
            Data::Text(text) => {
                ndjson::string(&mut scratch, text);
                data = Some(&scratch);
            }
            Data::Binary(raw) => bytes = Some(raw),
        }
        self.field(data);
        self.hex(bytes);
        scratch.clear();
        attributes.write_extra(&mut scratch, event.payload, &readable);
        self.field(Some(&*scratch).filter(|more| !more.is_empty()));
        self.scratch = scratch;
        if let Some(last) = self.text.last_mut() {
            *last = b'\n';
        }
        self.ends.push(self.text.len());
        self.text.len() - start
    }

    /// Writes the primary key columns, which are unique per event and stable across redeliveries.
    ///
    /// The key is the stream and sequence number. Events without them use their Pulsar position plus the publish time
    /// and the fingerprint, because positions repeat in other clusters and after a restore.
    fn key(&mut self, event: &Event<'_>) {
        let place = event.place;
        if let Some(stream) = place.stream.filter(|stream| stream.len() <= STREAM_BYTES_MAX) {
            stream.splitn(3, '.').for_each(|part| self.text(Some(part)));
            return self.text(Some(&place.seq.to_string()));
        }
        let (partition, at) = event.at;
        self.text(Some(""));
        let published = event.payload.metadata.publish_time;
        self.text(Some(&format!("{published}:{}", at.name(partition))));
        self.text(Some(place.lane));
        self.text(Some(&at.index.to_string()));
    }

    /// A zero byte becomes U+FFFD, because PostgreSQL cannot store it.
    fn text(&mut self, value: Option<&str>) {
        match value.filter(|text| text.contains('\0')) {
            Some(text) => self.field(Some(text.replace('\0', "\u{fffd}").as_bytes())),
            None => self.field(value.map(str::as_bytes)),
        }
    }

    fn field(&mut self, value: Option<&[u8]>) {
        let Some(mut rest) = value else { return self.text.extend_from_slice(b"\\N\t") };
        while let Some(at) = rest.iter().position(|b| matches!(b, b'\\' | b'\t' | b'\n' | b'\r')) {
            let escaped = match rest[at] {
                b'\t' => b't',
                b'\n' => b'n',
                b'\r' => b'r',
                other => other,
            };
            self.text.extend_from_slice(&rest[..at]);
            self.text.extend_from_slice(&[b'\\', escaped]);
            rest = &rest[at + 1..];
        }
        self.text.extend_from_slice(rest);
        self.text.extend_from_slice(b"\t");
    }

    fn hex(&mut self, value: Option<&[u8]>) {
        let Some(value) = value else { return self.field(None) };
        self.text.extend_from_slice(b"\\\\x");
        self.text.extend_from_slice(to_hex(value).as_bytes());
        self.text.extend_from_slice(b"\t");
    }
}

impl Batch {
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn bytes(&self) -> u64 {
        self.text.len() as u64
    }

    /// Returns the encoded bytes of a range of rows.
    pub fn part(&self, rows: Range<usize>) -> Bytes {
        let end_of = |row: usize| row.checked_sub(1).and_then(|before| self.ends.get(before)).copied().unwrap_or(0);
        self.text.slice(end_of(rows.start)..end_of(rows.end))
    }

    /// Decodes one row into its column values. The `bytes` column stays in its hex text form.
    pub fn columns(&self, row: usize) -> Vec<Option<Vec<u8>>> {
        let text = self.part(row..row + 1);
        let text = text.strip_suffix(b"\n").unwrap_or(&text);
        text.split(|b| *b == b'\t').map(|field| (field != b"\\N").then(|| unescape(field))).collect()
    }
}

fn unescape(field: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(field.len());
    let mut bytes = field.iter();
    while let Some(&byte) = bytes.next() {
        let escaped = if byte == b'\\' { bytes.next() } else { None };
        out.push(match escaped {
            None => byte,
            Some(b't') => b'\t',
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(&other) => other,
        });
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use pulsar::message::proto::{KeyValue, MessageMetadata};
    use tidegate_pulsar::wire::Payload;

    use super::*;
    use crate::checkpoint::Position;
    use crate::ndjson::{Attributes, EventOrigin};
    use tidegate_topics::EntryId;

    fn row(properties: &[(&str, &str)], data: &[u8]) -> Vec<Option<String>> {
        let properties = properties.iter().map(|(k, v)| KeyValue { key: (*k).into(), value: (*v).into() }).collect();
        let metadata = MessageMetadata { properties, publish_time: 1_700_000_000_000, ..MessageMetadata::default() };
        let payload = Payload { metadata, data: data.to_vec().into() };
        let attributes = Attributes::of(&payload);
        let (stream, seq) = attributes.position().unzip();
        let place = EventOrigin { lane: "telemetry", stream, seq: seq.unwrap_or(0) };
        let at = (3, Position::new(EntryId { ledger: 7, entry: 8 }, 9, 55));
        let mut rows = Rows::default();
        let event = Event { at, place, attributes: &attributes, payload: &payload, line: b"" };
        let first = rows.add(&event);
        let second = rows.add(&event);
        let batch = rows.take();
        assert_eq!((rows.len(), batch.len(), batch.bytes()), (0, 2, (first + second) as u64));
        assert_eq!(batch.part(0..1), batch.part(1..2));
        assert_eq!(batch.part(0..2).iter().filter(|b| **b == b'\n').count(), 2);
        let columns = batch.columns(1);
        assert_eq!(columns.len(), COLUMNS.len());
        columns.into_iter().map(|column| column.map(|text| String::from_utf8(text).unwrap())).collect()
    }

    fn texts<const N: usize>(texts: [&str; N]) -> Vec<Option<String>> {
        texts.map(|text| (text != "-").then(|| text.to_owned())).into()
    }

    #[test]
    fn postgres_row_of_gateway_event_keeps_stream_and_verbatim_json() {
        let properties = [
            ("tg_stream", "press-7.00ff.alarms"),
            ("tg_seq", "42"),
            ("ce_id", "a\tb"),
            ("ce_source", "urn:x"),
            ("ce_type", "reading"),
            ("ce_subject", "dev-1"),
            ("ce_time", "2026-01-31T12:00:00+01:00"),
            ("content-type", "application/json"),
        ];
        let expected = texts([
            "press-7",
            "00ff",
            "alarms",
            "42",
            "dev-1",
            "reading",
            "2026-01-31T11:00:00Z",
            "a\tb",
            "urn:x",
            "{\"a\":\r\n \"\\\\N\"}",
            "-",
            "-",
        ]);
        assert_eq!(row(&properties, b"{\"a\":\r\n \"\\\\N\"}"), expected);
        let late = [&properties[..], &[("tg_late", "1"), ("ce_site", "x")]].concat();
        assert_eq!(row(&late, b"1")[11].as_deref(), Some(r#"{"late":true,"extensions":{"site":"x"}}"#));
    }

    #[test]
    fn postgres_row_of_third_party_event_is_keyed_by_pulsar_position() {
        let columns = row(&[("content-type", "text/plain"), ("colour", "red")], "21 °C\n".as_bytes());
        let more = r#"{"datacontenttype":"text/plain","properties":{"colour":"red"}}"#;
        let time = "2023-11-14T22:13:20Z";
        let data = r#""21 °C\n""#;
        assert_eq!(
            columns,
            texts(["", "1700000000000:3:7:8:9:55", "telemetry", "9", "-", "-", time, "-", "-", data, "-", more])
        );
        assert_eq!(row(&[("content-type", "x/y")], b"\x00\xff")[9..11], texts(["-", "\\x00ff"]));
        let long = format!("{}.b.c", "a".repeat(STREAM_BYTES_MAX));
        assert_eq!(row(&[("tg_stream", &long), ("tg_seq", "1")], b"")[..2], texts(["", "1700000000000:3:7:8:9:55"]));
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn postgres_row_escapes_arbitrary_field_content(
            id in "[\\x00-\\x1f\\\\a-d]{0,20}",
            text in "[\\x00-\\x1f\\\\N.]{0,20}",
        ) {
            let columns = row(&[("ce_id", &id), ("ce_type", &text), ("content-type", "text/x")], text.as_bytes());
            prop_assert_eq!(&columns[7], &Some(id.replace('\0', "\u{fffd}")));
            prop_assert_eq!(&columns[5], &Some(text.replace('\0', "\u{fffd}")));
            let data = columns[9].as_deref().map(|data| serde_json::from_str::<String>(data).unwrap());
            // Zero bytes at the end only terminate the text. Anywhere else, they make the data binary.
            let unterminated = text.trim_end_matches('\0');
            if unterminated.contains('\0') {
                let hex = to_hex(text.as_bytes());
                prop_assert_eq!((data, columns[10].clone()), (None, Some(format!("\\x{hex}"))));
            } else {
                prop_assert_eq!(data.unwrap_or_default(), unterminated);
            }
        }
    }
}
