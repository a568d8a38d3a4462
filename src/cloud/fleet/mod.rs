//! The cloud side of the control plane. Tracks fleet state, accepts operator requests, and runs rollouts in one leader
//! process.
//!
//! ```text
//!  operators ─ api ──► requests ─► writer ─► rollouts/config ────► reader ─► state (Rollouts, RecentChanges)
//!                          └─────► writer ─► rollouts/documents ─► reader ─► state (Documents)     ▲ every process
//!  gateways ─ api ──► joining ───► writer ─► rollouts/keys ──────► reader ─► state (Members)       │ has all state
//!                                            reports/gateways-… ────► reader ─► state (Fleet)         ▼
//!                                                                              │
//!  rollouts/lead ─► leader ─► controller: decides, appends, reads back ◄───────┤
//!                             └► sender: signs assignments ─► control/inbox-… ◄┘
//! ```
//! The rollout log is the only state, and its order is authoritative (`rollout`). A process acts on an event
//! only after reading it back. A process may crash at any point, and the next one resumes from the log. The control
//! plane is not on the data path: without its topics, the cloud still stores and streams events.
//!
//! All processes of a tenant must use the same Pulsar cluster. A log that is written in two clusters and replicated has
//! two different orders.
//!
//! Architecture invariants:
//! - The cloud holds only controller keys. It can choose among signed documents, but never create one.
//! - An inbox message is sent only while both the broker and the log confirm that this process is the leader, and only
//!   with the number that the log assigns.
//! - Reports are read only after the rollout log and the keys, and no body is read before its sender is authenticated.
//!   The leader acts on reports only after it has read them all.

pub mod joining;
pub mod models;
pub mod requests;
pub mod rollouts;
pub mod state;
mod topics;
pub mod views;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use self::joining::Joining;
use self::joining::permissions::{self, Permissions};
use self::requests::{bundles, device_lists};
use self::rollouts::{controller, document_checks, sender};
use self::state::membership::Refused;
use self::state::rollout::{Author, Event, EventKind};
use self::state::{ApplyResult, ControlState};
use self::topics::log_snapshot::{self, UnsavedEvents};
use self::topics::report_snapshot;
use self::views::metrics::{ControlMetrics, GatewayCollector};
use crate::store::lane_monitor::LaneMonitor;
use crate::store::senders::Senders;
use crate::topics::{
    Bookmark, Cluster, FanoutWriter, LeaderElection, LeaderLease, OutgoingMessage, READ_BACK_MAX, ReadBackWriter,
    TopicError, WriteError, Writer,
};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_common::sys::{files, random};
use tidegate_config::{CloudConfig, cloud};
use tidegate_fleet::artifact::keys::SECRET_KEY_FILE_BYTES_MAX;
use tidegate_fleet::artifact::{SecretKey, TrustStore};
use tidegate_pulsar::names;

/// Number of locks that serialize device commands. Gateways are hashed onto them, so a stuck write blocks only 1 in 64
/// gateways.
const COMMAND_LOCKS: usize = 64;

/// Interval between updates of the gauges that are computed from the state.
const METRICS_INTERVAL: Duration = Duration::from_secs(5);

/// Message property with the name of the operator who made the change.
const BY: &str = "tg_by";

