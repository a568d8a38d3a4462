//! Tracks commands that were passed to the receiver but not yet acknowledged to Pulsar. Decides when to request
//! redelivery and when to return flow permits. `[pure]`

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use bytes::Bytes;
use pulsar::message::proto::MessageIdData;

use crate::link::COMMANDS_MAX;

/// Delay before asking Pulsar to redeliver a command that could not be stored, for example because the disk is full.
pub const REDELIVERY_DELAY: Duration = Duration::from_secs(10);

/// Number of acknowledged commands that are remembered in order to recognize redeliveries.
///
/// This is more than can be in flight at once. The broker redelivers a command if its acknowledgment has not
/// arrived yet, or if it lost the acknowledgment when the topic moved (Pulsar 4.0.7).
const ACKED_MAX: usize = 4 * COMMANDS_MAX;

/// Position of an entry in its topic: ledger ID and entry ID.
pub type Key = (u64, u64);

pub fn key(id: &MessageIdData) -> Key {
    (id.ledger_id, id.entry_id)
}

#[derive(Debug)]
struct UnackedEntry {
    id: MessageIdData,
    /// A hash of its messages.
    digest: u64,
    /// Number of messages in this Pulsar entry that are still being processed.
    left: usize,
    needs_redelivery: bool,
    /// ID of the consumer that most recently received the entry.
    consumer: u64,
    permits: i32,
}

#[derive(Debug, PartialEq, Eq)]
pub enum EntryStatus {
    /// The entry is not a redelivery, so its commands must be processed.
    New,
    /// A redelivery of an entry that is still being processed. Its flow `permits` can be returned to the broker
    /// immediately.
    InProgress { permits: i32 },
    /// A redelivery of a finished entry, which must be acknowledged again.
    Acknowledged,
    /// The broker sent more entries than its permits allow.
    TooMany,
}

/// Tells the caller to acknowledge a finished entry and return its flow permits.
#[derive(Debug, PartialEq)]
pub struct AckInstruction {
    pub id: MessageIdData,
    /// ID of the consumer that received the entry. No acknowledgment is sent if that consumer has since been replaced.
    pub consumer: u64,
    pub permits: i32,
}

/// Device commands that are being processed and have not been acknowledged to Pulsar yet.
#[derive(Debug, Default)]
pub struct UnackedCommands {
    entries: BTreeMap<Key, UnackedEntry>,
    /// Positions and digests of the most recently acknowledged entries. A restored broker uses positions again.
    acked: VecDeque<(Key, u64)>,
    /// Time at which to request redelivery of entries that were not stored.
    redeliver_at: Option<Instant>,
    /// Pulsar flow permits to return to the broker with the next redelivery request.
    owed: i32,
}

impl UnackedCommands {
    /// Starts tracking a Pulsar entry with the commands in `messages`, and returns whether it is new or a redelivery.
    pub fn arrived(&mut self, id: &MessageIdData, consumer: u64, messages: &[Bytes], permits: i32) -> EntryStatus {
        let key = key(id);
        if let Some(entry) = self.entries.get_mut(&key) {
            if entry.consumer == consumer {
                return EntryStatus::InProgress { permits };
            }
            // The entry was redelivered after a reconnect, so its permits now belong to the new consumer.
            entry.consumer = consumer;
            entry.permits = permits;
            return EntryStatus::InProgress { permits: 0 };
        }
        let digest = BuildHasherDefault::<DefaultHasher>::default().hash_one(messages);
        if self.acked.contains(&(key, digest)) {
            return EntryStatus::Acknowledged;
        }
        if self.entries.len() >= COMMANDS_MAX {
            return EntryStatus::TooMany;
        }
        let left = messages.len();
        self.entries
            .insert(key, UnackedEntry { id: id.clone(), digest, left, needs_redelivery: false, consumer, permits });
        EntryStatus::New
    }

    /// Marks one command in a Pulsar entry as processed. Once all of them have succeeded, returns the acknowledgment to
    /// send.
    ///
    /// `consumer` is the currently open consumer.
    pub fn finish_message(
        &mut self,
        key: Key,
        acknowledge: bool,
        consumer: Option<u64>,
        now: Instant,
    ) -> Option<AckInstruction> {
        let entry = self.entries.get_mut(&key)?;
        entry.left = entry.left.saturating_sub(1);
        entry.needs_redelivery |= !acknowledge;
        if entry.left > 0 {
            return None;
        }
        let entry = self.entries.remove(&key)?;
        if !entry.needs_redelivery {
            self.acked.push_back((key, entry.digest));
            if self.acked.len() > ACKED_MAX {
                self.acked.pop_front();
            }
            return Some(AckInstruction { id: entry.id, consumer: entry.consumer, permits: entry.permits });
        }
        if consumer == Some(entry.consumer) {
            self.owed = self.owed.saturating_add(entry.permits);
            self.redeliver_at = self.redeliver_at.or(Some(now + REDELIVERY_DELAY));
        }
        None
    }

    /// Cancels the scheduled redelivery, because the next consumer receives all unacknowledged entries anyway.
    pub fn disconnected(&mut self) {
        self.redeliver_at = None;
        self.owed = 0;
    }

    /// Returns the time at which [`UnackedCommands::due`] must be called next.
    pub fn deadline(&self) -> Option<Instant> {
        self.redeliver_at
    }

    /// If redelivery is due, returns the number of flow permits to send with the request.
    pub fn due(&mut self, now: Instant) -> Option<i32> {
        if self.redeliver_at? > now {
            return None;
        }
        self.redeliver_at = None;
        Some(std::mem::take(&mut self.owed))
    }
}
