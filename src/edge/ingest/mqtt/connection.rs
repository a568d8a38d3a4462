//! Runs one task per MQTT client, which repeatedly selects the next input and applies it.
//!
//! The task never awaits while it holds the broker's lock, and holds no buffers while it is idle.
//!
//! ```text
//! socket ─► reading ─► broker (one lock per read) ─► appends ─► outbox ─► broker ─► output ─► socket
//!                                                                 journal ───────────┘ (replies wait for both)
//! ```

mod answers;
mod ending;
mod final_read;
mod flights;
mod late;
mod opening;
mod output;
mod reading;
mod results;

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

use super::Shared;
use super::hub::Seat;
use super::signal::Said;
use super::transport::{Kind, Transport};
use super::upstream::Origin;
use crate::ingest::http::budget::Lease;
use crate::ingest::identity::{ConnectionGuard, Identity};
use ending::End;
use final_read::FinalRead;
use flights::{Flights, Landed};
use output::Output;
use reading::Paused;
use results::{Results, Settled};
use tidegate_mqtt::packet::{Decoder, PacketId, Reason};
use tidegate_storage::journal::{JournalError, Position};

/// Serves one MQTT client until either side closes the connection.
pub async fn serve(shared: Arc<Shared>, kind: Kind, stream: TcpStream, peer: SocketAddr) {
    let _open = shared.counters.open(kind);
    // Boxed, so that the handshake's state is freed instead of living as long as the connection.
    if let Some(connection) = Box::pin(opening::open(shared, kind, stream, peer)).await {
        connection.run().await;
    }
}

struct Connection {
    shared: Arc<Shared>,
    seat: Seat,
    stream: Transport,
    decoder: Decoder,
    /// Whether the client accepts reason strings (Request Problem Information).
    explains: bool,
    identity: Identity,
    /// Counts toward the device's connection limit until the connection starts closing.
    guard: Option<ConnectionGuard>,
    revoked: Pin<Box<WaitForCancellationFutureOwned>>,
    origin: Origin,
    /// Keep-alive timeout: 1.5 times the client's keep-alive interval, or `None` if disabled.
    silence_max: Option<Duration>,
    /// Time of the last read from the client.
    heard: Instant,
    /// Bytes that have been read but not decoded yet, usually a partial packet.
    input: BytesMut,
    input_lease: Option<Lease>,
    /// Start of the timeout for a large partial packet. Reset if the delay was caused by our own backpressure.
    packet_since: Option<Instant>,
    paused: Option<Box<Paused>>,
    /// Whether `input` may still contain complete packets.
    undecoded: bool,
    flights: Flights,
    results: Results,
    /// Memory reserved for unacknowledged messages. Whatever their outcome, they wait until earlier messages are
    /// acknowledged.
    unanswered: Lease,
    /// Set when there is no memory for more unacknowledged messages, which pauses reading.
    is_crowded: bool,
    output: Output,
    /// Journal position that must be durable before further replies are sent.
    promised: Option<Position>,
    durable: Option<Durable>,
    /// Set while the journal is backlogged. Packets that create journal records wait for this future.
    room: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// Reason strings for rejected messages, to be attached to their acknowledgments.
    refused: Vec<(PacketId, String)>,
    /// Whether the broker may have packets for this client.
    wanting: bool,
    /// Set after a delivery and cleared after input is processed, so that the two alternate.
    delivered: bool,
    timer: Pin<Box<Sleep>>,
    final_read: Option<Box<FinalRead>>,
    end: Option<Box<End>>,
    /// Set when writing to the client is no longer possible. Data that it has already sent is still read.
    gone: bool,
}

type Durable = Pin<Box<dyn Future<Output = Result<(), JournalError>> + Send>>;

/// The next input for the connection task to process.
enum Input {
    Said(Said),
    Revoked,
    Landed(Landed),
    Settled(Settled),
    Durable(Result<(), JournalError>),
    Written(io::Result<()>),
    Deliver,
    Turn,
    Read(io::Result<usize>),
    /// The final read has finished.
    CaughtUp,
    Timer,
}

impl Connection {
    async fn run(mut self: Box<Self>) {
        while !self.is_over() {
            let input = std::future::poll_fn(|cx| self.choose(cx)).await;
            self.apply(input);
            if self.paused.is_some() || self.undecoded || self.wanting && !self.output.is_starved() {
                // Yield, so that a busy client does not starve the others.
                tokio::task::yield_now().await;
            }
        }
        ending::close(self).await;
    }

