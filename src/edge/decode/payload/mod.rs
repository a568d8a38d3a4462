//! Decodes the payloads that are useless as bytes, Sparkplug B and Influx line protocol, into JSON events.
//! Also splits JSON messages with several readings, and reads the time from JSON.
//!
//! Architecture invariant: decoding never rejects an MQTT message. A payload that cannot be decoded is stored
//! unchanged, with the reason in the attribute `decodeerror`.

pub mod error;
pub mod influx;
mod json;
pub mod sparkplug;
mod split;
pub mod time_field;

use std::sync::Arc;

use bytes::Bytes;

use crate::mapping::Names;
use crate::permits::{DENSE_BYTE_COST, DecodePermits};
use error::{DecodeError, Result};
use sparkplug::Sparkplug;
use tidegate_common::event::data::DECODE_ERROR;
use tidegate_common::event::time::SENT_TIME;
use tidegate_common::event::{EXTENSIONS_MAX, Event, Timestamp, record};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::text::truncate;
use tidegate_config::edge::{Payload, Precision};
use tidegate_mqtt::broker::record::AppMessage;

/// Maximum length of the value of [`DECODE_ERROR`], in bytes.
const ERROR_BYTES_MAX: usize = 256;

/// Maximum number of events from one MQTT message.
const EVENTS_MAX: usize = 10_000;

/// Maximum size of the events from one MQTT message, which is a quarter of the memory for unstored messages.
pub const DECODED_BYTES_MAX: usize = 8 << 20;

/// Maximum factor by which decoding enlarges a payload. Aliases and compression would otherwise let small messages
/// take much memory and time.
const GROWTH_MAX: usize = 256;

/// Maximum number of bytes by which decoding enlarges a will. The wills of all senders share one queue, so none may
/// take long.
const WILL_GROWTH_BYTES_MAX: usize = 16 << 10;

/// Estimates the most work that decoding `message` can take, in the unit of [`DecodePermits`].
pub fn cost(format: Payload, message: &AppMessage) -> usize {
    let bytes = message.payload.len();
    match format {
        // Only properties can declare such a payload as JSON.
        Payload::Data if message.properties.is_none() => 0,
        Payload::Data | Payload::CloudEvents => bytes,
        Payload::SparkplugB if sparkplug::may_be_compressed(&message.payload) => {
            growth_bytes_max(format, bytes) * DENSE_BYTE_COST
        }
        _ => bytes.saturating_mul(DENSE_BYTE_COST),
    }
}

/// Returns the number of bytes by which decoding can enlarge a payload of `payload_bytes`.
pub fn growth_bytes_max(format: Payload, payload_bytes: usize) -> usize {
    match format {
        Payload::Data | Payload::CloudEvents => 0,
        _ => payload_bytes.saturating_mul(GROWTH_MAX).min(DECODED_BYTES_MAX),
    }
}

/// An MQTT message to decode, with its sender and the size limit of its lane.
pub struct MessageContext<'a> {
    pub message: &'a AppMessage,
    /// The name of the device or bridge.
    pub sender: &'a str,
    pub is_bridged: bool,
    pub is_will: bool,
    /// Callback that rewrites a CloudEvent subject from the payload if the sender is not authorized to use it.
    pub confine: &'a dyn Fn(&mut String),
    /// The names to give to each decoded event, and the subject of an event that states none.
    pub names: Option<(&'a Names, &'a str)>,
    pub now: Timestamp,
    pub precision: Precision,
    /// JSON pointers to the sender's time.
    pub time_fields: &'a [String],
    /// Maximum size of one event in the outbox, in bytes.
    pub event_bytes_max: u64,
}

impl MessageContext<'_> {
    fn fits(&self, event: &Event) -> bool {
        record::encoded_len(event) as u64 <= self.event_bytes_max
    }
}

/// Payload decoder state that is kept across configuration reloads.
#[derive(Default)]
pub struct Decoders {
    pub sparkplug: Arc<Sparkplug>,
    pub permits: Arc<DecodePermits>,
    errors: LogThrottle,
}

impl Decoders {
    /// Converts `raw`, whose data is the payload of a message, into one or more events.
    ///
    /// If there are several, each fits the outbox. They share the lane of `raw`.
    pub fn decode(&self, format: Payload, raw: Event, context: &MessageContext<'_>) -> Vec<Event> {
        let mut events = self.convert(format, raw, context);
        for event in events.iter_mut().filter(|event| event.time_is_ours) {
            match time_field::read(&event.data, context.time_fields) {
                Some(Ok(time)) => (event.time, event.time_is_ours) = (time, false),
                Some(Err(unusable)) => set_extension(event, (SENT_TIME.to_owned(), unusable.sent), context),
                None => {}
            }
        }
        let topic = &*context.message.topic;
        let error = events.iter().flat_map(|event| &event.extensions).find(|(name, _)| name == DECODE_ERROR);
        if let Some((_, reason)) = error.filter(|_| self.errors.should_log(topic)) {
            tracing::warn!(
                topic,
                reason,
                "cannot fully decode a payload; storing the event with a `decodeerror` attribute"
            );
        }
        events
    }

