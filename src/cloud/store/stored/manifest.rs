//! Records which closed logs and Parquet files a lane should have. Every function blocks on disk I/O.
//!
//! The manifest has one part for each month, so a new file costs the same after five years. Each part is kept twice.
//!
//! Architecture invariants:
//! - A file is listed after it is in place, and taken off the list before it is deleted. So a crash can leave a file
//!   that is not listed, which is read and adopted, but never makes one look missing.
//! - The manifest never causes a deletion.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::day::Day;
use super::{FileError, FileKind, StoredFile, listing};
use tidegate_api::damage;
use tidegate_common::sys::state_file::{FormatError, ReadError, StateFormat};
use tidegate_common::sys::{files, quarantine};
use tidegate_readings::steps::TimeSpan;

const FORMAT: StateFormat = StateFormat::new("file-manifest", 1, 256 << 20);
const PREFIX: &str = "manifest-";
const COPY: &str = ".copy";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub bytes: u64,
    pub written_ms: i64,
    /// The CRC-32 of the whole file. `None` if the file was damaged before it was listed.
    pub crc: Option<u32>,
    /// These two are not known for a log.
    pub events: Option<u64>,
    pub times_ms: Option<(i64, i64)>,
    /// The fault that a reader has met.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<String>,
    /// Whether the entry only recalls the events that an erasure could not keep.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_given_up: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// By [`StoredFile::name_in_lane`].
    pub files: BTreeMap<String, Entry>,
}

/// The right to add, rename and delete the listed files of a lane. It excludes other threads and processes.
pub struct ManifestGuard {
    dir: PathBuf,
    _lock: File,
}

/// What one of the two files of a part holds.
#[derive(PartialEq, Eq)]
enum PartFile {
    Intact(Part),
    Missing,
    Damaged,
}

impl Entry {
    /// Returns an entry that says nothing about the content of `file`.
    pub fn of(file: &StoredFile) -> Self {
        Self { bytes: file.bytes, written_ms: file.written_ms, ..Self::default() }
    }

    pub fn times(&self) -> TimeSpan {
        self.times_ms.map_or(TimeSpan::ALL_TIME, |(min_ms, max_ms)| TimeSpan { min_ms, max_ms })
    }
}

impl Part {
    /// Returns the names and the contents of its two files.
    pub fn encode(&self, name: &str) -> [(String, Vec<u8>); 2] {
        file_names(name).map(|name| (name, FORMAT.encode_json(self)))
    }

    pub fn is_marked(&self, file: &StoredFile) -> bool {
        self.files.get(&file.name_in_lane()).is_some_and(|entry| entry.damage.is_some())
    }
}

impl ManifestGuard {
    pub fn lock(dir: &Path) -> Result<Self, FileError> {
        Ok(Self { dir: dir.to_owned(), _lock: files::lock_dir(dir).map_err(FileError::at(dir))? })
    }

    /// Lists `file`, or takes it off the list if `entry` is `None`.
    pub fn set(&self, file: &StoredFile, entry: Option<Entry>) -> Result<(), FileError> {
        self.set_all(&[(file, entry)])
    }

    /// Makes the changes durable. Neighbors in one part take one write.
    pub fn set_all(&self, changes: &[(&StoredFile, Option<Entry>)]) -> Result<(), FileError> {
        for of_one_part in changes.chunk_by(|(a, _), (b, _)| part_name(a.kind) == part_name(b.kind)) {
            self.change_part(&part_name(of_one_part[0].0.kind), |part| {
                for (file, entry) in of_one_part {
                    match entry {
                        Some(entry) => part.files.insert(file.name_in_lane(), entry.clone()),
                        None => part.files.remove(&file.name_in_lane()),
                    };
                }
            })?;
        }
        files::sync_dir(&self.dir).map_err(FileError::at(&self.dir))
    }

    /// Makes the two files of each part equal again.
    pub fn heal(&self) -> Result<(), FileError> {
        part_names(&self.dir)?.iter().try_for_each(|name| self.change_part(name, |_| {}))
    }

