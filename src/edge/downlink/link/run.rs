//! The control link's task: performs the I/O, passes inputs to the state machine, and executes its effects.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::time::Instant;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use prost::Message as _;
use pulsar::message::proto::{CommandSend, MessageMetadata};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::connections::{Connections, FINISH_MAX};
use super::core::{Effect, Input, Key, LinkChannel, LinkCore};
use super::pending::Pending;
use super::reserve::Reserve;
use super::unpack::Incoming;
use super::{
    CommandAck, ControlLinkMetrics, InboxState, LinkEvent, LinkTarget, ReportError, ReportRequest, Settings, Status,
};
use tidegate_common::net::{ByteCounter, Changes, Failure, Outage};
use tidegate_common::observe::status::{BrokerFailure, LinkState};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::random;
use tidegate_pulsar::wire::connection::Event;
use tidegate_pulsar::wire::frame::{self, Sender};
use tidegate_pulsar::wire::{Address, Connection, Connector, Frame, LinkError, Multiplexer};

pub(super) struct TaskChannels {
    pub target: watch::Receiver<LinkTarget>,
    pub reports: mpsc::Receiver<ReportRequest>,
    pub events: mpsc::Sender<LinkEvent>,
}

/// Yields a connection's ID and the result of opening it.
type Connecting = BoxFuture<'static, (u64, Result<Connection, LinkError>)>;

/// A device command that the gateway has processed.
struct CommandSettled {
    /// The [`Task::core_id`] at the arrival of the command.
    core_id: u64,
    key: Key,
    /// Whether to acknowledge the message. Otherwise it is redelivered.
    acknowledge: bool,
}

/// Number of recent errors remembered to suppress repeated log lines. It allows for one error per topic on each of a
/// few brokers.
const LOGGED_MAX: usize = 16;

struct Task {
    core: Option<LinkCore>,
    /// The Pulsar settings as configured. After a cluster migration, only `core` has the new cluster's address.
    configured: Option<Settings>,
    reserve: Reserve,
    /// While a data limit pauses the link: the settings with which it will resume, and the reason.
    paused: Option<(Settings, String)>,
    /// Incremented whenever the state machine in `core` is replaced. Acknowledgments meant for the old one are ignored.
    core_id: u64,
    /// The outage of the previous `core`. A failover, a migration or a pause does not end it.
    outage: Option<Outage>,
    generation: u64,
    address_changes: u64,
    multiplexer: Multiplexer,
    connections: Connections,
    connecting: FuturesUnordered<Connecting>,
    pending: Pending,
    reported: Option<String>,
    /// Errors that were already logged during the current outage, kept so that retries do not log them again. Holds at
    /// most [`LOGGED_MAX`].
    logged: VecDeque<(Option<LinkChannel>, String)>,
    answers: BTreeMap<u64, oneshot::Sender<Result<(), ReportError>>>,
    last_report: u64,
    /// Channel for the results of processed device commands. It can be unbounded, because flow control limits the
    /// commands in flight and each has one result.
    settle: mpsc::UnboundedSender<CommandSettled>,
    effects: Vec<Effect>,
    status: Status,
    clock: Clock,
    metrics: ControlLinkMetrics,
}

/// Runs the link until `stop` is canceled or the other ends of its channels are dropped.
pub(super) async fn run(
    mut channels: TaskChannels,
    multiplexer: Multiplexer,
    status: Status,
    clock: Clock,
    metrics: ControlLinkMetrics,
    stop: CancellationToken,
) -> Result<(), Infallible> {
    let (settle, mut settled) = mpsc::unbounded_channel();
    let mut task = Task::new(settle, multiplexer, status, clock, metrics);
    let mut changes = Changes::default();
    loop {
        task.follow_limit().await;
        let Task { connections: wires, connecting, core, pending, generation, reserve, .. } = &mut task;
        let deadlines = core.as_ref().and_then(LinkCore::deadline).into_iter().chain(wires.deadline());
        let deadline = deadlines.min();
        let (wire, event) = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            () = channels.events.closed() => break,
            changed = channels.target.changed() => {
                let Ok(()) = changed else { break };
                let target = channels.target.borrow_and_update().clone();
                task.set(target).await;
                continue;
            }
            permit = channels.events.reserve(), if !pending.is_empty() => {
                if let (Ok(permit), Some(event)) = (permit, pending.next(*generation)) {
                    permit.send(event);
                }
                continue;
            }
            Some(CommandSettled { core_id, key, acknowledge }) = settled.recv() => {
                if core_id == task.core_id {
                    task.handle(Input::Settled(key, acknowledge));
                }
                continue;
            }
            request = channels.reports.recv() => {
                let Some(request) = request else { break };
                task.report(request);
                continue;
            }
            Ok(()) = reserve.changes.changed() => continue,
            Some((wire, done)) = connecting.next(), if !connecting.is_empty() => {
                task.handle_connect_result(wire, done);
                continue;
            }
            () = changes.next() => {
                task.handle(Input::Changed);
                continue;
            }
            event = std::future::poll_fn(|cx| wires.poll(cx)) => event,
            () = sleep_until(deadline.unwrap_or_else(Instant::now).into()), if deadline.is_some() => {
                wires.expire(Instant::now());
                task.handle(Input::Time);
                continue;
            }
        };
        task.handle(match event {
            Event::Frame(Frame::Command(command)) => Input::Command(wire, command),
            Event::Frame(Frame::Entry(entry)) => Input::Message(wire, Box::new(Incoming::from(*entry))),
            Event::Lost(LinkError::Migrated { broker, to }) => {
                task.follow_migration(broker, to).await;
                continue;
            }
            Event::Lost(error) => Input::Lost(wire, error),
            Event::Received | Event::Frame(Frame::Migrated(_)) => continue,
        });
    }
    task.close().await;
    Ok(())
}

