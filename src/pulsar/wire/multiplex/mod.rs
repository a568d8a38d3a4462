//! Lets a gateway's lanes and its control link share one connection per broker. Each connection costs pings and
//! handshakes, which are most of an idle gateway's traffic.
//!
//! A user gets a *channel*: a [`Connection`] that behaves as if it were the only one. `router` keeps the channels'
//! frames apart. `driver` owns the socket, answers the broker's pings and challenges, and detects a dead connection.
//!
//! A large frame delays all channels, so model downloads and lanes with bulk traffic use their own connections.

mod driver;
mod router;

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::{Address, Connection, Connector, LinkError};
use crate::credentials;
use driver::{Driver, Joining, TrafficShare, User};
use tidegate_common::net::{ByteCounter, Progress};
use tidegate_common::sys::random;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::Secret;

/// Bytes that a channel buffers in each direction.
const CHANNEL_BYTES: usize = 64 << 10;

/// Users share a connection only if their `connect_timeout` is equal. Longer timeouts than this count as equal.
const TIMEOUTS_EQUAL_FROM: Duration = Duration::from_secs(30);

/// The shared connections of one gateway. Cheap to clone.
#[derive(Clone)]
pub struct Multiplexer {
    tasks: Tasks,
    pub(super) instance: u64,
    slots: Arc<Mutex<Vec<(Key, SharedSlot)>>>,
}

/// Everything that two users must have in common to share a connection.
#[derive(PartialEq)]
struct Key {
    connector: Connector,
    address: Address,
    proxied: Option<String>,
    /// The files with the token and the certificate may have been replaced by those of another role. A renewed token
    /// must not cost a second connection, so this is its subject if it has one.
    role: Option<Secret>,
    tls: Option<TlsFiles>,
}

/// Equal as long as the files' contents are.
struct TlsFiles(Arc<rustls::ClientConfig>);

impl PartialEq for TlsFiles {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Locked during a connection attempt, so that the other users wait for its result.
type SharedSlot = Arc<tokio::sync::Mutex<Slot>>;

#[derive(Default)]
enum Slot {
    #[default]
    Empty,
    Failed(Instant, LinkError),
    Open(SharedConnection),
}

struct SharedConnection {
    users: mpsc::UnboundedSender<Joining>,
    broker: String,
    message_max: usize,
    is_tls: bool,
    is_embedded: bool,
    reads: Arc<AtomicU64>,
    progress: Progress,
    /// See [`TrafficShare::charged`].
    charged: Arc<AtomicU64>,
    failure: Arc<OnceLock<LinkError>>,
}

/// Resolves when the driver serves a new channel, and fails if the connection has ended before.
type Admission = oneshot::Receiver<()>;

impl Multiplexer {
    /// Runs the connections in `tasks`. Each ends shortly after its last channel.
    pub fn new(tasks: &Tasks) -> Self {
        Self { tasks: tasks.clone(), instance: random::bits(), slots: Arc::default() }
    }

    /// Opens a channel to the broker, and connects first if necessary.
    pub(super) async fn connect(
        &self,
        connector: &Connector,
        address: &Address,
        proxied: Option<&str>,
    ) -> Result<Connection, LinkError> {
        loop {
            let (channel, admission) = self.join_or_open(connector, address, proxied).await?;
            let Some(admission) = admission else { return Ok(channel) };
            let limit = connector.connect_timeout;
            let timed_out = |_| LinkError::Timeout { broker: address.authority(), step: "connecting", limit };
            if channel.progress.timeout(limit, admission).await.map_err(timed_out)?.is_ok() {
                return Ok(channel);
            }
        }
    }

    /// Returns a channel. On an existing connection, which may be about to close, the caller must await the admission.
    async fn join_or_open(
        &self,
        connector: &Connector,
        address: &Address,
        proxied: Option<&str>,
    ) -> Result<(Connection, Option<Admission>), LinkError> {
        // The connection attempt reports files that cannot be read.
        let started = Instant::now();
        let token = timeout(connector.connect_timeout, connector.credentials.token()).await;
        let token = token.ok().and_then(Result::ok).flatten();
        let role = token.map(|token| credentials::subject(&token).map_or(token, Secret::new));
        let tls = address.tls.then(|| connector.tls_config().ok()).flatten();
        let slot = |proxied: Option<&str>| {
            let connect_timeout = connector.connect_timeout.min(TIMEOUTS_EQUAL_FROM);
            let connector = Connector { connect_timeout, ..connector.dedicated() };
            self.slot(Key {
                connector,
                address: address.clone(),
                proxied: proxied.map(str::to_owned),
                role: role.clone(),
                tls: tls.clone().map(TlsFiles),
            })
        };
        // The embedded broker answers lookups as a proxy does, but serves all topics on every connection.
        if proxied.is_some()
            && let Ok(Slot::Open(shared)) = slot(None).try_lock().as_deref()
            && let Some((channel, admission)) = shared.is_embedded.then(|| shared.join(connector)).flatten()
        {
            return Ok((channel, Some(admission)));
        }
        let slot = slot(proxied);
        let mut slot = slot.lock().await;
        match &*slot {
            Slot::Open(shared) => {
                if let Some((channel, admission)) = shared.join(connector) {
                    return Ok((channel, Some(admission)));
                }
            }
            Slot::Failed(at, error) if *at > started => return Err(error.clone()),
            Slot::Failed(..) | Slot::Empty => {}
        }
        let shared = self.open(connector, address, proxied).await;
        let shared = shared.inspect_err(|error| *slot = Slot::Failed(Instant::now(), error.clone()))?;
        let channel = shared.join(connector).map(|(channel, _)| (channel, None)).ok_or_else(|| shared.error());
        *slot = Slot::Open(shared);
        channel
    }

