//! The config agent: feeds inputs to the trial state machine and performs its actions on the running gateway. It also
//! reloads the local configuration on SIGHUP.
//!
//! Architecture invariants:
//! - No event is sent with a new configuration until the gateway has read its own assignment back with it.
//! - Changes that a revert could not undo wait until the trial ends: which lane gets an event, which messages stay
//!   local, and which events are evicted.
//! - A revert to the local configuration uses the copy in memory, not the file.

mod apply;
mod control_messages;
pub mod device_access;
mod disk_jobs;
mod fallback_link;
pub mod gateway;
mod heartbeat;
mod joined;
mod models;
mod probe;
mod reopen;
mod reporter;
pub mod requests;
pub mod verified_addresses;
pub mod witness;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use self::gateway::Reconfigurable;
use super::models::Models;
use super::startup::{AgentContext, ConfigInput, StartupPlan};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::duration::millis;
use tidegate_common::sys::sd_notify;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::{ConfigErrors, EdgeConfig, LocalConfig};
use tidegate_downlink::agent::command_receiver::{CommandReceiver, RejectedCommand};
use tidegate_downlink::agent::metrics::ConfigMetrics;
use tidegate_downlink::agent::{ConfigStore, Inbox, StartupConfig, Status, status};
use tidegate_downlink::link::{self, CommandAck, Link, LinkEvent};
use tidegate_downlink::trial::{self, Action, AssignmentNumber, ConfigSource, Input, Millis, TrialPolicy};
use tidegate_fleet::artifact::{GatewayRequest, Sha256Digest, TrustStore};
use tidegate_fleet::health::Health;
use tidegate_fleet::report::ReportBody;
use tidegate_membership::Membership;
use tidegate_pulsar::wire::Address;

/// Capacity of the channel for results of background jobs. At most one job of each kind is in flight.
const RESULTS_MAX: usize = 32;

/// Time limit for notifying the cloud that the gateway is shutting down.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// Number of configuration version numbers cached for the status page.
///
/// This covers the two configurations on disk, an incoming one, and one spare entry.
const VERSIONS_MAX: usize = 4;

/// Callback that reloads the local configuration from its file.
pub type ReloadFn = Box<dyn Fn() -> Result<LocalConfig, ConfigErrors> + Send + Sync>;

/// Callback that returns the gateway's problems and figures.
pub type HealthFn = Box<dyn Fn() -> Health + Send + Sync>;

/// Applies pushed configuration to the running gateway, then commits or reverts it.
pub struct ConfigAgent<G: Reconfigurable> {
    edge: G,
    /// Task group for background jobs. The Pulsar connection for control messages runs in a different group and may
    /// outlive them.
    tasks: Tasks,
    local: LocalConfig,
    reload: ReloadFn,
    membership: Membership,
    /// A change of the settings from joining that has not been applied yet.
    joined_change: Option<joined::JoinedChange>,
    machine: trial::Machine,
    /// On-disk store for configuration pushed from the cloud. If it is `None`, pushed configuration is ignored.
    store: Option<Arc<ConfigStore>>,
    /// Whether the gateway was started with `--ignore-pushed`, and therefore never loads configuration pushed from the
    /// cloud.
    ignore_pushed: bool,
    /// When to retry opening the on-disk configuration store after a failure, and the current backoff delay.
    reopen: Option<(Instant, Duration)>,
    inbox: Inbox,
    /// Shares the trusted signing keys with the tasks that verify device commands and models.
    trust: watch::Sender<Arc<TrustStore>>,
    models: models::ModelReports,
    link: Link,
    settings: Option<link::Settings>,
    /// Broker addresses known to lead to the right Pulsar cluster.
    ///
    /// The cloud's signed message for the running configuration was read from each of them.
    verified_addresses: Vec<Address>,
    /// Set while the gateway has lost contact with the cloud and is trying the Pulsar settings of an earlier
    /// configuration.
    fallback_search: Option<fallback_link::FallbackSearch>,
    status: Status,
    metrics: ConfigMetrics,
    clock: Clock,
    origin: Instant,
    running: RunningConfig<G>,
    /// Periodic samples of the number of accepted events, used to tell whether devices were active during the last
    /// `downlink.trial_timeout`.
    recent_activity: device_access::ActivitySamples,
    connection: Connection,
    /// The latest configuration received from the cloud, kept in memory until it is written to disk.
    offered: Option<(trial::DocumentDigest, Bytes)>,
    versions: VecDeque<(trial::DocumentDigest, u64)>,
    /// A control message from the cloud that could not be written to disk, and when to retry it.
    pending_message: Option<(Instant, control_messages::PendingInboxMessage)>,
    /// The newest control message, if it was rejected. The next trust bundle may make it valid.
    rejected_message: Option<control_messages::PendingInboxMessage>,
    /// Sequence number of the next commit or revert to log. Prevents duplicate log lines.
    next_decision: u64,
    last_rejection: Option<status::RejectionStatus>,
    inputs: mpsc::Sender<Input>,
    jobs: mpsc::Sender<disk_jobs::DiskJob>,
    commands: mpsc::Sender<(Bytes, CommandAck)>,
    reporter: reporter::Reporter,
    health: HealthFn,
    requests: requests::Requests,
}

