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

use super::codec::{Delivery, Incoming, PACKET_BYTES_MAX};
use super::connection::{Connection, until};
use super::echo::{self, Rounds};
use super::error::BridgeError;
use super::ids::Ids;
use super::options;
use super::status::Report;
use super::store::Job;
use super::subscriptions::{Note, Plan};
use super::window::{Arrival, Ticket, Window};
use tidegate_common::event::topic;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::random;
use tidegate_config::edge::Bridge;
use tidegate_mqtt::broker::EventName;
use tidegate_mqtt::broker::record::Message;

/// Maximum bytes of messages that are received but not yet on disk. One message may exceed the limit.
const UNSTORED_BYTES_MAX: usize = 8 << 20;

/// Connection lifetime after which the reconnect backoff is reset. It keeps two clients with the same client ID from
/// disconnecting each other in a tight loop.
const LONG_LIFE: Duration = Duration::from_secs(10);

/// Time allowed for storing and acknowledging the remaining messages before a connection is closed.
const FINISH_MAX: Duration = Duration::from_secs(3);

/// Idle time to wait for before reconnecting after a stall, because QoS 0 messages still in flight would be lost. Also
/// limits the time for draining the read-ahead buffer.
const CATCH_UP: Duration = Duration::from_secs(2);

/// Number of [`CATCH_UP`] periods after which a stalled connection is replaced even if it is never idle. Only a new
/// connection delivers the withheld messages.
const CATCH_UPS_MAX: u32 = 15;

/// Configuration and shared handles of one bridge's task.
pub struct Setup {
    pub bridge: Arc<Bridge>,
    pub node: String,
    pub note: Arc<Note>,
    pub report: Report,
    pub stopping: CancellationToken,
}

enum End {
    Stopped,
    /// Reading stalled, so the remote broker may have dropped messages that it considers sent. See the `bridge` module.
    HeldUp,
    Failed(BridgeError),
}

/// Runs the bridge, reconnecting as needed, until `setup.stopping` is canceled.
pub async fn run(setup: Setup, jobs: mpsc::Sender<Job>, stored: mpsc::Receiver<Vec<Ticket>>) -> Result<(), Infallible> {
    let stopping = setup.stopping.clone();
    let mut taking = Taking {
        window: Window::default(),
        ids: are_apart(&setup.bridge.topics).then(Ids::default),
        jobs,
        stored,
        unstored: HashMap::new(),
        unstored_bytes: 0,
        names: random::bits(),
        report: setup.report.clone(),
        in_flight: usize::from(setup.bridge.in_flight),
        node: setup.node.clone(),
        rounds: Rounds::default(),
        born: Instant::now(),
    };
    let mut backoff = Backoff::default();
    loop {
        let begun = Instant::now();
        let end = life(&setup, &mut taking).await;
        setup.report.connected(false);
        if begun.elapsed() >= LONG_LIFE {
            backoff.reset();
        }
        match end {
            End::Stopped => return Ok(()),
            End::HeldUp => {
                tracing::info!(
                    bridge = setup.bridge.name,
                    "reconnecting to fetch messages that the remote broker may have dropped but considers sent"
                );
                continue;
            }
            End::Failed(error) => setup.report.failed(&error),
        }
        let mut wait = pin!(backoff.wait());
        loop {
            tokio::select! {
                biased;
                () = stopping.cancelled() => return Ok(()),
                Some(tickets) = taking.stored.recv() => taking.done(&tickets),
                () = &mut wait => break,
            }
        }
    }
}