#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("cannot use {key} {}: {why}", path.display())]
    File { key: &'static str, path: PathBuf, why: String },
    #[error("cannot use the policy file in control.policy: {0}")]
    Policy(String),
    #[error("invalid pulsar.service: {0}")]
    Service(#[from] TopicError),
}

/// Handle to the control plane's shared state. Cheap to clone.
#[derive(Clone)]
pub struct Control(Arc<Inner>);

struct Inner {
    config: tidegate_config::cloud::Control,
    tenant: String,
    cluster: Cluster,
    clock: Clock,
    /// Random name that identifies this process in the rollout log. Changes with every start.
    name: String,
    /// The controller key, which is read again with a bundle that does not list it.
    key: Mutex<Option<Arc<SecretKey>>>,
    /// The directory with the snapshots of the reports.
    snapshot_dir: PathBuf,
    pulsar: cloud::Pulsar,
    metrics: ControlMetrics,
    state: Mutex<SharedState>,
    /// Per-lane delivery monitors, which are notified when a gateway reports that it lost events.
    lanes: Arc<[LaneMonitor]>,
    senders: Senders,
    log: ReadBackWriter<ApplyResult>,
    documents: ReadBackWriter<Result<(), String>>,
    keys: ReadBackWriter<Result<(), Refused>>,
    /// Notified when the keys topic has been read, or has a new record.
    keys_changed: Notify,
    joining: Option<Joining>,
    is_join_required: bool,
    lane_topics: Vec<String>,
    permissions: Permissions,
    /// Publishes to each gateway's own Pulsar topics: one for its desired state and one for device commands.
    inboxes: FanoutWriter,
    /// Locks that allow one command at a time per gateway. Several gateways share each lock.
    command_locks: [tokio::sync::Mutex<()>; COMMAND_LOCKS],
}

#[derive(Default)]
struct SharedState {
    state: ControlState,
    topics: Vec<TopicProgress>,
    /// For each partition of the reports, their number since its last snapshot, and the last of them.
    unsaved_reports: BTreeMap<usize, (usize, Bookmark)>,
    unsaved_events: UnsavedEvents,
    is_leader: bool,
    term: Option<LeaderTerm>,
    election_problem: Option<String>,
    cleanup_problem: Option<String>,
    /// When each report rejection reason was last logged.
    rejection_logged_at: HashMap<&'static str, Instant>,
}

/// State that this process holds while it is the elected leader, the one cloud process that drives rollouts.
struct LeaderTerm {
    /// Handle that shows whether this process still holds the leadership that the Pulsar broker granted it.
    lease: LeaderLease,
    /// Leadership term number, recorded in the rollout log. It increases with each new leader.
    epoch: u64,
    name: String,
}

#[derive(Clone, Debug, Default)]
struct TopicProgress {
    /// Whether the topic has been read to its end at least once.
    is_read: bool,
    /// Whether the reader is caught up and has not been disconnected since.
    is_current: bool,
    /// When the reader caught up with the topic. While `is_current` is `true`, no later message has been missed.
    since: Option<Instant>,
    problem: Option<String>,
}

pub(crate) enum TopicState {
    Read,
    Reading,
    Problem(String),
}

/// Index of the rollout log's topic in `SharedState::topics`. The next constants index the other control topics.
pub(crate) const LOG: usize = 0;
pub(crate) const DOCUMENTS: usize = 1;
const KEYS: usize = 2;
/// The first partition of the reports. The others follow.
pub(crate) const REPORTS: usize = 3;

/// Error from appending an event to the rollout log. The event was either not applied or not confirmed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AppendError {
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("the change is stored and will take effect, but reading it back from the broker took more than {} s; check its \
         result later", READ_BACK_MAX.as_secs())]
    NotReadBack,
}