    fn convert(&self, format: Payload, mut raw: Event, context: &MessageContext<'_>) -> Vec<Event> {
        let growth_max = if context.is_will { WILL_GROWTH_BYTES_MAX } else { usize::MAX };
        let growth = growth_bytes_max(format, raw.data.len()).min(growth_max);
        let bytes_max = || (record::encoded_len(&raw) + growth).min(DECODED_BYTES_MAX);
        let decoded = match format {
            Payload::Data | Payload::CloudEvents => return vec![raw],
            // An empty message clears a retained one.
            _ if raw.data.is_empty() => return vec![raw],
            Payload::SparkplugB => self.sparkplug.decode(&raw, context, bytes_max()).map(|event| vec![event]),
            Payload::JsonArray => split::array(&raw, context, bytes_max()),
            Payload::ThingsBoardGateway => split::by_device(&raw, context, bytes_max()),
            Payload::Teltonika => split::by_input(&raw, context, bytes_max()),
            Payload::Influx => influx_events(&raw, context, bytes_max()),
        };
        let named = decoded.and_then(|events| with_names(events, context, bytes_max()));
        let fitting = named.and_then(|events| {
            if events.iter().all(|event| context.fits(event)) {
                Ok(events)
            } else {
                Err(DecodeError::TooLarge { bytes_max: usize::try_from(context.event_bytes_max).unwrap_or(usize::MAX) })
            }
        });
        fitting.unwrap_or_else(|reason| {
            set_extension(&mut raw, error_extension(&reason.to_string()), context);
            vec![raw]
        })
    }
}

/// Names each event after its own data. The names count toward `bytes_max`.
fn with_names(mut events: Vec<Event>, context: &MessageContext<'_>, bytes_max: usize) -> Result<Vec<Event>> {
    let Some((names, default_subject)) = context.names else { return Ok(events) };
    let mut bytes = 0;
    for event in &mut events {
        names.apply(event, Some(default_subject), context.confine);
        bytes += record::encoded_len(event);
        if bytes > bytes_max {
            return Err(DecodeError::TooLarge { bytes_max });
        }
    }
    Ok(events)
}

/// Converts each line into an event. An invalid line among valid ones becomes an event with the line as text.
fn influx_events(raw: &Event, context: &MessageContext<'_>, bytes_max: usize) -> Result<Vec<Event>> {
    let mut events = Vec::new();
    let mut bytes = 0;
    let mut valid = 0;
    let mut first_error = None;
    for line in influx::lines(&raw.data) {
        if events.len() == EVENTS_MAX {
            return Err(DecodeError::TooManyLines);
        }
        let mut event = match line.point {
            Ok(point) => {
                valid += 1;
                let time = point.timestamp.and_then(|count| Timestamp::event_time(count, context.precision.0));
                let mut event = with_json(raw, point.json, time);
                if let Some(unusable) = point.timestamp.filter(|_| time.is_none()) {
                    set_extension(&mut event, (SENT_TIME.to_owned(), unusable.to_string()), context);
                }
                if let Some(flaw) = point.flaw {
                    set_extension(&mut event, error_extension(&flaw), context);
                }
                event
            }
            Err(reason) => {
                let mut event = Event { data: raw.data.slice_ref(line.text), ..raw.clone() };
                event.datacontenttype = Some("text/plain".to_owned());
                set_extension(&mut event, error_extension(&reason.to_string()), context);
                first_error.get_or_insert(reason);
                event
            }
        };
        event.id = format!("{}.{}", raw.id, line.number);
        event.check()?;
        bytes += record::encoded_len(&event);
        if bytes > bytes_max {
            return Err(DecodeError::TooLarge { bytes_max });
        }
        events.push(event);
    }
    // After a restart, the broker looks for the message's own ID to learn whether a QoS 2 message is stored. The last
    // event gets that ID, because the others are on disk if it is.
    match events.last_mut().filter(|_| valid > 0) {
        Some(last) => last.id.clone_from(&raw.id),
        None => return Err(first_error.unwrap_or(DecodeError::NoLine)),
    }
    Ok(events)
}

/// Returns `raw` with `json` as its data, and with the payload's own time if it has one.
fn with_json(raw: &Event, json: Vec<u8>, time: Option<Timestamp>) -> Event {
    Event {
        data: Bytes::from(json),
        datacontenttype: Some("application/json".to_owned()),
        time: time.unwrap_or(raw.time),
        time_is_ours: raw.time_is_ours && time.is_none(),
        ..raw.clone()
    }
}

/// Returns the name and value of the attribute that reports `reason`.
pub fn error_extension(reason: &str) -> (String, String) {
    (DECODE_ERROR.to_owned(), truncate(reason, ERROR_BYTES_MAX).replace(char::is_control, " "))
}

/// Sets an extension attribute, unless the event has no room for it.
fn set_extension(event: &mut Event, extension: (String, String), context: &MessageContext<'_>) {
    event.extensions.retain(|(name, _)| *name != extension.0);
    event.extensions.push(extension);
    if event.extensions.len() > EXTENSIONS_MAX || !context.fits(event) {
        event.extensions.pop();
    }
}

#[cfg(test)]
mod tests;
