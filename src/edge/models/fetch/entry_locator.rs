//! Estimates the Pulsar entry ID of a pack message from its position in the pack. `[pure]`
//!
//! Pack messages are sent in order and without batching, so entry IDs increase by one within a ledger and restart at 0
//! in the next. Replication changes the IDs but preserves the order. The result is only an estimate, so readers rely on
//! the position stored in each message.

/// Pulsar entry ID: a BookKeeper ledger and a zero-based entry within it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EntryId {
    pub ledger: u64,
    pub entry: u64,
}

/// Estimates the Pulsar entry ID of a topic's nth message, so that a model download can resume partway through.
#[derive(Clone, Copy, Debug)]
pub struct EntryLocator {
    /// Total number of messages in the model's Pulsar topic.
    message_count: u32,
    /// Entry ID of the topic's last message.
    last: Option<EntryId>,
    /// Position and entry ID of the most recently read message.
    read: Option<(u32, EntryId)>,
}

impl EntryLocator {
    pub fn new(message_count: u32) -> Self {
        Self { message_count, last: None, read: None }
    }

    pub fn set_last(&mut self, last: EntryId) {
        self.last = Some(last);
    }

    /// Returns whether `id` is at or beyond the topic's last message.
    pub fn is_end(&self, id: EntryId) -> bool {
        self.last.is_some_and(|last| last <= id)
    }

    /// Records the entry ID of the message at `position`, as a reference point for later estimates.
    pub fn record(&mut self, position: u32, id: EntryId) {
        self.read = Some((position, id));
    }

    /// Estimates the Pulsar entry ID of the message at index `position`, capped at the topic's last message.
    ///
    /// Returns `None` if no estimate is possible.
    pub fn estimate(&self, position: u32) -> Option<EntryId> {
        let last = self.last?;
        let from_end = u64::from(self.message_count.saturating_sub(1).saturating_sub(position));
        if let Some(entry) = last.entry.checked_sub(from_end) {
            return Some(EntryId { entry, ..last });
        }
        let (read, id) = self.read?;
        let entry = (id.entry + u64::from(position)).checked_sub(u64::from(read))?;
        Some(EntryId { entry, ..id }.min(last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the message IDs of a pack whose topic starts a new ledger before each position in `changes`.
    fn topic(places: u32, changes: &[u32]) -> Vec<EntryId> {
        let (mut next, mut ids) = (EntryId { ledger: 7, entry: 0 }, Vec::new());
        for place in 0..places {
            if changes.contains(&place) {
                next = EntryId { ledger: next.ledger + 5, entry: 0 };
            }
            ids.push(next);
            next.entry += 1;
        }
        ids
    }

    #[test]
    fn model_download_derives_pulsar_message_ids_across_ledger_boundaries() {
        for change in 1..10 {
            let ids = topic(10, &[change]);
            let mut known = EntryLocator::new(10);
            assert_eq!(known.estimate(3), None);
            known.set_last(ids[9]);
            let told = |known: &EntryLocator, place: u32| known.estimate(place) == Some(ids[place as usize]);
            assert!((change..10).all(|place| told(&known, place)) && (0..change).all(|p| known.estimate(p).is_none()));
            known.record(0, ids[0]);
            assert!((0..10).all(|place| told(&known, place)), "{change}");
            assert!(known.is_end(ids[9]) && !known.is_end(ids[8]));
        }
    }

    #[test]
    fn model_download_never_estimates_a_message_id_past_the_topic_end() {
        let mut known = EntryLocator::new(100);
        known.set_last(EntryId { ledger: 7, entry: 3 });
        known.record(0, EntryId { ledger: 7, entry: 0 });
        assert!((0..200).all(|place| known.estimate(place).is_none_or(|id| id <= EntryId { ledger: 7, entry: 3 })));
    }
}
