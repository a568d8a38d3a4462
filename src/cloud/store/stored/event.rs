//! Gives history, alerts and exports one view of an event, whether it is a line of a log or a row. `[pure]`

use std::borrow::Cow;

use serde::Deserialize;
use serde_json::value::RawValue;

use super::row::{Column, Row};
use tidegate_common::event::Timestamp;
use tidegate_readings::series::{self, EventView, Extensions, Text, text};
use tidegate_readings::steps::TimeSpan;

/// The commit that has stored an event. It orders the events of a lane by their arrival at the sink.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FrameId {
    /// The number in the log's name.
    pub log: u64,
    /// The number of earlier frames in that log.
    pub frame: u64,
}

#[derive(Debug)]
pub struct StoredEvent<'e> {
    attributes: Attributes<'e>,
    /// As JSON text. `None` if it is binary or null.
    data: Option<&'e str>,
    stored_as: Encoding<'e>,
}

#[derive(Debug)]
enum Encoding<'e> {
    Line(&'e [u8]),
    Row(&'e Row<'e>),
}

#[derive(Debug, Deserialize)]
#[serde(bound(deserialize = "'de: 'e"))]
struct Attributes<'e> {
    gateway: Option<Text<'e>>,
    run: Option<Text<'e>>,
    lane: Option<Text<'e>>,
    seq: Option<i64>,
    source: Option<Text<'e>>,
    subject: Option<Text<'e>>,
    #[serde(rename = "type")]
    ty: Option<Text<'e>>,
    datacontenttype: Option<Text<'e>>,
    #[serde(default)]
    extensions: Extensions<'e>,
    /// These two are set only while a line is parsed.
    time: Option<Text<'e>>,
    data: Option<&'e RawValue>,
}

impl<'e> StoredEvent<'e> {
    /// Returns the event and its time, or `None` if the line is not an event.
    pub fn parse(line: &'e [u8]) -> Option<(Self, Timestamp)> {
        let mut attributes: Attributes<'e> = serde_json::from_str(std::str::from_utf8(line).ok()?).ok()?;
        let time = Timestamp::parse(&attributes.time.take()?.0).ok()?;
        let data = attributes.data.take().map(RawValue::get);
        Some((Self { attributes, data, stored_as: Encoding::Line(line) }, time))
    }

    /// Returns the same as [`Self::parse`] for the line that `row` was made from.
    pub fn from_row(row: &'e Row<'e>) -> Option<(Self, Timestamp)> {
        if let Some(line) = row.text(Column::Original) {
            return Self::parse(line.as_bytes());
        }
        let text = |column| row.text(column).map(|text| Text(text.into()));
        let extensions = row.text(Column::Extensions).map(serde_json::from_str).transpose().ok()?;
        let attributes = Attributes {
            gateway: text(Column::Gateway),
            run: text(Column::Run),
            lane: text(Column::Lane),
            seq: row.number(Column::Seq),
            source: text(Column::Source),
            subject: text(Column::Subject),
            ty: text(Column::Type),
            datacontenttype: text(Column::ContentType),
            extensions: extensions.unwrap_or_default(),
            time: None,
            data: None,
        };
        let data = row.text(Column::Data).filter(|data| *data != "null");
        Some((Self { attributes, data, stored_as: Encoding::Row(row) }, row.time()?))
    }

    /// Returns the event's line as the sink wrote it, with its newline.
    pub fn line(&self) -> Cow<'e, [u8]> {
        match self.stored_as {
            Encoding::Line(line) => line.into(),
            Encoding::Row(row) => {
                let mut line = Vec::new();
                row.write_line(&mut line);
                line.into()
            }
        }
    }

    /// Returns the data if the event is known to have no extensions and no properties, so that its line need not be built.
    pub fn plain_data(&self) -> Option<&'e str> {
        let Encoding::Row(row) = self.stored_as else { return None };
        self.data.filter(|_| row.text(Column::Extensions).is_none() && row.text(Column::Properties).is_none())
    }

    /// Returns the parts from which readings are made. `time` is the event's time, as [`Self::parse`] returned it.
    pub fn view(&self, time: Timestamp) -> EventView<'_> {
        EventView {
            ty: self.ty(),
            source: self.source(),
            device: self.device(),
            time,
            content_type: text(&self.attributes.datacontenttype),
            extensions: &self.attributes.extensions,
            data: self.data,
        }
    }

    /// Returns all times by which a query may look for the event or its readings.
    pub fn reading_times(&self, time: Timestamp) -> TimeSpan {
        let span = series::time_span(&self.view(time));
        TimeSpan { min_ms: span.start().unix_ms(), max_ms: span.end().unix_ms() }
    }

    /// Returns the gateway, which is empty for an event of another producer.
    pub fn gateway(&self) -> &str {
        text(&self.attributes.gateway)
    }

    /// Returns when the gateway received the event. Without `tgreceived`, that is within minutes of the event's `time`.
    pub fn arrival(&self, time: Timestamp) -> Timestamp {
        self.attributes.extensions.tgreceived.unwrap_or(time)
    }

    pub fn run(&self) -> &str {
        text(&self.attributes.run)
    }

    pub fn lane(&self) -> &str {
        text(&self.attributes.lane)
    }

    pub fn seq(&self) -> Option<i64> {
        self.attributes.seq
    }

    pub fn source(&self) -> &str {
        text(&self.attributes.source)
    }

    /// Returns the subject, or the source if there is none.
    pub fn device(&self) -> &str {
        self.attributes.subject.as_ref().map_or(self.source(), |subject| &subject.0)
    }

    pub fn ty(&self) -> &str {
        text(&self.attributes.ty)
    }
}
