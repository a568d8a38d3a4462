//! Tracks a client's unacknowledged PUBLISH packets, and implements the QoS 2 receiver (MQTT 5.0 §4.3.3). `[pure]`

use std::collections::VecDeque;
use std::sync::Arc;

use super::StoreFailure;
use super::record::{AppMessage, Intent};
use crate::packet::{PacketId, QoS};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// A disconnect or crash occurred while this QoS 2 message was being written to disk.
    ///
    /// Its retransmission reuses the same event ID, so it cannot be stored twice.
    Intended,
    /// The message is being written to the on-disk queue, and cannot be acknowledged until that finishes.
    Storing,
    /// The message is stored, and waits until earlier messages are acknowledged.
    Stored,
    /// The message was rejected, and the reply waits until earlier messages are acknowledged.
    Rejected(StoreFailure),
    /// PUBREC was sent for a QoS 2 message, and PUBREL has not arrived yet.
    Received,
}

/// The state of one incoming QoS 1 or 2 message.
#[derive(Debug)]
pub(super) struct IncomingPublish {
    pub packet_id: PacketId,
    pub qos: QoS,
    pub stage: Stage,
    /// Hash of the message, used to recognize a retransmission. See [`super::record::digest`].
    pub digest: u64,
    /// Numeric part of the deduplication ID of a QoS 2 message, if one has been assigned.
    pub event_number: Option<u64>,
    /// Whether the client already sent this QoS 2 message on an earlier connection, in which case it may already be
    /// stored.
    pub is_retry: bool,
    /// Whether the message is already in the outbox but still unacknowledged, so that a retransmission is not stored
    /// again.
    pub in_outbox: bool,
    /// The QoS 2 message, held back from subscribers until it is stored. `None` if the message is to be acknowledged
    /// but discarded.
    pub message: Option<Arc<AppMessage>>,
}

impl IncomingPublish {
    pub fn new(packet_id: PacketId, qos: QoS, stage: Stage, digest: u64) -> Self {
        Self { packet_id, qos, stage, digest, event_number: None, is_retry: false, in_outbox: false, message: None }
    }
}

/// Memory used by one incoming message's state in bytes. Its record on disk is smaller.
pub(super) const INCOMING_BYTES: usize = size_of::<IncomingPublish>();

/// Capacity that the queues shrink to when empty, so that a burst does not hold memory for the rest of the connection.
/// It has room for the 20 messages that libmosquitto and Paho for Python keep in flight by default.
const IDLE_CAPACITY: usize = 32;

/// The incoming QoS 1 and 2 messages of one session.
///
/// Unacknowledged messages are bounded by the caller's memory budget. Unreleased QoS 2 messages are bounded by
/// [`UNRELEASED_FACTOR`](super::UNRELEASED_FACTOR), and in MQTT 5.0 by the receive maximum.
#[derive(Debug, Default)]
pub(super) struct Inbound {
    /// Number of QoS 2 entries in `all`.
    exactly_once: usize,
    /// Sorted by packet ID. Clients increment IDs and are acknowledged in order, so most changes happen at either end.
    all: VecDeque<IncomingPublish>,
    /// Packet IDs that await an acknowledgment, in order of arrival.
    unanswered: VecDeque<PacketId>,
}

impl Inbound {
    fn position(&self, id: PacketId) -> Result<usize, usize> {
        if self.all.back().is_none_or(|last| last.packet_id < id) {
            return Err(self.all.len());
        }
        // Consecutive IDs need no search.
        let offset = usize::from(id.get().saturating_sub(self.all[0].packet_id.get()));
        if self.all.get(offset).is_some_and(|i| i.packet_id == id) {
            return Ok(offset);
        }
        self.all.binary_search_by_key(&id, |i| i.packet_id)
    }

    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Returns the number of messages that await an acknowledgment.
    pub fn unanswered(&self) -> usize {
        self.unanswered.len()
    }

    pub fn exactly_once(&self) -> usize {
        self.exactly_once
    }

    pub fn contains(&self, id: PacketId) -> bool {
        self.position(id).is_ok()
    }

    pub fn get_mut(&mut self, id: PacketId) -> Option<&mut IncomingPublish> {
        let at = self.position(id).ok()?;
        self.all.get_mut(at)
    }

    /// Inserts a message, replacing any with the same packet ID.
    pub fn put(&mut self, incoming: IncomingPublish) {
        self.exactly_once += usize::from(incoming.qos == QoS::ExactlyOnce);
        match self.position(incoming.packet_id) {
            Ok(at) => {
                let old = std::mem::replace(&mut self.all[at], incoming);
                self.exactly_once -= usize::from(old.qos == QoS::ExactlyOnce);
            }
            Err(at) => self.all.insert(at, incoming),
        }
    }

