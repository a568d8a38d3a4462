//! Chooses the next packets for a client, within its window, its maximum packet size and the caller's buffer
//! space. `[pure]`

use std::num::NonZeroU16;
use std::sync::Arc;

use super::outgoing::OutgoingDelivery;
use super::record::{AppMessage, BrokerRecord, MessageId, Millis};
use super::retained::RetainedStore;
use super::retained_delivery::STEPS_MAX;
use super::route::Router;
use super::session::{ClientSession, Connection};
use super::sessions::Sessions;
use super::table::Slot;
use super::{BrokerEffects, ConnectionId, KEPT_TOPIC_BYTES_MAX};
use super::{session_memory, wake};
use crate::packet::encode::encoded_len;
use crate::packet::{Ack, Packet, PacketId, Properties, Publish, QoS, ReasonCode, Version};
use crate::permissions::is_denied;

/// Encoded size of a PUBREL packet, in bytes.
const PUBREL_BYTES: usize = 4;

enum QueueKind {
    Reliable,
    Unreliable,
}

/// Sends queued messages to a client, and handles its acknowledgments.
pub(super) struct Sender<'a> {
    pub sessions: &'a mut Sessions,
    pub retained: &'a mut RetainedStore,
    pub no_topic: &'a Arc<str>,
}