    async fn open(
        &self,
        connector: &Connector,
        address: &Address,
        proxied: Option<&str>,
    ) -> Result<SharedConnection, LinkError> {
        let traffic = TrafficShare::new(&connector.traffic);
        let socket = Connector { traffic: traffic.socket.clone(), ..connector.dedicated() };
        let connection = socket.connect_alone(address, proxied).await?;
        let (users, joining) = mpsc::unbounded_channel();
        let Connection { message_max, is_tls, is_embedded, .. } = connection;
        let broker = connection.broker.clone();
        let reads = connection.shared_reads.clone();
        let progress = connection.progress.clone();
        let charged = traffic.charged.clone();
        let failure = Arc::default();
        let shared =
            SharedConnection { users, broker, message_max, is_tls, is_embedded, reads, progress, charged, failure };
        let driver = Driver::new(connection, socket, traffic);
        let running = driver.run(joining, shared.failure.clone(), self.tasks.stopping().clone());
        self.tasks.spawn_contained("shared connection", running);
        Ok(shared)
    }

    fn slot(&self, key: Key) -> SharedSlot {
        let mut slots = self.slots.lock();
        slots.retain(|(_, slot)| Arc::strong_count(slot) > 1 || slot.try_lock().is_ok_and(|slot| slot.is_open()));
        if let Some((_, slot)) = slots.iter().find(|(known, _)| *known == key) {
            return slot.clone();
        }
        let slot = SharedSlot::default();
        slots.push((key, slot.clone()));
        slot
    }
}

/// Treats all multiplexers as equal, so that connection settings can be compared.
impl PartialEq for Multiplexer {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Multiplexer {}

impl std::fmt::Debug for Multiplexer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Multiplexer")
    }
}

impl Slot {
    fn is_open(&self) -> bool {
        matches!(self, Self::Open(shared) if !shared.users.is_closed())
    }
}

impl SharedConnection {
    /// Returns a new channel, or `None` if the connection has ended.
    fn join(&self, connector: &Connector) -> Option<(Connection, Admission)> {
        let (stream, other_end) = tokio::io::duplex(CHANNEL_BYTES);
        let (presence, present) = oneshot::channel();
        let (admitted, admission) = oneshot::channel();
        self.users.send((User { stream: other_end, traffic: connector.traffic.clone(), presence }, admitted)).ok()?;
        let channel = Channel {
            stream,
            _present: present,
            failure: self.failure.clone(),
            traffic: connector.traffic.clone(),
            charged: self.charged.clone(),
        };
        let mut connection = Connection::new(Box::new(channel), self.broker.clone(), connector.credentials.clone());
        connection.message_max = self.message_max;
        connection.is_tls = self.is_tls;
        connection.shared_reads = self.reads.clone();
        connection.progress = self.progress.clone();
        Some((connection, admission))
    }

    fn error(&self) -> LinkError {
        self.failure.get().cloned().unwrap_or_else(|| LinkError::closed_by_peer(&self.broker))
    }
}

/// A user's end of a channel. When the connection fails, reads and writes fail with its [`LinkError`].
struct Channel {
    stream: DuplexStream,
    /// Dropping this tells the driver that the user has left.
    _present: oneshot::Receiver<()>,
    failure: Arc<OnceLock<LinkError>>,
    traffic: ByteCounter,
    /// See [`TrafficShare::charged`].
    charged: Arc<AtomicU64>,
}

impl Channel {
    fn check(&self) -> io::Result<()> {
        self.failure.get().map_or(Ok(()), |error| Err(io::Error::other(error.clone())))
    }
}

impl AsyncRead for Channel {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        Poll::Ready(if buffer.filled().len() == before { self.check() } else { Ok(()) })
    }
}

impl AsyncWrite for Channel {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        let written = written.map_err(|broken| self.check().err().unwrap_or(broken))?;
        // The user's data limit must see these bytes before the user decides to write more.
        self.charged.fetch_add(written as u64, Ordering::Relaxed);
        self.traffic.add(written);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
