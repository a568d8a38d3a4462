//! A topic's entries on disk: a list of segment files, each of which is one of Pulsar's ledgers.
//!
//! Ledger IDs rise across all topics and are never reused. A segment is written only by the process that created it.

mod inspection;
mod reader;
pub mod record;
mod recovery;
mod segment;
#[cfg(test)]
mod tests;

use std::io;
use std::ops::Range;

use pulsar::message::proto::MessageIdData;

pub use inspection::Inspection;
pub use recovery::{Recovered, recover};
pub use segment::Segment;

use crate::entry::{Entry, Offset};
use crate::subscription::Window;

/// The ledger or entry ID that stands for none: -1 as a signed Java `long`.
pub const NONE: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastEntry {
    pub offset: Offset,
    /// Number of messages, if the entry is a batch.
    pub batch: Option<i32>,
}

impl LastEntry {
    pub fn of(entry: &Entry) -> Self {
        Self { offset: entry.offset, batch: entry.metadata.batch }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Log {
    /// Oldest first.
    pub segments: Vec<Segment>,
    /// The offset that follows the last synced entry.
    pub end: Offset,
    pub last: Option<LastEntry>,
    /// The time at which the last segment was created, if it may still be written.
    pub open_since_ms: Option<u64>,
    /// Segments from this ledger on must stay, because the deduplication state is restored from them.
    pub snapshot_ledger: u64,
}

impl Log {
    pub fn range(&self) -> Range<Offset> {
        self.segments.first().map_or(self.end, |first| first.base)..self.end
    }

    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Returns the offset that follows the segment at `index`.
    pub fn end_of(&self, index: usize) -> Offset {
        self.segments.get(index + 1).map_or(self.end, |next| next.base)
    }

    /// Returns the segment that holds `offset`, and its end.
    pub fn locate(&self, offset: Offset) -> Option<(&Segment, Offset)> {
        let index = self.segments.partition_point(|segment| segment.base <= offset).checked_sub(1)?;
        Some((&self.segments[index], self.end_of(index))).filter(|(_, end)| offset < *end)
    }

    /// Returns the ledger and entry ID at `offset`.
    pub fn id(&self, offset: Offset) -> Option<(u64, u64)> {
        self.locate(offset).map(|(segment, _)| (segment.ledger, offset - segment.base))
    }

    /// Returns the ID of the entry before `offset`, which is Pulsar's mark-delete position for a cursor there.
    pub fn id_before(&self, offset: Offset) -> (u64, u64) {
        let start = (self.segments.first().map_or(NONE, |first| first.ledger), NONE);
        offset.checked_sub(1).and_then(|previous| self.id(previous)).unwrap_or(start)
    }

    /// Returns the offset of the first entry whose ID is not below `id`. Pulsar's IDs are signed.
    pub fn seek(&self, id: &MessageIdData) -> Offset {
        let index = self.segments.partition_point(|segment| segment.ledger.cast_signed() < id.ledger_id.cast_signed());
        match self.segments.get(index) {
            Some(segment) if segment.ledger == id.ledger_id => {
                segment.base.saturating_add(id.entry_id.cast_signed().max(0).cast_unsigned()).min(self.end_of(index))
            }
            Some(segment) => segment.base,
            None => self.end,
        }
    }

    /// Returns the offset of the entry with exactly this ID.
    pub fn offset(&self, id: &MessageIdData) -> Option<Offset> {
        Some(self.seek(id)).filter(|offset| self.id(*offset) == Some((id.ledger_id, id.entry_id)))
    }

    /// Finds the first entry published at or after `time_ms`. Like Pulsar, it assumes that publish times rise. Blocks.
    pub fn seek_time(&self, time_ms: u64) -> io::Result<Offset> {
        let Range { start: mut low, end: mut high } = self.range();
        while low < high {
            let middle = low + (high - low) / 2;
            let window = self.locate(middle).map(|(segment, end)| segment.read(middle, end, 1)).transpose()?;
            match window.as_ref().and_then(Window::first) {
                Some(entry) if entry.metadata.published_ms < time_ms => low = entry.offset + 1,
                _ => high = middle,
            }
        }
        Ok(low)
    }
}
