//! Stores retained messages and enforces their limits (MQTT 5.0 §3.3.1.3). `[pure]`

use std::collections::HashMap;
use std::sync::Arc;

use super::record::{AppMessage, BrokerRecord, MessageId, Millis, device_of};
use super::sessions::Sessions;
use super::table::Slot;
use super::{BrokerEffects, KEPT_TOPIC_BYTES_MAX, Timer, outgoing};
use crate::topic::retained::Retained;
use tidegate_common::sys::fair_share::FairShare;

/// Keeps one credential from using more than three quarters of the available retained message capacity, by count or by
/// bytes.
///
/// Beyond its share, an identity can only replace its messages.
const SHARE: FairShare = FairShare(3);

/// Divisor that reserves one eighth of the retained message memory for clients within their quota.
///
/// A client over its quota cannot use the reserve to replace a message with a larger one.
const RESERVE: usize = 8;

/// Memory overhead of a retained message's index entry in bytes, excluding the message and its topic.
const INDEX_ENTRY_BYTES: usize = 96;

/// Returns the memory used by a retained message. Its topic counts twice, because the index holds a copy.
pub(super) fn bytes(message: &AppMessage) -> usize {
    INDEX_ENTRY_BYTES + message.topic.len() + outgoing::bytes(message)
}

/// The current retained message of a topic.
#[derive(Debug)]
pub(super) struct RetainedMessage {
    pub message: Arc<AppMessage>,
    /// Whether the message is also on disk. The gateway's own status messages are not.
    pub durable: bool,
    /// The value of the broker's message counter when this message was retained, used to tell whether it predates a
    /// subscription.
    pub since: MessageId,
    /// The name of the identity whose retained message quota this message counts against. `None` for the gateway and
    /// anonymous clients.
    pub owner: Option<Arc<str>>,
}

/// The number and total size of one identity's retained messages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RetainedUsage {
    messages: usize,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct RetainedStore {
    pub messages: Retained<RetainedMessage>,
    /// The number and size of the messages that each credential has published, for its limits.
    usage_by_owner: HashMap<Arc<str>, RetainedUsage>,
}

impl RetainedStore {
    pub(super) fn new() -> Self {
        Self { messages: Retained::new(), usage_by_owner: HashMap::new() }
    }

    /// Returns `true` if the limits allow retaining the message. `from` is the publisher's session.
    pub(super) fn may_retain(
        &self,
        sessions: &Sessions,
        from: Option<Slot>,
        topic: &str,
        message_bytes: usize,
        payload_empty: bool,
    ) -> bool {
        if payload_empty {
            return true;
        }
        if topic.len() > KEPT_TOPIC_BYTES_MAX {
            return false;
        }
        let old = self.messages.get(topic).map(|(_, bytes)| bytes);
        if old.is_some_and(|old| message_bytes <= old) {
            return true;
        }
        let usage = sessions.owner(from).and_then(|owner| self.usage_by_owner.get(&owner)).copied().unwrap_or_default();
        let messages_left = sessions.limits.max_retained.saturating_sub(self.messages.len());
        let bytes_left = sessions.limits.max_retained_bytes.saturating_sub(self.messages.bytes());
        let has_share = SHARE.allows(usage.bytes as u64 + 1, bytes_left as u64);
        match old {
            None => {
                let may_have_more = SHARE.allows(usage.messages as u64 + 1, messages_left as u64);
                has_share && may_have_more && message_bytes <= bytes_left
            }
            // Replacements get more leeway: a rejection would leave a stale value that subscribers take for the newest.
            Some(old) => {
                let reserve = if has_share { 0 } else { sessions.limits.max_retained_bytes / RESERVE };
                message_bytes - old + reserve <= bytes_left
            }
        }
    }

