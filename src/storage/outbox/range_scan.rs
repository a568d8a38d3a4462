//! Reads a range of a lane's events once, and little else.
//!
//! A [`BlockIndex`] reads a whole segment before its first event. But sled usually only appends to the file, so a binary
//! search finds the place. Wherever the blocks do not follow each other, the index takes over.

use std::fs::File;
use std::io;
use std::ops::{ControlFlow, RangeInclusive};
use std::os::unix::fs::FileExt as _;

use bytes::Bytes;

use super::block::{self, BlockHeader, BlockSearch};
use super::block_index::{self, BlockIndex};
use super::lane::{OutboxLane, ReadSource};
use super::packing::SegmentGuard;
use super::{Seq, StoredEvent};

/// The size of the first read at a new place. Each further one is twice as large, up to [`READ_BYTES_MAX`].
const READ_BYTES_MIN: usize = 2048;
const READ_BYTES_MAX: usize = 32 << 10;
/// The binary search ends this close before the block.
const NEAR_BYTES: u64 = 8 << 10;

/// Passes the events of `range` to `visit`, until that breaks. Returns whether none was missing until then.
pub fn scan(
    lane: &OutboxLane,
    range: RangeInclusive<Seq>,
    visit: &mut dyn FnMut(StoredEvent) -> ControlFlow<()>,
) -> io::Result<bool> {
    let mut scan = Scan { lane, next: *range.start(), last: *range.end(), is_complete: true, visit };
    while !scan.is_done() {
        let source = lane.state().find(scan.next, READ_BYTES_MAX);
        match source {
            ReadSource::Memory(blocks) => {
                for block in &blocks {
                    scan.pass_block(&block.head, &block.payload)?;
                }
            }
            ReadSource::Segment(first, last) => {
                scan.skip_to(first);
                scan.read_segment(first, last)?;
                scan.skip_to(last + 1);
            }
            ReadSource::Pending => scan.skip_to(Seq::MAX),
        }
    }
    Ok(scan.is_complete)
}

struct Scan<'s> {
    lane: &'s OutboxLane,
    next: Seq,
    /// Becomes 0 when `visit` breaks.
    last: Seq,
    is_complete: bool,
    visit: &'s mut dyn FnMut(StoredEvent) -> ControlFlow<()>,
}

/// The blocks of a segment's file, from some offset on.
struct Blocks<'f> {
    file: &'f File,
    tag: u64,
    /// The offset of the first byte after `unread`.
    end: u64,
    unread: Bytes,
    read_bytes: usize,
}

impl Scan<'_> {
    fn is_done(&self) -> bool {
        self.next > self.last
    }

    fn skip_to(&mut self, seq: Seq) {
        if seq > self.next && !self.is_done() {
            self.is_complete = false;
            self.next = seq;
        }
    }

    fn pass(&mut self, events: Vec<StoredEvent>) {
        for event in events {
            self.skip_to(event.seq);
            if self.is_done() {
                return;
            }
            self.next = event.seq + 1;
            if (self.visit)(event).is_break() {
                self.last = 0;
            }
        }
    }

    fn pass_block(&mut self, head: &BlockHeader, payload: &Bytes) -> io::Result<()> {
        let mut events = Vec::new();
        block_index::push_records(head, payload, self.next, &mut events)?;
        self.pass(events);
        Ok(())
    }

    fn read_segment(&mut self, first: Seq, last: Seq) -> io::Result<()> {
        if let Err(error) = self.read_in_place(first, last) {
            tracing::debug!(lane = self.lane.name, %error, "cannot search a segment; indexing it");
        }
        if self.is_done() || self.next > last {
            return Ok(());
        }
        match self.read_with_index(first, last) {
            // The segment has yielded its space meanwhile.
            Err(_) if self.lane.state().oldest() > last => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.lane.lose_missing_segment(self.next, last),
            result => result,
        }
    }

    /// Reads as long as each block continues the one before it.
    fn read_in_place(&mut self, first: Seq, last: Seq) -> io::Result<()> {
        let file = File::open(self.lane.segment_dir(first).join(block_index::FILE))?;
        // The kernel would read ahead by up to several megabytes, which is more than most ranges have.
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random)?;
        let tag = self.lane.settings.tag;
        let mut blocks = Blocks::at(&file, tag, search(&file, tag, self.next)?);
        while !self.is_done()
            && self.next <= last
            && let Some((head, bytes)) = blocks.next()?
        {
            if head.last < self.next {
                continue;
            }
            if head.first > self.next || head.last > last || head.is_part() {
                break;
            }
            self.pass_block(&head, &block::open(&bytes, &head, &self.lane.settings.codec)?)?;
        }
        Ok(())
    }

    fn read_with_index(&mut self, first: Seq, last: Seq) -> io::Result<()> {
        let lane = self.lane;
        let guard = SegmentGuard::new(lane, first, last);
        let mut index = BlockIndex::build(&lane.segment_dir(first), lane.settings.tag)?;
        index.restrict(first..=guard.last);
        index.remove_forged(&lane.settings.codec);
        lane.report_damage(first, &index, self.next..=guard.last)?;
        for events in index.batches(self.next, &lane.settings.codec) {
            self.pass(events?);
            if self.is_done() {
                break;
            }
        }
        Ok(())
    }
}

impl<'f> Blocks<'f> {
    fn at(file: &'f File, tag: u64, offset: u64) -> Self {
        Self { file, tag, end: offset, unread: Bytes::new(), read_bytes: READ_BYTES_MIN }
    }

    fn next(&mut self) -> io::Result<Option<(BlockHeader, Bytes)>> {
        loop {
            match block::find(&self.unread, 0, self.tag) {
                BlockSearch::Block(at, head) => {
                    let block = self.unread.split_to(at + head.total()).split_off(at);
                    return Ok(Some((head, block)));
                }
                BlockSearch::More(at) => {
                    let mut bytes = self.unread[at..].to_vec();
                    let kept = bytes.len();
                    bytes.resize(kept + self.read_bytes, 0);
                    let count = self.file.read_at(&mut bytes[kept..], self.end)?;
                    if count == 0 {
                        return Ok(None);
                    }
                    bytes.truncate(kept + count);
                    self.end += count as u64;
                    self.unread = bytes.into();
                    self.read_bytes = READ_BYTES_MAX.min(2 * self.read_bytes);
                }
            }
        }
    }
}

/// Returns an offset shortly before the block with the event `seq`, if the file has its blocks in order.
fn search(file: &File, tag: u64, seq: Seq) -> io::Result<u64> {
    let mut before = 0;
    let mut after = file.metadata()?.len();
    while after - before > NEAR_BYTES {
        let middle = before + (after - before) / 2;
        match Blocks::at(file, tag, middle).next()? {
            Some((head, _)) if head.first <= seq => before = middle,
            _ => after = middle,
        }
    }
    Ok(before)
}
