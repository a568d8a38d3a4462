//! Runs the journal's writer thread, which writes queued records, syncs on request and recovers from disk errors.

use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Position;
use super::log::Log;
use super::shared::{JournalState, Phase, SharedJournal, WriterRequest};
use crate::gather::Gather;
use parking_lot::MutexGuard;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::files::DirLock;
use tidegate_common::sys::tasks::panic_message;
use tidegate_common::sys::watchdog::WatchedWork;

/// Delay after which records are synced even if no caller has requested it, unless `Settings::commit_wait` is set.
const SYNC_AFTER: Duration = Duration::from_secs(1);

/// Initial and maximum delay before retrying after a disk error. Writing resumes within 5 s once the disk works again.
const RETRY_MIN: Duration = Duration::from_millis(if cfg!(test) { 2 } else { 100 });
const RETRY_MAX: Duration = Duration::from_secs(4);

pub struct Writer {
    shared: Arc<SharedJournal>,
    log: Log,
    written: u64,
    durable: u64,
    /// Deadline for the next sync or sync marker.
    due: Option<Instant>,
    retry: Duration,
    /// Suppresses repeated log lines about the same disk error.
    log_throttle: LogThrottle,
    gather: Option<Gather>,
    /// Locks the directory against other processes while the thread runs.
    _lock: DirLock,
}

/// Wakes all waiters when the writer thread exits, even after a panic.
struct ExitGuard(Arc<SharedJournal>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.closed = true;
        state.drain();
        self.0.update_progress(|p| p.finished = true);
        drop(state);
        self.0.capacity.notify_waiters();
    }
}

struct WriterWork {
    requests: VecDeque<WriterRequest>,
    appends: usize,
    sync_requested: u64,
    closed: bool,
    phase: Phase,
}

impl Writer {
    pub fn new(shared: Arc<SharedJournal>, log: Log, lock: DirLock) -> Self {
        let log_throttle = LogThrottle::default();
        Self {
            shared,
            log,
            written: 0,
            durable: 0,
            due: None,
            retry: RETRY_MIN,
            log_throttle,
            gather: None,
            _lock: lock,
        }
    }

    /// Runs until the journal is closed and all queued records are written.
    pub fn run(mut self) {
        let last = ExitGuard(self.shared.clone());
        let work = WatchedWork::new(format!("journal {}", self.log.dir.display()));
        loop {
            let batch = self.wait_for_work();
            let _piece = work.start();
            if self.shared.lock().killed {
                break;
            }
            let closed = batch.closed;
            // Catch panics: the thread is joined only on close, so if it died, the journal would accept appends and
            // never confirm them.
            let done = catch_unwind(AssertUnwindSafe(|| self.process(batch)));
            let done = done.unwrap_or_else(|panic| Err(io::Error::other(panic_message(panic.as_ref()))));
            if let Err(e) = done {
                self.fail(&e.to_string());
            }
            self.update_usage();
            if closed {
                break;
            }
        }
        drop(self);
        drop(last);
    }

    fn process(&mut self, batch: WriterWork) -> io::Result<()> {
        let start = Instant::now();
        match batch.phase {
            Phase::Failing(_, at) if at <= start && !batch.closed => return self.retry_disk(),
            Phase::Failing(..) | Phase::Ready(_) => return Ok(()),
            _ => {}
        }
        for chunk in batch.requests {
            match chunk {
                WriterRequest::Records(mut frames, count) => {
                    self.log.write(&mut frames)?;
                    self.written += count;
                }
                WriterRequest::Begin => self.log.begin_compaction()?,
                WriterRequest::Finish => {
                    self.log.finish_compaction()?;
                    self.written += 1;
                    self.on_compacted();
                }
                WriterRequest::Abandon => self.log.compaction_from = None,
            }
        }
        self.publish_written();
        // Check again, because the caller may have requested a sync during the write.
        let sync_requested = batch.sync_requested.max(self.shared.lock().sync_requested) > self.durable;
        let is_incomplete = matches!(batch.phase, Phase::Incomplete(_));
        let overdue = self.due.is_some_and(|d| d <= Instant::now());
        if self.log.unsynced() && (sync_requested || overdue || batch.closed || is_incomplete) {
            self.log.preallocate();
            self.log.sync()?;
            self.due = None;
        } else if self.log.needs_sync_marker() && (overdue || batch.closed) {
            self.log.write_sync_marker()?;
            self.due = None;
        }
        if batch.closed && self.log.needs_sync_marker() {
            self.log.write_sync_marker()?;
        }
        if batch.closed {
            self.log.retire();
        }
        self.publish_durable();
        if let Phase::Incomplete(reason) = batch.phase {
            return Err(io::Error::other(reason.to_string()));
        }
        self.gather = Gather::after(batch.appends, start.elapsed());
        if !self.log.unsynced() && !self.log.needs_sync_marker() {
            // A new segment has made the deadline needless. Once expired, it would keep this thread from sleeping.
            self.due = None;
        } else if self.due.is_none() {
            let wait = self.shared.settings.commit_wait;
            self.due = Some(Instant::now() + if wait.is_zero() { SYNC_AFTER } else { wait });
        }
        Ok(())
    }

