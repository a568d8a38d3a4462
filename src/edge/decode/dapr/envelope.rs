//! Converts a Dapr publish call into an event with the attributes that Dapr would set. `[pure]`
//!
//! | call | event |
//! |---|---|
//! | any content type | the body is the data; the type is `com.dapr.event.sent` and the source is the app |
//! | `application/cloudevents+json` | the CloudEvent in the body |
//! | `metadata.rawPayload=true` | the body is the data, regardless of its content |
//!
//! `metadata.cloudevent.*` overrides the type and the source of the first row.
//!
//! Every event gets the attributes `topic` and `pubsubname`. Dapr wraps the data in a JSON envelope, whereas Tidegate
//! keeps attributes and data separate, as for all events.

use bytes::Bytes;

use super::metadata::Metadata;
use crate::mapping::dapr::DaprMapping;
use crate::rejection::{Rejection, RejectionKind};
use crate::request::{self, Attributes, Context, Input, essence};
use tidegate_common::event::content::EXPIRATION;
use tidegate_common::event::{Event, Timestamp};

/// Default CloudEvents type, used if neither the Dapr publish call nor the configuration for its topic sets one.
pub const TYPE: &str = "com.dapr.event.sent";

/// Default content type for a body without a `Content-Type` header.
const CONTENT_TYPE: &str = "text/plain";

/// Maps Dapr metadata keys to the CloudEvents attributes that they override.
///
/// Of Dapr's two names for the trace ID, the newer one (`traceparent`) wins.
const OVERRIDES: [(&str, &str); 6] = [
    ("cloudevent.id", "id"),
    ("cloudevent.source", "source"),
    ("cloudevent.type", "type"),
    ("cloudevent.subject", "subject"),
    ("cloudevent.traceparent", "traceparent"),
    ("cloudevent.tracestate", "tracestate"),
];

/// Values shared by all events of one publish call.
#[derive(Clone, Debug)]
pub struct PublishCall {
    /// Name of the pub/sub component in the URL path.
    pub pubsub: String,
    pub topic: String,
    /// Default `source` of the events: the calling app.
    pub source: String,
    /// Default CloudEvents `subject`, used if none is set by the event, the request metadata or the topic's
    /// configuration.
    pub subject: Option<String>,
    pub mapped: DaprMapping,
    pub now: Timestamp,
}

impl PublishCall {
    pub fn event(&self, metadata: &Metadata, content_type: Option<&str>, body: &Bytes) -> Result<Event, Rejection> {
        let invalid = |reason| Rejection::new(RejectionKind::InvalidEvent, reason);
        let raw = metadata.is_raw().map_err(|error| Rejection::new(RejectionKind::BadRequest, error.to_string()))?;
        let is_cloudevent = self.mapped.is_cloudevent || content_type.is_some_and(is_cloudevent);
        let mut event = if is_cloudevent && !raw {
            request::structured_event(&self.context(metadata), body)?
        } else {
            let content_type = content_type.or(self.mapped.content_type.as_deref());
            let content_type = content_type.or((!raw).then_some(CONTENT_TYPE));
            Attributes::from_properties(&overrides(metadata), content_type)?.event(&self.context(metadata), body)?
        };
        let mut set = |name: &str, value: String| {
            event.extensions.retain(|(other, _)| other != name);
            event.extensions.push((name.to_owned(), value));
        };
        set("topic", self.topic.clone());
        set("pubsubname", self.pubsub.clone());
        if let Some(ttl) =
            metadata.ttl_seconds().map_err(|error| Rejection::new(RejectionKind::BadRequest, error.to_string()))?
        {
            let ms = i64::try_from(ttl).unwrap_or(i64::MAX).saturating_mul(1000);
            set(EXPIRATION, Timestamp::from_unix_ms(self.now.unix_ms().saturating_add(ms)).to_string());
        }
        if let Some(names) = &self.mapped.names {
            // The caller authorizes the subject of every event.
            names.apply(&mut event, self.mapped.subject.as_deref().or(self.subject.as_deref()), &|_| {});
        }
        event.check().map_err(|error| invalid(error.to_string()))?;
        Ok(event)
    }

    fn context(&self, metadata: &Metadata) -> Context {
        let key = metadata.get("partitionkey").map(str::to_owned);
        Context {
            gateway: String::new(), // unused, because `source` is always set
            device: None,
            subject: key.or_else(|| self.mapped.subject.clone()).or_else(|| self.subject.clone()),
            source: Some(self.source.clone()),
            ty: Some(self.mapped.ty.clone().unwrap_or_else(|| TYPE.to_owned())),
            now: self.now,
            max_events: 1,
            input: Input::Http,
        }
    }
}

