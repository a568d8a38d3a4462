//! Brings the backup up to date. Every method blocks.
//!
//! Every round looks at the state. Events are read when `backup.interval` has passed, or when the state has changed.
//! So the alerts of a snapshot are never ahead of its events.

use std::time::{Duration, Instant};

use tokio::runtime::Handle;

use super::capture::{self, RunningConfig};
use super::draft::{Draft, Parent};
use super::history_copy::{self, HistoryCopier};
use super::purge::Purger;
use super::repository::{Repository, RepositoryError};
use super::snapshot::{self, Description};
use super::writer::Writer;
use super::{BackupError, lane_copy, topic_copy};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::duration::signed_millis;
use tidegate_common::sys::retention_clock;

/// Bytes of events, and of history, after which a round takes no more, so that the fleet's changes never wait for long.
/// It is a multiple of the repository's chunk size.
pub const ROUND_BYTES: u64 = 32 << 20;

/// Longest pause between two rounds.
const PAUSE_MAX: Duration = Duration::from_secs(20);

/// An unchanged server writes a small snapshot this often. A reader could otherwise not tell it from a stopped one.
const SIGN_OF_LIFE_INTERVAL: Duration = Duration::from_secs(600);

/// Looking for lost packs lists the whole repository. So the pause between two looks grows with its content, by one second
/// for this many bytes. A terabyte then takes a few seconds every two hours.
const BYTES_PER_SECOND_BETWEEN_REPAIRS: u64 = 128 << 20;

/// The result of a round. In each case, the backup has the fleet's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Progress {
    Complete,
    /// The events are not due yet.
    StateOnly,
    /// A lane must recover first, or history must open.
    Waiting,
    /// More is left to copy, so the next round starts at once.
    Behind,
}

pub struct Rounds {
    config: CloudConfig,
    running_config: Option<RunningConfig>,
    clock: Clock,
    runtime: Handle,
    history: HistoryCopier,
    writer: Option<Writer>,
    /// `None` if it must be read again.
    parent: Option<Parent>,
    pub other_repositories: Vec<String>,
    pub purger: Purger,
    /// When the last round that read the events started. `None` if that round was not complete.
    complete_at: Option<Instant>,
    written_at: Option<Instant>,
    repaired_at: Option<Instant>,
    repair_pause: Duration,
    /// When the place became full, or last lost a snapshot for that reason.
    full_at: Option<Instant>,
    /// The part of which the repository has a later state. It stays set, because a lane's numbers catch up by themselves.
    behind_in: Option<String>,
}

impl Rounds {
    pub fn new(config: CloudConfig, clock: Clock, runtime: Handle, history: HistoryCopier) -> Self {
        Self {
            running_config: RunningConfig::of(&config),
            config,
            clock,
            runtime,
            history,
            writer: None,
            parent: None,
            other_repositories: Vec::new(),
            purger: Purger::default(),
            complete_at: None,
            written_at: None,
            repaired_at: None,
            repair_pause: Duration::ZERO,
            full_at: None,
            behind_in: None,
        }
    }

    pub fn pause(&self) -> Duration {
        self.config.backup.interval.min(PAUSE_MAX)
    }

    pub fn repository(&self) -> Option<&Repository> {
        self.writer.as_ref().map(|writer| &writer.repository)
    }

    /// Makes the next round read the repository and the events again.
    pub fn invalidate(&mut self) {
        self.parent = None;
        self.complete_at = None;
        self.repaired_at = None;
    }

    /// Makes the next round look for this server's repository again.
    pub fn reopen(&mut self) {
        self.writer = None;
        self.behind_in = None;
        self.purger = Purger::default();
        self.invalidate();
    }

    pub fn ensure_not_behind(&self) -> Result<(), BackupError> {
        match &self.behind_in {
            Some(what) => Err(BackupError::WentBack { what: what.clone() }),
            None => Ok(()),
        }
    }

