//! Converts an MQTT message into an event, following the CloudEvents MQTT binding 1.0.2 or else the message's
//! route. `[pure]`
//!
//! | message | event |
//! |---|---|
//! | content type `application/cloudevents+json` (5.0), or set by the mapping | structured mode (§3.2): the payload |
//! | user property `specversion` (5.0) | binary mode (§3.1): user properties are attributes, the payload is data |
//! | any other | type and subject come from the route, the payload is data |
//!
//! The remaining properties are added afterward, by [`properties`](super::properties).

use bytes::Bytes;

use super::UpstreamRoute;
use crate::attributes::TOPIC_EXTENSION;
use crate::rejection::{Rejection, RejectionKind};
use crate::request::{self, Attributes, Context, Input, SEGMENT};
use tidegate_common::event::{ATTRIBUTE_BYTES_MAX, EXTENSIONS_MAX, Event, Timestamp, has_control_character};
use tidegate_config::edge::Payload;
use tidegate_mqtt::packet::ReasonCode;

/// Common prefix of the content types that mark a payload as a structured-mode CloudEvent (CloudEvents MQTT binding
/// §3).
const STRUCTURED: &str = "application/cloudevents";

/// The parts of an MQTT message from which an event is built.
#[derive(Clone, Copy, Debug)]
pub struct MessageView<'a> {
    pub topic: &'a str,
    pub payload: &'a Bytes,
    /// The Content Type property (MQTT 5.0 only).
    pub content_type: Option<&'a str>,
    /// The user properties (MQTT 5.0 only).
    pub user: &'a [(String, String)],
}

/// The event ID to use if the message does not carry its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FallbackId {
    /// A new ID. A retransmitted message becomes a separate event.
    New(String),
    /// An ID that stays the same on retransmission, so that the outbox deduplicates the event within
    /// `outbox.dedup_window`.
    Stable(String),
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MappingError {
    /// The topic cannot be used for an event, regardless of the payload.
    #[error("{0}")]
    Topic(String),
    /// The topic is longer than an event attribute may be.
    #[error("{0}")]
    TopicTooLong(String),
    /// The payload or the message properties are invalid.
    #[error("{0}")]
    Content(Rejection),
}

