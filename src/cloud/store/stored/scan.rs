//! Finds the stored events of some devices and times.
//!
//! Four steps narrow the search: the folder's date, the times of a whole file, the statistics of its row groups, and
//! the columns with the names. Logs have no index, and are kept small instead.

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use memchr::memmem::Finder;
use parking_lot::{Mutex, MutexGuard};

use super::day::Day;
use super::log::{LogPosition, LogReader};
use super::loss::{Loss, Losses};
use super::merge::MergedRows;
use super::parquet_reader::{ParquetFile, RowCursor};
use super::row::Column;
use super::{FileError, FrameId, StoredEvent, StoredFile, inventory, listing, manifest};
use crate::erasure::Erasures;
use crate::sinks::state_check;
use tidegate_common::event::Timestamp;
use tidegate_readings::steps::TimeSpan;

/// Number of files whose times are remembered. They take about 20 MB.
const KNOWN_FILES_MAX: usize = 100_000;

/// The files of one sink. The methods block on disk I/O.
#[derive(Debug)]
pub struct StoredEvents {
    dir: PathBuf,
    /// The times of the events in each Parquet file that has been opened.
    times: Mutex<HashMap<PathBuf, TimeSpan>>,
    /// A scan leaves out the events that these cover, which a file can have until it is rewritten.
    pub erasures: Erasures,
}

/// `None` selects all. The gateway of another producer's event is empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selection<'s> {
    pub gateways: Option<&'s [&'s str]>,
    pub devices: Option<&'s [&'s str]>,
    /// Selects the events that can have readings in these ranges. The caller must check the exact times.
    pub ranges_ms: Option<&'s [Range<i64>]>,
}

pub struct Scan<'s> {
    pub selection: Selection<'s>,
    /// Limit for the compressed bytes that are read. Beyond it, the scan fails with `QuotaExceeded`.
    pub bytes_max: u64,
    /// Decides which files are read.
    pub wants: &'s dyn Fn(&StoredFile) -> bool,
    /// Gets each file that is about to be read.
    pub on_file: &'s dyn Fn(&StoredFile),
}

pub struct FoundEvent<'e> {
    pub event: &'e StoredEvent<'e>,
    pub time: Timestamp,
    /// The directory of its lane.
    pub dir: &'e Path,
    pub stored_in: FrameId,
}

/// A scan of one lane.
struct LaneScan<'l, 's> {
    events: &'l StoredEvents,
    scan: &'l mut Scan<'s>,
    dir: &'l Path,
    visit: &'l mut dyn FnMut(FoundEvent<'_>) -> io::Result<()>,
    losses: Losses,
}

