//! Keeps each device's last values, and each series at several resolutions. docs/reference/history.md describes the
//! behavior and the limits.
//!
//! ```text
//! files of a sink ─► follower ─► series ─► batch ─┬─► database ─► query
//!                                                 └─► alerts
//! ```
//! Architecture invariant: history only reads what a sink has committed. No sink knows of it, or waits for it.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use self::database::Database;
use crate::store::stored::{self, StoredFile};
use tidegate_api::history::Progress;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::quarantine::QuarantineError;
use tidegate_config::history::History as Settings;

pub mod batch;
mod block;
mod database;
pub mod follower;
pub mod query;
mod senml;
pub mod series;
#[cfg(test)]
mod tests;

#[derive(Debug, thiserror::Error)]
pub enum HistoryError {
    #[error("cannot use the history's database: {0}")]
    Database(#[from] rusqlite::Error),
    #[error("cannot read the stored events: {0}")]
    Files(#[from] std::io::Error),
    #[error(
        "{} has schema version {version}, but this Tidegate reads only version {}; run the Tidegate that wrote it, or \
         move the file and its -wal file away to derive history from the stored events",
        path.display(), database::VERSION
    )]
    Version { path: PathBuf, version: i64 },
    #[error("the history's database is damaged: {0}")]
    Quarantine(#[from] QuarantineError),
    #[error("the history is not available: {0}")]
    Closed(String),
}

/// All functions block on disk I/O.
pub struct History {
    dir: PathBuf,
    sink_dir: PathBuf,
    settings: Settings,
    clock: Clock,
    /// `None` while the follower has failed.
    database: Mutex<Option<Database>>,
    progress: Mutex<Progress>,
}

/// Whole frames of a stored file.
#[derive(Clone, Debug)]
pub struct Part {
    pub file: StoredFile,
    pub start: u64,
    pub end: u64,
}

impl History {
    pub fn new(dir: PathBuf, sink_dir: PathBuf, settings: Settings, clock: Clock) -> Self {
        Self { dir, sink_dir, settings, clock, database: Mutex::default(), progress: Mutex::default() }
    }

    pub fn progress(&self) -> Progress {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the parts of the stored files that can have events from `from_ms` until before `to_ms`, oldest first.
    pub fn parts(&self, from_ms: i64, to_ms: i64) -> Result<Vec<Part>, HistoryError> {
        let mut parts = Vec::new();
        for file in stored::all_files(&self.sink_dir)? {
            let mut extents = self.with(|database| database.extents(&file.key()))?;
            extents.retain(|extent| extent.end <= file.bytes);
            let unread = (extents.last().map_or(0, |last| last.end), file.bytes);
            let within = extents.iter().filter(|extent| extent.min_ms < to_ms && extent.max_ms >= from_ms);
            let ranges =
                within.map(|extent| (extent.start, extent.end)).chain([unread]).filter(|(start, end)| start < end);
            parts.extend(ranges.map(|(start, end)| Part { file: file.clone(), start, end }));
        }
        Ok(parts)
    }

    fn set_progress(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock().unwrap_or_else(PoisonError::into_inner));
    }

    fn database(&self) -> MutexGuard<'_, Option<Database>> {
        self.database.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with<T>(&self, work: impl FnOnce(&mut Database) -> rusqlite::Result<T>) -> Result<T, HistoryError> {
        let closed =
            || HistoryError::Closed(self.progress().problem.unwrap_or_else(|| "it is being opened".to_owned()));
        Ok(work(self.database().as_mut().ok_or_else(closed)?)?)
    }
}

impl Part {
    /// Passes each line to `take`. A file that has been deleted meanwhile has none.
    pub fn read(&self, mut take: impl FnMut(&[u8]) -> std::io::Result<()>) -> std::io::Result<()> {
        let mut frames = match self.file.frames(self.start, self.end) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            frames => frames?,
        };
        while frames.next(&mut take)? {}
        Ok(())
    }
}
