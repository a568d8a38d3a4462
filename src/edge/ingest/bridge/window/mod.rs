//! Tracks a bridge's unacknowledged messages, recognizes redeliveries and orders the acknowledgments. `[pure]`
//!
//! A packet ID belongs to one message until the sender receives its acknowledgment (MQTT 3.1.1 §2.3.1, §4.3). A message
//! that arrives after a reconnect with DUP set and a never-acknowledged ID is therefore a redelivery, and is stored
//! only once. Once a PUBACK has been sent, the ID may have been reused, so the message is stored again. A duplicate is
//! better than losing one of two identical messages.

use std::collections::{HashMap, VecDeque};

/// Packet ID and QoS of a message that must be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckHandle {
    pub packet_id: u16,
    /// `true` for QoS 2, `false` for QoS 1.
    pub exactly_once: bool,
}

/// Number that identifies a bridged message within this process.
pub type MessageTicket = u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArrivalKind {
    /// A new message. The caller stores it and then calls [`AckWindow::stored`].
    New(MessageTicket),
    /// A redelivery. It is acknowledged once the original is stored.
    Duplicate,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    handle: AckHandle,
    ticket: MessageTicket,
    digest: u64,
    stored: bool,
}

/// Unacknowledged messages of one session with the remote broker.
#[derive(Debug, Default)]
pub struct AckWindow {
    last: MessageTicket,
    /// Messages of the current connection in arrival order, which is also the required acknowledgment order (§4.6).
    open: VecDeque<Entry>,
    /// Unacknowledged messages from earlier connections, by packet ID.
    earlier: HashMap<u16, Entry>,
    /// Digests of QoS 2 messages between PUBREC and PUBREL, by packet ID.
    received: HashMap<u16, u64>,
}

impl AckWindow {
    /// Handles a new connection. If the session is not present, all state is cleared, because nothing will be
    /// redelivered.
    pub fn connected(&mut self, session_present: bool) {
        if session_present {
            self.earlier.extend(self.open.drain(..).map(|entry| (entry.handle.packet_id, entry)));
        } else {
            self.open.clear();
            self.earlier.clear();
            self.received.clear();
        }
    }

    /// Registers an incoming message and returns whether it is new or a redelivery.
    ///
    /// `digest` is a hash of the message, needed because a faulty broker may reuse a packet ID for a different message.
    pub fn arrived(&mut self, handle: AckHandle, dup: bool, digest: u64) -> ArrivalKind {
        let id = handle.packet_id;
        let before = self.earlier.remove(&id).filter(|entry| dup && entry.digest == digest);
        if let Some(entry) = before {
            self.open.push_back(Entry { handle, ..entry });
            return ArrivalKind::Duplicate;
        }
        let received = self.received.remove(&id).is_some_and(|had| dup && had == digest);
        if received && handle.exactly_once {
            let ticket = self.ticket();
            self.open.push_back(Entry { handle, ticket, digest, stored: true });
            return ArrivalKind::Duplicate;
        }
        // Some brokers resend slowly acknowledged messages on the same connection, which was allowed before MQTT 3.1.1.
        if dup && self.open.iter().any(|e| e.handle.packet_id == id && e.digest == digest) {
            return ArrivalKind::Duplicate;
        }
        let ticket = self.ticket();
        self.open.push_back(Entry { handle, ticket, digest, stored: false });
        ArrivalKind::New(ticket)
    }

    pub fn ticket(&mut self) -> MessageTicket {
        self.last += 1;
        self.last
    }

    /// Marks a message as stored or permanently dropped, so that it can be acknowledged.
    pub fn stored(&mut self, ticket: MessageTicket) {
        // A linear search is cheap: the oldest messages are stored first and are near the front.
        let entry = self.open.iter_mut().chain(self.earlier.values_mut()).find(|entry| entry.ticket == ticket);
        if let Some(entry) = entry {
            entry.stored = true;
        }
    }

    /// Returns the next message to acknowledge, if it has been stored.
    pub fn next_ack(&self) -> Option<AckHandle> {
        self.open.front().filter(|entry| entry.stored).map(|entry| entry.handle)
    }

    /// Records that the acknowledgment from [`AckWindow::next_ack`] was sent.
    pub fn acked(&mut self) {
        if let Some(entry) = self.open.pop_front()
            && entry.handle.exactly_once
        {
            self.received.insert(entry.handle.packet_id, entry.digest);
        }
    }

    /// Handles a PUBREL, which frees the packet ID for another message.
    pub fn released(&mut self, packet_id: u16) {
        self.received.remove(&packet_id);
    }

    /// Returns the number of unacknowledged messages on the current connection.
    ///
    /// QoS 2 messages that await PUBREL are not counted. PUBREL arrives on the same stream as new messages, so pausing
    /// reads for them would deadlock.
    pub fn open(&self) -> usize {
        self.open.len()
    }

    /// Returns the number of unacknowledged messages, including those from earlier connections.
    pub fn len(&self) -> usize {
        self.open.len() + self.earlier.len()
    }
}

#[cfg(test)]
mod tests;
