//! Applies the broker's replies to a connection, and reports append outcomes back to the broker.

use super::Connection;
use super::flights::Landed;
use crate::ingest::identity::{Gate, Identity, Refused};
use crate::ingest::mqtt::hub::Effects;
use crate::ingest::mqtt::metrics::Fate;
use crate::ingest::mqtt::upstream::{Refused as Refusal, Why};
use tidegate_mqtt::broker::{Denied, Unstored};
use tidegate_mqtt::packet::{Packet, PacketId, QoS, Reason, Version};

/// Estimated memory per unacknowledged message, in bytes: the broker's state plus a possible reason string.
const UNANSWERED_BYTES: usize = 128;

/// Maximum number of topic characters in the log and the audit log. Topics can be up to 64 KiB long.
const TOPIC_CHARS_MAX: usize = 128;

/// Writes the actions that the broker denied to the audit log.
pub(super) fn note(gate: &Gate, identity: &Identity, denied: &[Denied]) {
    for denied in denied {
        let what = match denied {
            Denied::Publish(topic) => Refused::Publish(topic),
            Denied::Subscribe(filter) => Refused::Subscribe(filter),
            Denied::Limited(filter) => Refused::SubscribeLimit(filter),
        };
        gate.refused(identity, &what);
    }
}

/// Writes to the audit log that a client's packet caused its connection to be closed or refused. Most clients reconnect
/// and repeat the mistake.
pub(super) fn note_closed(gate: &Gate, identity: &Identity, client: &str, why: &str) {
    gate.refused(identity, &Refused::Connection(&format!("client {client:?}: {why}")));
}

impl Connection {
    /// Applies the effects of a broker call. Replies are queued, and sent once their journal records are durable.
    pub(super) fn take_effect(&mut self, effects: Effects) {
        let Effects { after, mut replies, denied, words, needs: _, later: _, close, wake, unanswered, unkept } =
            effects;
        let bytes = unanswered * UNANSWERED_BYTES;
        self.is_crowded = bytes != self.unanswered.held() && self.unanswered.resize(bytes).is_err();
        self.refused.extend(words.into_iter().map(|(id, words)| (id, words.to_owned())));
        self.wanting |= wake;
        note(&self.shared.gate, &self.identity, &denied);
        if let Some(e) = unkept {
            // Close without replying, so that the client retries the request.
            return self.end(Reason::IMPLEMENTATION_SPECIFIC, &e.to_string());
        }
        self.promised = self.promised.max(after);
        if !replies.is_empty() {
            if self.promised.is_some_and(|position| position <= self.seat.journal().durable_now()) {
                self.promised = None;
            }
            self.explain(&mut replies);
            if let Err(reason) = self.output.in_order(&mut replies, self.promised) {
                tracing::error!(%reason, "cannot encode a reply to an MQTT client");
                self.end(Reason::IMPLEMENTATION_SPECIFIC, "the server cannot encode a reply");
            }
        }
        if let Some((reason, why)) = close {
            note_closed(&self.shared.gate, &self.identity, self.origin.client(), why);
            self.end(reason, why);
        }
    }

    /// Adds reason strings to negative acknowledgments, if the client accepts them.
    fn explain(&mut self, replies: &mut [Packet]) {
        if self.refused.is_empty() {
            return;
        }
        for reply in replies {
            if let Packet::Puback(ack) | Packet::Pubrec(ack) = reply
                && let Some(at) = self.refused.iter().position(|(id, _)| *id == ack.packet_id)
            {
                let (_, text) = self.refused.swap_remove(at);
                if self.explains && ack.reason.is_error() {
                    ack.reason_string.get_or_insert(text);
                }
            }
        }
        if self.refused.is_empty() {
            self.refused = Vec::new();
        }
    }

    /// Handles the outbox's result for the messages of one read.
    pub(super) fn landed(&mut self, landed: Landed) {
        let Landed { counts, ids, at, result } = landed;
        let fate = match &result {
            Ok(()) => Fate::Upstream,
            Err(refused) => Fate::Refused(refused.why),
        };
        for (qos, n) in [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce].into_iter().zip(counts) {
            if n > 0 {
                self.shared.counters.fate(qos, fate, n);
            }
        }
        if ids.is_empty() {
            return;
        }
        match &result {
            Err(refused) if refused.why == Why::Closed => {
                return self.end(Reason::SERVER_SHUTTING_DOWN, "the gateway is shutting down");
            }
            Err(refused) => {
                self.refused.extend(ids.iter().map(|id| (*id, refused.text.clone())));
                if self.decoder.version() == Some(Version::V311) {
                    // MQTT 3.1.1 has no negative acknowledgment. The broker disconnects the client after the earlier
                    // replies, and the client resends the message. Stop reading now, or later messages would be stored
                    // ahead of it.
                    self.end(refused.reason, &refused.text);
                }
            }
            Ok(()) => {
                let seconds = at.elapsed().as_secs_f64();
                ids.iter().for_each(|_| self.shared.counters.ack_seconds(seconds));
            }
        }
        let result = result.map_err(|refused| refused.unstored());
        let results: Vec<_> = ids.into_iter().map(|id| (id, result)).collect();
        self.stored(&results);
    }

    /// Reports storage results to the broker, and queues the resulting acknowledgments.
    pub(super) fn stored(&mut self, results: &[(PacketId, Result<(), Unstored>)]) {
        let ((), effects) = self.seat.turn(|turn| turn.stored(results));
        let cut = effects.close.is_some();
        self.take_effect(effects);
        if cut {
            self.rest();
        }
    }

    /// Counts a message that was not stored, and logs and audits it if the failure is permanent.
    ///
    /// Otherwise the loss would go unnoticed: MQTT 3.1.1 clients get a normal acknowledgment, and few programs check
    /// MQTT 5.0 reason codes.
    pub(super) fn count_refused(&self, topic: &str, qos: QoS, id: Option<PacketId>, refused: &Refusal) {
        let for_good = refused.unstored().for_good;
        if for_good {
            let (client, why) = (self.origin.client(), &refused.text);
            let topic: String = topic.chars().take(TOPIC_CHARS_MAX).collect();
            self.shared
                .gate
                .refused(&self.identity, &Refused::Event(&format!("client {client:?}, topic {topic:?}: {why}")));
            if self.shared.dropped.is_new(&format!("{client} {topic}")) {
                tracing::warn!(client, topic, why, "dropped a message that can never be stored");
            }
        }
        let acknowledged = for_good && id.is_some() && self.decoder.version() == Some(Version::V311);
        let fate = if acknowledged { Fate::Lost(refused.why) } else { Fate::Refused(refused.why) };
        self.shared.counters.fate(qos, fate, 1);
    }
}
