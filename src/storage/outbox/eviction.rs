//! Frees disk space when the budget is exhausted, by evicting what [`eviction_policy`] chooses.
//!
//! Whenever the process stops, an acknowledged event is in either its segment or the loss log, never both:
//! - Before a whole segment is deleted, its events are recorded in the loss log. Recovery finds the entry and skips the
//!   events or removes the segment.
//! - A thinned segment is written next to the old one and synced. A loss log entry commits the change, and then the new
//!   segment replaces the old. If recovery finds both, it completes the swap if that entry is the last in the log, and
//!   otherwise undoes it.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::block::{self, EncodedBlock};
use super::block_index::{self, BlockIndex};
use super::codec::{self, Codec};
use super::cursor::SeqRange;
use super::disk_budget::{OutOfSpace, PAGE_BYTES};
use super::eviction_policy::{self, EvictionCandidate, EvictionPolicy, EvictionStep, THIN_COUNT_MAX, Thinner};
use super::lane::{OutboxLane, SegmentInfo};
use super::loss_log::{Loss, LossReason};
use super::metadata::{SegmentSummary, last_loss};
use super::usage::{self, LaneUsage, Sampler, SegmentUsage, UsageSummary};
use super::{Seq, StoredEvent, delivered, segment};
use crate::disk_space::Inodes;
use parking_lot::{Mutex, RwLock};
use tidegate_common::event::record;
use tidegate_common::sys::files;

/// Maximum number of segment deletions or rewrites to make space for one append. Each page of the append allows one
/// more, because a packed segment frees little.
const STEPS_MAX: u64 = 256;

/// Maximum number of quick retries when deleting events frees no disk space.
///
/// Another program may have taken the space. If the retries fail too, a file system snapshot probably holds the data,
/// and each further pause doubles.
const QUICK_RETRIES_MAX: u32 = 2;
const QUICK_RETRY_PAUSE: Duration = Duration::from_secs(2);
const PAUSE_MIN: Duration = Duration::from_secs(60);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Deleting events counts as effective if free disk space grows by at least 1/16 of their size. The margin allows for
/// file systems that compress data.
const FREED_DIVISOR: u64 = 16;

/// Directory name prefix for a downsampled copy of a segment, until it replaces the original.
const THINNED: &str = "thinned-";

/// Frees disk space for new events by deleting old ones from any lane. Serves one commit at a time.
#[derive(Debug, Default)]
pub struct Evictor {
    lanes: Weak<RwLock<Vec<Arc<OutboxLane>>>>,
    /// Tracks evictions that freed no disk space, in order to back off. The lock also ensures that only one eviction
    /// runs at a time.
    futile: Mutex<FutileEvictions>,
}

/// The count and latest time of consecutive evictions that freed no space on the file system.
#[derive(Debug, Default)]
struct FutileEvictions {
    count: u32,
    last: Option<Instant>,
}

impl FutileEvictions {
    fn record(&mut self, lane: &str) {
        self.count = self.count.saturating_add(1);
        self.last = Some(Instant::now());
        if self.count > QUICK_RETRIES_MAX {
            tracing::error!(
                lane,
                pause = ?self.pause(),
                "evicted old events, but no disk space was freed; a file system snapshot might still hold them. \
                 Eviction is paused"
            );
        }
    }

    fn pause(&self) -> Duration {
        match self.count.checked_sub(QUICK_RETRIES_MAX + 1) {
            None => QUICK_RETRY_PAUSE,
            Some(doublings) => PAUSE_MIN.saturating_mul(1 << doublings.min(16)).min(PAUSE_MAX),
        }
    }

    fn is_pausing(&self) -> bool {
        self.last.is_some_and(|at| at.elapsed() < self.pause())
    }
}

impl Evictor {
    pub fn new(lanes: &Arc<RwLock<Vec<Arc<OutboxLane>>>>) -> Self {
        Self { lanes: Arc::downgrade(lanes), futile: Mutex::default() }
    }

    fn lanes(&self) -> Vec<Arc<OutboxLane>> {
        let lanes = self.lanes.upgrade().map(|l| l.read().clone());
        lanes.unwrap_or_default()
    }

    /// Returns the disk space that `sender` uses across all lanes, or `None` if no quota applies.
    ///
    /// A lane with `policy` needs no quota if every other lane may evict its events.
    pub fn used_by(&self, sender: &str, policy: &EvictionPolicy) -> Option<u64> {
        let lanes = self.lanes();
        let is_shared = lanes.iter().any(|lane| !policy.yields_to(&lane.policy()));
        is_shared.then(|| lanes.iter().map(|lane| lane.usage.used_by(sender)).sum())
    }

