//! The state that a journal's callers share with its writer thread: the queue, the progress and the phase.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

use super::frame::{self, FRAME_LEN, RECORD_BYTES_MAX};
use super::metrics::JournalMetrics;
use super::{AppendError, JournalError, Position, Progress, Settings};

/// Maximum number of bytes queued for the writer thread. A single append may exceed it.
///
/// The limit is more than a slow disk writes in a second.
pub const QUEUE_BYTES_MAX: usize = 8 << 20;

/// Maximum size in bytes up to which consecutive appends are merged into one write.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// How often a caller that is blocked on a full journal checks for free space, even without a notification.
const CAPACITY_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of partly filled segment files before the journal is compacted.
///
/// Every startup adds one such file and has to read them all.
const SEGMENTS_MAX: usize = 64;

#[derive(Debug)]
pub enum WriterRequest {
    /// A buffer of encoded records to write, and the number of records in it. Their checksums are filled in later.
    Records(Vec<u8>, u64),
    /// Starts a compaction in a new segment.
    Begin,
    /// Completes the running compaction and deletes the old segments.
    Finish,
    /// Cancels the running compaction and keeps the old segments.
    Abandon,
}

/// The health of the journal, which decides whether appends are accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// Normal operation: the journal has accepted every change to the in-memory state.
    #[default]
    Healthy,
    /// The journal rejected an append, so it no longer matches the in-memory state. Earlier appends are still written,
    /// then the journal enters `Failing`.
    Incomplete(Arc<str>),
    /// The journal is missing changes after a failure. Holds the error and the time of the next write attempt.
    Failing(Arc<str>, Instant),
    /// The disk works again after a failure, and the caller can now write its full state to a new segment.
    Ready(Arc<str>),
    /// The journal is being rebuilt from the in-memory state after a failure.
    Rewriting,
}

#[derive(Debug, Default)]
pub struct JournalState {
    pub requests: VecDeque<WriterRequest>,
    queued_bytes: usize,
    /// Position of the last append.
    pub appended: u64,
    /// Highest position for which a sync was requested.
    pub sync_requested: u64,
    /// Number of appends since the writer thread last drained the queue.
    pub appends: usize,
    pub closed: bool,
    pub phase: Phase,
    /// ID of the running compaction. IDs are never reused.
    compaction: Option<u64>,
    compactions_started: u64,
    /// Size in bytes of the part of the log that compaction will replace. Includes queued writes.
    old_log_bytes: u64,
    /// Bytes written or queued since the running compaction started.
    new_log_bytes: u64,
    /// Bytes that the running compaction itself appended, as opposed to concurrent changes.
    compacted_bytes: u64,
    /// Size of the live records at the last compaction, in bytes; 0 if unknown.
    live_bytes: u64,
    /// The caller's estimate of the total bytes that the running compaction will write.
    expected_bytes: u64,
    /// Maximum size of the log in bytes. During a compaction, the old and the new log may each be this large.
    pub disk_limit: u64,
    pub segments: usize,
    pub damaged: bool,
    /// Queue length at which the sleeping writer thread is woken, or 0 if it is already awake.
    pub wake_at: usize,
    #[cfg(test)]
    pub polls: u64,
    /// Set by tests to stop the writer thread abruptly, like `kill -9`.
    pub killed: bool,
}

#[derive(Debug)]
pub struct SharedJournal {
    pub(super) settings: Settings,
    pub(super) metrics: JournalMetrics,
    state: Mutex<JournalState>,
    pub changed: Condvar,
    /// Notified when the journal has capacity again.
    pub capacity: Notify,
    /// Publishes the writer's progress to tasks that wait for a sync. Also fires when the journal fails, closes or
    /// needs compaction.
    pub durable: watch::Sender<Progress>,
    /// Publishes the writer's progress to tasks that wait only for a write, not a sync. Also fires when the journal
    /// fails or closes.
    pub written: watch::Sender<Progress>,
}

