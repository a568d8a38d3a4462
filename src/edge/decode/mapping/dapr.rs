//! Applies `[[mapping]]` rules to events that apps publish through the Dapr API. `[pure]`
//!
//! Such an event is mapped as if it had arrived on the topic `$dapr/<pubsub>/<topic>`. A filter must name that first
//! level, so `#` and `+/orders` match only device messages. MQTT clients cannot publish to these topics.

use super::{Mapper, Names, Sender};
use crate::dapr::envelope;
use tidegate_config::edge::Payload;

/// Prefix added to Dapr topic names, so that the `[[mapping]]` rules can match them like MQTT topics.
pub const PREFIX: &str = "$dapr/";

/// The lane and event attributes that a `[[mapping]]` rule sets for a Dapr event. A `None` field keeps its default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DaprMapping {
    /// The target lane. If `None`, the lane is chosen by the event's type.
    pub lane: Option<String>,
    pub ty: Option<String>,
    pub subject: Option<String>,
    /// Whether the body is parsed as a CloudEvent regardless of its content type.
    pub is_cloudevent: bool,
    pub content_type: Option<String>,
    /// The names that need the data.
    pub names: Option<Box<Names>>,
}

impl Mapper {
    /// Applies the `[[mapping]]` rules to a Dapr topic. Returns `None` if the matching rule forbids forwarding the
    /// topic to Pulsar.
    pub fn dapr(&self, pubsub: &str, topic: &str, sender: Sender<'_>) -> Option<DaprMapping> {
        let topic = format!("{PREFIX}{pubsub}/{topic}");
        let Some((rule, found)) = self.rules.iter().filter(|rule| rule.dapr).find_map(|rule| rule.find(&topic)) else {
            return Some(DaprMapping::default());
        };
        let target = rule.target.as_ref()?;
        let text = |text: &Option<Box<str>>| text.as_deref().map(str::to_owned);
        Some(DaprMapping {
            lane: text(&target.lane),
            ty: target.ty.as_ref().map(|t| t.fill(found, sender)),
            subject: target.subject.as_ref().map(|t| t.fill(found, sender)),
            is_cloudevent: target.payload == Payload::CloudEvents,
            content_type: text(&target.content_type),
            names: target.names(found, sender, envelope::TYPE),
        })
    }
}

/// Strips the `$dapr/<pubsub>/` prefix, which leaves the topic name that the app used.
pub(super) fn app_topic(topic: &str) -> &str {
    topic.strip_prefix(PREFIX).and_then(|rest| rest.split_once('/')).map_or(topic, |(_, rest_of_topic)| rest_of_topic)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mapping::Route;
    use tidegate_config::edge::{Mapping, UnmappedPolicy};

    const SENDER: Sender<'_> = Sender { device: "shop", client: "shop", user_hash: "" };

    fn mapper(mappings: &[Mapping]) -> Mapper {
        Mapper::new(mappings, &[], UnmappedPolicy::Upstream)
    }

    #[test]
    fn dapr_publish_without_matching_mapping_uses_defaults() {
        let local = Mapping { topic: "#".into(), upstream: false, ..Mapping::default() };
        for mapper in [mapper(&[]), mapper(&[local])] {
            assert_eq!(mapper.dapr("pubsub", "orders", SENDER), Some(DaprMapping::default()));
        }
    }

    #[test]
    fn mapping_for_dapr_topic_sets_event_lane_or_keeps_message_local() {
        let orders = Mapping {
            topic: "$dapr/+/orders/{region}".into(),
            lane: Some("orders".into()),
            r#type: Some("shop.{topic}".into()),
            subject: Some("{region}-{client}".into()),
            ..Mapping::default()
        };
        let secret = Mapping { topic: "$dapr/pubsub/secret/#".into(), upstream: false, ..Mapping::default() };
        let mapper = mapper(&[orders, secret]);
        let mapped = mapper.dapr("any", "orders/eu", SENDER).unwrap();
        assert_eq!(mapped.lane.as_deref(), Some("orders"));
        assert_eq!(mapped.ty.as_deref(), Some("shop.orders.eu"));
        assert_eq!(mapped.subject.as_deref(), Some("eu-shop"));
        assert_eq!(mapper.dapr("pubsub", "secret/plans", SENDER), None);
        assert_eq!(mapper.dapr("other", "secret/plans", SENDER), Some(DaprMapping::default()));
        assert_eq!(mapper.route("$dapr/any/orders/eu", SENDER), Route::Local, "a client cannot pretend");
    }
}
