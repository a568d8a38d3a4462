//! Reads what the sink commits, and adds it to the database. The position is saved in the same transaction as the
//! readings, so each event counts once.

use std::time::{Duration, Instant};

use super::batch::Batch;
use super::database::{self, Database, Extent};
use super::{History, HistoryError};
use crate::store::stored::{self, StoredEvent, StoredFile};
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::{quarantine, random};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const LIST_INTERVAL: Duration = Duration::from_secs(300);
const TRIM_INTERVAL: Duration = Duration::from_secs(3600);
/// A commit follows after this time or this many changed rows.
const COMMIT_INTERVAL: Duration = Duration::from_secs(600);
const COMMIT_ROWS: u64 = 200_000;
/// Compressed size from which an extent grows no further. A deep zoom reads whole extents.
const EXTENT_BYTES: u64 = 256 << 10;
/// Share of its limit below which history may again keep values for longer.
const ROOMY: f64 = 0.3;

/// Takes the names of gateway, device and series.
pub type NewestMs<'n> = &'n dyn Fn([&str; 3]) -> Option<i64>;

/// Gets the readings as history does.
pub trait BatchObserver {
    /// May get a batch again after a crash. `newest_ms` returns the time of a series' last value before the batch.
    fn observe(&self, batch: &Batch, newest_ms: NewestMs<'_>);

    /// Saves what it has observed, because history is about to pass it for good.
    fn save(&self);
}

pub struct Follower<'f> {
    history: &'f History,
    observer: &'f dyn BatchObserver,
    /// Waits for at most the given time, and returns `false` if the follower must stop.
    pause: &'f dyn Fn(Duration) -> bool,
    /// The open files at the last poll, and when all files were last listed.
    open: Vec<StoredFile>,
    listed: Option<Instant>,
    committed: Instant,
    trimmed: Option<Instant>,
}

/// Follows the sink until `pause` returns `false`, and starts again from the last commit after a failure.
pub fn run(history: &History, observer: &dyn BatchObserver, pause: &dyn Fn(Duration) -> bool) {
    let mut backoff = Backoff::default();
    loop {
        let committed = Instant::now();
        let follower = Follower { history, observer, pause, open: Vec::new(), listed: None, committed, trimmed: None };
        let ended = follower.follow(&mut backoff);
        *history.database() = None;
        let Err(mut error) = ended else { return };
        if let HistoryError::Database(damage) = &error
            && database::is_damage(damage)
            && let Err(failure) = database::quarantine(&history.dir, damage)
        {
            error = failure.into();
        }
        if history.progress().problem.is_none() {
            tracing::warn!(%error, "history has stopped; it catches up once it can");
        }
        history.set_progress(|progress| progress.problem = Some(error.to_string()));
        if !pause(backoff.after_failure(random::bits())) {
            return;
        }
    }
}

