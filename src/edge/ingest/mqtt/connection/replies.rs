//! Applies the broker's replies to a connection, and reports append outcomes back to the broker.

use super::Connection;
use super::appends::AppendOutcome;
use super::command_results::CommandResultStored;
use super::holding::{RefusalBatch, RefusalsSaved};
use crate::mqtt::MqttServerState;
use crate::mqtt::event_forwarder::{ForwardError as Refusal, ForwardErrorKind};
use crate::mqtt::metrics::MessageOutcome;
use crate::mqtt::refused::{Disposal, HeldMessage};
use crate::mqtt::shared_broker::ConnectionEffects;
use crate::traffic::Outcome;
use tidegate_common::sys::event_ids;
use tidegate_identity::{Authenticator, DeniedAction, Identity};
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::broker::{Authority as _, DeniedOperation, EventId, RefusedPublish, StoreFailure};
use tidegate_mqtt::packet::{Packet, PacketId, QoS, ReasonCode, Version};

/// Estimated memory per unacknowledged message, in bytes: the broker's state plus a possible reason string.
const UNANSWERED_BYTES: usize = 128;

/// Maximum number of topic characters in the log and the audit log. Topics can be up to 64 KiB long.
const TOPIC_CHARS_MAX: usize = 128;

/// Writes the actions that the broker denied to the audit log.
pub(super) fn audit_denied(authenticator: &Authenticator, identity: &Identity, denied: &[DeniedOperation]) {
    for denied in denied {
        let what = match denied {
            DeniedOperation::Publish(topic) => DeniedAction::Publish(topic),
            DeniedOperation::Will(topic) => DeniedAction::Will(topic),
            DeniedOperation::Subscribe(filter) => DeniedAction::Subscribe(filter),
            DeniedOperation::Limited(filter) => DeniedAction::SubscribeLimit(filter),
        };
        authenticator.record_denied_action(identity, &what);
    }
}

/// Writes to the audit log that a client's packet caused its connection to be closed or refused. Most clients reconnect
/// and repeat the mistake.
pub(super) fn audit_closed(authenticator: &Authenticator, identity: &Identity, client: &str, why: &str) {
    authenticator.record_denied_action(identity, &DeniedAction::Connection(&format!("client {client:?}: {why}")));
}

/// Counts the messages of a finished append, and reports a limit that has rejected them.
pub(super) fn count_outcome(shared: &MqttServerState, client: &Identity, append: &AppendOutcome) {
    let outcome = match &append.result {
        Ok(()) => MessageOutcome::Forwarded,
        Err(refused) => {
            refused.report(client, append.counts.iter().sum());
            MessageOutcome::Rejected(refused.kind)
        }
    };
    for (qos, n) in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce].into_iter().zip(append.counts) {
        if n > 0 {
            shared.counters.count_outcome(qos, outcome, n);
        }
    }
}

impl Connection {
    /// Carries out the actions that the broker requested for this connection. Replies are queued, and sent once the
    /// related session state is on disk.
    pub(super) fn apply_effects(&mut self, effects: ConnectionEffects) {
        let ConnectionEffects {
            after,
            mut replies,
            denied,
            refused,
            received_configs,
            reason_strings,
            needed_bytes: _,
            poll_later: _,
            close,
            wake,
            unanswered,
            journal_error,
        } = effects;
        let bytes = unanswered * UNANSWERED_BYTES;
        self.is_out_of_memory =
            bytes != self.unacked_reservation.size() && self.unacked_reservation.resize(bytes).is_err();
        self.reason_strings.extend(reason_strings.into_iter().map(|(id, words)| (id, words.to_owned())));
        self.may_have_output |= wake;
        audit_denied(&self.shared.authenticator, &self.identity, &denied);
        refused.iter().for_each(|message| self.count_refused_topic(message));
        received_configs.iter().for_each(|message| self.note_fetch(message));
        if let Some(e) = journal_error {
            // Close without replying, so that the client retries the request.
            return self.end(ReasonCode::IMPLEMENTATION_SPECIFIC, &e.to_string());
        }
        self.required_position = self.required_position.max(after);
        if !replies.is_empty() {
            if self.required_position.is_some_and(|position| position <= self.handle.journal().durable_now()) {
                self.required_position = None;
            }
            // Only the acknowledgments of published messages wait for `outbox.commit_wait`.
            let may_wait = |reply: &Packet| matches!(reply, Packet::Puback(_) | Packet::Pubrec(_) | Packet::Pubcomp(_));
            if let Some(position) = self.required_position
                && self.handle.journal().delays_commits()
                && (self.closing.is_some() || !replies.iter().all(may_wait))
            {
                self.handle.journal().request_sync(position);
            }
            self.add_reason_strings(&mut replies);
            if let Some(Packet::Connack(connack)) = replies.first_mut() {
                // In MQTT 3.1, the byte with this flag is reserved (§3.2).
                connack.session_present &= !self.decoder.is_v31();
            }
            if let Err(reason) = self.output.push_ordered(&mut replies, self.required_position) {
                tracing::error!(%reason, "cannot encode a reply to an MQTT client");
                self.end(ReasonCode::IMPLEMENTATION_SPECIFIC, "the server cannot encode a reply");
            }
        }
        if let Some((reason, why)) = close {
            audit_closed(&self.shared.authenticator, &self.identity, self.origin.client(), why);
            self.end(reason, why);
        }
    }