impl Task {
    fn new(
        settle: mpsc::UnboundedSender<CommandSettled>,
        multiplexer: Multiplexer,
        status: Status,
        clock: Clock,
        metrics: ControlLinkMetrics,
    ) -> Self {
        Self {
            core: None,
            configured: None,
            reserve: Reserve::new(ByteCounter::default()),
            paused: None,
            core_id: 0,
            outage: None,
            generation: 0,
            address_changes: 0,
            multiplexer,
            connections: Connections::default(),
            connecting: FuturesUnordered::new(),
            pending: Pending::default(),
            reported: None,
            logged: VecDeque::new(),
            answers: BTreeMap::new(),
            last_report: 0,
            settle,
            effects: Vec::new(),
            status,
            clock,
            metrics,
        }
    }

    fn handle(&mut self, input: Input) {
        let Some(core) = &mut self.core else { return };
        let was_connected = core.is_connected();
        let earlier_inbox = core.inbox_state();
        if let Some(grace) = self.connections.grace() {
            core.set_grace(grace);
            // A connection that is lost has no grace any more, but the link is as slow as before.
            if !matches!(input, Input::Lost(..)) {
                *self.status.slack.lock() = grace.slack;
            }
        }
        core.handle(input, Instant::now(), &mut self.effects);
        let mut failed = None;
        // Effects produce no immediate inputs, so one pass is enough.
        for effect in std::mem::take(&mut self.effects) {
            if let Effect::Failed(channel, error) = effect {
                let text = self.record_failure(channel, &error);
                failed = Some(text);
            } else {
                self.apply(effect);
            }
        }
        let Some(core) = &self.core else { return };
        let is_connected = core.is_connected();
        let inbox = core.inbox_state();
        let in_flight = core.in_flight() as u64;
        self.status.update(|status| status.in_flight = in_flight);
        if was_connected && !is_connected {
            self.metrics.connected.dec();
        }
        if !is_connected && let Some(text) = failed {
            self.set_state(LinkState::Down);
            if was_connected || inbox != earlier_inbox || self.reported.as_ref() != Some(&text) {
                self.pending.set_disconnected(text.clone(), inbox);
                self.reported = Some(text);
            }
        }
    }

    fn apply(&mut self, effect: Effect) {
        match effect {
            Effect::Connect(wire, address, proxied) => {
                let Some(connector) = self.core.as_ref().map(|c| c.settings().connector.clone()) else { return };
                let connector = Connector { multiplexer: Some(self.multiplexer.clone()), ..connector };
                self.connecting
                    .push(Box::pin(async move { (wire, connector.connect(&address, proxied.as_deref()).await) }));
            }
            Effect::Drop(wire) => self.connections.remove(wire),
            Effect::Finish(wire) => self.connections.finish(wire, Instant::now()),
            Effect::Send(wire, command) => self.connections.send(wire, &command),
            Effect::Publish(wire, producer, seq, bytes) => self.publish(wire, producer, seq, &bytes),
            Effect::Answer(number, outcome) => self.answer(number, outcome),
            Effect::Connected => {
                self.metrics.connected.inc();
                self.set_state(LinkState::Up);
                self.reported = None;
                self.logged.retain(|(channel, _)| channel.is_some());
                self.pending.set_connected();
                tracing::info!(generation = self.generation, "control link to the server is up");
            }
            Effect::Opened(channel) => {
                self.logged.retain(|(logged, _)| *logged != Some(channel));
                if channel == LinkChannel::Commands {
                    self.status.update(|status| status.warning = None);
                }
            }
            Effect::Inbox(at, bytes) => self.pending.set_inbox(at, Some(bytes)),
            Effect::Empty(at) => self.pending.set_inbox(at, None),
            Effect::Command(bytes, key) => {
                let settle = self.settle.clone();
                let core_id = self.core_id;
                let ack = CommandAck::new(move |acknowledge| {
                    // If the task has ended, the command is redelivered after the next start.
                    let _ = settle.send(CommandSettled { core_id, key, acknowledge });
                });
                self.pending.push_command(bytes, ack);
            }
            Effect::Unreadable(channel, error) => {
                let reason = error.reason();
                tracing::warn!(part = ?channel, reason, "skipping an unreadable message from the server: {error}");
                self.pending.set_unreadable(error);
            }
            // Already handled in `handle`.
            Effect::Failed(..) => {}
        }
    }