impl Sender<'_> {
    pub(super) fn next_packets(
        &mut self,
        now: Millis,
        connection: ConnectionId,
        max_bytes: usize,
        largest: usize,
    ) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        let Some(slot) = self.sessions.slot_of(connection) else { return effects };
        let has_alias_capacity = self.sessions.may_grow(slot, session_memory::alias_bytes("") + KEPT_TOPIC_BYTES_MAX);
        if let Some(connection) = self.sessions.table.get_mut(slot).and_then(|s| s.connection.as_mut()) {
            connection.has_alias_capacity = has_alias_capacity;
            if std::mem::take(&mut connection.has_reassigned_qos_2) {
                // Adding a record holds these packets back until the journal is synced. Otherwise a power failure could
                // restore the message in the former member's queue, and two members would get it [MQTT-4.8.2-5].
                effects.records.push(BrokerRecord::Time(now));
            }
        }
        let mut bytes = 0;
        let mut first_sending = None;
        let mut steps = STEPS_MAX;
        let mut first = true;
        while bytes < max_bytes {
            self.router().deliver_retained(now, slot, std::mem::take(&mut first), &mut steps, &mut effects);
            let Some(from) = self.sessions.table.get(slot).and_then(|session| next(self.sessions, session)) else {
                if let Some(connection) = self.sessions.table.get_mut(slot).and_then(|s| s.connection.as_mut()) {
                    connection.awake = steps == 0;
                }
                if steps == 0 {
                    // Yield to other connections, and continue the search after the wake-up.
                    effects.wake.push(connection);
                }
                break;
            };
            let (from, cost) = from;
            if cost > largest
                && matches!(from, QueueKind::Unreliable)
                && self.sessions.queue_budget.charge > self.sessions.limits.max_total_bytes
            {
                // A retained QoS 0 message was queued despite the full budget, and must not wait there.
                self.sessions.drop_unreliable(slot);
                continue;
            }
            if cost > largest {
                effects.needed_bytes = Some(cost);
                break;
            }
            match from {
                QueueKind::Unreliable => {
                    self.take_unreliable(now, slot, &mut bytes, &mut effects);
                    self.sessions.update_usage(slot);
                }
                QueueKind::Reliable => {
                    first_sending = self.take_reliable(now, slot, &mut bytes, &mut effects).or(first_sending);
                }
            }
        }
        self.sessions.update_usage(slot);
        let persistent = self.sessions.table.get(slot).filter(|s| s.persistent).map(|s| s.id);
        if let (Some(through), Some(session)) = (first_sending, persistent) {
            // The client remembers the packet ID of a QoS 2 message. If a power failure lost the queue entry, the ID
            // would be reused and the client would discard the new message as a duplicate. So these packets wait until
            // all earlier records are on disk.
            effects.records.push(BrokerRecord::OutgoingSent { session, through });
        }
        effects
    }

    fn take_unreliable(&mut self, now: Millis, slot: Slot, bytes: &mut usize, effects: &mut BrokerEffects) {
        let Some(connection) = self.sessions.table.get_mut(slot).and_then(|s| s.connection.as_mut()) else { return };
        let Some(delivery) = connection.unreliable.pop() else { return };
        if delivery.expired(now) {
            self.sessions.counts.dropped.expired += 1;
            return;
        }
        match packet(now, connection, &delivery, self.no_topic) {
            Some((packet, len)) => {
                *bytes += len;
                self.sessions.counts.sent += 1;
                self.sessions.counts.sent_bytes += delivery.message.payload.len() as u64;
                effects.replies.push(packet);
                self.note_if_config(&delivery.message, effects);
            }
            None => self.sessions.counts.dropped.too_large += 1,
        }
    }

    /// Sends or drops the first message of the QoS 1 and 2 queue. Returns its ID if it is a QoS 2 message sent for the
    /// first time.
    fn take_reliable(
        &mut self,
        now: Millis,
        slot: Slot,
        bytes: &mut usize,
        effects: &mut BrokerEffects,
    ) -> Option<MessageId> {
        if self.is_first_withheld(slot) {
            self.sessions.counts.dropped.not_allowed += 1;
            self.discard_first(slot, effects);
            return None;
        }
        let session = self.sessions.table.get_mut(slot)?;
        let first = session.outgoing.queue.front_mut()?;
        if first.received {
            let delivery = session.outgoing.queue.pop_front()?;
            if let Some(id) = delivery.packet_id {
                effects.replies.push(Packet::Pubrel(ack(id, ReasonCode::SUCCESS)));
                *bytes += PUBREL_BYTES;
            }
            session.outgoing.in_flight.push_back(delivery);
            return None;
        }
        if first.expired(now) {
            self.sessions.counts.dropped.expired += 1;
            self.discard_first(slot, effects);
            return None;
        }
        if first.packet_id.is_none() {
            let id = session.outgoing.take_packet_id();
            if let Some(first) = session.outgoing.queue.front_mut() {
                first.packet_id = id;
            }
        }
        let connection = session.connection.as_mut()?;
        let mut delivery = session.outgoing.queue.pop_front()?;
        let Some((packet, len)) = packet(now, connection, &delivery, self.no_topic) else {
            // Discard an oversized message as if it had been sent [MQTT-3.1.2-25].
            session.outgoing.queue.push_front(delivery);
            self.sessions.counts.dropped.too_large += 1;
            self.discard_first(slot, effects);
            return None;
        };
        *bytes += len;
        let first_sending = (delivery.qos == QoS::ExactlyOnce && !delivery.sent).then_some(delivery.id);
        delivery.sent = true;
        self.sessions.counts.sent += 1;
        self.sessions.counts.sent_bytes += delivery.message.payload.len() as u64;
        effects.replies.push(packet);
        session.outgoing.in_flight.push_back(delivery);
        first_sending
    }

    /// Returns `true` if the next queued message is no longer permitted or wanted, and must not be delivered. QoS 2
    /// exchanges that have started must complete.
    fn is_first_withheld(&self, slot: Slot) -> bool {
        let Some(session) = self.sessions.table.get(slot) else { return false };
        let first = session.outgoing.queue.front().filter(|d| d.qos == QoS::AtLeastOnce || d.is_unseen());
        first.is_some_and(|OutgoingDelivery { message, .. }| {
            is_denied(&self.sessions.limits.deny_subscribe, &session.owner, &message.topic)
                || self.sessions.is_withdrawn(message)
                || self.is_finished_command(message)
        })
    }

    /// Returns `true` for a command from the gateway that was canceled, expired or answered after it was queued. The
    /// gateway retains a command for exactly as long as it waits.
    fn is_finished_command(&self, message: &AppMessage) -> bool {
        message.retain
            && message.expires_at.is_some()
            && message.publisher.is_none()
            && self.sessions.authority.is_operator_topic(&message.topic)
            && self.retained.messages.get(&message.topic).is_none()
    }

    /// Reports a received message if it is a device's configuration. Unlike a command, that never expires.
    fn note_if_config(&self, message: &Arc<AppMessage>, effects: &mut BrokerEffects) {
        let is_from_gateway = message.retain && message.publisher.is_none();
        if is_from_gateway && message.expires_at.is_none() && self.sessions.authority.is_operator_topic(&message.topic)
        {
            effects.received_configs.push(message.clone());
        }
    }

    fn discard_first(&mut self, slot: Slot, effects: &mut BrokerEffects) {
        if let Some(delivery) = self.sessions.table.get_mut(slot).and_then(|s| s.outgoing.pop()) {
            self.sessions.finish_delivery(slot, &delivery, effects);
        }
    }

    /// Handles PUBACK or PUBCOMP, which completes the delivery even if it carries an error code (MQTT 5.0 §4.3.2,
    /// §4.3.3).
    pub(super) fn acknowledged(&mut self, slot: Slot, ack: &Ack, qos: QoS, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        let Some(known) = session.outgoing.find_sent(ack.packet_id) else { return };
        if known.qos != qos || (qos == QoS::ExactlyOnce && !known.received) {
            self.sessions.close(slot, ReasonCode::PROTOCOL_ERROR, "an acknowledgement of the wrong kind", effects);
            return;
        }
        if known.message.retain && !ack.reason.is_error() {
            let message = known.message.clone();
            self.note_if_config(&message, effects);
        }
        self.finish(slot, ack.packet_id, effects);
    }

    fn finish(&mut self, slot: Slot, packet_id: PacketId, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        let Some(delivery) = session.outgoing.remove_sent(packet_id) else { return };
        if !session.outgoing.queue.is_empty() || !session.retained_deliveries.is_empty() {
            wake(session, effects);
        }
        self.sessions.finish_delivery(slot, &delivery, effects);
    }

    /// Handles PUBREC. Replies with PUBREL once the receipt is on disk, and never sends the PUBLISH again.
    pub(super) fn outgoing_received(&mut self, slot: Slot, ack: &Ack, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.table.get_mut(slot) else { return };
        let Some(connection) = session.connection.as_ref() else { return };
        let version = connection.version;
        let Some(delivery) = session.outgoing.find_sent(ack.packet_id) else {
            // The packet ID is unknown. Send PUBREL so that the client releases it too (MQTT 5.0 §3.6.2.1).
            let reason = if version == Version::V5 { ReasonCode::PACKET_ID_NOT_FOUND } else { ReasonCode::SUCCESS };
            if !ack.reason.is_error() {
                effects.replies.push(Packet::Pubrel(self::ack(ack.packet_id, reason)));
            }
            return;
        };
        if delivery.qos != QoS::ExactlyOnce {
            self.sessions.close(slot, ReasonCode::PROTOCOL_ERROR, "PUBREC for a message with QoS 1", effects);
            return;
        }
        if ack.reason.is_error() {
            self.finish(slot, ack.packet_id, effects);
            return;
        }
        if !delivery.received {
            delivery.received = true;
            if session.persistent {
                effects.records.push(BrokerRecord::OutgoingReceived { session: session.id, id: delivery.id });
            }
        }
        effects.replies.push(Packet::Pubrel(self::ack(ack.packet_id, ReasonCode::SUCCESS)));
    }

    fn router(&mut self) -> Router<'_> {
        Router { sessions: self.sessions, retained: self.retained }
    }
}