/// Opens one connection and runs it until it ends.
async fn life(setup: &Setup, taking: &mut Taking) -> End {
    let opening = async {
        let (bridge, node) = (setup.bridge.clone(), setup.node.clone());
        let read = tokio::task::spawn_blocking(move || options::read(&bridge, &node)).await;
        let ended =
            |e: tokio::task::JoinError| BridgeError::Lost { url: setup.bridge.url.clone(), reason: e.to_string() };
        Connection::open(read.map_err(ended)??).await
    };
    let mut opening = pin!(opening);
    let mut connection = loop {
        tokio::select! {
            biased;
            () = setup.stopping.cancelled() => return End::Stopped,
            Some(tickets) = taking.stored.recv() => taking.done(&tickets),
            opened = &mut opening => match opened {
                Ok(connection) => break connection,
                Err(e) => return End::Failed(e),
            },
        }
    };
    let mut link = Link { setup, plan: Plan::default() };
    if let Err(e) = link.begin(&mut connection, taking).await {
        return End::Failed(e);
    }
    let end = talk(&mut link, taking, &mut connection).await.unwrap_or_else(End::Failed);
    if !matches!(end, End::Stopped) {
        let _ = tokio::time::timeout(CATCH_UP, take_rest(taking, &mut connection)).await;
    }
    if !matches!(end, End::Failed(_)) {
        let _ = tokio::time::timeout(FINISH_MAX, finish(taking, connection)).await;
    }
    end
}

/// Receives messages and acknowledges stored ones, until shutdown or until a reconnect is needed.
async fn talk(link: &mut Link<'_>, taking: &mut Taking, connection: &mut Connection) -> Result<End, BridgeError> {
    let earliest = Instant::now() + LONG_LIFE;
    // After a possible drop: the time of the next reconnect check, and the number of checks so far.
    let (mut look, mut looks) = (None, 0);
    loop {
        let room = taking.has_room();
        tokio::select! {
            biased;
            () = link.setup.stopping.cancelled() => return Ok(End::Stopped),
            Some(tickets) = taking.stored.recv() => taking.done(&tickets),
            // This branch precedes the input branch so that constant traffic cannot starve it.
            () = until(look) => {
                if !taking.is_stuck() {
                    looks += 1;
                }
                let is_due = connection.held_up && looks >= CATCH_UPS_MAX;
                if is_due || (taking.unstored.is_empty() && connection.is_idle(CATCH_UP)) {
                    return Ok(End::HeldUp);
                }
                look = Some(Instant::now() + CATCH_UP);
            }
            incoming = connection.next(room) => match incoming? {
                Incoming::Message(delivery) => {
                    connection.fell_behind |= taking.left_out(&delivery);
                    taking.take(*delivery);
                }
                Incoming::Oversized(delivery, bytes) => {
                    connection.fell_behind |= taking.left_out(&delivery);
                    taking.refuse(&delivery, bytes);
                }
                Incoming::Subscribed(granted) => link.subscribed(&granted).await,
                Incoming::Released(packet_id) => taking.window.released(packet_id),
                Incoming::Closed(reason) => return Err(connection.lost(reason)),
                Incoming::Answered | Incoming::Other | Incoming::Connected { .. } | Incoming::Refused(..) => {}
            },
        }
        if (connection.held_up || connection.fell_behind) && look.is_none() {
            look = Some(earliest.max(Instant::now() + CATCH_UP));
        }
        connection.acknowledge(&mut taking.window)?;
        taking.report.unacknowledged(taking.window.len());
    }
}

/// Passes the read-ahead messages to the writer after a connection ends, because QoS 0 messages are not redelivered.
/// Sends no acknowledgments, as the connection may be gone.
async fn take_rest(taking: &mut Taking, connection: &mut Connection) {
    loop {
        while !taking.can_store() {
            let Some(tickets) = taking.stored.recv().await else { return };
            taking.done(&tickets);
        }
        let Some(delivery) = connection.read_ahead() else { return };
        taking.take(delivery);
    }
}

/// Waits for the remaining messages to be stored, acknowledges them to prevent redelivery, and closes the connection.
async fn finish(taking: &mut Taking, mut connection: Connection) {
    while connection.acknowledge(&mut taking.window).is_ok() {
        if taking.unstored.is_empty() {
            let _ = connection.close().await;
            return;
        }
        tokio::select! {
            Some(tickets) = taking.stored.recv() => taking.done(&tickets),
            // With `false`, this only writes pending output and returns on an error.
            _ = connection.next(false) => return,
        }
    }
}

