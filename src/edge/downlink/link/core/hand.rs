//! Tracks commands that were passed to the receiver but not yet acknowledged to Pulsar. Decides when to request
//! redelivery and when to return flow permits. [pure]

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use pulsar::message::proto::MessageIdData;

use crate::downlink::link::COMMANDS_MAX;

/// Delay before requesting redelivery of a command that was not stored, because a full disk needs time to free space.
pub const AGAIN_AFTER: Duration = Duration::from_secs(10);

/// Number of acknowledged commands remembered to recognize redeliveries. It exceeds the number that can be
/// unacknowledged or in flight.
///
/// The broker redelivers if the acknowledgment has not arrived yet, or if it lost the acknowledgment when the topic
/// moved (Pulsar 4.0.7).
const TAKEN_MAX: usize = 4 * COMMANDS_MAX;

/// Position of an entry in its topic: ledger ID and entry ID.
pub type Key = (u64, u64);

pub fn key(id: &MessageIdData) -> Key {
    (id.ledger_id, id.entry_id)
}

#[derive(Debug)]
struct Held {
    id: MessageIdData,
    /// Number of the entry's messages that the receiver has not finished with.
    left: usize,
    refused: bool,
    /// ID of the consumer that most recently received the entry.
    consumer: u64,
    permits: i32,
}

/// Classification of an entry that has arrived from the broker.
#[derive(Debug, PartialEq, Eq)]
pub enum Arrival {
    /// A new entry, to be passed to the receiver.
    New,
    /// A redelivery of an entry that the receiver still has. `permits` can be returned immediately.
    Known {
        permits: i32,
    },
    /// A redelivery of a finished entry, which must be acknowledged again.
    Taken,
    /// The broker sent more entries than its permits allow.
    TooMany,
}

/// Tells the caller to acknowledge a finished entry and return its flow permits.
#[derive(Debug, PartialEq)]
pub struct Over {
    pub id: MessageIdData,
    /// The consumer that received the entry. Nothing is sent if it has been replaced since.
    pub consumer: u64,
    pub permits: i32,
}

/// Commands that were passed to the receiver but not yet acknowledged to Pulsar.
#[derive(Debug, Default)]
pub struct Hand {
    held: BTreeMap<Key, Held>,
    /// Positions of the most recently acknowledged entries.
    taken: VecDeque<Key>,
    /// Time at which to request redelivery of entries that were not stored.
    again: Option<Instant>,
    /// Flow permits used by the entries that await redelivery.
    owed: i32,
}

impl Hand {
    /// Registers entry `id`, which `consumer` received and which contains `messages` messages.
    pub fn arrived(&mut self, id: &MessageIdData, consumer: u64, messages: usize, permits: i32) -> Arrival {
        let key = key(id);
        if let Some(held) = self.held.get_mut(&key) {
            if held.consumer == consumer {
                return Arrival::Known { permits };
            }
            // The entry was redelivered after a reconnect, so its permits now belong to the new consumer.
            (held.consumer, held.permits) = (consumer, permits);
            return Arrival::Known { permits: 0 };
        }
        if self.taken.contains(&key) {
            return Arrival::Taken;
        }
        if self.held.len() >= COMMANDS_MAX {
            return Arrival::TooMany;
        }
        self.held.insert(key, Held { id: id.clone(), left: messages, refused: false, consumer, permits });
        Arrival::New
    }

    /// Records that the receiver has finished with one message of entry `key`, and returns an instruction once the
    /// whole entry can be acknowledged. `consumer` is the currently open consumer.
    pub fn settled(&mut self, key: Key, taken: bool, consumer: Option<u64>, now: Instant) -> Option<Over> {
        let held = self.held.get_mut(&key)?;
        held.left = held.left.saturating_sub(1);
        held.refused |= !taken;
        if held.left > 0 {
            return None;
        }
        let held = self.held.remove(&key)?;
        if !held.refused {
            self.taken.push_back(key);
            if self.taken.len() > TAKEN_MAX {
                self.taken.pop_front();
            }
            return Some(Over { id: held.id, consumer: held.consumer, permits: held.permits });
        }
        if consumer == Some(held.consumer) {
            self.owed = self.owed.saturating_add(held.permits);
            self.again = self.again.or(Some(now + AGAIN_AFTER));
        }
        None
    }

    /// Cancels the scheduled redelivery, because the next consumer receives all unacknowledged entries anyway.
    pub fn disconnected(&mut self) {
        (self.again, self.owed) = (None, 0);
    }

    /// Returns the time at which [`UnackedCommands::due`] must be called next.
    pub fn deadline(&self) -> Option<Instant> {
        self.again
    }

    /// If redelivery is due, returns the number of flow permits to send with the request.
    pub fn due(&mut self, now: Instant) -> Option<i32> {
        self.again.filter(|at| *at <= now)?;
        self.again = None;
        Some(std::mem::take(&mut self.owed))
    }
}
