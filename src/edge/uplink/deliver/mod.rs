//! Runs one delivery session of a lane, moving events from the outbox to the broker until an error or shutdown.
//!
//! This module only performs I/O. The state machine in `resume` decides what may be sent.

mod dead_letter;
mod keepalive;
mod queue;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, sleep_until};

use super::batch::OpenBatch;
use super::bulk::SHARED_EVENT_BYTES_MAX;
use super::error::LaneError;
use super::lane::LaneTask;
use super::linger::BATCH_WIRE_BYTES;
use super::open::{PRODUCER_ID, Producer};
use super::pump::{self, BROKER_MESSAGES_MAX, BrokerMessage, Pipe};
use super::resume::{Effect, Input, Resume, Seq};
use super::route::SequenceIds;
use super::schedule::SendGrant;
use super::wire::{self, OutgoingEvent};
use keepalive::DedupProbe;
use queue::Queue;
use tidegate_common::event::record;
use tidegate_common::net::{Changes, Path, Progress};
use tidegate_pulsar::names::{RunStart, Stream};
use tidegate_pulsar::wire::error::refused;
use tidegate_pulsar::wire::frame::{self, Sender};
use tidegate_pulsar::wire::keep_alive::KeepAlive;
use tidegate_pulsar::wire::{LinkError, connection, requests};
use tidegate_storage::outbox::{DeadLetterError, StoredEvent};

/// An event is marked as late if it waited in the outbox for this much longer than its lane's `linger`. Events stored
/// before the connection to Pulsar was established are always late.
pub const LATE_AFTER: Duration = Duration::from_secs(10);

/// Interval for sending pings, checking timeouts and updating the status while the lane is active.
const TICK: Duration = Duration::from_millis(250);

/// Interval at which a lane that has used up its rate limit asks the scheduler again. Waiting for the next [`TICK`]
/// instead would send a quarter of a second's data in one burst.
const GRANT_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Number of bytes to encode before yielding to the task that writes to the socket.
///
/// Encoding this much takes about 0.3 ms, which keeps encoding and sending overlapped.
const FILL_BYTES: usize = 256 << 10;

/// Highest compression that the limits count on. It bounds the size of a batch whose events stop compressing.
const COMPRESSION_MAX: usize = 16;

/// Bytes reserved for the frame header and metadata of a Pulsar message.
const MESSAGE_OVERHEAD: usize = 1 << 10;

struct BrokerConnection {
    pipe: Pipe,
    broker: String,
    /// `None` on a shared connection, which needs no pings while the lane is idle.
    path: Option<Path>,
    /// The reads from a shared connection, and their number at the last tick.
    shared_reads: (Arc<AtomicU64>, u64),
    progress: Progress,
    /// Encoded frames not yet passed to the connection's writer.
    out: BytesMut,
    keep_alive: KeepAlive,
    /// Offset of the end of the last ping in the outgoing byte stream. It shows whether the ping has been written to
    /// the socket yet.
    ping_end: u64,
    /// Whether Pulsar's send receipts are arriving slowly. If so, a ping is sent after the data to find out whether the
    /// network or the broker is the cause.
    is_slow: bool,
    /// Latency and size in bytes of the last confirmed batch, if any.
    last_receipt: Option<(Duration, u64)>,
    /// Total bytes passed to the connection's writer, including those not yet written to the socket.
    queued: u64,
    /// Total bytes written to the socket, as of the last tick.
    written: u64,
}

impl BrokerConnection {
    fn flush(&mut self) {
        if !self.out.is_empty() {
            if self.is_slow && !self.keep_alive.is_pinged() {
                // The ping follows the data, so the pong shows when the link has carried it.
                self.ping(Instant::now());
            }
            self.queued += self.out.len() as u64;
            // Sending fails only if the connection has ended, and its driver reports the cause.
            let _ = self.pipe.frames.send(self.out.split().freeze());
        }
    }
}

/// The properties that name the run whose events are being sent.
#[derive(Default)]
struct RunLabel {
    /// The run's first event. Its ID is not unique, because a run can be split between two names.
    first: Option<Seq>,
    gateway: String,
    stream: String,
    /// Where the run starts. Removed once an event has carried it.
    start: Option<String>,
}

enum SendOutcome {
    /// The event was accepted for sending, with this encoded size in bytes.
    Sent(usize),
    /// The event must wait, because the in-flight window has no capacity for it.
    NoCapacity,
    /// The stored record cannot be decoded.
    Undecodable(String),
    /// The encoded event, of this many bytes, exceeds the broker's maximum message size.
    TooLarge(usize),
}

