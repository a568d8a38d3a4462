//! Copies the server to a directory or a bucket while it runs, and makes a new server from that copy.
//!
//! ```text
//! cloud.toml and its files ─┐                     latest         names the newest snapshot
//! control topics ───────────┼─► round ─► Store ─► objects/NAME   a snapshot, or a piece of a file or a topic
//! the files sinks' lanes ───┘                        └─► restore
//! ```
//! A *snapshot* lists all objects of one state of the server. A *round* looks for changes, writes only the objects that
//! are new or gone, and then the next snapshot. The first snapshot of each of the last seven days stays, because a backup also
//! copies mistakes.
//!
//! The lanes' topics are not copied. The gateways have those events, and the restored audit asks for them.
//!
//! Architecture invariants:
//! - The server cannot read its own backup. It continues from its copy of the last snapshot.
//! - An object is never changed once a snapshot names it, and is deleted only when no kept snapshot does.
//! - A server writes only while `latest` names its own last snapshot. So a restored server and its original, or a
//!   server that went back in time, never delete each other's objects.

mod capture;
pub mod keys;
mod pieces;
pub mod restore;
mod round;
pub mod snapshot;
pub mod store;
mod topics;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;

use self::round::{Progress, Rounds};
use tidegate_api::status::BackupStatus;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::duration::signed_millis;
use tidegate_common::sys::tasks::{self, Tasks};
use tidegate_pulsar::admin_error::AdminError;
use tidegate_store::sinks::bucket::BucketError;
use tidegate_store::stored::FileError;
use tidegate_topics::TopicError;

/// Time beyond the interval after which a backup without an error counts as hanging.
const HANGS_AFTER: Duration = Duration::from_secs(600);

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("cannot use {0}; check the path, the disk and the permissions")]
    File(#[from] FileError),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Topic(#[from] TopicError),
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error("backup.public_key is not a valid key; run \"tidegate backup key\"")]
    InvalidKey,
    #[error("{place} holds no backup; check its name, and that it is mounted")]
    Empty { place: String },
    #[error("{place} no longer holds this server's backup; mount it, or delete {} to start a new one", state.display())]
    Emptied { place: String, state: PathBuf },
    #[error(
        "{place} holds the backup of another server, or of another time of this one; restore from it, or name an empty \
         place in [backup]"
    )]
    Foreign { place: String },
    #[error("the passphrase does not open the backup, or its snapshot is damaged; use the one that came with the key")]
    Passphrase,
    #[error("the backup is from another version of Tidegate; use the version that wrote it")]
    Version,
    #[error(
        "the object {name} of the backup is missing; let its server run, which copies it again, or else use --before"
    )]
    Missing { name: String },
    #[error("the object {name} of the backup is damaged; if its server runs, delete the object, or else use --before")]
    Damaged { name: String },
    #[error("the backup has no snapshot from before that time; \"tidegate backup verify\" lists them")]
    NoSnapshot,
    #[error(
        "{} belongs to another server, and nothing is overwritten; restore on a new machine or to an empty directory. \
         To undo a \"tidegate init\" that you ran by mistake, see docs/how-to/disasters.md",
        path.display()
    )]
    InUse { path: PathBuf },
    #[error("the backup names the file {name:?}, which is no plain relative path; do not trust this backup")]
    UnsafeName { name: String },
}

/// The state of the backup, for the status and the alerts. Cheap to clone.
#[derive(Clone, Default)]
pub struct BackupMonitor(Option<Arc<Monitored>>);

struct Monitored {
    place: String,
    interval: Duration,
    clock: Clock,
    state: Mutex<MonitorState>,
}

struct MonitorState {
    /// When the last round that copied everything started.
    complete_at: Option<Instant>,
    /// When the last round ended, or this process started.
    ended_at: Instant,
    has_run: bool,
    problem: Option<String>,
}

impl BackupMonitor {
    /// Starts the thread that makes the backup, if `config` has one. A shutdown does not wait for it, because a round
    /// may end at any point.
    pub fn start(tasks: &Tasks, config: &CloudConfig, clock: &Clock) -> Self {
        let Some(place) = config.backup.place() else { return Self(None) };
        let interval = config.backup.interval;
        let state = MonitorState { complete_at: None, ended_at: Instant::now(), has_run: false, problem: None };
        let monitored = Arc::new(Monitored { place, interval, clock: clock.clone(), state: Mutex::new(state) });
        let runtime = Handle::current();
        let stopping = tasks.stopping().clone();
        let mut rounds = Rounds::new(config.clone(), clock.clone(), runtime.clone(), stopping.clone());
        let monitor = monitored.clone();
        let (wake, woken) = std::sync::mpsc::sync_channel::<()>(0);
        let work = move || {
            loop {
                let started = Instant::now();
                let result = rounds.run();
                if stopping.is_cancelled() {
                    return;
                }
                let pause = if matches!(result, Ok(Progress::Behind)) { Duration::ZERO } else { interval };
                monitor.record(result, started);
                if woken.recv_timeout(pause) == Err(std::sync::mpsc::RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        };
        if let Err(error) = tasks::background_thread("backup", work) {
            monitored.state().problem = Some(format!("cannot start a thread: {error}; check the system's limits"));
        }
        let stopping = tasks.stopping().clone();
        tasks.spawn_contained("backup", async move {
            stopping.cancelled().await;
            drop(wake);
        });
        Self(Some(monitored))
    }

    /// Returns `None` if no backup is configured.
    pub fn status(&self) -> Option<BackupStatus> {
        let monitored = self.0.as_ref()?;
        let state = monitored.state();
        let silence = state.ended_at.elapsed();
        let hanging = (silence > monitored.interval + HANGS_AFTER).then(|| {
            format!("it has not advanced for {} minutes; check that its place answers", silence.as_secs() / 60)
        });
        Some(BackupStatus {
            place: monitored.place.clone(),
            complete_ms: state.complete_at.map(|at| monitored.clock.unix_ms() - signed_millis(at.elapsed())),
            problem: state.problem.clone().or(hanging),
        })
    }

    /// Returns whether the first round of this process has yet to end.
    pub fn is_starting(&self) -> bool {
        self.0.as_ref().is_some_and(|monitored| !monitored.state().has_run)
    }
}

impl Monitored {
    fn record(&self, result: Result<Progress, BackupError>, started: Instant) {
        let problem = result.as_ref().err().map(ToString::to_string);
        let mut state = self.state();
        match (&state.problem, &problem) {
            (None, Some(error)) => tracing::warn!(error, "the backup has failed; retrying"),
            (Some(_), None) => tracing::info!("the backup works again"),
            _ => {}
        }
        if matches!(result, Ok(Progress::Complete)) {
            state.complete_at = Some(started);
        }
        state.ended_at = Instant::now();
        state.has_run = true;
        state.problem = problem;
    }

    fn state(&self) -> MutexGuard<'_, MonitorState> {
        self.state.lock()
    }
}
