//! Passes each event of a lane to a consumer once, across restarts, conversions and merges.
//!
//! A follower usually reads the logs as they grow. If some were converted before it got to them, it *catches up*: it
//! reads their events from the Parquet files, day by day and device by device.
//!
//! Damage holds up no other file. The rows that it hides become a *gap* in the bookmark, and a damaged log stays
//! unfinished. The follower returns to both once the file is healed, or its loss is accepted.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, RangeInclusive};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rangemap::RangeInclusiveSet;
use serde::{Deserialize, Serialize};

use super::day::Day;
use super::gap::{Gap, UnreadRows};
use super::inventory::{self, ExpectedFile};
use super::log::{LogPosition, LogReader};
use super::loss::{Loss, Losses};
use super::merge::MergedRows;
use super::parquet_reader::ParquetFile;
use super::row::{Column, Row};
use super::row_range::RowRange;
use super::scan::Selection;
use super::{FileError, FileKind, FrameId, StoredEvent, StoredFile, listing, manifest};
use crate::sinks::state::FileSinkState;
use crate::sinks::state_check::{self, LostCommit};
use tidegate_common::event::Timestamp;
use tidegate_readings::steps::TimeSpan;

/// Time between two listings of all files, which find those that somebody has put back.
const LIST_INTERVAL: Duration = Duration::from_secs(300);
/// The events that a damaged open log has lost are looked for in this many later logs.
const REPEATING_LOGS_MAX: u64 = 100;

/// The events of a lane that a consumer has had. The consumer saves it together with their effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bookmark {
    /// The numbers of the logs that were read to their end.
    finished: RangeInclusiveSet<u64>,
    unfinished: Vec<UnfinishedLog>,
    catch_up: Option<CatchUp>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    gaps: Vec<Gap>,
    /// The last open log that was damaged after it had been read. The sink stores its events again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    repeated: Option<UnfinishedLog>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct UnfinishedLog {
    number: u64,
    name: String,
    position: LogPosition,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct CatchUp {
    /// The numbers of the logs whose events are being read.
    logs: RangeInclusiveSet<u64>,
    /// The earlier folders are done, and in this one the logs before `first_log`.
    day: Day,
    first_log: u64,
    next_device: Option<NextDevice>,
}

/// The place to go on among the events of the logs up to `last_log`. A merge does not change their order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct NextDevice {
    last_log: u64,
    gateway: Option<String>,
    device: Option<String>,
}

pub trait Consumer {
    type Error;

    /// `stored_ms` is when the event was stored, as far as its file tells.
    fn take(&mut self, event: &StoredEvent<'_>, time: Timestamp, stored_ms: i64) -> Result<(), Self::Error>;

    /// Learns that `bookmark` covers exactly the events so far, and how many compressed bytes are left.
    fn reach(&mut self, bookmark: &Bookmark, unread_bytes: u64) -> Result<ControlFlow<()>, Self::Error>;
}

#[derive(Debug)]
pub struct LaneFollower {
    dir: PathBuf,
    /// The lane's state at the last complete poll, and whether it had an open log.
    seen: (Option<FileSinkState>, bool),
    listed_at: Option<Instant>,
    /// The damaged and missing files that the bookmark may wait for.
    damaged: Vec<ExpectedFile>,
    lost_commit: Option<LostCommit>,
}

/// One attempt to read all that is new.
struct Pass<'p, C> {
    dir: &'p Path,
    bookmark: &'p mut Bookmark,
    consumer: &'p mut C,
    unread_bytes: u64,
    lost_commit: &'p mut Option<LostCommit>,
    losses: Losses,
}

/// Parquet files that are read together.
struct OpenFiles {
    rows: MergedRows<'static>,
    last_log: u64,
    stored: TimeSpan,
}

/// The reason why a pass ends early.
enum Interruption<E> {
    File(FileError),
    Consumer(E),
    Stop,
    /// A log was converted meanwhile.
    Overtaken,
}

impl Bookmark {
    /// Returns a bookmark that has had the logs before `first_log`.
    pub fn from_log(first_log: u64) -> Self {
        Self { finished: first_log.checked_sub(1).map(|last| 0..=last).into_iter().collect(), ..Self::default() }
    }