    fn publish_written(&self) {
        if self.log.rewrite.is_none() {
            let written = Position(self.written);
            self.shared.update_progress(|p| p.written = written);
        }
    }

    fn publish_durable(&mut self) {
        if self.log.rewrite.is_none() && !self.log.unsynced() {
            self.durable = self.written;
            let durable = Position(self.durable);
            self.shared.update_progress(|p| p.durable = durable);
        }
    }

    fn on_compacted(&mut self) {
        self.retry = RETRY_MIN;
        let bytes = self.log.bytes();
        self.shared.lock().on_compacted(bytes);
        self.shared.capacity.notify_waiters();
        tracing::debug!(dir = %self.log.dir.display(), bytes, "compacted the journal");
    }

    fn fail(&mut self, reason: &str) {
        self.log.fail();
        let wait = self.retry;
        self.retry = (wait * 2).min(RETRY_MAX);
        self.due = None;
        if self.log_throttle.should_log(reason) {
            let dir = self.log.dir.display().to_string();
            tracing::error!(
                dir,
                reason,
                "cannot write the journal to disk; no changes are acknowledged until a retry succeeds"
            );
        }
        let reason: Arc<str> = reason.into();
        let mut state = self.shared.lock();
        // The rewrite comes later in the log and covers every append that is not durable yet.
        self.written = state.appended;
        state.failed(reason.clone(), Instant::now() + wait, self.log.bytes());
        self.shared.update_progress(|p| p.failing = Some(reason.clone()));
        drop(state);
        self.shared.capacity.notify_waiters();
    }

    fn retry_disk(&mut self) -> io::Result<()> {
        self.log.begin_rewrite()?;
        let mut state = self.shared.lock();
        if let Phase::Failing(reason, _) = &state.phase {
            state.phase = Phase::Ready(reason.clone());
        }
        Ok(())
    }

    fn update_usage(&self) {
        let bytes = self.log.disk_bytes();
        self.shared.metrics.disk_bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        let mut state = self.shared.lock();
        state.segments = self.log.segments();
        state.disk_limit = self.log.disk_limit;
        drop(state);
        self.shared.update_compaction_due();
    }

    fn wait_for_work(&mut self) -> WriterWork {
        let shared = self.shared.clone();
        let mut state = shared.lock();
        loop {
            let now = Instant::now();
            #[cfg(test)]
            {
                state.polls += 1;
            }
            let busy = self.has_work(&state, now);
            if busy && let Some(Gather { appends, timeout }) = self.gather.take() {
                if state.appends < appends && !state.closed && state.phase == Phase::Healthy {
                    state = Self::sleep(&shared, state, appends, Some(timeout));
                }
                continue;
            }
            if busy {
                let sync_requested = state.sync_requested;
                let closed = state.closed;
                let phase = state.phase.clone();
                let appends = state.appends;
                let (requests, was_half_full) = state.drain();
                drop(state);
                if was_half_full {
                    shared.capacity.notify_waiters();
                }
                return WriterWork { requests, appends, sync_requested, closed, phase };
            }
            let until = match &state.phase {
                Phase::Failing(_, at) => Some(*at),
                Phase::Healthy => self.due,
                Phase::Ready(_) => Some(now + RETRY_MAX),
                // Only a caller can advance these phases. Ignore `due`, because an expired deadline would cause a busy
                // loop.
                Phase::Rewriting | Phase::Incomplete(_) => None,
            };
            let timeout = until.map(|u| u.saturating_duration_since(now));
            state = Self::sleep(&shared, state, 1, timeout);
            // The caller may put off its rewrite until the limit has grown.
            if matches!(state.phase, Phase::Ready(_)) {
                MutexGuard::unlocked(&mut state, || self.log.update_disk_limit());
                state.disk_limit = self.log.disk_limit;
            }
        }
    }

    fn has_work(&self, state: &JournalState, now: Instant) -> bool {
        state.closed
            || match &state.phase {
                Phase::Failing(_, at) => *at <= now,
                Phase::Ready(_) => false,
                Phase::Incomplete(_) => true,
                Phase::Rewriting => !state.requests.is_empty(),
                Phase::Healthy => {
                    let sync_requested = state.sync_requested > self.durable;
                    !state.requests.is_empty() || sync_requested || self.due.is_some_and(|d| d <= now)
                }
            }
    }

    fn sleep<'a>(
        shared: &'a SharedJournal,
        mut state: MutexGuard<'a, JournalState>,
        appends: usize,
        timeout: Option<Duration>,
    ) -> MutexGuard<'a, JournalState> {
        state.wake_at = appends;
        let asleep = |s: &mut JournalState| s.wake_at > 0;
        if let Some(timeout) = timeout {
            shared.changed.wait_while_for(&mut state, asleep, timeout);
        } else {
            shared.changed.wait_while(&mut state, asleep);
        }
        state.wake_at = 0;
        state
    }
}
