//! Runs one delivery session of a lane, moving events from the outbox to the brokers until an error or shutdown.
//!
//! This module only performs I/O. The state machine in `resume` decides what may be sent.

mod dead_letter;
mod keepalive;
mod queue;

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, sleep};
use tokio_util::sync::CancellationToken;

use super::error::LaneError;
use super::lane::LaneTask;
use super::open::{self, OpenTopic};
use super::pump::{self, BROKER_MESSAGES_MAX, BrokerMessage, Pipe};
use super::resume::{Effect, Input, Resume, Seq};
use super::schedule::SendGrant;
use super::wire::{self, OutgoingEvent};
use keepalive::DedupProbe;
use queue::Queue;
use tidegate_common::event::record;
use tidegate_common::observe::spans::{self, Span};
use tidegate_pulsar::wire::frame::{self, Sender};
use tidegate_pulsar::wire::keep_alive::KeepAlive;
use tidegate_pulsar::wire::{LinkError, connection, requests};
use tidegate_storage::outbox::{DeadLetterError, StoredEvent};

/// An event is marked as late if it waited in the outbox for longer than this. Events stored before the connection to
/// Pulsar was established are always late.
pub const LATE_AFTER: Duration = Duration::from_secs(10);

/// Interval for sending pings, checking timeouts and updating the status.
const TICK: Duration = Duration::from_millis(250);

/// Interval at which a lane that has used up its rate limit asks the scheduler again. Waiting for the next [`TICK`]
/// instead would send a quarter of a second's data in one burst.
const GRANT_POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Number of bytes to encode before yielding to the task that writes to the sockets.
///
/// Encoding this much takes about 0.3 ms, which keeps encoding and sending overlapped.
const FILL_BYTES: usize = 256 << 10;

/// Bytes reserved for the frame header and metadata of a Pulsar message.
const MESSAGE_OVERHEAD: usize = 1 << 10;

struct BrokerConnection {
    pipe: Pipe,
    broker: String,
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
    /// Times of the broker's recent pings. Unusually frequent pings indicate that another gateway is requesting the
    /// same producer name.
    broker_pings: VecDeque<Instant>,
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

struct Partition {
    wire: usize,
    topic: String,
    ordering_key: String,
    /// Encoded events of the batch that is being filled.
    entries: BytesMut,
    /// Send time and size in bytes of each batch in flight.
    sent: VecDeque<(Instant, u64)>,
    /// Time from which the wait for the next Pulsar send receipt is measured, to detect a timeout.
    progress: Instant,
    /// Open trace spans of in-flight events, with their sequence numbers.
    spans: VecDeque<(Seq, Span)>,
    /// Copy of an in-flight event that the broker is likely to reject, kept so that it can be saved as a dead letter.
    suspect: Option<StoredEvent>,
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
}

impl From<LaneError> for SessionEnd {
    fn from(error: LaneError) -> Self {
        Self::Failed(error)
    }
}

/// One delivery session of a lane, from opening its producers until the connections end.
pub struct DeliverySession<'a> {
    lane: &'a LaneTask,
    core: &'a mut Resume,
    connections: Vec<BrokerConnection>,
    partitions: Vec<Partition>,
    drivers: FuturesUnordered<BoxFuture<'static, LinkError>>,
    dead_letter_writes: FuturesUnordered<BoxFuture<'static, Result<Seq, DeadLetterError>>>,
    broker_messages: mpsc::Receiver<(usize, BrokerMessage)>,
    queue: Queue,
    effects: Vec<Effect>,
    entry: BytesMut,
    confirmed: &'a watch::Sender<Seq>,
    /// Sequence number of the newest event in the outbox when the connection was established. Events up to this one are
    /// treated as backlog.
    backlog_end: Seq,
    message_max: usize,
    /// Last time at which another gateway appeared to be connecting with the same Pulsar producer name.
    duplicate_identity_at: Option<Instant>,
    /// Current limits on how much this lane may send, set by the bandwidth scheduler.
    grant: SendGrant,
    /// Ratio of wire bytes to event bytes in the last message. It is below 1 with compression.
    compression_ratio: f64,
    /// Whether a data limit or quiet hours currently forbid sending.
    is_paused: bool,
    late: bool,
    /// Whether sending is blocked by an event that can be neither sent nor dead-lettered.
    blocked: bool,
    producer: String,
    probe: Option<DedupProbe>,
    next_request: u64,
    stopping: bool,
}

