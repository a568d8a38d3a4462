//! Runs history and alerts in one cloud process, the *keeper*, and lets every other process ask it questions.
//!
//! History follows the files of one sink. The keeper is the process that stores the first lane in that sink, because
//! that process has the files. The keeper also holds the lock on the history's directory.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use self::candidate::Candidate;
use self::question::DirectoryError;
pub use self::question::{Answer, AnswerError, Question, TablesOutcome, TablesQuestion};
use self::relay::Relay;
use self::services::Services;
use tidegate_alerts::Conditions;
use tidegate_backup::BackupMonitor;
use tidegate_cloud_config::CloudConfig;
use tidegate_clusters::ClusterMonitor;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_control::Control;
use tidegate_history::History;
use tidegate_store::erasure::Erasures;
use tidegate_store::lane_monitor::LaneMonitor;
use tidegate_topics::TopicError;

mod candidate;
mod described;
mod dry_run;
mod question;
mod relay;
mod services;
mod watched;

/// Number of questions that are answered at a time.
const ANSWERS_MAX: usize = 4;
/// Time for which a further question waits for its turn.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);
/// While a process waits for the keeper's answer, it checks this often whether it has become the keeper itself.
const ROLE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Access to history and alerts, in whichever process they run. Cheap to clone.
#[derive(Clone)]
pub struct Keeper(Arc<Inner>);

struct Inner {
    config: CloudConfig,
    clock: Clock,
    erasures: Erasures,
    role: Mutex<Role>,
    answer_permits: Arc<Semaphore>,
    relay: Relay,
}

/// The current role of this process.
#[derive(Clone)]
enum Role {
    NotKeeper,
    Keeper(Services),
    /// This process should be the keeper, but cannot use the directory. It answers every question with that error.
    Failed(Arc<DirectoryError>),
}

impl Keeper {
    pub fn start(
        tasks: &Tasks,
        config: &CloudConfig,
        control: Control,
        monitors: Arc<[LaneMonitor]>,
        backup: BackupMonitor,
        clusters: ClusterMonitor,
        clock: Clock,
    ) -> Result<Self, TopicError> {
        let relay = Relay::new(tasks, config, &clock)?;
        let keeper = Self(Arc::new(Inner {
            config: config.clone(),
            clock,
            erasures: control.erasures.erasures.clone(),
            role: Mutex::new(Role::NotKeeper),
            answer_permits: Arc::new(Semaphore::new(ANSWERS_MAX)),
            relay,
        }));
        if let Some(dir) = config.history_dir()
            && let Some(sink) = config.local_files()
            && let Some(first_lane) = monitors.iter().find(|monitor| monitor.sink() == sink.name)
        {
            let candidate = Candidate {
                keeper: keeper.clone(),
                dir,
                sink_dir: sink.dir.clone(),
                first_lane: first_lane.clone(),
                descriptions: control.descriptions.clone(),
                conditions: Conditions::new(config, control, monitors.clone(), backup, clusters),
                stopping: tasks.stopping().clone(),
            };
            tasks.spawn_contained("history", candidate.run());
            tasks.spawn_contained("history relay", relay::run(keeper.clone(), tasks.clone()));
        }
        Ok(keeper)
    }

    pub fn config(&self) -> &CloudConfig {
        &self.0.config
    }

    pub fn clock(&self) -> &Clock {
        &self.0.clock
    }

    pub fn erasures(&self) -> &Erasures {
        &self.0.erasures
    }

    /// Returns the history if this process is the keeper.
    pub fn history(&self) -> Option<Arc<History>> {
        match self.role() {
            Role::Keeper(services) => Some(services.history),
            Role::NotKeeper | Role::Failed(_) => None,
        }
    }

    /// Answers `question` in this process if it is the keeper, and otherwise relays it.
    pub async fn ask(&self, question: Question) -> Result<Answer, AnswerError> {
        if !self.0.config.history.enabled {
            return Err(AnswerError::Disabled);
        }
        if !self.is_responsible() {
            tokio::select! {
                biased;
                answer = self.0.relay.ask(question.clone()) => return answer,
                // A process that has just started may become the keeper itself, and then nobody else answers.
                () = self.wait_until_responsible() => {}
            }
        }
        self.answer_here(question).await
    }

    async fn answer_here(&self, question: Question) -> Result<Answer, AnswerError> {
        let services = match self.role() {
            Role::Keeper(services) => services,
            Role::Failed(error) => return Err(AnswerError::Directory(error)),
            Role::NotKeeper => return Err(AnswerError::Moving),
        };
        let turn = timeout(TURN_TIMEOUT, self.0.answer_permits.clone().acquire_owned()).await;
        let Ok(Ok(permit)) = turn else { return Err(AnswerError::Busy) };
        // The blocking task holds the permit, because it goes on even if the client has left.
        let answering = spawn_blocking(move || {
            let _permit = permit;
            services.answer(question)
        });
        answering.await?
    }

    /// Returns whether this process is the one that must answer questions.
    fn is_responsible(&self) -> bool {
        !matches!(self.role(), Role::NotKeeper)
    }

    async fn wait_until_responsible(&self) {
        while !self.is_responsible() {
            sleep(ROLE_POLL_INTERVAL).await;
        }
    }

    fn role(&self) -> Role {
        self.0.role.lock().clone()
    }

    fn set_role(&self, role: Role) {
        *self.0.role.lock() = role;
    }
}
