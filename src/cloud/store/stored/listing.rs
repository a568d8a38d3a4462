//! Names and lists the files of a sink. Every function blocks on disk I/O.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::FileError;
use super::day::Day;
use crate::sinks::files::{EXTENSION, PARTIAL};
use crate::sinks::state::{self, FileSinkState};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::random;
use tidegate_readings::steps::TimeSpan;

pub const PARQUET: &str = ".parquet";
/// Suffix of a Parquet file that waits for its upload, and is no longer merged.
pub const READY: &str = ".ready";

/// The length of the time with which a name starts.
const TIME_LENGTH: usize = "2026-12-23T05-00-00Z".len();
/// Number of attempts to see a folder while its files are replaced.
pub const ATTEMPTS_MAX: usize = 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredFile {
    /// The lane's directory.
    pub dir: PathBuf,
    /// A log has the name that it gets once it is closed.
    pub name: String,
    pub kind: FileKind,
    /// The numbers of the logs that its events came from. They rise within a lane.
    pub logs: RangeInclusive<u64>,
    /// For the open log, only the committed ones.
    pub bytes: u64,
    /// When its last event was stored, in Unix milliseconds.
    pub written_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    OpenLog,
    ClosedLog,
    Parquet(Day),
}

impl StoredFile {
    /// Returns the file in the lane's directory `dir`, or `None` if it is not there or its name is not one of ours.
    pub fn find(dir: &Path, name: String, kind: FileKind) -> Option<Self> {
        let file = Self::named(dir, name, kind)?;
        let metadata = fs::metadata(file.path()).ok()?;
        Some(Self { bytes: metadata.len(), written_ms: modified_ms(&metadata), ..file })
    }

    /// Like [`Self::find`], but the file need not exist, and has no size or time.
    pub fn named(dir: &Path, name: String, kind: FileKind) -> Option<Self> {
        let logs = match kind {
            FileKind::Parquet(_) => logs_of_parquet(&name)?,
            FileKind::OpenLog | FileKind::ClosedLog => log_number(&name).map(|number| number..=number)?,
        };
        Some(Self { dir: dir.to_owned(), name, kind, logs, bytes: 0, written_ms: 0 })
    }

    /// Like [`Self::named`], for the result of [`Self::name_in_lane`].
    pub fn in_lane(dir: &Path, name_in_lane: &str) -> Option<Self> {
        match name_in_lane.rsplit_once('/') {
            Some((folder, name)) => Self::named(dir, name.to_owned(), FileKind::Parquet(Day::from_folder(folder)?)),
            None => Self::named(dir, name_in_lane.to_owned(), FileKind::ClosedLog),
        }
    }

    /// Returns its path within the lane, without the suffixes that it has only for a while.
    pub fn name_in_lane(&self) -> String {
        match self.kind {
            FileKind::OpenLog | FileKind::ClosedLog => self.name.clone(),
            FileKind::Parquet(day) => format!("{}/{}", day.folder(), self.name.trim_end_matches(READY)),
        }
    }

    /// Returns the file as it is now, also if it has been queued for its upload since.
    pub fn locate(&self) -> Option<Self> {
        let find = |name: String| Self::find(&self.dir, name, self.kind);
        find(self.name.clone()).or_else(|| find(format!("{}{READY}", self.name)))
    }

    pub fn path(&self) -> PathBuf {
        match self.kind {
            FileKind::OpenLog => self.dir.join(format!("{}{PARTIAL}", self.name)),
            FileKind::ClosedLog => self.dir.join(&self.name),
            FileKind::Parquet(day) => self.dir.join(day.folder()).join(&self.name),
        }
    }

    pub fn day(&self) -> Option<Day> {
        match self.kind {
            FileKind::OpenLog | FileKind::ClosedLog => None,
            FileKind::Parquet(day) => Some(day),
        }
    }

    pub fn is_open(&self) -> bool {
        self.kind == FileKind::OpenLog
    }

    pub fn is_ready(&self) -> bool {
        self.name.ends_with(READY)
    }

