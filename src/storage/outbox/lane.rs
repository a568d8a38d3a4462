//! The state that a lane's committer, reader and maintenance share: segments, cached blocks, cursor and loss log.

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;

use super::annotator::AnnotatorSlot;
use super::block::BlockHeader;
use super::checkpoint::{self, Checkpoint, CheckpointFile};
use super::codec::Codec;
use super::commit_queue::Queue;
use super::cursor::{Cursor, SeqRange};
use super::dead_letters::DeadLetters;
use super::disk_budget::{DiskBudget, OutOfSpace};
use super::eviction::Evictor;
use super::eviction_policy::{EvictionCandidate, EvictionPolicy};
use super::follower::Followers;
use super::lane_clock::LaneClock;
use super::loss_log::{self, Loss, LossLog, LossReason};
use super::maintenance::MaintenanceSignal;
use super::metadata::{SegmentSummary, add_loss, write_loss_log, write_reserve, write_runs};
use super::metrics::LaneMetrics;
use super::raw::RawRoute;
use super::redelivery::RedeliveryWindow;
use super::room::RefusedAppend;
use super::runs::Runs;
use super::segment::{self, ActiveSegment, EVENTS_MAX, PreparedSegment};
use super::unstored::CommitInFlight;
use super::usage::{self, LaneUsage, SegmentUsage};
use super::{LaneStatus, Seq};
use crate::bad_sectors;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::clock::Clock;
use tidegate_config::RAW_LANE;
use tidegate_config::edge::{Durability, OnFull};

/// Maximum payload bytes of the newest events cached in memory, so that a reader that keeps up never reads from disk.
pub const TAIL_BYTES_MAX: usize = 1 << 20;

/// Maximum number of cached blocks, because that of a lone event takes about twice its payload in memory.
///
/// A reader that is further behind scans the segment, which has only about 1,152 blocks.
pub const TAIL_BLOCKS_MAX: usize = 256;

/// Number of extra lines allowed in the log of lost events before the file is compacted.
///
/// Compaction starts at twice the number of entries plus this value. With 64 entries the file has at most 192 lines of
/// about 120 bytes, which [`super::metadata::LANE_BYTES`] accounts for.
const LOSS_LOG_SLACK_LINES: usize = 64;

/// Minimum number of full segments that a lane may use, even if its `max_bytes` is smaller.
const SEGMENTS_MIN: u64 = 3;

/// Number of devices with the highest disk usage that a lane's status lists.
pub const TOP_DEVICES: usize = 3;

#[derive(Clone, Debug)]
pub struct Settings {
    pub dir: PathBuf,
    /// Random value written into every block of the lane, so that a file scan can tell its blocks from other data.
    pub tag: u64,
    /// The gateway's name.
    pub gateway: String,
    /// For a gateway that joins, the names whose batches it can tag. The cloud would dead-letter the waiting events of
    /// any other name, so they take this gateway's name.
    pub tagged_names: Option<Vec<String>>,
    /// Former IDs of the gateway whose events the cloud has lost.
    pub forgotten_ids: Vec<String>,
    pub codec: Arc<Codec>,
    /// Whether commits sync to disk before they are acknowledged.
    pub durable: bool,
    /// Maximum size of an event record, in bytes.
    pub record_bytes_max: u64,
    /// Size at which a segment is full, in bytes.
    pub segment_bytes_max: u64,
    /// Duration of the deduplication window.
    pub window: Duration,
    /// How long confirmed events stay on disk while there is room.
    pub keep_delivered: Duration,
    /// How long a commit waits for more events before it is written.
    pub commit_wait: Duration,
    pub maintenance: Arc<MaintenanceSignal>,
    pub dead_letters: Arc<DeadLetters>,
    /// Evicts old events when the disk budget is exhausted.
    pub evictor: Arc<Evictor>,
    pub followers: Arc<Followers>,
    pub raw_route: Arc<RawRoute>,
    pub annotator: Arc<AnnotatorSlot>,
}

