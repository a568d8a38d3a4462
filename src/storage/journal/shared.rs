//! The state that a journal's callers share with its writer thread: the queue, the progress and the phase.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};

use super::frame::{self, FRAME_LEN, RECORD_BYTES_MAX};
use super::meter::Meter;
use super::{AppendError, JournalError, Position, Progress, Settings};

/// Maximum bytes queued for the writer thread, chosen above what a slow disk writes in a second. A single append may be
/// larger.
pub const QUEUE_BYTES_MAX: usize = 8 << 20;

/// Maximum size in bytes up to which consecutive appends are merged into one write.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// Interval at which a caller that waits for capacity checks again without being notified.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Number of partly filled segments above which a compaction is due. Every startup creates one and has to read them
/// all.
const SEGMENTS_MAX: usize = 64;

/// A request in the queue of the journal's writer thread.
#[derive(Debug)]
pub enum Chunk {
    /// Unsealed frames to write, and their count.
    Records(Vec<u8>, u64),
    /// Starts a compaction in a new segment.
    Begin,
    /// Completes the running compaction and deletes the old segments.
    Finish,
    /// Cancels the running compaction and keeps the old segments.
    Abandon,
}

/// The health of the journal, which decides whether appends are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The log matches the caller's state.
    Sound,
    /// An append was rejected. Earlier appends are still written, then the journal fails.
    Holed(Arc<str>),
    /// The log is behind the caller's state. The disk is retried at the given time.
    Failing(Arc<str>, Instant),
    /// The disk works again, and a new segment is ready for the rewrite.
    Ready(Arc<str>),
    /// The caller is rewriting all live records.
    Rewriting,
}

/// The journal's queue and bookkeeping, guarded by one mutex.
#[derive(Debug)]
pub struct State {
    /// Requests waiting for the writer thread.
    pub chunks: VecDeque<Chunk>,
    queued_bytes: usize,
    /// Position of the last append.
    pub appended: u64,
    /// Highest position for which a sync was requested.
    pub wanted: u64,
    /// Number of appends since the writer thread last drained the queue.
    pub appends: usize,
    /// Whether the journal is closed to new appends.
    pub closed: bool,
    pub phase: Phase,
    /// ID of the running compaction. IDs are never reused.
    tidying: Option<u64>,
    tidyings: u64,
    /// Written and queued bytes that the running or next compaction supersedes.
    history: u64,
    /// Written and queued bytes since the running compaction started.
    fresh: u64,
    /// The part of `fresh` that the compaction itself appended.
    pieces: u64,
    /// Size of the live records at the last compaction, in bytes; 0 if unknown.
    alive: u64,
    /// The caller's estimate of the total bytes that the running compaction will write.
    expected: u64,
    /// Limit in bytes that applies to `history` and to `fresh` separately.
    pub share: u64,
    pub segments: usize,
    /// Whether a segment on disk is damaged.
    pub damaged: bool,
    /// Number of queued appends that wakes the writer thread; 0 if it is awake.
    pub sleeping_for: usize,
    /// Number of times the writer thread checked for work.
    #[cfg(test)]
    pub looks: u64,
    /// Set by tests to stop the writer thread abruptly, like `kill -9`.
    pub killed: bool,
}

/// The state and notifications that journal handles share with the writer thread.
#[derive(Debug)]
pub struct Shared {
    pub(super) settings: Settings,
    pub(super) meter: Meter,
    state: Mutex<State>,
    /// Wakes the writer thread.
    pub changed: Condvar,
    /// Notified when the journal has capacity again.
    pub room: Notify,
    /// Notifies subscribers when `durable`, `failing`, `ended` or `compaction_due` changes.
    pub durable: watch::Sender<Progress>,
    /// Notifies subscribers when `written`, `failing` or `ended` changes.
    pub written: watch::Sender<Progress>,
}

impl Shared {
    pub(super) fn new(settings: Settings, meter: Meter) -> Self {
        Self {
            settings,
            meter,
            state: Mutex::new(State {
                chunks: VecDeque::new(),
                queued_bytes: 0,
                appended: 0,
                wanted: 0,
                appends: 0,
                closed: false,
                phase: Phase::Sound,
                tidying: None,
                tidyings: 0,
                history: 0,
                fresh: 0,
                pieces: 0,
                alive: 0,
                expected: 0,
                share: 0,
                segments: 0,
                damaged: false,
                sleeping_for: 0,
                #[cfg(test)]
                looks: 0,
                killed: false,
            }),
            changed: Condvar::new(),
            room: Notify::new(),
            durable: watch::channel(Progress::default()).0,
            written: watch::channel(Progress::default()).0,
        }
    }

