//! The task of a shared connection: moves bytes between the socket and the channels, and keeps the connection alive.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep_until, timeout};
use tokio_util::io::{poll_read_buf, poll_write_buf};
use tokio_util::sync::CancellationToken;

use super::CHANNEL_BYTES;
use super::router::{AbandonedMessages, ChannelNumber, Notice, Router};
use crate::wire::connection::{
    Io, OUTPUT_BYTES_MAX, PING_AFTER, SILENCE_MAX, auth_response, check_path, now, poll_send,
};
use crate::wire::keep_alive::{Check, KeepAlive, on_slowest_link};
use crate::wire::{Connection, Connector, LinkError, frame};
use tidegate_common::net::{ByteCounter, Changes, Path, Progress};

/// Time for which a connection without channels stays open. A lookup's channel is followed by one for the topic.
const UNUSED_MAX: Duration = Duration::from_secs(1);

/// Time limit for an orderly close.
const CLOSE_MAX: Duration = Duration::from_millis(500);

/// Channels are read only while fewer bytes than this wait for the socket, so that none gets far ahead of the others.
const UNSENT_BYTES_MAX: usize = 16 << 10;

/// Minimum free space for one read, in bytes.
const READ_BYTES: usize = 2 << 10;

/// The driver's end of a channel.
pub struct User {
    pub stream: DuplexStream,
    pub traffic: ByteCounter,
    /// Closes as soon as the user drops its channel, even if `stream` still holds unread bytes.
    pub presence: oneshot::Sender<()>,
}

/// A request to join: the new user, and a sender with which the driver confirms that it has added the user.
pub type Joining = (User, oneshot::Sender<()>);

/// Divides a socket's traffic among its users, so that their counters add up to the socket's.
///
/// A user pays for its frames when it writes them to its channel. The rest goes to one user at a time.
pub struct TrafficShare {
    pub socket: ByteCounter,
    /// Bytes that the users have paid. They include frames that have not reached the socket yet.
    pub charged: Arc<AtomicU64>,
    payer: ByteCounter,
}

impl TrafficShare {
    pub fn new(payer: &ByteCounter) -> Self {
        Self { socket: ByteCounter::default(), charged: Arc::default(), payer: payer.clone() }
    }

    fn charge(&self) {
        let total = self.socket.bytes();
        let charged = self.charged.fetch_max(total, Ordering::Relaxed);
        self.payer.add(total.saturating_sub(charged) as usize);
    }
}

impl Drop for TrafficShare {
    fn drop(&mut self) {
        self.charge();
    }
}

pub struct Driver {
    io: Box<dyn Io>,
    /// Dropped after `io`, so that it includes the closing packets.
    traffic: TrafficShare,
    broker: String,
    path: Option<Path>,
    reads: Arc<AtomicU64>,
    progress: Progress,
    connector: Connector,
    router: Router,
    users: BTreeMap<ChannelNumber, User>,
    /// Whether the stream may still buffer written bytes, as TLS does.
    is_unflushed: bool,
    keep_alive: KeepAlive,
    /// Size of the requests and messages that were sent since the broker's last byte.
    unanswered_bytes: usize,
    unused_since: Instant,
}

impl Driver {
    pub fn new(connection: Connection, connector: Connector, traffic: TrafficShare) -> Self {
        let path = connection.path;
        let reads = connection.shared_reads.clone();
        let progress = connection.progress.clone();
        let (io, input, broker) = connection.into_parts();
        let mut router = Router::default();
        router.from_broker = input;
        Self {
            io,
            traffic,
            broker,
            path,
            reads,
            progress,
            connector,
            router,
            users: BTreeMap::new(),
            is_unflushed: false,
            keep_alive: KeepAlive::new(now()),
            unanswered_bytes: 0,
            unused_since: now(),
        }
    }

