//! Writes new Parquet files under temporary names, and puts them in the place of their inputs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;

use super::CompactionError;
use crate::stored::day::Day;
use crate::stored::listing::{self, READY};
use crate::stored::loss::Loss;
use crate::stored::manifest::{self, Entry, ManifestGuard};
use crate::stored::parquet_writer::{ContentSize, ParquetWriter};
use crate::stored::row::Row;
use crate::stored::{FileError, FileKind, StoredFile, inventory};
use tidegate_common::sys::{files, random};

/// A temporary name starts with a dot and ends with this, so that no other tool reads the file.
const TEMPORARY: &str = ".tmp";

/// The temporary files that threads of this process still need.
static IN_USE: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// A file that is being written.
pub struct Output {
    writer: ParquetWriter,
    temporary: TemporaryGuard,
    rows: u64,
}

/// Complete files, and the files that have the same events, except for `losses`.
#[derive(Default)]
pub struct Replacement {
    pub outputs: Vec<StagedFile>,
    pub inputs: Vec<StoredFile>,
    pub losses: Vec<Loss>,
}

pub struct StagedFile {
    temporary: TemporaryGuard,
    day: Day,
    destination: StoredFile,
    entry: Entry,
}

/// Removes a temporary file, unless it has been renamed.
pub struct TemporaryGuard {
    pub path: PathBuf,
}

impl Output {
    /// `dir` is the lane's directory, and `level` that of zstd.
    pub fn create(dir: &Path, level: i32, size_max: ContentSize) -> Result<Self, FileError> {
        let (temporary, file) = TemporaryGuard::create(dir)?;
        let writer = ParquetWriter::new(file, level, size_max).map_err(FileError::at(&temporary.path))?;
        Ok(Self { writer, temporary, rows: 0 })
    }

    pub fn push(&mut self, row: &Row<'_>) -> Result<(), FileError> {
        self.rows += 1;
        self.writer.push(row).map_err(FileError::at(&self.temporary.path))
    }

    /// Completes and syncs the file, unless it has no rows. Its events are from `sources`, which are in order.
    pub fn finish(self, day: Day, sources: &[StoredFile]) -> Result<Option<StagedFile>, FileError> {
        let Self { writer, temporary, rows } = self;
        let Some(first) = sources.first().filter(|_| rows > 0) else { return Ok(None) };
        let logs: RangeInclusive<u64> = first.first_log()..=sources.iter().map(StoredFile::last_log).max().unwrap_or(0);
        let name = listing::parquet_name(first.begun_ms().unwrap_or(first.written_ms), &logs);
        let written_ms = sources.iter().map(|source| source.written_ms).max().unwrap_or(0);
        let kind = FileKind::Parquet(day);
        let destination = StoredFile { dir: first.dir.clone(), name, kind, logs, bytes: 0, written_ms };
        let complete = || {
            let file = writer.finish()?;
            sync_with_time(&file, written_ms)?;
            inventory::check(&file, &destination, None, &mut |_| Ok(()))
        };
        let entry = complete().map_err(FileError::at(&temporary.path))?;
        Ok(Some(StagedFile { temporary, day, destination, entry }))
    }
}

impl Replacement {
    /// Returns the folders that have got a file. Damaged inputs stay, so that no loss is hidden in an intact file.
    pub fn install(self) -> Result<Vec<Day>, CompactionError> {
        let Some(first) = self.inputs.first() else { return Ok(Vec::new()) };
        let guard = ManifestGuard::lock(&first.dir)?;
        // The events of a file that retention or the operator has removed must not come back.
        if !self.losses.is_empty() || !self.inputs.iter().all(|input| input.path().exists()) {
            return Err(CompactionError::Interrupted);
        }
        self.swap(&guard, None)?;
        Ok(self.outputs.iter().map(|output| output.day).collect())
    }

    /// Puts the outputs in place, and deletes the inputs. `record` stays in the manifest for those.
    pub fn swap(&self, guard: &ManifestGuard, record: Option<Entry>) -> Result<(), FileError> {
        // With a manifest that cannot be read, each attempt would leave more copies.
        self.outputs.iter().try_for_each(|output| manifest::entry(&output.destination).map(drop))?;
        for output in &self.outputs {
            output.temporary.rename(&output.destination.path())?;
        }
        sync_folders(self.outputs.iter().map(|output| output.destination.path()))?;
        let added = self.outputs.iter().map(|output| (&output.destination, Some(output.entry.clone())));
        let removed = self.inputs.iter().filter(|input| !input.is_open()).map(|input| (input, record.clone()));
        guard.set_all(&Vec::from_iter(added.chain(removed)))?;
        let inputs: Vec<PathBuf> = self.inputs.iter().map(StoredFile::path).filter(|path| path.exists()).collect();
        for path in &inputs {
            files::remove_if_exists(path).map_err(FileError::at(path))?;
        }
        // An input that came back after the upload of an output would be uploaded again.
        sync_folders(inputs)
    }
}

impl TemporaryGuard {
    /// Creates a file in the lane's directory `dir`, and opens it for reading and writing.
    pub fn create(dir: &Path) -> Result<(Self, File), FileError> {
        let guard = Self { path: dir.join(format!(".{}{TEMPORARY}", random::hex16())) };
        IN_USE.lock().insert(guard.path.clone());
        let file = File::create_new(&guard.path).map_err(FileError::at(&guard.path))?;
        Ok((guard, file))
    }

    /// The caller must sync the folder of `destination`.
    pub fn rename(&self, destination: &Path) -> Result<(), FileError> {
        let folder = destination.parent().unwrap_or(destination);
        files::create_dir_durable(folder).map_err(FileError::at(folder))?;
        fs::rename(&self.path, destination).map_err(FileError::at(destination))
    }
}

impl Drop for TemporaryGuard {
    fn drop(&mut self) {
        // The next sweep tries again.
        let _ = fs::remove_file(&self.path);
        IN_USE.lock().remove(&self.path);
    }
}

/// Gives a file the name under which it is uploaded, and no longer merged.
pub fn mark_ready(file: &StoredFile) -> Result<(), FileError> {
    let _guard = ManifestGuard::lock(&file.dir)?;
    let path = file.path();
    fs::rename(&path, path.with_file_name(format!("{}{READY}", file.name))).map_err(FileError::at(&path))?;
    sync_folders([path])
}

/// Removes the abandoned temporary files and the empty folders in the lane's directory `dir`.
pub fn remove_leftovers(dir: &Path) -> Result<(), FileError> {
    let _guard = ManifestGuard::lock(dir)?;
    for name in listing::names(dir)? {
        let path = dir.join(&name);
        if Day::from_folder(&name).is_some() {
            // This removes only an empty folder.
            let _ = fs::remove_dir(&path);
        } else if name.starts_with('.') && name.ends_with(TEMPORARY) && !IN_USE.lock().contains(&path) {
            files::remove_if_exists(&path).map_err(FileError::at(&path))?;
        }
    }
    Ok(())
}

/// Retention goes by the time of a file, which must therefore stay that of its last event.
pub fn sync_with_time(file: &File, written_ms: i64) -> io::Result<()> {
    file.set_modified(UNIX_EPOCH + Duration::from_millis(written_ms.try_into().unwrap_or(0)))?;
    file.sync_all()
}

pub fn sync_folders(paths: impl IntoIterator<Item = PathBuf>) -> Result<(), FileError> {
    let folders: BTreeSet<PathBuf> = paths.into_iter().filter_map(|path| path.parent().map(Path::to_owned)).collect();
    folders.iter().try_for_each(|folder| files::sync_dir(folder).map_err(FileError::at::<io::Error>(folder)))
}