    /// Deletes delivered segments of any lane, until the file system has the inodes for a new segment of `lane`.
    pub fn reclaim_inodes(&self, lane: &OutboxLane) {
        let lanes = self.lanes();
        while lane.budget.inodes().is_some_and(Inodes::are_exhausted) && delivered::reclaim_one(lanes.iter()) {}
    }

    /// Runs `work`, which may use the headroom. A commit that lacks space meanwhile waits, and then tries again.
    pub fn exclude<T>(&self, work: impl FnOnce() -> T) -> T {
        let _no_eviction = self.futile.lock();
        work()
    }

    /// Reserves `bytes` of disk space for a commit to `lane`, evicting old events if necessary. `reserved` is the
    /// amount that the commit already holds.
    pub fn reserve(
        &self,
        lane: &OutboxLane,
        bytes: u64,
        reserved: u64,
        sender: Option<&str>,
    ) -> Result<(), OutOfSpace> {
        let requester = lane.policy();
        let mut futile = self.futile.lock();
        let mut lanes = self.lanes();
        let mut short = loop {
            // Another thread may just have freed space.
            let Err(short) = lane.reserve(bytes, reserved, sender) else { return Ok(()) };
            if short.file_system && lane.budget.is_crowded_out() {
                return Err(short);
            }
            let helping = lanes.iter().filter(|other| !short.lane_limit || other.name == lane.name);
            if !delivered::reclaim_one(helping) {
                break short;
            }
        };
        lanes.retain(|lane| lane.policy().yields_to(&requester));
        let free = || files::free_bytes(&lane.settings.dir).unwrap_or(0);
        for _ in 0..STEPS_MAX + bytes / PAGE_BYTES {
            if short.file_system && futile.is_pausing() {
                return Err(short);
            }
            let free_before = free();
            let used = lane.budget.used();
            // If the lane's own limit is reached, evicting from other lanes does not help.
            let helps = |other: &&Arc<OutboxLane>| !short.lane_limit || other.name == lane.name;
            let helping: Vec<&Arc<OutboxLane>> = lanes.iter().filter(helps).collect();
            while delivered::reclaim_one(helping.iter().copied()) {}
            let candidates: Vec<(EvictionPolicy, Vec<EvictionCandidate>)> =
                helping.iter().map(|l| (l.policy(), l.eviction_candidates())).collect();
            let evictable: u64 = candidates.iter().flat_map(|(_, offers)| offers).map(|candidate| candidate.disk).sum();
            let next = eviction_policy::choose_lane(&candidates).filter(|_| evictable >= short.missing);
            let step = next.and_then(|at| Some((*helping.get(at)?, candidates.get(at)?)));
            if let Some((lane, (policy, candidates))) = step
                && let Some(step) = eviction_policy::choose_step(policy.on_full, candidates)
                && let Err(e) = lane.evict_segment(step)
            {
                tracing::error!(lane = lane.name, error = %e, "cannot evict old events");
                return Err(short);
            }
            short = match lane.reserve(bytes, reserved, sender) {
                Ok(()) => {
                    *futile = FutileEvictions::default();
                    return Ok(());
                }
                Err(short) if step.is_none() => return Err(short),
                Err(short) => short,
            };
            let evicted = used.saturating_sub(lane.budget.used());
            if short.file_system && evicted > 0 {
                let has_capacity = || free() >= free_before + evicted / FREED_DIVISOR;
                let synced = || files::sync_file_system(&lane.settings.dir).is_ok();
                if has_capacity() || (synced() && has_capacity()) {
                    *futile = FutileEvictions::default();
                } else {
                    futile.record(&lane.name);
                }
                short = match lane.reserve(bytes, reserved, sender) {
                    Ok(()) => return Ok(()),
                    Err(short) => short,
                };
            }
        }
        Err(short)
    }
}

/// A downsampled copy of a segment, written to free disk space, that has not replaced the original yet.
struct ThinnedSegment {
    summary: SegmentSummary,
    disk: u64,
    lost: u64,
}

impl OutboxLane {
    fn eviction_candidates(&self) -> Vec<EvictionCandidate> {
        let largest = self.usage.largest_devices();
        self.state().eviction_candidates(&largest)
    }