    /// Counts a configuration as fetched if this client is its device. A dashboard that subscribes to `#` is not.
    fn note_fetch(&self, message: &AppMessage) {
        let commands = &self.shared.commands;
        let Some(device) = commands.config_topic(&message.topic) else { return };
        if self.identity.stands_for(device) || self.identity.is_anonymous() && self.handle.subscribes_by_name(device) {
            commands.note_fetch(device, &message.payload);
        }
    }

    /// Adds reason strings to negative acknowledgments, if the client accepts them.
    fn add_reason_strings(&mut self, replies: &mut [Packet]) {
        if self.reason_strings.is_empty() {
            return;
        }
        for reply in replies {
            if let Packet::Puback(ack) | Packet::Pubrec(ack) = reply
                && let Some(at) = self.reason_strings.iter().position(|(id, _)| *id == ack.packet_id)
            {
                let (_, text) = self.reason_strings.swap_remove(at);
                if self.sends_reason_strings && ack.reason.is_error() {
                    ack.reason_string.get_or_insert(text);
                }
            }
        }
        if self.reason_strings.is_empty() {
            self.reason_strings = Vec::new();
        }
    }

    /// Acknowledges or rejects a batch of MQTT messages after the attempt to write them to the outbox has finished.
    pub(super) fn handle_append_outcome(&mut self, append: AppendOutcome) {
        count_outcome(&self.shared, &self.identity, &append);
        let AppendOutcome { ids, received_at, result, .. } = append;
        if ids.is_empty() {
            return;
        }
        match &result {
            Err(refused) if refused.kind == ForwardErrorKind::Closed => {
                return self.end(ReasonCode::SERVER_SHUTTING_DOWN, "the gateway is shutting down");
            }
            Err(refused) => {
                self.reason_strings.extend(ids.iter().map(|id| (*id, refused.text.clone())));
                if self.decoder.version() == Some(Version::V311) {
                    // MQTT 3.1.1 has no negative acknowledgment. The broker disconnects the client after the earlier
                    // replies, and the client resends the message. Stop reading now, or later messages would be stored
                    // ahead of it.
                    self.end(refused.reason, &refused.text);
                }
            }
            Ok(()) => {
                let seconds = received_at.elapsed().as_secs_f64();
                ids.iter().for_each(|_| self.shared.counters.ack_seconds(seconds));
            }
        }
        let result = result.map_err(|refused| refused.to_store_failure());
        let results: Vec<_> = ids.into_iter().map(|id| (id, result)).collect();
        self.stored(&results);
    }