/// One durable event queue of the outbox, shared by its commit thread, its reader and the maintenance thread.
#[derive(Debug)]
pub struct OutboxLane {
    pub name: String,
    pub settings: Settings,
    pub runs: Arc<Runs>,
    pub clock: Clock,
    pub lane_clock: Arc<LaneClock>,
    pub queue: Queue,
    pub budget: Arc<DiskBudget>,
    /// Disk usage per sender and device.
    pub usage: LaneUsage,
    pub metrics: LaneMetrics,
    /// Bytes of the events that this process has written, from which the wear of the disk is computed.
    pub committed_bytes: Counter,
    pub slow_commits: Counter,
    /// Locked before `queue` and `state`.
    pub commit_in_flight: Mutex<CommitInFlight>,
    /// Suppresses repeated log lines about the same disk error.
    pub log_throttle: LogThrottle,
    /// Wakes waiting readers after every commit.
    pub changed: Notify,
    /// An empty segment, created in advance, that takes over when the current one is full.
    pub spare: Mutex<Option<PreparedSegment>>,
    /// The highest sequence number that may be assigned.
    ///
    /// The limit is saved to disk in advance, so that no number is reused after a power cut.
    reserved: Mutex<Seq>,
    /// Ensures that only one thread at a time removes or replaces segments.
    pub removal_lock: Mutex<()>,
    /// Readers of segment files share this lock. Packing takes it last, to replace a file.
    pub segment_files: RwLock<()>,
    policy: Mutex<EvictionPolicy>,
    /// Full segments whose databases are still open. Closing one is too slow for the commit path.
    retired: Mutex<Vec<ActiveSegment>>,
    checkpoint: Mutex<CheckpointFile>,
    used: AtomicBool,
    /// Number of lines in the loss log file. The lock also serializes writes to that file.
    loss_log_lines: Mutex<usize>,
    state: Mutex<LaneState>,
}

/// The part of a lane that changes with every commit and confirmation. Hold its lock only briefly.
#[derive(Debug, Default)]
pub struct LaneState {
    /// The segments that contain events, oldest first.
    pub segments: VecDeque<SegmentInfo>,
    /// Whether the last segment still receives commits.
    pub active: bool,
    /// Whether the active segment is more than half full.
    pub half_full: bool,
    /// The highest sequence number that is on disk or known to be lost.
    pub last: Seq,
    pub cursor: Cursor,
    /// The confirmed position when the lane was opened.
    pub confirmed_at_start: Seq,
    pub loss_log: LossLog,
    /// The reason why the lane currently rejects events, if it does.
    pub refusing: Option<String>,
    /// Whether the last refusal was for lack of space, and not after a failed write.
    pub lacked_space: bool,
    pub refused_sender: Option<RefusedAppend>,
    /// Highest sequence number that the uplink has read and may have in flight; 0 if none. These events cannot be
    /// evicted.
    pub reading: Seq,
    /// The confirmed events that are retained for redelivery after a failover.
    pub redelivery: RedeliveryWindow,
    /// Fully delivered segments whose deletion failed.
    pub stuck: BTreeSet<Seq>,
    /// The segment that is being deleted or rewritten to free disk space, if any. Readers wait until that is done.
    pub evicting: Option<Seq>,
    /// The block that held the first unconfirmed event when the lane was opened, or when that block left the cache.
    pub backlog_start: Option<BlockHeader>,
    tail: VecDeque<CachedBlock>,
    tail_bytes: usize,
}

#[derive(Clone, Debug)]
pub struct SegmentInfo {
    /// The segment's first sequence number, which is also its directory name.
    pub first: Seq,
    pub summary: SegmentSummary,
    /// Disk space that the segment uses, in bytes, as counted against the outbox's size limit.
    pub disk: u64,
    /// Whether the segment's summary file has been written, which lets startup skip scanning the segment.
    pub sealed: bool,
    /// How many times this process has replaced the segment's file, by packing or thinning.
    pub version: u32,
    /// When the segment's last event was accepted, by the monotonic clock.
    pub newest: Instant,
    /// The running time at which this process found the segment full and confirmed.
    pub delivered_ms: Option<i64>,
    /// The segment's disk usage per sender and device.
    pub usage: Arc<SegmentUsage>,
}