    fn evict_segment(&self, step: EvictionStep) -> io::Result<()> {
        let _alone = self.removal_lock.lock();
        let first = step.segment();
        // The segment may have been drained or started to be read since it was chosen.
        let Some(segment) = self.state().begin_eviction(first) else { return Ok(()) };
        self.close(first);
        let done = match step {
            EvictionStep::Drop(_) => self.drop_segment(&segment),
            EvictionStep::Thin(_) | EvictionStep::ThinLargest(_) | EvictionStep::DropLargest(_) => {
                self.thin_segment(&segment, step)
            }
        };
        self.state().evicting = None;
        self.changed.notify_waiters();
        done
    }

    fn drop_segment(&self, segment: &SegmentInfo) -> io::Result<()> {
        if self.state().cursor.unsynced().is_some() {
            // Otherwise recovery would report the confirmed events before the gap as lost.
            self.sync_checkpoint(false)?;
        }
        let (gap, events) = self.unconfirmed_in(segment);
        tracing::warn!(
            lane = self.name,
            first = gap.0,
            last = gap.1,
            events,
            "the disk budget is exhausted; evicting old events"
        );
        let loss = Loss { events, ..Loss::all(gap, LossReason::Full, self.clock.unix_ms()) };
        if events > 0 {
            self.record_loss(loss, || Ok(()))?;
        }
        let gone = {
            let mut state = self.state();
            state.cursor.lose(gap);
            state.remove(segment.first)
        };
        let dir = self.segment_dir(segment.first);
        if segment::remove(&dir) {
            self.budget.release(gone.map_or(0, |gone| gone.disk));
        } else {
            // The next startup finds the loss log entry and removes the segment.
            tracing::warn!(dir = %dir.display(), "cannot remove an evicted segment");
        }
        Ok(())
    }

    fn thinned(&self, first: Seq) -> Option<SegmentInfo> {
        self.state().segments.iter().find(|s| s.first == first && s.summary.absent > 0).cloned()
    }

    /// Records the events in `range` as lost if they are missing from a segment's file.
    ///
    /// `first` identifies the segment, and `index` lists its readable blocks.
    pub fn report_damage(&self, first: Seq, index: &BlockIndex, range: RangeInclusive<Seq>) -> io::Result<()> {
        if let Some(thinned) = self.thinned(first) {
            return self.report_thinned_damage(&thinned, index);
        }
        for gap in index.missing(range) {
            self.lose(gap, "the blocks that held the events are damaged");
        }
        Ok(())
    }

    /// Records corruption in a downsampled segment. Its sequence numbers already have gaps, so only the number of lost
    /// events is known.
    fn report_thinned_damage(&self, segment: &SegmentInfo, index: &BlockIndex) -> io::Result<()> {
        let gap = (segment.first, segment.summary.last);
        let damaged = index.count_damaged(gap, segment.summary.absent);
        if damaged == 0 {
            return Ok(());
        }
        tracing::error!(
            lane = self.name,
            first = gap.0,
            last = gap.1,
            events = damaged,
            "some stored events in the outbox are damaged and will not be delivered"
        );
        self.record_loss(
            Loss { events: damaged, ..Loss::all(gap, LossReason::Thinned, self.clock.unix_ms()) },
            || Ok(()),
        )?;
        if let Some(segment) = self.state().segments.iter_mut().find(|s| s.first == segment.first) {
            segment.summary.absent += damaged;
            segment.sealed = false;
        }
        Ok(())
    }

    /// Returns the range of a segment's events that Pulsar has not confirmed yet, and how many events it contains.
    fn unconfirmed_in(&self, segment: &SegmentInfo) -> (SeqRange, u64) {
        let (gap, unknown) = {
            let state = self.state();
            let gap = (segment.first.max(state.cursor.confirmed() + 1), segment.summary.last);
            (gap, state.cursor.unknown(gap))
        };
        let all = unknown.iter().map(|gap| gap.1 - gap.0 + 1).sum();
        if segment.summary.absent == 0 {
            return (gap, all);
        }
        let counted = self.count_in(segment, &unknown);
        (gap, counted.unwrap_or_else(|_| all.saturating_sub(segment.summary.absent_after(segment.first, gap.0 - 1))))
    }

    /// Counts the events of a segment whose sequence numbers fall into any of the given ranges.
    fn count_in(&self, segment: &SegmentInfo, gaps: &[SeqRange]) -> io::Result<u64> {
        let mut index = BlockIndex::build(&self.segment_dir(segment.first), self.settings.tag)?;
        index.restrict(segment.first..=segment.summary.last);
        self.report_damage(segment.first, &index, segment.first..=segment.summary.last)?;
        let within = |event: &&StoredEvent| gaps.iter().any(|gap| (gap.0..=gap.1).contains(&event.seq));
        index
            .batches(segment.first, &self.settings.codec)
            .map(|events| events.map(|events| events.iter().filter(within).count() as u64))
            .sum()
    }