    fn handle_connect_result(&mut self, wire: u64, result: Result<Connection, LinkError>) {
        match result {
            Ok(connection) => {
                self.connections.add(wire, connection);
                self.handle(Input::Up(wire));
            }
            Err(error) => self.handle(Input::Lost(wire, error)),
        }
    }

    fn publish(&mut self, wire: u64, producer: u64, seq: u64, bytes: &[u8]) {
        let Some(core) = &self.core else { return };
        let publish_time_ms = self.clock.unix_ms_or_zero();
        let metadata = MessageMetadata {
            partition_key: Some(core.settings().gateway.clone()),
            ..Sender { producer_id: producer, name: core.name(), publish_time_ms }.metadata(seq)
        };
        let send =
            CommandSend { producer_id: producer, sequence_id: seq, num_messages: Some(1), ..CommandSend::default() };
        self.connections.write(wire, |out| {
            frame::message(out, send, |out| {
                // Encoding cannot fail, because `BytesMut` grows as needed.
                let _ = metadata.encode(out);
                bytes
            });
        });
    }

    fn report(&mut self, request: ReportRequest) {
        self.last_report += 1;
        self.answers.insert(self.last_report, request.answer);
        if self.core.is_some() {
            self.handle(Input::Report(self.last_report, request.bytes));
        } else {
            self.answer(self.last_report, Err(self.why_closed()));
        }
    }

    fn answer(&mut self, number: u64, outcome: Result<(), ReportError>) {
        if let Some(answer) = self.answers.remove(&number) {
            // The caller may have stopped waiting.
            let _ = answer.send(outcome);
        }
    }

    async fn set(&mut self, target: LinkTarget) {
        let should_try_next_address = self.address_changes != target.address_changes;
        let is_new_generation = self.generation != target.generation;
        self.address_changes = target.address_changes;
        self.generation = target.generation;
        if target.settings == self.configured {
            match &self.core {
                Some(core) if core.is_connected() => self.pending.set_connected(),
                // Report the next failure again for the new generation.
                Some(_) => self.reported = None,
                None => self.pending.set_disconnected(self.why_closed().to_string(), InboxState::Closed),
            }
            if should_try_next_address {
                self.handle(Input::TryNextAddress);
            }
            return;
        }
        self.close().await;
        // The settings of another configuration get quick retries, because their time is limited.
        if is_new_generation {
            self.outage = None;
        }
        self.configured.clone_from(&target.settings);
        let Some(settings) = target.settings else {
            self.set_state(LinkState::Off);
            self.pending.set_disconnected(ReportError::Off.to_string(), InboxState::Closed);
            return;
        };
        self.reserve = Reserve::new(settings.connector.traffic.clone());
        self.start(settings, Instant::now());
    }

    /// Moves the link to the cluster at `to`, which `broker` has named as its successor.
    ///
    /// The state machine is replaced, because its message positions belong to the old cluster. The configured addresses
    /// remain as alternatives, because the old cluster may name a corrected address.
    async fn follow_migration(&mut self, broker: String, to: Address) {
        let Some(mut settings) = self.configured.clone() else { return };
        settings.addresses.retain(|address| *address != to);
        settings.addresses.insert(0, to.clone());
        let text = self.record_failure(None, &LinkError::Migrated { broker, to });
        let logged = std::mem::take(&mut self.logged);
        self.close().await;
        self.logged = logged;
        self.pending.set_disconnected(text, InboxState::Closed);
        // The delay spreads out the fleet, and slows down two clusters that name each other.
        let at = self.outage.get_or_insert(Outage::new(settings.retry)).failed(Failure::Refused, Instant::now());
        self.start(settings, at);
    }

