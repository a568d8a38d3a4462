//! Publishes waiting commands and device configurations as retained MQTT messages.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::SharedBroker;
use tidegate_commands::{Publisher, Retained};
use tidegate_common::sys::BoxError;
use tidegate_mqtt::broker::BrokerEffects;
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::packet::{Properties, QoS};

impl Publisher for SharedBroker {
    /// Publishes a retained command without saving it in the MQTT session journal. Commands have their own journal,
    /// from which they are published again at startup.
    fn publish(&self, retained: Retained) -> BoxFuture<'_, Result<(), BoxError>> {
        let message = self.message(retained);
        async move { SharedBroker::publish(self, message, false).await.map_err(BoxError::from) }.boxed()
    }

    fn retain(&self, retained: Retained) -> Result<(), BoxError> {
        let message = self.message(retained);
        let effects = self.with_broker(|broker, _| broker.retain_local(message));
        effects.journal_error.map_or(Ok(()), |e| Err(e.into()))
    }

    /// Removes a retained message without notifying subscribers, which could mistake an empty message for a command.
    fn clear(&self, topic: String) -> BoxFuture<'_, Result<(), BoxError>> {
        let topic: Arc<str> = topic.into();
        let effects = self.with_broker(|broker, _| {
            let mut reaction = BrokerEffects::default();
            broker.forget_retained(&topic, &mut reaction);
            reaction
        });
        std::future::ready(effects.journal_error.map_or(Ok(()), |e| Err(e.into()))).boxed()
    }
}

impl SharedBroker {
    fn message(&self, retained: Retained) -> AppMessage {
        let expires_at = retained.expires_in_ms.map(|ms| self.0.session_store.now().saturating_add(ms));
        let properties =
            Properties { content_type: retained.content_type, user: retained.user, ..Properties::default() };
        let message = AppMessage::new(retained.topic.into(), QoS::AtLeastOnce, true, retained.payload);
        AppMessage { properties: Some(Box::new(properties)), expires_at, ..message }
    }
}
