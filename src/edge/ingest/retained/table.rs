//! Remembers the last value of each bridged topic, and decides whether a message is a replay of it. `[pure]`
//!
//! ```text
//! body:  (topic hash u64 · payload hash u64 · changes u32 · is_retained u8) per topic
//! ```
//! Numbers are little-endian. The hashes must be the same in every version.

use std::collections::HashMap;

use tidegate_common::sys::digest::sha256;
use tidegate_common::sys::fields::FieldReader;
use tidegate_common::sys::state_file::{FormatError, HEADER_BYTES_MAX, StateFormat};
use tidegate_mqtt::broker::EventId;
use tidegate_mqtt::broker::record::{self, AppMessage};

/// Maximum number of topics of all bridges together. They take about 7 MB of memory.
const TOPICS_MAX: usize = 100_000;

const FORMAT: StateFormat = StateFormat::new("bridge-values", 1, FILE_BYTES_MAX as u64);
const ENTRY_BYTES: usize = 21;

/// Size of the file of a full table, in bytes.
pub const FILE_BYTES_MAX: usize = HEADER_BYTES_MAX + TOPICS_MAX * ENTRY_BYTES;

/// The payload hash of a topic without a value. [`record::digest`] never returns it.
const NO_VALUE: u64 = 0;

/// The hashes of a message's sender and topic, and of its payload.
#[derive(Clone, Copy, Debug)]
pub struct Value {
    topic: u64,
    payload: u64,
}

impl Value {
    pub fn new(sender: &[u8], message: &AppMessage) -> Self {
        let [a, b, c, d, e, f, g, h, ..] = sha256(&[sender, message.topic.as_bytes()].concat());
        let topic = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
        Self { topic, payload: record::digest(&message.topic, &message.payload) }
    }
}

/// Whether a bridged message appears to be live or a replayed retained message, judging by its retain flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    Live,
    Replay,
}

/// Whether a bridged message is new, or a retained one that the other broker replays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Age {
    /// The message was published while the bridge was subscribed.
    #[default]
    Live,
    /// The message is a retained value of unknown age that is not stored yet.
    Replay,
    /// A replayed retained message that duplicates the last value received on its topic.
    Known,
}

#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    pub value: Value,
    pub age: Age,
    /// Whether the remote broker has ever replayed a retained message on this topic.
    pub is_retained: bool,
    changes: u32,
}

