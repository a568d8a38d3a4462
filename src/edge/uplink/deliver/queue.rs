//! Read-ahead buffer between the outbox and a delivery session.

use std::collections::VecDeque;

use tidegate_storage::outbox::StoredEvent;

/// Number of queued events at which reading from the outbox pauses.
const EVENTS_MAX: usize = 1024;

/// Number of queued bytes at which reading from the outbox pauses.
const BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Queue {
    events: VecDeque<StoredEvent>,
    bytes: usize,
}

impl Queue {
    pub(super) fn needs_more(&self) -> bool {
        self.events.len() < EVENTS_MAX && self.bytes < BYTES_MAX
    }

    pub(super) fn extend(&mut self, chunk: Vec<StoredEvent>) {
        self.bytes += chunk.iter().map(|stored| stored.record.len()).sum::<usize>();
        self.events.extend(chunk);
    }

    pub(super) fn pop(&mut self) -> Option<StoredEvent> {
        let stored = self.events.pop_front()?;
        self.bytes -= stored.record.len();
        Some(stored)
    }

    /// Returns an event that could not be sent yet to the front of the queue.
    pub(super) fn requeue(&mut self, stored: StoredEvent) {
        self.bytes += stored.record.len();
        self.events.push_front(stored);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(events: usize, bytes: usize) -> Vec<StoredEvent> {
        let stored = |seq| StoredEvent { seq, accepted_ms: 0, record: vec![0; bytes].into() };
        (1..=events as u64).map(stored).collect()
    }

    #[test]
    fn uplink_send_queue_is_full_at_either_byte_or_event_limit() {
        for (events, bytes) in [(1, 1 << 20), (4, 256 << 10), (1024, 10)] {
            let mut queue = Queue::default();
            queue.extend(chunk(events - 1, bytes));
            assert!(queue.needs_more(), "{events} of {bytes} bytes");
            queue.extend(chunk(1, bytes));
            assert!(!queue.needs_more(), "{events} of {bytes} bytes");
            let first = queue.pop().unwrap();
            assert!(queue.needs_more());
            queue.requeue(first);
            assert!(!queue.needs_more());
        }
    }
}
