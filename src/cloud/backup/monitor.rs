//! Runs the rounds on a thread of their own, and tells how they go.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;

use super::BackupError;
use super::history_copy::{HistoryCopier, HistorySource};
use super::round::{Progress, Rounds};
use tidegate_api::status::BackupStatus;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::duration::signed_millis;
use tidegate_common::sys::tasks::{self, Tasks};

/// Time without progress after which a backup without an error counts as hanging.
const HANGS_AFTER: Duration = Duration::from_secs(900);

/// The first pause while a round waits for a lane or for history, as after a start. It then doubles.
const WAITING_PAUSE_MIN: Duration = Duration::from_secs(1);

/// The state of the backup, for the status and the alerts. Cheap to clone.
#[derive(Clone, Default)]
pub struct BackupMonitor(Option<Arc<Monitored>>);

/// No round runs while this lives.
pub struct RepositoryGuard<'m>(MutexGuard<'m, Rounds>);

struct Monitored {
    place: String,
    clock: Clock,
    history: Arc<OnceLock<HistorySource>>,
    /// Locked during a round, before `state`.
    rounds: Mutex<Rounds>,
    state: Mutex<MonitorState>,
}

#[derive(Default)]
struct MonitorState {
    /// When the last round that copied everything started, and the last one that copied the fleet's state.
    complete_at: Option<Instant>,
    state_at: Option<Instant>,
    /// When the last round ended that did not wait, or this process started.
    advanced_at: Option<Instant>,
    has_run: bool,
    problem: Option<String>,
    warning: Option<String>,
    repository: Option<String>,
    other_repositories: Vec<String>,
}

impl BackupMonitor {
    /// Starts the thread that makes the backup, if `config` has one. A shutdown does not wait for it, because a round
    /// may end at any point.
    pub fn start(tasks: &Tasks, config: &CloudConfig, clock: &Clock) -> Self {
        let Some(place) = config.backup.place() else { return Self(None) };
        let history = Arc::new(OnceLock::new());
        let rounds = Rounds::new(config.clone(), clock.clone(), Handle::current(), HistoryCopier::new(history.clone()));
        let usual_pause = rounds.pause();
        let state = Mutex::new(MonitorState { advanced_at: Some(Instant::now()), ..MonitorState::default() });
        let monitored = Arc::new(Monitored { place, clock: clock.clone(), history, rounds: Mutex::new(rounds), state });
        let stopping = tasks.stopping().clone();
        let monitor = monitored.clone();
        let (wake, woken) = std::sync::mpsc::sync_channel::<()>(0);
        let work = move || {
            let mut pause = Duration::ZERO;
            while woken.recv_timeout(pause) != Err(std::sync::mpsc::RecvTimeoutError::Disconnected) {
                let mut rounds = monitor.rounds.lock();
                let started = Instant::now();
                let result = rounds.run();
                if stopping.is_cancelled() {
                    return;
                }
                pause = match result {
                    Ok(Progress::Behind) => Duration::ZERO,
                    Ok(Progress::Waiting) => (pause * 2).max(WAITING_PAUSE_MIN).min(usual_pause),
                    _ => usual_pause,
                };
                monitor.record(&result, started, &rounds);
                MutexGuard::unlock_fair(rounds);
            }
        };
        // At a lower priority, a busy machine would keep the fleet's changes out of the backup for minutes.
        if let Err(error) = tasks::thread("backup", work) {
            monitored.state.lock().problem = Some(format!("cannot start a thread: {error}; check the system's limits"));
        }
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("backup", async move {
            stopping.cancelled().await;
            drop(wake);
        });
        Self(Some(monitored))
    }

    /// No round is complete before this call.
    pub fn set_history(&self, source: HistorySource) {
        if let Some(monitored) = &self.0 {
            monitored.history.get_or_init(|| source);
        }
    }

    /// Blocks until a running round has ended. Returns `None` if no backup is configured.
    pub fn lock_repository(&self) -> Option<RepositoryGuard<'_>> {
        Some(RepositoryGuard(self.0.as_ref()?.rounds.lock()))
    }

    /// Returns `None` if no backup is configured.
    pub fn status(&self) -> Option<BackupStatus> {
        let monitored = self.0.as_ref()?;
        let state = monitored.state.lock();
        let silence = state.advanced_at.map(|at| at.elapsed()).filter(|silence| *silence > HANGS_AFTER);
        let hanging = silence.map(|silence| {
            let minutes = silence.as_secs() / 60;
            format!("it has not advanced for {minutes} minutes; check that its place answers, and that the sinks work")
        });
        let unix_ms = |at: Instant| monitored.clock.unix_ms() - signed_millis(at.elapsed());
        Some(BackupStatus {
            place: monitored.place.clone(),
            complete_ms: state.complete_at.map(unix_ms),
            state_ms: state.state_at.map(unix_ms),
            problem: state.problem.clone().or(hanging),
            warning: state.warning.clone(),
            repository: state.repository.clone(),
            other_repositories: state.other_repositories.clone(),
        })
    }

    /// Returns whether the first round of this process has yet to end.
    pub fn is_starting(&self) -> bool {
        self.0.as_ref().is_some_and(|monitored| !monitored.state.lock().has_run)
    }
}

impl RepositoryGuard<'_> {
    /// Fails if a round has found that the repository has a later state than this server.
    pub fn ensure_not_behind(&self) -> Result<(), BackupError> {
        self.0.ensure_not_behind()
    }

    /// Makes the next round copy whatever the repository lacks, as after a repair.
    pub fn copy_soon(&mut self) {
        self.0.invalidate();
    }

    /// Copies whatever the repository lacks, on this thread.
    pub fn copy_now(&mut self) -> Result<(), BackupError> {
        self.0.invalidate();
        while self.0.run()? == Progress::Behind {}
        Ok(())
    }

    /// Makes the next round look for this server's repository again.
    pub fn reopen(&mut self) {
        self.0.reopen();
    }
}

impl Monitored {
    fn record(&self, result: &Result<Progress, BackupError>, started: Instant, rounds: &Rounds) {
        let problem = result.as_ref().err().map(ToString::to_string);
        let mut state = self.state.lock();
        match (&state.problem, &problem) {
            (None, Some(error)) => tracing::warn!(error, "the backup has failed; retrying"),
            (Some(_), None) => tracing::info!("the backup works again"),
            _ => {}
        }
        if result.is_ok() {
            state.state_at = Some(started);
        }
        if matches!(result, Ok(Progress::Complete)) {
            state.complete_at = Some(started);
        }
        if !matches!(result, Ok(Progress::Waiting)) {
            state.advanced_at = Some(Instant::now());
        }
        state.has_run = true;
        state.problem = problem;
        state.warning.clone_from(&rounds.purger.warning);
        state.repository = rounds.repository().map(|repository| repository.name().to_owned());
        state.other_repositories.clone_from(&rounds.other_repositories);
    }
}