fn overrides(metadata: &Metadata) -> Vec<(String, String)> {
    let given = OVERRIDES.into_iter().filter_map(|(key, attribute)| Some((attribute, metadata.get(key)?)));
    given.map(|(attribute, value)| (attribute.to_owned(), value.to_owned())).collect()
}

/// Returns `true` for `application/cloudevents+json`, with or without parameters.
pub fn is_cloudevent(content_type: &str) -> bool {
    essence(content_type).eq_ignore_ascii_case("application/cloudevents+json")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call() -> PublishCall {
        PublishCall {
            pubsub: "pubsub".into(),
            topic: "orders".into(),
            source: "shop".into(),
            subject: Some("shop".into()),
            mapped: DaprMapping::default(),
            now: Timestamp::from_unix_ms(1_700_000_000_000),
        }
    }

    fn event(query: &str, content_type: Option<&str>, body: &'static str) -> Result<Event, Rejection> {
        call().event(&Metadata::from_query(query), content_type, &Bytes::from_static(body.as_bytes()))
    }

    fn extension<'e>(event: &'e Event, name: &str) -> Option<&'e str> {
        event.extensions.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }

    #[test]
    fn dapr_publish_wraps_body_in_a_cloudevent() {
        let order = event("", Some("application/json"), r#"{"id": 1}"#).unwrap();
        assert_eq!((order.ty.as_str(), order.source.as_str(), order.key()), (TYPE, "shop", "shop"));
        assert_eq!(order.data, r#"{"id": 1}"#, "byte by byte");
        assert_eq!((extension(&order, "topic"), extension(&order, "pubsubname")), (Some("orders"), Some("pubsub")));
        assert!(order.id_is_ours);
        let text = event("", None, "hello").unwrap();
        assert_eq!((text.datacontenttype.as_deref(), &text.data[..]), (Some("text/plain"), &b"hello"[..]));
    }

    #[test]
    fn dapr_metadata_sets_event_attributes_and_key() {
        let query =
            "metadata.cloudevent.id=7&metadata.cloudevent.type=paid&metadata.partitionKey=c-1&metadata.ttlInSeconds=60";
        let order = event(query, None, "x").unwrap();
        assert_eq!((order.id.as_str(), order.ty.as_str(), order.key(), order.id_is_ours), ("7", "paid", "c-1", false));
        assert_eq!(extension(&order, "expiration"), Some("2023-11-14T22:14:20Z"));
        assert_eq!(event("metadata.ttlInSeconds=x", None, "x").unwrap_err().kind, RejectionKind::BadRequest);
    }

    #[test]
    fn dapr_publish_wraps_a_cloudevent_only_in_raw_mode() {
        let body = r#"{"specversion":"1.0","id":"a","source":"urn:s","type":"t","topic":"mine","data":{"n":1}}"#;
        let sent = event("", Some("application/cloudevents+json; charset=utf-8"), body).unwrap();
        assert_eq!((sent.id.as_str(), sent.source.as_str(), sent.ty.as_str()), ("a", "urn:s", "t"));
        assert_eq!((&sent.data[..], extension(&sent, "topic")), (&br#"{"n":1}"#[..], Some("orders")));
        let raw = event("metadata.rawPayload=true", Some("application/cloudevents+json"), body).unwrap();
        assert_eq!((&raw.data[..], raw.ty.as_str()), (body.as_bytes(), TYPE));
        assert_eq!(event("metadata.rawPayload=true", None, "x").unwrap().datacontenttype, None);
    }

    #[test]
    fn dapr_publish_rejects_invalid_json_with_json_content_type() {
        assert_eq!(event("", Some("application/json"), "{").unwrap_err().kind, RejectionKind::MalformedBody);
        assert_eq!(
            event("", Some("application/cloudevents+json"), "{}").unwrap_err().kind,
            RejectionKind::InvalidEvent
        );
    }

    #[test]
    fn dapr_mapping_provides_default_type_and_key() {
        let mapped =
            DaprMapping { ty: Some("shop.order".into()), subject: Some("eu".into()), ..DaprMapping::default() };
        let call = PublishCall { mapped, ..call() };
        let of = |query: &str| call.event(&Metadata::from_query(query), None, &Bytes::from_static(b"x")).unwrap();
        assert_eq!((of("").ty.as_str(), of("").key()), ("shop.order", "eu"));
        assert_eq!(of("metadata.partitionKey=k&metadata.cloudevent.type=t").key(), "k");
        assert_eq!(of("metadata.cloudevent.type=t").ty, "t");
    }
}