impl MappingError {
    /// Returns the reason code for an MQTT 5.0 PUBACK or PUBREC (§3.4.2.1).
    pub fn reason(&self) -> ReasonCode {
        match self {
            Self::Topic(_) | Self::TopicTooLong(_) => ReasonCode::TOPIC_NAME_INVALID,
            Self::Content(_) => ReasonCode::PAYLOAD_FORMAT_INVALID,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the client id results in an event source of {source_bytes} bytes, the limit is {ATTRIBUTE_BYTES_MAX}; choose a \
     shorter client id"
)]
pub struct ClientIdError {
    source_bytes: usize,
}

/// Builds the default event `source` for `client`, which is a client ID or a bridge's name. Called once per connection.
///
/// The error is a message for the sender.
pub fn source(gateway: &str, client: &str) -> Result<String, ClientIdError> {
    let source = format!("/gateways/{gateway}/mqtt/{}", percent_encoding::utf8_percent_encode(client, SEGMENT));
    if source.len() > ATTRIBUTE_BYTES_MAX {
        return Err(ClientIdError { source_bytes: source.len() });
    }
    Ok(source)
}

/// Converts an MQTT message into a CloudEvent. `route` and `source` supply defaults for missing attributes.
pub fn event(
    route: UpstreamRoute<'_>,
    message: MessageView<'_>,
    source: &str,
    now: Timestamp,
    id: FallbackId,
) -> Result<Event, MappingError> {
    check_topic(message.topic)?;
    let content_type = message.content_type.filter(|t| !t.is_empty());
    let structured = route.payload == Payload::CloudEvents || content_type.is_some_and(is_structured);
    let described = structured || message.user.iter().any(|(name, _)| name == "specversion");
    if !described {
        return plain(route, message, content_type, source, now, id);
    }
    let context = Context {
        gateway: String::new(), // unused, because `source` is always set
        device: None,
        subject: Some(route.subject),
        source: Some(source.to_owned()),
        // A structured CloudEvent must have its own type. In binary mode the route can supply one.
        ty: (!structured).then_some(route.ty),
        now,
        max_events: 1,
        input: Input::Mqtt,
    };
    let mut event = if structured {
        decode_structured(&context, content_type, message.payload)
    } else {
        Attributes::from_properties(message.user, content_type.or(route.content_type))
            .and_then(|attributes| attributes.event(&context, message.payload))
    }
    .map_err(MappingError::Content)?;
    if event.id_is_ours {
        (event.id, event.id_is_ours) = id.parts();
    }
    set_topic_attribute(&mut event, message.topic)?;
    Ok(event)
}

impl FallbackId {
    fn parts(self) -> (String, bool) {
        match self {
            Self::New(id) => (id, true),
            Self::Stable(id) => (id, false),
        }
    }
}

fn check_topic(topic: &str) -> Result<(), MappingError> {
    if topic.len() > ATTRIBUTE_BYTES_MAX {
        let bytes = topic.len();
        return Err(MappingError::TopicTooLong(format!(
            "the topic has {bytes} bytes, the limit for events is {ATTRIBUTE_BYTES_MAX}; use a shorter topic, or map \
             it with upstream = false"
        )));
    }
    if has_control_character(topic) {
        return Err(MappingError::Topic(format!(
            "the topic {topic:?} has a control character, which CloudEvents attributes do not allow"
        )));
    }
    Ok(())
}

fn plain(
    route: UpstreamRoute<'_>,
    message: MessageView<'_>,
    content_type: Option<&str>,
    source: &str,
    now: Timestamp,
    id: FallbackId,
) -> Result<Event, MappingError> {
    let topic = message.topic;
    let (id, id_is_ours) = id.parts();
    let event = Event {
        id,
        id_is_ours,
        source: source.to_owned(),
        ty: route.ty,
        subject: Some(route.subject),
        time: now,
        time_is_ours: true,
        datacontenttype: content_type.or(route.content_type).map(str::to_owned),
        dataschema: None,
        extensions: vec![(TOPIC_EXTENSION.to_owned(), topic.to_owned())],
        data: message.payload.clone(),
    };
    // Only the content type comes from the message, so any other validation error is due to the topic.
    event.check().map_err(|reason| match event.datacontenttype.as_deref() {
        Some(t) if t.len() > ATTRIBUTE_BYTES_MAX || t.chars().any(char::is_control) => {
            MappingError::Content(Rejection::new(RejectionKind::InvalidEvent, reason.to_string()))
        }
        _ => MappingError::Topic(format!(
            "the topic {topic:?} does not map to a valid event: {reason}; correct its [[mapping]]"
        )),
    })?;
    Ok(event)
}

fn is_structured(content_type: &str) -> bool {
    content_type.get(..STRUCTURED.len()).is_some_and(|start| start.eq_ignore_ascii_case(STRUCTURED))
}

/// Parses a payload as a structured-mode JSON CloudEvent. Fails if the content type specifies a non-JSON CloudEvents
/// format, regardless of the `[[mapping]]` rule.
fn decode_structured(context: &Context, content_type: Option<&str>, payload: &Bytes) -> Result<Event, Rejection> {
    if let Some(named) = content_type.filter(|t| is_structured(t)) {
        let essence = request::essence(named);
        if !essence.eq_ignore_ascii_case("application/cloudevents+json") {
            return Err(Rejection::new(
                RejectionKind::UnsupportedMediaType,
                format!(
                    "content type {named:?} is not supported; send one CloudEvent as application/cloudevents+json, \
                     or its attributes as user properties"
                ),
            ));
        }
    }
    request::structured_event(context, payload)
}

/// Sets the `mqtttopic` attribute to the actual topic.
fn set_topic_attribute(event: &mut Event, topic: &str) -> Result<(), MappingError> {
    if event.extensions.len() == EXTENSIONS_MAX {
        let max = EXTENSIONS_MAX - 1;
        let reason = format!("more than {max} extension attributes besides {TOPIC_EXTENSION:?}; send fewer");
        return Err(MappingError::Content(Rejection::new(RejectionKind::InvalidEvent, reason)));
    }
    event.extensions.push((TOPIC_EXTENSION.to_owned(), topic.to_owned()));
    Ok(())
}