    pub fn first_log(&self) -> u64 {
        *self.logs.start()
    }

    pub fn last_log(&self) -> u64 {
        *self.logs.end()
    }

    /// Returns when its first log was begun, which is the time in its name.
    pub fn begun_ms(&self) -> Option<i64> {
        let (date, time) = self.name.get(..TIME_LENGTH)?.split_once('T')?;
        Timestamp::parse(&format!("{date}T{}", time.replace('-', ":"))).ok().map(Timestamp::unix_ms)
    }

    /// Returns the time during which its events were stored.
    pub fn stored_during(&self) -> TimeSpan {
        let begun_ms = self.begun_ms().unwrap_or(self.written_ms);
        TimeSpan { min_ms: begun_ms.min(self.written_ms), max_ms: self.written_ms }
    }
}

pub fn modified_ms(metadata: &fs::Metadata) -> i64 {
    metadata.mtime().saturating_mul(1000).saturating_add(metadata.mtime_nsec() / 1_000_000)
}

/// Returns the time as it appears in names.
pub fn time_in_name(unix_ms: i64) -> String {
    Timestamp::from_unix_ms(unix_ms - unix_ms.rem_euclid(1000)).to_string().replace(':', "-")
}

/// Returns a new name for a Parquet file. No name is used twice, so a name stands for its content.
pub fn parquet_name(begun_ms: i64, logs: &RangeInclusive<u64>) -> String {
    format!("{}-{:06}-{:06}-{}{PARQUET}", time_in_name(begun_ms), logs.start(), logs.end(), random::hex16())
}

fn logs_of_parquet(name: &str) -> Option<RangeInclusive<u64>> {
    let stem = name.strip_suffix(READY).unwrap_or(name).strip_suffix(PARQUET)?;
    let mut numbers = stem.get(TIME_LENGTH..)?.split('-').skip(1).map(parse_number);
    Some(numbers.next()??..=numbers.next()??).filter(|logs| !logs.is_empty())
}

/// A log that somebody has renamed counts as the oldest.
fn log_number(name: &str) -> Option<u64> {
    Some(name.strip_suffix(EXTENSION)?.rsplit('-').next().and_then(parse_number).unwrap_or(0))
}

/// Accepts only the numbers that a Parquet column holds.
fn parse_number(text: &str) -> Option<u64> {
    text.parse::<i64>().ok()?.try_into().ok()
}

/// Returns the directories of the lanes of the sink in `sink`.
pub fn lanes(sink: &Path) -> Result<Vec<PathBuf>, FileError> {
    let dirs = names(sink)?.into_iter().filter(|name| name != "lost+found").map(|name| sink.join(name));
    Ok(dirs.filter(|dir| dir.is_dir()).collect())
}

/// Returns the last committed state of the lane in `dir`, if it can be read.
pub fn lane_state(dir: &Path) -> Option<FileSinkState> {
    state::peek(File::open(dir.join(state::FILE)).ok()?)
}

/// Returns the log that `state` has last committed to, unless it has been closed since.
pub fn open_log(dir: &Path, state: &FileSinkState) -> Option<StoredFile> {
    let current = state.current.as_ref()?;
    let file = StoredFile::find(dir, current.name.clone(), FileKind::OpenLog)?;
    Some(StoredFile { bytes: current.committed, ..file })
}

/// Returns the closed logs of the lane in `dir`, oldest first.
pub fn closed_logs(dir: &Path) -> Result<Vec<StoredFile>, FileError> {
    let found = names(dir)?.into_iter().filter_map(|name| StoredFile::find(dir, name, FileKind::ClosedLog));
    let mut found: Vec<_> = found.collect();
    found.sort_by_key(StoredFile::first_log);
    Ok(found)
}

/// Returns all logs of the lane in `dir`, oldest first.
pub fn logs(dir: &Path) -> Result<Vec<StoredFile>, FileError> {
    // A listing can miss a file that is being renamed, so the open one is looked up first.
    let open = lane_state(dir).and_then(|state| open_log(dir, &state));
    let mut found = closed_logs(dir)?;
    found.extend(open);
    found.sort_by_cached_key(|file| (file.first_log(), file.name.clone(), Reverse(file.bytes)));
    found.dedup_by(|a, b| a.name == b.name);
    Ok(found)
}

