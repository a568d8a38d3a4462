//! Reads the events that the sink commits, and adds their readings to the database.
//!
//! The position in each file is saved in the same transaction as the readings, so each event counts once.
//!
//! A stored file is a sequence of zstd *frames*, one for each commit of the sink. An *extent* is a run of frames that
//! history has read, with the times of their events. The end of a file's last extent is the position in that file.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::batch::Batch;
use super::database::extents::Extent;
use super::database::retention::{TrimCause, TrimRound};
use super::database::{self, Database};
use super::{History, HistoryError, repair};
use crate::store::stored::{self, Frames, StoredEvent, StoredFile};
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::{files, quarantine, random};
use tidegate_readings::series::SeriesTables;
use tidegate_readings::steps::TimeSpan;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time between two listings of all stored files. A poll looks only at the open ones.
const LIST_INTERVAL: Duration = Duration::from_secs(300);
/// Time between two searches for devices that were last seen in the future.
const ARRIVALS_INTERVAL: Duration = Duration::from_secs(60);
const TRIM_INTERVAL: Duration = Duration::from_secs(3600);
/// A commit is due after this time, or after this many changed rows.
const COMMIT_INTERVAL: Duration = Duration::from_secs(600);
const COMMIT_ROWS: u64 = 200_000;
/// Compressed size at which an extent is full. Queries read whole extents, so these must stay small.
const EXTENT_BYTES: u64 = 256 << 10;
/// The pause after a round of repairs is this many times as long as the round. Repairs then take a tenth of the time.
const PAUSE_PER_REPAIR: u32 = 9;
/// Below this share of its size limit, history keeps values for longer again.
const LOW_FILL_RATIO: f64 = 0.3;

/// Tells the follower when to stop.
pub trait StopSignal {
    fn is_set(&self) -> bool;

    /// Blocks until the signal is set, but no longer than `time`. Returns whether it is set.
    fn is_set_within(&self, time: Duration) -> bool;
}

/// Follows the sink until `stop` is set. After a failure, it starts again from the last commit.
pub fn run(history: &History, stop: &dyn StopSignal) {
    let mut backoff = Backoff::default();
    loop {
        let result = Follower::new(history, stop).follow(&mut backoff);
        history.close_database();
        let Err(error) = result else { return };

        let error = quarantine_if_damaged(history, error);
        if history.progress().problem.is_none() {
            tracing::warn!(%error, "history has stopped; it catches up once it can");
        }
        history.lock_progress().problem = Some(error.to_string());
        if stop.is_set_within(backoff.after_failure(random::bits())) {
            return;
        }
    }
}

/// Moves the database away if `error` says that it is damaged. Returns the error to report.
fn quarantine_if_damaged(history: &History, error: HistoryError) -> HistoryError {
    if let HistoryError::Database(cause) = &error
        && database::is_damage(cause)
        && let Err(failure) = database::quarantine(&history.dir, cause)
    {
        return failure.into();
    }
    error
}

struct Follower<'f> {
    history: &'f History,
    stop: &'f dyn StopSignal,
    /// The sink's open files at the last poll.
    open_files: Vec<StoredFile>,
    /// When all stored files were last listed.
    listed_at: Option<Instant>,
    /// When expired values were last deleted.
    trimmed_at: Option<Instant>,
    arrivals_checked_at: Option<Instant>,
    committed_at: Instant,
    next_repair_at: Instant,
    /// The tables that apply to the database.
    tables: Arc<SeriesTables>,
}

/// A file that history has not read to its end.
struct UnreadFile {
    file: StoredFile,
    /// The extent at which reading continues.
    last_extent: Extent,
}

impl<'f> Follower<'f> {
    fn new(history: &'f History, stop: &'f dyn StopSignal) -> Self {
        let committed_at = Instant::now();
        Self {
            history,
            stop,
            open_files: Vec::new(),
            listed_at: None,
            trimmed_at: None,
            arrivals_checked_at: None,
            committed_at,
            next_repair_at: committed_at,
            tables: Arc::default(),
        }
    }

    fn follow(mut self, backoff: &mut Backoff) -> Result<(), HistoryError> {
        self.history.open_database()?;
        self.tables = self.history.with_database(|database| Ok(database.tables()))?;
        loop {
            self.apply_new_tables()?;
            self.poll()?;
            self.repair_if_due()?;
            self.check_clock()?;
            self.history.lock_progress().problem = None;
            backoff.reset();
            if is_due(self.trimmed_at, TRIM_INTERVAL) {
                self.trim(TrimCause::Age)?;
                self.keep_longer_if_there_is_room()?;
            }
            if self.stop.is_set_within(POLL_INTERVAL) {
                return self.commit();
            }
            self.maintain()?;
        }
    }

