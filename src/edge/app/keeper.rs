//! The config agent: feeds inputs to the trial state machine and performs its actions on the running gateway. It also
//! reloads the local configuration on SIGHUP.

mod apply;
pub mod doors;
pub mod gateway;
mod hear;
mod look;
mod models;
mod probe;
pub mod proven;
mod reopen;
mod tell;
mod work;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::signal::unix::Signal;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use self::gateway::Gateway;
use super::models::Models;
use crate::downlink::keeper::meters::Meters;
use crate::downlink::keeper::orders::{Orders, Unfit};
use crate::downlink::keeper::{Begun, Inbox, Status, Store, status};
use crate::downlink::link::{self, Heard, Link, Taken};
use crate::downlink::trial::{self, Action, Input, Millis, Number, Place, Policy};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::notify;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::{ConfigErrors, EdgeConfig, OwnFile};
use tidegate_fleet::artefact::{Digest, Trust};
use tidegate_fleet::report::What;
use tidegate_pulsar::wire::Address;

/// Capacity of the channel for results of background jobs. At most one job of each kind is in flight.
const ANSWERS_MAX: usize = 32;

/// Time limit for sending the `Leaving` report to the cloud during a graceful shutdown.
const LEAVE_MAX: Duration = Duration::from_secs(1);

/// Number of document versions remembered for the status page: two slots, one incoming document, and one spare.
const VERSIONS_MAX: usize = 4;

/// Callback that reloads the local configuration from its file.
pub type Reread = Box<dyn Fn() -> Result<OwnFile, ConfigErrors> + Send + Sync>;

/// Arguments of [`ConfigAgent::new`].
pub struct Parts<G> {
    pub live: G,
    /// Task group for the agent's background tasks. The control link may outlive it.
    pub tasks: Tasks,
    pub own: OwnFile,
    pub again: Reread,
    /// The startup configuration, with the trial's initial inputs and actions.
    pub begun: Begun,
    /// Files of pushed configuration. If `None`, pushed messages are not processed.
    pub store: Option<Arc<Store>>,
    /// Whether the edge was started with `--ignore-pushed`. If so, the store is never opened.
    pub local_only: bool,
    /// Verifies inbox messages against the trusted keys.
    pub inbox: Inbox,
    /// Publishes keyring changes to the command receiver and the model agent.
    pub trust: watch::Sender<Arc<Trust>>,
    /// Yields the model agent once it has started, or `None` if models are only verified.
    pub models: oneshot::Receiver<Option<Models>>,
    pub link: Link,
    pub status: Status,
    pub meters: Meters,
    pub clock: Clock,
    pub commands: crate::downlink::commands::Commands,
    /// Zero point of the trial state machine's time.
    pub origin: Instant,
}

/// Applies pushed configuration to the running gateway, then commits or reverts it.
pub struct Keeper<G: Gateway> {
    live: G,
    tasks: Tasks,
    own: OwnFile,
    again: Reread,
    machine: trial::Machine,
    store: Option<Arc<Store>>,
    local_only: bool,
    /// Time of the next attempt to open the store, and the delay that precedes it.
    reopen: Option<(Instant, Duration)>,
    inbox: Inbox,
    trust: watch::Sender<Arc<Trust>>,
    models: models::Kept,
    link: Link,
    settings: Option<link::Settings>,
    /// Addresses of the running configuration at which the assignment was found.
    proven: Vec<Address>,
    /// Set while the control link is down and tries the Pulsar settings of another configuration.
    looking: Option<look::Looking>,
    status: Status,
    meters: Meters,
    clock: Clock,
    origin: Instant,
    running: Running<G>,
    /// Samples of the accepted-event count, covering the last `downlink.trial_timeout`.
    before: doors::Before,
    connection: Connection,
    /// The most recently offered document, held until it is written to its slot.
    offered: Option<(trial::Digest, Bytes)>,
    versions: VecDeque<(trial::Digest, u64)>,
    /// An inbox message that could not be stored, with the time of the next attempt.
    unread: Option<(Instant, hear::Letter)>,
    /// Sequence number of the first trial decision that has not been logged yet.
    next_decision: u64,
    refused: Option<status::Refusal>,
    answers: mpsc::Sender<Input>,
    jobs: mpsc::Sender<work::Job>,
    orders: mpsc::Sender<(Bytes, Taken)>,
    teller: tell::Teller,
}