    /// Pauses the link if its share of a data limit is used up, and resumes it once there is enough for a contact.
    async fn follow_limit(&mut self) {
        self.status.update(|status| status.wire_bytes = self.reserve.bytes());
        if self.paused.is_some() {
            if self.reserve.start_contact(Instant::now()).is_ok()
                && let Some((settings, _)) = self.paused.take()
            {
                self.start(settings, Instant::now());
            }
        // Closing discards the pending events, and one of them may raise the limit.
        } else if self.pending.is_empty()
            && let Some(reason) = self.reserve.pause_reason(Instant::now())
            && let Some(settings) = self.core.as_ref().map(|core| core.settings().clone())
        {
            self.close().await;
            self.pause(settings, &reason);
        }
    }

    fn pause(&mut self, settings: Settings, reason: &str) {
        let text = format!("{reason}, and until then the control link connects only for short contacts");
        tracing::info!("control link is paused: {text}");
        self.set_state(LinkState::Paused);
        self.status.update(|status| status.paused_by = Some(text.clone()));
        self.pending.set_disconnected(text.clone(), InboxState::Closed);
        self.paused = Some((settings, text));
    }

    /// Returns why there is no state machine.
    fn why_closed(&self) -> ReportError {
        self.paused.as_ref().map_or(ReportError::Off, |(_, reason)| ReportError::Down(reason.clone()))
    }

    fn start(&mut self, settings: Settings, at: Instant) {
        if let Err(reason) = self.reserve.start_contact(at) {
            return self.pause(settings, &reason.to_string());
        }
        self.set_state(LinkState::Connecting);
        let core = self.core.insert(LinkCore::new(settings, random::bits(), at));
        if let Some(outage) = self.outage {
            core.continue_outage(outage);
        }
        self.handle(Input::Time);
    }

    /// Closes all channels and connections gracefully, taking at most [`FINISH_MAX`].
    async fn close(&mut self) {
        self.core_id += 1;
        self.pending = Pending::default();
        self.reported = None;
        self.paused = None;
        self.logged.clear();
        let Some(mut core) = self.core.take() else { return };
        if core.is_connected() {
            self.metrics.connected.dec();
        }
        self.outage = core.outage();
        let mut effects = Vec::new();
        core.close(&mut effects);
        for effect in effects {
            self.apply(effect);
        }
        // An unresponsive broker detects the closed connection on its own.
        let _ = timeout(FINISH_MAX, self.connections.finished()).await;
        self.connections = Connections::default();
        self.connecting = FuturesUnordered::new();
        self.status.update(|status| {
            status.in_flight = 0;
            status.warning = None;
        });
        self.set_state(LinkState::Down);
    }

    fn set_state(&self, state: LinkState) {
        let now = self.clock.unix_ms();
        self.status.update(|status| {
            // Consecutive failed attempts count as one outage.
            let is_outage = |state| matches!(state, LinkState::Down | LinkState::Connecting);
            let continues_outage = is_outage(status.state) && is_outage(state) && status.since_ms != 0;
            if status.state != state && !continues_outage {
                status.since_ms = now;
            }
            status.state = state;
            status.paused_by = None;
        });
    }

    /// Records an error in the status and the metrics, and logs it unless it is a repeat.
    ///
    /// Several errors are remembered, because a broker without Tidegate's namespaces keeps failing each channel in turn
    /// with a different message.
    fn record_failure(&mut self, channel: Option<LinkChannel>, error: &LinkError) -> String {
        let text = error.to_string();
        let now = self.clock.unix_ms();
        let class = error.class();
        self.metrics.error(class);
        self.reserve.record_failure();
        if error.is_denial()
            && channel == Some(LinkChannel::Inbox)
            && let Some(links) = self.status.links.get()
        {
            links.report_failure(BrokerFailure::Denied);
        }
        let entry = (channel, text.clone());
        let repeated = self.logged.contains(&entry);
        if !repeated {
            self.logged.truncate(LOGGED_MAX - 1);
            self.logged.push_front(entry);
        }
        self.status.update(|status| {
            status.last_error = Some(text.clone());
            status.last_error_ms = Some(now);
            if channel == Some(LinkChannel::Commands) {
                status.warning = Some(format!("cannot receive device commands: {text}"));
            }
        });
        if repeated {
            tracing::debug!(part = ?channel, class, "control link failed again: {text}");
        } else {
            tracing::warn!(part = ?channel, class, "control link failed and will be retried: {text}");
        }
        text
    }
}