    /// Locks the state. Poisoning is ignored, because every change is applied in one step.
    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues `records` for the writer thread. `piece` is the ID of their compaction, if they belong to one.
    pub fn append<R: AsRef<[u8]>>(&self, records: &[R], piece: Option<u64>) -> Result<Position, AppendError> {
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
        state.may_append(piece)?;
        if frames.is_empty() {
            return Ok(Position(state.appended));
        }
        if let Some(refused) = state.no_room(bytes) {
            self.meter.errors.inc();
            // The log now has a gap, which only a rewrite of all live records can close.
            state.phase = Phase::Holed(refused.to_string().into());
            self.wake(state);
            return Err(refused);
        }
        let position = state.take(frames, records.len() as u64, piece);
        state.appends += 1;
        if state.sleeping_for > 0 && state.appends >= state.sleeping_for {
            self.wake(state);
        }
        Ok(position)
    }

    /// Requests a sync of all records up to `position`.
    pub fn want(&self, position: Position) {
        if self.durable.borrow().durable >= position {
            return;
        }
        let mut state = self.lock();
        if position.0 > state.wanted {
            state.wanted = position.0.min(state.appended);
            if state.sleeping_for == 1 {
                self.wake(state);
            }
        }
    }

    /// Starts a compaction of about `expected` bytes if one is due or needed, and returns its ID.
    pub fn begin(&self, expected: u64) -> Option<u64> {
        let mut state = self.lock();
        match state.phase {
            _ if state.closed => return None,
            Phase::Sound if state.tidying.is_none() && state.tidy_due(&self.settings) => {
                state.chunks.push_back(Chunk::Begin);
            }
            Phase::Ready(_) => state.phase = Phase::Rewriting,
            _ => return None,
        }
        state.tidyings += 1;
        let number = state.tidyings;
        (state.tidying, state.fresh, state.pieces, state.expected) = (Some(number), 0, 0, expected);
        self.tell(|p| (p.failing, p.tidy_due) = (None, false)); // under the lock, so that it cannot overwrite an update from the writer thread
        self.wake(state);
        Some(number)
    }

    /// Queues the end of compaction `number`, after all live records were appended.
    pub fn finish(&self, number: u64) -> Result<Position, AppendError> {
        let mut state = self.lock();
        state.may_append(Some(number))?;
        state.chunks.push_back(Chunk::Finish);
        state.appended += 1;
        // Request a sync: the caller waits for the compaction's end, which should not stay unsynced anyway.
        state.wanted = state.appended;
        let position = Position(state.appended);
        self.wake(state);
        Ok(position)
    }

