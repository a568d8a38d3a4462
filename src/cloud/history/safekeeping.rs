//! Checks the database, gives the backup a copy of it, and puts that copy back. Every function blocks on disk I/O.
//!
//! A damaged database is quarantined, and a new one is derived from the stored events. The quarantined file is the
//! record of that [`Loss`], until the backup's copy is back or an operator deletes the file.
//!
//! A copy is the database and the files of closed periods that it lists. The backup takes each of those only once.
//!
//! Architecture invariant: the backup gets only a verified database, and none that was derived after a loss.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use super::damaged_files::{self, DAMAGED_FILES_MAX};
use super::database::bookmarks::Bookmarks;
pub use super::database::file::FILE;
use super::database::file::{self, LOG_SUFFIX};
pub use super::database::period_file::PeriodFile;
use super::database::{Database, checksum, erasure, periods};
use super::{History, HistoryError};
use tidegate_common::sys::{files, quarantine};
use tidegate_store::stored::{FrameId, StoredFile, listing};

/// The backup's copy while it is fetched, and then until the follower takes it.
const INCOMING_FILE: &str = "history.db.incoming";
const RESTORED_FILE: &str = "history.db.restored";
/// The name under which a database is quarantined if the backup's copy was too old to replace all of it.
const GAP_FILE: &str = "history-gap.db";
/// Time limits for the follower, which has a low priority, to freeze the file. A round of the backup waits for a copy.
const COPY_TIMEOUT: Duration = Duration::from_secs(20);
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);
/// After an error, the follower gets only the time limit divided by this.
const RESTART_SHARE: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// One poll adds at most this to a wait, because the follower cannot work while the machine is paused.
const POLL_TIME_MAX: Duration = Duration::from_secs(1);

/// The side of a running history that the backup and the scrub use.
pub struct Safekeeper<'h> {
    pub(super) history: &'h History,
}

/// The database's file, which does not change while this value lives. History writes only its log meanwhile, and
/// erasures wait.
#[derive(Debug)]
pub struct FrozenFile {
    path: PathBuf,
    /// The files that it lists, which stay meanwhile too. They are not verified.
    pub periods: Vec<PeriodFile>,
    /// Set by the follower, which thaws the file once no such reference is left.
    is_frozen: Arc<AtomicBool>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub path: PathBuf,
    /// Says what is missing, and the remedy.
    pub text: String,
    /// Whether [`put_back`] would help.
    pub needs_copy: bool,
}

impl FrozenFile {
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Loss {
    /// Returns the place that the file had before it was quarantined.
    pub fn original_path(&self) -> PathBuf {
        if !quarantine::is_quarantined(&self.path) {
            return self.path.clone();
        }
        let path = self.path.with_extension("");
        match path.file_name().filter(|_| path.extension().is_some_and(|extension| extension == "parquet")) {
            Some(name) => path.with_file_name(periods::FOLDER).join(name),
            None => path,
        }
    }

    fn of_database(path: PathBuf) -> Self {
        let text = "history was damaged, so charts have only the events that are still stored; if no backup has it, \
                    delete this file to accept that";
        Self { path, text: text.to_owned(), needs_copy: true }
    }

    fn of_period(path: PathBuf) -> Self {
        let text = "a file of history was damaged, so charts of its time may have only the events that are still \
                    stored; if no backup has it, delete this file to accept that";
        Self { path, text: text.to_owned(), needs_copy: true }
    }
}

impl Safekeeper<'_> {
    /// Returns the verified database, without the values of any known erasure. Capture the stored events afterward, so
    /// that its bookmarks are not ahead of them.
    pub fn frozen_copy(&self) -> Result<FrozenFile, HistoryError> {
        let erasures = self.history.stored.erasures.current();
        let frozen = self.verified(COPY_TIMEOUT, &mut |_| true)?;
        let recorded = erasure::recorded(&file::open_unchanging(&frozen.path)?)?;
        if !erasures.all().iter().all(|erasure| recorded.contains(&erasure.id)) {
            return Err(HistoryError::Erasing);
        }
        Ok(frozen)
    }

