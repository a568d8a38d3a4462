//! Estimates the Pulsar entry ID of a pack message from its position in the pack. [pure]
//!
//! Pack messages are sent in order and without batching, so entry IDs increase by one within a ledger and restart at 0
//! in the next. Replication changes the IDs but preserves the order. The result is only an estimate, so readers rely on
//! the position stored in each message.

/// Pulsar entry ID: a BookKeeper ledger and a zero-based entry within it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    pub ledger: u64,
    pub entry: u64,
}

/// Known entry IDs of one pack topic, from which other IDs are estimated.
#[derive(Clone, Copy, Debug)]
pub struct Places {
    /// Total number of messages in the pack.
    places: u32,
    /// Entry ID of the topic's last message.
    last: Option<Id>,
    /// Position and entry ID of the most recently read message.
    read: Option<(u32, Id)>,
}

impl Places {
    pub fn new(places: u32) -> Self {
        Self { places, last: None, read: None }
    }

    /// Records the entry ID of the topic's last message.
    pub fn ends(&mut self, last: Id) {
        self.last = Some(last);
    }

    /// Returns whether `id` is at or beyond the topic's last message.
    pub fn is_end(&self, id: Id) -> bool {
        self.last.is_some_and(|last| last <= id)
    }

    /// Records that the message at position `place` has the entry ID `id`.
    pub fn read(&mut self, place: u32, id: Id) {
        self.read = Some((place, id));
    }

    /// Estimates the entry ID for a position, capped at the last message. Returns `None` if no estimate is possible.
    pub fn guess(&self, place: u32) -> Option<Id> {
        let last = self.last?;
        let from_end = u64::from(self.places.saturating_sub(1).saturating_sub(place));
        if let Some(entry) = last.entry.checked_sub(from_end) {
            return Some(Id { entry, ..last });
        }
        let (read, id) = self.read?;
        let entry = (id.entry + u64::from(place)).checked_sub(u64::from(read))?;
        Some(Id { entry, ..id }.min(last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the message IDs of a pack whose topic starts a new ledger before each position in `changes`.
    fn topic(places: u32, changes: &[u32]) -> Vec<Id> {
        let (mut next, mut ids) = (Id { ledger: 7, entry: 0 }, Vec::new());
        for place in 0..places {
            if changes.contains(&place) {
                next = Id { ledger: next.ledger + 5, entry: 0 };
            }
            ids.push(next);
            next.entry += 1;
        }
        ids
    }

    #[test]
    fn in_one_ledger_the_end_tells_every_place_and_in_two_a_message_that_was_read_tells_the_rest() {
        for change in 1..10 {
            let ids = topic(10, &[change]);
            let mut known = Places::new(10);
            assert_eq!(known.guess(3), None);
            known.ends(ids[9]);
            let told = |known: &Places, place: u32| known.guess(place) == Some(ids[place as usize]);
            assert!((change..10).all(|place| told(&known, place)) && (0..change).all(|p| known.guess(p).is_none()));
            known.read(0, ids[0]);
            assert!((0..10).all(|place| told(&known, place)), "{change}");
            assert!(known.is_end(ids[9]) && !known.is_end(ids[8]));
        }
    }

    #[test]
    fn a_guess_is_never_behind_the_end() {
        let mut known = Places::new(100);
        known.ends(Id { ledger: 7, entry: 3 });
        known.read(0, Id { ledger: 7, entry: 0 });
        assert!((0..200).all(|place| known.guess(place).is_none_or(|id| id <= Id { ledger: 7, entry: 3 })));
    }
}
