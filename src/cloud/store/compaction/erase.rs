//! Rewrites the Parquet files that have erased events. A log with such events waits for its conversion.
//!
//! This runs beside the compaction's thread. Both put a new file in place only under the lane's lock, and only if its
//! inputs still exist. So one of two steps on the same file is discarded, and repeated.
//!
//! A damaged or missing file holds an erasure up, because its copy in the backup has the events too. If it is not healed
//! in time, its unreadable events are given up.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::slice;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{CompactionError, merge, salvage};
use crate::erasure::ErasureSet;
use crate::erasure::set::{covers, range_ms};
use crate::sinks::LaneLock;
use crate::stored::log::{LogPosition, LogReader};
use crate::stored::loss::{Loss, Losses};
use crate::stored::parquet_reader::ParquetFile;
use crate::stored::row::Row;
use crate::stored::scan::Selection;
use crate::stored::{FileError, FileKind, StoredEvent, StoredFile, inventory, listing};
use tidegate_api::erasures::Erasure;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_readings::steps::TimeSpan;

const CLEAN_FORMAT: StateFormat = StateFormat::new("erased-files", 1, 256 << 20);
/// Number of passes in a row, while each finds a file replaced that it has listed.
const PASSES_MAX: usize = 10;
/// Running time for which an erasure waits for a file to be healed.
const HEALING_TIME: Duration = Duration::from_secs(86_400);

#[derive(Debug, thiserror::Error)]
pub enum FileEraseError {
    #[error("{} waits for its conversion to Parquet", .0.display())]
    Log(PathBuf),
    #[error("{} waits for its upload; the bucket will have its events", .0.display())]
    Upload(PathBuf),
    #[error(
        "{} waits for the process that stores its lane; if you have removed the lane, add it again or delete its files",
        .0.display()
    )]
    NotLocked(PathBuf),
    #[error("cannot erase from {0}; check the disk")]
    File(#[from] FileError),
    #[error("cannot read {0}; run \"tidegate backup repair\", or else the erasure gives up these events after a day")]
    Damaged(Box<Loss>),
    #[error("the files are being merged")]
    Changed,
}

/// Erases from the files of one sink. The methods block on disk I/O.
pub struct FileEraser {
    dir: PathBuf,
    /// By the lane's directory.
    locks: BTreeMap<PathBuf, LaneLock>,
    stopping: CancellationToken,
    clean_path: PathBuf,
    /// For each Parquet file, the number of erasures from the start of the set of which it has no events. No restore
    /// makes this wrong, because a name stands for its content. `None` until it is loaded.
    clean: Option<BTreeMap<PathBuf, usize>>,
    has_unsaved_files: bool,
    /// Since when each damaged or missing file has held up an erasure.
    damaged_since: BTreeMap<PathBuf, Instant>,
    pub(super) healing_time: Duration,
}

/// The files that have no events of any of these erasures. Without it they are read again, and a damaged one waits.
#[derive(Default, Serialize, Deserialize)]
struct CleanFiles {
    erasures: BTreeSet<String>,
    files: Vec<PathBuf>,
}

/// The result of a look at all files.
#[derive(Default)]
pub struct Pass {
    /// The IDs of the erasures whose events a file may still have.
    pub pending: BTreeSet<String>,
    /// The first reason for that.
    pub error: Option<FileEraseError>,
    /// The IDs of the erasures for which a file was replaced before it could be read or rewritten.
    unknown: BTreeSet<String>,
}

impl FileEraser {
    /// `dir` is the sink's directory, and `clean_path` the file for the list of clean files.
    pub fn new(dir: &Path, lanes: Vec<(&str, LaneLock)>, clean_path: PathBuf, stopping: CancellationToken) -> Self {
        let locks = lanes.into_iter().map(|(lane, lock)| (dir.join(lane), lock)).collect();
        Self {
            dir: dir.to_owned(),
            locks,
            stopping,
            clean_path,
            clean: None,
            has_unsaved_files: false,
            damaged_since: BTreeMap::new(),
            healing_time: HEALING_TIME,
        }
    }

    /// Erases what it can. `count` gets the number of events of an erasure that have left a file.
    pub fn erase(&mut self, set: &ErasureSet, count: &dyn Fn(&Erasure, u64)) -> Result<Pass, FileError> {
        let mut pass = self.run_pass(set, count)?;
        for _ in 1..PASSES_MAX {
            if pass.unknown.is_empty() || self.stopping.is_cancelled() {
                break;
            }
            pass = self.run_pass(set, count)?;
        }
        if !pass.unknown.is_empty() {
            pass.pending.append(&mut pass.unknown);
            pass.error.get_or_insert(FileEraseError::Changed);
        }
        if self.has_unsaved_files {
            self.save_clean_files(set);
        }
        Ok(pass)
    }