    /// Selects the next input without applying it. Inputs that are not selected stay pending.
    fn choose(&mut self, cx: &mut Context<'_>) -> Poll<Input> {
        if let Poll::Ready(said) = self.seat.signal().poll(cx) {
            return Poll::Ready(Input::Said(said));
        }
        if self.end.is_none() && self.revoked.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Input::Revoked);
        }
        if let Poll::Ready(landed) = self.flights.poll(cx, self.seat.journal()) {
            return Poll::Ready(Input::Landed(landed));
        }
        if let Poll::Ready(settled) = self.results.poll(cx) {
            return Poll::Ready(Input::Settled(settled));
        }
        if let Poll::Ready(result) = self.poll_durable(cx) {
            return Poll::Ready(Input::Durable(result));
        }
        if self.gone {
            self.output.discard();
        } else if !self.output.is_written() {
            let written = self.output.poll_write(&mut self.stream, cx, &self.shared.counters);
            if let Poll::Ready(written) = written {
                return Poll::Ready(Input::Written(written));
            }
        }
        // Alternate between delivering and reading. Otherwise a steady flow of deliveries would leave the client's
        // acknowledgments unread, and already received messages would fill its queue until others are dropped.
        let deliver = self.wanting && !self.output.is_starved() && self.is_served() && self.output.has_room();
        if deliver && !self.delivered {
            return Poll::Ready(Input::Deliver);
        }
        if let Some(room) = &mut self.room
            && room.as_mut().poll(cx).is_ready()
        {
            self.room = None;
        }
        if self.may_go_on() {
            return Poll::Ready(Input::Turn);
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
            let journal = self.seat.journal().clone();
            Box::pin(async move { journal.durable(position).await })
        });
        let result = wait.as_mut().poll(cx);
        if result.is_ready() {
            self.durable = None;
        }
        result
    }

    /// Returns `true` if messages can still be delivered to the client.
    fn is_served(&self) -> bool {
        self.end.is_none() && !self.gone
    }

    /// Returns `true` if the socket may be read. This is the backpressure: reading stops until earlier input has been
    /// processed.
    fn may_read(&self) -> bool {
        self.end.is_none() && self.paused.is_none() && !self.undecoded && self.has_room()
    }

    /// Returns `true` if buffered input can be processed now.
    fn may_go_on(&self) -> bool {
        let due = match &self.paused {
            // Delay DISCONNECT until the outbox has the last messages, so that those of the next connection cannot
            // overtake them.
            Some(paused) if paused.is_at_disconnect() => self.flights.are_handed_over(),
            Some(paused) => paused.until <= Instant::now(),
            None => self.undecoded,
        };
        due && self.end.is_none() && self.has_room()
    }

    fn has_room(&self) -> bool {
        let is_free = self.room.is_none() && !self.is_crowded;
        is_free && self.flights.has_room() && self.results.has_room() && self.output.has_room()
    }

    fn apply(&mut self, input: Input) {
        match input {
            Input::Said(Said { wake, end, successor }) => {
                self.wanting |= wake;
                match end {
                    // After a takeover the broker accepts nothing more from this connection, so skip the final read.
                    Some(reason @ Reason::SESSION_TAKEN_OVER) => self.end(reason, ""),
                    None if !successor => {}
                    end => self.read_finally(end),
                }
            }
            Input::Revoked => self.end(Reason::ADMINISTRATIVE_ACTION, "the credential or its permissions were changed"),
            Input::Landed(landed) => self.landed(landed),
            Input::Settled(settled) => self.settled(settled),
            Input::Durable(Ok(())) => self.output.release(self.seat.journal().durable_now()),
            // The journal records that the deferred replies confirm are not durable, and may never be.
            Input::Durable(Err(e)) => {
                self.output.give_up_held();
                self.end(Reason::IMPLEMENTATION_SPECIFIC, &e.to_string());
            }
            Input::Written(Ok(())) => {}
            // The client may have closed right after its last messages, so keep reading until the end of the stream.
            Input::Written(Err(_)) => self.gone = true,
            Input::Deliver => self.deliver(),
            Input::Turn => {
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
        let Some(room) = self.output.make_room() else { return };
        let ((), effects) = self.seat.turn(|turn| turn.take(room.bytes, room.largest));
        let needs = effects.needs.filter(|_| effects.replies.is_empty());
        let later = effects.later && effects.replies.is_empty();
        self.wanting = !effects.replies.is_empty() || needs.is_some() || later;
        self.take_effect(effects);
        self.output.settle(needs);
        if later {
            self.output.wait();
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let silence = self.silence_max.filter(|_| self.end.is_none()).map(|max| self.heard + max);
        let all = [
            silence,
            self.packet_due().filter(|_| self.end.is_none()),
            self.output.deadline(),
            self.flights.deadline(),
            self.output.starved(),
            self.paused.as_ref().map(|paused| paused.until).filter(|until| *until > Instant::now()),
            self.final_read.as_ref().map(|last| last.until.into()),
            self.end.as_ref().map(|end| end.next()),
        ];
        all.into_iter().flatten().min()
    }

    fn timer(&mut self) {
        let now = Instant::now();
        // Park the timer until there is an earlier deadline.
        self.timer.as_mut().reset(now + TIMER_IDLE);
        if self.output.deadline().is_some_and(|at| at <= now) {
            tracing::debug!("closing the connection because the client is not reading");
            self.gone = true;
            return self.read_finally(Some(Reason::UNSPECIFIED));
        }
        if self.packet_due().is_some_and(|due| due <= now) {
            if self.may_read() {
                return self.end(Reason::QUOTA_EXCEEDED, "a packet arrived too slowly");
            }
            self.packet_since = Some(now);
        }
        if let Some(max) = self.silence_max
            && self.heard + max <= now
        {
            if self.may_read() && self.stream.received() == 0 {
                self.end(Reason::KEEP_ALIVE_TIMEOUT, "no packet received within 1.5 times the keep-alive interval");
            } else {
                // The silence is due to our own backpressure, so restart the keep-alive timer.
                self.heard = now;
            }
        }
    }
}

/// Timer duration while the connection has no deadline.
const TIMER_IDLE: Duration = Duration::from_secs(86_400);
