//! Runs one task per MQTT client, which repeatedly selects the next input and applies it.
//!
//! The task never awaits while it holds the broker's lock, and holds no buffers while it is idle.
//!
//! ```text
//! socket ─► reading ─► broker (one lock per read) ─► appends ─► outbox ─► broker ─► output ─► socket
//!                                                                 journal ───────────┘ (replies wait for both)
//! ```

mod appends;
mod closing;
mod command_results;
mod final_read;
mod holding;
mod late_appends;
mod opening;
mod output;
mod reading;
mod replies;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::MqttServerState;
use super::event_forwarder::MessageOrigin;
use super::shared_broker::ConnectionHandle;
use super::signal::PendingSignals;
use super::transport::{Transport, TransportKind};
use crate::memory_budget::MemoryReservation;
use crate::port::Port;
use appends::{AppendOutcome, InFlightAppends};
use closing::ClosingState;
use command_results::{CommandResultStored, InFlightResults};
use final_read::{FinalRead, Socket};
use holding::{InFlightRefusals, RefusalsSaved};
use output::Output;
use reading::{CostlyMessages, ThrottledInput};
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::refusals;
use tidegate_identity::{ConnectionGuard, Identity};
use tidegate_mqtt::packet::{Decoder, Disconnect, Packet, PacketError, PacketId, ReasonCode, Version};
use tidegate_storage::journal::{JournalError, Position};

/// Serves one MQTT client until either side closes the connection.
pub async fn serve(shared: Arc<MqttServerState>, kind: TransportKind, stream: TcpStream, peer: SocketAddr, port: Port) {
    let _open = shared.counters.open(kind);
    // Boxed, so that the handshake's state is freed instead of living as long as the connection.
    if let Some(connection) = Box::pin(opening::open(shared, kind, stream, peer, port)).await {
        connection.run().await;
    }
}

struct Connection {
    shared: Arc<MqttServerState>,
    handle: ConnectionHandle,
    stream: Transport,
    decoder: Decoder,
    /// Whether the client accepts reason strings (Request Problem Information).
    sends_reason_strings: bool,
    identity: Identity,
    /// Counts toward the device's connection limit until the connection starts closing.
    guard: Option<ConnectionGuard>,
    revoked: Pin<Box<WaitForCancellationFutureOwned>>,
    origin: MessageOrigin,
    /// The hash of an anonymous client's user name, or empty.
    user_hash: Box<str>,
    /// Keep-alive timeout: 1.5 times the client's keep-alive interval, or `None` if disabled.
    keep_alive_timeout: Option<Duration>,
    /// Time of the last read from the client.
    last_seen: Instant,
    /// Bytes that have been read but not decoded yet, usually a partial packet.
    input: BytesMut,
    input_reservation: Option<MemoryReservation>,
    /// Start of the timeout for receiving a large packet. Reset if the gateway pauses reading.
    packet_since: Option<Instant>,
    paused: Option<Box<ThrottledInput>>,
    /// Whether `input` may still contain complete packets.
    undecoded: bool,
    /// Messages that are forwarded before the next input is handled.
    costly: Option<Box<CostlyMessages>>,
    appends: InFlightAppends,
    results: InFlightResults,
    unsaved: InFlightRefusals,
    /// Memory reserved for messages that are not acknowledged yet.
    ///
    /// Acknowledgments are sent in order, so this includes stored messages that are waiting for earlier ones.
    unacked_reservation: MemoryReservation,
    /// Set when there is no memory for more unacknowledged messages, which pauses reading.
    is_out_of_memory: bool,
    output: Output,
    /// Position up to which the session journal must be synced to disk before more replies are sent to the client.
    required_position: Option<Position>,
    durable: Option<DurableFuture>,
    /// A future that completes when the session journal can accept writes again. While it is set, packets that must be
    /// persisted are not processed.
    journal_capacity: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// Reason strings for rejected messages, to be attached to their acknowledgments.
    reason_strings: Vec<(PacketId, String)>,
    /// Whether the broker may have packets for this client.
    may_have_output: bool,
    /// Whether the last step sent messages to the client. Used to alternate between sending and reading, so that
    /// neither starves the other.
    delivered: bool,
    timer: Pin<Box<Sleep>>,
    final_read: Option<Box<FinalRead>>,
    closing: Option<Box<ClosingState>>,
    /// Set when writing to the client is no longer possible. Data that it has already sent is still read.
    write_closed: bool,
}

type DurableFuture = Pin<Box<dyn Future<Output = Result<(), JournalError>> + Send>>;