/// Chooses the queue from which to send a client's next message, and returns an upper bound on the packet size.
///
/// The older message goes first, unless too many QoS 1 and 2 messages are in flight. In that case QoS 0 is chosen.
fn next(sessions: &Sessions, session: &ClientSession) -> Option<(QueueKind, usize)> {
    let connection = session.connection.as_ref()?;
    let open = !sessions.is_window_full(session);
    let reliable = session.outgoing.queue.front().filter(|_| open);
    match (reliable, connection.unreliable.messages.front()) {
        (Some(reliable), Some(unreliable)) if unreliable.id < reliable.id => {
            Some((QueueKind::Unreliable, unreliable.bytes()))
        }
        (Some(reliable), _) if reliable.received => Some((QueueKind::Reliable, PUBREL_BYTES)),
        (Some(reliable), _) => Some((QueueKind::Reliable, reliable.bytes())),
        (None, Some(unreliable)) => Some((QueueKind::Unreliable, unreliable.bytes())),
        (None, None) => None,
    }
}

/// Builds the PUBLISH for a delivery and returns it with its size, or `None` if it exceeds the client's maximum packet
/// size.
fn packet(
    now: Millis,
    to: &mut Connection,
    delivery: &OutgoingDelivery,
    no_topic: &Arc<str>,
) -> Option<(Packet, usize)> {
    let message = &delivery.message;
    let mut publish = Publish {
        dup: delivery.sent,
        qos: delivery.qos,
        retain: delivery.retain,
        topic: message.topic.clone(),
        packet_id: delivery.packet_id,
        properties: None,
        payload: message.payload.clone(),
    };
    if to.version == Version::V5 {
        publish.properties = properties(now, delivery);
        match to.alias(&message.topic) {
            known @ Some(_) => {
                publish.topic = no_topic.clone();
                publish.properties.get_or_insert_default().topic_alias = known;
            }
            None if to.aliases_out.len() < usize::from(to.aliases_out_max)
                && to.has_alias_capacity
                && message.topic.len() <= KEPT_TOPIC_BYTES_MAX =>
            {
                let mut with_alias = publish.clone();
                let next = u16::try_from(to.aliases_out.len() + 1).ok().and_then(NonZeroU16::new);
                with_alias.properties.get_or_insert_default().topic_alias = next;
                if let Some(fits) = packet_if_fits(to, with_alias) {
                    to.aliases_out.push(message.topic.clone());
                    to.alias_bytes += session_memory::alias_bytes(&message.topic);
                    return Some(fits);
                }
            }
            None => {}
        }
    }
    packet_if_fits(to, publish)
}

/// Builds the properties of a delivery, except for the topic alias (MQTT 5.0 §3.3.2.3).
fn properties(now: Millis, delivery: &OutgoingDelivery) -> Option<Box<Properties>> {
    let mut properties = delivery.message.properties.clone();
    if let Some(at) = delivery.message.expires_at {
        // Round the remaining expiry interval up, so that it is never 0 (§3.3.2.3.3).
        let left = at.saturating_sub(now).div_ceil(1000).max(1);
        properties.get_or_insert_default().message_expiry_s = Some(u32::try_from(left).unwrap_or(u32::MAX));
    }
    if !delivery.subscription_ids.is_empty() {
        properties.get_or_insert_default().subscription_ids = delivery.subscription_ids.to_vec();
    }
    properties
}

fn packet_if_fits(to: &Connection, publish: Publish) -> Option<(Packet, usize)> {
    let packet = Packet::Publish(Box::new(publish));
    let bytes = encoded_len(&packet, to.version).ok()?;
    (bytes <= to.max_packet).then_some((packet, bytes))
}

pub(super) fn ack(packet_id: PacketId, reason: ReasonCode) -> Ack {
    Ack { packet_id, reason, reason_string: None }
}
