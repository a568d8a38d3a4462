//! Keeps each device's last values, and each series at several resolutions. docs/reference/history.md describes the
//! behavior and the limits.
//!
//! ```text
//! files of a sink ─► follower ─► batch ─► database ─► drawing ─► chart, listing
//!        │                                   ▲           ▲
//!        └─► reread ─► repair ───────────────┘           │
//!               └────────────────────────────────────────┘
//! ```
//! The *follower* is the thread that reads the sink's files. A *bookmark* says which events of a lane it has read.
//!
//! Architecture invariant: history only reads what a sink has committed. No sink knows of it, or waits for it.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use self::axis::AxisError;
use self::database::periods::DamagedFiles;
use self::database::{Database, checksum};
use parking_lot::{Mutex, MutexGuard};
use tidegate_api::history::Progress;
use tidegate_cloud_config::history::History as Settings;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_common::sys::quarantine::{self, QuarantineError};
use tidegate_readings::series::SeriesTables;
use tidegate_store::erasure::Erasures;
use tidegate_store::forecast::history::HistoryGrowth;
use tidegate_store::stored::FileError;
use tidegate_store::stored::scan::StoredEvents;

pub mod axis;
pub mod batch;
mod chart;
pub mod context;
pub mod course;
mod damaged_files;
mod database;
mod device;
pub mod device_counts;
mod drawing;
mod erasure;
mod events;
pub mod follower;
mod freshness;
pub mod key_values;
pub mod known_devices;
mod level;
pub mod listing;
mod name_map;
mod paces;
pub mod query;
mod repair;
mod reread;
mod room;
pub mod safekeeping;
#[cfg(test)]
mod tests;
mod upload;
mod visibility;
mod windows;

/// A larger history is opened without reading all of it first, because charts wait meanwhile.
const VERIFIED_AT_START_BYTES_MAX: u64 = 256 << 20;