    /// Switches to the fleet's tables if they have changed. If the follower must stop first, the next one starts again.
    fn apply_new_tables(&mut self) -> Result<(), HistoryError> {
        let Some(wanted) = self.history.wanted_tables() else { return Ok(()) };
        if !Arc::ptr_eq(&wanted, &self.tables) && wanted != self.tables {
            let mut last_id = 0;
            while let Some(id) = self.history.with_database(|database| database.change_tables(&wanted, last_id))? {
                if self.stop.is_set() {
                    return Ok(());
                }
                last_id = id;
            }
        }
        self.tables = wanted;
        Ok(())
    }

    fn check_clock(&mut self) -> Result<(), HistoryError> {
        let jump = self.history.with_database(|database| Ok(database.clock_jump()))?;
        self.history.lock_progress().clock_jump = jump.map(|jump| jump.to_string());
        if is_due(self.arrivals_checked_at, ARRIVALS_INTERVAL) {
            self.history.with_database(|database| database.forget_future_arrivals())?;
            self.arrivals_checked_at = Some(Instant::now());
        }
        Ok(())
    }

    fn repair_if_due(&mut self) -> Result<(), HistoryError> {
        let started = Instant::now();
        if started >= self.next_repair_at && !self.stop.is_set() {
            repair::run_round(self.history, &self.tables)?;
            self.next_repair_at = Instant::now() + started.elapsed() * PAUSE_PER_REPAIR;
        }
        Ok(())
    }

    /// Reads all events that the sink has committed since the last poll.
    fn poll(&mut self) -> Result<(), HistoryError> {
        let started_ms = self.history.clock.unix_ms();
        let open_files = stored::open_files(&self.history.sink_dir)?;
        let candidates = self.files_that_may_have_grown(&open_files)?;
        let unread_files = self.select_unread(candidates)?;

        let behind_bytes = unread_files.iter().map(UnreadFile::unread_bytes).sum();
        self.history.lock_progress().behind_bytes = behind_bytes;
        for unread in unread_files {
            self.read_file(&unread)?;
            if self.stop.is_set() {
                return Ok(());
            }
        }
        self.open_files = open_files;
        let mut progress = self.history.lock_progress();
        progress.behind_bytes = 0;
        progress.complete_ms = Some(started_ms);
        Ok(())
    }

    /// Returns the open files that have changed. After the sink has begun a new file, and now and then, returns all.
    fn files_that_may_have_grown(&mut self, open_files: &[StoredFile]) -> Result<Vec<StoredFile>, HistoryError> {
        let keys = |files: &[StoredFile]| files.iter().map(StoredFile::key).collect::<Vec<_>>();
        let has_rotated = keys(open_files) != keys(&self.open_files);
        if has_rotated || is_due(self.listed_at, LIST_INTERVAL) {
            return self.list_all_files();
        }
        let changed = open_files.iter().filter(|file| !self.open_files.contains(file));
        Ok(changed.cloned().collect())
    }

    /// Returns all stored files. Also forgets the deleted ones, and updates the list of quarantined files.
    fn list_all_files(&mut self) -> Result<Vec<StoredFile>, HistoryError> {
        let quarantined = quarantine::list(&self.history.dir);
        self.history.lock_progress().quarantined = quarantined.iter().map(|path| path.display().to_string()).collect();

        let files = stored::all_files(&self.history.sink_dir)?;
        self.history.lock_progress().stored_from_ms = files.iter().filter_map(StoredFile::begun_ms).min();
        let keys = files.iter().map(StoredFile::key).collect();
        self.history.with_database(|database| database.extents().forget_all_except(&keys))?;
        self.listed_at = Some(Instant::now());
        Ok(files)
    }

    fn select_unread(&self, files: Vec<StoredFile>) -> Result<Vec<UnreadFile>, HistoryError> {
        let mut unread = Vec::new();
        for file in files {
            let mut extents = self.history.with_database(|database| database.extents().of_file(&file.key()))?;
            let last_extent = extents.pop().unwrap_or(Extent::empty_at(0));
            if last_extent.end != file.bytes {
                unread.push(UnreadFile { file, last_extent });
            }
        }
        Ok(unread)
    }

    /// Reads the rest of a file, extent by extent. Returns early if the follower must stop.
    fn read_file(&mut self, unread: &UnreadFile) -> Result<(), HistoryError> {
        let file = &unread.file;
        let mut extent = unread.last_extent;
        if unread.was_replaced() {
            tracing::warn!(
                file = file.key(),
                "a stored file was replaced; history reads it again, and may count values twice"
            );
            self.history.with_database(|database| database.extents().forget_file(&file.key()))?;
            extent = Extent::empty_at(0);
        }
        let mut frames = match file.frames(extent.end, file.bytes) {
            Ok(frames) => frames,
            // The file was deleted after it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        while extent.end < file.bytes {
            if extent.bytes() >= EXTENT_BYTES {
                extent = Extent::empty_at(extent.end);
            }
            let previous_end = extent.end;
            self.fill_extent(file, &mut frames, &mut extent)?;
            self.history.with_database(|database| database.extents().save(&file.key(), extent))?;
            self.count_as_read(extent.end - previous_end);
            self.maintain()?;
            if self.stop.is_set() {
                break;
            }
        }
        Ok(())
    }