impl Follower<'_> {
    fn follow(mut self, backoff: &mut Backoff) -> Result<(), HistoryError> {
        *self.history.database() = Some(Database::open(&self.history.dir, &self.history.settings)?);
        loop {
            self.poll()?;
            self.history.set_progress(|progress| progress.problem = None);
            backoff.reset();
            if self.trimmed.is_none_or(|at| at.elapsed() > TRIM_INTERVAL) {
                self.trim()?;
                self.history.with(|database| if database.fill()? < ROOMY { database.lengthen() } else { Ok(()) })?;
            }
            if !(self.pause)(POLL_INTERVAL) {
                return self.commit();
            }
            self.maintain()?;
        }
    }

    /// Reads all that is new.
    fn poll(&mut self) -> Result<(), HistoryError> {
        let (history, polled_ms) = (self.history, self.history.clock.unix_ms());
        let open = stored::open_files(&history.sink_dir)?;
        let has_rotated = !open.iter().map(StoredFile::key).eq(self.open.iter().map(StoredFile::key));
        let mut files: Vec<_> = open.iter().filter(|file| !self.open.contains(file)).cloned().collect();
        if has_rotated || self.listed.is_none_or(|at| at.elapsed() > LIST_INTERVAL) {
            let quarantined = quarantine::list(&history.dir).iter().map(|path| path.display().to_string()).collect();
            history.set_progress(|progress| progress.quarantined = quarantined);
            files = stored::all_files(&history.sink_dir)?;
            history.with(|database| database.keep_files(&files.iter().map(StoredFile::key).collect()))?;
            self.listed = Some(Instant::now());
        }
        let mut unread = Vec::new();
        for file in files {
            let last = history.with(|database| database.extents(&file.key()))?.pop();
            if last.map_or(0, |last| last.end) != file.bytes {
                unread.push((file, last));
            }
        }
        let behind = unread.iter().map(|(file, last)| file.bytes.saturating_sub(last.map_or(0, |last| last.end))).sum();
        history.set_progress(|progress| progress.behind_bytes = behind);
        for (file, last) in unread {
            if !self.read(&file, last)? {
                return Ok(());
            }
        }
        self.open = open;
        history.set_progress(|progress| (progress.behind_bytes, progress.complete_ms) = (0, Some(polled_ms)));
        Ok(())
    }

    /// Reads `file` from the end of its `last` extent. Returns `false` if the follower must stop.
    fn read(&mut self, file: &StoredFile, mut last: Option<Extent>) -> Result<bool, HistoryError> {
        if last.is_some_and(|last| last.end > file.bytes || !file.has_frame_at(last.end)) {
            tracing::warn!(
                file = file.key(),
                "a stored file was replaced; history reads it again, and may count values twice"
            );
            self.history.with(|database| database.forget_file(&file.key()))?;
            last = None;
        }
        let empty = |start| Extent { start, end: start, min_ms: i64::MAX, max_ms: i64::MIN };
        let mut extent = last.unwrap_or(empty(0));
        let mut frames = match file.frames(extent.end, file.bytes) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(true),
            frames => frames?,
        };
        while extent.end < file.bytes {
            if extent.end - extent.start >= EXTENT_BYTES {
                extent = empty(extent.end);
            }
            let (mut batch, before) = (Batch::default(), extent.end);
            while extent.end < file.bytes && extent.end - extent.start < EXTENT_BYTES {
                let frame = frames.next(|line| {
                    let Some((event, time)) = StoredEvent::parse(line) else { return Ok(()) };
                    let (min_ms, max_ms) = batch.add(&event, time, file.written_ms);
                    (extent.min_ms, extent.max_ms) = (extent.min_ms.min(min_ms), extent.max_ms.max(max_ms));
                    if batch.is_full() { self.add(&std::mem::take(&mut batch)) } else { Ok(()) }
                });
                extent.end = match frame {
                    Ok(true) => frames.position(),
                    Ok(false) => file.bytes,
                    Err(HistoryError::Files(error)) => {
                        tracing::warn!(file = file.key(), %error, "history skips the unreadable rest of a stored file");
                        // An export must not take the rest for empty.
                        (extent.min_ms, extent.max_ms) = (i64::MIN, i64::MAX);
                        file.bytes
                    }
                    Err(error) => return Err(error),
                };
            }
            self.add(&batch)?;
            self.history.with(|database| database.set_extent(&file.key(), extent))?;
            self.history.set_progress(|progress| {
                progress.behind_bytes = progress.behind_bytes.saturating_sub(extent.end - before)
            });
            self.maintain()?;
            if !(self.pause)(Duration::ZERO) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn add(&self, batch: &Batch) -> Result<(), HistoryError> {
        self.history.with(|database| {
            self.observer.observe(batch, &|names| database.newest_ms(names));
            database.add(batch, self.history.clock.unix_ms())
        })
    }

    /// Enforces the size limit, and commits if that is due.
    fn maintain(&mut self) -> Result<(), HistoryError> {
        let rows = self.history.with(|database| Ok(database.uncommitted_rows()))?;
        if rows == 0 {
            return Ok(());
        }
        while self.history.with(|database| Ok(database.fill()? > 1.0 && database.shorten()?))? {
            tracing::info!(
                "history has reached its size limit; the gateways with the most series lose their oldest values"
            );
            self.trim()?;
        }
        if rows > COMMIT_ROWS || self.committed.elapsed() > COMMIT_INTERVAL { self.commit() } else { Ok(()) }
    }

    fn trim(&mut self) -> Result<(), HistoryError> {
        while self.history.with(|database| database.trim(self.history.clock.unix_ms()))? && (self.pause)(Duration::ZERO)
        {
        }
        self.trimmed = Some(Instant::now());
        Ok(())
    }

    fn commit(&mut self) -> Result<(), HistoryError> {
        self.observer.save();
        self.committed = Instant::now();
        self.history.with(Database::commit)
    }
}
