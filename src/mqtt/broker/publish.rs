//! Handles PUBLISH from clients, and acknowledges each message once it is stored (MQTT 5.0 §3.3, §4.3). `[pure]`

use std::collections::HashMap;
use std::sync::Arc;

use super::delivered_unstored::DeliveredUnstored;
use super::inbound::{INCOMING_BYTES, IncomingPublish, Stage};
use super::outbound::ack;
use super::record::{self, AppMessage, BrokerRecord, Millis};
use super::retained::RetainedStore;
use super::route::Router;
use super::session_memory::{self, LimitKind};
use super::sessions::Sessions;
use super::table::Slot;
use super::{
    BrokerEffects, ConnectionId, DeniedOperation, EventId, KEPT_TOPIC_BYTES_MAX, PublishOutcome, RefusedPublish,
    StoreFailure, UNRELEASED_FACTOR,
};
use super::{ClosingConnection, retained};
use crate::packet::{Packet, PacketId, Publish, QoS, ReasonCode, Version};
use tidegate_common::event::topic;
use tidegate_common::observe::limit::Limit;

/// The messages that the caller is still storing, as far as they outlive their connection.
#[derive(Debug)]
pub(super) struct Unstored {
    /// Closed connections whose messages the caller is still storing.
    pub closing: HashMap<ConnectionId, ClosingConnection>,
    pub delivered: DeliveredUnstored,
    pub next_event_number: u64,
}

pub(super) struct PublishHandler<'a> {
    pub sessions: &'a mut Sessions,
    pub retained: &'a mut RetainedStore,
    pub unstored: &'a mut Unstored,
}

