//! Publishes waiting commands and device configurations as retained MQTT messages.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::Hub;
use crate::downlink::commands::{Publisher, Retained};
use tidegate_mqtt::broker::Reaction;
use tidegate_mqtt::broker::record::Message;
use tidegate_mqtt::packet::{Properties, QoS};

impl Publisher for Hub {
    /// Publishes without persisting, because the command journal is authoritative and republishes everything at
    /// startup.
    fn publish(&self, retained: Retained) -> BoxFuture<'_, Result<(), String>> {
        let message = self.message(retained);
        async move { Hub::publish(self, message, false).await.map_err(|e| e.to_string()) }.boxed()
    }

    fn retain(&self, retained: Retained) -> Result<(), String> {
        let message = self.message(retained);
        let effects = self.own(|broker, _| broker.retain_own(message));
        effects.unkept.map_or(Ok(()), |e| Err(e.to_string()))
    }

    /// Removes a retained message without notifying subscribers, which could mistake an empty message for a command.
    fn clear(&self, topic: String) -> BoxFuture<'_, Result<(), String>> {
        let topic: Arc<str> = topic.into();
        let effects = self.own(|broker, _| {
            let mut reaction = Reaction::default();
            broker.forget_retained(&topic, &mut reaction);
            reaction
        });
        std::future::ready(effects.unkept.map_or(Ok(()), |e| Err(e.to_string()))).boxed()
    }
}

impl Hub {
    fn message(&self, retained: Retained) -> Message {
        let expires_at = retained.expires_in_ms.map(|ms| self.0.shelf.now().saturating_add(ms));
        let properties =
            Properties { content_type: retained.content_type, user: retained.user, ..Properties::default() };
        Message {
            topic: retained.topic.into(),
            qos: QoS::AtLeastOnce,
            retain: true,
            payload: retained.payload,
            properties: Some(Box::new(properties)),
            expires_at,
            publisher: None,
        }
    }
}