pub enum SessionEnd {
    Stopped,
    Failed(LaneError),
    /// A data limit or quiet hours paused delivery.
    Paused,
    /// The lane changes between the shared connection and one of its own, or returns from a resend.
    Moving,
}

impl From<LaneError> for SessionEnd {
    fn from(error: LaneError) -> Self {
        Self::Failed(error)
    }
}

/// One delivery session of a lane, from opening its producer until the connection ends.
pub struct DeliverySession<'a> {
    lane: &'a LaneTask,
    core: &'a mut Resume,
    ids: SequenceIds,
    connection: BrokerConnection,
    /// Full topic name of the partition.
    topic: String,
    run: RunLabel,
    /// Encoded events of the batch that is being filled.
    entries: Vec<u8>,
    /// Send time and size in bytes of each batch in flight.
    sent: VecDeque<(Instant, u64)>,
    /// Sum of the sizes in `sent`.
    sent_bytes: usize,
    /// Time from which the wait for the next Pulsar send receipt is measured, to detect a timeout.
    progress: Instant,
    /// Copy of an in-flight event that the broker is likely to reject, kept so that it can be saved as a dead letter.
    suspect: Option<StoredEvent>,
    driver: BoxFuture<'static, LinkError>,
    dead_letter_writes: FuturesUnordered<BoxFuture<'static, Result<Seq, DeadLetterError>>>,
    broker_messages: mpsc::Receiver<BrokerMessage>,
    queue: Queue,
    effects: Vec<Effect>,
    entry: Vec<u8>,
    confirmed: &'a watch::Sender<Seq>,
    /// Sequence number of the newest event in the outbox when the connection was established. Events up to this one are
    /// treated as backlog.
    backlog_end: Seq,
    message_max: usize,
    /// Current limits on how much this lane may send, set by the bandwidth scheduler.
    grant: SendGrant,
    /// Ratio of wire bytes to event bytes in the last message. It is below 1 with compression.
    compression_ratio: f64,
    /// Whether a data limit or quiet hours currently forbid sending.
    is_paused: bool,
    /// Whether the session must end with [`SessionEnd::Moving`].
    is_moving: bool,
    late: bool,
    /// The lane's `linger`, as of the last grant.
    linger: Duration,
    /// Whether sending is blocked by an event that can be neither sent nor dead-lettered.
    blocked: bool,
    producer: String,
    probe: Option<DedupProbe>,
    next_request: u64,
    stopping: bool,
}

impl<'a> DeliverySession<'a> {
    /// Creates a delivery session. The caller must first pass the producer's last event to [`Resume::opened`].
    pub fn new(
        lane: &'a LaneTask,
        core: &'a mut Resume,
        (producer, ids): (Producer, SequenceIds),
        backlog_end: Seq,
        confirmed: &'a watch::Sender<Seq>,
    ) -> Self {
        let Producer { name: producer, connection, topic, .. } = producer;
        let broker = connection.broker.clone();
        let message_max = connection.message_max;
        let path = connection.path;
        let shared_reads = (connection.shared_reads.clone(), 0);
        let progress = connection.progress.clone();
        let (sender, broker_messages) = mpsc::channel(BROKER_MESSAGES_MAX);
        let (pipe, driver) = pump::start(connection, sender);
        let now = Instant::now();
        let late = core.next() <= backlog_end;
        let connection = BrokerConnection {
            pipe,
            broker,
            path,
            shared_reads,
            progress,
            out: BytesMut::new(),
            keep_alive: KeepAlive::new(now),
            ping_end: 0,
            is_slow: false,
            last_receipt: None,
            queued: 0,
            written: 0,
        };
        Self {
            lane,
            core,
            ids,
            connection,
            topic,
            run: RunLabel::default(),
            entries: Vec::new(),
            sent: VecDeque::new(),
            sent_bytes: 0,
            progress: now,
            suspect: None,
            driver: Box::pin(driver),
            dead_letter_writes: FuturesUnordered::new(),
            broker_messages,
            queue: Queue::default(),
            effects: Vec::new(),
            entry: Vec::new(),
            confirmed,
            backlog_end,
            message_max,
            grant: SendGrant { window: 0, batch: 0, bytes: 0, events: 0 },
            compression_ratio: 1.0,
            is_paused: false,
            is_moving: false,
            late,
            linger: Duration::ZERO,
            blocked: false,
            producer,
            probe: None,
            // Start above the request IDs used while opening, so that late replies to those are ignored.
            next_request: 1 << 32,
            stopping: false,
        }
    }

