//! Publishes events received over HTTP to local MQTT subscribers, on `mqtt.http_topic`, once they are on disk.

use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::shared_broker::SharedBroker;
use tidegate_commands::{TopicOwner, Topics};
use tidegate_common::event::Event;
use tidegate_common::event::topic::is_reserved;
use tidegate_config::EdgeConfig;
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::broker::{Client, Counts, Source};
use tidegate_mqtt::packet::{Properties, QoS};

/// Maximum time that a publisher waits for the MQTT session journal to accept writes. Long enough for a journal
/// compaction on a good SD card.
const CAPACITY_WAIT_MAX: Duration = Duration::from_secs(2);

/// Handle through which the HTTP server and bridges publish to the MQTT broker and read its status. Cheap to clone.
#[derive(Clone)]
pub struct LocalPublisher {
    broker: SharedBroker,
    topic: Option<String>,
    commands: Topics,
}

impl LocalPublisher {
    /// Creates a publisher for the topic template `mqtt.http_topic`, in which `{device}` and `{type}` are substituted.
    pub fn new(broker: SharedBroker, config: &EdgeConfig) -> Self {
        Self { broker, topic: config.mqtt.http_topic.clone(), commands: Topics::new(config) }
    }

    /// Returns the broker's statistics for the status page.
    pub fn counts(&self) -> Counts {
        self.broker.counts()
    }

    /// Returns up to `max` clients that have a session, for the status page.
    pub fn clients(&self, max: usize) -> Vec<Client> {
        self.broker.clients(max)
    }

    /// Returns the retained message of `topic`.
    pub fn retained(&self, topic: &str) -> Option<Arc<AppMessage>> {
        self.broker.retained(topic)
    }

    /// Returns the reason why the session journal is currently failing, if it is.
    pub fn journal_failure(&self) -> Option<Arc<str>> {
        self.broker.journal().failure()
    }

    /// Builds the MQTT messages for `events`, to be published once the events are on disk. Empty if `mqtt.http_topic`
    /// is not set.
    pub fn messages(&self, events: &[Event]) -> Vec<AppMessage> {
        let Some(topic) = &self.topic else { return Vec::new() };
        events.iter().map(|event| message(topic, event)).collect()
    }

    /// Waits up to [`CAPACITY_WAIT_MAX`] for the session journal to accept messages for offline subscribers.
    ///
    /// Call this before publishing if a delay is acceptable, as it is for HTTP requests and bridges.
    pub async fn wait_for_capacity(&self) {
        if !self.broker.journal().has_capacity() {
            let _ = tokio::time::timeout(CAPACITY_WAIT_MAX, self.broker.journal().wait_for_capacity()).await;
        }
    }

    /// Publishes `messages` to local subscribers without waiting.
    ///
    /// While the journal is backlogged, messages are downgraded to QoS 0 and offline subscribers miss them. Queueing
    /// them would need more journal writes, and the HTTP sender has already waited.
    ///
    /// Messages on command topics are skipped. Devices obey those topics, but any sender can choose an event's type,
    /// and clients of another broker are not authenticated here.
    pub fn publish(&self, messages: Vec<AppMessage>) {
        self.publish_from(Source::Gateway, messages);
    }

    /// Publishes messages that arrived over a bridge. Clients that are themselves bridges do not receive them, which
    /// prevents loops. Messages on reserved topics are skipped.
    pub fn publish_bridged(&self, messages: Vec<AppMessage>) {
        self.publish_from(Source::Bridge, messages);
    }

    fn publish_from(&self, source: Source, messages: Vec<AppMessage>) {
        for mut message in messages {
            if self.commands.owner(&message.topic) != TopicOwner::Anybody {
                tracing::debug!(
                    topic = %message.topic,
                    "did not publish a message locally because its topic is reserved for commands"
                );
                continue;
            }
            if source == Source::Bridge && is_reserved(&message.topic) {
                continue;
            }
            if !self.broker.journal().has_capacity() {
                message.qos = QoS::AtMostOnce;
            }
            self.broker.publish_nowait(source, message);
        }
    }
}

/// Encodes an event in the binary mode of the CloudEvents MQTT binding: attributes become user properties, and the data
/// becomes the payload.
fn message(topic: &str, event: &Event) -> AppMessage {
    let attribute = |name: &str, value: &str| (name.to_owned(), value.to_owned());
    let mut user = vec![
        attribute("specversion", "1.0"),
        attribute("id", &event.id),
        attribute("source", &event.source),
        attribute("type", &event.ty),
        attribute("time", &event.time.to_string()),
    ];
    user.extend(event.subject.as_deref().map(|subject| attribute("subject", subject)));
    user.extend(event.dataschema.as_deref().map(|schema| attribute("dataschema", schema)));
    user.extend(event.extensions.iter().cloned());
    let properties = Properties { content_type: event.datacontenttype.clone(), user, ..Properties::default() };
    let message = AppMessage::new(fill(topic, event).into(), QoS::AtLeastOnce, false, Bytes::clone(&event.data));
    AppMessage { properties: Some(Box::new(properties)), ..message }
}

/// Substitutes `{device}` and `{type}` in a topic template. Replaces `/`, `+` and `#` in the values with `_`, so that
/// each stays a single level.
fn fill(template: &str, event: &Event) -> String {
    let mut out = String::with_capacity(template.len() + 64);
    let mut rest = template;
    while let Some(at) = rest.find('{') {
        out.push_str(&rest[..at]);
        rest = &rest[at..];
        let (value, name) = if rest.starts_with("{device}") {
            (event.key(), "{device}")
        } else if rest.starts_with("{type}") {
            (event.ty.as_str(), "{type}")
        } else {
            ("{", "{")
        };
        for c in value.chars() {
            let _ = out.write_char(if matches!(c, '/' | '+' | '#') { '_' } else { c });
        }
        rest = &rest[name.len()..];
    }
    out += rest;
    if out.starts_with('$') && !template.starts_with('$') {
        // A device name must not create a reserved topic, or one that `#` does not match (§4.7.2).
        out.replace_range(..1, "_");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::event::testing::sample;

    #[test]
    fn event_values_cannot_add_levels_or_wildcards_to_topic_template() {
        let event = Event { ty: "a/b".into(), subject: Some("+#".into()), ..sample("1") };
        assert_eq!(fill("http/{device}/{type}/x{", &event), "http/__/a_b/x{");
        assert_eq!(fill("fixed", &event), "fixed");
        let event = Event { subject: Some("$SYS".into()), ..event };
        assert_eq!(fill("{device}/x", &event), "_SYS/x");
        assert_eq!(fill("a/{device}", &event), "a/$SYS");
    }
}
