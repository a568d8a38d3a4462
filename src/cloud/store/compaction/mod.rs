//! Converts the closed logs of a files sink to Parquet, merges small files, and hands finished ones to the upload.
//!
//! One thread per sink does one step at a time, and keeps only the manifest. A step writes its files under temporary
//! names, syncs, renames and lists them, and only then deletes its inputs. If it is cut off, events are in two
//! files. Readers drop such duplicates (see [`super::stored`]), and a later merge removes them.
//!
//! A damaged file is left as it is, until it is healed or given up (`salvage`).

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::plan::{Activity, MergeLimits};
use self::staging::Replacement;
use super::lane_monitor::LaneMonitor;
use super::retention;
use super::sinks::LaneLock;
use super::stored::day::Day;
use super::stored::manifest::{self, ManifestGuard};
use super::stored::{FileError, FileKind, StoredFile, inventory, listing};
use tidegate_cloud_config::FilesSink;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::duration::signed_millis;
use tidegate_common::sys::tasks::{self, Tasks};
use tidegate_common::sys::{files, random};

pub mod convert;
pub mod erase;
mod merge;
mod plan;
pub(crate) mod salvage;
pub(crate) mod staging;
#[cfg(test)]
mod tests;

/// The component under which a lane's status shows that its files are not converted or merged.
pub const PART: &str = "stored files";

/// A log is converted one or two of these after it was closed. Followers have read it by then.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Each poll lists the folders of all days. So an idle lane waits one more interval for this many of them.
const DAYS_PER_POLL_INTERVAL: usize = 100;
const IDLE_INTERVALS_MAX: usize = 20;
/// A folder without a new file for this long is merged as far as it pays. A fleet closes its log more often.
const QUIET_AFTER: Duration = Duration::from_secs(60);
/// Time between two looks at every folder.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Debug, thiserror::Error)]
pub enum CompactionError {
    #[error("cannot convert or merge stored events: {0}; nothing is lost, but check the disk and the permissions")]
    File(#[from] FileError),
    #[error("the server is stopping, or the files have changed")]
    Interrupted,
}

/// The work on the files of one lane. The methods block on disk I/O.
pub struct Compaction {
    dir: PathBuf,
    config: FilesSink,
    lock: LaneLock,
    clock: Clock,
    stopping: CancellationToken,
    /// The folders that may need work.
    pending: BTreeMap<Day, PendingFolder>,
    /// Since when closed logs have been waiting.
    waiting_since: Option<Instant>,
    swept_at: Option<Instant>,
    /// The number of folders at the last sweep.
    days: usize,
    /// The files that the manifest lacks, as after a crash, or because somebody has put them there.
    unlisted: Vec<StoredFile>,
}

#[derive(Clone, Copy)]
struct PendingFolder {
    /// When it last got a new file from a log.
    changed_at: Instant,
    /// When it is looked at next.
    due_at: Instant,
}

/// Starts the thread that compacts the files of `lanes`, while this process holds their locks.
pub fn start(tasks: &Tasks, config: &FilesSink, lanes: Vec<(LaneMonitor, LaneLock)>, clock: &Clock) {
    let stopping = tasks.stopping().clone();
    let compaction = |(monitor, lock): (LaneMonitor, LaneLock)| {
        (Compaction::new(config, monitor.lane(), lock, clock.clone(), stopping.clone()), monitor)
    };
    let lanes: Vec<_> = lanes.into_iter().map(compaction).collect();
    tasks.spawn("compaction", async move {
        let runtime = Handle::current();
        let thread = tasks::background_thread("compaction", move || run(lanes, &runtime, &stopping))?;
        match spawn_blocking(move || thread.join()).await? {
            Ok(()) => Ok(()),
            Err(panic) => Err(std::io::Error::other(tasks::panic_message(&*panic))),
        }
    });
}

fn run(mut lanes: Vec<(Compaction, LaneMonitor)>, runtime: &Handle, stopping: &CancellationToken) {
    let mut backoff = Backoff::default();
    let mut pause = POLL_INTERVAL;
    while runtime.block_on(async { stopping.run_until_cancelled(tokio::time::sleep(pause)).await }).is_some() {
        let mut has_worked = false;
        let mut has_failed = false;
        for (compaction, monitor) in &mut lanes {
            let problem = match compaction.step_without_panic() {
                Ok(is_busy) => {
                    has_worked |= is_busy;
                    None
                }
                Err(CompactionError::Interrupted) => continue,
                Err(error) => {
                    has_failed = true;
                    Some(error.to_string())
                }
            };
            match problem {
                Some(text) => monitor.set_problem(PART, text),
                None => monitor.clear_problem(PART),
            }
        }
        let days: usize = lanes.iter().map(|(compaction, _)| compaction.days).sum();
        let is_idle = lanes.iter().all(|(compaction, _)| compaction.waiting_since.is_none());
        let intervals = if is_idle { (1 + days / DAYS_PER_POLL_INTERVAL).min(IDLE_INTERVALS_MAX) } else { 1 };
        pause = if has_worked { Duration::ZERO } else { POLL_INTERVAL * intervals as u32 };
        if has_failed {
            pause += backoff.after_failure(random::bits());
        } else {
            backoff.reset();
        }
    }
}

impl Compaction {
    pub fn new(config: &FilesSink, lane: &str, lock: LaneLock, clock: Clock, stopping: CancellationToken) -> Self {
        Self {
            dir: config.dir.join(lane),
            config: retention::with_small_files(config),
            lock,
            clock,
            stopping,
            pending: BTreeMap::new(),
            waiting_since: None,
            swept_at: None,
            days: 0,
            unlisted: Vec::new(),
        }
    }