    /// Reads frames until `extent` is full or the file ends, and adds their readings to the database.
    fn fill_extent(&self, file: &StoredFile, frames: &mut Frames, extent: &mut Extent) -> Result<(), HistoryError> {
        // A file's time is in the future if the clock was ahead then, or if it is behind now.
        let clock = &self.history.clock;
        let stored_ms = if clock.is_synchronized() { file.written_ms.min(clock.unix_ms()) } else { file.written_ms };
        let mut batch = Batch::new(&self.tables, stored_ms);
        while extent.end < file.bytes && extent.bytes() < EXTENT_BYTES {
            let has_read_frame = frames.next(|line| {
                if let Some((event, time)) = StoredEvent::parse(line) {
                    extent.times.include(batch.add(&event, time));
                }
                if batch.is_full() {
                    self.add(&batch)?;
                    batch.clear();
                }
                Ok(())
            });
            match has_read_frame {
                Ok(true) => extent.end = frames.position(),
                Ok(false) => extent.end = file.bytes,
                // After an error that may pass, history starts again from its last commit.
                Err(HistoryError::Files(error)) if error.raw_os_error().is_none() || files::is_bad_sector(&error) => {
                    tracing::warn!(file = file.key(), %error, "history skips the unreadable rest of a stored file");
                    // The rest may have events of any time, so no export may skip it.
                    extent.times = TimeSpan::ALL_TIME;
                    extent.end = file.bytes;
                }
                Err(error) => return Err(error),
            }
        }
        self.add(&batch)
    }

    fn add(&self, batch: &Batch<'_>) -> Result<(), HistoryError> {
        self.history.with_database(|database| database.add(batch))
    }

    fn count_as_read(&self, bytes: u64) {
        let mut progress = self.history.lock_progress();
        progress.behind_bytes = progress.behind_bytes.saturating_sub(bytes);
    }

    /// Enforces the size limit, and commits if that is due.
    fn maintain(&mut self) -> Result<(), HistoryError> {
        let uncommitted_rows = self.history.with_database(|database| Ok(database.uncommitted_rows()))?;
        if uncommitted_rows == 0 {
            return Ok(());
        }
        self.enforce_size_limit()?;
        if uncommitted_rows > COMMIT_ROWS || self.committed_at.elapsed() > COMMIT_INTERVAL {
            self.commit()?;
        }
        Ok(())
    }

    fn enforce_size_limit(&mut self) -> Result<(), HistoryError> {
        while self.fill_ratio()? > 1.0 {
            let has_halved = self.history.with_database(Database::halve_retention)?;
            if !has_halved {
                break;
            }
            tracing::info!(
                "history has reached its size limit; the gateways with the most series lose their oldest values"
            );
            self.trim(TrimCause::Size)?;
        }
        Ok(())
    }

    fn keep_longer_if_there_is_room(&self) -> Result<(), HistoryError> {
        if self.fill_ratio()? < LOW_FILL_RATIO {
            self.history.with_database(|database| database.double_retention())?;
        }
        Ok(())
    }

    fn fill_ratio(&self) -> Result<f64, HistoryError> {
        self.history.with_database(|database| database.fill_ratio())
    }

    /// Deletes the expired values of all series, unless the follower must stop first.
    fn trim(&mut self, cause: TrimCause) -> Result<(), HistoryError> {
        loop {
            let round = self.history.with_database(|database| database.trim_next(cause))?;
            if round == TrimRound::Finished || self.stop.is_set() {
                break;
            }
        }
        self.trimmed_at = Some(Instant::now());
        Ok(())
    }

    fn commit(&mut self) -> Result<(), HistoryError> {
        self.committed_at = Instant::now();
        self.history.with_database(Database::commit)
    }
}

impl UnreadFile {
    fn unread_bytes(&self) -> u64 {
        self.file.bytes.saturating_sub(self.last_extent.end)
    }

    /// Returns whether the file has other content than when history last read it.
    fn was_replaced(&self) -> bool {
        let position = self.last_extent.end;
        position > 0 && (position > self.file.bytes || !self.file.has_frame_at(position))
    }
}

/// Returns whether a periodic job has never run, or last ran more than `interval` ago.
fn is_due(last_run: Option<Instant>, interval: Duration) -> bool {
    last_run.is_none_or(|at| at.elapsed() > interval)
}
