//! Finds a topic's end and its deduplication state, when the topic is first used after a start.
//!
//! Each segment starts with a snapshot of that state, so normally only the last one is read. Nothing is written: the
//! next entry goes to a new segment, whose name says where the old one ends.

use std::io;

use super::record::{self, SNAPSHOT};
use super::{LastEntry, Segment};
use crate::dedup::Dedup;
use crate::entry::Offset;

#[derive(Debug, Default)]
pub struct Recovered {
    pub dedup: Dedup,
    pub last: Option<LastEntry>,
    /// The offset that follows the last entry, even if that entry is damaged.
    pub end: Offset,
    /// The ledger of the newest segment with an intact snapshot.
    pub snapshot_ledger: Option<u64>,
}

pub fn recover(segments: &[Segment]) -> io::Result<Recovered> {
    let mut all = Recovered::default();
    let mut next_base = None;
    for segment in segments.iter().rev() {
        let found = match next_base {
            Some(end) => scan(segment, end)?.0,
            None => scan_last(segment)?,
        };
        next_base = Some(segment.base);
        if all.snapshot_ledger.is_none() {
            all.dedup.inherit(found.dedup);
            all.snapshot_ledger = found.snapshot_ledger;
        }
        all.last = all.last.or(found.last);
        all.end = all.end.max(found.end);
        if all.snapshot_ledger.is_some() && all.last.is_some() {
            break;
        }
    }
    Ok(all)
}

fn scan_last(segment: &Segment) -> io::Result<Recovered> {
    // After `kill -9`, the last records may be only in the page cache. They are about to count as stored.
    segment.records(0)?.sync()?;
    match scan(segment, Offset::MAX)? {
        // Records behind a torn write had no receipt. Keeping them would make the lost ones look like duplicates.
        (_, Some(torn_at)) => Ok(scan(segment, torn_at)?.0),
        (found, None) => Ok(found),
    }
}

/// Reads the entries below `end`. Also returns the first offset behind a gap in the last commit, if it has one.
fn scan(segment: &Segment, end: Offset) -> io::Result<(Recovered, Option<Offset>)> {
    let mut found = Recovered::default();
    let mut records = segment.records(0)?;
    let mut torn: Option<(u64, Offset)> = None;
    while let Some(record) = records.next()? {
        if record.head.entry == SNAPSHOT {
            found.dedup.restore(&record.body);
            found.snapshot_ledger = Some(segment.ledger);
            continue;
        }
        if record.head.is_marker() {
            found.end = end.min(segment.base + u64::from(record.head.entry));
            torn = None;
            continue;
        }
        let Some(entry) = segment.entry(&record).filter(|entry| entry.offset < end) else { break };
        let settled = u64::from(record.head.settled);
        // A later commit proves that an earlier gap is damage. So does a gap that ends where this commit starts.
        let gap = (record.follows_gap && record.position > settled).then_some((settled, entry.offset));
        torn = torn.filter(|(commit, _)| *commit == settled).or(gap);
        if let Some((Some((producer, highest)), _)) = record::split_body(&record.body) {
            found.dedup.store(producer, highest, entry.offset, None);
        }
        found.last = Some(LastEntry::of(&entry));
        found.end = entry.offset + 1;
    }
    Ok((found, torn.map(|(_, offset)| offset)))
}
