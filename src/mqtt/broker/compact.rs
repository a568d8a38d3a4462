//! Writes the broker's live state as records in batches, so that journal compaction can drop the old ones. `[pure]`

use std::sync::Arc;

use super::outgoing::{self, OutgoingDelivery};
use super::record::{BrokerRecord, MessageId, QueuedDelivery, SessionId};
use super::retained::RetainedStore;
use super::session::ClientSession;
use super::sessions::Sessions;
use super::table::Slot;
use crate::packet::QoS;

/// Approximate size of a record in bytes, excluding strings and payloads.
const RECORD_BYTES: usize = 64;

/// Maximum size in bytes of the journal entry for one incoming QoS 2 message that awaits PUBREL.
const INCOMING_BYTES: usize = 24;

/// The position at which journal compaction resumes with its next batch. The default value starts from the beginning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactionCursor(Position);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Position {
    Session(Slot),
    /// Compaction resumes in the middle of a session's message queue, which did not fit into one batch.
    Queue {
        slot: Slot,
        session: SessionId,
        after: MessageId,
    },
    /// Compaction resumes at the first retained message after this topic.
    Retained(Option<Arc<str>>),
}

impl Default for Position {
    fn default() -> Self {
        Self::Session(0)
    }
}

/// The state that the journal must be able to restore.
pub(super) struct LiveState<'a> {
    pub sessions: &'a Sessions,
    pub retained: &'a RetainedStore,
}

impl LiveState<'_> {
    pub(super) fn live_bytes(&self) -> usize {
        let queue = |session: &ClientSession| if session.persistent { session.outgoing.bytes } else { 0 };
        let sessions = self.sessions.table.from(0).filter(|(_, session)| session.is_on_disk());
        sessions.map(|(_, session)| state_bytes(session) + queue(session)).sum::<usize>()
            + self.retained.messages.bytes()
    }

    pub(super) fn compact(
        &self,
        cursor: CompactionCursor,
        max_bytes: usize,
    ) -> (Vec<BrokerRecord>, Option<CompactionCursor>) {
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut position = cursor.0;
        while bytes < max_bytes {
            let left = max_bytes - bytes;
            let next = match position {
                Position::Session(slot) => match self.sessions.table.from(slot).find(|(_, s)| s.is_on_disk()) {
                    Some((slot, session)) => compact_session(slot, session, left, &mut records, &mut bytes),
                    None => Position::Retained(None),
                },
                Position::Queue { slot, session, after } => match self.sessions.table.get(slot) {
                    Some(s) if s.id == session && s.persistent => {
                        compact_queue(slot, s, after, left, &mut records, &mut bytes)
                    }
                    _ => Position::Session(slot),
                },
                Position::Retained(after) => {
                    let Some(retained) = self.retained.messages.after(after.as_deref()).find(|kept| kept.durable)
                    else {
                        return (records, None);
                    };
                    let topic = retained.message.topic.clone();
                    let message = Some(retained.message.clone());
                    bytes += outgoing::bytes(&retained.message);
                    records.push(BrokerRecord::Retained { topic: topic.clone(), message });
                    Position::Retained(Some(topic))
                }
            };
            position = next;
        }
        (records, Some(CompactionCursor(position)))
    }
}

/// Estimates the record size of a session, excluding its queue.
fn state_bytes(session: &ClientSession) -> usize {
    RECORD_BYTES
        + session.subscription_bytes
        + 16 * session.subscriptions.len()
        + session.client_id.len()
        + session.owner.len()
        + INCOMING_BYTES * session.inbound.len()
        + session.will.as_ref().map_or(0, |will| outgoing::bytes(&will.message))
}

/// Returns the journal entry for a delivery. Like the other records, it marks a QoS 1 message as sent only once the
/// connection has ended.
fn delivery_record(session: &ClientSession, delivery: &OutgoingDelivery) -> QueuedDelivery {
    let sent = delivery.sent && (delivery.qos == QoS::ExactlyOnce || session.expires_at.is_some());
    QueuedDelivery { sent, ..delivery.to_record(session.id) }
}

/// Writes a session snapshot with as much of its queue as fits into `left` bytes.
fn compact_session(
    slot: Slot,
    session: &ClientSession,
    left: usize,
    records: &mut Vec<BrokerRecord>,
    bytes: &mut usize,
) -> Position {
    let mut state = session.state();
    let mut size = state_bytes(session);
    let mut next = Position::Session(slot + 1);
    for delivery in session.waiting().filter(|_| session.persistent) {
        if size >= left {
            let after = state.queue.last().map_or(0, |(id, ..)| *id);
            state.queue_continues = true;
            next = Position::Queue { slot, session: session.id, after };
            break;
        }
        size += delivery.bytes();
        state.queue.push((delivery.id, delivery.message.clone(), delivery_record(session, delivery)));
    }
    records.push(BrokerRecord::Session(Box::new(state)));
    *bytes += size;
    next
}

fn compact_queue(
    slot: Slot,
    session: &ClientSession,
    after: MessageId,
    left: usize,
    records: &mut Vec<BrokerRecord>,
    bytes: &mut usize,
) -> Position {
    let mut last = after;
    let mut size = 0;
    let rest = session.waiting().skip_while(|d: &&OutgoingDelivery| d.id <= after);
    for delivery in rest {
        if size >= left {
            *bytes += size;
            return Position::Queue { slot, session: session.id, after: last };
        }
        let to = vec![delivery_record(session, delivery)];
        let id = delivery.id;
        let message = delivery.message.clone();
        records.push(BrokerRecord::Queued { id, message, to, received: None, moved: None });
        size += RECORD_BYTES + delivery.bytes();
        last = delivery.id;
    }
    *bytes += size;
    Position::Session(slot + 1)
}
