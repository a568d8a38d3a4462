//! The outgoing messages of one session: queued, in flight, and their packet IDs. `[pure]`

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use super::Limits;
use super::record::{AppMessage, MessageId, Millis, QueuedDelivery, SessionId};
use crate::packet::{PacketId, QoS};

/// Memory overhead of a queued message in bytes: queue slots, reference counts and map entries.
const ENTRY_BYTES: usize = 128;

/// A message about to be queued for one client, with that client's QoS and flags.
pub(super) struct NewDelivery<'a> {
    pub id: MessageId,
    pub message: &'a Arc<AppMessage>,
    pub qos: QoS,
    pub retain: bool,
    pub ids: Vec<u32>,
    /// The full filter of the shared subscription that matched, if any.
    pub share: Option<Arc<str>>,
}

impl NewDelivery<'_> {
    pub fn bytes(&self) -> usize {
        bytes(self.message) + extra_bytes(&self.ids, self.share.as_deref())
    }
}

/// A message queued for one client, with its delivery state.
#[derive(Clone, Debug)]
pub(super) struct OutgoingDelivery {
    pub id: MessageId,
    pub message: Arc<AppMessage>,
    pub qos: QoS,
    pub retain: bool,
    /// The MQTT packet ID. A QoS 2 message gets it when it is queued, and a QoS 1 message when it is first sent.
    pub packet_id: Option<PacketId>,
    /// Whether the message may already have been sent to the client. Sent messages precede unsent ones in a queue.
    pub sent: bool,
    /// Whether PUBREC has arrived. After that, only PUBREL is sent [MQTT-4.3.3-6].
    pub received: bool,
    pub subscription_ids: Box<[u32]>,
    /// The shared subscription that matched, if any. The message may be reassigned to another group member.
    pub share: Option<Arc<str>>,
}

impl OutgoingDelivery {
    pub fn new(offer: NewDelivery<'_>) -> Self {
        Self {
            id: offer.id,
            message: offer.message.clone(),
            qos: offer.qos,
            retain: offer.retain,
            packet_id: None,
            sent: false,
            received: false,
            subscription_ids: offer.ids.into(),
            share: offer.share,
        }
    }

    pub fn bytes(&self) -> usize {
        bytes(&self.message) + extra_bytes(&self.subscription_ids, self.share.as_deref())
    }

    /// Returns `true` if the message has never been sent to the client.
    pub fn is_unseen(&self) -> bool {
        !self.sent && !self.received
    }

    /// Returns `true` if the message has expired and may be dropped (MQTT 5.0 §3.3.2.3.3). A QoS 2 exchange that has
    /// started must complete, because the client may know its packet ID.
    pub fn expired(&self, now: Millis) -> bool {
        self.message.expires_at.is_some_and(|at| at <= now) && !(self.qos == QoS::ExactlyOnce && self.sent)
    }

    pub fn to_record(&self, session: SessionId) -> QueuedDelivery {
        QueuedDelivery {
            session,
            qos: self.qos,
            retain: self.retain,
            packet_id: self.packet_id.filter(|_| self.qos == QoS::ExactlyOnce),
            subscription_ids: self.subscription_ids.to_vec(),
            received: self.received,
            sent: self.sent,
            share: self.share.clone(),
            id: None,
        }
    }
}

/// Returns the memory that a delivery uses in addition to its message.
pub(super) fn extra_bytes(subscription_ids: &[u32], share: Option<&str>) -> usize {
    size_of_val(subscription_ids) + share.map_or(0, str::len)
}

/// Returns the memory that a queued or retained message uses, in bytes.
pub(super) fn bytes(message: &AppMessage) -> usize {
    let properties = message.properties.as_deref().map_or(0, |p| {
        p.user.iter().map(|(name, value)| name.len() + value.len() + 48).sum::<usize>()
            + p.content_type.as_ref().map_or(0, String::len)
            + p.response_topic.as_ref().map_or(0, |t| t.len())
            + p.correlation_data.as_ref().map_or(0, bytes::Bytes::len)
            + size_of_val(p)
    });
    ENTRY_BYTES + message.topic.len() + message.payload.len() + properties
}

