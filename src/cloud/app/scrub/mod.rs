//! The scrubber: finds damage in the server's files and in its backup, and heals it.
//!
//! ```text
//! pass      once a month, reads everything at a limited rate
//! healer    every few seconds, collects what any reader has found or what is missing, and heals it from the backup
//! ```
//! Each has a thread, so that a long pass delays no healing. A *repair* is a pass at full speed, and then a look of the
//! healer. It also works while no server runs. The results are in [`tidegate_api::damage`].

pub mod config_files;
mod copies;
mod healer;
mod pass;
mod saved;
mod state_files;

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use self::healer::{Effort, Healer};
use self::pass::Speed;
use self::saved::{DAY_MS, SavedScrub};
use tidegate_api::damage::{self, RepairRequest, ScrubStatus};
use tidegate_backup::repository::RepositoryError;
use tidegate_backup::{BackupError, BackupMonitor, RepositoryGuard};
use tidegate_cloud_config::{CloudConfig, Sink};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::tasks::{self, Tasks};
use tidegate_history::{History, HistoryError};
use tidegate_store::stored::{FileError, listing};

/// The remedy for damage that cannot be healed.
const ACCEPT: &str = "to go on without it, run \"tidegate backup repair --accept-loss\"";

pub const FILE: &str = "scrub";
const FORMAT: StateFormat = StateFormat::new("scrub", 1, 16 << 20);

/// The pauses between two looks. They are short after the start, when the parts read their files, and long if a look
/// takes long.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const USUAL_PAUSE: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const PAUSE_PER_WORK: u32 = 20;

/// Healed files stay listed for a day. Whatever the clock does, they stay for this much running time.
const LISTED_FOR_MIN: Duration = Duration::from_secs(3600);

/// Reads and heals the files of the embedded broker, which only the commands' crate links. Its argument gets the bytes
/// that were read, and ends the check with `false`.
pub type BrokerCheck = Box<dyn Fn(&mut dyn FnMut(u64) -> bool) -> io::Result<()> + Send + Sync>;

pub struct Scrubber {
    config: CloudConfig,
    clock: Clock,
    /// Empty while no server runs.
    parts: OnceLock<RunningParts>,
    broker: OnceLock<BrokerCheck>,
    /// Locked during a look, before the others.
    watch: Mutex<Watch>,
    saved: Mutex<SavedScrub>,
    progress: Mutex<Progress>,
    /// Signals a change of `progress.wanted` or `progress.is_stopping`.
    changed: Condvar,
}

pub(crate) struct RunningParts {
    pub history: Option<Arc<History>>,
    pub backup: BackupMonitor,
}

struct Watch {
    healer: Healer,
    /// The content of the file.
    written: Option<SavedScrub>,
    /// When the saved damage has last changed, or was loaded.
    listed_at: Instant,
}

#[derive(Default)]
struct Progress {
    /// The repair that has yet to begin.
    wanted: Option<RepairRequest>,
    repairs_requested: u64,
    repairs_done: u64,
    read_bytes: u64,
    is_stopping: bool,
}