/// A recently committed block, or a reassembled large event, kept in memory.
#[derive(Clone, Debug)]
pub struct CachedBlock {
    pub head: BlockHeader,
    pub payload: Bytes,
}

/// The source of a reader's next events: the in-memory cache or a segment on disk.
#[derive(Debug)]
pub enum ReadSource {
    /// The events are in these cached blocks, in order.
    Memory(Vec<CachedBlock>),
    /// The events are in the segment with the given first and last sequence number.
    Segment(Seq, Seq),
    /// The events are not available yet, so the reader must wait.
    Pending,
}

impl OutboxLane {
    #[allow(clippy::too_many_arguments)] // the parts are created separately during recovery
    pub(super) fn new(
        name: String,
        settings: Settings,
        runs: Runs,
        clock: Clock,
        lane_clock: LaneClock,
        budget: Arc<DiskBudget>,
        metrics: LaneMetrics,
        mark: CheckpointFile,
        book: LaneState,
        ledger_lines: usize,
        reserved: Seq,
    ) -> Self {
        Self {
            name,
            runs: Arc::new(runs),
            clock,
            lane_clock: Arc::new(lane_clock),
            queue: Queue::new(settings.commit_wait),
            budget,
            usage: LaneUsage::default(),
            metrics,
            committed_bytes: Counter::default(),
            slow_commits: Counter::default(),
            commit_in_flight: Mutex::default(),
            log_throttle: LogThrottle::default(),
            changed: Notify::new(),
            spare: Mutex::default(),
            reserved: Mutex::new(reserved),
            removal_lock: Mutex::default(),
            segment_files: RwLock::default(),
            policy: Mutex::default(),
            retired: Mutex::default(),
            checkpoint: Mutex::new(mark),
            used: AtomicBool::default(),
            loss_log_lines: Mutex::new(ledger_lines),
            state: Mutex::new(book),
            settings,
        }
    }

