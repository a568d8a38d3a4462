//! Replays events that a Pulsar topic still holds, and counts them, downloads them or copies them to another topic.
//!
//! ```text
//! request ─► plan ─► read each partition ─► unpack ─► filter ─► target: count, download or topic
//! ```
//! A replay reads through its own temporary subscription and acknowledges nothing. Its only effect on live consumers is
//! broker load: the number of running replays is limited, and so is the rate within a replay's range. Replays are not
//! persisted. After a restart, request the replay again from its last reported position.

mod request;
mod run;
mod target;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::request::{PlanError, ReplayPlan};
pub use self::request::{ReplayRequest, Target};
use self::run::{ReplayError, ReplayTask};
use self::target::{CHUNKS_MAX, Copier, Sink};
use tidegate_api::replays::{ReplayState, ReplayView};
use tidegate_cloud_config::CloudConfig;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_pulsar::names;
use tidegate_store::erasure::Erasures;
use tidegate_store::senders::Senders;
use tidegate_topics::{Cluster, EntryId, TopicError};

/// Maximum number of concurrent replays. Bounds the load on the broker.
pub const RUNNING_MAX: usize = 4;

/// Maximum number of replays in the list, including finished ones.
const LISTED_MAX: usize = 100;

/// Time limit for aborting a download, so that a client that has stopped reading cannot block shutdown.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Receiver for the chunks of a download's response body.
pub type Download = mpsc::Receiver<Result<Bytes, std::io::Error>>;

/// Registry of the running and recently finished replays of this process. Cheap to clone.
#[derive(Clone)]
pub struct Replays(Arc<Inner>);

struct Inner {
    cluster: Cluster,
    clock: Clock,
    tenant: String,
    lanes: Vec<String>,
    senders: Senders,
    erasures: Erasures,
    tasks: Tasks,
    jobs: Mutex<VecDeque<Arc<ReplayJob>>>,
}

/// State of one replay, shared between its task and the API.
pub struct ReplayJob {
    pub id: String,
    pub plan: ReplayPlan,
    by: String,
    started_ms: i64,
    stop: CancellationToken,
    progress: Mutex<Progress>,
}

#[derive(Clone, Debug, Default)]
struct Progress {
    partition: Option<u32>,
    /// Resume position: all events up to and including this entry have been written to the replay's target.
    at: Option<EntryId>,
    read: u64,
    events: u64,
    bytes: u64,
    unreadable: u64,
    forged: u64,
    problem: Option<String>,
    ending: Option<Ending>,
}

#[derive(Clone, Copy, Debug)]
struct Ending {
    state: ReplayState,
    at_ms: i64,
}

impl ReplayJob {
    pub fn stop(&self) {
        self.stop.cancel();
    }

    fn update_progress(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress());
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock()
    }

    pub fn is_finished(&self) -> bool {
        self.progress().ending.is_some()
    }

    pub fn view(&self) -> ReplayView {
        let progress = self.progress().clone();
        let time = |ms| Timestamp::from_unix_ms(ms).to_string();
        let state = progress.ending.map_or(ReplayState::Running, |ending| ending.state);
        ReplayView {
            id: self.id.clone(),
            state,
            topic: self.plan.topic.clone(),
            partition: progress.partition,
            at: progress.at.map(|at| format!("{}:{}", at.ledger, at.entry)),
            target: match &self.plan.target {
                Target::Count => "count".to_owned(),
                Target::Download => "download".to_owned(),
                Target::Topic(topic) => topic.clone(),
            },
            read: progress.read,
            events: progress.events,
            bytes: progress.bytes,
            unreadable: progress.unreadable,
            forged: progress.forged,
            problem: progress.problem,
            by: self.by.clone(),
            began: time(self.started_ms),
            ended: progress.ending.map(|ending| time(ending.at_ms)),
        }
    }
}

impl Replays {
    pub fn new(
        tasks: &Tasks,
        config: &CloudConfig,
        senders: Senders,
        erasures: Erasures,
        clock: &Clock,
    ) -> Result<Self, TopicError> {
        Ok(Self(Arc::new(Inner {
            cluster: Cluster::of(&config.pulsar)?,
            clock: clock.clone(),
            tenant: config.pulsar.tenant.clone(),
            lanes: config.all_lanes().into_iter().map(|lane| lane.name).collect(),
            senders,
            erasures,
            tasks: tasks.clone(),
            jobs: Mutex::default(),
        })))
    }

