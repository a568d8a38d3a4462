//! The cloud side of the control plane. Tracks fleet state, accepts operator requests, and runs rollouts in one leader
//! process.
//!
//! ```text
//!  operators ─ api ──► requests ─► writer ─► rollouts/config ────► reader ─► state (Rollouts, History)
//!                          └─────► writer ─► rollouts/documents ─► reader ─► state (Documents)     ▲ every process
//!  gateways ─ api ──► joining ───► writer ─► rollouts/keys ──────► reader ─► state (Members)       │ has all state
//!                                            reports/nodes ──────► reader ─► state (Fleet)         ▼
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

mod answers;
pub(crate) mod commands;
mod controller;
mod device_lists;
mod document_checks;
pub mod documents;
mod gate_monitor;
pub mod history;
mod inbox_retries;
pub(crate) mod joining;
mod key_pinning;
pub mod keys;
mod layers;
pub mod membership;
mod metrics;
pub(crate) mod model_assignment;
pub mod models;
pub(crate) mod node_filter;
pub(crate) mod node_requests;
pub mod node_view;
pub mod number_conflicts;
pub(crate) mod operator_requests;
mod permissions;
pub mod policy;
pub mod processes;
pub mod registry;
pub mod reports;
pub mod rollout;
mod sender;
mod snapshot;
pub mod state;
mod trust_check;
pub mod views;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::documents::UploadInfo;
use self::joining::Joining;
use self::membership::Refused;
use self::membership::record::{Record, RecordError};
use self::metrics::{ControlMetrics, GatewayCollector};
use self::permissions::Permissions;
use self::reports::ReportRejection;
use self::rollout::{Author, Event, EventKind};
use self::snapshot::Snapshot;
use self::state::{ApplyResult, ControlState};
use crate::store::lane_monitor::LaneMonitor;
use crate::store::senders::Senders;
use crate::topics::{
    self, Bookmark, Cluster, Entry, FanoutWriter, LeaderElection, LeaderLease, OutgoingMessage, READ_BACK_MAX,
    ReadBackWriter, TopicError, TopicEvent, WriteError, Writer,
};
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_common::sys::{files, random};
use tidegate_config::CloudConfig;
use tidegate_config::edge::Downlink;
use tidegate_fleet::artifact::keys::SECRET_KEY_FILE_BYTES_MAX;
use tidegate_fleet::artifact::{KeyError, SecretKey, TrustStore};
use tidegate_pulsar::names;

/// Number of locks that serialize device commands. Gateways are hashed onto them, so a stuck write blocks only 1 in 64
/// gateways.
const COMMAND_LOCKS: usize = 64;

/// Minimum interval between log lines about reports that were rejected for the same reason.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Interval between updates of the gauges that are computed from the state.
const METRICS_INTERVAL: Duration = Duration::from_secs(5);

/// Message property with the name of the operator who made the change.
const BY: &str = "tg_by";

/// Message property with the ID of a mark in the reports topic. See [`keys`].
const RELEASE_MARK: &str = "tg_release";

