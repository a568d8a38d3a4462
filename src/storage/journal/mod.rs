//! An append-only log with group commit, for in-memory state that must survive a restart.
//!
//! The log is read once, at startup, and compacted by appending the live records again. After a crash, recovery returns
//! a prefix of the records, in order. That prefix includes every position that [`Journal::durable`] has confirmed.
//!
//! ```text
//! append ─► queue ─► thread ─┬─► NNNN.log   written immediately, synced when a caller waits (frame)
//!                            └─► watch      written, durable, failing
//! ```
//! A failed write or sync is never retried on the same segment. Instead the journal becomes *failing*: waiters receive
//! the error and appends are rejected. Once the disk works again, the journal requests a compaction that rewrites all
//! live records into new segments. Only when that rewrite is durable does the journal confirm positions again and
//! delete the old segments. A rejected append (full queue or disk limit) has the same effect, because it leaves a gap
//! in the log.
//!
//! `total_bytes_max` is split into thirds: one for the log, one for a compaction, and one for a rewrite after that
//! compaction fails. The journal therefore never exceeds the total, and cannot get stuck while the live records fit
//! into a third. If the disk has less space, that space is split instead.

mod frame;
mod log;
mod metrics;
mod recovery;
pub mod running_timeline;
mod segment;
mod shared;
#[cfg(test)]
mod tests;
pub mod timeline;
mod writer;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

pub use frame::RECORD_BYTES_MAX;
pub use metrics::{JournalMetrics, JournalMetricsFamily};
#[cfg(test)]
pub use segment::faults;
pub use shared::QUEUE_BYTES_MAX;

use log::Log;
use shared::SharedJournal;
use tidegate_common::sys::files::{self, DirLock};
use tidegate_common::sys::quarantine;
use tidegate_common::sys::tasks;
use writer::Writer;

/// Durability and size limits of a journal.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Whether [`Journal::durable`] waits for `fdatasync`. If not, it waits only for the write, and a power cut may
    /// lose the last few seconds. A compaction always syncs before it deletes old segments.
    pub durable: bool,
    /// Size at which a segment is full, in bytes. Must be between 64 KiB and 1 GiB.
    pub segment_bytes_max: u64,
    /// Maximum size on disk in bytes, not counting up to two damaged segments kept for inspection. The live records
    /// must fit into a third of it.
    pub total_bytes_max: u64,
    /// How long records may wait for a sync that they share with later ones. See [`Journal::committed`].
    pub commit_wait: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self { durable: true, segment_bytes_max: 4 << 20, total_bytes_max: 96 << 20, commit_wait: Duration::ZERO }
    }
}

/// The position in the journal after the last record of an append.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position(u64);

/// The journal's write and sync positions and its health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Records up to this position were passed to the kernel and survive a process crash.
    pub written: Position,
    /// Records up to this position are on disk and survive a power cut.
    pub durable: Position,
    /// The reason why the journal currently rejects appends, if it is failing.
    pub failing: Option<Arc<str>>,
    /// Whether the journal needs a compaction, so that [`Journal::compact`] would start one.
    pub compaction_due: bool,
    /// Whether the journal is closed and its writer thread has finished.
    pub finished: bool,
}

/// The reason why records were not appended. The change that they describe must not be acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppendError {
    /// The records were dropped. The log now has a gap, so a rewrite follows.
    #[error("the journal is full: {reason}")]
    Full { reason: Arc<str> },
    /// The log has reached its disk limit, and a rewrite follows. If a rewrite gets this error, retrying helps only
    /// after the live state has shrunk.
    #[error(
        "the journal is full: it holds {used} bytes, and the limit between compactions is {share} (a third of its \
         maximum size or of the available disk space)"
    )]
    DiskLimit { used: u64, share: u64 },
    /// The journal is failing. A rewrite starts as soon as the disk works again.
    #[error("the journal cannot be written: {reason}")]
    Failing { reason: Arc<str> },
    /// A record is empty or too large. Nothing was appended, and the log has no gap.
    #[error("a journal record is {bytes} bytes, but the allowed range is 1 to {max}")]
    Length { bytes: usize, max: usize },
    /// The journal failed during this [`Compaction`]. Start a new one when [`Journal::compact`] allows it.
    #[error("the compaction was aborted because the journal failed")]
    Superseded,
    #[error("the journal is closed")]
    Closed,
}

/// The reason why appended records are not durable yet. They may still become durable, directly or through a rewrite.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JournalError {
    #[error("the journal cannot be written: {reason}")]
    Failing { reason: Arc<str> },
    #[error("the journal is closed")]
    Closed,
}

