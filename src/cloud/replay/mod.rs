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
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use self::request::ReplayPlan;
pub use self::request::{ReplayRequest, Target};
use self::run::{ReplayError, ReplayTask};
use self::target::{CHUNKS_MAX, Copier, Sink};
use crate::store::senders::Senders;
use crate::topics::{Cluster, EntryId, TopicError};
use tidegate_api::replays::{ReplayState, ReplayView};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::CloudConfig;
use tidegate_pulsar::names;

/// Maximum number of concurrent replays, including paused ones. Bounds the load on the broker.
pub const RUNNING_MAX: usize = 4;

/// Maximum number of replays in the list, including finished ones.
const LISTED_MAX: usize = 100;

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
    paused: watch::Sender<bool>,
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
    ended: Option<(ReplayState, i64)>,
}

impl ReplayJob {
    pub fn set_paused(&self, is_paused: bool) {
        self.paused.send_replace(is_paused);
    }

    pub fn stop(&self) {
        self.stop.cancel();
    }

    fn update_progress(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress());
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_paused(&self) -> bool {
        *self.paused.borrow()
    }

    async fn wait_until_resumed(&self) {
        // Cannot fail: this job owns the sender.
        let _ = self.paused.subscribe().wait_for(|is_paused| !is_paused).await;
    }

    pub fn is_finished(&self) -> bool {
        self.progress().ended.is_some()
    }

    pub fn view(&self) -> ReplayView {
        let progress = self.progress().clone();
        let time = |ms| Timestamp::from_unix_ms(ms).to_string();
        let now = if self.is_paused() { ReplayState::Paused } else { ReplayState::Running };
        ReplayView {
            id: self.id.clone(),
            state: progress.ended.map_or(now, |(state, _)| state),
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
            ended: progress.ended.map(|(_, ms)| time(ms)),
        }
    }
}

impl Replays {
    pub fn new(tasks: &Tasks, config: &CloudConfig, senders: Senders, clock: &Clock) -> Result<Self, TopicError> {
        Ok(Self(Arc::new(Inner {
            cluster: Cluster::of(&config.pulsar)?,
            clock: clock.clone(),
            tenant: config.pulsar.tenant.clone(),
            lanes: config.lanes.iter().map(|lane| lane.name.clone()).collect(),
            senders,
            tasks: tasks.clone(),
            jobs: Mutex::default(),
        })))
    }

    pub fn jobs(&self) -> MutexGuard<'_, VecDeque<Arc<ReplayJob>>> {
        self.0.jobs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Validates `request` against the tenant and the lanes of this process.
    pub fn plan(&self, request: &ReplayRequest) -> Result<ReplayPlan, String> {
        let lanes: Vec<&str> = self.0.lanes.iter().map(String::as_str).collect();
        request::plan(request, &self.0.tenant, &lanes)
    }

    /// Starts a replay, or returns `None` if [`RUNNING_MAX`] replays are already running.
    pub fn start(&self, plan: ReplayPlan, by: &str) -> Option<(Arc<ReplayJob>, Option<Download>)> {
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
            paused: watch::Sender::new(false),
            progress: Mutex::default(),
        });
        jobs.push_back(job.clone());
        if jobs.len() > LISTED_MAX
            && let Some(oldest) = jobs.iter().position(|job| job.is_finished())
        {
            jobs.remove(oldest);
        }
        drop(jobs);
        let (cluster, clock) = (self.0.cluster.clone(), self.0.clock.clone());
        let mut download = None;
        let sink = match &job.plan.target {
            Target::Count => Sink::Discard,
            Target::Download => {
                let (out, pieces) = mpsc::channel(CHUNKS_MAX);
                download = Some(pieces);
                Sink::Download { lines: Vec::new(), out }
            }
            Target::Topic(topic) => {
                Sink::Topic(Box::new(Copier::new(cluster.clone(), clock.clone(), topic.clone(), job.id.clone())))
            }
        };
        let source = job.plan.topic.rsplit_once("-partition-").map_or(&*job.plan.topic, |(topic, _)| topic);
        let is_lane = |lane: &String| [source, &job.plan.topic].contains(&&*names::lane_topic(&self.0.tenant, lane));
        let senders = self.0.lanes.iter().any(is_lane).then(|| self.0.senders.clone());
        let run = ReplayTask { job: job.clone(), cluster, senders, sink };
        self.0.tasks.spawn_contained("replay", run_replay(run, clock));
        Some((job, download))
    }

    pub fn find(&self, id: &str) -> Option<Arc<ReplayJob>> {
        self.jobs().iter().find(|job| job.id == id).cloned()
    }

    /// Returns all listed replays, newest first.
    pub fn list(&self) -> Vec<ReplayView> {
        self.jobs().iter().rev().map(|job| job.view()).collect()
    }
}

async fn run_replay(mut run: ReplayTask, clock: Clock) {
    let job = run.job.clone();
    let ended = job.stop.run_until_cancelled(run.run()).await;
    let (state, problem) = match ended {
        Some(Ok(())) => (ReplayState::Done, None),
        None => (ReplayState::Stopped, None),
        Some(Err(e @ ReplayError::ClientClosed)) => (ReplayState::Stopped, Some(e.to_string())),
        Some(Err(e)) => (ReplayState::Failed, Some(e.to_string())),
    };
    let (id, by) = (&job.id, &job.by);
    job.update_progress(|progress| {
        tracing::info!(replay = id, by, events = progress.events, problem, "replay ended with state {}", state.text());
        (progress.ended, progress.problem) = (Some((state, clock.unix_ms())), problem.clone());
    });
    if state != ReplayState::Done {
        let why = problem.unwrap_or_else(|| "the replay was stopped".to_owned());
        // The timeout keeps a client that has stopped reading from blocking shutdown.
        let _ = tokio::time::timeout(std::time::Duration::from_secs(5), run.sink.abort(&why)).await;
    }
}