impl SharedJournal {
    pub(super) fn new(settings: Settings, metrics: JournalMetrics) -> Self {
        Self {
            settings,
            metrics,
            state: Mutex::default(),
            changed: Condvar::new(),
            capacity: Notify::new(),
            durable: watch::channel(Progress::default()).0,
            written: watch::channel(Progress::default()).0,
        }
    }

    pub fn lock(&self) -> MutexGuard<'_, JournalState> {
        self.state.lock()
    }

    /// Queues `records` for the writer thread. Records that belong to a compaction are passed with its ID.
    pub fn append<R: AsRef<[u8]>>(&self, records: &[R], compaction_id: Option<u64>) -> Result<Position, AppendError> {
        let mut bytes = 0;
        for record in records {
            let len = record.as_ref().len();
            if len == 0 || len > RECORD_BYTES_MAX {
                return Err(AppendError::Length { bytes: len, max: RECORD_BYTES_MAX });
            }
            bytes += FRAME_LEN + len;
        }
        let mut frames = Vec::with_capacity(bytes);
        records.iter().for_each(|r| frame::push(&mut frames, r.as_ref()));

        let mut state = self.lock();
        state.may_append(compaction_id)?;
        if frames.is_empty() {
            return Ok(Position(state.appended));
        }
        if let Some(refused) = state.capacity_error(bytes) {
            // The log now has a gap, which only a rewrite of all live records can close.
            state.phase = Phase::Incomplete(refused.to_string().into());
            self.wake(state);
            return Err(refused);
        }
        let position = state.enqueue(frames, records.len() as u64, compaction_id);
        state.appends += 1;
        if state.wake_at > 0 && state.appends >= state.wake_at {
            self.wake(state);
        }
        Ok(position)
    }

    pub fn request_sync(&self, position: Position) {
        if self.durable.borrow().durable >= position {
            return;
        }
        let mut state = self.lock();
        if position.0 > state.sync_requested {
            state.sync_requested = position.0.min(state.appended);
            if state.wake_at == 1 {
                self.wake(state);
            }
        }
    }

    /// Starts a compaction of about `expected` bytes if one is due or needed, and returns its ID.
    pub fn begin_compaction(&self, expected: u64) -> Option<u64> {
        let mut state = self.lock();
        match state.phase {
            _ if state.closed => return None,
            Phase::Healthy if state.compaction.is_none() && state.compaction_due(&self.settings) => {
                state.requests.push_back(WriterRequest::Begin);
            }
            Phase::Ready(_) => state.phase = Phase::Rewriting,
            _ => return None,
        }
        state.compactions_started += 1;
        let number = state.compactions_started;
        state.compaction = Some(number);
        state.new_log_bytes = 0;
        state.compacted_bytes = 0;
        state.expected_bytes = expected;
        // under the lock, so that it cannot overwrite an update from the writer thread
        self.update_progress(|p| (p.failing, p.compaction_due) = (None, false));
        self.wake(state);
        Some(number)
    }

    /// Queues the end of compaction `number`, after all live records were appended.
    pub fn finish(&self, number: u64) -> Result<Position, AppendError> {
        let mut state = self.lock();
        state.may_append(Some(number))?;
        state.requests.push_back(WriterRequest::Finish);
        state.appended += 1;
        // Request a sync: the caller waits for the compaction's end, which should not stay unsynced anyway.
        state.sync_requested = state.appended;
        let position = Position(state.appended);
        self.wake(state);
        Ok(position)
    }

    /// Cancels the compaction with ID `number`. If it was rebuilding the journal after a disk failure, the journal
    /// returns to the failed state.
    pub fn abandon(&self, number: u64) {
        let mut state = self.lock();
        if state.compaction != Some(number) {
            return;
        }
        if state.phase == Phase::Rewriting {
            state.phase = Phase::Incomplete("the rewrite of the journal was abandoned".into());
        } else {
            state.compaction = None;
            state.old_log_bytes += state.new_log_bytes;
            state.new_log_bytes = 0;
            state.requests.push_back(WriterRequest::Abandon);
        }
        self.wake(state);
    }

    /// Rejects further appends. Queued records are still written.
    pub fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        self.wake(state);
    }

    /// Applies `change` to the progress and notifies the subscribers that it affects.
    pub fn update_progress(&self, change: impl Fn(&mut Progress)) {
        let apply = |p: &mut Progress, differs: fn(&Progress, &Progress) -> bool| {
            let before = p.clone();
            change(p);
            differs(&before, p)
        };
        self.written.send_if_modified(|p| {
            apply(p, |a, b| (a.written, &a.failing, a.finished) != (b.written, &b.failing, b.finished))
        });
        self.durable.send_if_modified(|p| {
            apply(p, |a, b| {
                (a.durable, &a.failing, a.finished, a.compaction_due)
                    != (b.durable, &b.failing, b.finished, b.compaction_due)
            })
        });
    }

    pub fn update_compaction_due(&self) {
        let state = self.lock();
        let due = match state.phase {
            Phase::Healthy => state.compaction.is_none() && state.compaction_due(&self.settings),
            Phase::Ready(_) => true,
            _ => false,
        };
        if self.durable.borrow().compaction_due != due {
            self.update_progress(|p| p.compaction_due = due);
        }
    }

    /// Waits until the given predicate reports that the journal has capacity.
    pub async fn wait_for_capacity(&self, has_capacity: impl Fn() -> bool) {
        loop {
            let notified = self.capacity.notified();
            if has_capacity() {
                return;
            }
            // Poll as well, because free disk space changes without a notification.
            let _ = tokio::time::timeout(CAPACITY_POLL_INTERVAL, notified).await;
        }
    }

    fn wake(&self, mut state: MutexGuard<'_, JournalState>) {
        state.wake_at = 0;
        drop(state);
        self.changed.notify_one();
    }
}