    pub fn state(&self) -> MutexGuard<'_, LaneState> {
        self.state.lock()
    }

    pub fn segment_dir(&self, first: Seq) -> PathBuf {
        self.settings.dir.join(segment::dir_name(first))
    }

    /// Hands a full, flushed segment to the maintenance thread, which closes it.
    pub fn retire(&self, segment: ActiveSegment) {
        self.retired.lock().push(segment);
        self.settings.maintenance.wake();
    }

    /// Removes the prepared segment, if there is one, and releases its disk space.
    pub fn discard_spare(&self) {
        if let Some(spare) = self.spare.lock().take() {
            self.budget.release(spare.disk_bytes());
            spare.discard();
        }
    }

    /// Closes the sled databases of full segments. No segment is deleted in the meantime, because a deleted file still
    /// uses disk space while it is open.
    pub fn drop_retired(&self) {
        let _alone = self.removal_lock.lock();
        let segments = std::mem::take(&mut *self.retired.lock());
        drop(segments);
    }

    /// Closes the database of a full segment before its removal. The caller must hold `removal_lock`.
    pub fn close(&self, first: Seq) {
        let mut retired = self.retired.lock();
        let at = retired.iter().position(|segment| segment.first() == first);
        let segment = at.map(|at| retired.swap_remove(at));
        drop(retired);
        drop(segment);
    }

    /// Writes the lane's checkpoint without syncing. `clean` declares that no more writes follow.
    pub fn write_checkpoint(&self, clean: bool) -> io::Result<()> {
        let mut file = self.checkpoint.lock();
        // A non-durable lane that has stored nothing yet counts as clean, because a power cut cannot lose any events.
        let clean = clean || !self.settings.durable && !self.used.load(Ordering::Acquire);
        let checkpoint = {
            let state = self.state();
            Checkpoint { last: state.last, confirmed: state.cursor.confirmed(), clean, lax: !self.settings.durable }
        };
        file.write(&checkpoint)
    }

    /// Writes the lane's checkpoint, and syncs it if the lane is durable.
    pub fn sync_checkpoint(&self, clean: bool) -> io::Result<()> {
        let durability = if self.settings.durable { Durability::Disk } else { Durability::Os };
        self.store_checkpoint(clean, durability)
    }

    /// Writes and syncs the checkpoint at startup, even if syncing is turned off.
    ///
    /// Otherwise, a power cut could restore the checkpoint of an earlier run.
    pub fn sync_initial_checkpoint(&self) -> io::Result<()> {
        self.store_checkpoint(false, Durability::Disk)
    }

    /// Saves a flag that tells crash recovery to expect lost events, because this lane does not sync its writes.
    ///
    /// Does nothing in a durable lane. Must be called before a segment's first event.
    pub fn mark_used(&self) -> io::Result<()> {
        if self.settings.durable || self.used.swap(true, Ordering::AcqRel) {
            return Ok(());
        }
        self.sync_initial_checkpoint().inspect_err(|_| self.used.store(false, Ordering::Release))
    }

    fn store_checkpoint(&self, clean: bool, durability: Durability) -> io::Result<()> {
        let confirmed = self.state().cursor.confirmed();
        self.write_checkpoint(clean)?;
        let file: Arc<File> = self.checkpoint.lock().switch_slot();
        if durability == Durability::Disk {
            file.sync_data()?;
        }
        self.state().cursor.mark_synced(confirmed);
        Ok(())
    }

    /// Saves the lane's runs. `closed` declares that no more events follow.
    ///
    /// A failure does not stop the lane, because the next start finds the current run in its segments.
    pub fn save_runs(&self, closed: bool) {
        if let Err(e) = write_runs(&self.settings.dir, &self.runs.to_save(closed)) {
            tracing::warn!(lane = self.name, error = %e, "cannot save the lane's list of runs");
        }
    }

    /// Records that the events in `gap` were lost to disk corruption, so that readers skip them. Ignores events that
    /// are already delivered or recorded as lost.
    pub fn lose(&self, gap: SeqRange, why: &str) {
        let news = self.state().cursor.unknown(gap);
        for gap in news {
            tracing::error!(
                lane = self.name,
                first = gap.0,
                last = gap.1,
                reason = why,
                "stored events are lost and will not be delivered"
            );
            // The events are gone even if the loss log cannot be written.
            if let Err(e) = self.discard(Loss::all(gap, LossReason::Damaged, self.clock.unix_ms())) {
                tracing::error!(lane = self.name, error = %e, "cannot write the log of lost events");
                self.state().cursor.lose(gap);
            }
        }
    }

    /// Records that the events from `first` to `last` are lost, because something else has deleted their segment.
    pub fn lose_missing_segment(&self, first: Seq, last: Seq) -> io::Result<()> {
        // If the checkpoint is gone too, the disk was unmounted, and may come back.
        std::fs::metadata(self.settings.dir.join(checkpoint::FILE))?;
        self.lose((first, last), "the segment that held the events is missing");
        Ok(())
    }

    /// Durably records a range of events as lost, then makes readers skip them. Changes nothing on error.
    pub fn discard(&self, loss: Loss) -> io::Result<()> {
        self.record_loss(loss, || Ok(()))?;
        self.state().cursor.lose(loss.gap());
        self.changed.notify_waiters();
        self.settings.maintenance.schedule();
        Ok(())
    }

    /// Durably records a range of events as lost, then runs the given callback.
    ///
    /// The loss log stays locked throughout, so that no other loss is recorded in between.
    pub fn record_loss(&self, loss: Loss, then: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut lines = self.loss_log_lines.lock();
        let mut loss_log = {
            let state = self.state();
            let mut loss_log = state.loss_log.clone();
            loss_log.merge_closest(state.cursor.synced(), loss_log::ENTRIES_MAX);
            loss_log
        };
        if *lines > 2 * loss_log.losses().len() + LOSS_LOG_SLACK_LINES {
            match write_loss_log(&self.settings.dir, &loss_log) {
                Ok(()) => *lines = loss_log.losses().len(),
                Err(e) => tracing::warn!(lane = self.name, error = %e, "cannot compact the log of lost events"),
            }
        }
        match add_loss(&self.settings.dir, &loss) {
            // An append first reads the file's last page. If that page is bad, only a new file helps.
            Err(e) if bad_sectors::is_unreadable(&e) => {
                write_loss_log(&self.settings.dir, &loss_log)?;
                *lines = loss_log.losses().len();
                add_loss(&self.settings.dir, &loss)?;
            }
            added => added?,
        }
        *lines += 1;
        loss_log.add(loss);
        self.state().loss_log = loss_log;
        self.metrics.lose(loss.reason, loss.events);
        then()
    }

    pub fn policy(&self) -> EvictionPolicy {
        *self.policy.lock()
    }

    pub fn set_policy(&self, policy: EvictionPolicy) {
        *self.policy.lock() = policy;
    }

    /// Returns the lane's own limit. It allows a few segments, because the active one cannot be evicted.
    pub fn bytes_max(&self) -> Option<u64> {
        self.policy().bytes_max.map(|max| max.max(SEGMENTS_MIN * self.settings.segment_bytes_max))
    }

    /// Durably reserves the sequence numbers up to `through`, so that none is reused after a power cut.
    ///
    /// Reserves one segment ahead, so that opening the next segment needs no write.
    pub fn reserve_numbers(&self, through: Seq) -> io::Result<()> {
        let mut reserved = self.reserved.lock();
        if *reserved < through {
            write_reserve(&self.settings.dir, through + EVENTS_MAX)?;
            *reserved = through + EVENTS_MAX;
        }
        Ok(())
    }

    /// Reserves `bytes` of disk space for a commit, on top of the `reserved` bytes that it holds. Fails if the lane's
    /// limit, the disk budget or the sender's quota is exhausted.
    pub fn reserve(&self, bytes: u64, reserved: u64, sender: Option<&str>) -> Result<(), OutOfSpace> {
        let policy = self.policy();
        if let Some(max) = self.bytes_max() {
            let used = self.state().segments.iter().map(|s| s.disk).sum::<u64>() + reserved;
            if used.saturating_add(bytes) > max {
                let reason = format!(
                    "{used} of this lane's max_bytes = {max} are used; raise it, or wait until the uplink has \
                     delivered more events"
                );
                return Err(OutOfSpace {
                    reason,
                    missing: used.saturating_add(bytes) - max,
                    lane_limit: true,
                    ..OutOfSpace::default()
                });
            }
            if let Some(sender) = sender.filter(|_| policy.on_full == OnFull::Refuse) {
                check_fair_share(sender, self.usage.used_by(sender) + bytes, max - used - bytes)
                    .map_err(|short| OutOfSpace { lane_limit: true, ..short })?;
            }
        }
        self.budget.reserve(bytes)?;
        let left = self.budget.available();
        // If all senders together are within the fair share, then so is each of them.
        let Some(sender) = sender.filter(|_| usage::missing(self.budget.used(), left) > 0) else { return Ok(()) };
        let Some(held) = self.settings.evictor.used_by(sender, &policy) else { return Ok(()) };
        check_fair_share(sender, held + bytes, left).inspect_err(|_| self.budget.release(bytes))
    }

    /// Adds `bytes` to the disk usage statistics of the sender and the device that produced event `seq`.
    pub fn charge(&self, seq: Seq, sender: Option<&str>, device: &str, bytes: u64) {
        let state = self.state();
        let at = state.segments.partition_point(|segment| segment.summary.last < seq);
        if let Some(segment) = state.segments.get(at) {
            // Scale by the segment's compression ratio.
            let disk = u128::from(bytes) * u128::from(segment.disk) / u128::from(segment.summary.payload.max(1));
            segment.usage.charge(&self.usage, sender, device, u64::try_from(disk).unwrap_or(bytes).min(bytes));
        }
    }

    pub fn status(&self) -> LaneStatus {
        let dead_letters = self.settings.dead_letters.count(&self.name);
        let state = self.state();
        let confirmed = state.cursor.confirmed();
        // Raw events wait for no delivery.
        let delivered = if self.name == RAW_LANE { state.last } else { confirmed };
        let disk_bytes = state.segments.iter().map(|s| s.disk).sum();
        LaneStatus {
            lane: self.name.clone(),
            run: Some(self.runs.current().id),
            last: state.last,
            confirmed,
            backlog_events: state.waiting().min(state.last - delivered),
            backlog_bytes: state.segments.iter().map(|s| s.summary.payload_after(s.first, delivered)).sum(),
            oldest_ms: state.accepted_ms(delivered + 1),
            disk_bytes,
            dead_letters,
            largest_devices: self.usage.top_devices(TOP_DEVICES, disk_bytes),
            refusing: state.refusing.clone(),
            refused_sender: state.refused_sender.as_ref().map(|refused| refused.reason.clone()),
            lost: state.loss_log.totals(),
        }
    }
}

