//! Writes commits to a lane's segments: fills the active segment, rotates it when full, and starts a new one after a
//! failure.
//!
//! A segment is never written again after a failure. When fdatasync fails, the kernel forgets which pages it could not
//! write, so a later success proves nothing about them. Acknowledged events precede the failure and stay. The failed
//! commit's events are ignored, because the next segment starts right after the last acknowledged event, and a segment
//! ends where the next begins.

use std::any::Any;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;

use super::block::EncodedBlock;
use super::disk_budget::OutOfSpace;
use super::lane::{CachedBlock, OutboxLane, SegmentInfo};
use super::maintenance;
use super::metadata::SegmentSummary;
use super::room::RefusedAppend;
use super::segment::{self, ActiveSegment, EVENTS_MAX, PreparedSegment, SPARE};
use super::{AppendError, Seq, usage};
use crate::disk_space::{INODES_REMEDY, Inodes};
use tidegate_common::sys::files;
use tidegate_common::sys::tasks::panic_message;
use tidegate_config::edge::OnFull;

/// Minimum time after a failed commit before the disk is tried again.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Maximum bytes that sled adds to an append: the list of trees (128 names), two empty pages and headers.
const APPEND_OVERHEAD_BYTES: u64 = 4096;

/// Writes a lane's commits to its segments. Owned by the committer thread.
pub struct SegmentWriter {
    lane: Arc<OutboxLane>,
    active: Option<ActiveSegment>,
    /// Bytes of a newly created segment that already count against the disk budget, and must not be counted twice.
    counted: u64,
    /// Bytes of the budget that are reserved for the current commit.
    reserved: u64,
    failed: Option<(AppendError, Instant)>,
}

struct SegmentWrite {
    first: Seq,
    last: Seq,
    payload: u64,
    disk: u64,
}

impl SegmentWriter {
    /// Creates a writer without an active segment. The first commit opens one.
    pub fn new(lane: Arc<OutboxLane>) -> Self {
        Self { lane, active: None, counted: 0, reserved: 0, failed: None }
    }

    /// Reserves disk space for an append of `bytes`. Must be followed by [`SegmentWriter::commit`].
    pub fn admit(&mut self, bytes: u64, sender: Option<&str>) -> Result<(), AppendError> {
        if bytes == 0 {
            return Ok(());
        }
        if let Some((error, at)) = &self.failed
            && at.elapsed() < RETRY_AFTER
        {
            return Err(error.clone());
        }
        let needed = bytes + bytes / 8 + APPEND_OVERHEAD_BYTES;
        let reserved = self
            .lane
            .reserve(needed, self.reserved, sender)
            .or_else(|_| self.lane.settings.evictor.reserve(&self.lane, needed, self.reserved, sender));
        reserved.map_err(|short| self.refuse(needed, sender, short))?;
        self.reserved += needed;
        Ok(())
    }

    /// Notes in the lane's state that `needed` bytes did not fit, unless that is the sender's own doing.
    fn refuse(&self, needed: u64, sender: Option<&str>, short: OutOfSpace) -> AppendError {
        if !sender.is_some_and(|sender| self.is_over_share(sender, needed, &short)) {
            let mut state = self.lane.state();
            if sender.is_some() {
                let bytes = state.refused_sender.as_ref().map_or(needed, |earlier| earlier.bytes.max(needed));
                state.refused_sender = Some(RefusedAppend { reason: short.reason.clone(), bytes });
            }
            if !short.share {
                state.refusing = Some(short.reason.clone());
                state.lacked_space = true;
            }
        }
        let lane = self.lane.name.clone();
        if !short.share {
            return AppendError::Full { lane, reason: short.reason };
        }
        let sender = sender.unwrap_or_default();
        if self.lane.log_throttle.should_log(&format!("{sender} has used up its share")) {
            tracing::warn!(
                lane,
                sender,
                reason = short.reason,
                "rejecting events from a sender that has used up its share of the disk"
            );
        }
        AppendError::OverShare { lane, reason: short.reason }
    }

    /// A sender that holds less than it asks for has not filled the outbox. Nor does a share matter once the outbox has
    /// no room for anybody.
    fn is_over_share(&self, sender: &str, needed: u64, short: &OutOfSpace) -> bool {
        let policy = self.lane.policy();
        let held = if short.lane_limit {
            (policy.on_full == OnFull::Refuse).then(|| self.lane.usage.used_by(sender))
        } else {
            self.lane.settings.evictor.used_by(sender, &policy)
        };
        let Some(held) = held.filter(|held| *held >= needed) else { return false };
        let left = needed.saturating_sub(short.missing);
        short.share || (left > 2 * APPEND_OVERHEAD_BYTES && usage::missing(held + needed, left) > 0)
    }

