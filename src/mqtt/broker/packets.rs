//! Handles all client packets other than CONNECT and PUBLISH. [pure]

use super::record::{BrokerRecord, Millis};
use super::table::Slot;
use super::{Broker, BrokerEffects, ConnectionId, wake};
use crate::packet::{Ack, Disconnect, Packet, PacketId, QoS, ReasonCode, Version};

pub(super) fn ack(packet_id: PacketId, reason: ReasonCode) -> Ack {
    Ack { packet_id, reason, reason_string: None }
}

impl Broker {
    /// Handles a packet other than PUBLISH. After DISCONNECT the broker forgets the connection, and the caller must
    /// close it.
    pub fn packet(&mut self, now: Millis, connection: ConnectionId, packet: Packet) -> BrokerEffects {
        let mut effects = BrokerEffects::default();
        let Some(slot) = self.slot_of(connection) else { return effects };
        match packet {
            Packet::Puback(ack) => self.acknowledged(slot, &ack, QoS::AtLeastOnce, &mut effects),
            Packet::Pubrec(ack) => self.outgoing_received(slot, &ack, &mut effects),
            Packet::Pubcomp(ack) => self.acknowledged(slot, &ack, QoS::ExactlyOnce, &mut effects),
            Packet::Pubrel(ack) => self.released(slot, ack.packet_id, &mut effects),
            Packet::Subscribe(subscribe) => self.subscribe(now, slot, *subscribe, &mut effects),
            Packet::Unsubscribe(unsubscribe) => self.unsubscribe(slot, &unsubscribe, &mut effects),
            Packet::Pingreq => effects.replies.push(Packet::Pingresp),
            Packet::Disconnect(disconnect) => self.disconnect(now, slot, &disconnect, &mut effects),
            Packet::Connect(_) => self.close(slot, ReasonCode::PROTOCOL_ERROR, "second CONNECT", &mut effects),
            Packet::Auth(_) => {
                self.close(slot, ReasonCode::PROTOCOL_ERROR, "AUTH without authentication method", &mut effects);
            }
            Packet::Publish(_) | Packet::Oversized(..) => {
                self.close(slot, ReasonCode::IMPLEMENTATION_SPECIFIC, "unexpected PUBLISH", &mut effects)
            }
            Packet::Connack(_) | Packet::Suback(_) | Packet::Unsuback(_) | Packet::Pingresp => {
                self.close(slot, ReasonCode::PROTOCOL_ERROR, "a packet that only servers send", &mut effects);
            }
        }
        self.update_usage(slot);
        effects
    }

    /// Handles PUBACK or PUBCOMP, which completes the delivery even if it carries an error code (MQTT 5.0 §4.3.2,
    /// §4.3.3).
    fn acknowledged(&mut self, slot: Slot, ack: &Ack, qos: QoS, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let Some(known) = session.outgoing.find_sent(ack.packet_id) else { return };
        if known.qos != qos || (qos == QoS::ExactlyOnce && !known.received) {
            self.close(slot, ReasonCode::PROTOCOL_ERROR, "an acknowledgement of the wrong kind", effects);
            return;
        }
        self.finish(slot, ack.packet_id, effects);
    }

    fn finish(&mut self, slot: Slot, packet_id: PacketId, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        let Some(delivery) = session.outgoing.remove_sent(packet_id) else { return };
        if !session.outgoing.queue.is_empty() || !session.retained_deliveries.is_empty() {
            wake(session, effects);
        }
        self.finish_delivery(slot, &delivery, effects);
    }

    /// Handles PUBREC. Replies with PUBREL once the receipt is on disk, and never sends the PUBLISH again.
    fn outgoing_received(&mut self, slot: Slot, ack: &Ack, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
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
            self.close(slot, ReasonCode::PROTOCOL_ERROR, "PUBREC for a message with QoS 1", effects);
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

    /// Handles DISCONNECT, which may change the session expiry and discard the will (MQTT 5.0 §3.14).
    fn disconnect(&mut self, now: Millis, slot: Slot, disconnect: &Disconnect, effects: &mut BrokerEffects) {
        let Some(session) = self.sessions.get_mut(slot) else { return };
        if let (Some(expiry_s), Some(connection)) = (disconnect.session_expiry_s, session.connection.as_ref()) {
            if connection.requested_expiry_s == 0 && expiry_s != 0 {
                // §3.14.2.2.2
                self.close(
                    slot,
                    ReasonCode::PROTOCOL_ERROR,
                    "DISCONNECT with a session expiry after CONNECT with none",
                    effects,
                );
                return;
            }
            session.expiry_s = expiry_s.min(self.limits.session_expiry_max_s);
        }
        if disconnect.reason == ReasonCode::SUCCESS {
            // Only a normal disconnect discards the will [MQTT-3.14.4-3]. Any other reason, notably 0x04, keeps it.
            self.set_will(slot, None, effects);
        }
        self.detach(now, slot, false, effects);
    }
}