    pub fn jobs(&self) -> MutexGuard<'_, VecDeque<Arc<ReplayJob>>> {
        self.0.jobs.lock()
    }

    /// Validates `request` against the tenant and the lanes of this process.
    pub fn plan(&self, request: &ReplayRequest) -> Result<ReplayPlan, PlanError> {
        request::plan(request, &self.0.tenant, &self.0.lanes)
    }

    /// Starts a replay, or returns `None` if [`RUNNING_MAX`] replays are already running.
    pub fn start(&self, plan: ReplayPlan, by: &str) -> Option<(Arc<ReplayJob>, Option<Download>)> {
        let job = self.register(plan, by)?;
        let mut download = None;
        let sink = match &job.plan.target {
            Target::Count => Sink::Discard,
            Target::Download => {
                let (out, chunks) = mpsc::channel(CHUNKS_MAX);
                download = Some(chunks);
                Sink::Download { lines: Vec::new(), out }
            }
            Target::Topic(topic) => {
                let copier = Copier::new(self.0.cluster.clone(), self.0.clock.clone(), topic.clone(), job.id.clone());
                Sink::Topic(Box::new(copier))
            }
        };
        let senders = self.is_lane(&job.plan.topic).then(|| self.0.senders.clone());
        let erasures = self.0.erasures.clone();
        let task = ReplayTask { job: job.clone(), cluster: self.0.cluster.clone(), senders, erasures, sink };
        self.0.tasks.spawn_contained("replay", run_replay(task, self.0.clock.clone()));
        Some((job, download))
    }

    /// Adds a job to the list, unless too many are running.
    fn register(&self, plan: ReplayPlan, by: &str) -> Option<Arc<ReplayJob>> {
        let mut jobs = self.jobs();
        if jobs.iter().filter(|job| !job.is_finished()).count() >= RUNNING_MAX {
            return None;
        }
        let job = Arc::new(ReplayJob {
            id: random::hex16(),
            plan,
            by: by.to_owned(),
            started_ms: self.0.clock.unix_ms(),
            stop: self.0.tasks.stopping().child_token(),
            progress: Mutex::default(),
        });
        jobs.push_back(job.clone());
        if jobs.len() > LISTED_MAX
            && let Some(oldest) = jobs.iter().position(|job| job.is_finished())
        {
            jobs.remove(oldest);
        }
        Some(job)
    }

    /// Returns whether `topic` is the topic of a lane, or one of its partitions.
    fn is_lane(&self, topic: &str) -> bool {
        let without_partition = topic.rsplit_once("-partition-").map_or(topic, |(parent, _)| parent);
        let mut lane_topics = self.0.lanes.iter().map(|lane| names::lane_topic(&self.0.tenant, lane));
        lane_topics.any(|lane_topic| lane_topic == topic || lane_topic == without_partition)
    }

    pub fn find(&self, id: &str) -> Option<Arc<ReplayJob>> {
        self.jobs().iter().find(|job| job.id == id).cloned()
    }

    /// Returns all listed replays, newest first.
    pub fn list(&self) -> Vec<ReplayView> {
        self.jobs().iter().rev().map(|job| job.view()).collect()
    }
}

async fn run_replay(mut task: ReplayTask, clock: Clock) {
    let job = task.job.clone();
    let ended = job.stop.run_until_cancelled(task.run()).await;
    let (state, problem) = match ended {
        Some(Ok(())) => (ReplayState::Done, None),
        None => (ReplayState::Stopped, None),
        Some(Err(e @ ReplayError::ClientClosed)) => (ReplayState::Stopped, Some(e.to_string())),
        Some(Err(e)) => (ReplayState::Failed, Some(e.to_string())),
    };
    job.update_progress(|progress| {
        let events = progress.events;
        tracing::info!(replay = job.id, by = job.by, events, problem, "replay ended with state {}", state.text());
        progress.ending = Some(Ending { state, at_ms: clock.unix_ms() });
        progress.problem.clone_from(&problem);
    });
    if state != ReplayState::Done {
        let reason = problem.as_deref().unwrap_or("the replay was stopped");
        let _ = tokio::time::timeout(ABORT_TIMEOUT, task.sink.abort(reason)).await;
    }
}