    pub fn run(&mut self) -> Result<Progress, BackupError> {
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => Writer::open(&self.config)?,
        };
        let mut result = self.attempt(&mut writer);
        if let Err(error) = result {
            result = self.remove_cause(&mut writer, error).and_then(|()| self.attempt(&mut writer));
        }
        match &result {
            Ok(_) => {
                self.full_at = None;
                self.purger.run(&writer.place, writer.repository.name());
            }
            Err(BackupError::Repository(error)) if error.is_full() => {
                result = Err(BackupError::Full { place: self.config.backup.place().unwrap_or_default() });
            }
            Err(BackupError::WentBack { what }) => self.behind_in = Some(what.clone()),
            // The place may be another one when it returns.
            Err(BackupError::Repository(RepositoryError::Missing { .. } | RepositoryError::Damaged { .. })) => {
                self.reopen();
                return result;
            }
            Err(_) => {}
        }
        self.writer = Some(writer);
        result
    }

    /// Returns `error` unless another attempt is worthwhile.
    fn remove_cause(&mut self, writer: &mut Writer, error: BackupError) -> Result<(), BackupError> {
        match error {
            BackupError::Repository(error) if error.is_full() => {
                writer.ensure_own()?;
                // The operator gets the alert, and some time, before each snapshot goes.
                if self.full_at.get_or_insert_with(Instant::now).elapsed() >= self.config.backup.interval {
                    writer.forget_oldest()?;
                    self.full_at = Some(Instant::now());
                }
                Ok(writer.repository.free_space()?)
            }
            // The next attempt starts with a repair.
            BackupError::Repository(RepositoryError::Damaged { .. }) => Ok(()),
            error => Err(error),
        }
    }

    fn attempt(&mut self, writer: &mut Writer) -> Result<Progress, BackupError> {
        let result = self.take_parent(writer).and_then(|parent| self.copy(writer, parent));
        if result.is_err() {
            self.history.cancel();
            self.invalidate();
        }
        result
    }

    fn take_parent(&mut self, writer: &mut Writer) -> Result<Parent, BackupError> {
        writer.repository.ensure_present()?;
        self.ensure_not_behind()?;
        if self.is_due(self.repaired_at, self.config.backup.interval.max(self.repair_pause)) {
            writer.ensure_own()?;
            writer.repair()?;
            self.other_repositories = writer.other_repositories()?;
            self.repaired_at = Some(Instant::now());
            self.parent = None;
        }
        let parent = self.parent.take().map_or_else(|| writer.read_parent(), Ok)?;
        let bytes: u64 = parent.files.values().map(|file| file.bytes).sum();
        self.repair_pause = Duration::from_secs(bytes / BYTES_PER_SECOND_BETWEEN_REPAIRS);
        Ok(parent)
    }

    fn copy(&mut self, writer: &mut Writer, parent: Parent) -> Result<Progress, BackupError> {
        let started = Instant::now();
        let interval = self.config.backup.interval;
        let next_within = interval.max(SIGN_OF_LIFE_INTERVAL);
        let next_within_ms = signed_millis(next_within);
        let description = Description { at_ms: self.clock.unix_ms(), next_within_ms, ..Description::default() };
        let mut draft = Draft::new(&parent, description);
        // The state files come first, because they refer to the topics and to the events.
        capture::add_state_files(&mut draft, &self.config)?;
        topic_copy::add_all(&mut draft, &self.config, &self.runtime, &writer.repository)?;
        if let Some(running) = &mut self.running_config {
            running.add_to(&mut draft)?;
        }
        let must_write = has_new_state(&draft) || self.is_due(self.written_at, next_within);
        if !must_write && !self.is_due(self.complete_at, interval) {
            self.parent = Some(parent);
            return Ok(Progress::StateOnly);
        }

        let prepared = self.history.prepare(&mut draft)?;
        let events = lane_copy::add_all(&mut draft, &self.config)?;
        let progress = self.history.add(&mut draft, events)?.max(events).max(prepared);
        let has_new_gaps = draft.description.stale != parent.description.stale
            || draft.description.unfinished != parent.description.unfinished;
        if must_write || has_new_gaps || draft.changes().any(|path| is_of_events(path)) {
            writer.write(draft)?;
            self.history.confirm();
            self.written_at = Some(started);
        }
        self.complete_at = (progress == Progress::Complete).then_some(started);
        Ok(progress)
    }

    /// Returns whether `interval` would be over by the next round.
    fn is_due(&self, last: Option<Instant>, interval: Duration) -> bool {
        last.is_none_or(|last| last.elapsed() + self.pause() >= interval)
    }
}

/// The time for retention changes all the time, and can wait for the next snapshot.
fn has_new_state(draft: &Draft<'_>) -> bool {
    let before = &draft.parent.description;
    draft.description.topics != before.topics
        || draft.description.last_shard != before.last_shard
        || draft.changes().any(|path| !is_of_events(path) && !path.ends_with(retention_clock::FILE))
}

fn is_of_events(path: &str) -> bool {
    path.starts_with(snapshot::SINKS) || path.starts_with(snapshot::UNFINISHED) || history_copy::is_part(path)
}