    /// Serves the connection until it fails or is unused. `stop` only ends the wait for further channels, because the
    /// users need the connection for their own shutdown.
    pub async fn run(
        mut self,
        mut joining: mpsc::UnboundedReceiver<Joining>,
        failure: Arc<OnceLock<LinkError>>,
        stop: CancellationToken,
    ) {
        match self.serve(&mut joining, &stop).await {
            Ok(()) => drop(timeout(CLOSE_MAX, self.close()).await),
            Err(error) => drop(failure.set(error)),
        }
    }

    async fn serve(
        &mut self,
        joining: &mut mpsc::UnboundedReceiver<Joining>,
        stop: &CancellationToken,
    ) -> Result<(), LinkError> {
        let mut changes = Changes::default();
        loop {
            while let Some(notice) = self.router.route_incoming().map_err(|e| LinkError::protocol(&self.broker, e))? {
                match notice {
                    Notice::Pong => drop(self.keep_alive.pong(now())),
                    Notice::Challenge => {
                        frame::command(&mut self.router.to_broker, &auth_response(&self.connector.credentials).await?);
                    }
                }
            }
            self.charge();
            let is_unused = self.users.is_empty();
            if is_unused && joining.is_empty() && (stop.is_cancelled() || now() - self.unused_since >= UNUSED_MAX) {
                // A user may join until this moment.
                joining.close();
            }
            let (ping_after, silence_max) = self.patience();
            let deadline = self.keep_alive.deadline(ping_after, silence_max);
            let deadline = if is_unused { deadline.min(self.unused_since + UNUSED_MAX) } else { deadline };
            tokio::select! {
                biased;
                user = joining.recv(), if is_unused || !joining.is_closed() => match user {
                    Some(user) => self.admit(user).await?,
                    None if is_unused => return Ok(()),
                    None => {}
                },
                () = changes.next() => check_path(self.path, &self.broker)?,
                moved = poll_fn(|cx| self.poll_io(cx)) => moved?,
                () = stop.cancelled(), if is_unused => {}
                () = sleep_until(deadline.into()) => self.check_silence()?,
            }
        }
    }

    /// Pings a silent broker, and fails if it has not answered in time.
    fn check_silence(&mut self) -> Result<(), LinkError> {
        let (ping_after, silence_max) = self.patience();
        self.keep_alive.grace = self.progress.grace();
        match self.keep_alive.check(now(), ping_after, silence_max) {
            Check::Alive => {}
            Check::Ping => self.router.ping(),
            Check::Dead(silence) => return Err(LinkError::Silent { broker: self.broker.clone(), silence }),
        }
        Ok(())
    }

    /// Adds a user after removing those that have left. If one left messages unconfirmed, the connection fails first,
    /// so a lane that retries immediately never joins the connection that it has just abandoned.
    async fn admit(&mut self, (user, admitted): Joining) -> Result<(), LinkError> {
        while self.users.values().any(|user| user.presence.is_closed()) {
            poll_fn(|cx| self.poll_io(cx)).await?;
        }
        self.users.insert(self.router.join(), user);
        admitted.send(()).ok();
        Ok(())
    }

    /// Charges the new traffic to the user for whom it has arrived, or else to the one that was active last.
    fn charge(&mut self) {
        let receiver = self.router.channels.iter().find(|(_, channel)| !channel.to_user.is_empty());
        if let Some(user) = receiver.and_then(|(number, _)| self.users.get(number)) {
            self.traffic.payer = user.traffic.clone();
        }
        self.traffic.charge();
    }

    /// Returns the silence after which the broker is pinged, and that after which it counts as dead.
    fn patience(&self) -> (Duration, Duration) {
        let ping_after = self.connector.keep_alive.filter(|_| self.unanswered_bytes == 0).unwrap_or(PING_AFTER);
        (ping_after, ping_after + SILENCE_MAX - PING_AFTER + on_slowest_link(self.unanswered_bytes as u64))
    }

