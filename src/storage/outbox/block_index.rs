//! Reads a segment's blocks directly from its file, without opening the sled database.
//!
//! sled stores each value unchanged and contiguously in its `db` file, and each of our values is a self-validating
//! block. A segment can therefore be read while sled writes it, and on a full or read-only disk. Damage costs only the
//! blocks that it hits.
//!
//! Opening the database would need disk space, modify the directory, and panic on many flipped bytes. It would also
//! *zero* everything after one, because sled treats the first unreadable message as the end of its log (see the test
//! `sled_database_recovery_fails_or_discards_data_after_one_corrupted_byte`).

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::block::{self, BlockHeader, BlockSearch};
use super::codec::{self, Codec};
use super::cursor::{SeqRange, uncovered};
use super::keys::KeyId;
use super::{Seq, StoredEvent};
use crate::bad_sectors::{self, ReadOutcome};

/// Number of bytes read from a segment file at a time.
///
/// It limits a reader's memory use. One read takes a fraction of a second, even on a slow SD card.
const CHUNK_BYTES: usize = 256 * 1024;

/// Name of sled's data file within a segment's directory.
pub const FILE: &str = "db";

/// The locations of a segment's blocks in its file. The file is reopened for each read, because an open file keeps its
/// disk space after deletion.
#[derive(Debug)]
pub struct BlockIndex {
    path: PathBuf,
    tag: u64,
    locations: Vec<BlockLocation>,
    read_mode: ReadMode,
    /// The offset that follows the last unreadable page, if there is one.
    unreadable_end: Option<u64>,
}

/// How often an unreadable page is tried before it reads as zeros. A block that it has changed fails its checksum.
#[derive(Clone, Copy, Debug)]
enum ReadMode {
    Once,
    Retrying,
}

#[derive(Clone, Copy, Debug)]
struct BlockLocation {
    offset: u64,
    head: BlockHeader,
}

impl BlockIndex {
    /// Indexes all valid blocks of the segment at `dir`. Retries unreadable pages, so missing events are lost.
    pub fn build(dir: &Path, tag: u64) -> io::Result<Self> {
        Self::find(dir, tag, ReadMode::Retrying)
    }

    /// Indexes the valid blocks without retries. If [`BlockIndex::has_unreadable_pages`], do not use the result to
    /// discard missing events, because the fault may be passing.
    pub fn salvage(dir: &Path, tag: u64) -> io::Result<Self> {
        Self::find(dir, tag, ReadMode::Once)
    }

    fn find(dir: &Path, tag: u64, read_mode: ReadMode) -> io::Result<Self> {
        let mut index = Self { path: dir.join(FILE), tag, locations: Vec::new(), read_mode, unreadable_end: None };
        let file = index.open()?;
        let mut places = BTreeMap::new();
        let mut unreadable_end = None;
        let read = |buffer: &mut [u8], offset| {
            let outcome = index.read_into(&file, buffer, offset)?;
            unreadable_end = outcome.unreadable.last().map(|range| range.end).or(unreadable_end);
            Ok(outcome.len)
        };
        each_block(tag, read, |offset, head| {
            places.insert((head.first, head.part.0), BlockLocation { offset, head });
        })?;
        index.locations = complete(places.into_values());
        index.unreadable_end = unreadable_end;
        Ok(index)
    }

    fn open(&self) -> io::Result<File> {
        let lane_dir = self.path.parent().and_then(Path::parent);
        match (self.read_mode, lane_dir) {
            (ReadMode::Retrying, Some(lane_dir)) => bad_sectors::open_retrying(&self.path, lane_dir),
            _ => File::open(&self.path),
        }
    }

    fn read_into(&self, file: &File, buffer: &mut [u8], offset: u64) -> io::Result<ReadOutcome> {
        match self.read_mode {
            ReadMode::Once => bad_sectors::read_once(file, buffer, offset),
            ReadMode::Retrying => bad_sectors::read_retrying(file, &self.path, buffer, offset),
        }
    }

    fn read_block(&self, file: &File, location: &BlockLocation) -> io::Result<Bytes> {
        let mut bytes = vec![0; location.head.total()];
        if self.read_into(file, &mut bytes, location.offset)?.len < bytes.len() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(bytes.into())
    }

    pub fn has_unreadable_pages(&self) -> bool {
        self.unreadable_end.is_some()
    }

    /// Returns whether an unreadable page may hold a block that is newer than all indexed ones.
    ///
    /// That is impossible if the newest block lies behind those pages, and sled has only appended to the file.
    pub fn may_hide_newer_blocks(&self) -> bool {
        let Some(unreadable_end) = self.unreadable_end else { return false };
        let is_appended = self.locations.is_sorted_by_key(|location| location.offset);
        !is_appended || self.locations.last().is_none_or(|newest| newest.offset < unreadable_end)
    }