impl PublishHandler<'_> {
    pub(super) fn publish(
        &mut self,
        now: Millis,
        connection: ConnectionId,
        publish: Publish,
        effects: &mut BrokerEffects,
    ) -> PublishOutcome {
        let Some(slot) = self.sessions.slot_of(connection) else { return PublishOutcome::Answered };
        let published = self.handle_publish(now, slot, publish, None, effects);
        self.sessions.update_usage(slot);
        published.unwrap_or(PublishOutcome::Answered)
    }

    pub(super) fn reject_publish(
        &mut self,
        now: Millis,
        connection: ConnectionId,
        publish: Publish,
        reason: ReasonCode,
    ) -> (PublishOutcome, BrokerEffects) {
        let mut effects = BrokerEffects::default();
        let Some(slot) = self.sessions.slot_of(connection) else { return (PublishOutcome::Answered, effects) };
        let rejection = if self.has_intent(slot, &publish) { None } else { Some(reason) };
        let published = self.handle_publish(now, slot, publish, rejection, &mut effects);
        self.sessions.update_usage(slot);
        (published.unwrap_or(PublishOutcome::Answered), effects)
    }

    pub(super) fn publish_oversized(
        &mut self,
        now: Millis,
        connection: ConnectionId,
        publish: Publish,
    ) -> (Option<Arc<str>>, PublishOutcome, BrokerEffects) {
        let mut effects = BrokerEffects::default();
        let Some(slot) = self.sessions.slot_of(connection) else { return (None, PublishOutcome::Answered, effects) };
        let topic = self.resolve_topic(now, slot, &publish, &mut effects);
        let published = topic.clone().and_then(|topic| {
            let publish = Publish { topic, properties: None, ..publish };
            self.handle_publish(now, slot, publish, Some(ReasonCode::QUOTA_EXCEEDED), &mut effects)
        });
        self.sessions.update_usage(slot);
        (topic, published.unwrap_or(PublishOutcome::Answered), effects)
    }

    /// Returns `true` if this QoS 2 packet retransmits a message that was being saved when a disconnect or crash
    /// occurred.
    ///
    /// Compares only the packet ID, because the topic may be an alias. A false match merely skips the rejection.
    fn has_intent(&mut self, slot: Slot, publish: &Publish) -> bool {
        let session = self.sessions.table.get_mut(slot);
        let incoming = session.zip(publish.packet_id).and_then(|(session, id)| session.inbound.get_mut(id));
        publish.qos == QoS::ExactlyOnce && incoming.is_some_and(|incoming| incoming.stage == Stage::Intended)
    }

    /// Validates a PUBLISH and starts processing it. Returns `None` if it was rejected or dropped, or the connection
    /// was closed.
    fn handle_publish(
        &mut self,
        now: Millis,
        slot: Slot,
        publish: Publish,
        rejection: Option<ReasonCode>,
        effects: &mut BrokerEffects,
    ) -> Option<PublishOutcome> {
        self.sessions.counts.received += 1;
        self.sessions.counts.received_bytes += publish.payload.len() as u64;
        let topic = self.resolve_topic(now, slot, &publish, effects)?;
        let refusal = if rejection.is_none() { self.check_topic(slot, &topic) } else { None };
        if let Some((_, why)) = refusal {
            if topic::check_name(&topic).is_err() {
                self.sessions.over_limit(slot, Limit::MqttFields);
            }
            effects.denied.push(DeniedOperation::Publish(topic.clone()));
            let payload = publish.payload.clone();
            effects.refused.push(RefusedPublish { topic: topic.clone(), payload, qos: publish.qos, why });
        }
        let packet_id = match (publish.qos, publish.packet_id) {
            (QoS::AtMostOnce, _) => None,
            (_, Some(id)) => Some(id),
            (_, None) => {
                self.sessions.close(slot, ReasonCode::MALFORMED_PACKET, "PUBLISH without packet identifier", effects);
                return None;
            }
        };
        let digest = packet_id.map_or(0, |_| record::digest(&topic, &publish.payload));
        if let Some(id) = packet_id
            && let Some(known) = self.check_duplicate(now, slot, id, publish.qos, digest, effects)
        {
            return Some(known);
        }
        if let Some(id) = packet_id
            && publish.qos == QoS::ExactlyOnce
            && !self.spend_quota(slot, id, effects)
        {
            return None;
        }
        if let Some(reason) = rejection.or(refusal.map(|(reason, _)| reason)) {
            let connection = self.sessions.table.get(slot).and_then(|session| session.connection.as_ref());
            let is_v311 = connection.is_some_and(|connection| connection.version == Version::V311);
            if is_v311 && (packet_id.is_some() || refusal.is_some()) {
                let message = Arc::new(message(now, topic, publish));
                self.sessions.counts.dropped.not_allowed += u64::from(refusal.is_some());
                return self.defer_refusal(now, slot, packet_id.map(|id| (id, digest)), message, reason, effects);
            }
            let stage = Stage::Rejected(StoreFailure::permanent(reason));
            match packet_id {
                Some(id) => self.decline(now, slot, id, publish.qos, stage, effects),
                None => self.sessions.counts.dropped.not_allowed += u64::from(rejection.is_none()),
            }
            return None;
        }
        let publisher = self.sessions.publisher(slot, &topic, publish.retain);
        let dup = publish.dup;
        let message = Arc::new(AppMessage { publisher, ..message(now, topic, publish) });
        let Some(packet_id) = packet_id else {
            self.router().deliver(now, &message, slot, None, effects);
            return Some(PublishOutcome::New { message, name: None });
        };
        let arrival = PublishMeta { packet_id, dup, digest };
        Some(self.accept_publish(now, slot, arrival, message, effects))
    }

    /// Leaves a refused message to the caller, and lets its acknowledgment wait. `packet` is its ID and its digest.
    fn defer_refusal(
        &mut self,
        now: Millis,
        slot: Slot,
        packet: Option<(PacketId, u64)>,
        message: Arc<AppMessage>,
        reason: ReasonCode,
        effects: &mut BrokerEffects,
    ) -> Option<PublishOutcome> {
        let mut name = None;
        if let Some((id, digest)) = packet {
            let inbound = &mut self.sessions.table.get_mut(slot)?.inbound;
            if inbound.get_mut(id).is_some_and(|incoming| incoming.in_outbox) {
                // An earlier transmission was still allowed.
                self.decline(now, slot, id, message.qos, Stage::Stored, effects);
                return None;
            }
            if message.qos == QoS::ExactlyOnce {
                name = self.record_intent(slot, id, digest, None, effects);
            } else {
                inbound.put_unanswered(IncomingPublish::new(id, message.qos, Stage::Storing, digest));
            }
        }
        Some(PublishOutcome::Refused { message, name, reason })
    }

    /// Returns the topic of a PUBLISH, resolving or registering its topic alias (MQTT 5.0 §3.3.2.3.4).
    fn resolve_topic(
        &mut self,
        now: Millis,
        slot: Slot,
        publish: &Publish,
        effects: &mut BrokerEffects,
    ) -> Option<Arc<str>> {
        let alias = publish.properties.as_deref().and_then(|p| p.topic_alias);
        let Some(alias) = alias else {
            if publish.topic.is_empty() {
                self.sessions.close(
                    slot,
                    ReasonCode::PROTOCOL_ERROR,
                    "PUBLISH with neither topic nor topic alias",
                    effects,
                );
                return None;
            }
            return Some(publish.topic.clone());
        };
        let at = usize::from(alias.get()) - 1;
        if alias.get() > self.sessions.limits.topic_alias_max {
            self.sessions.over_limit(slot, Limit::MqttAliases);
            self.sessions.close(slot, ReasonCode::TOPIC_ALIAS_INVALID, "topic alias above the maximum", effects);
            return None;
        }
        if publish.topic.is_empty() {
            let connection = self.sessions.table.get(slot)?.connection.as_ref()?;
            let known = connection.aliases_in.get(at).cloned().flatten();
            if known.is_none() {
                // Reason code 0x94 applies only to aliases that are out of range (§3.3.4, [MQTT-4.13.1-1]).
                self.sessions.close(slot, ReasonCode::PROTOCOL_ERROR, "unknown topic alias", effects);
            }
            return known;
        }
        self.learn_alias(now, slot, at, &publish.topic, effects).then(|| publish.topic.clone())
    }

    /// Registers a topic alias, or closes the connection and returns `false` if it does not fit. Ignoring the alias
    /// would send later messages to its previous topic.
    fn learn_alias(
        &mut self,
        now: Millis,
        slot: Slot,
        at: usize,
        topic: &Arc<str>,
        effects: &mut BrokerEffects,
    ) -> bool {
        if topic.len() > KEPT_TOPIC_BYTES_MAX {
            self.sessions.over_limit(slot, Limit::MqttFields);
            self.sessions.close(
                slot,
                ReasonCode::QUOTA_EXCEEDED,
                "topic alias for a topic of more than 1024 bytes",
                effects,
            );
            return false;
        }
        let Some(session) = self.sessions.table.get(slot) else { return false };
        let Some(connection) = session.connection.as_ref() else { return false };
        let new_slots = (at + 1).saturating_sub(connection.aliases_in.len());
        let old =
            connection.aliases_in.get(at).and_then(|known| known.as_deref()).map_or(0, session_memory::alias_bytes);
        let new = session_memory::alias_bytes(topic) + new_slots * size_of::<Option<Arc<str>>>();
        if !self.sessions.may_grow(slot, new.saturating_sub(old)) {
            self.sessions.log_limit(now, slot, LimitKind::Alias, topic, effects);
            self.sessions.close(slot, ReasonCode::QUOTA_EXCEEDED, "not enough memory for a topic alias", effects);
            return false;
        }
        let Some(connection) = self.sessions.table.get_mut(slot).and_then(|s| s.connection.as_mut()) else {
            return false;
        };
        if new_slots > 0 {
            connection.aliases_in.resize(at + 1, None);
        }
        connection.aliases_in[at] = Some(topic.clone());
        connection.alias_bytes = connection.alias_bytes - old + new;
        true
    }

    /// Returns the reason code and an explanation if the client may not publish to `topic`.
    ///
    /// MQTT 3.1.1 allows either an acknowledgment or a disconnect [MQTT-3.3.5-2]. The broker acknowledges, because
    /// after a disconnect the client would resend this message ahead of all others.
    fn check_topic(&self, slot: Slot, topic: &str) -> Option<(ReasonCode, &'static str)> {
        if topic::is_reserved(topic) {
            let why = "$SYS, $share and $dapr are reserved for the gateway; use another topic";
            return Some((ReasonCode::TOPIC_NAME_INVALID, why));
        }
        // After decoding, only the number of levels can be wrong.
        if topic::check_name(topic).is_err() {
            return Some((ReasonCode::TOPIC_NAME_INVALID, "the topic has more than 128 levels; use fewer"));
        }
        let connection = self.sessions.table.get(slot).and_then(|s| s.connection.as_ref());
        if !connection.is_some_and(|connection| connection.rules.may_publish(topic)) {
            let why = "the client may not publish to this topic; check its role and its publish list in [identity] or \
                       the devices file";
            return Some((ReasonCode::NOT_AUTHORIZED, why));
        }
        None
    }

    /// Handles a PUBLISH whose packet ID is already in use. Returns `None` if the ID is free or the QoS 2 message must
    /// be stored again.
    fn check_duplicate(
        &mut self,
        now: Millis,
        slot: Slot,
        id: PacketId,
        qos: QoS,
        digest: u64,
        effects: &mut BrokerEffects,
    ) -> Option<PublishOutcome> {
        let session = self.sessions.table.get_mut(slot)?;
        let incoming = session.inbound.get_mut(id)?;
        let same = incoming.qos == qos && (qos == QoS::AtLeastOnce || [0, digest].contains(&incoming.digest));
        match incoming.stage {
            Stage::Intended if same => None,
            Stage::Received if same => {
                session.inbound.repeat_ack(id);
                self.send_acks(now, slot, effects);
                Some(PublishOutcome::Answered)
            }
            Stage::Received | Stage::Intended => {
                // The client lost its QoS 2 state and reuses the ID, despite [MQTT-2.3.1-4]. This is a different
                // message, and treating it as a duplicate would lose it. Closing the connection would make the client
                // resend it endlessly.
                session.inbound.remove(id);
                if let Some(connection) = session.connection.as_mut() {
                    connection.quota = connection.quota.saturating_add(1).min(self.sessions.limits.receive_max);
                }
                if session.persistent {
                    effects.records.push(BrokerRecord::Released { session: session.id, packet_id: id });
                }
                None
            }
            _ if same => Some(PublishOutcome::Pending),
            _ => {
                // A packet ID is not free until its exchange has ended [MQTT-2.2.1-3].
                self.sessions.close(slot, ReasonCode::PROTOCOL_ERROR, "packet identifier in use", effects);
                Some(PublishOutcome::Answered)
            }
        }
    }

    /// Counts a QoS 2 message against the receive maximum (MQTT 5.0 §4.9), and closes the connection if that is
    /// exceeded.
    ///
    /// MQTT 3.1.1 has no receive maximum, but unreleased messages are still bounded across all connections of the
    /// session.
    ///
    /// QoS 1 is not checked. It completes without the client, and the caller reads no faster than it stores, so
    /// messages beyond the window [MQTT-3.3.4-7] simply wait. MQTT.js sends its whole backlog immediately (seen in
    /// 5.16), and would otherwise be disconnected repeatedly.
    fn spend_quota(&mut self, slot: Slot, id: PacketId, effects: &mut BrokerEffects) -> bool {
        let Some(session) = self.sessions.table.get_mut(slot) else { return false };
        let unreleased_max = UNRELEASED_FACTOR * usize::from(self.sessions.limits.receive_max);
        if session.inbound.exactly_once() >= unreleased_max && !session.inbound.contains(id) {
            let why = "too many QoS 2 messages that were not released";
            self.sessions.over_limit(slot, Limit::MqttInFlight);
            self.sessions.close(slot, ReasonCode::RECEIVE_MAXIMUM_EXCEEDED, why, effects);
            return false;
        }
        let Some(connection) = session.connection.as_mut() else { return false };
        if connection.version == Version::V311 {
            return true;
        }
        match connection.quota.checked_sub(1) {
            Some(left) => {
                connection.quota = left;
                true
            }
            None => {
                self.sessions.over_limit(slot, Limit::MqttInFlight);
                self.sessions.close(
                    slot,
                    ReasonCode::RECEIVE_MAXIMUM_EXCEEDED,
                    "more messages in flight than allowed",
                    effects,
                );
                false
            }
        }
    }

    /// Accepts a QoS 1 or 2 message for storing, unless a limit on retained messages or session memory rejects it.
    fn accept_publish(
        &mut self,
        now: Millis,
        slot: Slot,
        arrival: PublishMeta,
        message: Arc<AppMessage>,
        effects: &mut BrokerEffects,
    ) -> PublishOutcome {
        let PublishMeta { packet_id, dup, digest } = arrival;
        let bytes = retained::bytes(&message);
        let empty = message.payload.is_empty();
        let fits = !message.retain || self.retained.may_retain(self.sessions, Some(slot), &message.topic, bytes, empty);
        let version = self.sessions.table.get(slot).and_then(|s| s.connection.as_ref()).map(|c| c.version);
        // A QoS 2 message that already has an event ID may be stored, so rejecting it now could cause a duplicate.
        let again = self.sessions.table.get(slot).is_some_and(|session| session.inbound.contains(packet_id));
        if !fits && version == Some(Version::V5) && !again {
            // Current subscribers still get a QoS 1 message. QoS 2 is withheld, because the client may send it again.
            if message.qos == QoS::AtLeastOnce {
                self.router().deliver(now, &message, slot, None, effects);
            } else {
                self.sessions.counts.dropped.not_retained += 1;
            }
            self.reject_over_limit(now, slot, (packet_id, &message), LimitKind::Retained, effects);
            return PublishOutcome::Answered;
        }
        if message.qos == QoS::ExactlyOnce && !again && !self.sessions.may_grow(slot, INCOMING_BYTES) {
            self.reject_over_limit(now, slot, (packet_id, &message), LimitKind::ExactlyOnce, effects);
            return PublishOutcome::Answered;
        }
        if message.qos == QoS::AtLeastOnce {
            let incoming = IncomingPublish::new(packet_id, message.qos, Stage::Storing, digest);
            let Some(session) = self.sessions.table.get_mut(slot) else { return PublishOutcome::Answered };
            session.inbound.put_unanswered(incoming);
            // Only retransmissions have the DUP flag (§3.3.1.1).
            if dup && self.unstored.delivered.take(&session.name(), packet_id, digest) {
                // Make the acknowledgment wait until the records of the first delivery are on disk.
                effects.records.push(BrokerRecord::Time(now));
            } else {
                self.router().deliver(now, &message, slot, None, effects);
            }
            return PublishOutcome::New { message, name: None };
        }
        let name = self.record_intent(slot, packet_id, digest, Some(message.clone()), effects);
        let incoming = self.sessions.table.get_mut(slot).and_then(|session| session.inbound.get_mut(packet_id));
        if let Some(incoming) = incoming.filter(|incoming| incoming.in_outbox) {
            incoming.stage = Stage::Stored;
            self.send_acks(now, slot, effects);
            return PublishOutcome::Answered;
        }
        PublishOutcome::New { message, name }
    }

    /// Rejects a message temporarily because a memory limit is reached. MQTT 3.1.1 has no error reply, so those clients
    /// are disconnected.
    fn reject_over_limit(
        &mut self,
        now: Millis,
        slot: Slot,
        (id, message): (PacketId, &AppMessage),
        what: LimitKind,
        effects: &mut BrokerEffects,
    ) {
        // The delivery of a QoS 1 message has already counted that it was not retained.
        if message.qos == QoS::ExactlyOnce {
            self.sessions.log_limit(now, slot, what, &message.topic, effects);
        }
        let reason_string = match what {
            LimitKind::Retained => "the limit for retained messages is reached; see mqtt.max_retained_bytes",
            _ => "the memory limit for session state is reached; see mqtt.max_state_bytes",
        };
        effects.reason_strings.push((id, reason_string));
        let stage = Stage::Rejected(StoreFailure::transient(ReasonCode::QUOTA_EXCEEDED));
        self.decline(now, slot, id, message.qos, stage, effects);
    }

    /// Assigns a deduplication ID to an incoming QoS 2 message of a persistent session. A retransmission gets the same
    /// ID, so it is not stored twice. Subscribers get `message` once it is stored.
    fn record_intent(
        &mut self,
        slot: Slot,
        packet_id: PacketId,
        digest: u64,
        message: Option<Arc<AppMessage>>,
        effects: &mut BrokerEffects,
    ) -> Option<EventId> {
        let session = self.sessions.table.get_mut(slot)?;
        let known = session.inbound.get_mut(packet_id);
        let (known, in_outbox) = known.map_or((None, false), |incoming| (incoming.event_number, incoming.in_outbox));
        let is_retry = known.is_some();
        let event_number = match known {
            Some(name) => Some(name),
            None if session.persistent => {
                let event_number = self.unstored.next_event_number;
                self.unstored.next_event_number = event_number.wrapping_add(1);
                effects.records.push(BrokerRecord::Intent { session: session.id, packet_id, event_number, digest });
                Some(event_number)
            }
            None => None,
        };
        let new = IncomingPublish::new(packet_id, QoS::ExactlyOnce, Stage::Storing, digest);
        session.inbound.put_unanswered(IncomingPublish { event_number, is_retry, in_outbox, message, ..new });
        event_number.map(|number| EventId { session: session.id, number })
    }

    /// Queues the reply to a message that will not be stored, keeping acknowledgments in order.
    fn decline(
        &mut self,
        now: Millis,
        slot: Slot,
        packet_id: PacketId,
        qos: QoS,
        stage: Stage,
        effects: &mut BrokerEffects,
    ) {
        let is_over_quota = matches!(stage, Stage::Rejected(unstored) if unstored.reason == ReasonCode::QUOTA_EXCEEDED);
        self.sessions.counts.dropped.not_allowed += u64::from(!is_over_quota);
        if let Some(session) = self.sessions.table.get_mut(slot) {
            let known = session.inbound.get_mut(packet_id).map(|i| (i.event_number, i.digest, i.in_outbox));
            let (event_number, digest, in_outbox) = known.unwrap_or_default();
            let new = IncomingPublish::new(packet_id, qos, stage, digest);
            session.inbound.put_unanswered(IncomingPublish { event_number, in_outbox, ..new });
        }
        self.send_acks(now, slot, effects);
    }

    pub(super) fn stored(
        &mut self,
        now: Millis,
        connection: ConnectionId,
        results: &[(PacketId, Result<(), StoreFailure>)],
    ) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        let Some(slot) = self.sessions.slot_of(connection) else {
            self.stored_late(connection, results, &mut effects);
            return effects;
        };
        if let Some(session) = self.sessions.table.get_mut(slot) {
            for &(id, result) in results {
                if let Some(incoming) = session.inbound.get_mut(id).filter(|i| i.stage == Stage::Storing) {
                    incoming.stage = result.map_or_else(Stage::Rejected, |()| Stage::Stored);
                }
            }
        }
        effects.replies.reserve(results.len());
        self.send_acks(now, slot, &mut effects);
        self.sessions.update_usage(slot);
        effects
    }

    /// Records the QoS 2 messages that reached the disk after their connection closed, so that retransmissions are not
    /// stored again.
    ///
    /// The outbox remembers event IDs only for a while, and a retransmission may arrive much later.
    fn stored_late(
        &mut self,
        connection: ConnectionId,
        results: &[(PacketId, Result<(), StoreFailure>)],
        effects: &mut BrokerEffects,
    ) {
        let attached = self.sessions.connections.get(&connection).and_then(|slot| self.sessions.table.get(*slot));
        let attached = attached.map(|session| (session.id, session.inbound.storing().collect::<Vec<_>>()));
        let past = || self.unstored.closing.get(&connection).map(|past| (past.session, past.storing.clone()));
        let Some((id, storing)) = attached.or_else(past) else { return };
        let session = self.sessions.by_id.get(&id).and_then(|slot| self.sessions.table.get_mut(*slot));
        let Some(session) = session.filter(|session| session.persistent) else { return };
        for (packet_id, _) in results.iter().filter(|(_, result)| result.is_ok()) {
            let name = storing.iter().find(|(id, _)| id == packet_id).map(|(_, name)| *name);
            if name.is_some_and(|name| session.inbound.mark_in_outbox(*packet_id, name)) {
                effects.records.push(BrokerRecord::Stored { session: id, packet_id: *packet_id });
            }
        }
    }

    /// Sends all acknowledgments that are ready, in order of arrival.
    fn send_acks(&mut self, now: Millis, slot: Slot, effects: &mut BrokerEffects) {
        while let Some(session) = self.sessions.table.get_mut(slot) {
            let persistent = session.persistent.then_some(session.id);
            let Some(connection) = session.connection.as_mut().filter(|c| !c.closing) else { return };
            let Some(incoming) = session.inbound.next_to_acknowledge() else { return };
            let packet_id = incoming.packet_id;
            let qos = incoming.qos;
            let stage = incoming.stage;
            let sent_before = incoming.is_retry;
            let rejection = match (stage, connection.version) {
                // MQTT 3.1.1 has no negative acknowledgment, so permanent failures are acknowledged. The caller has
                // held or counted them.
                (Stage::Rejected(failure), Version::V311) if failure.is_permanent => None,
                (Stage::Rejected(failure), Version::V311) => {
                    // An acknowledgment would lose the message. Disconnect, so that the client sends it again.
                    self.remember_delivered(slot);
                    self.sessions.close(slot, failure.reason, "message refused", effects);
                    return;
                }
                (Stage::Rejected(failure), Version::V5) if failure.may_be_stored && sent_before => {
                    // After a rejection the client would resend this as a new message. Disconnect instead, so that the
                    // retransmission keeps its event ID.
                    self.remember_delivered(slot);
                    self.sessions.close(
                        slot,
                        failure.reason,
                        "cannot determine whether the message was stored",
                        effects,
                    );
                    return;
                }
                (Stage::Rejected(failure), Version::V5) => Some(failure.reason),
                _ => None,
            };
            let reason = rejection.unwrap_or(ReasonCode::SUCCESS);
            if qos == QoS::AtLeastOnce || rejection.is_some() {
                let incoming = session.inbound.remove(packet_id);
                let answer = ack(packet_id, reason);
                if qos == QoS::AtLeastOnce {
                    effects.replies.push(Packet::Puback(answer));
                    continue;
                }
                connection.quota = connection.quota.saturating_add(1).min(self.sessions.limits.receive_max);
                if let (Some(session), Some(_)) = (persistent, incoming.and_then(|i| i.event_number)) {
                    effects.records.push(BrokerRecord::Released { session, packet_id });
                }
                effects.replies.push(Packet::Pubrec(answer));
                continue;
            }
            let again = std::mem::replace(&mut incoming.stage, Stage::Received) == Stage::Received;
            let message = incoming.message.take();
            effects.replies.push(Packet::Pubrec(ack(packet_id, ReasonCode::SUCCESS)));
            let received = persistent.map(|session| (session, packet_id));
            // The publisher may have lost its operator role while the message was being stored.
            let message = message.filter(|message| !self.sessions.is_withdrawn(message));
            match (message, received) {
                _ if again => {}
                (Some(message), received) => self.router().deliver(now, &message, slot, received, effects),
                (None, Some((session, packet_id))) => {
                    effects.records.push(BrokerRecord::Received { session, packet_id })
                }
                (None, None) => {}
            }
        }
    }

    /// Remembers which QoS 1 messages were delivered to local subscribers but not acknowledged, so that a
    /// retransmission is not delivered a second time.
    pub(super) fn remember_delivered(&mut self, slot: Slot) {
        let Some(session) = self.sessions.table.get(slot) else { return };
        let name = session.name();
        for (packet_id, digest) in session.inbound.unanswered_qos_1() {
            self.unstored.delivered.insert(&name, packet_id, digest);
        }
    }

    /// Handles PUBREL, which completes a QoS 2 exchange and frees its packet ID (MQTT 5.0 §4.3.3).
    pub(super) fn released(&mut self, slot: Slot, packet_id: PacketId, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        let Some(connection) = session.connection.as_mut() else { return };
        let known = session.inbound.get_mut(packet_id).filter(|i| i.qos == QoS::ExactlyOnce).map(|i| i.stage);
        let reason = match (known, connection.version) {
            (Some(Stage::Received | Stage::Intended), _) => ReasonCode::SUCCESS,
            (Some(_), _) => {
                self.sessions.close(slot, ReasonCode::PROTOCOL_ERROR, "PUBREL before PUBREC", effects);
                return;
            }
            (None, Version::V5) => ReasonCode::PACKET_ID_NOT_FOUND,
            (None, Version::V311) => ReasonCode::SUCCESS,
        };
        if known.is_some() {
            session.inbound.remove(packet_id);
            connection.quota = connection.quota.saturating_add(1).min(self.sessions.limits.receive_max);
            if session.persistent {
                effects.records.push(BrokerRecord::Released { session: session.id, packet_id });
            }
        }
        effects.replies.push(Packet::Pubcomp(ack(packet_id, reason)));
    }

    fn router(&mut self) -> Router<'_> {
        Router { sessions: self.sessions, retained: self.retained }
    }
}

/// The fields of a PUBLISH that are needed to recognize a retransmission.
struct PublishMeta {
    packet_id: PacketId,
    dup: bool,
    digest: u64,
}

fn message(now: Millis, topic: Arc<str>, publish: Publish) -> AppMessage {
    let Publish { qos, retain, payload, mut properties, .. } = publish;
    let mut expires_at = None;
    if let Some(p) = &mut properties {
        p.topic_alias = None;
        p.subscription_ids = Vec::new();
        expires_at = p.message_expiry_s.map(|s| now + u64::from(s) * 1000);
        if **p == crate::packet::Properties::default() {
            properties = None;
        }
    }
    AppMessage { topic, qos, retain, payload, properties, expires_at, publisher: None }
}
