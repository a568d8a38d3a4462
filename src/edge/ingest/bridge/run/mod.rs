//! Main task of a bridge: connects, subscribes, receives messages, acknowledges stored ones, and reconnects after
//! errors.

use std::collections::HashMap;
use std::collections::hash_map::DefaultHasher;
use std::convert::Infallible;
use std::hash::{Hash, Hasher};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::codec::{Incoming, IncomingPublish, PACKET_BYTES_MAX};
use super::connection::{Connection, until};
use super::error::BridgeError;
use super::loop_detection::{self, LoopDetector};
use super::options;
use super::packet_id_gaps::PacketIdTracker;
use super::status::BridgeReporter;
use super::store::StoreJob;
use super::subscriptions::{SessionFilters, SubscriptionRecord, Subscriptions};
use super::window::{AckWindow, ArrivalKind, MessageTicket};
use crate::mqtt::refused;
use tidegate_common::net::{Failure, Outage, ProxyRule, Retry, RetrySchedule};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::random;
use tidegate_config::edge::Bridge;
use tidegate_mqtt::broker::EventId;
use tidegate_mqtt::broker::record::AppMessage;

/// Maximum bytes of messages that are received but not yet on disk. One message may exceed the limit.
const UNSTORED_BYTES_MAX: usize = 8 << 20;

/// Connection lifetime after which the reconnect backoff is reset. It keeps two clients with the same client ID from
/// disconnecting each other in a tight loop.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// Maximum delay between connection attempts. It is short, because the remote broker drops messages once its queue for
/// the bridge is full.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Time allowed for storing and acknowledging the remaining messages before a connection is closed.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);

/// Idle time to wait for before reconnecting to recover messages that the remote broker dropped.
///
/// Waiting avoids losing QoS 0 messages in transit. This is also the timeout for draining the read-ahead buffer.
const CATCH_UP: Duration = Duration::from_secs(2);

/// Maximum number of times that a reconnect is postponed by [`CATCH_UP`] because messages keep arriving.
///
/// The reconnect must happen eventually, because the broker resends dropped messages only on a new connection.
const CATCH_UPS_MAX: u32 = 15;

pub struct BridgeContext {
    pub bridge: Arc<Bridge>,
    pub gateway: String,
    pub proxy: ProxyRule,
    pub subscriptions: Arc<SubscriptionRecord>,
    pub report: BridgeReporter,
    pub stopping: CancellationToken,
}

enum ConnectionEnd {
    Stopped,
    /// Reading stalled, so the remote broker may have dropped messages that it considers sent. See the `bridge` module.
    Stalled,
    Failed(BridgeError),
}

/// Runs the bridge, reconnecting as needed, until `context.stopping` is canceled.
pub async fn run(
    context: BridgeContext,
    jobs: mpsc::Sender<StoreJob>,
    stored: mpsc::Receiver<Vec<MessageTicket>>,
) -> Result<(), Infallible> {
    let mut session = BridgeSession {
        window: AckWindow::default(),
        ids: Some(PacketIdTracker::default()),
        subscriptions: Subscriptions::default(),
        is_catching_up: false,
        jobs,
        stored,
        unstored: HashMap::new(),
        unstored_bytes: 0,
        id_seed: random::bits(),
        report: context.report.clone(),
        in_flight: usize::from(context.bridge.in_flight),
        gateway: context.gateway.clone(),
        loop_detector: LoopDetector::default(),
        started: Instant::now(),
    };
    let mut retry = Retry::new(RetrySchedule::between(Duration::ZERO, RETRY_MAX));
    loop {
        let end = run_connection(&context, &mut session, &mut retry.outage).await;
        context.report.connected(false);
        session.is_catching_up = matches!(end, ConnectionEnd::Stalled);
        match end {
            ConnectionEnd::Stopped => return Ok(()),
            ConnectionEnd::Stalled => {
                tracing::info!(
                    bridge = context.bridge.name,
                    "the bridge stalled; reconnecting so that the remote broker resends unacknowledged messages"
                );
                continue;
            }
            ConnectionEnd::Failed(error) => context.report.failed(&error),
        }
        if session.wait_for(retry.wait(Failure::Refused), &context.stopping).await.is_none() {
            return Ok(());
        }
    }
}