impl JournalState {
    fn may_append(&self, compaction_id: Option<u64>) -> Result<(), AppendError> {
        if self.closed {
            return Err(AppendError::Closed);
        }
        match &self.phase {
            Phase::Healthy | Phase::Rewriting => {}
            Phase::Incomplete(reason) | Phase::Failing(reason, _) | Phase::Ready(reason) => {
                return Err(AppendError::Failing { reason: reason.clone() });
            }
        }
        match compaction_id {
            Some(number) if self.compaction != Some(number) => Err(AppendError::Superseded),
            _ => Ok(()),
        }
    }

    /// Returns the error for an append of `bytes` that exceeds the queue limit or the disk limit.
    fn capacity_error(&self, bytes: usize) -> Option<AppendError> {
        if !self.requests.is_empty() && self.queued_bytes + bytes > QUEUE_BYTES_MAX {
            let reason = format!("{} bytes are queued for the disk, the limit is {QUEUE_BYTES_MAX}", self.queued_bytes);
            return Some(AppendError::Full { reason: reason.into() });
        }
        let used = self.used();
        let share = self.disk_limit;
        (used + bytes as u64 > share).then_some(AppendError::DiskLimit { used, share })
    }

    /// Returns the bytes that count against the disk limit.
    fn used(&self) -> u64 {
        if self.compaction.is_some() { self.new_log_bytes } else { self.old_log_bytes }
    }

    /// Returns whether the journal is so full that callers should wait before appending.
    ///
    /// That is the case when the queue is half full, or usage is halfway between the compaction threshold and the disk
    /// limit. The remainder is for appends that cannot wait and for the compaction. Its expected bytes count as used
    /// from its start, so that other appends cannot starve it. A journal that rejects appends never makes callers wait.
    pub fn needs_backpressure(&self, settings: &Settings) -> bool {
        if self.closed || !matches!(self.phase, Phase::Healthy | Phase::Rewriting) {
            return false;
        }
        let to_come =
            if self.compaction.is_some() { self.expected_bytes.saturating_sub(self.compacted_bytes) } else { 0 };
        let due = self.compaction_threshold(settings);
        self.is_half_full() || self.used() + to_come > due + (self.disk_limit - due) / 2
    }

    /// Returns the reason why the journal currently cannot make appends durable, if it is failing.
    pub fn failure(&self) -> Option<Arc<str>> {
        match &self.phase {
            Phase::Healthy => None,
            Phase::Incomplete(reason) | Phase::Failing(reason, _) | Phase::Ready(reason) => Some(reason.clone()),
            Phase::Rewriting => Some("the journal is being rewritten after a failure".into()),
        }
    }