/// A fast search for names in a line. It saves parsing most lines of other devices.
pub struct Prefilter(Vec<Vec<Finder<'static>>>);

impl StoredEvents {
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, times: Mutex::default(), erasures: Erasures::default() }
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Passes each selected event to `visit` once: lane by lane, day by day, and last those in logs. Returns the
    /// damaged and missing places that can have more of them.
    pub fn scan(&self, scan: Scan<'_>, visit: impl FnMut(FoundEvent<'_>) -> io::Result<()>) -> io::Result<Vec<Loss>> {
        self.scan_dirs(listing::lanes(&self.dir)?, scan, visit)
    }

    /// Like [`Self::scan`], for one lane.
    pub fn scan_lane(
        &self,
        lane: &str,
        scan: Scan<'_>,
        visit: impl FnMut(FoundEvent<'_>) -> io::Result<()>,
    ) -> io::Result<Vec<Loss>> {
        let mut dirs = listing::lanes(&self.dir)?;
        dirs.retain(|dir| dir.ends_with(lane));
        self.scan_dirs(dirs, scan, visit)
    }

    fn scan_dirs(
        &self,
        dirs: Vec<PathBuf>,
        mut scan: Scan<'_>,
        mut visit: impl FnMut(FoundEvent<'_>) -> io::Result<()>,
    ) -> io::Result<Vec<Loss>> {
        let erased = self.erasures.current();
        let mut visit =
            |found: FoundEvent<'_>| if erased.covers(found.event, found.time) { Ok(()) } else { visit(found) };
        let mut losses = Vec::new();
        for dir in dirs {
            let lane =
                LaneScan { events: self, scan: &mut scan, dir: &dir, visit: &mut visit, losses: Losses::default() };
            losses.append(&mut lane.run()?);
        }
        Ok(losses)
    }

    /// Returns the size of the files that a scan for `selection` would look into.
    pub fn bytes_for(&self, selection: &Selection<'_>) -> io::Result<u64> {
        let mut bytes = 0;
        for dir in listing::lanes(&self.dir)? {
            bytes += listing::logs(&dir)?.iter().map(|log| log.bytes).sum::<u64>();
            for day in listing::days(&dir)?.into_iter().filter(|day| selection.reaches(*day)) {
                let files = listing::parquet_files(&dir, day)?;
                bytes += files.iter().filter(|file| self.may_have(file, selection)).map(|file| file.bytes).sum::<u64>();
            }
        }
        Ok(bytes)
    }

    /// Returns `false` if no event in the Parquet file has a selected time.
    pub fn may_have(&self, file: &StoredFile, selection: &Selection<'_>) -> bool {
        if selection.ranges_ms.is_none() {
            return true;
        }
        let path = file.path();
        if let Some(times) = self.known_times().get(&path) {
            return selection.overlaps(*times);
        }
        // Reading the file shows the error.
        let Ok(times) = ParquetFile::open(file).map(|file| file.reading_times()) else { return true };
        let mut known = self.known_times();
        if known.len() >= KNOWN_FILES_MAX {
            known.clear();
        }
        known.insert(path, times);
        selection.overlaps(times)
    }

    fn known_times(&self) -> MutexGuard<'_, HashMap<PathBuf, TimeSpan>> {
        self.times.lock()
    }
}

impl<'s> Selection<'s> {
    pub fn overlaps(&self, times: TimeSpan) -> bool {
        self.ranges_ms.is_none_or(|ranges| ranges.iter().any(|range| times.overlaps(range.start, range.end)))
    }

    /// Returns the columns that must have one of some names.
    pub(super) fn names(&self) -> impl Iterator<Item = (Column, &'s [&'s str])> + use<'s> {
        let columns = [(Column::Device, self.devices), (Column::Gateway, self.gateways)];
        columns.into_iter().filter_map(|(column, names)| Some((column, names?)))
    }

    fn reaches(&self, day: Day) -> bool {
        self.ranges_ms.is_none_or(|ranges| ranges.iter().any(|range| day.reaches(range)))
    }

    fn has_names_of(&self, event: &StoredEvent<'_>) -> bool {
        self.gateways.is_none_or(|names| names.contains(&event.gateway()))
            && self.devices.is_none_or(|names| names.contains(&event.device()))
    }
}

impl<'s> Scan<'s> {
    pub fn new(selection: Selection<'s>) -> Self {
        Self { selection, bytes_max: u64::MAX, wants: &|_| true, on_file: &|_| {} }
    }
}

