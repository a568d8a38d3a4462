//! Runs outbox maintenance off the commit path: prepares the next segments, syncs confirmed positions, removes
//! drained segments and packs closed ones.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::lane::{LaneState, OutboxLane, SegmentInfo};
use super::metadata::SegmentSummary;
use super::metrics::OutboxMetrics;
use super::packing::PackingSchedule;
use super::room::Room;
use super::segment::{self, EVENTS_MAX, PreparedSegment, SPARE};
use super::wear::WearTracker;
use super::{Seq, delivered};
use parking_lot::{Condvar, Mutex, RwLock};
use tidegate_common::sys::tasks::panic_message;
use tidegate_common::sys::watchdog::WatchedWork;

/// Delay between a change and the pass that follows it, short enough that a fast lane's next segment is ready in time.
const PASS_DELAY: Duration = Duration::from_millis(100);

/// Maximum time between passes while work is left over, or while events wait and the metric of their age must grow.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time between passes otherwise. They find what nothing announces, such as other programs filling the disk.
const IDLE_INTERVAL: Duration = Duration::from_secs(15);

/// Time after which a cursor that has moved is synced. After a power cut, events confirmed since the last sync are sent
/// again, and the broker drops them as duplicates. By default, Linux would write the page after this time anyway.
const SYNC_AFTER: Duration = Duration::from_secs(30);

/// The same, if the sync frees disk space.
const SYNC_TO_FREE_AFTER: Duration = Duration::from_secs(1);

/// Delay before retrying to prepare a segment, so that a full disk is not kept busy.
const PREPARE_RETRY: Duration = Duration::from_secs(1);

/// Wakes or stops the outbox's maintenance thread.
#[derive(Debug, Default)]
pub struct MaintenanceSignal {
    pending: Mutex<PendingSignals>,
    changed: Condvar,
    /// Whether something has changed since the last pass started. Outside the lock, because every commit sets it.
    is_scheduled: AtomicBool,
}

#[derive(Debug, Default)]
struct PendingSignals {
    wake: bool,
    stop: bool,
}

impl MaintenanceSignal {
    /// Starts a maintenance pass within [`PASS_DELAY`].
    pub fn schedule(&self) {
        if !self.is_scheduled.swap(true, Ordering::AcqRel) {
            // The lock keeps the thread from missing the flag just before it sleeps.
            let _pending = self.pending.lock();
            self.changed.notify_all();
        }
    }

    /// Starts a maintenance pass immediately.
    pub fn wake(&self) {
        self.pending.lock().wake = true;
        self.changed.notify_all();
    }

    /// Stops the maintenance thread after its current pass.
    pub fn stop(&self) {
        self.pending.lock().stop = true;
        self.changed.notify_all();
    }

    /// Waits for the next pass, at most for `timeout`. Returns `true` if the thread must stop.
    fn wait(&self, timeout: Duration) -> bool {
        let mut pending = self.pending.lock();
        let quiet = |r: &mut PendingSignals| !r.wake && !r.stop;
        let is_scheduled = || self.is_scheduled.load(Ordering::Acquire);
        let idle = |r: &mut PendingSignals| quiet(r) && !is_scheduled();
        self.changed.wait_while_for(&mut pending, idle, timeout);
        if is_scheduled() {
            self.changed.wait_while_for(&mut pending, quiet, PASS_DELAY);
        }
        self.is_scheduled.swap(false, Ordering::AcqRel);
        pending.wake = false;
        pending.stop
    }
}

/// Runs maintenance passes over all lanes until [`MaintenanceSignal::stop`] is called.
pub fn run(
    lanes: &RwLock<Vec<Arc<OutboxLane>>>,
    metrics: &OutboxMetrics,
    signal: &MaintenanceSignal,
    wear_tracker: &WearTracker,
) {
    let work = WatchedWork::new("outbox maintenance");
    let mut timers = Vec::<LaneTimers>::new();
    let mut packing = Vec::<PackingSchedule>::new();
    let mut wear_schedule = wear_tracker.schedule();
    loop {
        let piece = work.start();
        // Lanes are only ever appended, so their indexes are stable.
        let lanes = lanes.read().clone();
        timers.resize_with(lanes.len(), || LaneTimers { synced: Instant::now(), written: 0, prepare_failed_at: None });
        let mut is_busy = false;
        for (lane, lane_timers) in lanes.iter().zip(&mut timers) {
            // sled can panic on its assertions. If this thread died, disk space would never be freed again.
            is_busy |= catch_unwind(AssertUnwindSafe(|| maintain(lane, lane_timers))).unwrap_or_else(|panic| {
                tracing::error!(
                    lane = lane.name,
                    reason = panic_message(panic.as_ref()),
                    "outbox maintenance panicked"
                );
                true
            });
        }
        if let Some(lane) = lanes.first() {
            delivered::yield_space(&lane.budget, &lanes);
            let room = Room::measure(&lane.budget, &lanes);
            room.end_refusals(&lanes);
            metrics.room.set(room.ratio);
            packing.resize_with(lanes.len(), PackingSchedule::default);
            for (lane, schedule) in lanes.iter().zip(&mut packing) {
                is_busy |= schedule.run(lane, room);
            }
        }
        wear_tracker.tick(&mut wear_schedule, &lanes, metrics);
        drop(piece);
        if signal.wait(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL }) {
            return;
        }
    }
}

