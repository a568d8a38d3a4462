//! Packs a closed segment of small commits: writes its events once more, as large compressed blocks.
//!
//! The copy has the same events, sequence numbers, times and run as the original. It is synced, and then one rename
//! replaces the segment's file. A crash leaves either file, and the segment's summary fits both.
//!
//! Architecture invariants:
//! - Packing records no loss and hides none. A segment with any damage stays as it is, for its reader to report.
//! - The copy is reserved in the budget before it is written. No event is rejected or evicted because of it.
//! - Packing never replaces a file while a reader has a [`SegmentGuard`].

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::RwLockReadGuard;

use super::block_index::{self, BlockIndex};
use super::disk_budget::PAGE_BYTES;
use super::lane::{LaneState, OutboxLane, SegmentInfo};
use super::metadata::SegmentSummary;
use super::room::Room;
use super::usage::SegmentUsage;
use super::{Seq, block, maintenance, segment};
use crate::native;
use tidegate_common::sys::files;

/// Mean size of a segment's commits from which it is not packed. A smaller commit has cost a whole page of flash, so
/// its copy adds little wear.
const COMMIT_BYTES_MAX: u64 = PAGE_BYTES;

/// A segment with fewer commits and fewer bytes of events than these is not worth the syncs.
const COMMITS_MIN: u64 = 512;
const PAYLOAD_BYTES_MIN: u64 = 512 << 10;

/// The original must be at least this many times as large as its copy.
const GAIN_MIN: u64 = 2;

/// A lane that has closed a segment within this time counts as under load.
const QUIET_MIN: Duration = Duration::from_secs(1);

/// The room below which waiting events are packed even under load.
const URGENT_ROOM_RATIO: f64 = 0.5;

/// Maximum wait for the lane's readers. One that retries a bad sector takes longer.
const READERS_WAIT_MAX: Duration = Duration::from_secs(2);

/// Pause after a copy has found no room, or has waited for the readers in vain.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Decides when the maintenance thread packs the segments of one lane.
#[derive(Debug, Default)]
pub struct PackingSchedule {
    postponed_at: Option<Instant>,
}

/// Keeps packing from replacing the file of a segment that is being read.
pub struct SegmentGuard<'l> {
    /// An index of the file is valid as long as this number stays the same.
    pub version: u32,
    /// The segment's last event by now. An earlier end could lie in the middle of a packed block.
    pub last: Seq,
    _files: RwLockReadGuard<'l, ()>,
}

impl PackingSchedule {
    /// Packs at most one segment. Returns whether packing needs another pass soon.
    pub fn run(&mut self, lane: &OutboxLane, room: Room) -> bool {
        if self.postponed_at.is_some_and(|at| at.elapsed() < RETRY_PAUSE) {
            return false;
        }
        let Some(segment) = next_to_pack(lane) else { return false };
        let is_urgent = room.ratio < URGENT_ROOM_RATIO && segment.first > lane.state().cursor.confirmed();
        if !is_urgent && is_under_load(&lane.state()) {
            return true;
        }
        if let Err(error) = pack(lane, &segment) {
            tracing::debug!(lane = lane.name, %error, "cannot pack a segment now; retrying later");
            self.postponed_at = Some(Instant::now());
        } else if is_urgent {
            lane.settings.maintenance.wake();
        } else {
            // The closed database and the copy leave megabytes unused in the middle of the heap.
            native::release_free_memory();
            lane.settings.maintenance.schedule();
        }
        false
    }
}

impl<'l> SegmentGuard<'l> {
    /// Guards the segment that held the events from `first` to `last` a moment ago. May block during a rename.
    pub fn new(lane: &'l OutboxLane, first: Seq, last: Seq) -> Self {
        let files = lane.segment_files.read();
        let (version, last) = lane.state().segment_mut(first).map_or((0, last), |it| (it.version, it.summary.last));
        Self { version, last, _files: files }
    }
}

/// Returns the newest segment that is worth packing, because that one stays the longest.
pub fn next_to_pack(lane: &OutboxLane) -> Option<SegmentInfo> {
    let state = lane.state();
    let confirmed = state.cursor.confirmed();
    let keeps_delivered = !lane.settings.keep_delivered.is_zero();
    // In a partly confirmed segment, a block's header tells the age of the backlog.
    let stays = |it: &SegmentInfo| it.first > confirmed || (keeps_delivered && it.summary.last <= confirmed);
    state.segments.iter().rfind(|it| it.sealed && has_small_commits(&it.summary) && stays(it)).cloned()
}

/// Packs `segment`, or leaves it as it is for good. Fails only if a later attempt may succeed.
pub fn pack(lane: &OutboxLane, segment: &SegmentInfo) -> io::Result<()> {
    let packed = segment::catch_panic(|| match packed_copy(lane, segment)? {
        Some(copy) => lane.settings.evictor.exclude(|| replace_file(lane, segment, &copy)),
        None => Ok(()),
    });
    match packed {
        Ok(()) => {}
        Err(error) if files::is_full(&error) || error.kind() == io::ErrorKind::ResourceBusy => return Err(error),
        Err(error) => {
            if is_unchanged(lane, segment) && lane.log_throttle.should_log("cannot pack a segment") {
                tracing::warn!(lane = lane.name, segment = segment.first, %error, "cannot pack a segment");
            }
        }
    }
    if let Some(known) = lane.state().segment_mut(segment.first) {
        known.summary.unpacked_commits = 0;
        known.sealed = false;
    }
    maintenance::seal(lane);
    Ok(())
}