struct Running<G: Gateway> {
    place: Place,
    generation: u64,
    /// The assignment number, if this configuration is on trial.
    trial: Option<Number>,
    /// Baseline of receipt counts. Only later receipts count for this configuration.
    marks: Option<G::Marks>,
    /// Device counters at the start of the trial. `None` if the device access check is skipped.
    visits: Option<doors::Visits>,
    /// Cancels probes and health checks when this configuration is replaced.
    over: CancellationToken,
    /// Cancels the most recent probe.
    probe_over: CancellationToken,
}

/// Last known state of the control link.
#[derive(Default)]
struct Connection {
    /// The generation that the link currently reports in its events.
    generation: u64,
    /// The generation that introduced the current link settings.
    since: u64,
    up: bool,
    /// Number of the newest authentic assignment read over this connection.
    seen: Number,
    /// Whether the trial state machine has been notified that the link is up.
    told: bool,
}

/// The channels that [`ConfigAgent::run`] receives from, and the trial's startup work.
pub struct Ears {
    answers: mpsc::Receiver<Input>,
    unfit: mpsc::Receiver<Unfit>,
    sent: mpsc::Receiver<tell::Sent>,
    begun: (u64, VecDeque<Action>, VecDeque<Input>),
}

impl<G: Gateway> Keeper<G> {
    pub fn new(parts: Parts<G>) -> (Self, Ears) {
        let Parts {
            live,
            tasks,
            own,
            again,
            begun,
            store,
            local_only,
            inbox,
            trust,
            models,
            link,
            status,
            meters,
            clock,
            commands,
            origin,
        } = parts;
        let (answers, answered) = mpsc::channel(ANSWERS_MAX);
        let jobs = work::start(&tasks, store.clone(), answers.clone());
        let trusted = trust.subscribe();
        let (unfit, unfits) = mpsc::channel(link::COMMANDS_MAX);
        // The link has at most `COMMANDS_MAX` unacknowledged commands, so this channel never fills up.
        let (orders, ordered) = mpsc::channel(link::COMMANDS_MAX);
        let node = own.alone().node.id.clone();
        let taking = Orders { commands, node, clock: clock.clone(), trust: trusted, unfit };
        tasks.spawn_contained("commands from the cloud", taking.run(ordered, tasks.stopping().clone()));
        let (teller, sent) = tell::Teller::start(&tasks, link.clone());
        status.set_link(link.clone());
        let Begun { machine, place, generation, inputs, actions, decided_from, on_trial, .. } = begun;
        let running = Running::new(place, generation, on_trial.then(|| trial_of(&machine, place)).flatten());
        let mut keeper = Self {
            live,
            tasks,
            own,
            again,
            machine,
            reopen: (store.is_none() && !local_only).then(reopen::first),
            store,
            local_only,
            inbox,
            trust,
            models: models::Kept::coming(models),
            link,
            settings: None,
            proven: Vec::new(),
            looking: None,
            status,
            meters,
            clock,
            origin,
            running,
            before: doors::Before::default(),
            connection: Connection::default(),
            offered: None,
            versions: VecDeque::new(),
            unread: None,
            next_decision: decided_from,
            refused: None,
            answers,
            jobs,
            orders,
            teller,
        };
        keeper.proven = keeper.proven_before(keeper.machine.record().committed.place);
        keeper.show();
        let ears = Ears { answers: answered, unfit: unfits, sent, begun: (generation, actions, inputs) };
        (keeper, ears)
    }