    /// Acknowledges or rejects a command result after the attempt to store it has finished.
    pub(super) fn handle_command_result(&mut self, stored: CommandResultStored) {
        let CommandResultStored { topic, qos, id, result } = stored;
        match &result {
            Ok(()) => self.shared.counters.count_outcome(qos, MessageOutcome::Forwarded, 1),
            Err(refused) => self.count_rejected(&topic, qos, id, refused),
        }
        let Some(id) = id else { return };
        if let Err(refused) = &result {
            if self.is_untold(refused) {
                let mut refusals = RefusalBatch::default();
                refusals.add_dropped(Some(id), refused.kind);
                return self.save_refusals(refusals);
            }
            self.reason_strings.push((id, refused.text.clone()));
        }
        self.stored(&[(id, result.map_err(|refused| refused.to_store_failure()))]);
    }

    /// Reports storage results to the broker, and queues the resulting acknowledgments.
    pub(super) fn stored(&mut self, results: &[(PacketId, Result<(), StoreFailure>)]) {
        let ((), effects) = self.handle.with_guard(|guard| guard.stored(results));
        let closes = effects.close.is_some();
        self.apply_effects(effects);
        if closes {
            self.delay_close();
        }
    }

    /// Counts a message that was not stored. A permanent failure is also written to the log and the audit log.
    ///
    /// Without that, the loss would go unnoticed. MQTT 3.1.1 clients get a normal acknowledgment, and few programs
    /// check MQTT 5.0 reason codes.
    pub(super) fn count_rejected(&self, topic: &str, qos: QoS, id: Option<PacketId>, refused: &Refusal) {
        refused.report(&self.identity, 1);
        let is_permanent = refused.to_store_failure().is_permanent;
        if is_permanent {
            let line = "dropped a message that can never be stored (for example, because it is too large)";
            self.log_rejected(topic, refused, line);
        }
        self.count_unstored(qos, refused.kind, is_permanent && id.is_some());
    }

    /// Writes `line` to the log, and the rejection to the audit log.
    fn log_rejected(&self, topic: &str, refused: &Refusal, line: &str) {
        let client = self.origin.client();
        let why = &refused.text;
        let topic: String = topic.chars().take(TOPIC_CHARS_MAX).collect();
        self.shared.authenticator.record_denied_action(
            &self.identity,
            &DeniedAction::Event(&format!("client {client:?}, topic {topic:?}: {why}")),
        );
        if self.shared.dropped.should_log(&format!("{client} {topic}")) {
            tracing::warn!(client, topic, why, "{line}");
        }
    }

    /// Counts and logs a message that the broker refused because of its topic.
    fn count_refused_topic(&self, message: &RefusedPublish) {
        let client = self.origin.client();
        let why = message.why;
        // The topic is not part of the key, because some clients put a request ID into every topic.
        if self.shared.refused_topics.should_log(&format!("{client} {why}")) {
            let topic: String = message.topic.chars().take(TOPIC_CHARS_MAX).collect();
            tracing::warn!(
                client,
                topic,
                why,
                "refused an MQTT message because publishing to its topic is not allowed"
            );
        }
        let rules = self.shared.forwarder.rules();
        if rules.tap().wants(&message.topic) {
            rules.tap().record(self.origin.to_sampled(), &message.topic, &message.payload, Outcome::Refused(why));
        }
        // In MQTT 3.1.1, the message counts once it is held or dropped.
        if self.decoder.version() != Some(Version::V311) {
            self.count_unstored(message.qos, ForwardErrorKind::Topic, false);
        }
    }

    /// Updates the metrics for a message that was not stored in the outbox.
    ///
    /// It counts as lost if it was acknowledged over MQTT 3.1.1, which cannot report failure. Otherwise it counts as
    /// rejected.
    fn count_unstored(&self, qos: QoS, kind: ForwardErrorKind, is_answered: bool) {
        let is_lost = is_answered && self.decoder.version() == Some(Version::V311);
        let outcome = if is_lost { MessageOutcome::Lost(kind) } else { MessageOutcome::Rejected(kind) };
        self.shared.counters.count_outcome(qos, outcome, 1);
    }