/// A FIFO queue of messages that tracks their total size.
#[derive(Debug, Default)]
pub(super) struct Queue {
    pub messages: VecDeque<OutgoingDelivery>,
    pub bytes: usize,
}

impl Queue {
    pub fn push(&mut self, delivery: OutgoingDelivery) {
        self.bytes += delivery.bytes();
        self.messages.push_back(delivery);
    }

    pub fn pop(&mut self) -> Option<OutgoingDelivery> {
        let delivery = self.messages.pop_front()?;
        self.bytes -= delivery.bytes();
        Some(delivery)
    }
}

/// The outgoing QoS 1 and 2 messages of a session.
///
/// `in_flight` followed by `queue` is sorted by message ID. Messages that were sent on an earlier connection are at the
/// front of `queue`.
#[derive(Debug, Default)]
pub(super) struct OutgoingQueue {
    /// Messages sent on the current connection and not fully acknowledged.
    pub in_flight: VecDeque<OutgoingDelivery>,
    pub queue: VecDeque<OutgoingDelivery>,
    pub bytes: usize,
    /// No queued message expires before this time, so the search for expired messages can be skipped until then.
    first_expiry: Option<Millis>,
    /// Packet IDs in use by `in_flight` and `queue`.
    ids: HashSet<PacketId>,
    last_id: u16,
}

impl OutgoingQueue {
    pub fn len(&self) -> usize {
        self.in_flight.len() + self.queue.len()
    }

    /// Returns `true` if a message of `bytes` fits the session's limits. An empty queue accepts a message of any size.
    pub fn has_capacity(&self, bytes: usize, limits: &Limits) -> bool {
        self.len() == 0 || self.len() < limits.max_queued && self.bytes + bytes <= limits.max_queued_bytes
    }

    fn track_expiry(&mut self, at: Option<Millis>) {
        self.first_expiry = self.first_expiry.into_iter().chain(at).min();
    }