    fn run_pass(&mut self, set: &ErasureSet, count: &dyn Fn(&Erasure, u64)) -> Result<Pass, FileError> {
        let mut files = Vec::new();
        let mut missing = BTreeMap::new();
        for dir in listing::lanes(&self.dir)? {
            for expected in inventory::damaged(&dir)?.into_iter().filter(|file| file.is_missing && !file.is_given_up) {
                missing.insert(expected.file.path(), expected.to_loss());
                files.push(expected.file);
            }
            // The logs are listed first, so that a conversion moves no event to where the listing has already been.
            files.append(&mut listing::logs(&dir)?);
            files.append(&mut listing::all_parquet_files(&dir)?);
        }
        let known = self.clean.take().unwrap_or_else(|| self.load_clean_files(set));
        let mut clean = BTreeMap::new();
        let mut pass = Pass::default();
        for file in files {
            let path = file.path();
            let mut checked = known.get(&path).copied().unwrap_or(0);
            let mut suspects: Vec<&Erasure> = set.all()[checked..].iter().collect();
            if let FileKind::Parquet(day) = file.kind {
                suspects.retain(|erasure| day.reaches(&range_ms(erasure)));
            }
            let result = match missing.remove(&path) {
                Some(loss) => {
                    suspects.retain(|erasure| may_cover(erasure, loss.times));
                    ensure_no_loss(suspects.first().map(|_| loss))
                }
                None => self.erase_file(&file, &mut suspects, set, count),
            };
            let result = self.give_up_if_due(&file, result);
            let ids = suspects.iter().map(|erasure| erasure.id.clone());
            match result {
                Ok(()) => checked = set.all().len(),
                Err(FileEraseError::Changed) => pass.unknown.extend(ids),
                Err(FileEraseError::File(error)) if error.is_gone() => pass.unknown.extend(ids),
                Err(error) => {
                    pass.pending.extend(ids);
                    pass.error.get_or_insert(error);
                }
            }
            // A rewritten file must be read again if a restore brings it back.
            if matches!(file.kind, FileKind::Parquet(_)) && suspects.is_empty() {
                clean.insert(path, checked);
            }
        }
        self.clean = Some(clean);
        Ok(pass)
    }

    /// Passes `result` on, unless the file has been damaged for too long. The next pass then reads what is left of it.
    fn give_up_if_due(&mut self, file: &StoredFile, result: Result<(), FileEraseError>) -> Result<(), FileEraseError> {
        if file.is_open() || !matches!(result, Err(FileEraseError::Damaged(_))) {
            self.damaged_since.remove(&file.path());
            return result;
        }
        if self.damaged_since.entry(file.path()).or_insert_with(Instant::now).elapsed() < self.healing_time {
            return result;
        }
        salvage::give_up(file)?;
        self.damaged_since.remove(&file.path());
        Err(FileEraseError::Changed)
    }

    /// Narrows `suspects` to the erasures whose events the file has, and then removes those.
    fn erase_file(
        &mut self,
        file: &StoredFile,
        suspects: &mut Vec<&Erasure>,
        set: &ErasureSet,
        count: &dyn Fn(&Erasure, u64),
    ) -> Result<(), FileEraseError> {
        if suspects.is_empty() {
            return Ok(());
        }
        if self.stopping.is_cancelled() {
            return Err(FileEraseError::Changed);
        }
        let is_log = !matches!(file.kind, FileKind::Parquet(_));
        let found = if is_log { erasures_in_log(file, set)? } else { erasures_in_parquet(file, suspects)? };
        self.has_unsaved_files |= !is_log;
        suspects.retain(|erasure| found.contains(&erasure.id));
        if suspects.is_empty() {
            return Ok(());
        }
        let lock = self.locks.get(&file.dir).filter(|lock| lock.while_recovered(|| ()).is_some());
        match lock {
            None => Err(FileEraseError::NotLocked(file.path())),
            Some(_) if is_log => Err(FileEraseError::Log(file.path())),
            // It may be on its way, and the bucket would get the other events twice.
            Some(_) if file.is_ready() => Err(FileEraseError::Upload(file.path())),
            Some(lock) => self.rewrite(file, lock, suspects, count),
        }
    }