/// Returns the content of the packed file, or `None` if the segment is damaged or would shrink too little.
fn packed_copy(lane: &OutboxLane, segment: &SegmentInfo) -> io::Result<Option<Vec<u8>>> {
    let range = segment.first..=segment.summary.last;
    let mut index = BlockIndex::salvage(&lane.segment_dir(segment.first), lane.settings.tag)?;
    index.restrict(range.clone());
    let Some(run) = index.headers().next().map(|head| head.run) else { return Ok(None) };
    if index.has_unreadable_pages() || index.headers().any(|head| head.scattered || head.run != run) {
        return Ok(None);
    }
    let codec = lane.settings.codec.for_packing();
    let mut expected = range;
    let mut copy = Vec::new();
    for events in index.batches(segment.first, &codec) {
        let events = events?;
        if events.iter().any(|event| expected.next() != Some(event.seq)) {
            return Ok(None);
        }
        // The last event gets its own block, whose header has the time that a lost summary is rebuilt from.
        let (others, last) = events.split_at(events.len() - usize::from(expected.is_empty()));
        for events in [others, last] {
            for block in block::scatter(lane.settings.tag, run, codec.sealer(), events) {
                copy.extend_from_slice(&block.bytes);
            }
        }
        if disk_bytes(&copy) > segment.disk / GAIN_MIN {
            return Ok(None);
        }
    }
    Ok(expected.is_empty().then_some(copy))
}

fn is_unchanged(lane: &OutboxLane, segment: &SegmentInfo) -> bool {
    lane.state().segment_mut(segment.first).is_some_and(|known| known.version == segment.version)
}

/// Replaces the segment's file with `copy`, unless the segment was removed or thinned meanwhile.
fn replace_file(lane: &OutboxLane, segment: &SegmentInfo, copy: &[u8]) -> io::Result<()> {
    let _alone = lane.removal_lock.lock();
    if !is_unchanged(lane, segment) {
        return Ok(());
    }
    lane.close(segment.first);
    let disk = disk_bytes(copy);
    let reserved = lane.budget.reserve_from_headroom(disk);
    reserved.map_err(|short| io::Error::new(io::ErrorKind::StorageFull, short.reason))?;
    let dir = lane.segment_dir(segment.first);
    segment::remove_unused_files(&dir);
    let path = dir.join(block_index::FILE);
    // This syncs with any durability, because a power cut must not cost events that had reached the disk.
    match files::stage(&path, copy).and_then(|()| swap_in(lane, segment.first, &path, disk)) {
        Ok(freed) => {
            let synced = files::sync_dir(&dir);
            lane.budget.release(freed);
            lane.metrics.packed_segments.inc();
            synced
        }
        Err(error) => {
            if remove_unfinished_copy(&dir) {
                lane.budget.release(disk);
            }
            Err(error)
        }
    }
}

/// Renames the synced copy to `path`, and returns the disk space that the original took.
fn swap_in(lane: &OutboxLane, first: Seq, path: &Path, disk: u64) -> io::Result<u64> {
    let _no_readers = lane.segment_files.try_write_for(READERS_WAIT_MAX).ok_or(io::ErrorKind::ResourceBusy)?;
    fs::rename(files::staged(path), path)?;
    let mut state = lane.state();
    let Some(segment) = state.segment_mut(first) else { return Ok(disk) };
    // Senders and devices were charged for their events' size, or for their disk space if that was less.
    let charged = segment.disk.min(segment.summary.payload);
    let holdings = segment.usage.summary().scaled_by(disk.min(charged), charged);
    segment.usage = Arc::new(SegmentUsage::restore(&lane.usage, holdings));
    segment.version += 1;
    Ok(std::mem::replace(&mut segment.disk, disk))
}

/// Removes a copy that has not replaced the file of the segment at `dir`. Returns `false` if one is left.
pub fn remove_unfinished_copy(dir: &Path) -> bool {
    let copy = files::staged(&dir.join(block_index::FILE));
    !copy.is_file() || fs::remove_file(copy).is_ok()
}

fn has_small_commits(summary: &SegmentSummary) -> bool {
    let is_long = summary.unpacked_commits >= COMMITS_MIN || summary.payload >= PAYLOAD_BYTES_MIN;
    is_long && summary.payload / COMMIT_BYTES_MAX < summary.unpacked_commits
}

fn is_under_load(state: &LaneState) -> bool {
    let newest_closed = state.segments.iter().nth_back(usize::from(state.active));
    newest_closed.is_some_and(|segment| segment.newest.elapsed() < QUIET_MIN)
}

fn disk_bytes(file: &[u8]) -> u64 {
    file.len() as u64 + segment::OVERHEAD_BYTES
}