/// Fails if a sender's disk usage exceeds its fair share, given that `left` bytes are still free.
fn check_fair_share(sender: &str, used: u64, left: u64) -> Result<(), OutOfSpace> {
    let missing = usage::missing(used, left);
    if missing == 0 {
        return Ok(());
    }
    let reason = format!(
        "{sender} has used up its share of the disk: it holds {used} bytes, and the last {left} are reserved for \
         other senders; wait until the uplink has delivered more events, or raise max_bytes"
    );
    Err(OutOfSpace { reason, missing, share: true, ..OutOfSpace::default() })
}

impl LaneState {
    pub fn new(segments: VecDeque<SegmentInfo>, last: Seq, cursor: Cursor, loss_log: LossLog) -> Self {
        let confirmed_at_start = cursor.confirmed();
        let redelivery = RedeliveryWindow::after(confirmed_at_start);
        Self { segments, last, cursor, confirmed_at_start, redelivery, loss_log, ..Self::default() }
    }

    /// Returns the first sequence number that may still be on disk.
    pub fn oldest(&self) -> Seq {
        self.segments.front().map_or(self.last + 1, |oldest| oldest.first)
    }

    fn waiting(&self) -> u64 {
        let confirmed = self.cursor.confirmed();
        let absent: u64 = self.segments.iter().map(|s| s.summary.absent_after(s.first, confirmed)).sum();
        self.cursor.waiting(self.last).saturating_sub(absent)
    }