    /// Inserts a message and queues its acknowledgment behind all pending ones.
    pub fn put_unanswered(&mut self, incoming: IncomingPublish) {
        self.unanswered.push_back(incoming.packet_id);
        self.put(incoming);
    }

    pub fn remove(&mut self, id: PacketId) -> Option<IncomingPublish> {
        let at = self.position(id).ok()?;
        let incoming = self.all.remove(at)?;
        self.exactly_once -= usize::from(incoming.qos == QoS::ExactlyOnce);
        if self.all.is_empty() {
            self.all.shrink_to(IDLE_CAPACITY);
            self.unanswered.shrink_to(IDLE_CAPACITY);
        }
        Some(incoming)
    }

    /// Returns the next message to acknowledge, or `None` while the oldest one is still being stored [MQTT-4.6.0-2],
    /// [MQTT-4.6.0-3].
    pub fn next_to_acknowledge(&mut self) -> Option<&mut IncomingPublish> {
        loop {
            let id = *self.unanswered.front()?;
            // The entry is gone if PUBREL arrived before the PUBREC was repeated.
            if let Ok(at) = self.position(id) {
                if matches!(self.all.get(at)?.stage, Stage::Storing | Stage::Intended) {
                    return None;
                }
                self.unanswered.pop_front();
                return self.all.get_mut(at);
            }
            self.unanswered.pop_front();
        }
    }

    /// Queues a repeated acknowledgment for `id` behind all pending ones.
    pub fn repeat_ack(&mut self, id: PacketId) {
        if !self.unanswered.contains(&id) {
            self.unanswered.push_back(id);
        }
    }

    /// Forgets unacknowledged messages after a disconnect, since the client retransmits them. QoS 2 messages keep their
    /// event IDs.
    pub fn disconnect(&mut self) {
        self.unanswered = VecDeque::new();
        self.all.retain_mut(|incoming| {
            if incoming.stage != Stage::Received {
                incoming.stage = Stage::Intended;
                incoming.message = None;
            }
            incoming.qos == QoS::ExactlyOnce && (incoming.stage == Stage::Received || incoming.event_number.is_some())
        });
        self.exactly_once = self.all.len();
        if self.all.is_empty() {
            self.all = VecDeque::new();
        }
    }

    /// Returns the unacknowledged QoS 2 messages with their event IDs, to be persisted so that a retransmission after a
    /// crash is deduplicated.
    pub fn intents(&self) -> impl Iterator<Item = Intent> {
        let intent = |i: &IncomingPublish| {
            Some(Intent {
                packet_id: i.packet_id,
                event_number: i.event_number?,
                digest: i.digest,
                stored: i.in_outbox,
            })
        };
        self.of_qos_2().filter(|i| i.stage != Stage::Received).filter_map(intent)
    }

    /// Returns the packet ID and deduplication ID of each incoming QoS 2 message that is still being written to disk.
    pub fn storing(&self) -> impl Iterator<Item = (PacketId, u64)> {
        self.of_qos_2().filter(|i| i.stage == Stage::Storing).filter_map(|i| Some((i.packet_id, i.event_number?)))
    }

    /// Marks an incoming QoS 2 message as saved to disk. Returns `false` if nothing changed.
    ///
    /// This applies even if the message cannot be acknowledged.
    pub fn mark_in_outbox(&mut self, id: PacketId, name: u64) -> bool {
        let known = self.get_mut(id).filter(|i| i.event_number == Some(name) && i.stage != Stage::Received);
        known.is_some_and(|incoming| !std::mem::replace(&mut incoming.in_outbox, true))
    }

    /// Returns the packet ID and deduplication ID of each incoming QoS 2 message that is on disk but whose PUBREC has
    /// not been sent yet.
    pub fn stored(&self) -> impl Iterator<Item = (PacketId, u64)> {
        self.of_qos_2().filter(|i| i.stage == Stage::Stored).filter_map(|i| Some((i.packet_id, i.event_number?)))
    }

    /// Returns the packet ID and digest of each QoS 2 message that awaits PUBREL.
    pub fn received(&self) -> impl Iterator<Item = (PacketId, u64)> {
        self.of_qos_2().filter(|i| i.stage == Stage::Received).map(|i| (i.packet_id, i.digest))
    }

    /// Returns the packet ID and digest of each unacknowledged QoS 1 message.
    pub fn unanswered_qos_1(&self) -> impl Iterator<Item = (PacketId, u64)> {
        self.all.iter().filter(|i| i.qos == QoS::AtLeastOnce).map(|i| (i.packet_id, i.digest))
    }

    fn of_qos_2(&self) -> impl Iterator<Item = &IncomingPublish> {
        self.all.iter().filter(|i| i.qos == QoS::ExactlyOnce)
    }
}