/// Opens one connection and runs it until it ends.
async fn run_connection(context: &BridgeContext, session: &mut BridgeSession, outage: &mut Outage) -> ConnectionEnd {
    let opening = async {
        let bridge = context.bridge.clone();
        let gateway = context.gateway.clone();
        let read = spawn_blocking(move || options::read(&bridge, &gateway)).await;
        let ended =
            |e: tokio::task::JoinError| BridgeError::Lost { url: context.bridge.url.clone(), reason: e.to_string() };
        Connection::open(read.map_err(ended)??, &context.proxy).await
    };
    let mut connection = match session.wait_for(opening, &context.stopping).await {
        Some(Ok(connection)) => connection,
        Some(Err(e)) => return ConnectionEnd::Failed(e),
        None => return ConnectionEnd::Stopped,
    };
    if context.bridge.topics.is_empty() {
        return stand_by(context, connection).await;
    }
    if let Err(e) = start_session(context, session, &mut connection).await {
        return ConnectionEnd::Failed(e);
    }
    let connected_at = Instant::now();
    let end = receive(context, session, &mut connection).await.unwrap_or_else(ConnectionEnd::Failed);
    if connected_at.elapsed() >= STABLE_AFTER {
        outage.end();
    }
    if !matches!(end, ConnectionEnd::Stopped) {
        let _ = tokio::time::timeout(CATCH_UP, drain_read_ahead(session, &mut connection)).await;
    }
    if !matches!(end, ConnectionEnd::Failed(_)) {
        let _ = tokio::time::timeout(FINISH_TIMEOUT, finish(session, connection)).await;
    }
    end
}

/// Keeps the connection open, to show that the login works. A session from earlier may send messages. They are not
/// acknowledged, so the broker sends them again on the next connection.
async fn stand_by(context: &BridgeContext, mut connection: Connection) -> ConnectionEnd {
    if !connection.session_present {
        save_filters(context, SessionFilters::default()).await;
    }
    context.report.connected(true);
    tracing::info!(bridge = context.bridge.name, "bridge is connected; it subscribes once its mappings apply");
    while let Some(incoming) = context.stopping.run_until_cancelled(connection.next(true)).await {
        match incoming {
            Ok(Incoming::Closed(reason)) => return ConnectionEnd::Failed(connection.lost(reason)),
            Ok(_) => {}
            Err(error) => return ConnectionEnd::Failed(error),
        }
    }
    let _ = tokio::time::timeout(FINISH_TIMEOUT, connection.close()).await;
    ConnectionEnd::Stopped
}

/// Receives messages and acknowledges stored ones, until shutdown or until a reconnect is needed.
async fn receive(
    context: &BridgeContext,
    session: &mut BridgeSession,
    connection: &mut Connection,
) -> Result<ConnectionEnd, BridgeError> {
    let earliest = Instant::now() + STABLE_AFTER;
    // After a possible drop: the time of the next reconnect check, and the number of checks so far.
    let mut next_check = None;
    let mut checks = 0;
    let silent_at = Instant::now() + context.bridge.keep_alive;
    loop {
        let has_capacity = session.has_capacity();
        tokio::select! {
            biased;
            () = context.stopping.cancelled() => return Ok(ConnectionEnd::Stopped),
            Some(tickets) = session.stored.recv() => session.mark_stored(&tickets),
            // This branch precedes the input branch so that constant traffic cannot starve it.
            () = until(next_check) => {
                if !session.is_stuck() {
                    checks += 1;
                }
                let is_due = connection.stalled && checks >= CATCH_UPS_MAX;
                if is_due || (session.unstored.is_empty() && connection.is_idle(CATCH_UP)) {
                    return Ok(ConnectionEnd::Stalled);
                }
                next_check = Some(Instant::now() + CATCH_UP);
            }
            () = until(Some(silent_at)), if has_capacity && session.subscriptions.can_repeat_silent() => {
                session.subscriptions.repeat_silent();
                sync_subscriptions(context, session, connection).await?;
            }
            incoming = connection.next(has_capacity) => match incoming? {
                Incoming::Message(delivery) => {
                    connection.fell_behind |= session.detect_gap(&delivery);
                    session.accept(*delivery);
                }
                Incoming::Oversized(delivery, bytes) => {
                    connection.fell_behind |= session.detect_gap(&delivery);
                    session.reject_oversized(&delivery, bytes);
                }
                Incoming::Subscribed(granted) => {
                    session.subscriptions.handle_suback(&granted);
                    sync_subscriptions(context, session, connection).await?;
                }
                Incoming::Released(packet_id) => session.window.released(packet_id),
                Incoming::Closed(reason) => return Err(connection.lost(reason)),
                Incoming::PingResponse | Incoming::Unsubscribed => {}
                Incoming::Connected { .. } | Incoming::Rejected(..) => {}
            },
        }
        if (connection.stalled || connection.fell_behind) && next_check.is_none() {
            next_check = Some(earliest.max(Instant::now() + CATCH_UP));
        }
        connection.acknowledge(&mut session.window)?;
        session.report.unacknowledged(session.window.len());
    }
}

