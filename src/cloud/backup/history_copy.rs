//! Adds history's database to a snapshot, after each start and then daily. Every function blocks.
//!
//! A large database would hold up the fleet's state. So each round stores one part of it, and the last round adds the
//! whole file, whose chunks the repository then has already.

use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::draft::{DATA_MODE, Draft};
use super::lane_copy::part_of;
use super::repository::Entry;
use super::round::{Progress, ROUND_BYTES};
use super::snapshot;
use tidegate_store::stored::FileError;

pub const PATH: &str = "history/history.db";

const INTERVAL: Duration = Duration::from_secs(86_400);

/// Verifies history's database, and freezes its file.
pub type HistorySource = Box<dyn Fn() -> HistoryFile + Send + Sync>;

pub enum HistoryFile {
    /// The file does not change while `guard` lives.
    Frozen {
        path: PathBuf,
        guard: Box<dyn Send>,
    },
    Busy,
    /// History has stopped, or lacks what the last copy has. It reports that by itself.
    Unusable,
    Off,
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
        draft.description.history_ms = draft.parent.description.history_ms;
        let is_recent = self.copied_at.is_some_and(|at| at.elapsed() < INTERVAL);
        if self.upload.is_some() || (is_recent && draft.parent.intact_file(PATH).is_some()) {
            return Ok(Progress::Complete);
        }
        let Some(source) = self.source.get().filter(|_| self.has_all_events) else { return Ok(Progress::Waiting) };
        match source() {
            HistoryFile::Frozen { path, guard } => {
                let file = Arc::new(File::open(&path).map_err(FileError::at(&path))?);
                let bytes = file.metadata().map_err(FileError::at(&path))?.len();
                let frozen_ms = draft.description.at_ms;
                self.upload = Some(Upload { file, _guard: guard, frozen_ms, bytes, added_bytes: 0 });
            }
            HistoryFile::Busy => return Ok(Progress::Waiting),
            HistoryFile::Unusable => draft.keep_stale(PATH),
            HistoryFile::Off => {
                draft.remove_all(PATH);
                draft.description.history_ms = None;
            }
        }
        Ok(Progress::Complete)
    }

    /// Adds the next part of a frozen database. `events` is the progress of this round's lanes.
    pub fn add(&mut self, draft: &mut Draft<'_>, events: Progress) -> Progress {
        self.has_all_events = events == Progress::Complete;
        if !self.has_all_events {
            self.upload.take_if(|upload| upload.added_bytes == 0);
        }
        let Some(upload) = &mut self.upload else { return Progress::Complete };
        let start = upload.added_bytes;
        upload.added_bytes = upload.bytes.min(start + ROUND_BYTES);
        let entry = |path, range| {
            let source = part_of(upload.file.clone(), range);
            Entry { path, mode: DATA_MODE, modified_ms: None, is_vital: false, source }
        };
        if upload.added_bytes == upload.bytes {
            draft.add(entry(PATH.to_owned(), 0..upload.bytes));
            draft.description.history_ms = Some(upload.frozen_ms);
            return Progress::Complete;
        }
        let folder = format!("{}/", snapshot::UNFINISHED);
        draft.add(entry(format!("{folder}history-{start:012}"), start..upload.added_bytes));
        draft.keep_all(&folder);
        if draft.parent.intact_file(PATH).is_none() {
            draft.description.unfinished.insert(PATH.to_owned());
        }
        Progress::Behind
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