    /// Writes and flushes `blocks`, then makes them visible to readers. After an error, no reader ever sees them.
    pub fn commit(&mut self, blocks: &[EncodedBlock], accepted_ms: i64, named: bool) -> Result<(), AppendError> {
        if blocks.is_empty() {
            self.release_reservation();
            return Ok(());
        }
        match segment::catch_panic(|| self.write(blocks)) {
            Ok(filled) => {
                self.publish(&filled, blocks, accepted_ms, named);
                self.release_reservation();
                Ok(())
            }
            Err(e) => Err(self.fail(&e)),
        }
    }

    /// Checks whether a lane that rejects events can accept them again. Called periodically while nothing is appended.
    pub fn idle(&mut self) {
        if self.lane.state().refusing.is_none() || self.admit(APPEND_OVERHEAD_BYTES, None).is_err() {
            return;
        }
        let next = self.lane.state().last + 1;
        let ready = if self.active.is_some() { Ok(()) } else { self.open(next) };
        match ready {
            Ok(()) => {
                self.failed = None;
                self.lane.state().refusing = None;
                self.release_reservation();
            }
            Err(e) => drop(self.fail(&e)),
        }
    }

    /// Closes the active segment and writes its summary.
    pub fn seal(&mut self) {
        if let Some(active) = self.active.take() {
            drop(active);
            self.lane.state().active = false;
        }
        maintenance::seal(&self.lane);
    }

    fn write(&mut self, blocks: &[EncodedBlock]) -> io::Result<Vec<SegmentWrite>> {
        let mut filled: Vec<SegmentWrite> = Vec::new();
        let mut started = true; // whether `filled` needs a new entry
        for block in blocks {
            if self.active.as_ref().is_none_or(|a| a.is_full_for(block, self.lane.settings.segment_bytes_max)) {
                self.flush(filled.last_mut())?;
                if let Some(full) = self.active.take() {
                    self.lane.retire(full);
                    self.open_next(block.head.first)?;
                } else {
                    self.open(block.head.first)?;
                }
                started = true;
            }
            let Some(active) = &mut self.active else { continue };
            active.insert(block)?;
            if started {
                filled.push(SegmentWrite { first: active.first(), last: 0, payload: 0, disk: 0 });
                started = false;
            }
            if let Some(entry) = filled.last_mut() {
                entry.last = block.head.last;
                entry.payload += block.payload.len() as u64;
            }
        }
        self.flush(filled.last_mut())?;
        Ok(filled)
    }

    /// Completes `write`, the commit's part in the active segment, if there is one. Syncs it if the lane is durable.
    fn flush(&mut self, write: Option<&mut SegmentWrite>) -> io::Result<()> {
        let Some((active, write)) = self.active.as_mut().zip(write) else { return Ok(()) };
        let ahead = active.flush(self.lane.settings.segment_bytes_max)?;
        if self.lane.settings.durable {
            // Without space, the commit goes ahead without zeros. Nothing is evicted for them.
            if ahead > 0 && self.lane.reserve(ahead, self.reserved, None).is_ok() {
                self.reserved += ahead;
                active.preallocate(ahead);
            }
            active.sync()?;
            self.lane.metrics.fsyncs.inc();
        }
        write.disk = active.disk_bytes();
        Ok(())
    }

    /// Opens a segment when none is active, which happens at startup and after a failure.
    fn open(&mut self, first: Seq) -> io::Result<()> {
        // Segments that start at `first` or later hold no acknowledged events, and would hide the new ones.
        clear_from(&self.lane.settings.dir, first)?;
        self.open_next(first)
    }

    fn open_next(&mut self, first: Seq) -> io::Result<()> {
        let settings = &self.lane.settings;
        settings.evictor.reclaim_inodes(&self.lane);
        self.lane.reserve_numbers(first + EVENTS_MAX)?;
        self.lane.mark_used()?;
        // Hold the lock until the segment is renamed, because maintenance creates the next one at the same path.
        let mut slot = self.lane.spare.lock();
        let spare = match slot.take() {
            Some(spare) => spare,
            None => {
                let spare = PreparedSegment::create(&settings.dir.join(SPARE), settings.durable)?;
                self.lane.budget.add(spare.disk_bytes());
                spare
            }
        };
        self.counted = spare.disk_bytes();
        self.active = Some(spare.activate(&settings.dir, first, settings.durable)?);
        Ok(())
    }

