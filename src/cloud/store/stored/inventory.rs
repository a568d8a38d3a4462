//! Compares a lane's files with its manifest, and puts good copies back.
//!
//! Every function blocks on disk I/O, and may run in any process. `dir` is a lane's directory.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::log::LogReader;
use super::loss::{self, Loss};
use super::manifest::{self, Entry, ManifestGuard, Part};
use super::parquet_reader::ParquetFile;
use super::row_range::RowRange;
use super::{FileError, FileKind, StoredFile, listing};
pub use crate::compaction::salvage::accept_loss;
use crate::compaction::staging::{self, TemporaryGuard};
pub use crate::sinks::state_check::{awaited_events, check_state};
use tidegate_common::sys::files;
use tidegate_readings::steps::TimeSpan;

const MISSING: &str = "the file is missing";
const BUFFER_BYTES: usize = 256 << 10;

/// A closed log or a Parquet file that a lane should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedFile {
    /// With the size that it should have.
    pub file: StoredFile,
    /// The CRC-32 of the whole file. `None` until it is adopted.
    pub crc: Option<u32>,
    pub events: Option<u64>,
    pub times: TimeSpan,
    /// The fault, as far as it is known without reading the file.
    pub damage: Option<String>,
    pub is_missing: bool,
    /// Whether an erasure has dropped its unreadable events. No copy may return then.
    pub is_given_up: bool,
}

/// The files of a lane at one moment, without its open log and its state.
#[derive(Debug, Default)]
pub struct Inventory {
    pub files: Vec<ExpectedFile>,
    /// The name and the intact content of each file of the manifest.
    pub manifests: Vec<(String, Vec<u8>)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Intact,
    Damaged(String),
    /// The file was converted, merged, uploaded or deleted by a limit meanwhile.
    Gone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutBack {
    Done,
    WrongCopy,
    NotExpected,
}

impl ExpectedFile {
    fn new(listed: StoredFile, entry: &Entry) -> Self {
        let present = listed.locate();
        let fault = match &present {
            None if entry.is_given_up => None,
            None => Some(MISSING.to_owned()),
            Some(file) if file.bytes == entry.bytes => None,
            Some(file) => Some(format!("the file has {} instead of {} bytes", file.bytes, entry.bytes)),
        };
        let is_missing = present.is_none();
        let damage = fault.or_else(|| entry.damage.clone());
        let mut file = StoredFile { bytes: entry.bytes, ..present.unwrap_or(listed) };
        if damage.is_some() {
            file.written_ms = entry.written_ms;
        }
        let Entry { crc, events, is_given_up, .. } = *entry;
        Self { file, crc, events, times: entry.times(), damage, is_missing, is_given_up }
    }

    /// Returns its path within the lane. That stays the same while the file waits for its upload.
    pub fn name(&self) -> String {
        self.file.name_in_lane()
    }

    /// Describes its events.
    pub fn content(&self) -> String {
        loss::describe_events(&self.file, self.events, self.times)
    }