    fn thin_segment(&self, segment: &SegmentInfo, step: EvictionStep) -> io::Result<()> {
        // A larger copy is not worthwhile or exceeds the headroom (see `Outbox::set_policies`). A full segment may be
        // slightly larger than the headroom assumes.
        let share = |bytes: u64| if step.thins() { bytes / 4 * 3 } else { bytes / 2 };
        // The overhead does not shrink, and can be most of a packed segment.
        let file_max = share(segment.disk.saturating_sub(segment::OVERHEAD_BYTES));
        let disk_max = (file_max + segment::OVERHEAD_BYTES).min(share(self.settings.segment_bytes_max));
        if self.budget.reserve_from_headroom(disk_max).is_err() {
            if !step.thins() {
                return self.drop_segment(segment);
            }
            self.stop_thinning(segment.first);
            return Ok(());
        }
        let copy_dir = self.settings.dir.join(THINNED);
        let thinned = self.write_thinned(segment, &copy_dir, disk_max, step);
        if let Ok(Some(ThinnedSegment { summary: SegmentSummary { payload: 0, .. }, .. })) = &thinned {
            self.budget.release(disk_max);
            let _ = fs::remove_dir_all(&copy_dir);
            return self.drop_segment(segment);
        }
        let settled =
            thinned.and_then(|halved| halved.map(|halved| self.replace(segment, &copy_dir, halved)).transpose());
        match settled {
            Ok(Some(thinned)) => {
                self.budget.release((disk_max + segment.disk).saturating_sub(thinned.disk));
                let mut seal = thinned.summary;
                let held = Arc::new(SegmentUsage::restore(&self.usage, std::mem::take(&mut seal.holdings)));
                if let Some(known) = self.state().segments.iter_mut().find(|s| s.first == segment.first) {
                    known.summary = seal;
                    known.disk = thinned.disk;
                    known.sealed = true;
                    known.version += 1;
                    known.usage = held;
                }
                Ok(())
            }
            other => {
                self.budget.release(disk_max);
                let _ = fs::remove_dir_all(&copy_dir);
                self.stop_thinning(segment.first);
                other.map(drop)
            }
        }
    }

    fn stop_thinning(&self, first: Seq) {
        if let Some(segment) = self.state().segments.iter_mut().find(|s| s.first == first) {
            segment.summary.halvings = THIN_COUNT_MAX;
            segment.usage.forget_devices();
        }
    }

    /// Writes a smaller copy of a segment, without the events that the eviction `step` drops. Returns `None` if the
    /// copy exceeds `disk_max` or drops no event.
    fn write_thinned(
        &self,
        segment: &SegmentInfo,
        copy_dir: &Path,
        disk_max: u64,
        step: EvictionStep,
    ) -> io::Result<Option<ThinnedSegment>> {
        let mut index = BlockIndex::build(&self.segment_dir(segment.first), self.settings.tag)?;
        index.restrict(segment.first..=segment.summary.last);
        let first_left = self.state().cursor.confirmed() + 1;
        self.report_damage(segment.first, &index, segment.first.max(first_left)..=segment.summary.last)?;
        let _ = fs::remove_dir_all(copy_dir);
        fs::create_dir(copy_dir)?;
        let mut out = BufWriter::new(File::create(copy_dir.join(block_index::FILE))?);
        let mut thinner = Thinner::default();
        let mut bytes = segment::OVERHEAD_BYTES;
        let mut payload = 0;
        let mut kept = 0;
        let mut lost = 0;
        let largest = self.usage.largest_devices();
        let is_spared = |device: &str| step.targets_largest() && !largest.contains(usage::truncate_name(device));
        let mut keeps = |device: &str| is_spared(device) || (step.thins() && thinner.keeps(device));
        let lane_usage = LaneUsage::default();
        let held = SegmentUsage::default();
        let mut sampler = Sampler::for_remainder(disk_max);
        let is_compressed = index.headers().any(|head| codec::is_compressed(head.form));
        let codec = if is_compressed { &self.settings.codec.for_packing() } else { &*self.settings.codec };
        for events in index.batches(first_left, &self.settings.codec) {
            let mut events = events?;
            {
                let state = self.state();
                events.retain(|stored| !state.cursor.is_gone(stored.seq));
            }
            let before = events.len() as u64;
            events.retain(|s| {
                let Ok((event, _)) = record::decode(&s.record) else { return true };
                let keeps = keeps(event.key());
                let sample = if keeps { sampler.advance(s.record.len() as u64) } else { 0 };
                if sample > 0 {
                    held.charge(&lane_usage, None, event.key(), sample);
                }
                keeps
            });
            kept += events.len() as u64;
            lost += before - events.len() as u64;
            for block in self.blocks(&events, codec) {
                bytes += block.bytes.len() as u64;
                payload += block.payload.len() as u64;
                out.write_all(&block.bytes)?;
            }
            if bytes > disk_max {
                return Ok(None);
            }
        }
        let file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        let absent = segment.summary.last + 1 - segment.first - kept;
        let halvings = segment.summary.halvings + u8::from(step.thins());
        let mut senders = segment.usage.summary().senders;
        // A device that sends its own events is also their sender, so remove that usage too.
        senders.retain(|(sender, _)| step.thins() || is_spared(sender));
        let holdings = UsageSummary { senders, ..held.summary() }.scaled_to(bytes);
        let summary =
            SegmentSummary { payload, absent, halvings, unpacked_commits: 0, holdings, ..segment.summary.clone() };
        summary.write(copy_dir, self.settings.codec.encrypts())?;
        if self.settings.durable {
            file.sync_all()?;
            files::sync_dir(copy_dir)?;
        }
        Ok((lost > 0).then_some(ThinnedSegment { summary, disk: bytes, lost }))
    }