    /// Retains a message, or deletes the retained one if the payload is empty [MQTT-3.3.1-5], [MQTT-3.3.1-6]. Returns
    /// `false` if a limit is reached.
    pub(super) fn retain(
        &mut self,
        sessions: &mut Sessions,
        from: Option<Slot>,
        message: &Arc<AppMessage>,
        durable: bool,
        effects: &mut BrokerEffects,
    ) -> bool {
        let bytes = bytes(message);
        if message.payload.is_empty() {
            self.forget_retained(sessions, &message.topic, effects);
            return true;
        }
        if durable && !self.may_retain(sessions, from, &message.topic, bytes, false) {
            sessions.counts.dropped.not_retained += 1;
            return false;
        }
        let was_durable = self.put_retained(sessions, sessions.owner(from), message.clone(), durable);
        if durable || was_durable {
            let message_if_durable = durable.then(|| message.clone());
            effects.records.push(BrokerRecord::Retained { topic: message.topic.clone(), message: message_if_durable });
        }
        true
    }

    /// Inserts a retained message that was read from the journal.
    pub(super) fn restore_retained(&mut self, sessions: &mut Sessions, message: Arc<AppMessage>) {
        let owner = match &message.publisher {
            Some(publisher) => Some(publisher.clone()).filter(|publisher| !publisher.is_empty()),
            None => device_of(&message.topic).map(Arc::from),
        };
        self.put_retained(sessions, owner, message, true);
    }

    /// Inserts a retained message, and returns `true` if it replaced one that was on disk.
    fn put_retained(
        &mut self,
        sessions: &mut Sessions,
        owner: Option<Arc<str>>,
        message: Arc<AppMessage>,
        durable: bool,
    ) -> bool {
        let bytes = bytes(&message);
        if let Some(at) = message.expires_at {
            sessions.timers.insert((at, Timer::Retained(message.topic.clone())));
        }
        let topic = message.topic.clone();
        let expires_at = message.expires_at;
        let since = sessions.new_message_id();
        if let Some(owner) = &owner {
            let usage = self.usage_by_owner.entry(owner.clone()).or_default();
            *usage = RetainedUsage { messages: usage.messages + 1, bytes: usage.bytes + bytes };
        }
        let Some(old) = self.messages.set(&topic, RetainedMessage { message, durable, since, owner }, bytes) else {
            return false;
        };
        self.release_retained_usage(&old);
        if let Some(at) = old.message.expires_at
            && Some(at) != expires_at
        {
            sessions.timers.remove(&(at, Timer::Retained(topic)));
        }
        old.durable
    }

    pub(super) fn forget_retained(&mut self, sessions: &mut Sessions, topic: &Arc<str>, effects: &mut BrokerEffects) {
        let Some(old) = self.messages.remove(topic) else { return };
        self.release_retained_usage(&old);
        if let Some(at) = old.message.expires_at {
            sessions.timers.remove(&(at, Timer::Retained(topic.clone())));
        }
        if old.durable {
            effects.records.push(BrokerRecord::Retained { topic: topic.clone(), message: None });
        }
    }

    /// Deletes the retained message of a topic if it belongs to `owner`.
    pub(super) fn forget_retained_of(
        &mut self,
        sessions: &mut Sessions,
        owner: &str,
        topic: &Arc<str>,
        effects: &mut BrokerEffects,
    ) {
        if self.messages.get(topic).is_some_and(|(retained, _)| retained.owner.as_deref() == Some(owner)) {
            self.forget_retained(sessions, topic, effects);
        }
    }

    fn release_retained_usage(&mut self, old: &RetainedMessage) {
        let Some(owner) = &old.owner else { return };
        let Some(usage) = self.usage_by_owner.get_mut(owner) else { return };
        *usage = RetainedUsage { messages: usage.messages - 1, bytes: usage.bytes - bytes(&old.message) };
        if usage.messages == 0 {
            self.usage_by_owner.remove(owner);
        }
    }

    pub(super) fn expire_retained(
        &mut self,
        sessions: &mut Sessions,
        now: Millis,
        topic: &Arc<str>,
        effects: &mut BrokerEffects,
    ) {
        let expired = |retained: &RetainedMessage| retained.message.expires_at.is_some_and(|at| at <= now);
        if self.messages.get(topic).is_some_and(|(retained, _)| expired(retained)) {
            self.forget_retained(sessions, topic, effects);
            sessions.counts.dropped.expired += 1;
        }
    }
}
