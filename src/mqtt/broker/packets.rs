//! Handles all client packets other than CONNECT and PUBLISH. [pure]

use super::record::{BrokerRecord, Millis};
use super::session::Slot;
use super::{Broker, BrokerEffects, ConnectionId, wake};
use crate::packet::{Ack, Disconnect, Packet, PacketId, QoS, ReasonCode, Version};

/// Builds an acknowledgment without a reason string.
pub(super) fn ack(packet_id: PacketId, reason: ReasonCode) -> Ack {
    Ack { packet_id, reason, reason_string: None }
}

impl Broker {
    /// Handles a packet other than PUBLISH. After DISCONNECT the broker forgets the connection, and the caller must
    /// close it.
    pub fn packet(&mut self, now: Millis, connection: ConnectionId, packet: Packet) -> BrokerEffects {
        let mut reaction = BrokerEffects::default();
        let Some(slot) = self.slot_of(connection) else { return reaction };
        match packet {
            Packet::Puback(ack) => self.acknowledged(slot, &ack, QoS::AtLeastOnce, &mut reaction),
            Packet::Pubrec(ack) => self.outgoing_received(slot, &ack, &mut reaction),
            Packet::Pubcomp(ack) => self.acknowledged(slot, &ack, QoS::ExactlyOnce, &mut reaction),
            Packet::Pubrel(ack) => self.released(slot, ack.packet_id, &mut reaction),
            Packet::Subscribe(subscribe) => self.subscribe(now, slot, *subscribe, &mut reaction),
            Packet::Unsubscribe(unsubscribe) => self.unsubscribe(slot, &unsubscribe, &mut reaction),
            Packet::Pingreq => reaction.replies.push(Packet::Pingresp),
            Packet::Disconnect(disconnect) => self.disconnect(now, slot, &disconnect, &mut reaction),
            Packet::Connect(_) => self.close(slot, ReasonCode::PROTOCOL_ERROR, "second CONNECT", &mut reaction),
            Packet::Auth(_) => {
                self.close(slot, ReasonCode::PROTOCOL_ERROR, "AUTH without authentication method", &mut reaction);
            }
            Packet::Publish(_) | Packet::Oversized(..) => {
                self.close(slot, ReasonCode::IMPLEMENTATION_SPECIFIC, "unexpected PUBLISH", &mut reaction)
            }
            Packet::Connack(_) | Packet::Suback(_) | Packet::Unsuback(_) | Packet::Pingresp => {
                self.close(slot, ReasonCode::PROTOCOL_ERROR, "a packet that only servers send", &mut reaction);
            }
        }
        self.update_usage(slot);
        reaction
    }

    /// Handles PUBACK or PUBCOMP, which completes the delivery even if it carries an error code (MQTT 5.0 §4.3.2,
    /// §4.3.3).
    fn acknowledged(&mut self, slot: Slot, ack: &Ack, qos: QoS, reaction: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let Some(known) = session.outgoing.find_sent(ack.packet_id) else { return };
        if known.qos != qos || (qos == QoS::ExactlyOnce && !known.received) {
            self.close(slot, ReasonCode::PROTOCOL_ERROR, "an acknowledgement of the wrong kind", reaction);
            return;
        }
        self.finish(slot, ack.packet_id, reaction);
    }

    fn finish(&mut self, slot: Slot, packet_id: PacketId, reaction: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let Some(delivery) = session.outgoing.remove_sent(packet_id) else { return };
        if !session.outgoing.queue.is_empty() || !session.retained_deliveries.is_empty() {
            wake(session, reaction);
        }
        self.finish_delivery(slot, &delivery, reaction);
    }

    /// Handles PUBREC. Replies with PUBREL once the receipt is on disk, and never sends the PUBLISH again.
    fn outgoing_received(&mut self, slot: Slot, ack: &Ack, reaction: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let Some(connection) = session.connection.as_ref() else { return };
        let version = connection.version;
        let Some(delivery) = session.outgoing.find_sent(ack.packet_id) else {
            // The packet ID is unknown. Send PUBREL so that the client releases it too (MQTT 5.0 §3.6.2.1).
            let reason = if version == Version::V5 { ReasonCode::PACKET_ID_NOT_FOUND } else { ReasonCode::SUCCESS };
            if !ack.reason.is_error() {
                reaction.replies.push(Packet::Pubrel(self::ack(ack.packet_id, reason)));
            }
            return;
        };
        if delivery.qos != QoS::ExactlyOnce {
            self.close(slot, ReasonCode::PROTOCOL_ERROR, "PUBREC for a message with QoS 1", reaction);
            return;
        }
        if ack.reason.is_error() {
            self.finish(slot, ack.packet_id, reaction);
            return;
        }
        if !delivery.received {
            delivery.received = true;
            if session.persistent {
                reaction.records.push(BrokerRecord::OutgoingReceived { session: session.id, id: delivery.id });
            }
        }
        reaction.replies.push(Packet::Pubrel(self::ack(ack.packet_id, ReasonCode::SUCCESS)));
    }

    /// Handles DISCONNECT, which may change the session expiry and discard the will (MQTT 5.0 §3.14).
    fn disconnect(&mut self, now: Millis, slot: Slot, disconnect: &Disconnect, reaction: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        if let (Some(expiry_s), Some(connection)) = (disconnect.session_expiry_s, session.connection.as_ref()) {
            if connection.requested_expiry_s == 0 && expiry_s != 0 {
                // §3.14.2.2.2
                self.close(
                    slot,
                    ReasonCode::PROTOCOL_ERROR,
                    "DISCONNECT with a session expiry after CONNECT with none",
                    reaction,
                );
                return;
            }
            session.expiry_s = expiry_s.min(self.limits.session_expiry_max_s);
        }
        if disconnect.reason == ReasonCode::SUCCESS {
            // Only a normal disconnect discards the will [MQTT-3.14.4-3]. Any other reason, notably 0x04, keeps it.
            self.set_will(slot, None, reaction);
        }
        self.detach(now, slot, false, reaction);
    }
}