enum Input {
    Signal(PendingSignals),
    Revoked,
    AppendFinished(AppendOutcome),
    CommandResultStored(CommandResultStored),
    RefusalsSaved(RefusalsSaved),
    Durable(Result<(), JournalError>),
    Written(io::Result<()>),
    Deliver,
    Resume,
    Read(io::Result<usize>),
    /// All data received before a session takeover or shutdown has been processed.
    CaughtUp,
    Timer,
}

impl Connection {
    async fn run(mut self: Box<Self>) {
        loop {
            if let Some(messages) = self.costly.take() {
                Box::pin(self.forward_costly(*messages)).await;
            }
            if self.is_closed() {
                break;
            }
            let input = std::future::poll_fn(|cx| self.poll_input(cx)).await;
            self.apply(input);
            if self.paused.is_some() || self.undecoded || self.may_have_output && !self.output.is_starved() {
                // Yield, so that a busy client does not starve the others.
                tokio::task::yield_now().await;
            }
        }
        closing::close(self).await;
    }

    /// Polls for the next thing to handle on this connection, such as socket data or an expired timer.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<Input> {
        if let Poll::Ready(signals) = self.handle.signal().poll(cx) {
            return Poll::Ready(Input::Signal(signals));
        }
        if self.closing.is_none() && self.revoked.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Input::Revoked);
        }
        if let Poll::Ready(outcome) = self.appends.poll(cx, self.handle.journal()) {
            return Poll::Ready(Input::AppendFinished(outcome));
        }
        if let Poll::Ready(stored) = self.results.poll(cx) {
            return Poll::Ready(Input::CommandResultStored(stored));
        }
        if let Poll::Ready(saved) = self.unsaved.poll(cx) {
            return Poll::Ready(Input::RefusalsSaved(saved));
        }
        if let Poll::Ready(result) = self.poll_durable(cx) {
            return Poll::Ready(Input::Durable(result));
        }
        if self.write_closed {
            self.output.discard();
        } else if !self.output.is_written() {
            let written = self.output.poll_write(&mut self.stream, cx, &self.shared.counters);
            if let Poll::Ready(written) = written {
                return Poll::Ready(Input::Written(written));
            }
        }
        // Alternate between delivering and reading. Otherwise a steady flow of deliveries would leave the client's
        // acknowledgments unread, and already received messages would fill its queue until others are dropped.
        let deliver =
            self.may_have_output && !self.output.is_starved() && self.can_deliver() && self.output.has_capacity();
        if deliver && !self.delivered {
            return Poll::Ready(Input::Deliver);
        }
        if let Some(capacity) = &mut self.journal_capacity
            && capacity.as_mut().poll(cx).is_ready()
        {
            self.journal_capacity = None;
        }
        if self.may_resume() {
            return Poll::Ready(Input::Resume);
        }
        if self.has_caught_up(false) {
            return Poll::Ready(Input::CaughtUp);
        }
        if self.may_read() {
            if let Poll::Ready(read) = reading::poll_read(&mut self.stream, cx, &mut self.input) {
                return Poll::Ready(Input::Read(read));
            }
            if self.has_caught_up(true) {
                return Poll::Ready(Input::CaughtUp);
            }
        }
        if deliver {
            return Poll::Ready(Input::Deliver);
        }
        if let Some(deadline) = self.deadline()
            && deadline < self.timer.deadline()
        {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(cx).map(|()| Input::Timer)
    }

    fn poll_durable(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), JournalError>> {
        let Some(position) = self.output.waits_for() else { return Poll::Pending };
        let wait = self.durable.get_or_insert_with(|| {
            let journal = self.handle.journal().clone();
            Box::pin(async move { journal.committed(position).await })
        });
        let result = wait.as_mut().poll(cx);
        if result.is_ready() {
            self.durable = None;
        }
        result
    }

    /// Returns `true` if messages can still be delivered to the client.
    fn can_deliver(&self) -> bool {
        self.closing.is_none() && !self.write_closed
    }

    /// Returns `true` if the socket may be read. This is the backpressure: reading stops until earlier input has been
    /// processed.
    fn may_read(&self) -> bool {
        self.closing.is_none() && self.paused.is_none() && !self.undecoded && self.has_capacity()
    }

    fn may_resume(&self) -> bool {
        let due = match &self.paused {
            // Delay DISCONNECT until the outbox has the last messages, so that those of the next connection cannot
            // overtake them.
            Some(paused) if paused.is_at_disconnect() => self.appends.all_submitted(),
            Some(paused) => paused.until <= Instant::now(),
            None => self.undecoded,
        };
        due && self.closing.is_none() && self.has_capacity()
    }

    fn has_capacity(&self) -> bool {
        let is_free = self.journal_capacity.is_none() && !self.is_out_of_memory && self.unsaved.has_capacity();
        is_free && self.appends.has_capacity() && self.results.has_capacity() && self.output.has_capacity()
    }

    fn apply(&mut self, input: Input) {
        match input {
            Input::Signal(PendingSignals { wake, end, successor }) => {
                self.may_have_output |= wake;
                match end {
                    // After a takeover the broker accepts nothing more from this connection, so skip the final read.
                    Some(reason @ ReasonCode::SESSION_TAKEN_OVER) => self.end(reason, ""),
                    None if !successor => {}
                    end => self.start_final_read(end),
                }
            }
            Input::Revoked => {
                self.end(ReasonCode::ADMINISTRATIVE_ACTION, "the credential or its permissions were changed")
            }
            Input::AppendFinished(outcome) => self.handle_append_outcome(outcome),
            Input::CommandResultStored(stored) => self.handle_command_result(stored),
            Input::RefusalsSaved(saved) => self.handle_refusals_saved(saved),
            Input::Durable(Ok(())) => self.output.release(self.handle.journal().durable_now()),
            // The journal records that the deferred replies confirm are not durable, and may never be.
            Input::Durable(Err(e)) => {
                self.output.discard_deferred();
                self.end(ReasonCode::IMPLEMENTATION_SPECIFIC, &e.to_string());
            }
            Input::Written(Ok(())) => {}
            // The client may have closed right after its last messages, so keep reading until the end of the stream.
            Input::Written(Err(_)) => self.write_closed = true,
            Input::Deliver => self.deliver(),
            Input::Resume => {
                self.delivered = false;
                self.resume();
            }
            Input::Read(read) => {
                self.delivered = false;
                self.read(read);
            }
            Input::CaughtUp => self.caught_up(),
            Input::Timer => self.timer(),
        }
    }

    fn deliver(&mut self) {
        self.delivered = true;
        let Some(allowance) = self.output.reserve() else { return };
        let ((), effects) = self.handle.with_guard(|turn| turn.next_packets(allowance.bytes, allowance.largest));
        let needs = effects.needed_bytes.filter(|_| effects.replies.is_empty());
        let later = effects.poll_later && effects.replies.is_empty();
        self.may_have_output = !effects.replies.is_empty() || needs.is_some() || later;
        self.apply_effects(effects);
        self.output.shrink_reservation(needs);
        if later {
            self.output.wait();
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let silence = self.keep_alive_timeout.filter(|_| self.closing.is_none()).map(|max| self.last_seen + max);
        let all = [
            silence,
            self.packet_due().filter(|_| self.closing.is_none()),
            self.output.deadline(),
            self.appends.deadline(),
            self.output.retry_at(),
            self.paused.as_ref().map(|paused| paused.until).filter(|until| *until > Instant::now()),
            self.final_read.as_ref().map(|last| last.until.into()),
            self.closing.as_ref().map(|end| end.next()),
        ];
        all.into_iter().flatten().min()
    }

    fn timer(&mut self) {
        let now = Instant::now();
        // Park the timer until there is an earlier deadline.
        self.timer.as_mut().reset(now + TIMER_IDLE);
        if self.output.deadline().is_some_and(|at| at <= now) {
            refusals::report(Limit::MqttTransferTime, &self.identity);
            self.write_closed = true;
            return self.start_final_read(Some(ReasonCode::UNSPECIFIED));
        }
        if self.packet_due().is_some_and(|due| due <= now) {
            if self.may_read() {
                refusals::report(Limit::MqttTransferTime, &self.identity);
                return self.end(ReasonCode::QUOTA_EXCEEDED, "a packet arrived too slowly");
            }
            self.packet_since = Some(now);
        }
        if let Some(max) = self.keep_alive_timeout
            && self.last_seen + max <= now
        {
            if self.may_read() && self.stream.received() == 0 {
                self.end(ReasonCode::KEEP_ALIVE_TIMEOUT, "no packet received within 1.5 times the keep-alive interval");
            } else {
                // The silence is due to our own backpressure, so restart the keep-alive timer.
                self.last_seen = now;
            }
        }
    }

    /// Starts closing the connection. An MQTT 5.0 client is sent a DISCONNECT if `reason` is an error. If the
    /// connection is already closing, the earlier reason is kept.
    fn end(&mut self, reason: ReasonCode, why: &str) {
        // MQTT 3.1.1 has no DISCONNECT from the server.
        let sends_disconnect = reason.is_error() && self.decoder.version() == Some(Version::V5);
        let disconnect = sends_disconnect.then(|| {
            let reason_string = (self.sends_reason_strings && !why.is_empty()).then(|| why.to_owned());
            Packet::Disconnect(Box::new(Disconnect { reason, session_expiry_s: None, reason_string }))
        });
        if reason.is_error() && self.closing.is_none() {
            tracing::debug!(reason = reason.0, why, "closing the MQTT connection");
        }
        self.start_closing(disconnect);
        if let Some(end) = &mut self.closing {
            end.is_by_disconnect |= reason == ReasonCode::SUCCESS;
        }
    }

    /// Starts closing the connection because of a protocol violation by the client.
    fn end_for_violation(&mut self, fault: &PacketError) {
        tracing::debug!(%fault, "closing the MQTT connection after a protocol violation");
        closing::report_violation(fault, Limit::MqttPacket, &self.identity);
        replies::audit_closed(&self.shared.authenticator, &self.identity, self.origin.client(), &fault.to_string());
        self.start_closing(fault.reply_packet().map(|(packet, _)| packet));
    }

    /// Starts closing a connection whose socket has failed or reached the end of its input.
    fn end_for_lost_socket(&mut self) {
        self.write_closed = true;
        self.start_closing(None);
    }

    /// Starts draining the data that the socket has already received, for at most
    /// [`FINAL_READ_MAX`](final_read::FINAL_READ_MAX).
    ///
    /// If `end` is set, the connection then closes with that reason. Otherwise a new connection of the same client is
    /// waiting to take over.
    fn start_final_read(&mut self, end: Option<ReasonCode>) {
        let now = Instant::now();
        let end = end.or_else(|| self.final_read.as_ref().and_then(|last| last.end));
        let received = self.stream.received() + READ_AHEAD_BYTES;
        self.final_read = Some(Box::new(FinalRead::new(received, now.into_std(), end)));
        if let Some(paused) = &mut self.paused {
            // Check the paused packets again now, because they have less time to wait for quota.
            paused.until = now;
        }
    }

    /// Returns `true` once the input received before a close or session takeover has been drained. `is_quiet` means
    /// that the last read returned no data.
    fn has_caught_up(&self, is_quiet: bool) -> bool {
        let Some(last) = &self.final_read else { return false };
        let is_read = self.closing.is_some() || self.paused.is_none() && !self.undecoded;
        let is_empty = self.closing.is_some() || is_quiet && self.stream.received() == 0;
        let socket = if is_empty { Socket::Empty } else { Socket::MayHaveData };
        last.is_finished(Instant::now().into_std(), is_read && self.appends.all_submitted(), socket)
    }

    /// Finishes draining the socket, so that a pending close or session takeover can proceed.
    fn caught_up(&mut self) {
        if let Some(reason) = self.final_read.take().and_then(|last| last.end) {
            self.end(reason, "");
        } else if self.paused.as_ref().is_some_and(|paused| paused.has_disconnect()) {
            // The final read timed out, but the client's DISCONNECT still counts.
            self.end(ReasonCode::SUCCESS, "");
        }
        self.handle.signal().caught_up();
    }

    fn start_closing(&mut self, final_packet: Option<Packet>) {
        if self.closing.is_none() {
            self.guard = None;
            // The last replies must not wait for `outbox.commit_wait`, which may be longer than the time to close.
            if let Some(position) = self.required_position.filter(|_| self.output.waits_for().is_some()) {
                self.handle.journal().request_sync(position);
            }
            if let Some(paused) = self.paused.take() {
                self.discard_unprocessed(&paused);
            }
            self.closing = Some(Box::new(ClosingState::new(final_packet)));
        }
    }

    fn delay_close(&mut self) {
        if let Some(end) = &mut self.closing {
            end.delay();
        }
    }

    /// Returns `true` if the connection has finished closing. Queues the final DISCONNECT once in-flight work is done.
    fn is_closed(&mut self) -> bool {
        let Some(end) = &mut self.closing else { return false };
        let late = end.is_overdue();
        // A device may connect for each QoS 0 message, so its DISCONNECT forces no commit.
        if !end.is_by_disconnect {
            self.appends.expedite();
        }
        let finished = self.appends.has_only_deferred()
            && self.results.is_empty()
            && self.unsaved.is_empty()
            && (self.write_closed || self.output.waits_for().is_none());
        let is_delayed = !self.write_closed && end.is_delayed();
        if (!finished || is_delayed) && !late {
            return false;
        }
        if let Some(disconnect) = end.take_final_packet()
            && !self.write_closed
            && self.output.is_connack_released()
        {
            // Encoding fails only for an overlong reason string, and all reason strings are our own.
            let _ = self.output.push_immediate(disconnect);
        }
        late || self.write_closed || self.output.is_written()
    }
}

/// Maximum number of bytes that the TLS layer may have read from the socket without passing them on.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// Placeholder sleep duration for the connection's timer when no timeout is pending.
const TIMER_IDLE: Duration = Duration::from_secs(86_400);