impl Control {
    /// Starts reading the control topics and competing for leadership, until `tasks` stops.
    pub fn start(
        tasks: &Tasks,
        config: &CloudConfig,
        lanes: Arc<[LaneMonitor]>,
        clock: &Clock,
        metrics: &Metrics,
    ) -> Result<Self, SetupError> {
        let control = &config.control;
        let key = control.controller_key.as_deref().map(secret_key).transpose()?;
        // The trust bundle replaces this before any topic is read.
        let trust = TrustStore::default();
        if let Some(path) = &control.policy {
            document_checks::read_policy(path).map_err(SetupError::Policy)?;
        }
        let joining = Joining::of(config)?;
        let (cluster, tenant) = (Cluster::of(&config.pulsar)?, config.pulsar.tenant.clone());
        let stop = tasks.stopping();
        let writer = |topic| Writer::new(cluster.clone(), topic, clock.clone(), stop.clone());
        let (log, log_work) = writer(names::rollouts_topic(&tenant));
        let (documents, documents_work) = writer(names::documents_topic(&tenant));
        let (keys, keys_work) = writer(names::keys_topic(&tenant));
        tasks.spawn_contained("control keys", keys_work);
        tasks.spawn_contained("control log", log_work);
        tasks.spawn_contained("control documents", documents_work);
        let shared = SharedState::new(&trust);
        let inboxes = FanoutWriter::new(tasks, cluster.clone(), clock.clone());
        let this = Self(Arc::new(Inner {
            config: control.clone(),
            lane_topics: config.lanes.iter().map(|lane| names::lane_topic(&tenant, &lane.name)).collect(),
            tenant,
            cluster,
            clock: clock.clone(),
            name: random::hex16(),
            key: Mutex::new(key.map(Arc::new)),
            snapshot_dir: config.cloud.data_dir.clone(),
            pulsar: config.pulsar.clone(),
            metrics: ControlMetrics::new(metrics),
            state: Mutex::new(shared),
            lanes,
            senders: Senders::new(config, clock.clone())?,
            log: ReadBackWriter::new(log),
            documents: ReadBackWriter::new(documents),
            keys: ReadBackWriter::new(keys),
            keys_changed: Notify::new(),
            permissions: Permissions::new(config, joining.as_ref().is_some_and(Joining::has_broker_tokens)),
            joining,
            is_join_required: config.join.required,
            inboxes,
            command_locks: [const { tokio::sync::Mutex::const_new(()) }; COMMAND_LOCKS],
        }));
        tasks.spawn_contained("control readers", this.clone().read_topics(trust, tasks.stopping().clone()));
        this.spawn_leader_tasks(tasks);
        tasks.spawn_contained("control trust bundle", bundles::run(this.clone(), tasks.stopping().clone()));
        metrics.register(|registry| registry.register_collector(Box::new(GatewayCollector(this.clone()))));
        tasks.spawn_contained("control permissions", permissions::run(this.clone(), tasks.stopping().clone()));
        tasks.spawn_contained("control tag secrets", joining::tag_secrets::run(this.clone(), tasks.stopping().clone()));
        tasks.spawn_contained("control snapshots", report_snapshot::run(this.clone(), tasks.stopping().clone()));
        tasks.spawn_contained("control metrics", this.clone().update_metrics(tasks.stopping().clone()));
        Ok(this)
    }

    /// Periodically forgets silent gateways and updates the gauges that are computed from the state.
    async fn update_metrics(self, stop: CancellationToken) {
        let gauge = |n: usize| i64::try_from(n).unwrap_or(i64::MAX);
        let metrics = &self.0.metrics;
        while !stop.is_cancelled() {
            let (now, present_ms) = (self.now_ms(), self.present_ms());
            let (present, known, leads) = {
                let mut shared = self.lock();
                let forgotten = shared.state.forget_silent(now);
                if forgotten > 0 {
                    tracing::info!(
                        forgotten,
                        "removed gateways from the fleet list because nothing is assigned to them and they have been \
                         offline for a long time"
                    );
                }
                metrics.rollouts(&shared.state);
                metrics.members(&shared.state.members);
                let fleet = &shared.state.fleet;
                let present = fleet.after(None).filter(|(_, seen)| seen.is_present(now, present_ms)).count();
                (present, fleet.len(), shared.is_leader)
            };
            metrics.gateways(gauge(present), gauge(known.saturating_sub(present)));
            metrics.leader.set(i64::from(leads));
            let _ = tokio::time::timeout(METRICS_INTERVAL, stop.cancelled()).await;
        }
    }

    /// Joins the leader election. Does nothing if this process has no key for signing gateway updates.
    fn spawn_leader_tasks(&self, tasks: &Tasks) {
        if self.controller_key().is_none() {
            tracing::info!(
                "control.controller_key is not set; this process shows rollouts but cannot send configurations or \
                 models to gateways"
            );
            return;
        }
        let (held, holds) = watch::channel::<Option<LeaderLease>>(None);
        let lead = LeaderElection::new(self.0.cluster.clone(), names::leader_topic(&self.0.tenant));
        let (this, stop) = (self.clone(), tasks.stopping().clone());
        let waits = move |why: Option<String>| this.lock().election_problem = why;
        let this = self.clone();
        let has = move |h| {
            // Winning the election clears any earlier election problem.
            this.lock().election_problem = None;
            drop(held.send_replace(Some(h)));
        };
        tasks.spawn_contained("control leader election", lead.run(stop, has, waits));
        tasks.spawn_contained("controller", controller::run(self.clone(), holds.clone(), tasks.stopping().clone()));
        tasks.spawn_contained("control device lists", device_lists::run(self.clone(), tasks.stopping().clone()));
        tasks.spawn_contained("control log snapshots", log_snapshot::run(self.clone(), tasks.clone()));
        tasks.spawn_contained("control sender", sender::run(self.clone(), tasks.stopping().clone()));
    }