/// Stores the messages left in the input buffer after a connection ends, because QoS 0 messages are not redelivered.
/// Sends no acknowledgments.
async fn drain_read_ahead(session: &mut BridgeSession, connection: &mut Connection) {
    loop {
        while !session.can_store() {
            let Some(tickets) = session.stored.recv().await else { return };
            session.mark_stored(&tickets);
        }
        let Some(delivery) = connection.read_ahead() else { return };
        session.accept(delivery);
    }
}

/// Waits for the remaining messages to be stored, acknowledges them to prevent redelivery, and closes the connection.
async fn finish(session: &mut BridgeSession, mut connection: Connection) {
    while connection.acknowledge(&mut session.window).is_ok() {
        if session.unstored.is_empty() {
            let _ = connection.close().await;
            return;
        }
        tokio::select! {
            Some(tickets) = session.stored.recv() => session.mark_stored(&tickets),
            // With `false`, this only writes pending output and returns on an error.
            _ = connection.next(false) => return,
        }
    }
}

/// Starts or resumes the session on a new connection.
async fn start_session(
    context: &BridgeContext,
    session: &mut BridgeSession,
    connection: &mut Connection,
) -> Result<(), BridgeError> {
    let BridgeContext { bridge, report, .. } = context;
    let session_present = connection.session_present;
    session.window.connected(session_present);
    let record = context.subscriptions.clone();
    let saved = spawn_blocking(move || record.read()).await.unwrap_or_default();
    // A session in which the bridge has only stood by is as good as new.
    let has_only_stood_by = saved.as_ref().is_some_and(SessionFilters::is_empty);
    if !session_present || has_only_stood_by {
        session.ids = Some(PacketIdTracker::default());
        session.subscriptions = Subscriptions::new(bridge, None);
        if saved.is_some() && !has_only_stood_by {
            report.session_lost(&bridge.url);
        }
    } else if !session.is_catching_up {
        session.subscriptions = Subscriptions::new(bridge, Some(saved.unwrap_or_default()));
    }
    report.metrics.connects.inc();
    report.connected(true);
    tracing::info!(bridge = bridge.name, url = bridge.url, session_present, "bridge is connected");
    sync_subscriptions(context, session, connection).await
}

/// Subscribes to the pending filters, or else unsubscribes from the removed ones. In this order, a topic that moves
/// from one filter to another misses no message.
async fn sync_subscriptions(
    context: &BridgeContext,
    session: &mut BridgeSession,
    connection: &mut Connection,
) -> Result<(), BridgeError> {
    let BridgeContext { bridge, report, .. } = context;
    let subscriptions = &mut session.subscriptions;
    if !subscriptions.pending.is_empty() {
        return connection.subscribe(&subscriptions.pending, bridge.qos == 2);
    }
    session.ids = subscriptions.are_disjoint().then(|| session.ids.take().unwrap_or_default());
    let problems = subscriptions.problems().join(", ");
    let remedy = "check this user's permissions on the remote broker";
    let warning = format!("subscription problem at {}: {problems}; {remedy}", bridge.url);
    report.warning((!problems.is_empty()).then_some(warning));
    let (filters, removed) = subscriptions.settle();
    save_filters(context, filters).await;
    connection.unsubscribe(removed)
}

async fn save_filters(context: &BridgeContext, filters: SessionFilters) {
    let record = context.subscriptions.clone();
    if let Ok(Err(e)) = spawn_blocking(move || record.write(filters)).await {
        tracing::warn!(
            bridge = context.bridge.name,
            "cannot save the bridge's subscriptions to {}: {e}",
            context.subscriptions
        );
    }
}

/// State of a bridge's received messages, kept across connections.
struct BridgeSession {
    window: AckWindow,
    /// Detects lost messages from gaps in packet IDs. `None` if subscriptions overlap, because mosquitto 2.0.11 then
    /// uses two IDs for one message.
    ids: Option<PacketIdTracker>,
    subscriptions: Subscriptions,
    /// Whether the bridge itself has ended the last connection. It then repeats no subscription, because the retained
    /// messages could make it fall behind again and again.
    is_catching_up: bool,
    jobs: mpsc::Sender<StoreJob>,
    stored: mpsc::Receiver<Vec<MessageTicket>>,
    /// Messages passed to the writer and not yet on disk, with their sizes in bytes.
    unstored: HashMap<MessageTicket, usize>,
    unstored_bytes: usize,
    /// Random value that is combined with a per-message counter to form unique event IDs.
    id_seed: u64,
    report: BridgeReporter,
    in_flight: usize,
    gateway: String,
    loop_detector: LoopDetector,
    started: Instant,
}