impl<'s> LaneScan<'_, 's> {
    fn run(mut self) -> io::Result<Vec<Loss>> {
        // A file can be put back, or go missing, while the others are read.
        let mut losses = self.missing_files()?;
        self.read_files()?;
        let mut later = self.missing_files()?;
        later.retain(|loss| !losses.contains(loss));
        losses.append(&mut later);
        losses.append(&mut self.losses.take());
        losses.retain(|loss| self.scan.selection.overlaps(loss.times));
        Ok(losses)
    }

    fn missing_files(&self) -> Result<Vec<Loss>, FileError> {
        let mut parts = manifest::part_names(self.dir)?;
        parts.retain(|name| match manifest::first_day(name) {
            Some(Day::Date(first)) => (first..first + 31).any(|day| self.scan.selection.reaches(Day::Date(day))),
            Some(Day::Unknown) | None => true,
        });
        let damaged = inventory::damaged_in(self.dir, parts)?;
        let missing = damaged.iter().filter(|file| file.is_missing).map(|file| file.to_loss());
        let losses = missing.chain(state_check::lost_open_log(self.dir)?);
        Ok(losses.filter(|loss| (self.scan.wants)(&loss.file)).collect())
    }

    fn read_files(&mut self) -> io::Result<()> {
        // The logs are listed first, so that a conversion moves no event to where the scan has already been.
        let logs = listing::logs(self.dir)?;
        let in_logs: BTreeSet<u64> = logs.iter().map(StoredFile::first_log).collect();
        self.read_parquet_files(0, &|log| !in_logs.contains(&log))?;
        let mut converted = BTreeSet::new();
        for log in logs.iter().filter(|log| (self.scan.wants)(log)) {
            match LogReader::open(log, LogPosition::default(), &self.losses) {
                Err(error) if error.is_gone() => _ = converted.insert(log.first_log()),
                reader => self.read_log(log, reader?)?,
            }
        }
        match converted.first() {
            Some(first_log) => self.read_parquet_files(*first_log, &|log| converted.contains(&log)),
            None => Ok(()),
        }
    }

    fn read_parquet_files(&mut self, first_log: u64, wants_log: &dyn Fn(u64) -> bool) -> io::Result<()> {
        let selection = self.scan.selection;
        for day in listing::days(self.dir)?.into_iter().filter(|day| selection.reaches(*day)) {
            let mut logs = first_log..=u64::MAX;
            while let Some((mut rows, last_log)) =
                MergedRows::next_in_folder(self.dir, day, &logs, |file| self.open(file))?
            {
                self.spend(rows.bytes())?;
                while let Some(row) = rows.next()? {
                    let stored_in = row.stored_in();
                    if logs.contains(&stored_in.log)
                        && wants_log(stored_in.log)
                        && selection.overlaps(row.reading_times())
                        && let Some((event, time)) = StoredEvent::from_row(&row)
                    {
                        (self.visit)(FoundEvent { event: &event, time, dir: self.dir, stored_in })?;
                    }
                }
                logs = last_log + 1..=u64::MAX;
            }
        }
        Ok(())
    }

    fn open(&self, file: &StoredFile) -> Result<Option<RowCursor<'s>>, FileError> {
        if !(self.scan.wants)(file) || !self.events.may_have(file, &self.scan.selection) {
            return Ok(None);
        }
        (self.scan.on_file)(file);
        Ok(ParquetFile::open_or_skip(file, &self.losses)?.map(|file| file.select(self.scan.selection, &self.losses)))
    }

    fn read_log(&mut self, log: &StoredFile, mut reader: LogReader) -> io::Result<()> {
        self.spend(log.bytes)?;
        (self.scan.on_file)(log);
        let selection = self.scan.selection;
        let prefilter = Prefilter::new(&selection);
        reader.read_all(|line, stored_in| {
            if prefilter.may_match(line)
                && let Some((event, time)) = StoredEvent::parse(line)
                && selection.has_names_of(&event)
            {
                (self.visit)(FoundEvent { event: &event, time, dir: self.dir, stored_in })?;
            }
            Ok(())
        })
    }

    fn spend(&mut self, bytes: u64) -> io::Result<()> {
        self.scan.bytes_max = self.scan.bytes_max.checked_sub(bytes).ok_or(io::ErrorKind::QuotaExceeded)?;
        Ok(())
    }
}

impl Prefilter {
    pub fn new(selection: &Selection<'_>) -> Self {
        // JSON may escape the other characters, so the search uses the longest piece of a name without any of them.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/".contains(c);
        let finder = |name: &&str| {
            let longest_piece = name.split(|c| !is_plain(c)).max_by_key(|piece| piece.len());
            Finder::new(longest_piece.unwrap_or_default()).into_owned()
        };
        Self(selection.names().map(|(_, names)| names.iter().map(finder).collect()).collect())
    }

    pub fn may_match(&self, line: &[u8]) -> bool {
        self.0.iter().all(|names| names.iter().any(|name| name.find(line).is_some()))
    }
}