impl<'a> DeliverySession<'a> {
    /// Creates a delivery session for Pulsar producers that are already open.
    ///
    /// The caller must first pass each producer's `last_sequence_id` to `core`.
    pub fn new(
        lane: &'a LaneTask,
        core: &'a mut Resume,
        session: OpenTopic,
        backlog_end: Seq,
        confirmed: &'a watch::Sender<Seq>,
    ) -> Self {
        let message_max = session.connections.iter().map(|c| c.message_max).min().unwrap_or(0);
        let (sender, broker_messages) = mpsc::channel(BROKER_MESSAGES_MAX);
        let drivers = FuturesUnordered::<BoxFuture<'static, LinkError>>::new();
        let mut connections = Vec::new();
        let now = Instant::now();
        for (index, connection) in session.connections.into_iter().enumerate() {
            let broker = connection.broker.clone();
            let (pipe, driver) = pump::start(connection, index, sender.clone());
            drivers.push(Box::pin(driver));
            connections.push(BrokerConnection {
                pipe,
                broker,
                out: BytesMut::new(),
                keep_alive: KeepAlive::new(now),
                ping_end: 0,
                is_slow: false,
                last_receipt: None,
                broker_pings: VecDeque::new(),
                queued: 0,
                written: 0,
            });
        }
        let (late, producer) = (core.next() <= backlog_end, session.name);
        let partition = |(index, p): (usize, open::Producer)| Partition {
            wire: p.connection,
            topic: p.topic,
            ordering_key: super::batch::ordering_key(&lane.stream.node, index),
            entries: BytesMut::new(),
            sent: VecDeque::new(),
            progress: now,
            spans: VecDeque::new(),
            suspect: None,
        };
        Self {
            lane,
            core,
            connections,
            partitions: session.producers.into_iter().enumerate().map(partition).collect(),
            drivers,
            dead_letter_writes: FuturesUnordered::new(),
            broker_messages,
            queue: Queue::default(),
            effects: Vec::new(),
            entry: BytesMut::new(),
            confirmed,
            backlog_end,
            message_max,
            duplicate_identity_at: None,
            grant: SendGrant { window: 0, batch: 0, bytes: 0, events: 0 },
            compression_ratio: 1.0,
            is_paused: false,
            late,
            blocked: false,
            producer,
            probe: None,
            // Start above the request IDs used while opening, so that late replies to those are ignored.
            next_request: 1 << 32,
            stopping: false,
        }
    }

