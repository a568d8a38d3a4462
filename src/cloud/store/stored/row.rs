//! Defines the columns of the Parquet files, and turns a line into a row and back, byte for byte. `[pure]`
//!
//! Every file has all columns, with fixed types, because Polars 2.2 fails on a column that only later files have.
//! docs/reference/sinks.md describes them for users.

use std::cmp::Ordering;
use std::io::Write as _;

use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use strum::VariantArray as _;

use super::event::FrameId;
use crate::ndjson;
use tidegate_common::event::Timestamp;
use tidegate_readings::series::Text;
use tidegate_readings::steps::TimeSpan;

/// The columns, in the order of [`Column`].
///
/// JSON is declared as a string, because ClickHouse 26.11 rewrites text of the type JSON. Spark reads no times in
/// nanoseconds, so those have a column of their own.
pub const SCHEMA: &str = "message event {
    optional binary gateway (string);
    optional binary device (string);
    optional int64 time (timestamp(millis, true));
    optional int64 time_nanos;
    optional binary run (string);
    optional binary lane (string);
    optional int64 seq;
    optional binary position (string);
    optional binary id (string);
    optional binary source (string);
    optional binary type (string);
    optional binary subject (string);
    optional boolean late;
    optional binary datacontenttype (string);
    optional binary dataschema (string);
    optional binary extensions (string);
    optional binary properties (string);
    optional binary data (string);
    optional binary data_base64 (string);
    optional binary original (string);
    optional int64 first_reading (timestamp(millis, true));
    optional int64 last_reading (timestamp(millis, true));
    optional int64 log;
    optional int64 frame;
}";

const NS_PER_MS: i64 = 1_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::VariantArray)]
pub enum Column {
    Gateway,
    /// The subject, or the source if there is none.
    Device,
    Time,
    /// The nanoseconds that `Time` leaves out.
    TimeNanos,
    Run,
    Lane,
    Seq,
    Position,
    Id,
    Source,
    Type,
    Subject,
    Late,
    ContentType,
    DataSchema,
    Extensions,
    Properties,
    Data,
    DataBase64,
    /// The whole line, if the other columns do not give it back.
    Original,
    /// The span of [`super::StoredEvent::reading_times`], if that is more than `Time`.
    FirstReading,
    LastReading,
    Log,
    Frame,
}

/// A value in a row. A boolean is 0 or 1, and a time is in Unix milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cell<'r> {
    #[default]
    Null,
    Number(i64),
    Text(&'r str),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Row<'r>(pub [Cell<'r>; Column::VARIANTS.len()]);

/// Many rows in two allocations.
#[derive(Debug, Default)]
pub struct Rows {
    text: String,
    /// The cells of one row after the other.
    cells: Vec<OwnedCell>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum OwnedCell {
    Null,
    Number(i64),
    /// Offsets in the text of all rows. Its users keep that far below 4 GiB.
    Text(u32, u32),
}

/// The fields of a line of a log.
#[derive(Default, Deserialize)]
#[serde(default, bound(deserialize = "'de: 'l"))]
pub struct Line<'l> {
    position: Option<Text<'l>>,
    gateway: Option<Text<'l>>,
    run: Option<Text<'l>>,
    lane: Option<Text<'l>>,
    seq: Option<i64>,
    id: Option<Text<'l>>,
    source: Option<Text<'l>>,
    #[serde(rename = "type")]
    ty: Option<Text<'l>>,
    subject: Option<Text<'l>>,
    time: Option<Text<'l>>,
    late: Option<bool>,
    datacontenttype: Option<Text<'l>>,
    dataschema: Option<Text<'l>>,
    extensions: Option<&'l RawValue>,
    properties: Option<&'l RawValue>,
    #[serde(deserialize_with = "even_null")]
    data: Option<&'l RawValue>,
    data_base64: Option<Text<'l>>,
}

/// Orders two rows as in a file: by gateway, device and time, and then by arrival. No two events are equal.
pub fn compare<'r>(a: impl Fn(Column) -> Cell<'r>, b: impl Fn(Column) -> Cell<'r>) -> Ordering {
    use Column::{Device, Frame, Gateway, Log, Position, Run, Seq, Time, TimeNanos};
    for column in [Gateway, Device, Time, TimeNanos, Log, Frame, Run, Seq] {
        let order = a(column).cmp(&b(column));
        if order.is_ne() {
            return order;
        }
    }
    let numbers = |position: Cell<'r>| position.text().unwrap_or_default().split(':').map(|n| n.parse::<u64>().ok());
    numbers(a(Position)).cmp(numbers(b(Position)))
}

impl<'r> Cell<'r> {
    pub fn text(self) -> Option<&'r str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Null | Self::Number(_) => None,
        }
    }

    pub fn number(self) -> Option<i64> {
        match self {
            Self::Number(number) => Some(number),
            Self::Null | Self::Text(_) => None,
        }
    }
}

impl<'l> Line<'l> {
    /// Returns no fields if `line` is not an event. Its row then has only the original.
    pub fn parse(line: &'l str) -> Self {
        serde_json::from_str(line).unwrap_or_default()
    }