    /// Does not sync the directory. Until that is done, the old and the new content must both be right.
    fn change_part(&self, name: &str, change: impl FnOnce(&mut Part)) -> Result<(), FileError> {
        let paths = file_names(name).map(|name| self.dir.join(name));
        let found = [read_file(&paths[0])?, read_file(&paths[1])?];
        let intact = match &found {
            [PartFile::Intact(part), _] | [_, PartFile::Intact(part)] => Some(part),
            _ => None,
        };
        let mut part = intact.cloned().unwrap_or_default();
        change(&mut part);
        for (path, found) in paths.iter().zip(&found) {
            if *found == PartFile::Damaged && intact.is_none() {
                quarantine::keep(path, FormatError::Damaged);
                let text = "both copies of this list of stored files are damaged, so a missing file can go unnoticed";
                damage::report(path, text, "check the disk, then run \"tidegate backup repair --accept-loss\"");
            }
            match found {
                PartFile::Intact(saved) if *saved == part => {}
                PartFile::Missing if part.files.is_empty() => {}
                _ => write_file(path, &part).map_err(FileError::at(path))?,
            }
            if *found == PartFile::Damaged && intact.is_some() {
                damage::healed(path, "the file was damaged, and was replaced by its second copy");
            }
        }
        Ok(())
    }
}

/// Returns the name of the part that lists the files of `kind`, such as `manifest-2026-12`.
pub fn part_name(kind: FileKind) -> String {
    match kind {
        FileKind::OpenLog | FileKind::ClosedLog => format!("{PREFIX}logs"),
        FileKind::Parquet(day) => format!("{PREFIX}{}", day.month().as_deref().unwrap_or("undated")),
    }
}

/// Returns the first day of the month that a part lists, if it lists one.
pub fn first_day(part_name: &str) -> Option<Day> {
    Day::from_date(&format!("{}-01", part_name.strip_prefix(PREFIX)?))
}

pub fn part_names(dir: &Path) -> Result<BTreeSet<String>, FileError> {
    let names = listing::names(dir)?;
    let names = names.iter().map(|name| name.strip_suffix(COPY).unwrap_or(name));
    Ok(names.filter(|name| name.starts_with(PREFIX) && !name.contains('.')).map(str::to_owned).collect())
}

/// Reads a part without a lock. One that has no intact file is empty.
pub fn read_part(dir: &Path, name: &str) -> Result<Part, FileError> {
    for name in file_names(name) {
        if let PartFile::Intact(part) = read_file(&dir.join(name))? {
            return Ok(part);
        }
    }
    Ok(Part::default())
}

pub fn entry(file: &StoredFile) -> Result<Option<Entry>, FileError> {
    Ok(read_part(&file.dir, &part_name(file.kind))?.files.remove(&file.name_in_lane()))
}

/// Records that `file` is damaged, unless it has been replaced meanwhile. The first reason stays.
pub fn mark(file: &StoredFile, reason: &str) -> Result<(), FileError> {
    let guard = ManifestGuard::lock(&file.dir)?;
    let Some(present) = file.locate() else { return Ok(()) };
    let mut entry = entry(file)?.unwrap_or_else(|| Entry::of(&present));
    entry.damage.get_or_insert_with(|| reason.to_owned());
    guard.set(file, Some(entry))
}

fn file_names(part_name: &str) -> [String; 2] {
    [part_name.to_owned(), format!("{part_name}{COPY}")]
}

fn read_file(path: &Path) -> Result<PartFile, FileError> {
    match FORMAT.read(path) {
        Ok(part) => Ok(part.map_or(PartFile::Missing, PartFile::Intact)),
        Err(ReadError::Format(FormatError::Damaged)) => Ok(PartFile::Damaged),
        Err(ReadError::Io(error)) if files::is_bad_sector(&error) => Ok(PartFile::Damaged),
        Err(ReadError::Io(error)) => Err(FileError::at(path)(error)),
        Err(ReadError::Format(error)) => Err(FileError::at(path)(io::Error::new(io::ErrorKind::Unsupported, error))),
    }
}

fn write_file(path: &Path, part: &Part) -> io::Result<()> {
    if part.files.is_empty() {
        return files::remove_if_exists(path);
    }
    let mut bytes = FORMAT.encode_json(part);
    let old_length = fs::metadata(path).map_or(0, |old| old.len() as usize);
    match files::stage(path, &bytes).and_then(|()| fs::rename(files::staged(path), path)) {
        // Old files must be deleted on a full disk too. The other copy covers a torn write.
        Err(error) if files::is_full(&error) && bytes.len() <= old_length => {
            bytes.resize(old_length, b'\n');
            files::overwrite(path, &bytes)
        }
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn manifest_matches_its_sample() {
        Sample::named("file-manifest.json").check_state_file::<Part>(FORMAT, Unknown::FieldsIgnored);
    }
}