struct RunningConfig<G: Reconfigurable> {
    source: ConfigSource,
    generation: u64,
    /// Sequence number that the cloud gave this configuration. Set only while the configuration is being tested and can
    /// be reverted.
    trial: Option<AssignmentNumber>,
    /// Pulsar receipt counts when testing began. Only later receipts prove that this configuration can deliver events.
    marks: Option<G::ReceiptMarks>,
    /// Counts of accepted events and rejected requests at the start of a configuration test.
    ///
    /// They are the baseline for detecting locked-out devices. `None` if that check is skipped.
    access_baseline: Option<device_access::AccessCounts>,
    /// Cancels probes and health checks when this configuration is replaced.
    cancel: CancellationToken,
    /// Cancels the latest check that events reach Pulsar.
    cancel_probe: CancellationToken,
}

/// Last known state of the Pulsar connection that carries control messages to and from the cloud.
#[derive(Default)]
struct Connection {
    /// Version counter of the connection settings. Connection events carry it, so that events from an outdated
    /// connection can be recognized.
    generation: u64,
    /// The value of `generation` when the Pulsar settings last changed. Messages from older connections are ignored.
    since: u64,
    up: bool,
    /// Highest sequence number of a verified control message received on this connection.
    seen: AssignmentNumber,
    notified: bool,
}

/// The channels that [`ConfigAgent::run`] listens on, and the work queued for it during startup.
pub struct AgentInputs {
    heard: mpsc::Receiver<LinkEvent>,
    results: mpsc::Receiver<Input>,
    rejected_commands: mpsc::Receiver<RejectedCommand>,
    requests: mpsc::Receiver<GatewayRequest>,
    checks: mpsc::Receiver<oneshot::Sender<witness::Checks>>,
    sent: mpsc::Receiver<reporter::SentReport>,
    startup: (u64, VecDeque<Action>, VecDeque<Input>),
}