#[derive(Debug, thiserror::Error)]
enum ScrubError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    File(#[from] FileError),
    #[error(transparent)]
    History(#[from] HistoryError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    #[error("the sink has not recovered {}: {reason}", lane.display())]
    NotRecovered { lane: PathBuf, reason: String },
}

impl ScrubError {
    fn is_behind_backup(&self) -> bool {
        matches!(self, Self::Backup(BackupError::WentBack { .. }))
    }
}

impl Scrubber {
    /// Loads the list of damage, and heals the state files. The caller has locked the data directory, and no part of the
    /// cloud has read its files yet. Blocks on disk I/O, and on the backup if there is damage.
    pub fn open(config: &CloudConfig, clock: &Clock) -> Arc<Self> {
        let path = config.cloud.data_dir.join(FILE);
        let existed = path.exists();
        let written: Option<SavedScrub> = FORMAT.load(&path);
        if existed && written.is_none() {
            damage::healed(&path, "the file was damaged; the server checks everything again");
        }
        let first = || SavedScrub { due_ms: clock.unix_ms().saturating_add(DAY_MS), ..SavedScrub::default() };
        let saved = written.clone().unwrap_or_else(first);
        damage::resume(&saved.damage, &saved.accepted);
        state_files::check_stopped(config, saved.alerts_file.as_deref());
        Arc::new(Self {
            config: config.clone(),
            clock: clock.clone(),
            parts: OnceLock::new(),
            broker: OnceLock::new(),
            watch: Mutex::new(Watch { healer: Healer::default(), written, listed_at: Instant::now() }),
            saved: Mutex::new(saved),
            progress: Mutex::default(),
            changed: Condvar::new(),
        })
    }

    /// Starts the threads. A shutdown does not wait for them, because they may end at any point.
    pub(crate) fn start(self: &Arc<Self>, tasks: &Tasks, parts: RunningParts) {
        self.parts.get_or_init(|| parts);
        let [healing, reading, scrubber] = [self, self, self].map(Arc::clone);
        let started = tasks::thread("healer", move || healing.keep_looking())
            .and_then(|_| tasks::thread("scrubber", move || reading.keep_reading()));
        if let Err(error) = started {
            self.saved.lock().problem = Some(format!("cannot start a thread: {error}; check the system's limits"));
        }
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("scrubber", async move {
            stopping.cancelled().await;
            scrubber.progress.lock().is_stopping = true;
            scrubber.changed.notify_all();
        });
    }

    pub fn watch_broker(&self, check: BrokerCheck) {
        self.broker.get_or_init(|| check);
    }

    pub fn status(&self) -> ScrubStatus {
        let Progress { repairs_requested, repairs_done, read_bytes, .. } = *self.progress.lock();
        let saved = self.saved.lock();
        let problem = saved.problem.clone();
        ScrubStatus { complete_ms: saved.complete_ms, problem, read_bytes, repairs_requested, repairs_done }
    }

    /// Asks the running scrubber for a repair. Requests that wait together share one.
    pub(crate) fn request_repair(&self, request: RepairRequest) {
        let mut progress = self.progress.lock();
        progress.wanted.get_or_insert(request).accept_loss |= request.accept_loss;
        progress.repairs_requested += 1;
        self.changed.notify_all();
    }

    /// Reads and heals everything, on this thread.
    pub fn repair(&self, request: RepairRequest) {
        self.saved.lock().position = None;
        self.read(Speed::Full, if request.accept_loss { Effort::AcceptLoss } else { Effort::Repair });
    }

    fn keep_reading(&self) {
        loop {
            self.wait_for_repair(USUAL_PAUSE);
            let mut progress = self.progress.lock();
            let wanted = progress.wanted.take();
            let requested = progress.repairs_requested;
            drop(progress);
            if let Some(request) = wanted {
                self.repair(request);
            }
            if self.is_stopping() {
                return;
            }
            self.progress.lock().repairs_done = requested;
            if self.saved.lock().is_due(self.clock.unix_ms()) {
                self.read(Speed::Limited, Effort::Repair);
            }
        }
    }

    fn read(&self, speed: Speed, effort: Effort) {
        let Some(mut errors) = pass::run(self, speed, effort) else { return };
        let mut watch = self.watch.lock();
        errors.extend(watch.healer.look(self, effort).err());
        // This comes after the look, which heals from the repository that is left.
        if effort == Effort::AcceptLoss && errors.iter().any(ScrubError::is_behind_backup) {
            errors.retain(|error| !error.is_behind_backup());
            errors.extend(self.leave_repository().err());
        }
        let now_ms = self.clock.unix_ms();
        let mut saved = self.saved.lock();
        saved.end_pass(errors.first().map(ToString::to_string), now_ms);
        if self.parts.get().is_none() {
            // Only a running server reads the broker's files.
            saved.due_ms = now_ms;
            saved.position = None;
        }
        drop(saved);
        self.save(&mut watch);
    }

    fn leave_repository(&self) -> Result<(), ScrubError> {
        let mut guard = self.lock_repository();
        tidegate_backup::start_next_repository(&self.config)?;
        tracing::warn!("an operator has accepted that this server is behind its backup; starting a new repository");
        if let Some(guard) = &mut guard {
            guard.reopen();
        }
        Ok(())
    }

    /// Returns `None` while no server runs.
    fn lock_repository(&self) -> Option<RepositoryGuard<'_>> {
        self.parts.get()?.backup.lock_repository()
    }

    fn keep_looking(&self) {
        let started = Instant::now();
        while !self.is_stopping() {
            let mut watch = self.watch.lock();
            let begun = Instant::now();
            match watch.healer.look(self, Effort::Routine) {
                Ok(()) => damage::mark_complete(),
                Err(error) => tracing::debug!(%error, "cannot look for damage everywhere; the next pass reports that"),
            }
            self.save(&mut watch);
            drop(watch);
            let pause = if started.elapsed() < USUAL_PAUSE {
                FIRST_PAUSE
            } else {
                (begun.elapsed() * PAUSE_PER_WORK).clamp(USUAL_PAUSE, PAUSE_MAX)
            };
            self.changed.wait_while_for(&mut self.progress.lock(), |progress| !progress.is_stopping, pause);
        }
        self.save(&mut self.watch.lock());
    }

    /// Writes the file if its content has changed, and lets healed files leave the list.
    fn save(&self, watch: &mut Watch) {
        let now_ms = self.clock.unix_ms();
        let listed = watch.healer.others();
        let alerts_file = state_files::alerts_path(&self.config).filter(|path| path.exists());
        let mut saved = self.saved.lock();
        if alerts_file.is_some() || self.parts.get().is_none() {
            saved.alerts_file = alerts_file;
        }
        saved.accepted = damage::accepted();
        if listed != saved.damage {
            saved.damage = listed;
            saved.damage_ms = now_ms;
            watch.listed_at = Instant::now();
        } else if now_ms.abs_diff(saved.damage_ms) > DAY_MS.unsigned_abs() && watch.listed_at.elapsed() > LISTED_FOR_MIN
        {
            listed.iter().filter(|damage| damage.is_healed).for_each(damage::forget);
        }
        let current = saved.clone();
        drop(saved);
        if watch.written.as_ref() != Some(&current) {
            match FORMAT.write(&self.config.cloud.data_dir.join(FILE), &current) {
                Ok(()) => watch.written = Some(current),
                Err(error) => tracing::debug!(%error, "cannot save the scrubber's state; retrying"),
            }
        }
    }

    /// Sleeps for `time`, unless a repair is wanted or the server stops.
    fn wait_for_repair(&self, time: Duration) {
        let is_idle = |progress: &mut Progress| progress.wanted.is_none() && !progress.is_stopping;
        self.changed.wait_while_for(&mut self.progress.lock(), is_idle, time);
    }

    fn is_stopping(&self) -> bool {
        self.progress.lock().is_stopping
    }

    /// Returns the directories of the lanes of all files sinks, sorted.
    fn lanes(&self, errors: &mut Vec<ScrubError>) -> Vec<PathBuf> {
        let mut lanes = Vec::new();
        for sink in &self.config.sinks {
            let Sink::Files(files) = sink else { continue };
            match listing::lanes(&files.dir) {
                Ok(found) => lanes.extend(found),
                Err(error) => errors.push(error.into()),
            }
        }
        lanes.sort_unstable();
        lanes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn state_of_the_scrubber_matches_its_sample() {
        Sample::named("scrub.json").check_state_file::<SavedScrub>(FORMAT, Unknown::FieldsIgnored);
    }
}