    /// Allocates the next free packet ID, or returns `None` if all 65,535 are in use.
    pub fn take_packet_id(&mut self) -> Option<PacketId> {
        if self.ids.len() == usize::from(u16::MAX) {
            return None;
        }
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if let Some(id) = PacketId::new(self.last_id)
                && self.ids.insert(id)
            {
                return Some(id);
            }
        }
    }

    pub fn push(&mut self, delivery: OutgoingDelivery) {
        self.bytes += delivery.bytes();
        self.track_expiry(delivery.message.expires_at);
        self.queue.push_back(delivery);
    }

    /// Inserts a message restored from disk, replacing any with the same ID.
    pub fn restore(&mut self, delivery: OutgoingDelivery) {
        self.remove(delivery.id);
        self.ids.extend(delivery.packet_id);
        self.bytes += delivery.bytes();
        self.track_expiry(delivery.message.expires_at);
        let at = self.queue.partition_point(|d| d.id < delivery.id);
        self.queue.insert(at, delivery);
    }

    /// Removes queued messages up to and including `last`.
    pub fn clear_through(&mut self, last: MessageId) {
        while self.queue.front().is_some_and(|d| d.id <= last) {
            self.pop();
        }
    }

    /// Removes the first queued message and frees its packet ID.
    pub fn pop(&mut self) -> Option<OutgoingDelivery> {
        let delivery = self.queue.pop_front()?;
        self.forget(&delivery);
        Some(delivery)
    }

    fn forget(&mut self, delivery: &OutgoingDelivery) {
        self.bytes -= delivery.bytes();
        if let Some(id) = delivery.packet_id {
            self.ids.remove(&id);
        }
    }

    /// Removes a queued message by its message ID and frees its packet ID.
    pub fn remove(&mut self, id: MessageId) -> Option<OutgoingDelivery> {
        let at = self.queue.binary_search_by_key(&id, |d| d.id).ok()?;
        let delivery = self.queue.remove(at)?;
        self.forget(&delivery);
        Some(delivery)
    }

    pub fn find_queued(&mut self, id: MessageId) -> Option<&mut OutgoingDelivery> {
        let at = self.queue.binary_search_by_key(&id, |d| d.id).ok()?;
        self.queue.get_mut(at)
    }

    /// Finds a sent message by its packet ID, including one that awaits retransmission after a reconnect.
    pub fn find_sent(&mut self, id: PacketId) -> Option<&mut OutgoingDelivery> {
        let again = self.queue.iter_mut().take_while(|d| d.sent);
        self.in_flight.iter_mut().chain(again).find(|d| d.packet_id == Some(id))
    }

    /// Removes a sent message by its packet ID and frees the ID.
    pub fn remove_sent(&mut self, id: PacketId) -> Option<OutgoingDelivery> {
        let delivery = if let Some(at) = self.in_flight.iter().position(|d| d.packet_id == Some(id)) {
            self.in_flight.remove(at)?
        } else {
            let at = self.queue.iter().take_while(|d| d.sent).position(|d| d.packet_id == Some(id))?;
            self.queue.remove(at)?
        };
        self.forget(&delivery);
        Some(delivery)
    }

    /// Moves in-flight messages to the front of the queue after a disconnect, so that they are resent first and in
    /// order [MQTT-4.4.0-1], [MQTT-4.6.0-1].
    pub fn requeue(&mut self) {
        while let Some(delivery) = self.in_flight.pop_back() {
            self.track_expiry(delivery.message.expires_at);
            self.queue.push_front(delivery);
        }
    }

    /// Marks the queued messages up to and including `through` as sent.
    pub fn sent_through(&mut self, through: MessageId) {
        self.queue.iter_mut().take_while(|d| d.id <= through).for_each(|d| d.sent = true);
    }

    /// Returns the last QoS 1 message that was sent on an earlier connection and not acknowledged.
    pub fn last_sent_qos_1(&self) -> Option<MessageId> {
        self.queue.iter().take_while(|d| d.sent).filter(|d| d.qos == QoS::AtLeastOnce).last().map(|d| d.id)
    }

    /// Determines after a restart which queued messages may already have been sent, and marks them as sent.
    ///
    /// Messages are sent in order, and QoS 1 messages are recorded as sent only when the connection ends. If the
    /// process died before that (`was_connected`), only a QoS 2 message that was never sent shows where sending
    /// stopped.
    pub fn infer_sent(&mut self, was_connected: bool) {
        let recorded = self.queue.iter().rfind(|d| !d.is_unseen());
        let possible = self.queue.iter().take_while(|d| was_connected && (d.qos == QoS::AtLeastOnce || d.sent)).last();
        if let Some(through) = recorded.into_iter().chain(possible).map(|d| d.id).max() {
            self.sent_through(through);
        }
    }

    /// Returns the position of the oldest evictable message: one that is not in flight and, for QoS 2, was never sent.
    pub fn oldest_unsent(&self) -> Option<usize> {
        // The search is short: at most one window of sent messages is at the front.
        self.queue.iter().position(|d| d.qos == QoS::AtLeastOnce || !d.sent)
    }

    /// Removes the oldest evictable message.
    pub fn drop_oldest(&mut self) -> Option<OutgoingDelivery> {
        let delivery = self.queue.remove(self.oldest_unsent()?)?;
        self.forget(&delivery);
        Some(delivery)
    }

    /// Drops expired messages from the queue and returns their IDs.
    pub fn drop_expired(&mut self, now: Millis) -> Vec<MessageId> {
        if self.first_expiry.is_none_or(|at| at > now) {
            return Vec::new();
        }
        let expired: Vec<_> = self.queue.iter().filter(|d| d.expired(now)).map(|d| d.id).collect();
        // Expired QoS 2 messages that must complete stay queued, and must not trigger another scan.
        self.first_expiry = self.queue.iter().filter_map(|d| d.message.expires_at).filter(|at| *at > now).min();
        for &id in &expired {
            self.remove(id);
        }
        expired
    }
}