    /// Drops the blocks that are not entirely within `range`.
    pub fn restrict(&mut self, range: RangeInclusive<Seq>) {
        self.locations.retain(|p| range.contains(&p.head.first) && range.contains(&p.head.last));
    }

    /// Returns the headers of all blocks, in sequence order.
    pub fn headers(&self) -> impl DoubleEndedIterator<Item = &BlockHeader> {
        self.locations.iter().map(|p| &p.head)
    }

    /// Returns the decoded size of all blocks' payloads, in bytes.
    pub fn payload_bytes(&self) -> u64 {
        self.headers().map(|h| h.decoded_len as u64).sum()
    }

    /// Returns the ID of the key that the segment is encrypted with, if any. There is only one, because a single
    /// process writes the whole segment.
    pub fn key(&self) -> io::Result<Option<KeyId>> {
        let Some(location) = self.locations.first() else { return Ok(None) };
        let file = File::open(&self.path)?;
        let stored = read_at(&file, location.offset + block::HEADER_LEN as u64, location.head.payload as u64)?;
        Ok(codec::key_of(location.head.form, &stored))
    }

    /// Drops blocks that have a valid checksum but fail authentication, which indicates tampering.
    pub fn remove_forged(&mut self, codec: &Codec) {
        let Ok(file) = File::open(&self.path) else { return };
        let locations = std::mem::take(&mut self.locations).into_iter();
        let genuine = |location: &BlockLocation| {
            let block = read_at(&file, location.offset, location.head.total() as u64).ok();
            block.is_none_or(|block| block::open(&block, &location.head, codec) != Err(codec::UnsealError::Changed))
        };
        self.locations = complete(locations.filter(genuine));
    }

    /// Returns the sub-ranges of `range` whose events are missing from the segment file.
    pub fn missing(&self, range: RangeInclusive<Seq>) -> Vec<SeqRange> {
        let (first, last) = range.into_inner();
        let present = self.headers().filter(|h| h.last >= first && h.first <= last);
        uncovered((first, last), present.map(|h| (h.first, h.last)))
    }

    /// Returns how many events in `range` were lost to corruption.
    ///
    /// The count excludes the `absent` events, which were deleted to free disk space.
    pub fn count_damaged(&self, range: SeqRange, absent: u64) -> u64 {
        let present: u64 = self.headers().filter(|head| head.part.0 == 0).map(|head| head.events).sum();
        (range.1 - range.0 + 1).saturating_sub(absent + present)
    }

    /// Reads all events at or after `from`, in order, about [`CHUNK_BYTES`] at a time. The caller must stop at
    /// the first error.
    pub fn batches(&self, from: Seq, codec: &Codec) -> impl Iterator<Item = io::Result<Vec<StoredEvent>>> {
        let mut next = from;
        std::iter::from_fn(move || {
            let batch = self.read(next, CHUNK_BYTES, codec);
            if let Ok(events) = &batch {
                next = events.last()?.seq + 1;
            }
            Some(batch)
        })
    }

    /// Reads the events at or after `from`, in order, until they reach `max_bytes` or the segment ends.
    pub fn read(&self, from: Seq, max_bytes: usize, codec: &Codec) -> io::Result<Vec<StoredEvent>> {
        let file = self.open()?;
        let mut out = Vec::new();
        let mut bytes = 0;
        let mut at = self.locations.partition_point(|p| p.head.last < from);
        while at < self.locations.len() && bytes < max_bytes {
            let run = self.run(at, max_bytes - bytes);
            let before = out.len();
            self.read_run(&file, &self.locations[at..run], from, codec, &mut out)?;
            bytes += out[before..].iter().map(|s: &StoredEvent| s.record.len()).sum::<usize>();
            at = run;
        }
        Ok(out)
    }

    /// Returns the exclusive end index of the blocks, starting at `at`, that one file read can fetch.
    fn run(&self, at: usize, max_bytes: usize) -> usize {
        let start = self.locations[at].offset;
        let limit = (max_bytes + block::VALUE_BYTES_MAX).min(CHUNK_BYTES) as u64;
        // Also limit the decoded size, because compressed blocks expand many times in memory.
        let mut opened = self.locations[at].head.decoded_len;
        let mut end = at + 1;
        while let Some(next) = self.locations.get(end) {
            let previous = &self.locations[end - 1];
            let follows = next.offset >= previous.offset + previous.head.total() as u64;
            opened += next.head.decoded_len;
            let fits =
                next.offset + next.head.total() as u64 <= start + limit && opened <= max_bytes + block::VALUE_BYTES_MAX;
            // All parts of a large event belong in one run, whatever its size.
            let continues = next.head.is_part() && next.head.part.0 > 0;
            if !(continues || (follows && fits)) {
                break;
            }
            end += 1;
        }
        end
    }