    /// Returns whether it covers the events of a frame. A catch-up counts only once it is complete.
    pub fn has_read(&self, id: FrameId) -> bool {
        self.finished.contains(&id.log)
            || self.unfinished.iter().any(|log| log.number == id.log && id.frame < log.position.frames)
    }

    /// Returns where reading `log` goes on, or `None` if it has nothing new.
    fn start_in(&self, log: &StoredFile) -> Option<LogPosition> {
        if self.finished.contains(&log.first_log()) {
            return None;
        }
        let unfinished = self.unfinished.iter().find(|unfinished| unfinished.name == log.name);
        Some(unfinished.map_or_else(LogPosition::default, |unfinished| unfinished.position))
    }

    fn move_within(&mut self, log: &StoredFile, position: LogPosition) {
        self.unfinished.retain(|unfinished| unfinished.number != log.first_log());
        self.unfinished.push(UnfinishedLog { number: log.first_log(), name: log.name.clone(), position });
    }

    fn finish(&mut self, logs: RangeInclusive<u64>) {
        self.unfinished.retain(|unfinished| !logs.contains(&unfinished.number));
        self.finished.insert(logs);
    }

    fn add_gaps(&mut self, unread: &UnreadRows, losses: impl IntoIterator<Item = Loss>) {
        for gap in losses.into_iter().filter_map(|loss| unread.gap_of(&loss)) {
            if !self.gaps.contains(&gap) {
                self.gaps.push(gap);
            }
        }
    }

    /// Returns whether `logs` have all that is new up to the log `newest`.
    fn can_go_on_with(&self, logs: &[StoredFile], newest: u64) -> bool {
        let is_listed = |number| logs.iter().any(|log| log.first_log() == number);
        let last_finished = self.finished.last().map_or(0, |last| *last.end());
        let is_reopened = logs.iter().any(|log| log.is_open() && log.first_log() <= last_finished);
        self.catch_up.is_none()
            && last_finished <= newest
            && !is_reopened
            && self.unfinished.iter().all(|log| is_listed(log.number))
            && (last_finished + 1..=newest).all(is_listed)
    }
}