impl Arrival {
    /// Returns the event ID for a replay. It stays the same until another value of the topic is stored, so the outbox
    /// recognizes the replay if the gateway was killed before it saved the table.
    pub fn event_id(&self) -> EventId {
        EventId { session: self.value.topic ^ self.value.payload, number: self.changes.into() }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unsaved {
    #[default]
    Nothing,
    LiveValues,
    Replays,
}

#[derive(Debug, Default)]
struct Entry {
    /// Hash of the topic's last payload that was stored in the outbox.
    ///
    /// Only this hash is persisted. Otherwise, a value that was never stored could be skipped as a duplicate after a
    /// crash.
    stored: u64,
    changes: u32,
    is_retained: bool,
    /// ID of the bridge task that received the topic's most recent message.
    reader: u64,
    /// The last payload that arrived, which may still be in flight to the outbox.
    seen: u64,
}

#[derive(Debug, Default)]
pub struct Table {
    entries: HashMap<u64, Entry>,
    pub unsaved: Unsaved,
}

impl Table {
    /// Determines whether a bridged message is new or a replayed retained message.
    ///
    /// Call it once per message, in order of arrival. `reader` must not be 0.
    pub fn arrive(&mut self, reader: u64, value: Value, evidence: Evidence) -> Arrival {
        if self.entries.len() >= TOPICS_MAX && !self.entries.contains_key(&value.topic) {
            self.evict();
        }
        let entry = self.entries.entry(value.topic).or_default();
        if entry.reader != reader {
            entry.reader = reader;
            entry.seen = entry.stored;
        }
        let previous = std::mem::replace(&mut entry.seen, value.payload);
        let age = match evidence {
            Evidence::Replay if previous == value.payload => Age::Known,
            Evidence::Replay => Age::Replay,
            Evidence::Live => Age::Live,
        };
        if evidence == Evidence::Replay && !entry.is_retained {
            entry.is_retained = true;
            self.unsaved = Unsaved::Replays;
        }
        Arrival { value, age, is_retained: entry.is_retained, changes: entry.changes }
    }

    /// Records that a message has reached the outbox.
    pub fn stored(&mut self, arrival: &Arrival) {
        let Value { topic, payload } = arrival.value;
        if let Some(entry) = self.entries.get_mut(&topic).filter(|entry| entry.stored != payload) {
            entry.stored = payload;
            entry.changes = entry.changes.wrapping_add(1);
            let change = if arrival.age == Age::Live { Unsaved::LiveValues } else { Unsaved::Replays };
            self.unsaved = self.unsaved.max(change);
        }
    }

    /// Evicts a quarter of the topics, starting with those not known to have a retained message.
    fn evict(&mut self) {
        let mut excess = TOPICS_MAX / 4;
        for is_retained in [false, true] {
            self.entries.retain(|_, entry| {
                let goes = excess > 0 && entry.is_retained == is_retained;
                excess -= usize::from(goes);
                !goes
            });
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (topic, entry) in self.entries.iter().filter(|(_, e)| e.stored != NO_VALUE || e.is_retained) {
            out.extend_from_slice(&topic.to_le_bytes());
            out.extend_from_slice(&entry.stored.to_le_bytes());
            out.extend_from_slice(&entry.changes.to_le_bytes());
            out.push(entry.is_retained.into());
        }
        FORMAT.encode(&out)
    }

    pub fn decode(file: &[u8]) -> Result<Self, FormatError> {
        let body = FORMAT.decode(file)?;
        let entry = |bytes: &[u8]| {
            let mut from = FieldReader(bytes);
            let topic = from.u64()?;
            let stored = from.u64()?;
            let changes = from.u32()?;
            let is_retained = from.bool()?;
            Some((topic, Entry { stored, changes, is_retained, ..Entry::default() }))
        };
        let entries = body.chunks(ENTRY_BYTES).map(entry).collect::<Option<_>>();
        Ok(Self { entries: entries.ok_or(FormatError::UnknownContent)?, ..Self::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::Age::{Known, Live, Replay};
    use super::*;
    use tidegate_common::formats::Sample;

    /// Passes payloads of one topic through the table, and stores each.
    fn ages(table: &mut Table, reader: u64, evidence: Evidence, payloads: &[u64]) -> Vec<Age> {
        let store = |&payload: &u64| {
            let arrival = table.arrive(reader, Value { topic: 0, payload }, evidence);
            table.stored(&arrival);
            arrival.age
        };
        payloads.iter().map(store).collect()
    }

    #[test]
    fn bridge_skips_replayed_retained_message_only_if_equal_to_topics_last_value() {
        let table = &mut Table::default();
        assert_eq!(ages(table, 1, Evidence::Replay, &[7, 7]), [Replay, Known]);
        assert_eq!(ages(table, 1, Evidence::Live, &[7, 8]), [Live, Live]);
        assert_eq!(ages(table, 2, Evidence::Replay, &[8, 7]), [Known, Replay]);
    }

    #[test]
    fn bridge_does_not_deduplicate_retained_value_that_never_reached_the_outbox() {
        let mut table = Table::default();
        ages(&mut table, 1, Evidence::Replay, &[7]);
        table.arrive(1, Value { topic: 0, payload: 8 }, Evidence::Live);
        let file = table.encode();
        assert_eq!(ages(&mut table, 2, Evidence::Replay, &[8]), [Replay]);
        assert_eq!(ages(&mut Table::decode(&file).unwrap(), 1, Evidence::Replay, &[8]), [Replay]);
        assert_eq!(ages(&mut Table::decode(&file).unwrap(), 1, Evidence::Replay, &[7]), [Known]);
    }

    #[test]
    fn damaged_retained_table_file_is_rejected() {
        let mut table = Table::default();
        ages(&mut table, 1, Evidence::Replay, &[7]);
        let file = table.encode();
        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            assert!(Table::decode(&flipped).is_err() && Table::decode(&file[..at]).is_err(), "{at}");
        }
    }

    #[test]
    fn full_bridge_deduplication_table_evicts_non_retained_topics_first() {
        let mut table = Table::default();
        ages(&mut table, 1, Evidence::Replay, &[7]);
        for topic in 1..2 * TOPICS_MAX as u64 {
            let arrival = table.arrive(1, Value { topic, payload: 1 }, Evidence::Live);
            table.stored(&arrival);
            assert!(table.entries.len() <= TOPICS_MAX);
        }
        assert!(table.encode().len() <= FILE_BYTES_MAX);
        assert_eq!(ages(&mut table, 2, Evidence::Replay, &[7]), [Known]);
    }

    #[test]
    fn table_and_its_hashes_keep_their_format() {
        let message = AppMessage {
            topic: "door".into(),
            qos: tidegate_mqtt::packet::QoS::AtLeastOnce,
            retain: true,
            payload: "open".into(),
            properties: None,
            expires_at: None,
            publisher: None,
        };
        let value = Value::new(b"plant", &message);
        let mut table = Table::default();
        let arrival = table.arrive(1, value, Evidence::Replay);
        table.stored(&arrival);
        Sample::named("bridge-values.hex").check_records([table.encode()]);
        assert_eq!(Table::decode(&table.encode()).unwrap().arrive(1, value, Evidence::Replay).age, Known);
    }
}