/// Synchronizes the subscriptions of one connection with the configuration.
struct Link<'s> {
    setup: &'s Setup,
    plan: Plan,
}

impl Link<'_> {
    async fn begin(&mut self, connection: &mut Connection, taking: &mut Taking) -> Result<(), BridgeError> {
        let Setup { bridge, note, report, .. } = self.setup;
        let session_present = connection.session_present;
        taking.window.connected(session_present);
        if !session_present {
            taking.ids = taking.ids.take().map(|_| Ids::default());
        }
        let (planned, wanted) = (note.clone(), bridge.topics.clone());
        let planned = tokio::task::spawn_blocking(move || (planned.exists(), planned.plan(session_present, &wanted)));
        let everything = |_| (false, Plan { subscribe: bridge.topics.clone(), ..Plan::default() });
        let (subscribed_before, plan) = planned.await.unwrap_or_else(everything);
        self.plan = plan;
        report.metrics.connects.inc();
        report.connected(true);
        tracing::info!(bridge = bridge.name, url = bridge.url, session_present, "bridge is connected");
        if !session_present && subscribed_before {
            report.metrics.sessions_lost.inc();
            tracing::warn!(
                bridge = bridge.name,
                "the MQTT broker {} lost the bridge's session, so messages published in the meantime were missed; \
                 enable persistence on that broker and keep the client ID unchanged",
                bridge.url
            );
        }
        connection.subscribe(&self.plan.subscribe, bridge.qos == 2, &self.plan.unsubscribe)?;
        if self.plan.subscribe.is_empty() && !self.plan.unsubscribe.is_empty() {
            self.note().await;
        }
        Ok(())
    }

    async fn subscribed(&mut self, granted: &[Result<u8, String>]) {
        let Setup { bridge, report, .. } = self.setup;
        let mut problems = Vec::new();
        for (topic, granted) in std::mem::take(&mut self.plan.subscribe).into_iter().zip(granted) {
            match granted {
                Ok(qos) => {
                    if *qos < bridge.qos {
                        problems.push(format!("the broker granted only QoS {qos} for {topic:?}"));
                    }
                    self.plan.kept.push(topic);
                }
                Err(why) => problems.push(format!("the broker rejected the subscription to {topic:?}: {why}")),
            }
        }
        report.warning(
            (!problems.is_empty())
                .then(|| format!("subscription problem at {}: {}; check this user's permissions on the remote broker", bridge.url, problems.join(", "))),
        );
        self.note().await;
    }

    /// Saves the granted subscriptions. If that fails, the next connection subscribes again and may receive retained
    /// messages twice.
    async fn note(&self) {
        let (note, topics) = (self.setup.note.clone(), self.plan.kept.clone());
        if let Ok(Err(e)) = tokio::task::spawn_blocking(move || note.write(&topics)).await {
            tracing::warn!(
                bridge = self.setup.bridge.name,
                "cannot save the bridge's subscriptions to {}: {e}",
                self.setup.note
            );
        }
    }
}

/// State of a bridge's received messages, kept across connections.
struct Taking {
    window: Window,
    /// `None` if topic filters overlap, which makes gaps in packet IDs meaningless.
    ids: Option<Ids>,
    jobs: mpsc::Sender<Job>,
    stored: mpsc::Receiver<Vec<Ticket>>,
    /// Messages passed to the writer and not yet on disk, with their sizes in bytes.
    unstored: HashMap<Ticket, usize>,
    unstored_bytes: usize,
    /// Random value that forms a unique event ID together with a message's ticket.
    names: u64,
    report: Report,
    in_flight: usize,
    node: String,
    rounds: Rounds,
    born: Instant,
}

impl Taking {
    /// Returns whether another message can be accepted. The limit is enforced here because mosquitto ignores Receive
    /// Maximum.
    fn has_room(&self) -> bool {
        self.window.open() < self.in_flight && self.can_store()
    }