    /// Reads all of history. Damage is no error: [`Self::loss`] has it afterward. `pace` gets the bytes that were
    /// read, and ends the check with `false`.
    pub fn check(&self, pace: &mut dyn FnMut(u64) -> bool) -> Result<(), HistoryError> {
        let periods = match self.verified(CHECK_TIMEOUT, pace) {
            Ok(frozen) => frozen.periods,
            Err(_) if self.awaits_copy() => return Ok(()),
            Err(error) => return Err(error),
        };
        for file in periods {
            self.check_period(&file, pace)?;
        }
        Ok(())
    }

    /// Like [`Self::check`], for one file. Returns whether it is intact.
    pub fn check_period(&self, file: &PeriodFile, pace: &mut dyn FnMut(u64) -> bool) -> Result<bool, HistoryError> {
        if file.is_intact(pace)? {
            return Ok(true);
        }
        self.history.with_database(|database| {
            // A new file may have replaced it.
            if database.period_files()?.contains(file) {
                self.history.damaged_files.lock().insert(file.path.clone());
            }
            Ok(false)
        })
    }

    /// Writes the files anew that [`check_stopped`] has found damaged, as a start would. That start then finds no loss
    /// that was accepted meanwhile.
    pub fn salvage_stopped(&self) -> Result<(), HistoryError> {
        let dir = &self.history.dir;
        if !file::is_expected(dir) || damaged_files::quarantined(dir).is_empty() || has_restored_copy(dir) {
            return Ok(());
        }
        let mut database = Database::open(self.history, 0)?;
        damaged_files::find(self.history, &database, u64::MAX)?;
        damaged_files::salvage(self.history, &mut database)
    }

    pub fn loss(&self) -> Option<Loss> {
        let is_damaged = self.history.damage.lock().is_some();
        if is_damaged && !has_restored_copy(&self.history.dir) {
            return Some(Loss::of_database(self.history.dir.join(FILE)));
        }
        // The follower records a loss before it takes the file off this list.
        let noted = self.history.damaged_files.lock().first().cloned();
        let noted = noted.filter(|_| !has_restored_copy(&self.history.dir)).map(Loss::of_period);
        match recorded_loss(&self.history.dir) {
            Some(loss) if loss.needs_copy => Some(loss),
            gap => noted.or(gap),
        }
    }

    fn awaits_copy(&self) -> bool {
        self.loss().is_some_and(|loss| loss.needs_copy) || has_restored_copy(&self.history.dir)
    }

    fn verified(&self, timeout: Duration, pace: &mut dyn FnMut(u64) -> bool) -> Result<FrozenFile, HistoryError> {
        let mut frozen = self.request_freeze();
        let mut waited = Duration::ZERO;
        loop {
            let poll_started = Instant::now();
            let is_frozen = frozen.is_frozen.load(SeqCst);
            if self.awaits_copy() {
                return Err(HistoryError::AwaitingCopy);
            }
            if is_frozen {
                break;
            }
            // The follower keeps its last error until it has caught up again.
            if waited > timeout / RESTART_SHARE
                && let Some(problem) = self.history.progress().problem
            {
                return Err(HistoryError::Stopped { problem });
            }
            if waited > timeout || !pace(0) {
                let busy = HistoryError::Stopped { problem: "it is busy".to_owned() };
                return Err(if self.history.is_opening() { HistoryError::Opening } else { busy });
            }
            std::thread::sleep(POLL_INTERVAL);
            waited += poll_started.elapsed().min(POLL_TIME_MAX);
        }
        let outcome = if frozen.path.try_exists()? {
            file::verify_unchanging(&frozen.path, pace)
        } else {
            Err(checksum::damage("it is missing"))
        };
        outcome.inspect_err(|error| self.history.note_if_damage(error))?;
        frozen.periods = periods::listed(&file::open_unchanging(&frozen.path)?, &self.history.dir)?;
        Ok(frozen)
    }

    fn request_freeze(&self) -> FrozenFile {
        let mut request = self.history.freeze_request.lock();
        let is_frozen = request.upgrade().unwrap_or_default();
        *request = Arc::downgrade(&is_frozen);
        FrozenFile { path: self.history.dir.join(FILE), periods: Vec::new(), is_frozen }
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.history.freeze_request.lock().upgrade().is_some_and(|is_frozen| is_frozen.load(SeqCst))
    }