    fn rewrite(
        &self,
        file: &StoredFile,
        lock: &LaneLock,
        erasures: &[&Erasure],
        count: &dyn Fn(&Erasure, u64),
    ) -> Result<(), FileEraseError> {
        let removed = RefCell::new(vec![0; erasures.len()]);
        let keeps = |row: &Row<'_>| {
            let Some((event, time)) = StoredEvent::from_row(row) else { return true };
            let Some(index) = erasures.iter().position(|erasure| covers(erasure, &event, time)) else { return true };
            removed.borrow_mut()[index] += 1;
            false
        };
        let replacement = merge::merge(slice::from_ref(file), &keeps, &self.stopping)?;
        ensure_no_loss(replacement.losses.clone())?;
        lock.while_recovered(|| replacement.install()).ok_or(FileEraseError::Changed)??;
        for (erasure, events) in erasures.iter().zip(removed.into_inner()) {
            count(erasure, events);
        }
        Ok(())
    }

    fn load_clean_files(&self, set: &ErasureSet) -> BTreeMap<PathBuf, usize> {
        let saved: CleanFiles = CLEAN_FORMAT.read(&self.clean_path).ok().flatten().unwrap_or_default();
        let checked = set.all().iter().take_while(|erasure| saved.erasures.contains(&erasure.id)).count();
        saved.files.into_iter().map(|path| (path, checked)).collect()
    }

    fn save_clean_files(&mut self, set: &ErasureSet) {
        let files = self.clean.iter().flatten().filter(|(_, checked)| **checked == set.all().len());
        let clean = CleanFiles {
            erasures: set.all().iter().map(|erasure| erasure.id.clone()).collect(),
            files: files.map(|(path, _)| path.clone()).collect(),
        };
        if let Err(error) = CLEAN_FORMAT.write(&self.clean_path, &clean) {
            tracing::debug!(%error, "cannot save which files have no erased events; the next start reads them again");
        }
        self.has_unsaved_files = false;
    }
}

impl From<CompactionError> for FileEraseError {
    fn from(error: CompactionError) -> Self {
        match error {
            CompactionError::File(error) => Self::File(error),
            CompactionError::Interrupted => Self::Changed,
        }
    }
}

fn ensure_no_loss(losses: impl IntoIterator<Item = Loss>) -> Result<(), FileEraseError> {
    losses.into_iter().next().map_or(Ok(()), |loss| Err(FileEraseError::Damaged(loss.into())))
}

fn may_cover(erasure: &Erasure, times: TimeSpan) -> bool {
    let range_ms = range_ms(erasure);
    times.overlaps(range_ms.start, range_ms.end)
}

/// Returns the IDs of the erasures that cover an event of the log.
fn erasures_in_log(log: &StoredFile, set: &ErasureSet) -> Result<BTreeSet<String>, FileEraseError> {
    let mut found = BTreeSet::new();
    let visit_line = |line: &[u8], _| {
        if let Some((event, time)) = StoredEvent::parse(line) {
            let named = set.of_device(event.gateway(), event.device());
            found.extend(named.filter(|erasure| covers(erasure, &event, time)).map(|erasure| erasure.id.clone()));
        }
        Ok::<(), FileError>(())
    };
    let losses = Losses::default();
    LogReader::open(log, LogPosition::default(), &losses)?.read_all(visit_line)?;
    ensure_no_loss(losses.take())?;
    Ok(found)
}

/// Like [`erasures_in_log`]. It reads only the rows that the statistics and the names leave.
fn erasures_in_parquet(file: &StoredFile, erasures: &[&Erasure]) -> Result<BTreeSet<String>, FileEraseError> {
    let losses = Losses::default();
    let times = ParquetFile::open_or_skip(file, &losses)?.map_or(TimeSpan::EMPTY, |file| file.reading_times());
    let mut found = BTreeSet::new();
    for erasure in erasures.iter().filter(|erasure| may_cover(erasure, times)) {
        let range_ms = range_ms(erasure);
        let [gateway, device] = [&erasure.gateway, &erasure.device].map(Option::as_deref);
        let selection = Selection {
            gateways: gateway.as_ref().map(slice::from_ref),
            devices: device.as_ref().map(slice::from_ref),
            ranges_ms: Some(slice::from_ref(&range_ms)),
        };
        let mut rows = ParquetFile::open(file)?.select(selection, &losses);
        while rows.advance()? {
            let row = rows.row();
            if StoredEvent::from_row(&row).is_some_and(|(event, time)| covers(erasure, &event, time)) {
                found.insert(erasure.id.clone());
                break;
            }
        }
    }
    let is_suspect = |loss: &Loss| erasures.iter().any(|erasure| may_cover(erasure, loss.times));
    ensure_no_loss(losses.take().into_iter().filter(is_suspect))?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn list_of_clean_files_matches_its_sample() {
        Sample::named("erased-files.json").check_state_file::<CleanFiles>(CLEAN_FORMAT, Unknown::FieldsIgnored);
    }
}
