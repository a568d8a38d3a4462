//! Writes new Parquet files under temporary names, and puts them in the place of their inputs.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::CompactionError;
use crate::stored::day::Day;
use crate::stored::listing::{self, READY};
use crate::stored::parquet_writer::ParquetWriter;
use crate::stored::row::Row;
use crate::stored::{FileError, StoredFile};
use tidegate_common::sys::{files, random};

/// A temporary name starts with a dot and ends with this, so that no other tool reads the file.
const TEMPORARY: &str = ".tmp";

/// A file that is being written.
pub struct Output {
    writer: ParquetWriter,
    path: TemporaryGuard,
    rows: u64,
}

/// Complete files, and the files that have the same events.
pub struct Replacement {
    pub outputs: Vec<StagedFile>,
    pub inputs: Vec<StoredFile>,
}

pub struct StagedFile {
    path: TemporaryGuard,
    day: Day,
    destination: PathBuf,
}

/// Removes a temporary file, unless it has been renamed.
struct TemporaryGuard(PathBuf);

impl Output {
    /// `dir` is the lane's directory, and `level` that of zstd.
    pub fn create(dir: &Path, level: i32) -> Result<Self, FileError> {
        let path = TemporaryGuard(dir.join(format!(".{}{TEMPORARY}", random::hex16())));
        let writer = File::create_new(&path.0).and_then(|file| ParquetWriter::new(file, level));
        Ok(Self { writer: writer.map_err(FileError::at(&path.0))?, path, rows: 0 })
    }

    pub fn push(&mut self, row: &Row<'_>) -> Result<(), FileError> {
        self.rows += 1;
        self.writer.push(row).map_err(FileError::at(&self.path.0))
    }

    /// Completes and syncs the file, unless it has no rows. Its events are from `sources`, which are in order.
    pub fn finish(self, day: Day, sources: &[StoredFile]) -> Result<Option<StagedFile>, FileError> {
        let Self { writer, path, rows } = self;
        let Some(first) = sources.first().filter(|_| rows > 0) else { return Ok(None) };
        let logs: RangeInclusive<u64> = first.first_log()..=sources.iter().map(StoredFile::last_log).max().unwrap_or(0);
        let name = listing::parquet_name(first.begun_ms().unwrap_or(first.written_ms), &logs);
        // Retention goes by the time of the file, which must therefore stay that of its last event.
        let written_ms = sources.iter().map(|source| source.written_ms).max().unwrap_or(0);
        let complete = || {
            let file = writer.finish()?;
            file.set_modified(UNIX_EPOCH + Duration::from_millis(written_ms.try_into().unwrap_or(0)))?;
            file.sync_all()
        };
        complete().map_err(FileError::at(&path.0))?;
        Ok(Some(StagedFile { path, day, destination: first.dir.join(day.folder()).join(name) }))
    }
}

impl Replacement {
    /// Returns the folders that have got a file.
    pub fn install(self) -> Result<Vec<Day>, CompactionError> {
        // The events of a file that retention or the operator has removed must not come back.
        if !self.inputs.iter().all(|input| input.path().exists()) {
            return Err(CompactionError::Interrupted);
        }
        for StagedFile { path, destination, .. } in &self.outputs {
            let folder = destination.parent().unwrap_or(destination);
            files::create_dir_durable(folder).map_err(FileError::at(folder))?;
            fs::rename(&path.0, destination).map_err(FileError::at(destination))?;
        }
        sync_folders(self.outputs.iter().map(|output| output.destination.clone()))?;
        for path in self.inputs.iter().map(StoredFile::path) {
            files::remove_if_exists(&path).map_err(FileError::at(&path))?;
        }
        // An input that came back after the upload of an output would be uploaded again.
        sync_folders(self.inputs.iter().map(StoredFile::path))?;
        Ok(self.outputs.iter().map(|output| output.day).collect())
    }
}

impl Drop for TemporaryGuard {
    fn drop(&mut self) {
        // The next sweep tries again.
        let _ = fs::remove_file(&self.0);
    }
}

/// Gives a file the name under which it is uploaded, and no longer merged.
pub fn mark_ready(file: &StoredFile) -> Result<(), FileError> {
    let path = file.path();
    fs::rename(&path, path.with_file_name(format!("{}{READY}", file.name))).map_err(FileError::at(&path))?;
    sync_folders([path])
}

/// Removes the temporary files in the lane's directory `dir`.
pub fn remove_leftovers(dir: &Path) -> Result<(), FileError> {
    for name in listing::names(dir)?.iter().filter(|name| name.starts_with('.') && name.ends_with(TEMPORARY)) {
        let path = dir.join(name);
        files::remove_if_exists(&path).map_err(FileError::at(&path))?;
    }
    Ok(())
}

fn sync_folders(paths: impl IntoIterator<Item = PathBuf>) -> Result<(), FileError> {
    let folders: BTreeSet<PathBuf> = paths.into_iter().filter_map(|path| path.parent().map(Path::to_owned)).collect();
    folders.iter().try_for_each(|folder| files::sync_dir(folder).map_err(FileError::at::<io::Error>(folder)))
}