    /// Returns whether the writer has capacity for another message.
    fn can_store(&self) -> bool {
        self.unstored.len() < self.in_flight && self.unstored_bytes < UNSTORED_BYTES_MAX
    }

    /// Returns whether received messages are blocked by a full outbox. Reconnecting would then only redeliver them.
    fn is_stuck(&self) -> bool {
        !self.unstored.is_empty() && self.report.is_waiting()
    }

    /// Checks for a gap in packet IDs before `delivery`, reports it, and returns whether there was one.
    fn left_out(&mut self, delivery: &Delivery) -> bool {
        let came = self.ids.as_mut().zip(delivery.handle);
        let messages = came.map_or(0, |(ids, handle)| ids.came(handle.packet_id, delivery.dup));
        if messages > 0 {
            self.report.left_out(messages);
        }
        messages > 0
    }

    fn take(&mut self, delivery: Delivery) {
        let Delivery { handle, dup, message } = delivery;
        let ticket = match handle {
            None => self.window.ticket(),
            Some(handle) => match self.window.arrived(handle, dup, digest(0, &message)) {
                Arrival::New(ticket) => ticket,
                Arrival::Again => {
                    self.report.metrics.repeated.inc();
                    return;
                }
            },
        };
        if echo::is_ours(&message, &self.node) {
            // This gateway already stored the message when it first arrived over a bridge.
            self.report.metrics.looped.inc();
            self.window.stored(ticket);
            return;
        }
        if self.rounds.came(digest(0, &message), self.born.elapsed()) {
            self.report.goes_round(&message.topic);
        }
        let bytes = message.payload.len() + message.topic.len();
        let name = self.name(ticket, &message);
        // The channel has capacity: it holds `in_flight` jobs, and the caller checked `can_store()`.
        if self.jobs.try_send(Job { ticket, message, name }).is_ok() {
            self.unstored.insert(ticket, bytes);
            self.unstored_bytes += bytes;
        }
        self.report.taken();
        self.report.unacknowledged(self.window.len());
    }

    /// Drops an oversized message and schedules its acknowledgment in arrival order.
    fn refuse(&mut self, delivery: &Delivery, bytes: usize) {
        let Delivery { handle, dup, message } = delivery;
        if let Some(handle) = *handle
            && let Arrival::New(ticket) = self.window.arrived(handle, *dup, digest(0, message))
        {
            self.window.stored(ticket);
        }
        let why = format!("the packet has {bytes} bytes, the limit for a bridge is {PACKET_BYTES_MAX}; split the message");
        self.report.refused(&message.topic, &why);
    }

    /// Returns the event ID for a message.
    ///
    /// Retained messages are resent for every new subscription or session. Their ID depends only on topic and payload,
    /// so the outbox stores them once within its deduplication window.
    fn name(&self, ticket: Ticket, message: &Message) -> EventName {
        if message.retain {
            return EventName { session: digest(1, message), number: digest(2, message) };
        }
        EventName { session: self.names, number: ticket }
    }

    fn done(&mut self, tickets: &[Ticket]) {
        for ticket in tickets {
            self.unstored_bytes -= self.unstored.remove(ticket).unwrap_or(0);
            self.window.stored(*ticket);
        }
    }
}

/// Returns whether no message can match two of `topics`. In MQTT 3.1.1, mosquitto sends such a message once but uses
/// two packet IDs.
fn are_apart(topics: &[String]) -> bool {
    let mut pairs = topics.iter().enumerate().flat_map(|(i, one)| topics[..i].iter().map(move |other| (one, other)));
    !pairs.any(|(one, other)| topic::overlap(one, other))
}

/// Returns a 64-bit hash of the topic and payload.
fn digest(seed: u8, message: &Message) -> u64 {
    let mut hasher = DefaultHasher::new();
    (seed, &message.topic, &message.payload).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
#[path = "run_tests.rs"]
mod tests;