    /// Returns the row for `line`, which this was parsed from. `scratch` saves an allocation.
    pub fn to_row(&'l self, line: &'l str, stored_in: FrameId, scratch: &mut Vec<u8>) -> Row<'l> {
        let mut row = Row::default();
        let texts = [
            (Column::Gateway, &self.gateway),
            (Column::Device, if self.subject.is_some() { &self.subject } else { &self.source }),
            (Column::Run, &self.run),
            (Column::Lane, &self.lane),
            (Column::Position, &self.position),
            (Column::Id, &self.id),
            (Column::Source, &self.source),
            (Column::Type, &self.ty),
            (Column::Subject, &self.subject),
            (Column::ContentType, &self.datacontenttype),
            (Column::DataSchema, &self.dataschema),
            (Column::DataBase64, &self.data_base64),
        ];
        for (column, text) in texts {
            row.set(column, text.as_ref().map_or(Cell::Null, |text| Cell::Text(&text.0)));
        }
        let jsons =
            [(Column::Extensions, self.extensions), (Column::Properties, self.properties), (Column::Data, self.data)];
        for (column, json) in jsons {
            row.set(column, json.map_or(Cell::Null, |json| Cell::Text(json.get())));
        }
        let time = self.time.as_ref().and_then(|time| Timestamp::parse(&time.0).ok());
        let numbers = [
            (Column::Time, time.map(Timestamp::unix_ms)),
            (Column::TimeNanos, time.map(|time| time.unix_ns().rem_euclid(NS_PER_MS))),
            (Column::Seq, self.seq),
            (Column::Late, self.late.map(i64::from)),
            (Column::Log, Some(stored_in.log.cast_signed())),
            (Column::Frame, Some(stored_in.frame.cast_signed())),
        ];
        for (column, number) in numbers {
            row.set(column, number.map_or(Cell::Null, Cell::Number));
        }
        scratch.clear();
        row.write_line(scratch);
        if scratch != line.as_bytes() {
            row.set(Column::Original, Cell::Text(line));
        }
        row
    }
}

impl<'r> Row<'r> {
    pub fn cell(&self, column: Column) -> Cell<'r> {
        self.0[column as usize]
    }

    pub fn set(&mut self, column: Column, cell: Cell<'r>) {
        self.0[column as usize] = cell;
    }

    pub fn text(&self, column: Column) -> Option<&'r str> {
        self.cell(column).text()
    }

    pub fn number(&self, column: Column) -> Option<i64> {
        self.cell(column).number()
    }

    pub fn time(&self) -> Option<Timestamp> {
        let whole_ns = self.number(Column::Time)?.checked_mul(NS_PER_MS)?;
        Some(Timestamp::from_unix_ns(whole_ns.checked_add(self.number(Column::TimeNanos)?)?))
    }

    pub fn stored_in(&self) -> FrameId {
        let [log, frame] = [Column::Log, Column::Frame].map(|column| self.number(column).unwrap_or(0).cast_unsigned());
        FrameId { log, frame }
    }

    /// Returns all times by which a query may look for the event or its readings.
    pub fn reading_times(&self) -> TimeSpan {
        let Some(time_ms) = self.number(Column::Time) else { return TimeSpan::EMPTY };
        TimeSpan {
            min_ms: self.number(Column::FirstReading).unwrap_or(time_ms),
            max_ms: self.number(Column::LastReading).unwrap_or(time_ms),
        }
    }

    pub fn set_reading_times(&mut self, times: TimeSpan) {
        if times != self.reading_times() {
            self.set(Column::FirstReading, Cell::Number(times.min_ms));
            self.set(Column::LastReading, Cell::Number(times.max_ms));
        }
    }

    /// Appends the line that the row was made from, as [`ndjson::write`] wrote it.
    ///
    /// Files rely on this output, so it must never change. A line of a new shape becomes [`Column::Original`].
    pub fn write_line(&self, out: &mut Vec<u8>) {
        if let Some(line) = self.text(Column::Original) {
            out.extend_from_slice(line.as_bytes());
            return;
        }
        let start = out.len();
        self.write_if_set(out, "position", Column::Position);
        self.write_field(out, "gateway", Column::Gateway);
        self.write_field(out, "run", Column::Run);
        self.write_field(out, "lane", Column::Lane);
        self.write_field(out, "seq", Column::Seq);
        self.write_field(out, "id", Column::Id);
        self.write_field(out, "source", Column::Source);
        self.write_field(out, "type", Column::Type);
        self.write_field(out, "subject", Column::Subject);
        self.write_field(out, "time", Column::Time);
        self.write_field(out, "late", Column::Late);
        self.write_if_set(out, "datacontenttype", Column::ContentType);
        self.write_if_set(out, "dataschema", Column::DataSchema);
        self.write_if_set(out, "extensions", Column::Extensions);
        self.write_if_set(out, "properties", Column::Properties);
        self.write_if_set(out, "data", Column::Data);
        self.write_if_set(out, "data_base64", Column::DataBase64);
        // Each field starts with a comma.
        out[start] = b'{';
        out.extend_from_slice(b"}\n");
    }

    fn write_if_set(&self, out: &mut Vec<u8>, name: &str, column: Column) {
        if self.cell(column) != Cell::Null {
            self.write_field(out, name, column);
        }
    }

    fn write_field(&self, out: &mut Vec<u8>, name: &str, column: Column) {
        ndjson::key(out, name);
        match (column, self.cell(column)) {
            (_, Cell::Null) => out.extend_from_slice(b"null"),
            (Column::Extensions | Column::Properties | Column::Data, Cell::Text(json)) => {
                out.extend_from_slice(json.as_bytes());
            }
            (_, Cell::Text(text)) => ndjson::string(out, text),
            (Column::Late, Cell::Number(0)) => out.extend_from_slice(b"false"),
            (Column::Late, Cell::Number(_)) => out.extend_from_slice(b"true"),
            // Writing to a Vec cannot fail.
            (Column::Time, Cell::Number(_)) => _ = self.time().map(|time| write!(out, "\"{time}\"")),
            (_, Cell::Number(number)) => _ = write!(out, "{number}"),
        }
    }
}