/// Returns the folders of the lane in `dir`, in order.
pub fn days(dir: &Path) -> Result<Vec<Day>, FileError> {
    let mut days: Vec<Day> = names(dir)?.iter().filter_map(|name| Day::from_folder(name)).collect();
    days.sort_unstable();
    Ok(days)
}

/// Returns the Parquet files of one folder, in the order of their first logs.
pub fn parquet_files(dir: &Path, day: Day) -> Result<Vec<StoredFile>, FileError> {
    let folder = dir.join(day.folder());
    let mut listed = names(&folder)?;
    for _ in 0..ATTEMPTS_MAX {
        let found = listed.iter().filter_map(|name| StoredFile::find(dir, name.clone(), FileKind::Parquet(day)));
        let mut found: Vec<_> = found.collect();
        found.sort_by_key(StoredFile::first_log);
        // A merge during the listing could hide both its inputs and its output.
        let again = names(&folder)?;
        if again == listed {
            return Ok(found);
        }
        listed = again;
    }
    Err(too_busy(&folder))
}

/// Returns the Parquet files in all folders of the lane in `dir`.
pub fn all_parquet_files(dir: &Path) -> Result<Vec<StoredFile>, FileError> {
    let mut found = Vec::new();
    for day in days(dir)? {
        found.append(&mut parquet_files(dir, day)?);
    }
    Ok(found)
}

/// Returns all files of the sink in `sink`, oldest first.
pub fn all_files(sink: &Path) -> io::Result<Vec<StoredFile>> {
    // A sink that is missing is an error, while a lane that is missing has no events yet.
    fs::metadata(sink)?;
    let mut found = Vec::new();
    for dir in lanes(sink)? {
        found.append(&mut logs(&dir)?);
        found.append(&mut all_parquet_files(&dir)?);
    }
    Ok(sort_by_time(found, |file| file.written_ms))
}

/// Merges the lanes by `time_ms`. Each lane's files are in the order of their numbers, because a clock can be wrong.
pub fn sort_by_time(mut all: Vec<StoredFile>, time_ms: impl Fn(&StoredFile) -> i64) -> Vec<StoredFile> {
    all.sort_by_cached_key(|file| (file.dir.clone(), file.last_log()));
    let mut timed: Vec<(i64, StoredFile)> = Vec::with_capacity(all.len());
    for file in all.into_iter().rev() {
        let next_in_lane = timed.last().filter(|(_, next)| next.dir == file.dir);
        let next_ms = next_in_lane.map_or(i64::MAX, |(next_ms, _)| *next_ms);
        timed.push((time_ms(&file).min(next_ms), file));
    }
    timed.reverse();
    timed.sort_by_key(|(time_ms, _)| *time_ms);
    timed.into_iter().map(|(_, file)| file).collect()
}

/// Returns the first of `files`, and those whose logs overlap with it or with each other. They must be in order.
pub fn first_overlapping(files: &[StoredFile]) -> &[StoredFile] {
    let mut last_log = files.first().map_or(0, StoredFile::last_log);
    for (index, file) in files.iter().enumerate() {
        if file.first_log() > last_log {
            return &files[..index];
        }
        last_log = last_log.max(file.last_log());
    }
    files
}

/// Returns the error for a folder whose files were replaced in each of [`ATTEMPTS_MAX`] attempts.
pub fn too_busy(folder: &Path) -> FileError {
    FileError { path: folder.to_owned(), source: io::ErrorKind::ResourceBusy.into() }
}

/// Returns the names in a directory, sorted. One that does not exist is empty.
pub fn names(dir: &Path) -> Result<Vec<String>, FileError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(FileError::at(dir))?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry.map_err(FileError::at(dir))?.file_name().into_string());
    }
    names.sort_unstable();
    Ok(names)
}