/// The reason why a journal cannot be opened. Damaged segments never prevent opening.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot open the journal in {dir}: {reason}; check that the directory exists and is writable")]
    Io { dir: PathBuf, reason: String },
    #[error("{dir} is in use by another process; stop that process first")]
    InUse { dir: PathBuf },
    #[error(
        "{path} has format version {version}, which this Tidegate does not support; run the Tidegate that wrote it, \
         or move the directory away to start with an empty journal"
    )]
    Version { path: PathBuf, version: u32 },
    #[error(
        "invalid journal size: segments of {segment_bytes_max} bytes, {total_bytes_max} bytes in total; use segments \
         of 64 KiB to 1 GiB and a total of at least six segments"
    )]
    Settings { segment_bytes_max: u64, total_bytes_max: u64 },
}

/// A handle to a journal. Cheap to clone. Dropping the last handle closes the journal without waiting for the disk.
#[derive(Clone, Debug)]
pub struct Journal(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    shared: Arc<SharedJournal>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Journal {
    /// Opens or creates the journal in `dir` and passes every record to `each`, in order. Performs blocking I/O.
    pub fn open(
        dir: &Path,
        settings: Settings,
        metrics: JournalMetrics,
        each: impl FnMut(&[u8]),
    ) -> Result<Self, OpenError> {
        let Settings { segment_bytes_max, total_bytes_max, .. } = settings;
        if !(64 << 10..=1 << 30).contains(&segment_bytes_max) || total_bytes_max / 6 < segment_bytes_max {
            return Err(OpenError::Settings { segment_bytes_max, total_bytes_max });
        }
        let failed = |e: std::io::Error| OpenError::Io { dir: dir.to_owned(), reason: e.to_string() };
        metrics.damaged.inc_by(u64::from(crate::bad_sectors::quarantine_unreadable_dir(dir).map_err(failed)?));
        files::create_dir_durable(dir).map_err(failed)?;
        let lock = DirLock::claim(dir).map_err(failed)?.ok_or_else(|| OpenError::InUse { dir: dir.to_owned() })?;
        // Recovery would take such segments for damaged, and only the last few of those are kept.
        for number in segment::list(dir).map_err(failed)?.0 {
            quarantine::keep_if_inaccessible(&dir.join(segment::name(number)));
        }
        let restored = recovery::recover(dir, each)?;
        if settings.durable
            && let Some(last) = restored.sealed.last()
        {
            // The owner may acknowledge a repeated request without an append, and only an append writes `carry`.
            files::sync_inherited(&dir.join(segment::name(last.number)));
        }
        metrics.damaged.inc_by(restored.damaged);
        let shared = Arc::new(SharedJournal::new(settings.clone(), metrics.clone()));
        let mut log = Log {
            dir: dir.to_owned(),
            settings,
            metrics,
            sealed: restored.sealed,
            abandoned: Vec::new(),
            quarantined: restored.quarantined,
            open: None,
            tail: restored.tail,
            carry: restored.carry,
            garbage: restored.garbage,
            next: restored.next,
            void_below: restored.void_below,
            compaction_from: None,
            rewrite: None,
            disk_limit: 0,
        };
        log.update_disk_limit();
        let history = log.bytes() + log.carry.len() as u64;
        shared.lock().init(history, log.disk_limit, log.segments(), restored.damaged > 0);
        shared.update_compaction_due();
        let writer = Writer::new(shared.clone(), log, lock);
        let thread = tasks::thread("journal", move || writer.run()).map_err(failed)?;
        Ok(Self(Arc::new(Inner { shared, thread: Mutex::new(Some(thread)) })))
    }

    /// Queues `records` after all earlier appends, without blocking on the disk. Call it under the lock that guards the
    /// state they describe. After any error except [`AppendError::Length`], the journal needs a compaction.
    pub fn append<R: AsRef<[u8]>>(&self, records: &[R]) -> Result<Position, AppendError> {
        self.0.shared.append(records, None)
    }

    /// Waits until all records up to `position` are on disk. Cancel-safe.
    ///
    /// An error is not final: after a failure, the position becomes durable with the rewrite that follows.
    pub async fn durable(&self, position: Position) -> Result<(), JournalError> {
        self.request_sync(position);
        wait(self.0.shared.durable.subscribe(), |p| p.durable_verdict(position)).await
    }

    /// Waits like [`Journal::durable`], but lets the sync wait for [`Settings::commit_wait`]. That time counts from the
    /// write and not from this call, so it passes while the caller waits for the outbox. Cancel-safe.
    pub async fn committed(&self, position: Position) -> Result<(), JournalError> {
        if !self.delays_commits() {
            self.request_sync(position);
        }
        wait(self.0.shared.durable.subscribe(), |p| p.durable_verdict(position)).await
    }

    /// Returns whether [`Settings::commit_wait`] is set.
    pub fn delays_commits(&self) -> bool {
        !self.0.shared.settings.commit_wait.is_zero()
    }

    /// Waits until all records up to `position` have been passed to the kernel. Cancel-safe.
    pub async fn written(&self, position: Position) -> Result<(), JournalError> {
        wait(self.0.shared.written.subscribe(), |p| p.written_verdict(position)).await
    }

    /// Requests a sync up to `position` without waiting for it. [`Journal::progress`] reports the result.
    pub fn request_sync(&self, position: Position) {
        self.0.shared.request_sync(position);
    }

    /// Subscribes to the journal's progress. Notifies when more is durable, a failure starts or ends, or a compaction
    /// is due. `written` is updated at those times, but triggers no notification itself.
    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.0.shared.durable.subscribe()
    }

    /// Returns the position up to which all records are on disk.
    pub fn durable_now(&self) -> Position {
        self.0.shared.durable.borrow().durable
    }

    /// Returns whether the journal has capacity for more appends. If not, callers should apply backpressure, for
    /// example by pausing reads. Changes that shrink the live state must not wait.
    pub fn has_capacity(&self) -> bool {
        !self.0.shared.lock().needs_backpressure(&self.0.shared.settings)
    }

    /// Waits until the journal has capacity, fails or is closed. Cancel-safe.
    pub async fn wait_for_capacity(&self) {
        self.0.shared.wait_for_capacity(|| self.has_capacity()).await;
    }

    /// Returns the reason why the journal is failing, if it is. A failure lasts until all live records are rewritten.
    pub fn failure(&self) -> Option<Arc<str>> {
        self.0.shared.lock().failure()
    }

    /// Returns the log's current size limit in bytes, which depends on the free disk space. See
    /// [`AppendError::DiskLimit`].
    pub fn disk_limit(&self) -> u64 {
        self.0.shared.lock().disk_limit
    }

    /// Waits until a compaction is due. Returns `false` if the journal was closed instead. Cancel-safe.
    pub async fn compaction_due(&self) -> bool {
        let due = |p: &Progress| (p.compaction_due || p.finished).then_some(p.compaction_due && !p.finished);
        wait(self.0.shared.durable.subscribe(), |p| due(p).map(Ok)).await.unwrap_or(false)
    }

    /// Starts a compaction if one is due: the log is much larger than the live state, is damaged, or needs a rewrite
    /// after a failure. Reserves `expected` bytes, the approximate size of the live records.
    pub fn compact(&self, expected: u64) -> Option<Compaction> {
        self.0.shared.begin_compaction(expected).map(|number| Compaction {
            shared: self.0.shared.clone(),
            number,
            finished: false,
        })
    }

    /// Syncs all records and stops the writer thread. A hung disk blocks this call, so use a timeout. Cancel-safe.
    pub async fn close(&self) {
        self.0.shared.close();
        let _ = wait(self.0.shared.durable.subscribe(), |p| p.finished.then_some(Ok(()))).await;
        // Setting `ended` is the thread's last action, so the join returns quickly.
        let thread = self.0.thread.lock().take();
        if let Some(thread) = thread {
            let _ = thread.join();
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.close();
    }
}

/// A running compaction. Append all live records in batches, each under the lock that guards the state. Concurrent
/// changes go to the journal as usual. Dropping it before [`Compaction::finish`] deletes nothing.
#[derive(Debug)]
pub struct Compaction {
    shared: Arc<SharedJournal>,
    number: u64,
    finished: bool,
}

impl Compaction {
    /// Appends live records, with the same rules as [`Journal::append`].
    pub fn append<R: AsRef<[u8]>>(&self, records: &[R]) -> Result<Position, AppendError> {
        self.shared.append(records, Some(self.number))
    }

    /// Waits until the queue has capacity for more records, or the journal fails or is closed. Cancel-safe.
    pub async fn wait_for_capacity(&self) {
        self.shared.wait_for_capacity(|| !self.shared.lock().is_half_full()).await;
    }

    /// Completes the compaction after all live records were appended. Once the returned position is durable, the old
    /// segments are deleted.
    pub fn finish(mut self) -> Result<Position, AppendError> {
        self.finished = true;
        self.shared.finish(self.number)
    }
}

impl Drop for Compaction {
    fn drop(&mut self) {
        if !self.finished {
            self.shared.abandon(self.number);
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

async fn wait<T>(
    mut progress: watch::Receiver<Progress>,
    verdict: impl Fn(&Progress) -> Option<Result<T, JournalError>>,
) -> Result<T, JournalError> {
    loop {
        if let Some(verdict) = verdict(&progress.borrow_and_update()) {
            return verdict;
        }
        if progress.changed().await.is_err() {
            return Err(JournalError::Closed);
        }
    }
}
