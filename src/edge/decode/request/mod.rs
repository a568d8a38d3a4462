//! Decodes request bodies into events.
//!
//! | content type | an event is | its data |
//! |---|---|---|
//! | `*/json`, `*/*+json` | the body | the body |
//! | `application/x-ndjson` | each line: a CloudEvent if it has `specversion`, else plain data | `data`, or the line |
//! | `application/cloudevents+json` | the body (structured mode) | `data` or `data_base64` |
//! | `application/cloudevents-batch+json` | each element of the array | the same |
//! | `text/csv` | each row below the header | its cells, as JSON |
//! | `text/plain` | see below | the JSON, or the text |
//! | any other, with `ce-*` headers | the body (binary mode) | the body |
//!
//! `text/plain` is read like NDJSON if the body or each line is JSON. In Influx line protocol, each line is an event.
//! Any other text is one event.
//!
//! Defaults for missing attributes: id → the next one (marked as generated);
//! source → `/gateways/<gateway>/devices/<subject>`, without a subject `/gateways/<gateway>`;
//! time → the field `time` of a line, else now;
//! type → `?type=`, else `reading` for plain data (a CloudEvent must have one);
//! subject → the device of the path, else `?subject=`. A subject that contradicts the path is rejected.

mod binary;
mod influx;
mod json;
mod media;
mod structured;
mod table;

use std::borrow::Cow;

use bytes::Bytes;

use tidegate_common::event::data::{Data, Readable};
use tidegate_common::event::time::{CLOCK_ATTRIBUTES, SENT_TIME};
use tidegate_common::event::{EXTENSIONS_MAX, Event, Timestamp};
use tidegate_common::sys::event_ids;

use crate::attributes::{TOPIC_EXTENSION, USED_FIELDS, rename_gateway_attributes};
use crate::payload::time_field;
use crate::rejection::{ItemPosition, Rejection, RejectionKind};
pub use binary::Attributes;
pub use influx::InfluxOptions;
pub use json::text as json_text;
pub use media::{Format, essence, is_json};
pub(crate) use structured::one as structured_event;
pub use structured::{BASE64, json_data};

/// Default CloudEvents `type` for a request body that is not itself a CloudEvent.
pub const TYPE_DEFAULT: &str = "reading";

/// Request-level values that supply defaults and limits for decoding a body.
#[derive(Clone, Debug)]
pub struct Context {
    /// The gateway's name, used in the default `source`.
    pub gateway: String,
    /// The device in the URL path. Every event's subject must match it.
    pub device: Option<String>,
    /// Default subject for events without one.
    pub subject: Option<String>,
    /// Default source for events without one.
    pub source: Option<String>,
    /// Default type for events without one.
    pub ty: Option<String>,
    /// Arrival time of the request, used as the default event time.
    pub now: Timestamp,
    /// Maximum number of events in one request.
    pub max_events: usize,
    pub input: Input,
}

/// Where events come from. This determines how a sender's use of the gateway's own attributes is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Input {
    /// The attributes are renamed.
    Http,
    /// The attributes are renamed, but `mqtttopic` is removed, because the actual topic replaces it.
    Mqtt,
    /// A file from `tidegate outbox export`. A gateway has set the attributes, so they stay.
    Export,
}

/// The attributes and data that the sender provided, before defaults are applied.
#[derive(Debug, Default)]
struct PartialEvent {
    specversion: bool,
    id: Option<String>,
    source: Option<String>,
    ty: Option<String>,
    subject: Option<String>,
    time: Option<Timestamp>,
    /// The sender's `time` if it is out of range, such as the zero time of Go and .NET.
    unusable_time: Option<String>,
    datacontenttype: Option<String>,
    dataschema: Option<String>,
    extensions: Vec<(String, String)>,
    /// Whether the sender named the extensions. Otherwise a decoder has added them.
    has_sent_extensions: bool,
    data: Bytes,
}

