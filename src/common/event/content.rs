//! Defines which parts of an event are compared to detect a duplicate. `[pure]`
//!
//! A sender that gets no response retries with the same ID. But a device that restarts its ID counter at 1 after a
//! reboot reuses an ID for a different event, which must not be lost. An event is therefore a duplicate only if its
//! content matches too.
//!
//! The content is what the sender sent, minus the attributes that the gateway adds or that change between attempts
//! ([`VARIABLE`]). It includes `time` if the sender set it, because that is when the event occurred. The CloudEvents
//! SDKs for JavaScript and Python set `time` when the event is created; the Go SDK fills in a missing time on every
//! `Send`.

use super::time::{CLOCK, ORIGINAL_TIME, RECEIVED_TIME, WINDOW};
use super::trace::{TRACEPARENT, TRACESTATE};
use super::{Event, EventRef, Timestamp};

/// Name of the CloudEvents extension that records which ML model scored the event, as `name@version`.
pub const MODEL: &str = "tgmodel";
/// Extension attribute that holds the active model's score.
pub const SCORE: &str = "tgscore";
/// Name of the CloudEvents extension that records which shadow (trial) model scored the event, as `name@version`.
pub const SHADOW_MODEL: &str = "tgshadowmodel";
/// Extension attribute that holds the shadow model's score.
pub const SHADOW_SCORE: &str = "tgshadowscore";

/// Extension attribute that holds the expiry time of an event published with a TTL. Its value differs each time the
/// client retries the publish.
pub const EXPIRATION: &str = "expiration";

/// Extension attribute that holds the Response Topic of an MQTT 5.0 message.
pub const RESPONSE_TOPIC: &str = "mqttresponsetopic";
/// Extension attribute that holds the Correlation Data of an MQTT 5.0 message, if the data is text.
pub const CORRELATION_DATA: &str = "mqttcorrelationdata";
/// Extension attribute that holds the Correlation Data of an MQTT 5.0 message in base64, if the data is not text.
pub const CORRELATION_BASE64: &str = "mqttcorrelationbase64";
/// Extension attribute that counts the properties of an MQTT 5.0 message that did not fit into its event.
pub const OMITTED: &str = "mqttomitted";

/// Extension attribute that is `true` for a retained MQTT message that a broker replayed. Its age is unknown.
pub const RETAINED: &str = "retained";

/// Extension attribute that holds the name that a mapping gives to the event's series.
pub const SERIES: &str = "tgseries";

/// Attributes that duplicate detection ignores because they can differ between retries of the same event.
///
/// For example, a client may start a new trace span for each retry.
const VARIABLE: [&str; 16] = [
    WINDOW,
    CLOCK,
    ORIGINAL_TIME,
    RECEIVED_TIME,
    RETAINED,
    TRACEPARENT,
    TRACESTATE,
    EXPIRATION,
    MODEL,
    SCORE,
    SHADOW_MODEL,
    SHADOW_SCORE,
    RESPONSE_TOPIC,
    CORRELATION_DATA,
    CORRELATION_BASE64,
    OMITTED,
];

/// The identity (key, source and ID) and content of an event, as compared by duplicate detection.
#[derive(Clone, Debug)]
pub struct Content<'a> {
    /// The event's key, source, ID, type, content type and schema. An empty string marks an absent attribute, since
    /// valid attributes are never empty.
    texts: [&'a str; 6],
    time: Option<Timestamp>,
    /// Extension attributes, sorted by name because some SDKs serialize them in a different order each time.
    extensions: Vec<(&'a str, &'a str)>,
    data: &'a [u8],
}

impl<'a> Content<'a> {
    pub fn of(event: &'a Event) -> Self {
        let Event { id, source, ty, datacontenttype, dataschema, .. } = event;
        let texts: [&str; 6] = [
            event.key(),
            source,
            id,
            ty,
            datacontenttype.as_deref().unwrap_or_default(),
            dataschema.as_deref().unwrap_or_default(),
        ];
        let extensions = event.extensions.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        Self::new(texts, (!event.time_is_ours).then_some(event.time), extensions, &event.data)
    }