    /// Delivers the events from `chunks` until an error, a pause or `stop`.
    pub async fn run(
        &mut self,
        mut chunks: mpsc::Receiver<Vec<StoredEvent>>,
        stop: impl Future<Output = ()>,
    ) -> SessionEnd {
        let mut stop = std::pin::pin!(stop);
        let mut tick = std::pin::pin!(sleep_until(Instant::now().into()));
        let mut changes = Changes::default();
        let mut was_waiting = false;
        self.update_grant();
        loop {
            let more = match self.fill() {
                Ok(more) => more,
                Err(error) => return error.into(),
            };
            self.start_probe();
            // A lane that left batches unconfirmed would close the shared connection, and send them twice.
            if self.is_paused || self.is_moving && !self.core.awaits_receipts() {
                let progress = self.connection.progress.clone();
                tokio::select! {
                    () = self.stop(progress) => {}
                    () = &mut stop => break,
                }
                return if self.is_paused { SessionEnd::Paused } else { SessionEnd::Moving };
            }
            if !std::mem::replace(&mut was_waiting, self.awaits_answer()) && was_waiting {
                self.start_waiting();
                let soon = tick.deadline().min((Instant::now() + TICK).into());
                tick.as_mut().reset(soon);
            }
            let outcome = tokio::select! {
                biased;
                () = &mut stop => break,
                error = &mut self.driver => Err(error.into()),
                Some(answer) = self.broker_messages.recv() => self.handle_broker_message(answer).await,
                Some(done) = self.dead_letter_writes.next() => self.dead_lettered(done),
                () = &mut tick => self.tick().map(|next| tick.as_mut().reset(next.into())),
                () = changes.next() => {
                    tick.as_mut().reset(Instant::now().into());
                    connection::check_path(self.connection.path, &self.connection.broker).map_err(Into::into)
                }
                Some(chunk) = chunks.recv(), if self.queue.needs_more() => {
                    self.queue.extend(chunk);
                    if !was_waiting {
                        // Quiet hours may have started while the lane was idle.
                        self.update_grant();
                    }
                    Ok(())
                }
                () = std::future::ready(()), if more => Ok(()),
                () = sleep(GRANT_POLL_INTERVAL), if self.grant.bytes == 0 => Ok(()),
            };
            if let Err(error) = outcome {
                return error.into();
            }
        }
        // A stop does not wait for a slow link.
        self.stop(Progress::default()).await;
        SessionEnd::Stopped
    }

    /// Encodes queued events as far as the limits allow, and sends the batches that are ready. Returns `true` if more
    /// work is ready immediately.
    fn fill(&mut self) -> Result<bool, LaneError> {
        if self.grant.bytes.min(self.grant.events) < FILL_BYTES {
            // The last grant was limited, and the link may have carried data since.
            self.update_grant();
        }
        let mut encoded = 0;
        let mut more = false;
        let mut is_limited = false;
        let now_ms = self.lane.clock.unix_ms();
        while !(self.blocked || self.stopping || self.is_paused)
            && self.probe.is_none()
            && self.dead_letter_writes.is_empty()
        {
            let Some(stored) = self.queue.pop() else { break };
            is_limited = self.on_wire(encoded) >= self.grant.bytes || encoded >= self.grant.events;
            more = encoded >= FILL_BYTES && !is_limited;
            if is_limited || more {
                self.queue.requeue(stored);
                break;
            }
            match self.send_event(&stored, now_ms)? {
                SendOutcome::Sent(bytes) => encoded += bytes,
                SendOutcome::NoCapacity => {
                    self.queue.requeue(stored);
                    break;
                }
                SendOutcome::Undecodable(reason) => self.start_dead_letter(stored, reason),
                SendOutcome::TooLarge(bytes) => self.too_large(stored, bytes),
            }
        }
        if !more {
            self.handle(Input::Flush)?;
        }
        self.connection.flush();
        self.update_grant();
        // The data may have compressed better than estimated, leaving part of the grant unused.
        Ok(more || is_limited && self.grant.bytes.min(self.grant.events) > 0)
    }

    /// Estimates the compressed size of `bytes` of events, because rate limits apply to wire bytes.
    fn on_wire(&self, bytes: usize) -> usize {
        (bytes as f64 * self.compression_ratio) as usize
    }

    /// Reports the lane's load to the scheduler that divides the uplink among lanes, and applies the sending limits
    /// that it returns.
    fn update_grant(&mut self) {
        let given = self.connection.queued.saturating_sub(self.connection.pipe.written.load(Ordering::Relaxed));
        let open = self.entries.len();
        let pending = given + self.on_wire(open) as u64;
        let pending_max = (given + open as u64).max(self.core.outstanding_bytes() as u64);
        match self.lane.schedule.grant(self.in_flight(), self.late, pending, pending_max) {
            Ok(grant) => {
                self.linger = self.lane.lingers.of(&self.lane.name);
                self.grant = grant;
                self.apply_grant();
            }
            Err(_) => self.is_paused = true,
        }
    }