#[derive(Debug, thiserror::Error)]
enum SetAttributeError {
    #[error("specversion {value:?} is not supported; send CloudEvents \"1.0\"")]
    SpecVersion { value: String },
    #[error(transparent)]
    Time(#[from] tidegate_common::event::TimeError),
    #[error("more than {EXTENSIONS_MAX} extension attributes; send fewer")]
    TooManyExtensions,
    #[error("attribute {name:?} is given twice")]
    Duplicate { name: String },
}

impl PartialEvent {
    /// Sets one attribute by its CloudEvents name. The error is a message for the sender.
    fn set(&mut self, name: &str, value: String) -> Result<(), SetAttributeError> {
        let is_duplicate = match name {
            "specversion" if value != "1.0" => {
                return Err(SetAttributeError::SpecVersion { value });
            }
            "specversion" => std::mem::replace(&mut self.specversion, true),
            "time" if self.time.is_some() || self.unusable_time.is_some() => true,
            "time" => {
                self.time = Timestamp::parse_event_time(&value)?;
                self.unusable_time = self.time.is_none().then_some(value);
                false
            }
            "id" => self.id.replace(value).is_some(),
            "source" => self.source.replace(value).is_some(),
            "type" => self.ty.replace(value).is_some(),
            "subject" => self.subject.replace(value).is_some(),
            "datacontenttype" => self.datacontenttype.replace(value).is_some(),
            "dataschema" => self.dataschema.replace(value).is_some(),
            // `Event::check` would be too late: six bytes of JSON need a hundred in memory, and a small compressed body
            // can hold millions of attributes.
            _ if self.extensions.len() >= extensions_max(name) => {
                return Err(SetAttributeError::TooManyExtensions);
            }
            // `Event::check` validates the name and detects duplicates.
            _ => {
                self.extensions.push((name.to_owned(), value));
                self.has_sent_extensions = true;
                false
            }
        };
        if is_duplicate { Err(SetAttributeError::Duplicate { name: name.to_owned() }) } else { Ok(()) }
    }
}

/// Returns how many extension attributes may precede `name`. An export has those of the clock after all others.
fn extensions_max(name: &str) -> usize {
    if CLOCK_ATTRIBUTES.contains(&name) { EXTENSIONS_MAX + CLOCK_ATTRIBUTES.len() } else { EXTENSIONS_MAX }
}

impl Context {
    /// Applies the defaults and validates the event. `ty` is the type to use if neither the event nor the request has
    /// one.
    fn finish(&self, mut draft: PartialEvent, ty: Option<&str>) -> Result<Event, Rejection> {
        if self.input == Input::Mqtt {
            draft.extensions.retain(|(name, _)| name != TOPIC_EXTENSION);
        }
        if draft.has_sent_extensions && self.input != Input::Export {
            rename_gateway_attributes(&mut draft.extensions);
        }
        if let Some(time) = draft.unusable_time.filter(|_| draft.extensions.len() < EXTENSIONS_MAX) {
            draft.extensions.retain(|(name, _)| name != SENT_TIME);
            draft.extensions.push((SENT_TIME.to_owned(), time));
        }
        let subject = self.resolve_subject(draft.subject)?;
        let ty = draft.ty.or_else(|| self.ty.clone()).or_else(|| ty.map(str::to_owned)).ok_or_else(|| {
            Rejection::new(RejectionKind::InvalidEvent, "attribute \"type\" is missing; CloudEvents 1.0 requires it")
        })?;
        let source = draft.source.or_else(|| self.source.clone()).unwrap_or_else(|| match &subject {
            Some(subject) => {
                let device = Cow::from(percent_encoding::utf8_percent_encode(subject, SEGMENT));
                ["/gateways/", &self.gateway, "/devices/", &device].concat()
            }
            None => format!("/gateways/{}", self.gateway),
        });
        let event = Event {
            id_is_ours: draft.id.is_none(),
            id: draft.id.unwrap_or_else(event_ids::next),
            source,
            ty,
            subject,
            time: draft.time.unwrap_or(self.now),
            time_is_ours: draft.time.is_none(),
            datacontenttype: draft.datacontenttype,
            dataschema: draft.dataschema,
            extensions: draft.extensions,
            data: draft.data,
        };
        event.check().map_err(|error| Rejection::new(RejectionKind::InvalidEvent, error.to_string()))?;
        Ok(event)
    }

    fn resolve_subject(&self, requested: Option<String>) -> Result<Option<String>, Rejection> {
        match (&self.device, requested) {
            (Some(device), Some(named)) if *device != named => Err(Rejection::new(
                RejectionKind::SubjectMismatch,
                format!(
                    "subject {named:?} differs from the device in the path, {device:?}; omit the subject, or post to \
                     /v1/events"
                ),
            )),
            (Some(device), _) => Ok(Some(device.clone())),
            (None, Some(named)) => Ok(Some(named)),
            (None, None) => Ok(self.subject.clone()),
        }
    }
}

/// Characters that must be percent-encoded in a URI path segment (RFC 3986 §3.3).
pub const SEGMENT: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'/')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'[')
    .add(b'\\')
    .add(b']')
    .add(b'^')
    .add(b'`')
    .add(b'{')
    .add(b'|')
    .add(b'}');

#[derive(Debug)]
pub struct Decoded {
    /// The events in body order. Only a CloudEvents batch and an InfluxDB write can be empty.
    pub events: Vec<Event>,
    /// Position of each event in the body, for error messages.
    pub positions: ItemPositions,
}

/// Maps the index of a decoded event to its position in the request body.
#[derive(Debug)]
pub enum ItemPositions {
    /// The body is a single event.
    Single,
    /// The body is a JSON array, so positions are array indexes.
    Indexes,
    /// The line number of each event. Blank lines are counted.
    Lines(Vec<usize>),
}