    /// A fault in a library must not stop the storing of events. The panic hook logs it.
    fn step_without_panic(&mut self) -> Result<bool, CompactionError> {
        let step = std::panic::AssertUnwindSafe(|| self.step(Instant::now()));
        std::panic::catch_unwind(step).unwrap_or_else(|panic| {
            Err(FileError::at(&self.dir)(std::io::Error::other(tasks::panic_message(&*panic))).into())
        })
    }

    /// Does the most urgent piece of work. Returns `false` if there was none.
    fn step(&mut self, now: Instant) -> Result<bool, CompactionError> {
        if self.lock.while_recovered(|| ()).is_none() {
            // Another process may do anything meanwhile.
            self.swept_at = None;
            return Ok(false);
        }
        if self.swept_at.is_none_or(|at| now.duration_since(at) >= SWEEP_INTERVAL) {
            self.sweep(now)?;
        }
        let mut logs = listing::closed_logs(&self.dir)?;
        let listed = manifest::read_part(&self.dir, &manifest::part_name(FileKind::ClosedLog))?;
        logs.retain(|log| !listed.is_marked(log));
        if logs.is_empty() {
            self.waiting_since = None;
        } else if now.duration_since(*self.waiting_since.get_or_insert(now)) >= POLL_INTERVAL {
            self.waiting_since = self.waiting_since.filter(|_| logs.len() > convert::LOGS_PER_BACKLOG);
            return self.convert(&logs, now).map(|()| true);
        }
        let due =
            self.pending.iter().filter(|(_, folder)| folder.due_at <= now).min_by_key(|(_, folder)| folder.due_at);
        let Some((&day, &folder)) = due else { return self.adopt_next() };
        // After an error, the other folders come first.
        self.pending.insert(day, PendingFolder { due_at: now, ..folder });
        self.compact_folder(day, folder, logs.first(), now)?;
        Ok(true)
    }

    fn adopt_next(&mut self) -> Result<bool, CompactionError> {
        let Some(file) = self.unlisted.pop() else { return Ok(false) };
        inventory::verify_file(&file, &mut |_| Ok(()))?;
        Ok(true)
    }

    /// Removes what a kill or a deletion has left behind, and queues the folders that need work.
    fn sweep(&mut self, now: Instant) -> Result<(), CompactionError> {
        self.lock.while_recovered(|| staging::remove_leftovers(&self.dir)).ok_or(CompactionError::Interrupted)??;
        let limits = self.merge_limits();
        let days = listing::days(&self.dir)?;
        self.days = days.len();
        for day in days {
            let files = listing::parquet_files(&self.dir, day)?;
            let has_uploads = self.config.bucket.is_some() && !files.is_empty();
            if has_uploads || plan::next_merge(&files, limits, Activity::Quiet).is_some() {
                self.pending.entry(day).or_insert(PendingFolder { changed_at: now, due_at: now });
            }
        }
        let expected = inventory::list(&self.dir)?.files.into_iter();
        let unlisted = expected.filter(|file| file.crc.is_none() && file.damage.is_none());
        self.unlisted = unlisted.map(|unlisted| unlisted.file).filter(|file| file.day().is_some()).collect();
        ManifestGuard::lock(&self.dir)?.heal()?;
        self.swept_at = Some(now);
        Ok(())
    }