    /// Runs until ingest stops, then sends a `Leaving` report to the cloud.
    pub async fn run(
        mut self,
        mut hang_up: Signal,
        mut heard: mpsc::Receiver<Heard>,
        mut ears: Ears,
    ) -> Result<(), Infallible> {
        let stopping = self.tasks.stopping().clone();
        let mut cluster = self.live.cluster();
        let (generation, actions, inputs) = ears.begun;
        let applied = match self.running.trial {
            // The gateway started with the committed configuration, so the candidate must still be applied.
            Some(_) => {
                let applied = self.apply(generation, self.running.place).await;
                self.mark_doors(true);
                applied
            }
            None => {
                self.prove_from_here().await;
                self.connect(generation);
                Input::Applied { generation }
            }
        };
        self.act(actions).await;
        for input in inputs.into_iter().chain([applied]) {
            self.feed(input).await;
        }
        loop {
            self.show();
            let tick = self.machine.deadline().map(|at| self.origin + Duration::from_millis(at));
            let present = self.teller.next_presence();
            let (unread, sample) = (self.unread.clone(), self.next_sample());
            let reopen = self.reopen.map(|(at, _)| at);
            tokio::select! {
                () = stopping.cancelled() => break,
                Some(input) = ears.answers.recv() => self.feed(input).await,
                Some(heard) = heard.recv() => self.hear(heard).await,
                Some(Unfit { bytes, reason, detail }) = ears.unfit.recv() => self.refuse(&bytes, reason, detail),
                Some(sent) = ears.sent.recv() => self.sent(sent).await,
                () = self.models.changed() => {
                    self.lead_models(); // the model agent may have just started
                    self.tell_models();
                }
                () = moved(&mut cluster) => self.follow_cluster().await,
                Some(()) = hang_up.recv() => {
                    notify::reloading();
                    self.reread().await;
                    notify::ready();
                }
                () = sleep_until(tick.unwrap_or_else(Instant::now)), if tick.is_some() => self.feed(Input::Tick).await,
                () = sleep_until(unread.as_ref().map_or_else(Instant::now, |u| u.0)), if unread.is_some() => {
                    if let Some((_, letter)) = unread {
                        self.read(letter).await;
                    }
                }
                () = sleep_until(sample) => self.sample(),
                () = sleep_until(reopen.unwrap_or_else(Instant::now)), if reopen.is_some() => self.reopen().await,
                () = sleep_until(present.unwrap_or_else(Instant::now)), if present.is_some() => self.present().await,
            }
        }
        let report = self.report(What::Leaving);
        let _ = timeout(LEAVE_MAX, self.link.report(&report)).await;
        Ok(())
    }

    fn now(&self) -> Millis {
        Millis::try_from(self.origin.elapsed().as_millis()).unwrap_or(Millis::MAX)
    }