impl ItemPositions {
    /// Returns the position of event `i` in the body, or `None` for a single event.
    pub fn get(&self, i: usize) -> Option<ItemPosition> {
        match self {
            Self::Single => None,
            Self::Indexes => Some(ItemPosition::Index(i)),
            Self::Lines(numbers) => numbers.get(i).copied().map(ItemPosition::Line),
        }
    }
}

/// Decodes all events in `body`, or returns the first error. A body without events is an error, unless it is a
/// CloudEvents batch or an InfluxDB write.
///
/// Where the format allows it, event data is a slice of `body` instead of a copy.
pub fn decode(format: Format, context: &Context, body: &Bytes) -> Result<Decoded, Rejection> {
    let event = match format {
        Format::Lines => return lines(context, &json::trim(body)),
        Format::Text(datacontenttype) => return text(datacontenttype, context, body),
        Format::Influx(options) => return influx::decode(&options, context, body),
        Format::Csv => return table::decode(context, &json::trim(body)),
        Format::Batch => {
            let events = structured::batch(context, body)?;
            return Ok(Decoded { events, positions: ItemPositions::Indexes });
        }
        Format::Plain(datacontenttype) => plain(datacontenttype, context, json::trim(body))?,
        Format::Structured => structured::one(context, body)?,
        Format::Binary(attributes) => attributes.event(context, body)?,
    };
    Ok(Decoded { events: vec![event], positions: ItemPositions::Single })
}

fn plain(datacontenttype: String, context: &Context, data: Bytes) -> Result<Event, Rejection> {
    if json::peek(&data)?.has_specversion {
        return Err(Rejection::new(
            RejectionKind::UnsupportedMediaType,
            "the body is a CloudEvent (it has \"specversion\"); send it with Content-Type: \
             application/cloudevents+json, or remove \"specversion\" if it is plain data",
        ));
    }
    let draft = PartialEvent { datacontenttype: Some(datacontenttype), data, ..PartialEvent::default() };
    context.finish(draft, Some(TYPE_DEFAULT))
}

/// Decodes a `text/plain` body, which is JSON, lines of JSON objects, Influx line protocol, or the text of one event.
fn text(datacontenttype: String, context: &Context, body: &Bytes) -> Result<Decoded, Rejection> {
    let is_object = |line: &[u8]| line.starts_with(b"{") && json::peek(line).is_ok();
    let is_lines = |text: &[u8]| {
        text.trim_ascii_start().starts_with(b"{")
            && text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).all(|line| line.is_empty() || is_object(line))
    };
    let event = match Readable::new(None, body).data() {
        Data::Empty => return Err(no_event()),
        Data::Json(_) if json::peek(&json::trim(body)).is_ok() => decode_line(context, &json::trim(body))?,
        _ if is_lines(&json::trim(body)) => return lines(context, &json::trim(body)),
        _ if influx::is_line_protocol(body) => return influx::decode(&InfluxOptions::default(), context, body),
        _ => {
            let datacontenttype = Some(datacontenttype);
            let data = body.clone();
            context.finish(PartialEvent { datacontenttype, data, ..PartialEvent::default() }, Some(TYPE_DEFAULT))?
        }
    };
    Ok(Decoded { events: vec![event], positions: ItemPositions::Single })
}

fn lines(context: &Context, body: &Bytes) -> Result<Decoded, Rejection> {
    let mut events = Vec::new();
    let mut numbers = Vec::new();
    for (number, line) in (1..).zip(body.split(|&b| b == b'\n')) {
        let line = line.trim_ascii();
        if line.is_empty() {
            continue;
        }
        if events.len() == context.max_events {
            return Err(too_many(context.max_events));
        }
        let event = decode_line(context, &body.slice_ref(line)).map_err(|e| e.at(Some(ItemPosition::Line(number))))?;
        events.push(event);
        numbers.push(number);
    }
    if events.is_empty() { Err(no_event()) } else { Ok(Decoded { events, positions: ItemPositions::Lines(numbers) }) }
}

fn decode_line(context: &Context, line: &Bytes) -> Result<Event, Rejection> {
    let peek = json::peek(line)?;
    if peek.has_specversion {
        return structured::one(context, line);
    }
    let datacontenttype = Some("application/json".to_owned());
    let mut draft = PartialEvent { datacontenttype, data: line.clone(), ..PartialEvent::default() };
    if peek.has_time
        && let Some(time) = time_field::read_of_line(line)
    {
        draft.time = Some(time);
        draft.extensions.push((USED_FIELDS.to_owned(), r#"["/time"]"#.to_owned()));
    }
    context.finish(draft, Some(TYPE_DEFAULT))
}

pub(crate) fn too_many(max: usize) -> Rejection {
    Rejection::new(
        RejectionKind::TooManyEvents,
        format!("more than {max} events in one request; send several requests, or raise http.max_batch"),
    )
}

pub fn no_event() -> Rejection {
    Rejection::new(RejectionKind::MalformedBody, "the body contains no event; send at least one")
}

#[cfg(test)]
mod tests;