impl BridgeSession {
    /// Returns whether another message can be accepted. The limit is enforced here because mosquitto ignores Receive
    /// Maximum.
    fn has_capacity(&self) -> bool {
        self.window.open() < self.in_flight && self.can_store()
    }

    /// Returns whether the messages waiting to be written to disk are below both the count limit and the size limit.
    fn can_store(&self) -> bool {
        self.unstored.len() < self.in_flight && self.unstored_bytes < UNSTORED_BYTES_MAX
    }

    /// Returns whether received messages are blocked by a full outbox. Reconnecting would then only redeliver them.
    fn is_stuck(&self) -> bool {
        !self.unstored.is_empty() && self.report.is_waiting()
    }

    /// Checks for a gap in packet IDs before `delivery`, reports it, and returns whether there was one.
    fn detect_gap(&mut self, delivery: &IncomingPublish) -> bool {
        let came = self.ids.as_mut().zip(delivery.handle);
        let messages = came.map_or(0, |(ids, handle)| ids.record(handle.packet_id, delivery.dup));
        if messages > 0 {
            self.report.remote_dropped(messages);
        }
        messages > 0
    }

    fn accept(&mut self, delivery: IncomingPublish) {
        let IncomingPublish { handle, dup, message } = delivery;
        let digest = digest(&message);
        let ticket = match handle {
            None => self.window.ticket(),
            Some(handle) => match self.window.arrived(handle, dup, digest) {
                ArrivalKind::New(ticket) => ticket,
                ArrivalKind::Duplicate => {
                    self.report.metrics.repeated.inc();
                    return;
                }
            },
        };
        if !self.subscriptions.admit(&message.topic) {
            self.window.stored(ticket);
            return;
        }
        if loop_detection::is_ours(&message, &self.gateway) {
            // This gateway already stored the message when it first arrived over a bridge.
            self.report.metrics.looped.inc();
            self.window.stored(ticket);
            return;
        }
        if self.loop_detector.record(digest, self.started.elapsed()) {
            self.report.warn_loop(&message.topic);
        }
        let bytes = message.payload.len() + message.topic.len();
        let event_id = EventId { session: self.id_seed, number: ticket };
        // The channel has capacity: it holds `in_flight` jobs, and the caller checked `can_store()`.
        if self.jobs.try_send(StoreJob { ticket, message, event_id, arrival: None, decoded: None }).is_ok() {
            self.unstored.insert(ticket, bytes);
            self.unstored_bytes += bytes;
        }
        self.report.received();
        self.report.unacknowledged(self.window.len());
    }

    /// Drops an oversized message and schedules its acknowledgment in arrival order.
    fn reject_oversized(&mut self, delivery: &IncomingPublish, bytes: usize) {
        let IncomingPublish { handle, dup, message } = delivery;
        let is_wanted = self.subscriptions.admit(&message.topic);
        if let Some(handle) = *handle
            && let ArrivalKind::New(ticket) = self.window.arrived(handle, *dup, digest(message))
        {
            // The count is written at once, but this task must not wait for its sync.
            drop(refused::count_bridged(u64::from(is_wanted)));
            self.window.stored(ticket);
        }
        if !is_wanted {
            return;
        }
        let why =
            format!("the packet has {bytes} bytes, the limit for a bridge is {PACKET_BYTES_MAX}; split the message");
        self.report.rejected(&message.topic, &why);
    }

    /// Awaits `work` while continuing to process confirmations of messages written to disk. Returns `None` if the
    /// bridge stops first.
    async fn wait_for<T>(&mut self, work: impl Future<Output = T>, stopping: &CancellationToken) -> Option<T> {
        let mut work = pin!(work);
        loop {
            tokio::select! {
                biased;
                () = stopping.cancelled() => return None,
                Some(tickets) = self.stored.recv() => self.mark_stored(&tickets),
                done = &mut work => return Some(done),
            }
        }
    }

    fn mark_stored(&mut self, tickets: &[MessageTicket]) {
        for ticket in tickets {
            self.unstored_bytes -= self.unstored.remove(ticket).unwrap_or(0);
            self.window.stored(*ticket);
        }
    }
}

/// Returns a 64-bit hash of the topic and payload.
fn digest(message: &AppMessage) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&message.topic, &message.payload).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests;