    /// Passes an input to the trial state machine and performs the resulting actions.
    async fn feed(&mut self, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let before = status::running(self.machine.record());
            let actions = self.machine.handle(self.now(), input);
            self.note_decisions();
            inputs.extend(self.keep().await);
            if status::running(self.machine.record()) != before {
                self.teller.present_soon();
            }
            inputs.extend(self.act(actions.into()).await);
        }
    }

    /// Performs `actions` and returns the results that are available immediately. Other results arrive through the
    /// input channel.
    async fn act(&mut self, actions: VecDeque<Action>) -> Vec<Input> {
        let mut answers = Vec::new();
        for action in actions {
            match action {
                Action::Persist { write, record } => self.work(work::Job::Persist { write, record }, &mut answers),
                Action::WriteSlot { slot, number, digest } => {
                    let document = self.offered.as_ref().filter(|(of, _)| *of == digest).map(|(_, text)| text.clone());
                    self.work(work::Job::WriteSlot { slot, number, digest, document }, &mut answers);
                }
                Action::Apply { generation, place } => answers.push(self.apply(generation, place).await),
                Action::Look { generation, place } => answers.extend(self.look(generation, place).await),
                Action::Probe { probe } => self.probe(probe),
                Action::CheckHealth { check } => self.check_health(check),
                Action::Report(report) => {
                    let seq = report.seq;
                    let report = self.report(What::from(&report));
                    self.teller.tell(report, tell::Kind::Decided(seq));
                }
            }
        }
        answers
    }

    fn work(&self, job: work::Job, answers: &mut Vec<Input>) {
        // The state machine requests only one job of each kind at a time, so the queue has capacity.
        if let Err(e) = self.jobs.try_send(job) {
            answers.push(e.into_inner().failed("the gateway is stopping"));
        }
    }

    fn note_decisions(&mut self) {
        let record = self.machine.record();
        for report in record.reports.iter().filter(|report| report.seq >= self.next_decision) {
            let (number, outcome) =
                (report.number.to_string(), tidegate_fleet::report::Outcome::from(report.outcome).text());
            let reason = report.failure.as_ref().map_or("", |failure| failure.reason.code());
            self.meters.decided(report.outcome.into(), reason);
            match &report.failure {
                None if report.outcome == trial::Outcome::Committed => {
                    tracing::info!(number, "committed the pushed configuration");
                }
                failure => {
                    let why = failure.as_ref().map_or(String::new(), ToString::to_string);
                    tracing::warn!(number, outcome, why, "the pushed configuration was not committed");
                }
            }
        }
        self.next_decision = record.next_report;
    }

    /// Updates the status page and the metrics.
    fn show(&self) {
        let record = self.machine.record();
        self.meters.committed.set(i64::try_from(record.committed.number.n).unwrap_or(i64::MAX));
        self.meters.on_trial.set(i64::from(self.machine.status() != trial::Status::Settled));
        let version = |digest: &trial::Digest| self.versions.iter().find(|(of, _)| of == digest).map(|(_, v)| *v);
        let mut snapshot = status::of(&self.machine, self.now(), &self.inbox, version);
        snapshot.refused = self.refused.clone();
        snapshot.local_only = self.local_only;
        (snapshot.models, snapshot.models_wait_for) = self.models.status();
        snapshot.open &= self.store.is_some();
        self.status.set(snapshot);
    }

    fn remember_version(&mut self, digest: trial::Digest, version: Option<u64>) {
        let Some(version) = version else { return };
        self.versions.retain(|(of, _)| *of != digest);
        if self.versions.len() >= VERSIONS_MAX {
            self.versions.pop_front();
        }
        self.versions.push_back((digest, version));
    }

    /// Reports a rejected message, unless the same message was already reported for this reason.
    fn refuse(&mut self, bytes: &[u8], reason: &'static str, detail: String) {
        if self.inbox.is_news(bytes, reason) {
            self.tell_refused(reason, detail);
        }
    }

    fn tell_refused(&mut self, reason: &'static str, detail: String) {
        tracing::warn!(reason, detail, "rejected a pushed message");
        self.meters.refused(reason);
        self.refused = Some(status::Refusal { reason: reason.to_owned(), detail: detail.clone() });
        let report = self.report(What::Refused { reason: reason.to_owned(), detail });
        self.teller.tell(report, tell::Kind::Refused);
    }
}

impl<G: Gateway> Running<G> {
    fn new(place: Place, generation: u64, trial: Option<Number>) -> Self {
        let over = CancellationToken::new();
        Self { place, generation, trial, marks: None, visits: None, probe_over: over.child_token(), over }
    }
}

/// Completes when events fail over to another cluster. Never completes if there is only one cluster.
async fn moved(cluster: &mut Option<watch::Receiver<usize>>) {
    if let Some(cluster) = cluster
        && cluster.changed().await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

/// Returns the assignment number if `place` is the candidate on trial.
fn trial_of(machine: &trial::Machine, place: Place) -> Option<Number> {
    let candidate = machine.record().candidate.as_ref().map(|candidate| candidate.config);
    candidate.filter(|config| config.place == place).map(|config| config.number)
}

/// Returns the trial policy that the local configuration specifies.
pub fn policy(own: &EdgeConfig) -> Policy {
    let downlink = &own.downlink;
    let confirm_ms = Millis::try_from(downlink.trial_timeout.as_millis()).unwrap_or(Millis::MAX);
    let away_ms = Millis::try_from(downlink.lost_after.as_millis()).unwrap_or(Millis::MAX);
    // `health` is always on, because device access is always checked. The operator's health command runs after that
    // check.
    Policy { confirm_ms, health: true, away_ms, ..Policy::default() }
}

fn sha256(digest: &trial::Digest) -> Digest {
    Digest::from_bytes(*digest)
}