    /// Returns when the first event at or after `seq` was accepted. Exact for cached events and for the start of a
    /// backlog, otherwise interpolated within the segment.
    pub fn accepted_ms(&self, seq: Seq) -> Option<i64> {
        let segment = self.segments.iter().find(|s| s.summary.last >= seq)?;
        let recent = self.tail.get(self.tail.partition_point(|t| t.head.last < seq));
        if let Some(recent) = recent.filter(|recent| recent.head.first <= seq) {
            return Some(recent.head.accepted_ms);
        }
        let estimate_ms = segment.summary.accepted_ms(segment.first, seq);
        Some(match self.backlog_start.filter(|start| (segment.first..=seq).contains(&start.first)) {
            Some(start) if seq <= start.last => start.accepted_ms,
            Some(start) => estimate_ms.max(start.accepted_ms),
            None => estimate_ms,
        })
    }

    /// Returns the full segments that hold undelivered events and are not being sent, and so can be evicted. `largest`
    /// names the devices that use the most disk space.
    pub fn eviction_candidates(&self, largest: &HashSet<Box<str>>) -> Vec<EvictionCandidate> {
        let candidate = |s: &SegmentInfo| EvictionCandidate {
            first: s.first,
            disk: s.disk,
            thin_count: s.summary.halvings,
            largest: s.usage.bytes_of(largest),
        };
        self.segments.iter().filter(|s| self.is_evictable(s)).map(candidate).collect()
    }