    /// Publishes a completed commit to the lane's state and wakes the readers.
    fn publish(&mut self, filled: &[SegmentWrite], blocks: &[EncodedBlock], accepted_ms: i64, named: bool) {
        let recent = cached_blocks(blocks);
        let store_bytes_max = self.lane.settings.segment_bytes_max;
        let half_full = self.active.as_ref().is_some_and(|a| a.is_half_full(store_bytes_max));
        let mut state = self.lane.state();
        for entry in filled {
            let grows = state.active && state.segments.back().is_some_and(|s| s.first == entry.first);
            if !grows {
                let summary = SegmentSummary { oldest_ms: accepted_ms, ..SegmentSummary::default() };
                let counted = self.counted.min(entry.disk);
                let newest = Instant::now();
                let usage = Arc::default();
                state.segments.push_back(SegmentInfo {
                    delivered_ms: None,
                    first: entry.first,
                    summary,
                    disk: counted,
                    sealed: false,
                    version: 0,
                    newest,
                    usage,
                });
            }
            if let Some(segment) = state.segments.back_mut() {
                segment.summary.last = entry.last;
                segment.summary.payload += entry.payload;
                segment.summary.unpacked_commits += 1;
                segment.summary.newest_ms = accepted_ms;
                segment.summary.named |= named;
                segment.newest = Instant::now();
                // The commit's reservation covers the segment's growth; release_reservation() returns the rest.
                let grown = entry.disk.saturating_sub(segment.disk);
                segment.disk += grown;
                let covered = grown.min(self.reserved);
                self.reserved -= covered;
                self.lane.budget.add(grown - covered);
            }
        }
        self.counted = 0;
        state.active = true;
        state.half_full = half_full;
        state.refusing = None;
        if let Some(last) = blocks.last() {
            state.last = last.head.last;
        }
        recent.into_iter().for_each(|r| state.cache_block(r));
        drop(state);
        self.failed = None;
        if let Err(e) = self.lane.write_checkpoint(false) {
            tracing::warn!(lane = self.lane.name, error = %e, "cannot write the outbox checkpoint file");
        }
        self.lane.changed.notify_waiters();
        self.lane.settings.followers.notify();
    }

    fn release_reservation(&mut self) {
        self.lane.budget.release(std::mem::take(&mut self.reserved));
    }

    /// Abandons the active segment after a panic during a commit, just as after a disk failure.
    pub fn abandon_commit(&mut self, panic: &(dyn Any + Send)) {
        self.fail(&io::Error::other(format!("the committer panicked: {}", panic_message(panic))));
    }

    fn fail(&mut self, error: &io::Error) -> AppendError {
        let is_full = files::is_full(error);
        let reason = if !is_full {
            format!("{error}; check the disk with dmesg, and repair or replace it")
        } else if self.lane.budget.inodes().is_some_and(Inodes::are_exhausted) {
            format!("the file system of gateway.data_dir has no free inodes; {INODES_REMEDY}")
        } else {
            format!("{error}; free up disk space")
        };
        if self.lane.log_throttle.should_log(&reason) {
            tracing::error!(
                lane = self.lane.name,
                reason,
                "cannot write a batch of events to the outbox; none of them are acknowledged"
            );
        }
        let acknowledged = {
            let mut state = self.lane.state();
            state.active = false;
            state.refusing = Some(reason.clone());
            state.lacked_space = false;
            state.last
        };
        // sled may wait for its own threads here, but they have already failed.
        drop(self.active.take());
        self.lane.drop_retired();
        if clear_from(&self.lane.settings.dir, acknowledged + 1).is_ok() {
            self.lane.budget.release(std::mem::take(&mut self.counted));
        }
        self.release_reservation();
        maintenance::recount(&self.lane);
        let lane = self.lane.name.clone();
        let failure = if is_full { AppendError::Full { lane, reason } } else { AppendError::Disk { lane, reason } };
        self.failed = Some((failure.clone(), Instant::now()));
        failure
    }
}

/// Removes every segment in `lane_dir` whose first sequence number is `first` or later.
fn clear_from(lane_dir: &Path, first: Seq) -> io::Result<()> {
    for entry in fs::read_dir(lane_dir)? {
        let entry = entry?;
        let name = segment::parse_dir_name(&entry.file_name().to_string_lossy());
        if name.is_some_and(|n| n >= first) && !segment::remove(&entry.path()) {
            return Err(io::Error::other(format!("cannot remove {}", entry.path().display())));
        }
    }
    Ok(())
}

/// Converts newly written blocks into entries for the in-memory read cache. An event that spans several blocks is
/// reassembled under the header of its last block.
fn cached_blocks(blocks: &[EncodedBlock]) -> Vec<CachedBlock> {
    let mut out = Vec::with_capacity(blocks.len());
    let mut whole = BytesMut::new();
    for block in blocks {
        let payload = if block.head.is_part() {
            whole.extend_from_slice(&block.payload);
            if block.head.part.0 + 1 < block.head.part.1 {
                continue;
            }
            std::mem::take(&mut whole).freeze()
        } else {
            block.payload.clone()
        };
        out.push(CachedBlock { head: block.head, payload });
    }
    out
}