    /// Adds a message that the broker has refused with `reason`.
    pub(super) fn add_refused(
        &self,
        batch: &mut RefusalBatch,
        message: &AppMessage,
        id: Option<PacketId>,
        name: Option<EventId>,
        reason: ReasonCode,
    ) {
        // Commands and their results only make sense at once.
        let is_about_command = self.shared.authenticator.is_operator_topic(&message.topic)
            || self.shared.commands.result_topic(&message.topic).is_some();
        if reason == ReasonCode::QUOTA_EXCEEDED {
            // The message was oversized, and has been counted in the metrics as such.
            batch.add_dropped(id, ForwardErrorKind::TooLarge);
        } else if reason == ReasonCode::NOT_AUTHORIZED && !is_about_command {
            self.add_held(batch, message, id, name, ForwardErrorKind::Topic);
        } else {
            self.count_unstored(message.qos, ForwardErrorKind::Topic, id.is_some());
            batch.add_dropped(id, ForwardErrorKind::Topic);
        }
    }

    /// Returns whether `error` refuses a message for good, and the client's protocol cannot say so.
    pub(super) fn is_untold(&self, error: &Refusal) -> bool {
        error.to_store_failure().is_permanent && self.decoder.version() == Some(Version::V311)
    }

    /// Adds a message that the broker has accepted, but that gives no event.
    pub(super) fn add_unstorable(
        &self,
        batch: &mut RefusalBatch,
        message: &AppMessage,
        id: Option<PacketId>,
        name: Option<EventId>,
        error: &Refusal,
    ) {
        if error.reason == ReasonCode::PAYLOAD_FORMAT_INVALID {
            self.log_rejected(&message.topic, error, "holding an MQTT message whose payload does not fit its mapping");
            self.add_held(batch, message, id, name, error.kind);
        } else {
            self.count_rejected(&message.topic, message.qos, id, error);
            batch.add_dropped(id, error.kind);
        }
    }

    /// Adds a message that another permission or mapping can make an event.
    fn add_held(
        &self,
        batch: &mut RefusalBatch,
        message: &AppMessage,
        id: Option<PacketId>,
        name: Option<EventId>,
        kind: ForwardErrorKind,
    ) {
        if message.qos == QoS::AtMostOnce && !self.shared.refused.has_capacity() {
            return self.count_unstored(message.qos, kind, false);
        }
        self.shared.counters.count_outcome(message.qos, MessageOutcome::Held(kind), 1);
        let client = self.origin.client();
        let stable_id = name.and_then(|name| self.shared.forwarder.event_source_and_id(client, name)).map(|(_, id)| id);
        let may_be_repeat = stable_id.is_some();
        let message = HeldMessage {
            id: stable_id.unwrap_or_else(event_ids::next),
            device: self.identity.name().to_owned(),
            client: client.to_owned(),
            user_hash: self.user_hash.to_string(),
            topic: message.topic.to_string(),
            payload: message.payload.to_vec(),
            is_acknowledged: id.is_some(),
            arrival: self.shared.refused.arrival(),
        };
        batch.refusals.push(Disposal::Hold { message, may_be_repeat });
        batch.ids.extend(id);
    }

    /// Writes `batch` to the journal. Its acknowledgments follow in [`Self::handle_refusals_saved`].
    pub(super) fn save_refusals(&mut self, RefusalBatch { refusals, ids }: RefusalBatch) {
        if refusals.is_empty() {
            return;
        }
        let store = self.shared.refused.clone();
        match store.record(refusals) {
            Ok((position, evicted)) => {
                self.shared.counters.count_discarded(evicted);
                if !ids.is_empty() {
                    let saving = async move { RefusalsSaved { ids, result: store.confirm(position).await } };
                    self.unsaved.push(saving);
                }
            }
            Err(error) => self.handle_refusals_saved(RefusalsSaved { ids, result: Err(error) }),
        }
    }

    /// Acknowledges the messages. If they are not on disk, closes the connection, so that the client sends them again.
    pub(super) fn handle_refusals_saved(&mut self, RefusalsSaved { ids, result }: RefusalsSaved) {
        if ids.is_empty() {
            return;
        }
        let failure = match result {
            Ok(()) => StoreFailure::permanent(ReasonCode::UNSPECIFIED),
            Err(error) => {
                let error = Refusal::new(ForwardErrorKind::Disk, error.to_string());
                self.end(error.reason, &error.text);
                error.to_store_failure()
            }
        };
        let results: Vec<_> = ids.into_iter().map(|id| (id, Err(failure))).collect();
        self.stored(&results);
    }
}
