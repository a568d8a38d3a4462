//! Reads raw entries of any topic, from a position up to the end that the topic had when reading started.
//!
//! The subscription is non-durable and leaves no state at the broker.

use std::ops::ControlFlow;
use std::time::Instant;

use super::entry_id::EntryId;
use super::reader::{Entry, EntryReader, SILENT_MAX, Start, UNNAMED};
use super::topic::{Cluster, RawEntry, TopicError};
use tidegate_pulsar::wire::Payload;

/// Number of messages that the broker may send ahead (Pulsar flow permits).
///
/// This equals the size of a batch from a gateway. The messages wait in the socket, not in memory.
const PERMITS: u32 = 1000;

/// Returns the position of the newest entry of `topic`, or `None` if the topic is empty.
///
/// Returns [`UNNAMED`] if the broker cannot report the position.
pub async fn newest(cluster: &Cluster, topic: &str) -> Result<Option<EntryId>, TopicError> {
    Ok(TopicRange::open(cluster, topic, Start::At(EntryId { ledger: 0, entry: 0 })).await?.end)
}

/// Returns the entry with the ID `position`, or `None` if the topic has no such entry or it is unreadable.
pub async fn entry_at(cluster: &Cluster, topic: &str, position: EntryId) -> Result<Option<Payload>, TopicError> {
    let mut range = TopicRange::of(EntryReader::open(cluster, topic, Start::At(position), 1).await?).await?;
    match range.next().await? {
        Some((found, payload)) if found == position => Ok(payload.ok()),
        _ => Ok(None),
    }
}

/// Returns the newest entry of `topic` and its position, or `None` if the topic is empty or that entry is unreadable.
pub async fn last_entry(cluster: &Cluster, topic: &str) -> Result<Option<(EntryId, Payload)>, TopicError> {
    let Some(position) = newest(cluster, topic).await?.filter(|end| *end != UNNAMED) else { return Ok(None) };
    Ok(entry_at(cluster, topic, position).await?.map(|entry| (position, entry)))
}

/// Calls `take` for each message currently in `topic`, stopping early if it returns `Break`. Prefetches up to `permits`
/// messages.
pub async fn read_all(
    cluster: &Cluster,
    topic: &str,
    permits: u32,
    mut take: impl FnMut(Entry) -> ControlFlow<()>,
) -> Result<(), TopicError> {
    let entries = EntryReader::open(cluster, topic, Start::First, permits).await?;
    let mut range = TopicRange::of(entries).await?;
    while let Some((position, payload)) = range.next().await? {
        let Ok(payload) = payload else { continue };
        if take(Entry::new(position, payload)).is_break() {
            break;
        }
    }
    Ok(())
}

/// Calls `take` for each message currently in `topic`, from `start` on.
pub async fn read_from(
    cluster: &Cluster,
    topic: &str,
    start: Start,
    mut take: impl FnMut(Entry),
) -> Result<(), TopicError> {
    let mut range = TopicRange::open(cluster, topic, start).await?;
    while let Some((position, payload)) = range.next().await? {
        if let Ok(payload) = payload {
            take(Entry::new(position, payload));
        }
    }
    Ok(())
}

/// A topic reader that ignores messages published after it was opened.
pub struct TopicRange {
    entries: EntryReader,
    last: Option<EntryId>,
    /// Position of the topic's last entry when this reader was opened. Holds the placeholder
    /// [`UNNAMED`] if the broker could not report it.
    pub end: Option<EntryId>,
}

impl TopicRange {
    pub async fn open(cluster: &Cluster, topic: &str, start: Start) -> Result<Self, TopicError> {
        Self::of(EntryReader::open(cluster, topic, start, PERMITS).await?).await
    }

    async fn of(mut entries: EntryReader) -> Result<Self, TopicError> {
        let end = entries.end().await?;
        Ok(Self { entries, last: None, end })
    }

    /// Returns the next entry (a message or a batch), or `None` at the end of the range. Must not be called again after
    /// a cancellation.
    pub async fn next(&mut self) -> Result<Option<RawEntry>, TopicError> {
        let started = Instant::now();
        while self.end.is_some() && self.last < self.end {
            if let Some(entry) = self.entries.next().await? {
                self.last = Some(entry.0);
                return Ok(Some(entry));
            }
            if self.entries.is_at_end {
                return Ok(None);
            }
            if started.elapsed() > SILENT_MAX {
                return Err(self.entries.silent(SILENT_MAX));
            }
        }
        Ok(None)
    }
}