    fn blocks(&self, events: &[StoredEvent], codec: &Codec) -> Vec<EncodedBlock> {
        // A segment holds the events of one run.
        let run = events.first().and_then(|first| self.runs.at(first.seq)).unwrap_or(self.runs.current());
        block::scatter(self.settings.tag, run.id, codec.sealer(), events)
    }

    /// Replaces a segment with a smaller copy that omits some events, after durably recording those events as lost.
    fn replace(&self, segment: &SegmentInfo, copy_dir: &Path, thinned: ThinnedSegment) -> io::Result<ThinnedSegment> {
        let gap = (segment.first, segment.summary.last);
        let loss = Loss { events: thinned.lost, ..Loss::all(gap, LossReason::Thinned, self.clock.unix_ms()) };
        tracing::warn!(
            lane = self.name,
            first = gap.0,
            last = gap.1,
            events = thinned.lost,
            "the disk budget is exhausted; downsampling old events to free space"
        );
        let named = self.settings.dir.join(thinned_name(&loss));
        fs::rename(copy_dir, &named)?;
        if self.settings.durable {
            files::sync_dir(&self.settings.dir)?;
        }
        let mut is_entered = false;
        let settled = self.record_loss(loss, || {
            is_entered = true;
            swap_in(&self.settings.dir, &named, &loss)
        });
        if settled.is_err() && !is_entered {
            let _ = fs::remove_dir_all(&named);
        }
        settled.map(|()| thinned)
    }
}

/// Returns the temporary directory name for a downsampled segment. The name lets crash recovery find the matching loss
/// log entry.
fn thinned_name(loss: &Loss) -> String {
    format!("{THINNED}{}-{}-{}", segment::dir_name(loss.first), loss.events, loss.at_ms)
}

/// Deletes a segment, renames its downsampled copy into its place, and syncs the lane's directory.
fn swap_in(lane_dir: &Path, named: &Path, loss: &Loss) -> io::Result<()> {
    let target = lane_dir.join(segment::dir_name(loss.first));
    if !segment::remove(&target) {
        return Err(io::Error::other(format!("cannot remove {}", target.display())));
    }
    fs::rename(named, &target)?;
    files::sync_dir(lane_dir)
}

/// Completes or rolls back the replacement of a segment by its downsampled copy, if a crash interrupted it.
pub fn recover_thinning(lane_dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(lane_dir)? {
        let entry = entry?;
        let is = entry.file_name().to_string_lossy().into_owned();
        if !is.starts_with(THINNED) {
            continue;
        }
        match last_loss(lane_dir).filter(|loss| thinned_name(loss) == is) {
            Some(loss) => swap_in(lane_dir, &entry.path(), &loss)?,
            None => {
                segment::clear(&entry.path());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn futile_evictions_back_off_to_one_per_hour() {
        let mut in_vain = FutileEvictions::default();
        let pauses = [(); 10].map(|()| {
            in_vain.record("a");
            in_vain.pause().as_secs()
        });
        assert_eq!(pauses, [2, 2, 60, 120, 240, 480, 960, 1920, 3600, 3600]);
    }
}