#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("cannot use {key} {}: {why}", path.display())]
    File { key: &'static str, path: PathBuf, why: String },
    #[error("cannot use the policy file in control.policy: {0}")]
    Policy(String),
    #[error("invalid key in [control]: {0}")]
    Keys(#[from] KeyError),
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
    key: Option<SecretKey>,
    snapshot_file: PathBuf,
    metrics: ControlMetrics,
    state: Mutex<SharedState>,
    /// Per-lane delivery monitors, which are notified when a gateway reports that it lost events.
    lanes: Arc<[LaneMonitor]>,
    senders: Senders,
    log: ReadBackWriter<ApplyResult>,
    documents: ReadBackWriter<Result<(), String>>,
    keys: ReadBackWriter<Result<(), Refused>>,
    joining: Option<Joining>,
    is_join_required: bool,
    lane_topics: Vec<String>,
    permissions: Permissions,
    release_marks: Writer,
    /// Publishes to each gateway's own Pulsar topics: one for its desired state and one for device commands.
    inboxes: FanoutWriter,
    /// Locks that allow one command at a time per gateway. Several gateways share each lock.
    command_locks: [tokio::sync::Mutex<()>; COMMAND_LOCKS],
}

#[derive(Default)]
struct SharedState {
    state: ControlState,
    topics: [TopicProgress; 4],
    /// The number of reports since the last snapshot, and the last of them.
    unsaved_reports: Option<(usize, Bookmark)>,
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
pub(crate) const REPORTS: usize = 2;
const KEYS: usize = 3;

/// Error from appending an event to the rollout log. The event was either not applied or not confirmed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AppendError {
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("the change is stored and will take effect, but reading it back from Pulsar took more than {} s; check its \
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
        let trust = TrustStore::new(&Downlink {
            root_keys: control.root_keys.clone(),
            artifact_keys: control.artifact_keys.clone(),
            release_keys: control.release_keys.clone(),
            // Listed only to give a precise error for a document that was signed with the controller key.
            controller_keys: key.iter().map(|key| key.public().to_string()).collect(),
            revoked: control.revoked.clone(),
            ..Downlink::default()
        })?;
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
        let (release_marks, marks_work) = writer(names::reports_topic(&tenant));
        tasks.spawn_contained("control keys", keys_work);
        tasks.spawn_contained("control release marks", marks_work);
        tasks.spawn_contained("control log", log_work);
        tasks.spawn_contained("control documents", documents_work);
        let shared = SharedState::new(&trust, config.join.required);
        let inboxes = FanoutWriter::new(tasks, cluster.clone(), clock.clone());
        let this = Self(Arc::new(Inner {
            config: control.clone(),
            lane_topics: config.lanes.iter().map(|lane| names::lane_topic(&tenant, &lane.name)).collect(),
            tenant,
            cluster,
            clock: clock.clone(),
            name: random::hex16(),
            key,
            snapshot_file: config.models.dir.join(snapshot::FILE),
            metrics: ControlMetrics::new(metrics),
            state: Mutex::new(shared),
            lanes,
            senders: Senders::new(config, clock.clone())?,
            log: ReadBackWriter::new(log),
            documents: ReadBackWriter::new(documents),
            keys: ReadBackWriter::new(keys),
            permissions: Permissions::new(config, joining.as_ref().is_some_and(Joining::has_broker_tokens)),
            joining,
            is_join_required: config.join.required,
            release_marks,
            inboxes,
            command_locks: [const { tokio::sync::Mutex::const_new(()) }; COMMAND_LOCKS],
        }));
        tasks.spawn_contained("control readers", this.clone().read_topics(trust, tasks.stopping().clone()));
        this.spawn_leader_tasks(tasks);
        metrics.register(|registry| registry.register_collector(Box::new(GatewayCollector(this.clone()))));
        tasks.spawn_contained("control permissions", permissions::run(this.clone(), tasks.stopping().clone()));
        tasks.spawn_contained("control snapshots", snapshot::run(this.clone(), tasks.stopping().clone()));
        tasks.spawn_contained("control metrics", this.clone().update_metrics(tasks.stopping().clone()));
        Ok(this)
    }

    /// Builds the state from the control topics until `stop` is canceled. Starts over, like a new process, if the
    /// broker has lost what was read.
    async fn read_topics(self, trust: TrustStore, stop: CancellationToken) {
        let path = self.0.snapshot_file.clone();
        let mut snapshot = tokio::task::spawn_blocking(move || Snapshot::load(&path)).await.unwrap_or_default();
        loop {
            self.read_until_rewound(snapshot.take(), stop.child_token()).await;
            if stop.is_cancelled() {
                return;
            }
            *self.lock() = SharedState::new(&trust, self.0.is_join_required);
            // Otherwise the next start finds out again.
            let _ = files::remove_if_exists(&self.0.snapshot_file);
        }
    }

    async fn read_until_rewound(&self, snapshot: Option<Snapshot>, stop: CancellationToken) {
        let tenant = &self.0.tenant;
        let [log_is_read, keys_are_read] = [(); 2].map(|()| CancellationToken::new());
        let follow = |topic: String, which: usize, take: fn(&Self, Entry), mut snapshot: Option<Snapshot>| {
            let (this, log_is_read, keys_are_read) = (self.clone(), log_is_read.clone(), keys_are_read.clone());
            let (rewound, last) = (stop.clone(), snapshot.as_ref().map(|snapshot| snapshot.last_report));
            let heard = move |heard| {
                if let Some(found) =
                    snapshot.take_if(|_| matches!(heard, TopicEvent::Message(_) | TopicEvent::CaughtUp))
                {
                    found.restore(&mut this.lock().state);
                    this.forward_progress();
                }
                match heard {
                    TopicEvent::Rewound => rewound.cancel(),
                    TopicEvent::Message(entry) => take(&this, entry),
                    TopicEvent::CaughtUp => {
                        this.caught_up(which);
                        match which {
                            LOG => log_is_read.cancel(),
                            KEYS => {
                                keys_are_read.cancel();
                                this.0.permissions.changed.notify_one();
                            }
                            _ => {}
                        }
                    }
                    TopicEvent::Problem(why) => this.set_problem(which, why),
                }
            };
            topics::tail_after(self.0.cluster.clone(), topic, last, stop.clone(), heard)
        };
        let log = follow(names::rollouts_topic(tenant), LOG, Self::handle_event, None);
        let documents = follow(names::documents_topic(tenant), DOCUMENTS, Self::handle_document, None);
        let keys = follow(names::keys_topic(tenant), KEYS, Self::handle_keys, None);
        // Reports are checked against the log and the pinned keys, so read those first.
        let reports = async {
            let both = async { tokio::join!(log_is_read.cancelled(), keys_are_read.cancelled()) };
            if stop.run_until_cancelled(both).await.is_some() {
                let snapshot = snapshot.filter(|snapshot| self.with(|state| snapshot.fits(state)));
                follow(names::reports_topic(tenant), REPORTS, Self::handle_report, snapshot).await;
            }
        };
        tokio::join!(Box::pin(keys), Box::pin(log), Box::pin(documents), Box::pin(reports));
    }

    /// Periodically forgets silent nodes and updates the gauges that are computed from the state.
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
        if self.0.key.is_none() {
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
        tasks.spawn_contained("control pins", key_pinning::run(self.clone(), tasks.stopping().clone()));
        tasks.spawn_contained("control device lists", device_lists::run(self.clone(), tasks.stopping().clone()));
        tasks.spawn_contained("control sender", sender::run(self.clone(), tasks.stopping().clone()));
    }

    /// Returns the table of tag secrets, which follows the keys topic.
    pub fn senders(&self) -> &Senders {
        &self.0.senders
    }

    fn lock(&self) -> MutexGuard<'_, SharedState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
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
        match self.lock().topics.get(which) {
            Some(TopicProgress { is_read: true, .. }) | None => TopicState::Read,
            Some(TopicProgress { problem: Some(why), .. }) => TopicState::Problem(why.clone()),
            Some(_) => TopicState::Reading,
        }
    }

    /// Returns the keys trusted to sign configurations and models. Fails until the latest key changes have been read
    /// from Pulsar.
    ///
    /// The error text gives only the cause. The caller must say what is unavailable.
    pub(crate) fn trust(&self) -> Result<TrustStore, String> {
        match self.topic_state(DOCUMENTS) {
            TopicState::Read => Ok(self.with(|state| state.documents.trust().clone())),
            TopicState::Reading => Err("it depends on the keyrings, which are still being read".to_owned()),
            TopicState::Problem(why) => Err(format!("it depends on the keyrings, which cannot be read: {why}")),
        }
    }

    fn now_ms(&self) -> u64 {
        self.0.clock.unix_ms_or_zero()
    }

    fn caught_up(&self, which: usize) {
        let mut shared = self.lock();
        let rollouts = &shared.state.rollouts;
        let is_headless = which == LOG && rollouts.index() > 0 && rollouts.log().is_none();
        let Some(topic) = shared.topics.get_mut(which) else { return };
        let since = topic.since.or_else(|| Some(Instant::now()));
        let now = TopicProgress { is_read: true, is_current: true, since, problem: None };
        let was_read = std::mem::replace(topic, now).is_read;
        if is_headless && !was_read {
            tracing::warn!(
                "the oldest events of the rollout log are missing, possibly deleted by Pulsar's retention; gateways may \
                 reject new configurations as outdated, so check them with `tidegate nodes`"
            );
        }
    }

    fn set_problem(&self, which: usize, why: String) {
        let mut shared = self.lock();
        let Some(topic) = shared.topics.get_mut(which) else { return };
        topic.is_current = false;
        // Log each distinct reason once, because the reader retries every few seconds.
        if topic.problem.as_ref() != Some(&why) {
            tracing::warn!(reason = why, "cannot read a control topic; retrying");
            topic.problem = Some(why);
        }
    }

    fn handle_event(&self, entry: Entry) {
        let mut shared = self.lock();
        shared.topics[LOG].problem = None;
        let previous_unknown = shared.state.unknown_event;
        let applied = shared.state.apply_event(entry.payload.as_deref());
        if shared.state.unknown_event != previous_unknown {
            tracing::error!(
                index = applied.index,
                "the rollout log has an event from a newer Tidegate version, so this process cannot manage rollouts; \
                 upgrade it"
            );
        }
        if !shared.is_leader {
            // A new leader sends all outstanding assignments anyway.
            shared.state.to_send.clear();
        }
        self.0.log.notify(&entry, applied);
    }

    fn handle_document(&self, entry: Entry) {
        let mut shared = self.lock();
        shared.topics[DOCUMENTS].problem = None;
        let by = entry.property(BY).unwrap_or_default().to_owned();
        let origin = UploadInfo { position: entry.position, by, at_ms: entry.published_ms };
        let stored = shared.state.apply_document(entry.payload.as_deref(), origin);
        if shared.topics[LOG].is_read {
            shared.state.trim_documents();
        }
        if let Err(refusal) = &stored {
            tracing::warn!(reason = %refusal, "skipping an invalid document, device list or keyring read from Pulsar");
        }
        if !shared.is_leader {
            shared.state.to_send.clear();
        }
        self.0.documents.notify(&entry, stored.map(|_| ()).map_err(|refusal| refusal.to_string()));
    }

    fn handle_keys(&self, entry: Entry) {
        let mut shared = self.lock();
        shared.topics[KEYS].problem = None;
        match Record::decode(entry.payload.as_deref().unwrap_or_default()) {
            Ok(record) => {
                let state = &mut shared.state;
                let applied = state.apply_record(record);
                for node in applied.iter().flatten() {
                    match state.members.get(node).and_then(|gateway| gateway.sender(self.0.is_join_required)) {
                        Some(sender) => self.0.senders.set(node.as_str(), sender),
                        None => self.0.senders.remove(node.as_str()),
                    }
                }
                if !state.members.cleanups().is_empty() {
                    self.0.permissions.changed.notify_one();
                }
                self.0.keys.notify(&entry, applied.map(drop));
            }
            Err(newer @ RecordError::Newer(_)) => {
                tracing::error!("{newer}");
                shared.state.newer_record = Some(newer.to_string());
            }
            Err(reason) => tracing::warn!(%reason, "skipping a message"),
        }
        // An incomplete table would make genuine events look forged.
        if shared.state.newer_record.is_none() {
            self.0.senders.set_read_through(entry.position);
        }
    }

    fn handle_report(&self, entry: Entry) {
        let mut shared = self.lock();
        shared.topics[REPORTS].problem = None;
        shared.unsaved_reports = Some((shared.unsaved_reports.map_or(1, |(reports, _)| reports + 1), entry.bookmark()));
        if let Some(mark) = entry.property(RELEASE_MARK) {
            return shared.state.apply_release_mark(mark);
        }
        let now = self.now_ms();
        // For backlog reports use the sender's timestamp, capped at now in case the gateway's clock runs ahead.
        let received_ms = if shared.topics[REPORTS].is_current { now } else { entry.published_ms.min(now) };
        shared.state.fleet.is_live = shared.topics[REPORTS].is_current;
        if let Err(dropped) = shared.state.apply_report(entry.key.as_deref(), entry.payload.as_deref(), received_ms) {
            // Reports from before this process started were counted and logged when they arrived.
            if shared.topics[REPORTS].is_read {
                self.0.metrics.dropped(dropped.code());
                shared.log_rejected_report(entry.key.as_deref(), &dropped);
            }
        }
        drop(shared);
        self.forward_progress();
    }

    /// Passes the progress that gateways have reported to the audits.
    fn forward_progress(&self) {
        let progress = std::mem::take(&mut self.lock().state.progress);
        for (node, progress) in progress {
            let lanes = self.0.lanes.iter().filter(|lane| **lane.lane() == *progress.lane);
            lanes.for_each(|lane| lane.report(&node, progress.clone()));
        }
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
    fn new(trust: &TrustStore, is_join_required: bool) -> Self {
        let mut state = ControlState::new(trust.clone());
        state.keys.is_join_required = is_join_required;
        Self { state, ..Self::default() }
    }

    fn log_rejected_report(&mut self, key: Option<&str>, dropped: &ReportRejection) {
        let now = Instant::now();
        let logged_at = self.rejection_logged_at.get(dropped.code());
        if logged_at.is_none_or(|told| now.duration_since(*told) >= REJECTION_LOG_INTERVAL) {
            self.rejection_logged_at.insert(dropped.code(), now);
            tracing::warn!(node = key, reason = %dropped, "rejected a gateway report; further rejections for the same \
                 reason are counted but not logged");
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