impl LaneFollower {
    /// `dir` is the lane's directory.
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, seen: (None, false), listed_at: None, damaged: Vec::new(), lost_commit: None }
    }

    /// Describes the events that `bookmark` lacked at the last poll, because their files are damaged or missing.
    pub fn missing(&self, bookmark: &Bookmark) -> Vec<String> {
        let is_unread = |log: &StoredFile| log.kind == FileKind::ClosedLog && bookmark.start_in(log).is_some();
        let logs = self.damaged.iter().filter(|log| is_unread(&log.file)).map(|log| log.to_loss().to_string());
        bookmark.gaps.iter().map(|gap| gap.text.clone()).chain(logs).collect()
    }

    /// Passes on all events that `bookmark` does not cover, unless the consumer breaks off. Blocks on disk I/O.
    ///
    /// After an error, the consumer must go back to a bookmark that it has reached.
    pub fn poll<C>(&mut self, bookmark: &mut Bookmark, consumer: &mut C) -> Result<ControlFlow<()>, C::Error>
    where
        C: Consumer<Error: From<FileError>>,
    {
        for _ in 0..listing::ATTEMPTS_MAX {
            let mut lost_commit = self.lost_commit.take();
            let outcome = self.try_poll(&mut Pass {
                dir: &self.dir.clone(),
                bookmark,
                consumer,
                unread_bytes: 0,
                lost_commit: &mut lost_commit,
                losses: Losses::default(),
            });
            self.lost_commit = lost_commit;
            match outcome {
                Ok(()) => return Ok(ControlFlow::Continue(())),
                Err(Interruption::Stop) => return Ok(ControlFlow::Break(())),
                Err(Interruption::Overtaken) => {}
                Err(Interruption::File(error)) => return Err(error.into()),
                Err(Interruption::Consumer(error)) => return Err(error),
            }
        }
        // The sink is faster than the consumer, whose other work must not wait for ever.
        Ok(ControlFlow::Break(()))
    }

    fn try_poll<C: Consumer>(&mut self, pass: &mut Pass<'_, C>) -> Result<(), Interruption<C::Error>> {
        self.watch_damage(pass.bookmark)?;
        let state = listing::lane_state(&self.dir);
        let open_log = state.as_ref().and_then(|state| listing::open_log(&self.dir, state));
        let has_open_log = open_log.is_some();
        let seen = (state, has_open_log);
        let is_listing_due = self.listed_at.is_none_or(|at| at.elapsed() > LIST_INTERVAL);
        if seen == self.seen && !is_listing_due {
            return Ok(());
        }
        // The place in the open log must not be forgotten before the sink has recovered.
        if !has_open_log && state_check::lost_open_log(&self.dir)?.is_some() {
            return Err(Interruption::Stop);
        }
        let mut logs = Vec::from_iter(open_log);
        // The lane has a folder for each day of its past, so it is not listed for each commit.
        let is_same_log = matches!((&seen.0, &self.seen.0), (Some(new), Some(old)) if new.next == old.next);
        let can_go_on = logs.first().is_some_and(|open| pass.bookmark.can_go_on_with(&logs, open.first_log()));
        if is_listing_due || !is_same_log || !can_go_on {
            logs = listing::logs(&self.dir)?;
        }
        pass.finish_damaged_log()?;
        pass.note_lost_commit();
        let newest_begun = seen.0.as_ref().map(|state| state.next.saturating_sub(1));
        let newest = logs.last().map(StoredFile::first_log).max(newest_begun).unwrap_or(0);
        if is_listing_due || !pass.bookmark.can_go_on_with(&logs, newest) {
            self.listed_at = None;
            logs = pass.catch_up_with_all_files(&logs, newest_begun)?;
            self.watch_damage(pass.bookmark)?;
            pass.fill_gaps(&self.damaged)?;
            self.listed_at = Some(Instant::now());
        }
        let outcome = pass.read_logs(&logs);
        if outcome.is_ok() {
            self.seen = seen;
            self.watch_damage(pass.bookmark)?;
        } else {
            self.listed_at = None;
        }
        outcome
    }

    /// Makes a listing due if a file has been damaged or healed.
    fn watch_damage(&mut self, bookmark: &Bookmark) -> Result<(), FileError> {
        let kinds = bookmark.gaps.iter().map(|gap| FileKind::Parquet(gap.rows.day)).chain([FileKind::ClosedLog]);
        let damaged = healable_files(&self.dir, kinds.map(manifest::part_name).collect())?;
        if damaged != self.damaged {
            self.damaged = damaged;
            self.listed_at = None;
        }
        Ok(())
    }
}