    /// Returns the loss of all its events.
    pub fn to_loss(&self) -> Loss {
        let reason = self.damage.clone().unwrap_or_default();
        Loss { file: self.file.clone(), reason, events: self.events, times: self.times, rows: RowRange::default() }
    }
}

/// Returns the files that the manifest lists, and those that wait for their adoption.
pub fn list(dir: &Path) -> Result<Inventory, FileError> {
    let mut inventory = Inventory::default();
    let _guard = match ManifestGuard::lock(dir) {
        Err(error) if error.is_gone() => return Ok(inventory),
        guard => guard?,
    };
    let mut all = Part::default();
    for name in manifest::part_names(dir)? {
        let mut part = manifest::read_part(dir, &name)?;
        inventory.manifests.extend(part.encode(&name));
        all.files.append(&mut part.files);
    }
    for file in listing::closed_logs(dir)?.iter().chain(&listing::all_parquet_files(dir)?) {
        all.files.entry(file.name_in_lane()).or_insert_with(|| Entry::of(file));
    }
    inventory.files = files_of(dir, &all).collect();
    Ok(inventory)
}

/// Returns the files that are missing, have another size, or were found damaged. It reads only the manifest.
pub fn damaged(dir: &Path) -> Result<Vec<ExpectedFile>, FileError> {
    damaged_in(dir, manifest::part_names(dir)?)
}

/// Like [`damaged`], for some parts of the manifest.
pub(crate) fn damaged_in(dir: &Path, parts: impl IntoIterator<Item = String>) -> Result<Vec<ExpectedFile>, FileError> {
    let mut found = Vec::new();
    for name in parts {
        if files_of(dir, &manifest::read_part(dir, &name)?).any(|file| file.damage.is_some()) {
            // Without the lock, a file that was just merged looks missing.
            let _guard = ManifestGuard::lock(dir)?;
            found.extend(files_of(dir, &manifest::read_part(dir, &name)?).filter(|file| file.damage.is_some()));
        }
    }
    Ok(found)
}

/// Reads the whole file, and records the verdict. An intact file that is not listed yet is adopted.
///
/// `on_bytes` gets the content piece by piece, before the verdict is known. Its error ends the call.
pub fn verify(file: &ExpectedFile, on_bytes: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> Result<Verdict, FileError> {
    verify_file(&file.file, on_bytes)
}

pub(crate) fn verify_file(
    file: &StoredFile,
    on_bytes: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> Result<Verdict, FileError> {
    let guard = ManifestGuard::lock(&file.dir)?;
    let listed = manifest::entry(file)?;
    let Some(present) = file.locate() else {
        let damage = listed.and_then(|entry| ExpectedFile::new(file.clone(), &entry).damage);
        return Ok(damage.map_or(Verdict::Gone, Verdict::Damaged));
    };
    let path = present.path();
    let opened = File::open(&path);
    drop(guard);

    let mut has_caller_failed = false;
    let mut on_bytes = |bytes: &[u8]| on_bytes(bytes).inspect_err(|_| has_caller_failed = true);
    let checked = opened.and_then(|content| check(&content, &present, listed.as_ref(), &mut on_bytes));
    let entry = match checked.map_err(FileError::at(&path)) {
        Err(error) if error.is_damage() && !has_caller_failed => {
            let mut entry = listed.clone().unwrap_or_else(|| Entry::of(&present));
            entry.damage.get_or_insert_with(|| error.source.to_string());
            entry
        }
        entry => entry?,
    };
    let verdict = entry.damage.clone().map_or(Verdict::Intact, Verdict::Damaged);
    if listed.as_ref() != Some(&entry) {
        let guard = ManifestGuard::lock(&file.dir)?;
        if file.locate().is_some() && manifest::entry(file)? == listed {
            guard.set(file, Some(entry))?;
        }
    }
    Ok(verdict)
}

/// Replaces the file by the copy that `write` gives, if the manifest still lists exactly that content.
///
/// An erasure takes each file with its events off the list, so those never return this way.
pub fn put_back(
    expected: &ExpectedFile,
    write: &mut dyn FnMut(&mut File) -> io::Result<()>,
) -> Result<PutBack, FileError> {
    let file = &expected.file;
    let wanted = || manifest::entry(file).map(|entry| entry.filter(|entry| !entry.is_given_up));
    let Some(listed) = wanted()? else { return Ok(PutBack::NotExpected) };
    let (temporary, mut copy) = TemporaryGuard::create(&file.dir)?;
    write(&mut copy).map_err(FileError::at(&file.path()))?;
    staging::sync_with_time(&copy, listed.written_ms).map_err(FileError::at(&temporary.path))?;
    let entry = match check(&copy, file, Some(&listed), &mut |_| Ok(())).map_err(FileError::at(&temporary.path)) {
        Err(error) if error.is_damage() => return Ok(PutBack::WrongCopy),
        entry => entry?,
    };

    let guard = ManifestGuard::lock(&file.dir)?;
    if wanted()?.is_none() {
        return Ok(PutBack::NotExpected);
    }
    temporary.rename(&file.locate().as_ref().unwrap_or(file).path())?;
    staging::sync_folders([file.path()])?;
    guard.set(file, Some(entry))?;
    Ok(PutBack::Done)
}

/// Deletes a file that is no longer needed, so that nobody misses it.
pub(crate) fn remove(file: &StoredFile) -> Result<(), FileError> {
    let guard = ManifestGuard::lock(&file.dir)?;
    let path = file.locate().as_ref().unwrap_or(file).path();
    let delete = || files::remove_if_exists(&path).map_err(FileError::at(&path));
    match guard.set(file, None) {
        Ok(()) => delete(),
        // A file system that never writes in place needs the room first.
        Err(error) if files::is_full(&error.source) => delete().and_then(|()| guard.set(file, None)),
        Err(error) => Err(error),
    }
}

/// Gives the open log `name` its final name, and lists it with the `crc` of its commits.
pub(crate) fn close_log(dir: &Path, partial: &Path, name: &str, crc: u32) -> Result<(), FileError> {
    let guard = ManifestGuard::lock(dir)?;
    fs::rename(partial, dir.join(name)).and_then(|()| files::sync_dir(dir)).map_err(FileError::at(partial))?;
    let Some(log) = StoredFile::find(dir, name.to_owned(), FileKind::ClosedLog) else { return Ok(()) };
    if let Err(error) = guard.set(&log, Some(Entry { crc: Some(crc), ..Entry::of(&log) })) {
        tracing::warn!(%error, "cannot list a closed log in the manifest; compaction tries again");
    }
    Ok(())
}

/// Returns the entry for `content`, or an error if it is damaged. Without a `listed` checksum, those within it decide.
pub(crate) fn check(
    content: &File,
    file: &StoredFile,
    listed: Option<&Entry>,
    on_bytes: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<Entry> {
    let listed = listed.filter(|entry| entry.crc.is_some());
    let mut entry = listed.cloned().unwrap_or_else(|| Entry::of(file));
    match (listed, file.kind) {
        (Some(_), _) => {}
        (None, FileKind::OpenLog | FileKind::ClosedLog) => LogReader::verify(content.try_clone()?, file)?,
        (None, FileKind::Parquet(_)) => {
            let parquet = ParquetFile::new(content.try_clone()?, file)?;
            parquet.verify()?;
            let TimeSpan { min_ms, max_ms } = parquet.reading_times();
            entry.times_ms = Some((min_ms, max_ms));
            entry.events = Some(parquet.rows());
        }
    }
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut bytes = 0;
    while let read @ 1.. = content.read_at(&mut buffer, bytes)? {
        hasher.update(&buffer[..read]);
        on_bytes(&buffer[..read])?;
        bytes += read as u64;
    }
    let crc = Some(hasher.finalize());
    if listed.is_some_and(|listed| listed.bytes != bytes || listed.crc != crc) {
        return Err(io::Error::other("the file has a wrong checksum"));
    }
    Ok(Entry { bytes, crc, damage: None, ..entry })
}

fn files_of(dir: &Path, part: &Part) -> impl Iterator<Item = ExpectedFile> {
    part.files.iter().filter_map(|(name, entry)| Some(ExpectedFile::new(StoredFile::in_lane(dir, name)?, entry)))
}