    fn convert(&mut self, logs: &[StoredFile], now: Instant) -> Result<(), CompactionError> {
        let logs = self.first_within_size_step(logs);
        let converted = convert::convert(logs, self.span_ms_max(), &self.stopping);
        for day in self.install(converted, logs)? {
            let due_at = self.pending.get(&day).map_or(now, |folder| folder.due_at.min(now));
            self.pending.insert(day, PendingFolder { changed_at: now, due_at });
        }
        Ok(())
    }

    /// Returns the first of `logs`, and the following ones that may share a file with it.
    ///
    /// `max_bytes` deletes whole files. A file with a whole backlog would take the newest events with the oldest.
    fn first_within_size_step<'l>(&self, logs: &'l [StoredFile]) -> &'l [StoredFile] {
        let Some(max_bytes) = self.config.max_bytes else { return logs };
        let mut bytes = 0;
        for (index, log) in logs.iter().enumerate() {
            bytes += log.bytes;
            if index > 0 && bytes > max_bytes / u64::from(retention::STEPS) {
                return &logs[..index];
            }
        }
        logs
    }

    /// Does one merge in a folder, or else prepares its uploads. `next_log` is the oldest that waits for conversion.
    fn compact_folder(
        &mut self,
        day: Day,
        folder: PendingFolder,
        next_log: Option<&StoredFile>,
        now: Instant,
    ) -> Result<(), CompactionError> {
        let mut files = listing::parquet_files(&self.dir, day)?;
        files.retain(|file| !file.is_ready());
        let is_upload_due = files.iter().any(|file| self.is_old_enough_for_upload(file));
        let quiet_at = folder.changed_at + QUIET_AFTER;
        let activity = if now >= quiet_at || is_upload_due { Activity::Quiet } else { Activity::Busy };
        let limits = self.merge_limits();
        let listed = manifest::read_part(&self.dir, &manifest::part_name(FileKind::Parquet(day)))?;
        let mut intact_runs = files.split(|file| listed.is_marked(file));
        if let Some(inputs) = intact_runs.find_map(|run| plan::next_merge(run, limits, activity)) {
            let merged = merge::merge(inputs, &|_| true, &self.stopping);
            return self.install(merged, inputs).map(drop);
        }
        let mut due_at = quiet_at;
        if self.config.bucket.is_some() {
            // A conversion that was cut off is repeated, and its duplicates must be merged first.
            let is_settled = |file: &StoredFile| next_log.is_none_or(|log| file.last_log() < log.first_log());
            let is_due = |file: &StoredFile| is_upload_due || file.bytes > self.config.rotate_bytes / 2;
            for file in files.iter().filter(|file| is_settled(file) && is_due(file) && !listed.is_marked(file)) {
                self.lock.while_recovered(|| staging::mark_ready(file)).ok_or(CompactionError::Interrupted)??;
            }
            if !files.is_empty() {
                due_at = now + POLL_INTERVAL;
            }
        }
        if due_at > now {
            self.pending.insert(day, PendingFolder { due_at, ..folder });
        } else {
            self.pending.remove(&day);
        }
        Ok(())
    }

    fn merge_limits(&self) -> MergeLimits {
        // The inputs stay until the output is complete, and the sink needs room too.
        let spare_bytes = files::free_bytes(&self.dir).unwrap_or(u64::MAX) / 2;
        MergeLimits { bytes_max: self.config.rotate_bytes.min(spare_bytes), span_ms_max: self.span_ms_max() }
    }

    /// Returns the time within which the events of one file may have been stored.
    fn span_ms_max(&self) -> i64 {
        self.config.keep_for.map_or(i64::MAX, |time| signed_millis(time / retention::STEPS))
    }

    fn is_old_enough_for_upload(&self, file: &StoredFile) -> bool {
        // A file from the future counts as old.
        let age_ms = self.clock.unix_ms().abs_diff(file.stored_during().min_ms);
        self.config.bucket.is_some() && Duration::from_millis(age_ms) >= self.config.rotate_after
    }

    /// Puts the files that a step has made from `inputs` in place, and returns their folders.
    fn install(
        &self,
        outcome: Result<Replacement, CompactionError>,
        inputs: &[StoredFile],
    ) -> Result<Vec<Day>, CompactionError> {
        let is_input = |error: &FileError| inputs.iter().any(|input| input.path() == error.path);
        match outcome {
            Ok(_) if self.stopping.is_cancelled() => Err(CompactionError::Interrupted),
            Ok(files) => self.lock.while_recovered(|| files.install()).ok_or(CompactionError::Interrupted)?,
            Err(CompactionError::File(error)) if error.is_gone() && is_input(&error) => {
                Err(CompactionError::Interrupted)
            }
            Err(error) => Err(error),
        }
    }
}