    /// Returns the bytes that count against the scheduler's window.
    fn in_flight(&self) -> usize {
        let on_wire = self.sent_bytes + self.on_wire(self.entries.len());
        on_wire.max(self.core.outstanding_bytes() / COMPRESSION_MAX)
    }

    /// Converts the grant, which counts compressed bytes, to limits on the bytes of events.
    fn apply_grant(&mut self) {
        let ratio = self.compression_ratio.clamp(1.0 / COMPRESSION_MAX as f64, 1.0);
        let uncompressed = |bytes: usize| (bytes as f64 / ratio) as usize;
        let least = if self.linger.is_zero() { 0 } else { BATCH_WIRE_BYTES };
        let room = self.grant.window.max(least).saturating_sub(self.in_flight());
        let window = self.core.outstanding_bytes().saturating_add(uncompressed(room));
        let batch = uncompressed(self.grant.batch.max(least)).min(self.message_max.saturating_sub(MESSAGE_OVERHEAD));
        let limits = &self.lane.limits;
        self.core.set_limits(window.min(limits.window), batch.min(limits.batch_bytes));
    }

    /// Encodes one event and queues it for sending, unless the in-flight limits require it to wait.
    fn send_event(&mut self, stored: &StoredEvent, now_ms: i64) -> Result<SendOutcome, LaneError> {
        let seq = stored.seq;
        let event = match record::decode(&stored.record) {
            Ok((event, _)) => event,
            Err(e) => return Ok(SendOutcome::Undecodable(e.to_string())),
        };
        let late_by = now_ms.saturating_sub(stored.accepted_ms);
        let late = seq <= self.backlog_end || late_by > (self.linger + LATE_AFTER).as_millis() as i64;
        self.late = late;
        if !self.label_run(seq) {
            return Ok(SendOutcome::NoCapacity);
        }
        let stream = &self.run.stream;
        let run_start = self.run.start.as_deref();
        let outgoing = OutgoingEvent { seq, late, stream, run_start, event };
        self.entry.clear();
        wire::batch_entry(&mut self.entry, &outgoing);
        let bytes = self.entry.len();
        if bytes + MESSAGE_OVERHEAD > self.message_max {
            return Ok(SendOutcome::TooLarge(bytes));
        }
        if bytes > SHARED_EVENT_BYTES_MAX {
            self.lane.bulk.record(Instant::now());
            self.is_moving = self.connection.path.is_none();
        }
        if self.is_moving || !self.core.has_capacity(seq, bytes) {
            return Ok(SendOutcome::NoCapacity);
        }
        self.run.start = None;
        let mut effects = std::mem::take(&mut self.effects);
        self.core.handle(Input::Event { seq, bytes }, &mut effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Append => self.entries.extend_from_slice(&self.entry),
                // A single event is still compressed. Otherwise, one that the topic accepted before could now exceed
                // its size limit.
                Effect::SendSingle { suspect } => {
                    self.suspect = suspect.then(|| stored.clone());
                    self.entries.extend_from_slice(&self.entry);
                    self.send_batch(OpenBatch { lowest: seq, highest: seq, events: 1, bytes });
                }
                other => self.apply(other)?,
            }
        }
        if self.core.is_resent(seq) {
            self.lane.metrics.resumed.inc();
        }
        self.effects = effects;
        Ok(SendOutcome::Sent(bytes))
    }

    /// Returns `false` if the open batch must be sent first, because its events have another name and tag.
    fn label_run(&mut self, seq: Seq) -> bool {
        let runs = self.ids.runs();
        let run = runs.at(seq).unwrap_or(runs.current());
        if self.run.first != Some(run.first) {
            if run.gateway != self.run.gateway && !self.entries.is_empty() {
                return false;
            }
            let stream = Stream { gateway: run.gateway.clone(), run: run.id.to_string(), lane: self.lane.name.clone() };
            let after = run.after.map(|id| id.to_string());
            let start = RunStart { first: run.first, after: after.as_deref() };
            self.run = RunLabel {
                first: Some(run.first),
                start: Some(start.to_string()),
                stream: stream.to_string(),
                gateway: stream.gateway,
            };
        }
        true
    }

    fn handle(&mut self, input: Input) -> Result<(), LaneError> {
        let mut effects = std::mem::take(&mut self.effects);
        self.core.handle(input, &mut effects);
        let outcome = effects.drain(..).try_for_each(|effect| self.apply(effect));
        self.effects = effects;
        outcome
    }

    fn apply(&mut self, effect: Effect) -> Result<(), LaneError> {
        match effect {
            // Only `Input::Event` produces these effects, and `send_event` applies them because it has the encoded
            // bytes.
            Effect::Append | Effect::SendSingle { .. } => {}
            Effect::SendBatch(batch) => self.send_batch(batch),
            Effect::Confirm { through } => {
                // The receiver is dropped when the session ends. The lane task then confirms the remainder.
                let _ = self.confirmed.send(through);
            }
            Effect::DeadLetter { seq } => return self.overtaken(seq),
            Effect::Restart(mismatch) => return Err(mismatch.into()),
        }
        Ok(())
    }

    /// Sends the encoded events as one Pulsar message.
    fn send_batch(&mut self, batch: OpenBatch) {
        let lane = self.lane;
        let out = &mut self.connection.out;
        let publish_time_ms = lane.clock.unix_ms_or_zero();
        let sender = Sender { producer_id: PRODUCER_ID, name: &self.producer, publish_time_ms };
        let before = out.len();
        let range = (self.ids.id(batch.lowest), self.ids.id(batch.highest), batch.events);
        let gateway = &self.ids.runs().current().gateway;
        let secret = lane.tag_secrets.get(&self.run.gateway);
        self.core.written(wire::batch(out, &sender, gateway, range, &self.entries, lane.compression, secret));
        let now = Instant::now();
        let bytes = (out.len() - before) as u64;
        self.compression_ratio = bytes as f64 / self.entries.len().max(1) as f64;
        self.entries.clear();
        lane.metrics.sent_bytes.inc_by(bytes);
        if self.sent.is_empty() {
            self.progress = now;
        }
        self.sent.push_back((now, bytes));
        self.sent_bytes += bytes as usize;
        self.apply_grant();
    }

    async fn handle_broker_message(&mut self, broker_message: BrokerMessage) -> Result<(), LaneError> {
        let now = Instant::now();
        self.connection.keep_alive.received(now);
        match broker_message {
            BrokerMessage::Receipt { id, duplicate } => return self.receipt(self.ids.seq(id), duplicate, now),
            BrokerMessage::Rejected { id, code, message } => {
                let seq = self.ids.seq(id);
                let what = format!("event {seq} on {}", self.topic);
                let error = refused(&self.connection.broker, what, code, message.clone());
                return self.handle_send_error(seq, (code, &message), error);
            }
            BrokerMessage::Closed => {
                let broker = self.connection.broker.clone();
                let topic = self.topic.clone();
                return Err(LinkError::Closed { broker, what: "producer", topic }.into());
            }
            BrokerMessage::Ping => frame::command(&mut self.connection.out, &requests::pong()),
            BrokerMessage::Pong => {
                let took = self.connection.keep_alive.pong(now);
                took.into_iter().for_each(|took| self.lane.schedule.pong(took, now));
            }
            BrokerMessage::Challenge => {
                let answer = connection::auth_response(&self.lane.connector.credentials).await?;
                frame::command(&mut self.connection.out, &answer);
            }
            BrokerMessage::Reply(request, command) => return self.reply(request, *command),
        }
        Ok(())
    }

    fn receipt(&mut self, seq: Seq, duplicate: bool, now: Instant) -> Result<(), LaneError> {
        let before = self.core.outstanding_events();
        let bytes = self.core.outstanding_bytes();
        self.handle(Input::Receipt { seq, duplicate })?;
        let metrics = &self.lane.metrics;
        let confirmed = before - self.core.outstanding_events();
        metrics.confirmed.inc_by(confirmed as u64);
        if duplicate {
            metrics.duplicates.inc_by(confirmed as u64);
        }
        self.progress = now;
        // Checked on a receipt, because a dead link also fills the queue with late events.
        if self.late && !self.queue.needs_more() {
            self.lane.bulk.record(now);
        }
        // The state machine has already checked that this batch is in flight.
        if let Some((sent, on_wire)) = self.sent.pop_front() {
            metrics.latency.observe((now - sent).as_secs_f64());
            self.sent_bytes -= on_wire as usize;
            let bytes = (on_wire as usize).max((bytes - self.core.outstanding_bytes()) / COMPRESSION_MAX);
            self.connection.last_receipt = Some((now - sent, on_wire));
            self.connection.is_slow = self.lane.schedule.receipt(bytes, now - sent, now);
            self.update_grant();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