impl<G: Reconfigurable> ConfigAgent<G> {
    /// Creates the agent that applies configuration pushed from the cloud.
    ///
    /// `models` yields a handle to the model installer, or `None` if the gateway only verifies the models on disk.
    pub fn new(
        plan: StartupPlan,
        input: ConfigInput,
        context: AgentContext<G>,
        inbox: Inbox,
        trust: watch::Sender<Arc<TrustStore>>,
        (models, checks): (oneshot::Receiver<Option<Models>>, mpsc::Receiver<oneshot::Sender<witness::Checks>>),
        metrics: ConfigMetrics,
    ) -> (Self, AgentInputs) {
        let AgentContext { edge, tasks, link: (link, heard), status, clock, commands, membership, health, .. } =
            context;
        let StartupPlan { startup, store, ignore_pushed, origin } = plan;
        let (results_tx, results) = mpsc::channel(RESULTS_MAX);
        let jobs = disk_jobs::start(&tasks, store.clone(), results_tx.clone());
        let (rejected, rejected_commands) = mpsc::channel(link::COMMANDS_MAX);
        // The link has at most `COMMANDS_MAX` unacknowledged commands, so this channel never fills up.
        let (commands_tx, commands_rx) = mpsc::channel(link::COMMANDS_MAX);
        let ((requests, requests_rx), gateway) = (mpsc::channel(1), input.local.config().gateway.id.clone());
        let offers = membership.clone();
        let receiver = CommandReceiver {
            commands: commands.clone(),
            gateway,
            clock: clock.clone(),
            trust: trust.subscribe(),
            rejected,
            requests,
            offer_bundle: Box::new(move |envelope| offers.offer_bundle(envelope)),
        };
        tasks.spawn_contained("commands from the cloud", receiver.run(commands_rx, tasks.stopping().clone()));
        let (reporter, sent) = reporter::Reporter::start(&tasks, link.clone());
        status.set_link(link.clone());
        let StartupConfig { machine, source, generation, inputs, actions, decided_from, on_trial, .. } = startup;
        let running = RunningConfig::new(source, generation, on_trial.then(|| trial_of(&machine, source)).flatten());
        let mut agent = Self {
            edge,
            tasks,
            local: input.local,
            reload: input.reload,
            membership,
            joined_change: None,
            machine,
            reopen: (store.is_none() && !ignore_pushed).then(reopen::first),
            store,
            ignore_pushed,
            inbox,
            trust,
            models: models::ModelReports::from_receiver(models),
            link,
            settings: None,
            verified_addresses: Vec::new(),
            fallback_search: None,
            status,
            metrics,
            clock,
            origin,
            running,
            recent_activity: device_access::ActivitySamples::default(),
            connection: Connection::default(),
            offered: None,
            versions: VecDeque::new(),
            pending_message: None,
            rejected_message: None,
            next_decision: decided_from,
            last_rejection: None,
            inputs: results_tx,
            jobs,
            commands: commands_tx,
            reporter,
            health,
            requests: requests::Requests::new(commands, input.diagnostics),
        };
        agent.verified_addresses = agent.stored_addresses(agent.machine.record().committed.source);
        agent.export_status();
        let startup = (generation, actions, inputs);
        (agent, AgentInputs { heard, results, rejected_commands, requests: requests_rx, checks, sent, startup })
    }

