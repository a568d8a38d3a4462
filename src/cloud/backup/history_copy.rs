//! Adds history to a snapshot, after each start and then daily. Every function blocks.
//!
//! The files of closed periods never change, so only the new ones are read. They come before the database that lists them.
//!
//! A large database would hold up the fleet's state. So each round stores one part of it, and the last round adds the
//! whole file, whose chunks the repository then has already.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::draft::{DATA_MODE, Draft};
use super::lane_copy::{ROUND_FILES, part_of};
use super::repository::{Entry, Source};
use super::round::{Progress, ROUND_BYTES};
use super::snapshot;
use tidegate_store::stored::FileError;

pub const PATH: &str = "history/history.db";
pub const PERIODS: &str = "history/periods/";

const INTERVAL: Duration = Duration::from_secs(86_400);

/// Verifies history's database, and freezes its file.
pub type HistorySource = Box<dyn Fn() -> HistoryFile + Send + Sync>;

pub enum HistoryFile {
    /// No file changes while `guard` lives.
    Frozen {
        path: PathBuf,
        periods: Vec<ClosedPeriod>,
        guard: Box<dyn Send>,
    },
    Busy,
    /// History has stopped, or lacks what the last copy has. It reports that by itself.
    Unusable,
    Off,
}

/// A file that history's database lists.
pub struct ClosedPeriod {
    pub path: PathBuf,
    pub bytes: u64,
    /// Reads the file, and returns whether it is intact. History reports one that is not.
    pub verify: Box<dyn Fn() -> io::Result<bool> + Send>,
}

pub(crate) struct HistoryCopier {
    source: Arc<OnceLock<HistorySource>>,
    copied_at: Option<Instant>,
    upload: Option<Upload>,
    /// Whether the last round has copied all events. History must not be ahead of them.
    has_all_events: bool,
}

struct Upload {
    file: Arc<File>,
    periods: Vec<ClosedPeriod>,
    /// Whether a round has copied all events since the database was frozen.
    has_its_events: bool,
    _guard: Box<dyn Send>,
    frozen_ms: i64,
    bytes: u64,
    added_bytes: u64,
}

impl HistoryCopier {
    pub fn new(source: Arc<OnceLock<HistorySource>>) -> Self {
        Self { source, copied_at: None, upload: None, has_all_events: true }
    }

    /// Freezes the database if a copy is due. Call it before the events are read.
    pub fn prepare(&mut self, draft: &mut Draft<'_>) -> Result<Progress, FileError> {
        draft.keep(PATH);
        draft.keep_all(PERIODS);
        if draft.parent.files_with_prefix(PERIODS).iter().any(|file| file.is_lost) {
            self.copied_at = None;
        }
        draft.description.history_ms = draft.parent.description.history_ms;
        let is_recent = self.copied_at.is_some_and(|at| at.elapsed() < INTERVAL);
        if self.upload.is_some() || (is_recent && draft.parent.intact_file(PATH).is_some()) {
            return Ok(Progress::Complete);
        }
        let Some(source) = self.source.get().filter(|_| self.has_all_events) else { return Ok(Progress::Waiting) };
        match source() {
            HistoryFile::Frozen { path, periods, guard } => {
                let file = Arc::new(File::open(&path).map_err(FileError::at(&path))?);
                let bytes = file.metadata().map_err(FileError::at(&path))?.len();
                let frozen_ms = draft.description.at_ms;
                self.upload = Some(Upload {
                    file,
                    periods,
                    has_its_events: false,
                    _guard: guard,
                    frozen_ms,
                    bytes,
                    added_bytes: 0,
                });
            }
            HistoryFile::Busy => return Ok(Progress::Waiting),
            HistoryFile::Unusable => draft.keep_stale(PATH),
            HistoryFile::Off => {
                draft.remove_all(PATH);
                draft.remove_all(PERIODS);
                draft.description.history_ms = None;
            }
        }
        Ok(Progress::Complete)
    }

    /// Adds the next part of a frozen history. `events` is the progress of this round's lanes.
    pub fn add(&mut self, draft: &mut Draft<'_>, events: Progress) -> Result<Progress, FileError> {
        self.has_all_events = events == Progress::Complete;
        if !self.has_all_events {
            self.upload.take_if(|upload| !upload.has_its_events);
        }
        let Some(upload) = &mut self.upload else { return Ok(Progress::Complete) };
        upload.has_its_events = true;
        let progress = match upload.add_periods(draft)? {
            Some(Progress::Complete) => upload.add_database(draft),
            Some(progress) => progress,
            None => {
                self.upload = None;
                draft.keep_stale(PATH);
                Progress::Complete
            }
        };
        if progress == Progress::Behind && draft.parent.intact_file(PATH).is_none() {
            draft.description.unfinished.insert(PATH.to_owned());
        }
        Ok(progress)
    }

    /// Call it once the snapshot is written.
    pub fn confirm(&mut self) {
        if self.upload.take_if(|upload| upload.added_bytes == upload.bytes).is_some() {
            self.copied_at = Some(Instant::now());
        }
    }

    /// Thaws the database after a failed round, because its log grows while it is frozen.
    pub fn cancel(&mut self) {
        self.upload = None;
    }
}

impl Upload {
    /// Adds the next files that the repository lacks. Returns `None` if one is damaged.
    fn add_periods(&self, draft: &mut Draft<'_>) -> Result<Option<Progress>, FileError> {
        let mut added_bytes = 0;
        for period in &self.periods {
            let path = period.path_in_snapshot();
            if draft.parent.intact_file(&path).is_some() {
                continue;
            }
            if added_bytes >= ROUND_BYTES {
                return Ok(Some(Progress::Behind));
            }
            if !(period.verify)().map_err(FileError::at(&period.path))? {
                return Ok(None);
            }
            let file = File::open(&period.path).map_err(FileError::at(&period.path))?;
            draft.add(entry(path, part_of(Arc::new(file), 0..period.bytes)));
            added_bytes += period.bytes.max(ROUND_BYTES / ROUND_FILES as u64);
        }
        Ok(Some(Progress::Complete))
    }

    fn add_database(&mut self, draft: &mut Draft<'_>) -> Progress {
        let start = self.added_bytes;
        self.added_bytes = self.bytes.min(start + ROUND_BYTES);
        if self.added_bytes < self.bytes {
            let folder = format!("{}/", snapshot::UNFINISHED);
            draft.add(entry(
                format!("{folder}history-{start:012}"),
                part_of(self.file.clone(), start..self.added_bytes),
            ));
            draft.keep_all(&folder);
            return Progress::Behind;
        }
        draft.add(entry(PATH.to_owned(), part_of(self.file.clone(), 0..self.bytes)));
        draft.description.history_ms = Some(self.frozen_ms);
        let listed: BTreeSet<String> = self.periods.iter().map(ClosedPeriod::path_in_snapshot).collect();
        draft.retain(|path| !path.starts_with(PERIODS) || listed.contains(path));
        Progress::Complete
    }
}

impl ClosedPeriod {
    fn path_in_snapshot(&self) -> String {
        format!("{PERIODS}{}", self.path.file_name().unwrap_or_default().display())
    }
}

/// Returns whether this module adds the file at `path` of a snapshot.
pub(crate) fn is_part(path: &str) -> bool {
    path == PATH || path.starts_with(PERIODS)
}

fn entry(path: String, source: Source) -> Entry {
    Entry { path, mode: DATA_MODE, modified_ms: None, is_vital: false, source }
}