    pub fn enqueue(&mut self, frames: Vec<u8>, count: u64, compaction_id: Option<u64>) -> Position {
        let bytes = frames.len();
        self.queued_bytes += bytes;
        self.appended += count;
        match self.compaction {
            Some(_) => self.new_log_bytes += bytes as u64,
            None => self.old_log_bytes += bytes as u64,
        }
        if compaction_id.is_some() {
            self.compacted_bytes += bytes as u64;
        }
        match self.requests.back_mut() {
            Some(WriterRequest::Records(last, n)) if last.len() + bytes <= CHUNK_BYTES_MAX => {
                last.extend_from_slice(&frames);
                *n += count;
            }
            _ => self.requests.push_back(WriterRequest::Records(frames, count)),
        }
        Position(self.appended)
    }

    /// Removes all queued requests. The flag is `true` if callers may be waiting for capacity.
    pub fn drain(&mut self) -> (VecDeque<WriterRequest>, bool) {
        let was_half_full = self.is_half_full();
        self.queued_bytes = 0;
        self.appends = 0;
        (std::mem::take(&mut self.requests), was_half_full)
    }

    pub fn is_half_full(&self) -> bool {
        self.queued_bytes > QUEUE_BYTES_MAX / 2
    }

    /// Returns whether the log is damaged, has too many small segments, or is much larger than its live records.
    fn compaction_due(&self, settings: &Settings) -> bool {
        let full = usize::try_from(self.old_log_bytes / settings.segment_bytes_max).unwrap_or(usize::MAX);
        let small = self.segments.saturating_sub(2 * full);
        self.damaged || self.old_log_bytes >= self.compaction_threshold(settings) || small > SEGMENTS_MAX
    }

    /// Returns the size of the log, in bytes, at which a compaction is due.
    fn compaction_threshold(&self, settings: &Settings) -> u64 {
        let share = self.disk_limit;
        let ample = settings.segment_bytes_max.max(self.live_bytes * 3).min(share / 2);
        // If most of the log is live, another early compaction would gain little.
        let worth = (self.live_bytes + self.live_bytes / 4).min((self.live_bytes + share) / 2);
        ample.max(worth).min(share)
    }

    /// Records a completed compaction. `history` is the log's new size on disk.
    pub fn on_compacted(&mut self, history: u64) {
        let queued: u64 = self.queued_bytes as u64;
        self.live_bytes = self.compacted_bytes;
        self.old_log_bytes = history + queued;
        self.new_log_bytes = 0;
        self.compaction = None;
        self.damaged = false;
        if self.phase == Phase::Rewriting {
            self.phase = Phase::Healthy;
        }
    }

    /// Drops the queue and enters the failing phase until `retry_at`. `history` is the log's size on disk.
    pub fn failed(&mut self, reason: Arc<str>, retry_at: Instant, history: u64) {
        self.drain();
        self.old_log_bytes = history;
        self.new_log_bytes = 0;
        self.compaction = None;
        self.phase = Phase::Failing(reason, retry_at);
    }

    pub fn init(&mut self, history: u64, share: u64, segments: usize, damaged: bool) {
        self.old_log_bytes = history;
        self.disk_limit = share;
        self.segments = segments;
        self.damaged = damaged;
    }
}

impl Progress {
    pub(super) fn durable_verdict(&self, position: Position) -> Option<Result<(), JournalError>> {
        self.verdict(self.durable >= position)
    }

    pub(super) fn written_verdict(&self, position: Position) -> Option<Result<(), JournalError>> {
        self.verdict(self.written >= position)
    }

    fn verdict(&self, reached: bool) -> Option<Result<(), JournalError>> {
        match &self.failing {
            _ if reached => Some(Ok(())),
            Some(reason) => Some(Err(JournalError::Failing { reason: reason.clone() })),
            None if self.finished => Some(Err(JournalError::Closed)),
            None => None,
        }
    }
}