impl<C: Consumer> Pass<'_, C> {
    /// Reads what only Parquet files have, and returns the logs that are left. `earlier_logs` were listed just now.
    fn catch_up_with_all_files(
        &mut self,
        earlier_logs: &[StoredFile],
        newest_begun: Option<u64>,
    ) -> Result<Vec<StoredFile>, Interruption<C::Error>> {
        let missing = missing_files(self.dir, manifest::part_names(self.dir)?)?.into_iter().map(|loss| loss.file);
        let (mut logs, mut files): (Vec<_>, Vec<_>) = missing.partition(|file| file.kind == FileKind::ClosedLog);
        files.append(&mut listing::all_parquet_files(self.dir)?);
        let present_logs = listing::logs(self.dir)?;
        logs.extend_from_slice(&present_logs);
        let mut converted: RangeInclusiveSet<u64> = files.iter().map(|file| file.logs.clone()).collect();
        let is_log = |number| logs.iter().any(|log| log.first_log() == number);
        // A log that is in neither listing was converted between them.
        let is_complete = earlier_logs.iter().all(|log| is_log(log.first_log()));
        if is_complete {
            self.forget_lost_logs(&logs, &converted, newest_begun);
        }
        let was_catching_up = self.bookmark.catch_up.is_some();
        if !was_catching_up {
            logs.iter().for_each(|log| converted.remove(log.logs.clone()));
            self.bookmark.finished.iter().for_each(|finished| converted.remove(finished.clone()));
        }
        let catch_up = self.bookmark.catch_up.clone().unwrap_or(CatchUp { logs: converted, ..CatchUp::default() });
        if !catch_up.logs.is_empty() {
            let unread = files.iter().filter(|file| catch_up.logs.overlaps(&file.logs));
            self.unread_bytes = unread.chain(&logs).map(|file| file.bytes).sum();
            self.catch_up(catch_up, &files)?;
        }
        self.bookmark.catch_up = None;
        if is_complete && !was_catching_up { Ok(present_logs) } else { Err(Interruption::Overtaken) }
    }

    /// Forgets the logs that were deleted, and those whose numbers the sink uses again because it was restored.
    fn forget_lost_logs(&mut self, logs: &[StoredFile], converted: &RangeInclusiveSet<u64>, newest_begun: Option<u64>) {
        let Bookmark { finished, unfinished, catch_up, gaps, .. } = &mut *self.bookmark;
        unfinished.retain(|log| converted.contains(&log.number) || logs.iter().any(|file| file.name == log.name));
        let Some(newest_begun) = newest_begun else { return };
        let last_closed = logs.iter().filter(|log| !log.is_open()).map(StoredFile::last_log).max();
        let last_stored = last_closed.max(converted.last().map(|last| *last.end()));
        let next_number = logs.iter().find(|log| log.is_open()).map_or(newest_begun + 1, StoredFile::first_log);
        let reused = last_stored.map_or(next_number, |last| next_number.max(last + 1))..=u64::MAX;
        if finished.overlaps(&reused) {
            tracing::warn!(dir = %self.dir.display(),
                "stored files were replaced by older ones; events that are stored again may count twice in history");
            finished.remove(reused.clone());
            gaps.iter_mut().for_each(|gap| gap.rows.logs.remove(reused.clone()));
            catch_up.iter_mut().for_each(|catch_up| catch_up.logs.remove(reused.clone()));
        }
    }

    fn catch_up(&mut self, mut catch_up: CatchUp, files: &[StoredFile]) -> Result<(), Interruption<C::Error>> {
        let mut days = BTreeSet::from_iter(listing::days(self.dir)?);
        // The folder of a missing file may be gone too.
        days.extend(files.iter().filter_map(StoredFile::day));
        for day in days {
            if day > catch_up.day {
                catch_up = CatchUp { logs: catch_up.logs, day, ..CatchUp::default() };
            }
            let is_needed = |file: &StoredFile| file.day() == Some(day) && catch_up.logs.overlaps(&file.logs);
            // Most folders have nothing new, and their manifest need not be read.
            let has_work = files.iter().any(is_needed) || listing::parquet_files(self.dir, day)?.iter().any(is_needed);
            while has_work && day == catch_up.day && self.read_next_files(&mut catch_up)? {}
        }
        self.bookmark.catch_up = None;
        catch_up.logs.into_iter().for_each(|logs| self.bookmark.finish(logs));
        self.reach()
    }

    /// Reads the next files of the folder that `catch_up` is in. Returns `false` if it has no more.
    fn read_next_files(&mut self, catch_up: &mut CatchUp) -> Result<bool, Interruption<C::Error>> {
        let resumed = catch_up.next_device.take();
        let logs = catch_up.first_log..=resumed.as_ref().map_or(u64::MAX, |next| next.last_log);
        let unread = UnreadRows {
            day: catch_up.day,
            logs: catch_up.logs.clone(),
            read_frames: self.bookmark.unfinished.iter().map(|log| (log.number, log.position.frames)).collect(),
            range: resumed.clone().map(|next| RowRange::from_device(next.gateway, next.device)).unwrap_or_default(),
        };
        let unread = unread.within(&logs);
        let last_log = match (self.open_next_files(&unread, &logs)?, &resumed) {
            (None, None) => return Ok(false),
            (None, Some(resumed)) => resumed.last_log,
            (Some(mut files), _) => {
                let OpenFiles { last_log, stored, .. } = files;
                let bytes = files.rows.bytes();
                self.for_each_row(&mut files, &unread, |pass, row| {
                    pass.reach_device(row, last_log, catch_up)?;
                    pass.take_row(row, stored)
                })?;
                self.unread_bytes = self.unread_bytes.saturating_sub(bytes);
                last_log
            }
        };
        catch_up.first_log = last_log + 1;
        catch_up.next_device = None;
        Ok(true)
    }

    /// Reads the gaps whose files are no longer `damaged`. Whatever is still unreadable becomes a new gap.
    fn fill_gaps(&mut self, damaged: &[ExpectedFile]) -> Result<(), Interruption<C::Error>> {
        let damaged: BTreeSet<String> = damaged.iter().map(ExpectedFile::name).collect();
        for gap in self.bookmark.gaps.clone().into_iter().filter(|gap| !damaged.contains(&gap.file)) {
            self.bookmark.gaps.retain(|other| *other != gap);
            let mut logs = 0..=u64::MAX;
            while let Some(mut files) = self.open_next_files(&gap.rows.within(&logs), &logs)? {
                let stored = files.stored;
                self.for_each_row(&mut files, &gap.rows.within(&logs), |pass, row| pass.take_row(row, stored))?;
                logs = files.last_log + 1..=u64::MAX;
            }
            self.reach()?;
        }
        Ok(())
    }

    fn open_next_files(
        &mut self,
        unread: &UnreadRows,
        logs: &RangeInclusive<u64>,
    ) -> Result<Option<OpenFiles>, FileError> {
        let mut losses = missing_files(self.dir, [manifest::part_name(FileKind::Parquet(unread.day))].into())?;
        losses.retain(|loss| loss.file.day() == Some(unread.day));
        let mut stored = TimeSpan::EMPTY;
        let opened = MergedRows::next_in_folder(self.dir, unread.day, logs, |file| {
            if !unread.logs.overlaps(&file.logs) {
                return Ok(None);
            }
            stored.include(file.stored_during());
            let file = ParquetFile::open_or_skip(file, &self.losses)?;
            Ok(file.map(|file| file.select(Selection::default(), &self.losses)))
        })?;
        losses.append(&mut self.losses.take());
        self.bookmark.add_gaps(unread, losses);
        Ok(opened.map(|(rows, last_log)| OpenFiles { rows, last_log, stored }))
    }

    /// Passes on the `unread` rows outside all gaps. Those within one wait for it, even if another file has them.
    fn for_each_row(
        &mut self,
        files: &mut OpenFiles,
        unread: &UnreadRows,
        mut visit: impl FnMut(&mut Self, &Row<'_>) -> Result<(), Interruption<C::Error>>,
    ) -> Result<(), Interruption<C::Error>> {
        loop {
            let next = files.rows.next()?;
            self.bookmark.add_gaps(unread, self.losses.take());
            let Some(row) = next else { return Ok(()) };
            let is_in_gap = self.bookmark.gaps.iter().any(|gap| gap.rows.contains(unread.day, &row));
            if unread.contains(unread.day, &row) && !is_in_gap {
                visit(self, &row)?;
            }
        }
    }

    /// Offers a bookmark before the first row of each device.
    fn reach_device(
        &mut self,
        row: &Row<'_>,
        last_log: u64,
        catch_up: &mut CatchUp,
    ) -> Result<(), Interruption<C::Error>> {
        let (gateway, device) = device_of(row);
        if catch_up.next_device.as_ref().is_none_or(|next| next.key() != (gateway, device)) {
            let gateway = gateway.map(str::to_owned);
            catch_up.next_device = Some(NextDevice { last_log, gateway, device: device.map(str::to_owned) });
            self.bookmark.catch_up = Some(catch_up.clone());
            self.reach()?;
        }
        Ok(())
    }

    fn take_row(&mut self, row: &Row<'_>, stored: TimeSpan) -> Result<(), Interruption<C::Error>> {
        let Some((event, time)) = StoredEvent::from_row(row) else { return Ok(()) };
        let stored_ms = event.arrival(time).unix_ms().clamp(stored.min_ms, stored.max_ms);
        if self.is_repeat(&event, row.stored_in()) {
            return Ok(());
        }
        self.consumer.take(&event, time, stored_ms).map_err(Interruption::Consumer)
    }

    /// Reads the rest of an open log whose damage lies in the part that the consumer has had. All events that the sink
    /// stores again are then repeats.
    fn finish_damaged_log(&mut self) -> Result<(), Interruption<C::Error>> {
        LostCommit::refresh(self.lost_commit, self.dir);
        let Some(lost) = &*self.lost_commit else { return Ok(()) };
        if self.bookmark.repeated.as_ref().is_some_and(|log| log.name == lost.log.name) {
            return Ok(());
        }
        let is_begun = |log: &&UnfinishedLog| log.name == lost.log.name && log.position.bytes < lost.log.committed;
        if let Some(start) = self.bookmark.unfinished.iter().find(is_begun).map(|log| log.position)
            && let Some((content, log)) = lost.open_original(self.dir)
            && let Some(mut reader) = LogReader::resume(content, &log, start)
        {
            // An earlier damaged log must not be compared with this one's audit.
            self.bookmark.repeated = None;
            self.read_log(&log, &mut reader)?;
        }
        Ok(())
    }

    /// Remembers if the consumer has had all events that a damaged open log has lost.
    fn note_lost_commit(&mut self) {
        let Some(LostCommit { log: lost, .. }) = &*self.lost_commit else { return };
        let is_read = |log: &&UnfinishedLog| log.name == lost.name && log.position.bytes == lost.committed;
        self.bookmark.repeated = self.bookmark.unfinished.iter().chain(&self.bookmark.repeated).find(is_read).cloned();
    }

    fn is_repeat(&self, event: &StoredEvent<'_>, id: FrameId) -> bool {
        let (Some(log), Some(lost), Some(seq)) = (&self.bookmark.repeated, &*self.lost_commit, event.seq()) else {
            return false;
        };
        (log.number..=log.number + REPEATING_LOGS_MAX).contains(&id.log)
            && lost.audit.has_delivered(event.gateway(), event.run(), event.lane(), seq.cast_unsigned())
    }

    fn read_logs(&mut self, logs: &[StoredFile]) -> Result<(), Interruption<C::Error>> {
        let unread: Vec<_> = logs.iter().filter_map(|log| Some((log, self.bookmark.start_in(log)?))).collect();
        self.unread_bytes = unread.iter().map(|(log, start)| log.bytes.saturating_sub(start.bytes)).sum();
        for (log, start) in unread {
            let mut reader = match LogReader::open(log, start, &Losses::default()) {
                Err(error) if error.is_gone() => return Err(Interruption::Overtaken),
                reader => reader?,
            };
            if reader.position() != start && self.bookmark.repeated.as_ref().is_none_or(|lost| lost.name != log.name) {
                tracing::warn!(file = %log.path().display(),
                    "a stored file was replaced, and is read again; its events may count twice in history");
            }
            self.read_log(log, &mut reader)?;
            if !log.is_open() && reader.is_at_end() {
                self.bookmark.finish(log.logs.clone());
                self.reach()?;
            }
        }
        Ok(())
    }

    /// Stops before a damaged frame, because the later ones cannot be numbered until it is healed or given up.
    fn read_log(&mut self, log: &StoredFile, reader: &mut LogReader) -> Result<(), Interruption<C::Error>> {
        let mut position = reader.position();
        loop {
            let has_read_frame = reader.read_frame(|line, id| match StoredEvent::parse(line) {
                Some((event, time)) if !self.is_repeat(&event, id) => {
                    self.consumer.take(&event, time, log.written_ms).map_err(Interruption::Consumer)
                }
                _ => Ok(()),
            })?;
            if !has_read_frame {
                return Ok(());
            }
            let next = reader.position();
            self.unread_bytes = self.unread_bytes.saturating_sub(next.bytes - position.bytes);
            position = next;
            self.bookmark.move_within(log, position);
            self.reach()?;
        }
    }

    fn reach(&mut self) -> Result<(), Interruption<C::Error>> {
        let flow = self.consumer.reach(self.bookmark, self.unread_bytes).map_err(Interruption::Consumer)?;
        if flow.is_break() { Err(Interruption::Stop) } else { Ok(()) }
    }
}

impl NextDevice {
    fn key(&self) -> (Option<&str>, Option<&str>) {
        (self.gateway.as_deref(), self.device.as_deref())
    }
}

impl<E> From<FileError> for Interruption<E> {
    fn from(error: FileError) -> Self {
        Self::File(error)
    }
}

fn device_of<'r>(row: &Row<'r>) -> (Option<&'r str>, Option<&'r str>) {
    (row.text(Column::Gateway), row.text(Column::Device))
}

/// Returns the damaged and missing files in some parts of the manifest that can still be put back.
fn healable_files(dir: &Path, parts: BTreeSet<String>) -> Result<Vec<ExpectedFile>, FileError> {
    let mut files = inventory::damaged_in(dir, parts)?;
    files.retain(|file| !file.is_given_up);
    Ok(files)
}

fn missing_files(dir: &Path, parts: BTreeSet<String>) -> Result<Vec<Loss>, FileError> {
    Ok(healable_files(dir, parts)?.iter().filter(|file| file.is_missing).map(ExpectedFile::to_loss).collect())
}