    /// Runs the agent until the gateway stops accepting events, then notifies the cloud of the shutdown.
    pub async fn run(mut self, mut hang_up: Signal, mut receivers: AgentInputs) -> Result<(), Infallible> {
        let stopping = self.tasks.stopping().clone();
        let (mut cluster, links) = (self.edge.cluster(), self.edge.links());
        let (generation, actions, inputs) = receivers.startup;
        let applied = match self.running.trial {
            // The gateway started with the committed configuration, so the candidate must still be applied.
            Some(_) => {
                let applied = self.apply(generation, self.running.source).await;
                self.set_access_baseline(true);
                applied
            }
            None => {
                self.start_proof().await;
                self.connect(generation);
                Input::Applied { generation }
            }
        };
        self.perform(actions).await;
        for input in inputs.into_iter().chain([applied]) {
            self.handle(input).await;
        }
        let membership = self.membership.clone();
        loop {
            self.apply_joined_change().await;
            self.export_status();
            let tick = self.machine.deadline().map(|at| self.origin + Duration::from_millis(at));
            let present = self.reporter.next_presence();
            let (unread, sample) = (self.pending_message.clone(), self.next_sample());
            let reopen = self.reopen.map(|(at, _)| at);
            tokio::select! {
                () = stopping.cancelled() => break,
                Some(input) = receivers.results.recv() => self.handle(input).await,
                Some(heard) = receivers.heard.recv() => self.handle_link_event(heard).await,
                Some(RejectedCommand { bytes, reason, detail }) = receivers.rejected_commands.recv() => self.reject(&bytes, reason, detail),
                Some(request) = receivers.requests.recv() => self.handle_request(request).await,
                Some(answer) = receivers.checks.recv() => drop(answer.send(self.checks())),
                Some(sent) = receivers.sent.recv() => self.handle_send_result(sent).await,
                () = self.models.changed() => {
                    self.update_model_link(); // the model agent may have just started
                    self.report_models();
                }
                () = cluster_changed(&mut cluster) => self.follow_cluster().await,
                () = links.duplicate_identity_found() => self.reporter.request_presence(),
                () = membership.changed() => self.handle_joined_change().await,
                Some(()) = hang_up.recv() => {
                    sd_notify::reloading();
                    self.reload_local_config().await;
                    self.membership.reloaded(&self.local);
                    sd_notify::ready();
                }
                () = sleep_until(tick.unwrap_or_else(Instant::now)), if tick.is_some() => self.handle(Input::Tick).await,
                () = sleep_until(unread.as_ref().map_or_else(Instant::now, |u| u.0)), if unread.is_some() => {
                    if let Some((_, message)) = unread {
                        self.handle_inbox_message(message).await;
                    }
                }
                () = sleep_until(sample) => self.sample(),
                () = sleep_until(reopen.unwrap_or_else(Instant::now)), if reopen.is_some() => self.reopen().await,
                () = sleep_until(present.unwrap_or_else(Instant::now)), if present.is_some() => self.report_presence().await,
            }
        }
        let report = self.with_progress(self.report(ReportBody::Leaving));
        let _ = timeout(LEAVE_MAX, self.link.report(&report)).await;
        Ok(())
    }

    fn now(&self) -> Millis {
        millis(self.origin.elapsed())
    }