    /// Delivers the events from `chunks` until an error, a pause or `stop`.
    pub async fn run(&mut self, mut chunks: mpsc::Receiver<Vec<StoredEvent>>, stop: &CancellationToken) -> SessionEnd {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        self.update_grant();
        loop {
            let more = match self.fill() {
                Ok(more) => more,
                Err(error) => return error.into(),
            };
            self.start_probe();
            if self.is_paused {
                self.stop().await;
                return SessionEnd::Paused;
            }
            let outcome = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(error) = self.drivers.next() => Err(error.into()),
                Some((wire, answer)) = self.broker_messages.recv() => self.handle_broker_message(wire, answer).await,
                Some(done) = self.dead_letter_writes.next() => self.dead_lettered(done),
                _ = ticks.tick() => self.tick(),
                Some(chunk) = chunks.recv(), if self.queue.needs_more() => {
                    self.queue.extend(chunk);
                    Ok(())
                }
                () = std::future::ready(()), if more => Ok(()),
                () = sleep(GRANT_POLL_INTERVAL), if self.grant.bytes == 0 => Ok(()),
            };
            if let Err(error) = outcome {
                return error.into();
            }
        }
        self.stop().await;
        SessionEnd::Stopped
    }

    /// Encodes queued events as far as the limits allow, and sends the batches that are ready. Returns `true` if more
    /// work is ready immediately.
    fn fill(&mut self) -> Result<bool, LaneError> {
        if self.grant.bytes.min(self.grant.events) < FILL_BYTES {
            // The last grant was limited, and the link may have carried data since.
            self.update_grant();
        }
        let (mut encoded, mut more, mut is_limited) = (0, false, false);
        let now_ms = self.lane.clock.unix_ms();
        while !self.blocked && !self.stopping && self.probe.is_none() && self.dead_letter_writes.is_empty() {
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
        self.connections.iter_mut().for_each(BrokerConnection::flush);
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
        let pending = |wire: &BrokerConnection| wire.queued.saturating_sub(wire.pipe.written.load(Ordering::Relaxed));
        let open: usize = self.partitions.iter().map(|p| p.entries.len()).sum();
        let given = self.connections.iter().map(pending).sum::<u64>();
        let pending = given + self.on_wire(open) as u64;
        match self.lane.schedule.grant(self.core.outstanding_bytes(), self.late, pending, given + open as u64) {
            Ok(grant) => {
                let limits = &self.lane.limits;
                let batch = limits.batch_bytes.min(self.message_max.saturating_sub(MESSAGE_OVERHEAD));
                self.core.set_limits(limits.window.min(grant.window), batch.min(grant.batch));
                self.grant = grant;
            }
            Err(_) => self.is_paused = true,
        }
    }

    /// Encodes one event and queues it for sending, unless the in-flight limits require it to wait.
    fn send_event(&mut self, stored: &StoredEvent, now_ms: i64) -> Result<SendOutcome, LaneError> {
        let seq = stored.seq;
        let event = match record::decode(&stored.record) {
            Ok((event, _)) => event,
            Err(e) => return Ok(SendOutcome::Undecodable(e.to_string())),
        };
        let late_by = now_ms.saturating_sub(stored.accepted_ms);
        let late = seq <= self.backlog_end || late_by > LATE_AFTER.as_millis() as i64;
        self.late = late;
        let span = spans::uplink(&event);
        let traceparent = span.as_ref().map(Span::traceparent);
        let outgoing =
            OutgoingEvent { seq, late, stream: &self.lane.stream_text, event, traceparent: traceparent.as_deref() };
        self.entry.clear();
        wire::batch_entry(&mut self.entry, &outgoing);
        let bytes = self.entry.len();
        if bytes + MESSAGE_OVERHEAD > self.message_max {
            return Ok(SendOutcome::TooLarge(bytes));
        }
        let partition = super::batch::partition(event.key(), self.partitions.len());
        if !self.core.has_capacity(seq, partition, bytes) {
            return Ok(SendOutcome::NoCapacity);
        }
        let mut effects = std::mem::take(&mut self.effects);
        self.core.handle(Input::Event { seq, partition, bytes }, &mut effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Append { partition } => self.partitions[partition].entries.extend_from_slice(&self.entry),
                Effect::SendSingle { partition, suspect, .. } => {
                    self.partitions[partition].suspect = suspect.then(|| stored.clone());
                    self.send_single(partition, seq);
                }
                other => self.apply(other)?,
            }
        }
        self.effects = effects;
        self.partitions[partition].spans.extend(span.map(|span| (seq, span)));
        Ok(SendOutcome::Sent(bytes))
    }

    fn handle(&mut self, input: Input<'_>) -> Result<(), LaneError> {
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
            Effect::Append { .. } | Effect::SendSingle { .. } => {}
            Effect::SendBatch { partition, batch } => {
                let sender = self.lane.sender(&self.producer, partition);
                let p = &mut self.partitions[partition];
                let out = &mut self.connections[p.wire].out;
                let (before, range) = (out.len(), (batch.lowest, batch.highest, batch.events));
                let size = wire::batch(out, &sender, &p.ordering_key, range, &p.entries, self.lane.compression);
                self.core.written(partition, size);
                let (entries, bytes) = (p.entries.len(), out.len() - before);
                p.entries.clear();
                self.record_sent(partition, batch.events, entries, bytes);
            }
            Effect::Confirm { through } => {
                // The receiver is dropped when the session ends. The lane task then confirms the remainder.
                let _ = self.confirmed.send(through);
            }
            Effect::DeadLetter { partition, seq } => return self.overtaken(partition, seq),
            Effect::Restart(mismatch) => return Err(mismatch.into()),
            Effect::DedupEnabled => self.lane.set_deduplication(true),
            Effect::DedupDisabled => self.lane.set_deduplication(false),
        }
        Ok(())
    }

    /// Sends a single event as its own Pulsar batch.
    ///
    /// The batch is still compressed. Otherwise, an event that the topic accepted before could now exceed its size
    /// limit.
    fn send_single(&mut self, partition: usize, seq: Seq) {
        let sender = self.lane.sender(&self.producer, partition);
        let p = &self.partitions[partition];
        let out = &mut self.connections[p.wire].out;
        let before = out.len();
        let size = wire::batch(out, &sender, &p.ordering_key, (seq, seq, 1), &self.entry, self.lane.compression);
        let bytes = out.len() - before;
        self.core.written(partition, size);
        self.lane.metrics.resumed.inc();
        self.record_sent(partition, 1, self.entry.len(), bytes);
    }

    /// Updates the counters after sending a Pulsar message with `events` events. `entries` is their uncompressed size
    /// and `bytes` is the size on the wire.
    fn record_sent(&mut self, partition: usize, events: usize, entries: usize, bytes: usize) {
        self.compression_ratio = bytes as f64 / entries.max(1) as f64;
        let bytes = bytes as u64;
        self.lane.metrics.sent.inc_by(events as u64);
        self.lane.metrics.sent_bytes.inc_by(bytes);
        let (now, partition) = (Instant::now(), &mut self.partitions[partition]);
        if partition.sent.is_empty() {
            partition.progress = now;
        }
        partition.sent.push_back((now, bytes));
    }

    async fn handle_broker_message(&mut self, wire: usize, broker_message: BrokerMessage) -> Result<(), LaneError> {
        let now = Instant::now();
        self.connections[wire].keep_alive.received(now);
        match broker_message {
            BrokerMessage::Receipt { producer, seq, duplicate } => self.receipt(producer as usize, seq, duplicate, now),
            BrokerMessage::Rejected { producer, seq, code, message } => {
                let what = format!("event {seq} on {}", self.topic(producer));
                let error = connection::refused(&self.connections[wire].broker, what, code, message.clone());
                self.handle_send_error(producer as usize, seq, (code, &message), error)
            }
            BrokerMessage::Closed { producer } => Err(LinkError::Closed {
                broker: self.connections[wire].broker.clone(),
                what: "producer",
                topic: self.topic(producer),
            }
            .into()),
            BrokerMessage::Ping => {
                frame::command(&mut self.connections[wire].out, &requests::pong());
                self.handle_ping(wire, now);
                Ok(())
            }
            BrokerMessage::Pong => {
                let took = self.connections[wire].keep_alive.pong(now);
                took.into_iter().for_each(|took| self.lane.schedule.pong(took, now));
                Ok(())
            }
            BrokerMessage::Challenge => {
                let answer = connection::auth_response(&self.lane.connector.credentials).await?;
                frame::command(&mut self.connections[wire].out, &answer);
                Ok(())
            }
            BrokerMessage::Reply(request, command) => self.reply(wire, request, *command),
        }
    }

    fn topic(&self, producer: u64) -> String {
        self.partitions.get(producer as usize).map_or_else(String::new, |p| p.topic.clone())
    }

    fn receipt(&mut self, partition: usize, seq: Seq, duplicate: bool, now: Instant) -> Result<(), LaneError> {
        let (before, bytes) = (self.core.outstanding_events(), self.core.outstanding_bytes());
        self.handle(Input::Receipt { partition, seq, duplicate })?;
        let metrics = &self.lane.metrics;
        let confirmed = before - self.core.outstanding_events();
        metrics.confirmed.inc_by(confirmed as u64);
        if duplicate && confirmed > 0 {
            metrics.duplicates.inc();
        }
        self.partitions[partition].progress = now;
        // The state machine has already checked that this batch is in flight.
        if let Some((sent, on_wire)) = self.partitions[partition].sent.pop_front() {
            metrics.latency.observe((now - sent).as_secs_f64());
            let bytes = bytes - self.core.outstanding_bytes();
            let wire = &mut self.connections[self.partitions[partition].wire];
            wire.last_receipt = Some((now - sent, on_wire));
            wire.is_slow = self.lane.schedule.receipt(bytes, now - sent, now);
        }
        let answered = self.core.lowest_unconfirmed(partition).unwrap_or(Seq::MAX);
        let spans = &mut self.partitions[partition].spans;
        while spans.front().is_some_and(|(seq, _)| *seq < answered)
            && let Some((seq, span)) = spans.pop_front()
        {
            span.end(&self.lane.name, Some(seq), None);
        }
        Ok(())
    }
}

impl LaneTask {
    fn sender<'p>(&self, producer: &'p str, partition: usize) -> Sender<'p> {
        Sender { producer_id: partition as u64, name: producer, publish_time_ms: self.clock.unix_ms_or_zero() }
    }
}

#[cfg(test)]
mod tests;