    fn read_run(
        &self,
        file: &File,
        locations: &[BlockLocation],
        from: Seq,
        codec: &Codec,
        out: &mut Vec<StoredEvent>,
    ) -> io::Result<()> {
        let Some((first, last)) = locations.first().zip(locations.last()) else { return Ok(()) };
        let span = (last.offset + last.head.total() as u64).checked_sub(first.offset);
        let chunk = match span {
            // If this read fails, read each block separately: the unreadable page may lie between blocks.
            Some(span) if span <= CHUNK_BYTES as u64 => {
                read_at(file, first.offset, span).ok().map(|bytes| (first.offset, bytes))
            }
            _ => None, // a large event, or one whose parts sled has moved
        };
        let mut whole = Vec::new();
        for location in locations {
            let bytes = match &chunk {
                Some((start, bytes)) if location.offset >= *start => {
                    // The offset is within the chunk, because the blocks of a run are consecutive.
                    let at = usize::try_from(location.offset - start).unwrap_or(usize::MAX).min(bytes.len());
                    bytes.slice(at..(at + location.head.total()).min(bytes.len()))
                }
                _ => self.read_block(file, location)?,
            };
            // Validate again: since indexing, the disk may have failed or thinning may have replaced the segment.
            let head = block::parse(&bytes, self.tag).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
            if head != location.head {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the block changed after the segment was indexed",
                ));
            }
            let payload = block::open(&bytes, &head, codec)?;
            if !head.is_part() {
                push_records(&head, &payload, from, out)?;
                continue;
            }
            whole.extend_from_slice(&payload);
            if head.part.0 + 1 == head.part.1 {
                push_records(&head, &Bytes::from(std::mem::take(&mut whole)), from, out)?;
            }
        }
        Ok(())
    }
}

pub fn push_records(head: &BlockHeader, payload: &Bytes, from: Seq, out: &mut Vec<StoredEvent>) -> io::Result<()> {
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, block::BlockError::Malformed);
    let events = block::events(head, payload).ok_or_else(malformed)?;
    out.extend(events.into_iter().skip_while(|event| event.seq < from));
    Ok(())
}

/// Returns the header of one block of the segment in `dir`, usually without reading the whole file.
pub fn any_header(dir: &Path, tag: u64) -> io::Result<Option<BlockHeader>> {
    let mut start = vec![0; 2 * block::VALUE_BYTES_MAX];
    let read = bad_sectors::read_once(&File::open(dir.join(FILE))?, &mut start, 0)?.len;
    match block::find(&start[..read], 0, tag) {
        BlockSearch::Block(_, head) => Ok(Some(head)),
        BlockSearch::More(_) => Ok(BlockIndex::salvage(dir, tag)?.headers().next().copied()),
    }
}

fn read_at(file: &File, offset: u64, len: u64) -> io::Result<Bytes> {
    let mut bytes = vec![0; usize::try_from(len).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes.into())
}

/// Scans the file that `read` reads for valid blocks, and passes the offset and header of each to `seen`.
fn each_block(
    tag: u64,
    mut read: impl FnMut(&mut [u8], u64) -> io::Result<usize>,
    mut seen: impl FnMut(u64, BlockHeader),
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut start = 0_u64;
    let mut filled = 0_usize; // buffer[..filled] holds the file from offset `start`
    loop {
        let got = read(&mut buffer[filled..], start + filled as u64)?;
        filled += got;
        let mut at = 0;
        while at < filled {
            match block::find(&buffer[..filled], at, tag) {
                BlockSearch::Block(found_at, head) => {
                    seen(start + found_at as u64, head);
                    at = found_at + head.total();
                }
                // At the end of the file, an incomplete block can never be completed, so skip it.
                BlockSearch::More(found_at) if got == 0 => at = found_at + 1,
                BlockSearch::More(found_at) => {
                    at = found_at;
                    break;
                }
            }
        }
        if got == 0 {
            return Ok(());
        }
        buffer.copy_within(at..filled, 0);
        start += at as u64;
        filled -= at;
    }
}

/// Drops the parts of large events that are incomplete.
fn complete(locations: impl Iterator<Item = BlockLocation>) -> Vec<BlockLocation> {
    let mut out: Vec<BlockLocation> = Vec::new();
    let mut parts = 0_usize; // number of parts of an incomplete event at the end of `out`
    for location in locations {
        let (part, of) = location.head.part;
        let continues = parts == usize::from(part)
            && (parts == 0 || out.last().is_some_and(|p| p.head.first == location.head.first && p.head.part.1 == of));
        if !continues {
            out.truncate(out.len() - parts);
            parts = 0;
            if part != 0 {
                continue;
            }
        }
        out.push(location);
        parts = if part + 1 == of { 0 } else { parts + 1 };
    }
    out.truncate(out.len() - parts);
    out
}