    /// Cancels compaction `number`. Canceling a rewrite makes the journal fail again.
    pub fn abandon(&self, number: u64) {
        let mut state = self.lock();
        if state.tidying != Some(number) {
            return;
        }
        if state.phase == Phase::Rewriting {
            state.phase = Phase::Holed("the rewrite of the journal was abandoned".into());
        } else {
            (state.tidying, state.history, state.fresh) = (None, state.history + state.fresh, 0);
            state.chunks.push_back(Chunk::Abandon);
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
    pub fn tell(&self, change: impl Fn(&mut Progress)) {
        let apply = |p: &mut Progress, differs: fn(&Progress, &Progress) -> bool| {
            let before = p.clone();
            change(p);
            differs(&before, p)
        };
        self.written.send_if_modified(|p| {
            apply(p, |a, b| (a.written, &a.failing, a.ended) != (b.written, &b.failing, b.ended))
        });
        self.durable.send_if_modified(|p| {
            apply(p, |a, b| {
                (a.durable, &a.failing, a.ended, a.tidy_due) != (b.durable, &b.failing, b.ended, b.tidy_due)
            })
        });
    }

    /// Updates [`Progress::compaction_due`] from the current state.
    pub fn tell_whether_due(&self) {
        let state = self.lock();
        let due = match state.phase {
            Phase::Sound => state.tidying.is_none() && state.tidy_due(&self.settings),
            Phase::Ready(_) => true,
            _ => false,
        };
        if self.durable.borrow().tidy_due != due {
            self.tell(|p| p.tidy_due = due);
        }
    }

    /// Waits until the predicate `there_is` reports free capacity.
    pub async fn wait_for_room(&self, there_is: impl Fn() -> bool) {
        loop {
            let told = self.room.notified();
            if there_is() {
                return;
            }
            // Poll as well, because free disk space changes without a notification.
            let _ = tokio::time::timeout(LOOK_EVERY, told).await;
        }
    }

    fn wake(&self, mut state: MutexGuard<'_, State>) {
        state.sleeping_for = 0;
        drop(state);
        self.changed.notify_one();
    }
}

impl State {
    fn may_append(&self, piece: Option<u64>) -> Result<(), AppendError> {
        if self.closed {
            return Err(AppendError::Closed);
        }
        match &self.phase {
            Phase::Sound | Phase::Rewriting => {}
            Phase::Holed(reason) | Phase::Failing(reason, _) | Phase::Ready(reason) => {
                return Err(AppendError::Failing { reason: reason.clone() });
            }
        }
        match piece {
            Some(number) if self.tidying != Some(number) => Err(AppendError::Superseded),
            _ => Ok(()),
        }
    }

    /// Returns the error for an append of `bytes` that exceeds the queue limit or the disk limit.
    fn no_room(&self, bytes: usize) -> Option<AppendError> {
        if !self.chunks.is_empty() && self.queued_bytes + bytes > QUEUE_BYTES_MAX {
            let reason = format!("{} bytes are queued for the disk, the limit is {QUEUE_BYTES_MAX}", self.queued_bytes);
            return Some(AppendError::Full { reason: reason.into() });
        }
        let (used, share) = (self.used(), self.share);
        (used + bytes as u64 > share).then_some(AppendError::OverShare { used, share })
    }

    /// Returns the bytes that count against the disk limit.
    fn used(&self) -> u64 {
        if self.tidying.is_some() { self.fresh } else { self.history }
    }

    /// Returns whether callers should apply backpressure. That is the case when the queue is half full, or usage is
    /// halfway between the compaction threshold and the disk limit.
    ///
    /// The remainder is for appends that cannot wait and for the compaction. Its expected bytes count as used from its
    /// start, so that other appends cannot starve it. A journal that rejects appends never makes callers wait.
    pub fn crowded(&self, settings: &Settings) -> bool {
        if self.closed || !matches!(self.phase, Phase::Sound | Phase::Rewriting) {
            return false;
        }
        let to_come = if self.tidying.is_some() { self.expected.saturating_sub(self.pieces) } else { 0 };
        let due = self.tidy_at(settings);
        self.half_full() || self.used() + to_come > due + (self.share - due) / 2
    }

    /// Returns the reason why the journal currently confirms nothing, if any.
    pub fn trouble(&self) -> Option<Arc<str>> {
        match &self.phase {
            Phase::Sound => None,
            Phase::Holed(reason) | Phase::Failing(reason, _) | Phase::Ready(reason) => Some(reason.clone()),
            Phase::Rewriting => Some("the journal is being rewritten after a failure".into()),
        }
    }

    /// Queues frames that have passed the capacity checks.
    pub fn take(&mut self, frames: Vec<u8>, count: u64, piece: Option<u64>) -> Position {
        let bytes = frames.len();
        self.queued_bytes += bytes;
        self.appended += count;
        match self.tidying {
            Some(_) => self.fresh += bytes as u64,
            None => self.history += bytes as u64,
        }
        if piece.is_some() {
            self.pieces += bytes as u64;
        }
        match self.chunks.back_mut() {
            Some(Chunk::Records(last, n)) if last.len() + bytes <= CHUNK_BYTES_MAX => {
                last.extend_from_slice(&frames);
                *n += count;
            }
            _ => self.chunks.push_back(Chunk::Records(frames, count)),
        }
        Position(self.appended)
    }

    /// Removes all queued requests. The flag is `true` if callers may be waiting for capacity.
    pub fn drain(&mut self) -> (VecDeque<Chunk>, bool) {
        let was_half_full = self.half_full();
        self.queued_bytes = 0;
        self.appends = 0;
        (std::mem::take(&mut self.chunks), was_half_full)
    }

    pub fn half_full(&self) -> bool {
        self.queued_bytes > QUEUE_BYTES_MAX / 2
    }

    /// Returns whether the log is damaged, has too many small segments, or is much larger than its live records.
    fn tidy_due(&self, settings: &Settings) -> bool {
        let full = usize::try_from(self.history / settings.segment_bytes_max).unwrap_or(usize::MAX);
        let small = self.segments.saturating_sub(2 * full);
        self.damaged || self.history >= self.tidy_at(settings) || small > SEGMENTS_MAX
    }

    /// Returns the size of the log, in bytes, at which a compaction is due.
    fn tidy_at(&self, settings: &Settings) -> u64 {
        let share = self.share;
        let ample = settings.segment_bytes_max.max(self.alive * 3).min(share / 2);
        // If most of the log is live, another early compaction would gain little.
        let worth = (self.alive + self.alive / 4).min((self.alive + share) / 2);
        ample.max(worth).min(share)
    }

    /// Records a completed compaction. `history` is the log's new size on disk.
    pub fn tidied(&mut self, history: u64) {
        let queued: u64 = self.queued_bytes as u64;
        (self.alive, self.history, self.fresh) = (self.pieces, history + queued, 0);
        (self.tidying, self.damaged) = (None, false);
        if self.phase == Phase::Rewriting {
            self.phase = Phase::Sound;
        }
    }

    /// Drops the queue and enters the failing phase until `retry_at`. `history` is the log's size on disk.
    pub fn failed(&mut self, reason: Arc<str>, retry_at: Instant, history: u64) {
        self.drain();
        (self.history, self.fresh, self.tidying) = (history, 0, None);
        self.phase = Phase::Failing(reason, retry_at);
    }

    /// Initializes the state from the result of recovery.
    pub fn found(&mut self, history: u64, share: u64, segments: usize, damaged: bool) {
        (self.history, self.share, self.segments, self.damaged) = (history, share, segments, damaged);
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
            None if self.ended => Some(Err(JournalError::Closed)),
            None => None,
        }
    }
}