    fn is_evictable(&self, segment: &SegmentInfo) -> bool {
        let grows = self.active && self.segments.back().is_some_and(|newest| newest.first == segment.first);
        !grows && segment.first > self.reading && segment.summary.last > self.cursor.confirmed()
    }

    /// Blocks readers from a segment that is about to be evicted. Returns `None` if the segment is no longer evictable.
    pub fn begin_eviction(&mut self, first: Seq) -> Option<SegmentInfo> {
        let segment = self.segments.iter().find(|s| s.first == first).filter(|s| self.is_evictable(s))?.clone();
        self.evicting = Some(first);
        while self.tail.front().is_some_and(|recent| recent.head.first <= segment.summary.last)
            && let Some(recent) = self.tail.pop_front()
        {
            self.tail_bytes -= recent.payload.len();
        }
        Some(segment)
    }

    pub fn segment_mut(&mut self, first: Seq) -> Option<&mut SegmentInfo> {
        let at = self.segments.binary_search_by_key(&first, |segment| segment.first).ok()?;
        self.segments.get_mut(at)
    }

    pub fn remove(&mut self, first: Seq) -> Option<SegmentInfo> {
        let at = self.segments.iter().position(|s| s.first == first)?;
        self.segments.remove(at)
    }

    /// Caches a newly committed block, and drops the oldest ones beyond [`TAIL_BYTES_MAX`] or [`TAIL_BLOCKS_MAX`].
    pub fn cache_block(&mut self, recent: CachedBlock) {
        self.tail_bytes += recent.payload.len();
        self.tail.push_back(recent);
        while (self.tail_bytes > TAIL_BYTES_MAX || self.tail.len() > TAIL_BLOCKS_MAX)
            && let Some(oldest) = self.tail.pop_front()
        {
            self.tail_bytes -= oldest.payload.len();
            if (oldest.head.first..=oldest.head.last).contains(&(self.cursor.confirmed() + 1)) {
                self.backlog_start = Some(oldest.head);
            }
        }
    }

    /// Locates the events at or after `from` and marks them as in flight. Returns about `max_bytes` of them if they are
    /// cached.
    pub fn locate(&mut self, from: Seq, max_bytes: usize) -> ReadSource {
        let source = self.find(from, max_bytes);
        let last = match &source {
            ReadSource::Memory(recent) => recent.last().map_or(0, |r| r.head.last),
            ReadSource::Segment(_, last) => *last,
            ReadSource::Pending => 0,
        };
        self.reading = self.reading.max(last);
        source
    }

    /// Like [`Self::locate`], but marks nothing.
    pub fn find(&self, from: Seq, max_bytes: usize) -> ReadSource {
        if from > self.last {
            return ReadSource::Pending;
        }
        if self.tail.front().is_some_and(|t| t.head.first <= from) {
            let start = self.tail.partition_point(|t| t.head.last < from);
            let mut bytes = 0;
            let recent = self.tail.iter().skip(start).take_while(|t| {
                let is_needed = bytes < max_bytes;
                bytes += t.payload.len();
                is_needed
            });
            let recent: Vec<_> = recent.cloned().collect();
            return if recent.is_empty() { ReadSource::Pending } else { ReadSource::Memory(recent) };
        }
        let at = self.segments.partition_point(|s| s.summary.last < from);
        let segment = self.segments.get(at).filter(|s| self.evicting != Some(s.first));
        segment.map_or(ReadSource::Pending, |s| ReadSource::Segment(s.first, s.summary.last))
    }
}