    /// Only the follower may call this, at a point where it may commit.
    pub(super) fn freeze_or_thaw(&self) -> Result<(), HistoryError> {
        let request = self.history.freeze_request.lock().upgrade();
        if let Some(is_frozen) = request {
            if !is_frozen.load(SeqCst) {
                self.history.with_database(Database::freeze)?;
                is_frozen.store(true, SeqCst);
            }
        } else if self.history.with_database(|database| Ok(database.was_frozen()))? {
            // A process loses its POSIX locks on a file when any of its threads closes that file.
            self.history.with_database(Database::commit)?;
            self.history.reopen_database(|_| Ok(()))?;
        }
        Ok(())
    }

    /// Replaces the closed database with the backup's copy, unless that would lose more than a damaged file has. After a
    /// crash, the next call goes on.
    pub(super) fn install_restored_copy(&self) -> Result<(), HistoryError> {
        let restored = self.history.dir.join(RESTORED_FILE);
        // The check at the start finds a copy that cannot be read.
        let listed = file::open_unchanging(&restored).and_then(|sql| periods::listed(&sql, &self.history.dir));
        let lacking = damaged_files::only_damaged(listed.unwrap_or_default())?;
        let has_gap = !self.reaches_stored_events(&restored).unwrap_or(false);
        let lost_periods = damaged_files::quarantined(&self.history.dir);
        if has_gap && !lost_periods.is_empty() && quarantined(&self.history.dir, FILE).is_empty() {
            tracing::warn!("the backup's history is too old to heal a file; the present one stays");
            self.record_gap()?;
            fs::remove_file(restored)?;
            return Ok(lost_periods.iter().try_for_each(fs::remove_file)?);
        }
        lost_periods.iter().try_for_each(fs::remove_file)?;
        if has_gap || !lacking.is_empty() {
            self.record_gap()?;
        }
        lost_files(&self.history.dir).iter().try_for_each(fs::remove_file)?;
        self.history.damaged_files.lock().clear();
        files::remove_if_exists(&self.history.dir.join(format!("{FILE}{LOG_SUFFIX}")))?;
        files::sync_dir(&self.history.dir)?;
        fs::rename(restored, self.history.dir.join(FILE))?;
        files::sync_dir(&self.history.dir)?;
        if !lacking.is_empty() {
            // As ordinary damage, these would ask for the same copy again.
            let mut database = Database::open(self.history, u64::MAX)?;
            lacking.iter().try_for_each(|file| database.closer().salvage(file))?;
            database.commit()?;
        }
        tracing::info!("history has the backup's copy; it catches up from the stored events");
        Ok(())
    }

    fn record_gap(&self) -> Result<(), HistoryError> {
        let gap = self.history.dir.join(GAP_FILE);
        match quarantined(&self.history.dir, FILE).first() {
            Some(damaged) => fs::rename(damaged, &gap)?,
            None => fs::write(&gap, "")?,
        }
        Ok(quarantine::try_keep(
            &gap,
            &[],
            "the backup's history lacks files, or ends before the oldest stored events",
        )?)
    }