struct LaneTimers {
    /// When the confirmed position was last synced.
    synced: Instant,
    /// The confirmed position at the last pass.
    written: Seq,
    prepare_failed_at: Option<Instant>,
}

/// Runs one pass over `lane`. Returns whether the next one is due within [`BUSY_INTERVAL`].
fn maintain(lane: &OutboxLane, LaneTimers { synced, written, prepare_failed_at: unprepared }: &mut LaneTimers) -> bool {
    lane.drop_retired();
    if unprepared.is_none_or(|at| at.elapsed() >= PREPARE_RETRY) {
        prepare(lane, unprepared);
    }
    seal(lane);
    let under_pressure = lane.budget.is_under_pressure();
    let (unsynced, frees_space) = {
        let state = lane.state();
        (state.cursor.unsynced(), sync_frees_space(&state))
    };
    let sync_after = if !frees_space {
        SYNC_AFTER
    } else if under_pressure {
        Duration::ZERO
    } else {
        SYNC_TO_FREE_AFTER
    };
    if let Some(confirmed) = unsynced {
        if synced.elapsed() >= sync_after {
            *synced = Instant::now();
            sync_position(lane);
        } else if confirmed != *written {
            // The page cache survives `kill -9`. The next sync reports a failure.
            let _ = lane.write_checkpoint(false);
        }
        *written = confirmed;
    }
    delivered::remove_expired(lane);
    let status = lane.status();
    let oldest = lane.state().oldest();
    lane.lane_clock.maintain(oldest, status.last);
    lane.metrics.export(&status, lane.clock.unix_ms());
    let state = lane.state();
    let is_failing = unprepared.is_some() || !state.stuck.is_empty() || status.refusing.is_some();
    is_failing || status.backlog_events > 0 || sync_frees_space(&state)
}

/// Returns whether a sync of the cursor would allow deleting a segment, or merging entries of the loss log.
pub fn sync_frees_space(state: &LaneState) -> bool {
    let unsynced = state.cursor.synced() + 1..=state.cursor.confirmed();
    let full = state.segments.len().saturating_sub(usize::from(state.active));
    let segments = state.segments.iter().take(full).map(|segment| segment.summary.last);
    segments.chain(state.loss_log.gaps().map(|gap| gap.1)).any(|last| unsynced.contains(&last))
}

/// Creates the next segment shortly before it is needed, and reserves its sequence numbers.
fn prepare(lane: &OutboxLane, unprepared: &mut Option<Instant>) {
    let (soon, last, first) = {
        let state = lane.state();
        let growing = state.segments.back().filter(|_| state.active);
        let soon = (growing.is_none() || state.half_full) && state.refusing.is_none();
        (soon, state.last, growing.map_or(state.last + 1, |s| s.first))
    };
    let mut spare = lane.spare.lock();
    if !soon || spare.is_some() {
        return;
    }
    let dir = lane.settings.dir.join(SPARE);
    let made = lane
        .reserve_numbers(last.max(first + EVENTS_MAX) + EVENTS_MAX)
        .and_then(|()| PreparedSegment::create(&dir, lane.settings.durable));
    match made {
        Ok(made) => {
            lane.budget.add(made.disk_bytes());
            *spare = Some(made);
            *unprepared = None;
        }
        Err(e) => {
            // Log only the first of consecutive failures.
            if unprepared.replace(Instant::now()).is_none() {
                tracing::warn!(lane = lane.name, error = %e, "cannot prepare the next outbox segment; retrying");
            }
        }
    }
}

/// Writes the summaries of full segments, so that the next startup does not have to scan them.
pub fn seal(lane: &OutboxLane) {
    // The lock keeps eviction from replacing a segment while it is being sealed.
    let _alone = lane.removal_lock.lock();
    let unsealed: Vec<_> = {
        let state = lane.state();
        let growing = usize::from(state.active);
        let full = state.segments.len().saturating_sub(growing);
        let sealed = |s: &SegmentInfo| {
            s.usage.forget_small();
            SegmentSummary { holdings: s.usage.summary(), ..s.summary.clone() }
        };
        state.segments.iter().take(full).filter(|s| !s.sealed).map(|s| (s.first, sealed(s))).collect()
    };
    for (first, summary) in unsealed {
        if let Err(e) = summary.write(&lane.segment_dir(first), lane.settings.codec.encrypts()) {
            tracing::debug!(
                lane = lane.name,
                error = %e,
                "cannot write a segment's summary; the next startup will scan the segment instead"
            );
            return;
        }
        if let Some(segment) = lane.state().segments.iter_mut().find(|s| s.first == first) {
            segment.sealed = true;
        }
    }
}

/// Measures the last segment's disk usage again, because a failed commit may have written an unknown amount.
pub fn recount(lane: &OutboxLane) {
    let mut state = lane.state();
    if let Some(segment) = state.segments.back_mut() {
        let disk = segment::disk_bytes(&lane.segment_dir(segment.first));
        lane.budget.add(disk.saturating_sub(segment.disk));
        lane.budget.release(segment.disk.saturating_sub(disk));
        segment.disk = disk;
    }
}

pub fn sync_position(lane: &OutboxLane) {
    if let Err(e) = lane.sync_checkpoint(false) {
        let line = format!("cannot write the confirmed position: {e}");
        if lane.log_throttle.should_log(&line) {
            tracing::warn!(lane = lane.name, "{line}");
        }
    }
}