    /// Returns the table of tag secrets, which follows the keys topic.
    pub fn senders(&self) -> &Senders {
        &self.0.senders
    }

    fn lock(&self) -> MutexGuard<'_, SharedState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn controller_key(&self) -> Option<Arc<SecretKey>> {
        self.0.key.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn with<T>(&self, read: impl FnOnce(&ControlState) -> T) -> T {
        read(&self.lock().state)
    }

    /// Returns whether a control topic is being read for the first time, and none has a problem.
    pub(crate) fn is_starting(&self) -> bool {
        let topics = &self.lock().topics;
        topics.iter().any(|topic| !topic.is_read) && topics.iter().all(|topic| topic.problem.is_none())
    }

    pub(crate) fn topic_state(&self, which: usize) -> TopicState {
        match self.lock().progress(which) {
            TopicProgress { is_read: true, .. } => TopicState::Read,
            TopicProgress { problem: Some(why), .. } => TopicState::Problem(why),
            _ => TopicState::Reading,
        }
    }

    /// Returns the keys of the trust bundle.
    pub(crate) fn trust(&self) -> TrustStore {
        self.follow_bundle();
        self.with(|state| state.documents.trust().clone())
    }

    fn now_ms(&self) -> u64 {
        self.0.clock.unix_ms_or_zero()
    }

    /// Appends an event to the rollout log and waits until it has been read back and applied.
    ///
    /// An empty log is first initialized with a start event. `at_ms` is the event's timestamp.
    async fn append_at(&self, at_ms: u64, by: Author, what: EventKind) -> Result<ApplyResult, AppendError> {
        if self.with(|state| state.rollouts.index()) == 0 {
            // If two processes race here, the second start event is rejected.
            self.append_one(at_ms, by.clone(), EventKind::Begun { id: random::hex16() }).await?;
        }
        self.append_one(at_ms, by, what).await
    }

    async fn append_one(&self, at_ms: u64, by: Author, what: EventKind) -> Result<ApplyResult, AppendError> {
        let event = Event { at_ms, by, what };
        // Serializing strings, numbers and lists cannot fail.
        let payload = serde_json::to_vec(&event).unwrap_or_default().into();
        let message = OutgoingMessage { key: "event".to_owned(), properties: Vec::new(), payload };
        self.0.log.write(message, AppendError::NotReadBack).await
    }
}

impl SharedState {
    fn new(trust: &TrustStore) -> Self {
        let state = ControlState::new(trust.clone());
        Self { state, topics: vec![TopicProgress::default(); REPORTS + 1], ..Self::default() }
    }

    /// Returns the progress of a topic. That of [`REPORTS`] covers all partitions.
    fn progress(&self, which: usize) -> TopicProgress {
        let all = || self.topics.iter().skip(which).take(if which == REPORTS { usize::MAX } else { 1 });
        TopicProgress {
            is_read: all().all(|topic| topic.is_read),
            is_current: all().all(|topic| topic.is_current),
            since: all().map(|topic| topic.since).max().flatten(),
            problem: all().find_map(|topic| topic.problem.clone()),
        }
    }
}

fn secret_key(path: &Path) -> Result<SecretKey, SetupError> {
    let failed = |why: String| SetupError::File { key: "control.controller_key", path: path.to_owned(), why };
    let mut pem = zeroize::Zeroizing::new(Vec::new());
    files::read_secret_into(path, SECRET_KEY_FILE_BYTES_MAX, &mut pem)
        .map_err(|e| failed(format!("cannot be read: {e}")))?;
    SecretKey::from_pem(&pem).map_err(|e| failed(e.to_string()))
}