#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    #[error("cannot use {} for history and alerts: {source}; correct it, or set history.dir", dir.display())]
    Directory { dir: PathBuf, source: std::io::Error },
    #[error("cannot use the history's database: {0}")]
    Database(#[from] rusqlite::Error),
    #[error("cannot read the stored events: {0}")]
    Files(#[from] std::io::Error),
    #[error(
        "{} has schema version {version}, but this Tidegate reads only version {}; install the release that wrote it",
        path.display(), database::VERSION
    )]
    Version { path: PathBuf, version: i64 },
    #[error("the history's database is damaged: {0}")]
    Quarantine(#[from] QuarantineError),
    #[error(transparent)]
    Axis(#[from] AxisError),
    #[error("the history is not available: it is being opened")]
    Opening,
    #[error("the history was lost, and waits for the backup's copy; see `tidegate doctor`")]
    AwaitingCopy,
    #[error("the history has not finished an erasure yet")]
    Erasing,
    /// `problem` is the follower's last error, as the console shows it.
    #[error("the history is not available: {problem}")]
    Stopped { problem: String },
}

impl From<FileError> for HistoryError {
    fn from(error: FileError) -> Self {
        Self::Files(error.into())
    }
}

/// The state that the follower writes and the queries read. The methods block on disk I/O.
pub struct History {
    /// The directory of the database.
    dir: PathBuf,
    /// The files of the sink that history follows.
    stored: Arc<StoredEvents>,
    settings: Settings,
    clock: Clock,
    /// `None` until the follower has opened it, and after the follower has failed.
    database: Mutex<Option<Database>>,
    progress: Mutex<Progress>,
    /// The fleet's tables. Until they are known, the database's copy applies.
    wanted_tables: Mutex<Option<Arc<SeriesTables>>>,
    /// Describes damage that any thread has found, until the follower has quarantined the database.
    damage: Mutex<Option<String>>,
    damaged_files: DamagedFiles,
    /// Alive as long as a [`safekeeping::FrozenFile`] is.
    freeze_request: Mutex<Weak<AtomicBool>>,
}

impl History {
    pub fn new(dir: PathBuf, sink_dir: PathBuf, settings: Settings, clock: Clock) -> Self {
        let stored = StoredEvents::new(sink_dir);
        stored.erasures.set_known();
        Self {
            dir,
            stored: Arc::new(stored),
            settings,
            clock,
            database: Mutex::default(),
            progress: Mutex::default(),
            wanted_tables: Mutex::default(),
            damage: Mutex::default(),
            damaged_files: DamagedFiles::default(),
            freeze_request: Mutex::default(),
        }
    }

    /// Makes history carry out `erasures`, and leave out the stored events that they cover.
    pub fn with_erasures(self, erasures: Erasures) -> Self {
        let mut stored = StoredEvents::new(self.stored.dir().to_owned());
        stored.erasures = erasures;
        Self { stored: Arc::new(stored), ..self }
    }

    /// Sets the `[[series]]` tables. They apply once the follower has noticed them, usually within a second.
    pub fn set_tables(&self, tables: Arc<SeriesTables>) {
        *self.wanted_tables.lock() = Some(tables);
    }

    pub fn progress(&self) -> Progress {
        self.lock_progress().clone()
    }

    pub fn safekeeper(&self) -> safekeeping::Safekeeper<'_> {
        safekeeping::Safekeeper { history: self }
    }

    pub fn stored(&self) -> &Arc<StoredEvents> {
        &self.stored
    }

    /// Returns whether the follower has neither opened the database yet, nor failed. Does not block.
    pub fn is_opening(&self) -> bool {
        let is_closed = self.database.try_lock().is_some_and(|database| database.is_none());
        is_closed && self.lock_progress().problem.is_none()
    }

    /// Returns the progress for an answer that began at `before`. History may have been lost or healed meanwhile.
    fn progress_since(&self, before: Progress) -> Progress {
        let now = self.progress();
        let lacked = !before.missing.is_empty() || !before.quarantined.is_empty();
        let complete_ms = before.complete_ms.min(now.complete_ms);
        Progress { complete_ms, ..if lacked { before } else { now } }
    }

    fn open_database(&self) -> Result<(), HistoryError> {
        files::create_dir_durable(&self.dir)
            .map_err(|source| HistoryError::Directory { dir: self.dir.clone(), source })?;
        let mut database = self.connect(VERIFIED_AT_START_BYTES_MAX)?;
        damaged_files::find(self, &database, VERIFIED_AT_START_BYTES_MAX)?;
        damaged_files::salvage(self, &mut database)?;
        erasure::hide_pending(self, &mut database)?;
        self.list_quarantined();
        *self.lock_database() = Some(database);
        Ok(())
    }

    /// Runs `change` on the directory while the database is closed. A query waits meanwhile, instead of failing.
    fn reopen_database(&self, change: impl FnOnce(&Path) -> std::io::Result<()>) -> Result<(), HistoryError> {
        let mut database = self.lock_database();
        *database = None;
        change(&self.dir)?;
        // The follower's bookmarks would not fit a new database.
        if !self.dir.join(safekeeping::FILE).metadata().is_ok_and(|file| file.len() > 0) {
            return Err(checksum::damage("it is missing or empty").into());
        }
        *database = Some(self.connect(0)?);
        Ok(())
    }

    fn connect(&self, verified_bytes_max: u64) -> Result<Database, HistoryError> {
        let database = Database::open(self, verified_bytes_max)?;
        database.delete_unlisted_files()?;
        Ok(database)
    }

    fn list_quarantined(&self) {
        let paths = quarantine::list(&self.dir);
        self.lock_progress().quarantined = paths.iter().map(|path| path.display().to_string()).collect();
    }

    fn note_if_damage(&self, error: &rusqlite::Error) {
        if checksum::is_damage(error) {
            *self.damage.lock() = Some(error.to_string());
        }
    }

    /// Discards the changes since the last commit.
    fn close_database(&self) {
        *self.lock_database() = None;
    }

    /// Runs `work` while no other thread uses the database.
    fn with_database<T>(&self, work: impl FnOnce(&mut Database) -> rusqlite::Result<T>) -> Result<T, HistoryError> {
        if let Some(database) = self.lock_database().as_mut() {
            if let Some(reason) = self.damage.lock().as_ref() {
                return Err(checksum::damage(reason).into());
            }
            return Ok(work(database).inspect_err(|error| self.note_if_damage(error))?);
        }
        match self.progress().problem {
            Some(problem) => Err(HistoryError::Stopped { problem }),
            None => Err(HistoryError::Opening),
        }
    }

    fn wanted_tables(&self) -> Option<Arc<SeriesTables>> {
        self.wanted_tables.lock().clone()
    }

    fn lock_database(&self) -> MutexGuard<'_, Option<Database>> {
        self.database.lock()
    }

    fn lock_progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock()
    }

    /// Returns a sentence for each way in which the size limit cuts the history of `gateway`, or of any gateway.
    pub fn cuts(&self, gateway: Option<&str>) -> Result<Vec<String>, HistoryError> {
        room::cuts(self, gateway)
    }

    pub fn growth(&self) -> Result<HistoryGrowth, HistoryError> {
        room::growth(self)
    }
}