    /// Returns the content of a stored event for duplicate detection, once with `time` and once without.
    ///
    /// Both are needed because a time that the gateway has set is in an event's export, but not in the sender's retry.
    pub fn of_stored(event: &EventRef<'a>) -> [Self; 2] {
        let content_type = event.datacontenttype.unwrap_or_default();
        let schema = event.dataschema.unwrap_or_default();
        let texts = [event.key(), event.source, event.id, event.ty, content_type, schema];
        let content = Self::new(texts, Some(event.time), event.extensions(), event.data);
        [content.clone(), Self { time: None, ..content }]
    }

    fn new(
        texts: [&'a str; 6],
        time: Option<Timestamp>,
        extensions: impl Iterator<Item = (&'a str, &'a str)>,
        data: &'a [u8],
    ) -> Self {
        let mut extensions: Vec<_> = extensions.filter(|(name, _)| !VARIABLE.contains(name)).collect();
        extensions.sort_unstable();
        Self { texts, time, extensions, data }
    }

    /// Returns the key, source and ID, which together identify the event.
    pub fn name(&self) -> &[&'a str] {
        &self.texts[..3]
    }

    /// Feeds the identity and content to a hash function. Each field is length-prefixed, so that ("ab", "c") and ("a",
    /// "bc") hash differently.
    pub fn feed(&self, mut update: impl FnMut(&[u8])) {
        let mut part = |bytes: &[u8]| {
            update(&(bytes.len() as u64).to_le_bytes());
            update(bytes);
        };
        self.texts.iter().for_each(|text| part(text.as_bytes()));
        let time = self.time.map(|time| time.unix_ns().to_le_bytes());
        part(time.as_ref().map(|bytes| bytes.as_slice()).unwrap_or_default());
        part(self.data);
        for (name, value) in &self.extensions {
            part(name.as_bytes());
            part(value.as_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::record;
    use super::*;
    use crate::event::testing::sample;

    fn fed(content: &Content<'_>) -> Vec<u8> {
        let mut bytes = Vec::new();
        content.feed(|part| bytes.extend_from_slice(part));
        bytes
    }

    fn with(name: &str, value: &str) -> Event {
        let mut event = sample("1");
        event.extensions.push((name.to_owned(), value.to_owned()));
        event
    }

    #[test]
    fn deduplication_fingerprint_changes_with_every_attribute_set_by_sender() {
        let text = || Some("x".to_owned());
        let later = Timestamp::from_unix_ms(sample("1").time.unix_ms() + 1);
        let events = [
            sample("1"),
            sample("2"),
            Event { source: "x".into(), ..sample("1") },
            Event { subject: text(), ..sample("1") },
            Event { ty: "x".into(), ..sample("1") },
            Event { datacontenttype: text(), ..sample("1") },
            Event { dataschema: text(), ..sample("1") },
            Event { time: later, ..sample("1") },
            Event { time_is_ours: true, ..sample("1") },
            Event { data: "x".into(), ..sample("1") },
            with("unit", "C"),
            with("unit", "F"),
        ];
        for (i, event) in events.iter().enumerate() {
            let same = events.iter().filter(|other| fed(&Content::of(other)) == fed(&Content::of(event)));
            assert_eq!(same.count(), 1, "event {i}");
        }
    }

    #[test]
    fn deduplication_fingerprint_ignores_attributes_that_vary_between_retries() {
        let first = sample("1");
        for name in VARIABLE {
            assert_eq!(fed(&Content::of(&with(name, "x"))), fed(&Content::of(&first)), "{name}");
        }
        let received = |ms| Event { time: Timestamp::from_unix_ms(ms), time_is_ours: true, ..sample("1") };
        assert_eq!(fed(&Content::of(&received(1))), fed(&Content::of(&received(2))));
        let mut event = with("unit", "C");
        event.extensions.reverse();
        assert_eq!(fed(&Content::of(&event)), fed(&Content::of(&with("unit", "C"))), "another order");
    }

    #[test]
    fn deduplication_fingerprint_of_stored_event_equals_that_of_its_retry() {
        let mut bytes = Vec::new();
        record::encode(&sample("1"), &mut bytes);
        let stored = Content::of_stored(&record::decode(&bytes).unwrap().0);
        let repeated = [false, true].map(|time_is_ours| Event { time_is_ours, ..sample("1") });
        assert_eq!(stored.each_ref().map(fed), repeated.each_ref().map(|event| fed(&Content::of(event))));
    }
}