    /// Passes an input to the state machine that tests new configurations, and performs the resulting actions.
    async fn handle(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let before = status::running(self.machine.record());
            let actions = self.machine.handle(self.now(), input);
            self.log_decisions();
            inputs.extend(self.apply_if_committed().await);
            if status::running(self.machine.record()) != before {
                self.reporter.request_presence();
            }
            inputs.extend(self.perform(actions.into()).await);
        }
    }

    /// Performs `actions` and returns the results that are available immediately. Other results arrive through the
    /// input channel.
    async fn perform(&mut self, actions: VecDeque<Action>) -> Vec<Input> {
        let mut results = Vec::new();
        for action in actions {
            match action {
                Action::Persist { write, record } => {
                    self.submit_disk_job(disk_jobs::DiskJob::Persist { write, record }, &mut results)
                }
                Action::WriteSlot { slot, number, digest } => {
                    let document = self.offered.as_ref().filter(|(of, _)| *of == digest).map(|(_, text)| text.clone());
                    self.submit_disk_job(
                        disk_jobs::DiskJob::WriteSlot { slot, number, digest, document },
                        &mut results,
                    );
                }
                Action::Apply { generation, source: place } => results.push(self.apply(generation, place).await),
                Action::TryFallbackLink { generation, source: place } => {
                    results.extend(self.try_fallback_link(generation, place).await)
                }
                Action::Probe { probe } => self.probe(probe),
                Action::CheckHealth { check } => self.check_health(check).await,
                Action::Report(report) => {
                    let seq = report.seq;
                    let report = self.report(ReportBody::from(&report));
                    self.reporter.send(report, reporter::ReportKind::Decision(seq));
                }
            }
        }
        results
    }

    fn submit_disk_job(&self, job: disk_jobs::DiskJob, results: &mut Vec<Input>) {
        // The state machine requests only one job of each kind at a time, so the queue has capacity.
        if let Err(e) = self.jobs.try_send(job) {
            results.push(e.into_inner().failed("the gateway is stopping"));
        }
    }

    fn log_decisions(&mut self) {
        let record = self.machine.record();
        for report in record.reports.iter().filter(|report| report.seq >= self.next_decision) {
            let (number, outcome) = (report.number.to_string(), report.outcome.text());
            let reason = report.failure.as_ref().map_or("", |failure| failure.reason.code());
            self.metrics.count_decision(report.outcome, reason);
            match &report.failure {
                None if report.outcome == trial::Outcome::Committed => {
                    tracing::info!(number, "the configuration pushed from the cloud is now permanent");
                }
                failure => {
                    let why = failure.as_ref().map_or(String::new(), ToString::to_string);
                    tracing::warn!(number, outcome, why, "the configuration pushed from the cloud was not adopted");
                }
            }
        }
        self.next_decision = record.next_report;
    }

    /// Updates the status page and the metrics.
    fn export_status(&self) {
        let record = self.machine.record();
        self.metrics.committed.set(i64::try_from(record.committed.number.n).unwrap_or(i64::MAX));
        self.metrics.on_trial.set(i64::from(self.machine.status() != trial::Status::Settled));
        let version =
            |digest: &trial::DocumentDigest| self.versions.iter().find(|(of, _)| of == digest).map(|(_, v)| *v);
        let mut snapshot = status::of(&self.machine, self.now(), &self.inbox, version);
        snapshot.refused = self.last_rejection.clone();
        snapshot.local_only = self.ignore_pushed;
        (snapshot.models, snapshot.models_wait_for) = self.models.status();
        snapshot.open &= self.store.is_some();
        self.status.set(snapshot);
    }

    fn remember_version(&mut self, digest: trial::DocumentDigest, version: Option<u64>) {
        let Some(version) = version else { return };
        self.versions.retain(|(of, _)| *of != digest);
        if self.versions.len() >= VERSIONS_MAX {
            self.versions.pop_front();
        }
        self.versions.push_back((digest, version));
    }

    /// Reports a rejected message, unless the same message was already reported for this reason.
    fn reject(&mut self, bytes: &[u8], reason: &'static str, detail: String) {
        if self.inbox.should_report(bytes, reason) {
            self.report_rejection(reason, detail);
        }
    }

    fn report_rejection(&mut self, reason: &'static str, detail: String) {
        tracing::warn!(reason, detail, "rejected a control message from the cloud");
        self.metrics.count_rejection(reason);
        self.last_rejection = Some(status::RejectionStatus { reason: reason.to_owned(), detail: detail.clone() });
        let report = self.report(ReportBody::Refused { reason: reason.to_owned(), detail });
        self.reporter.send(report, reporter::ReportKind::Rejection);
    }
}

impl<G: Reconfigurable> RunningConfig<G> {
    fn new(source: ConfigSource, generation: u64, trial: Option<AssignmentNumber>) -> Self {
        let cancel = CancellationToken::new();
        Self {
            source,
            generation,
            trial,
            marks: None,
            access_baseline: None,
            cancel_probe: cancel.child_token(),
            cancel,
        }
    }
}

/// Completes when events fail over to another cluster. Never completes if there is only one cluster.
async fn cluster_changed(cluster: &mut Option<watch::Receiver<usize>>) {
    if let Some(cluster) = cluster
        && cluster.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

fn trial_of(machine: &trial::Machine, source: ConfigSource) -> Option<AssignmentNumber> {
    let candidate = machine.record().candidate.as_ref().map(|candidate| candidate.config);
    candidate.filter(|config| config.source == source).map(|config| config.number)
}

/// Returns the timeouts and checks for testing a pushed configuration, based on the local `[downlink]` section.
pub fn policy(local: &EdgeConfig) -> TrialPolicy {
    let downlink = &local.downlink;
    let timeout_ms = millis(downlink.trial_timeout);
    let lost_after_ms = millis(downlink.lost_after);
    // `health` is always on, because device access is always checked. The operator's health command runs after that
    // check.
    TrialPolicy { timeout_ms, health: true, lost_after_ms, ..TrialPolicy::default() }
}

fn sha256(digest: &trial::DocumentDigest) -> Sha256Digest {
    Sha256Digest::from_bytes(*digest)
}