    /// Returns whether the database at `path` has read each lane at least up to its oldest stored log.
    fn reaches_stored_events(&self, path: &Path) -> Result<bool, HistoryError> {
        let sql = file::open_unchanging(path)?;
        for lane in listing::lanes(self.history.stored.dir())? {
            let bookmark = Bookmarks::new(&sql).load(&lane)?;
            let mut stored = listing::logs(&lane)?;
            stored.extend(listing::all_parquet_files(&lane)?);
            let oldest = stored.iter().map(StoredFile::first_log).min();
            let oldest = oldest.or_else(|| listing::lane_state(&lane).map(|state| state.next)).unwrap_or(0);
            let is_reached = oldest <= 1
                || bookmark.has_read(FrameId { log: oldest, frame: 0 })
                || bookmark.has_read(FrameId { log: oldest - 1, frame: u64::MAX });
            if !is_reached {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Checks the history in `dir` while no server uses it, and quarantines what is damaged.
pub fn check_stopped(dir: &Path) -> Result<Option<Loss>, HistoryError> {
    if file::is_expected(dir) && !has_restored_copy(dir) {
        match file::connect(dir, u64::MAX) {
            Err(HistoryError::Database(error)) if checksum::is_damage(&error) => {
                file::move_away(dir, &error.to_string())?
            }
            // A missing database was quarantined just now.
            Ok(_) if !file::is_expected(dir) => {}
            sql => {
                for file in damaged_files::only_damaged(periods::listed(&sql?, dir)?)?.iter().take(DAMAGED_FILES_MAX) {
                    damaged_files::keep(dir, file)?;
                }
            }
        }
    }
    Ok(recorded_loss(dir))
}

/// Returns the place to which the backup's copy is fetched for [`put_back`].
pub fn incoming_path(dir: &Path) -> PathBuf {
    dir.join(INCOMING_FILE)
}

/// Verifies the file at [`incoming_path`]. Returns the files that it lists, and that are damaged or missing here.
pub fn check_incoming(dir: &Path) -> Result<Vec<PeriodFile>, HistoryError> {
    let incoming = incoming_path(dir);
    let has_current_schema = file::verify_copy(&incoming)?;
    if !has_current_schema {
        // Schema 7 has all periods in the database.
        return Ok(Vec::new());
    }
    files::create_dir_durable(&dir.join(periods::FOLDER))?;
    damaged_files::only_damaged(periods::listed(&file::open_unchanging(&incoming)?, dir)?)
}

/// Hands the checked file at [`incoming_path`] to the follower, which need not run yet.
pub fn put_back(dir: &Path) -> Result<(), HistoryError> {
    let incoming = incoming_path(dir);
    fs::File::open(&incoming)?.sync_all()?;
    fs::rename(incoming, dir.join(RESTORED_FILE))?;
    Ok(files::sync_dir(dir)?)
}

/// Deletes the quarantined files that record `loss`, and others of its kind.
pub fn accept(dir: &Path, loss: &Loss) -> std::io::Result<()> {
    let records = if loss.needs_copy { lost_files(dir) } else { quarantined(dir, GAP_FILE) };
    records.iter().try_for_each(|path| files::remove_if_exists(path))?;
    files::remove_if_exists(&incoming_path(dir))
}

/// Returns whether a file that the database does not list may be the only good copy of something that is lost.
pub(super) fn may_need_unlisted_files(dir: &Path) -> bool {
    is_copy_arriving(dir) || !lost_files(dir).is_empty()
}

pub(super) fn is_copy_arriving(dir: &Path) -> bool {
    // Without a loss, the incoming file is left over from a crash.
    (incoming_path(dir).exists() && !lost_files(dir).is_empty()) || has_restored_copy(dir)
}

/// Returns the quarantined files that the backup's copy replaces.
fn lost_files(dir: &Path) -> Vec<PathBuf> {
    [quarantined(dir, FILE), damaged_files::quarantined(dir)].concat()
}

pub(super) fn has_restored_copy(dir: &Path) -> bool {
    dir.join(RESTORED_FILE).exists()
}

/// Returns the quarantined files of the database `name`, each before its log.
pub(super) fn quarantined(dir: &Path, name: &str) -> Vec<PathBuf> {
    let mut paths = quarantine::list(dir);
    paths.retain(|path| path.file_stem().is_some_and(|stem| stem == name));
    paths
}

fn recorded_loss(dir: &Path) -> Option<Loss> {
    if !has_restored_copy(dir)
        && let Some(path) = quarantined(dir, FILE).into_iter().next()
    {
        return Some(Loss::of_database(path));
    }
    if !has_restored_copy(dir)
        && let Some(path) = damaged_files::quarantined(dir).into_iter().next()
    {
        return Some(Loss::of_period(path));
    }
    let text = "charts may lack times that neither the backup's copy of history nor the stored events have; delete \
                this file to accept that";
    let path = quarantined(dir, GAP_FILE).into_iter().next()?;
    Some(Loss { path, text: text.to_owned(), needs_copy: false })
}