impl OwnedCell {
    /// `text` is that of all rows.
    #[inline]
    pub(super) fn within(self, text: &str) -> Cell<'_> {
        match self {
            Self::Null => Cell::Null,
            Self::Number(number) => Cell::Number(number),
            Self::Text(start, end) => text.get(start as usize..end as usize).map_or(Cell::Null, Cell::Text),
        }
    }
}

impl Rows {
    pub fn push(&mut self, row: &Row<'_>) {
        for cell in row.0 {
            self.cells.push(match cell {
                Cell::Null => OwnedCell::Null,
                Cell::Number(number) => OwnedCell::Number(number),
                Cell::Text(text) => {
                    let start = self.text.len() as u32;
                    self.text.push_str(text);
                    OwnedCell::Text(start, self.text.len() as u32)
                }
            });
        }
    }

    pub fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    pub fn len(&self) -> usize {
        self.cells.len() / Column::VARIANTS.len()
    }

    /// Returns the memory in use.
    pub fn bytes(&self) -> usize {
        self.text.len() + size_of_val(&self.cells[..])
    }

    pub fn clear(&mut self) {
        self.text.clear();
        self.cells.clear();
    }

    pub fn cell(&self, index: usize, column: Column) -> Cell<'_> {
        self.cells[index * Column::VARIANTS.len() + column as usize].within(&self.text)
    }

    pub fn row(&self, index: usize) -> Row<'_> {
        Row(std::array::from_fn(|at| self.cell(index, Column::VARIANTS[at])))
    }
}

/// Keeps `"data":null` apart from an event without data.
fn even_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<&'de RawValue>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use pulsar::message::proto::{KeyValue, MessageMetadata};
    use tidegate_pulsar::wire::Payload;

    use super::*;
    use crate::ndjson::{Attributes, EventOrigin};

    /// Returns the line that comes back from a row, and whether the row needed its original.
    fn round_trip(line: &str) -> (String, bool) {
        let fields = Line::parse(line);
        let mut rows = Rows::default();
        rows.push(&fields.to_row(line, FrameId::default(), &mut Vec::new()));
        let mut back = Vec::new();
        rows.row(0).write_line(&mut back);
        (String::from_utf8(back).unwrap(), rows.cell(0, Column::Original) != Cell::Null)
    }

    #[test]
    fn line_of_another_shape_is_kept_whole() {
        for line in ["{\"gateway\":\"a\",\"time\":\"2026-01-31T12:00:00.0Z\",\"new\":1}\n", "[]\n", "cut off"] {
            assert_eq!(round_trip(line), (line.to_owned(), true));
        }
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        #[test]
        fn line_of_the_sink_comes_back_from_its_columns(
            text in "\\PC{0,20}|[\\x00-\\x1f]{0,9}",
            names in proptest::sample::subsequence(
                vec!["ce_id", "ce_source", "ce_subject", "ce_type", "ce_dataschema", "ce_site", "color"], 0..=7),
            kind in "application/json|text/plain|x/y",
            data in "null|21\\.50|\\{\"a\": \\[1e3\\]\\}|\\PC{0,20}",
            time_ns in -1_000_000_000_i64..4_000_000_000_000_000_000,
            has_stream in any::<bool>(),
        ) {
            let time = Timestamp::from_unix_ns(time_ns).to_string();
            let properties = names.iter().map(|name| (*name, &*text)).chain([("content-type", &*kind), ("ce_time", &time)]);
            let properties = properties.map(|(key, value)| KeyValue { key: key.into(), value: value.into() }).collect();
            let payload = Payload { metadata: MessageMetadata { properties, ..Default::default() }, data: data.into() };
            let origin = EventOrigin { lane: "lane", stream: has_stream.then_some("a.b.lane"), seq: 7 };
            let mut line = Vec::new();
            ndjson::write(&mut line, origin, &Attributes::of(&payload), &payload);
            let line = String::from_utf8(line).unwrap();
            prop_assert_eq!(round_trip(&line), (line, false));
        }
    }
}