    /// Moves bytes in every direction in which that is possible. Is ready if anything has happened.
    fn poll_io(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkError>> {
        let mut has_moved = false;
        let may_send = self.router.to_broker.len() < UNSENT_BYTES_MAX;
        for number in self.users.keys().copied().collect::<Vec<_>>() {
            has_moved |= self.poll_user(number, may_send, cx)?.is_ready();
        }
        if let Poll::Ready(Err(error)) = self.poll_write(cx) {
            return Poll::Ready(Err(LinkError::from_io(&self.broker, &error)));
        }
        has_moved |= self.poll_read(cx)?.is_ready();
        // The socket may have made room for users that were passed over.
        has_moved |= !may_send && self.router.to_broker.len() < UNSENT_BYTES_MAX;
        if has_moved { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn poll_user(
        &mut self,
        number: ChannelNumber,
        may_send: bool,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), LinkError>> {
        let (Some(user), Some(channel)) = (self.users.get_mut(&number), self.router.channels.get_mut(&number)) else {
            return Poll::Pending;
        };
        while !channel.to_user.is_empty() {
            match poll_write_buf(Pin::new(&mut user.stream), cx, &mut channel.to_user) {
                Poll::Ready(Ok(_)) => {}
                // The user has left, which the read below shows after its last frames.
                Poll::Ready(Err(_)) => channel.to_user.clear(),
                Poll::Pending => break,
            }
        }
        // A user that has left is drained even if the socket is full, because a dead socket stays full.
        if !may_send && user.presence.poll_closed(cx).is_pending() {
            return Poll::Pending;
        }
        if ready!(poll_append(&mut user.stream, cx, &mut channel.from_user)).unwrap_or(0) == 0 {
            self.users.remove(&number);
            self.unused_since = now();
            // A user that a data limit has paused must not pay for the pings of the others.
            if let Some(other) = self.users.values().next() {
                self.traffic.payer = other.traffic.clone();
            }
            return Poll::Ready(self.router.leave(number).map_err(|AbandonedMessages| LinkError::Lost {
                broker: self.broker.clone(),
                reason: "closed by the gateway, because the broker left messages unconfirmed".to_owned(),
            }));
        }
        self.traffic.payer = user.traffic.clone();
        let bytes = self.router.route_outgoing(number).map_err(|e| LinkError::protocol(&self.broker, e))?;
        if bytes > 0 && self.unanswered_bytes == 0 {
            self.keep_alive.forgive(now(), Duration::ZERO);
        }
        self.unanswered_bytes += bytes;
        Poll::Ready(Ok(()))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        poll_send(&mut self.io, cx, &mut self.router.to_broker, &mut self.is_unflushed)
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkError>> {
        let is_full = self.router.channels.values().any(|channel| channel.to_user.len() >= CHANNEL_BYTES);
        if is_full || self.router.to_broker.len() > OUTPUT_BYTES_MAX {
            return Poll::Pending;
        }
        let read = ready!(poll_append(&mut self.io, cx, &mut self.router.from_broker));
        if read.map_err(|error| LinkError::from_io(&self.broker, &error))? == 0 {
            return Poll::Ready(Err(LinkError::closed_by_peer(&self.broker)));
        }
        self.keep_alive.received(now());
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.unanswered_bytes = 0;
        Poll::Ready(Ok(()))
    }

    /// Sends the last frames, and waits until the broker has processed them and closes its side.
    async fn close(&mut self) -> io::Result<()> {
        poll_fn(|cx| self.poll_write(cx)).await?;
        self.io.shutdown().await?;
        while self.io.read(&mut [0; 256]).await? > 0 {}
        Ok(())
    }
}

fn poll_append(
    from: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
    buffer: &mut BytesMut,
) -> Poll<io::Result<usize>> {
    buffer.reserve(READ_BYTES);
    poll_read_buf(Pin::new(from), cx, buffer)
}
