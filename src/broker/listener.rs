//! Accepts connections, and passes each to the binary protocol, the admin API or the cloud.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::broker::Broker;
use crate::{admin, connection};
use tidegate_common::listen::{self, BoundListener, Io, SharedConnection};
use tidegate_common::net;
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::security::connection_limit::{ConnectionLimit, ConnectionPermit};
use tidegate_common::security::server::{ClientCertificates, ServerTls, Tls};
use tidegate_common::security::strangers::{StrangerGuard, Strangers};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::run::{AppError, setup, unavailable};
use tidegate_common::sys::tasks::Tasks;

/// Maximum number of connections per port. A gateway needs one, and more during bulk transfers.
const CONNECTIONS_MAX: usize = 4096;

/// One in this many connections of a port is reserved for the cloud and its commands.
const RESERVED_ONE_IN: usize = 16;

/// Maximum number of TLS sessions that can be resumed: one for each connection, and those of clients that are away.
const TLS_SESSIONS_MAX: usize = 2 * CONNECTIONS_MAX;

/// Time limit for each step before a client is authenticated: TLS, the first byte, and the first request. A slow
/// link adds [`Client::slack`].
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum length of an HTTP method with its space, in bytes.
const METHOD_BYTES_MAX: usize = 16;

/// Takes the HTTP connections on the TLS port that are not for the admin API. Their permits bound the queue.
pub type SharedPort = mpsc::UnboundedSender<SharedConnection>;

pub type Stream = BufReader<Box<dyn Io>>;

/// What is known about a client before its first request.
pub struct Client {
    pub address: SocketAddr,
    /// The broker's end of the connection.
    pub local: SocketAddr,
    pub is_tls: bool,
    /// The time that the client's link needs beyond the usual limits.
    pub slack: Duration,
    /// The client's verified certificate (DER).
    pub certificate: Option<Vec<u8>>,
    pub permit: ConnectionPermit,
    pub stranger: StrangerGuard,
    pub capacity: Capacity,
}

/// The connections that a port has room for.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// For gateways and all other clients that are not admins.
    pub shared: usize,
    pub reserved: usize,
}

pub struct Listeners {
    plain: BoundListener,
    secure: Option<(BoundListener, ServerTls)>,
}

impl Listeners {
    pub fn bind(settings: &tidegate_cloud_config::Broker, clock: &Clock) -> Result<Self, AppError> {
        let plain = BoundListener::bind("the broker", "broker.listen", settings.listen).map_err(unavailable)?;
        let Some(address) = settings.tls_listen else { return Ok(Self { plain, secure: None }) };
        let files = Tls {
            certificate_file: settings.certificate_file.clone(),
            key_file: settings.key_file.clone(),
            client_ca_file: settings.client_ca_file.clone(),
            client_certificates: ClientCertificates::Optional,
            stored_sessions: Some(TLS_SESSIONS_MAX),
            ..Tls::default()
        };
        let tls = ServerTls::load(files, clock).map_err(|error| setup(error.describe("broker")))?;
        let listener = BoundListener::bind("the broker with TLS", "broker.tls_listen", address).map_err(unavailable)?;
        Ok(Self { plain, secure: Some((listener, tls)) })
    }

    pub fn addresses(&self) -> (SocketAddr, Option<SocketAddr>) {
        (self.plain.local_addr(), self.secure.as_ref().map(|(listener, _)| listener.local_addr()))
    }

    /// Serves clients until `tasks` stops. Each port has its own limit, so strangers cannot lock out the local cloud.
    pub fn serve(self, broker: &Arc<Broker>, shared: Option<SharedPort>, tasks: &Tasks) -> Result<(), AppError> {
        let others = if self.secure.is_some() { CONNECTIONS_MAX } else { 0 };
        let connections = listen::connections_max("broker.listen", CONNECTIONS_MAX, others);
        if let Some((_, tls)) = &self.secure {
            tls.watch(tasks, &Metrics::default()).map_err(unavailable)?;
        }
        let reserved = connections / RESERVED_ONE_IN;
        let capacity = Capacity { shared: connections - reserved, reserved };
        let secure = self.secure.map(|(listener, tls)| (listener, Some(tls), shared));
        for (listener, tls, shared) in secure.into_iter().chain([(self.plain, None, None)]) {
            let port = Arc::new(Port { broker: broker.clone(), tls, shared, capacity });
            let group = tasks.clone();
            let limit = ConnectionLimit::without_shares(connections);
            tasks.spawn("broker listener", async move {
                let strangers = Strangers::default();
                let on_connection = |stream, address: SocketAddr, permit: ConnectionPermit| {
                    let stranger = strangers.admit(address.ip(), &permit, Limit::BrokerConnections);
                    let stopping = group.stopping().clone();
                    let evicted = stranger.evicted();
                    let work = port.clone().serve(stream, address, permit, stranger);
                    group.spawn_contained("broker connection", async move {
                        let ended = tokio::select! {
                            ended = work => ended,
                            () = evicted.cancelled() => return,
                            () = stopping.cancelled() => return,
                        };
                        if let Err(reason) = ended {
                            tracing::debug!(client = %address, %reason, "closed a connection to the broker");
                        }
                    });
                };
                listener.accept(limit, Limit::BrokerConnections, group.stopping(), on_connection).await
            });
        }
        Ok(())
    }
}

struct Port {
    capacity: Capacity,
    broker: Arc<Broker>,
    tls: Option<ServerTls>,
    shared: Option<SharedPort>,
}

impl Port {
    async fn serve(
        self: Arc<Self>,
        stream: TcpStream,
        address: SocketAddr,
        permit: ConnectionPermit,
        stranger: StrangerGuard,
    ) -> io::Result<()> {
        // A consumer may stop reading for as long as it likes. The keep-alive finds dead clients.
        let _ = socket2::SockRef::from(&stream).set_tcp_user_timeout(None);
        let local = listen::canonical(stream.local_addr()?);
        let slack = net::client_slack(&stream);
        let limit = HANDSHAKE_TIMEOUT + slack;
        let is_tls = self.tls.is_some();
        let mut client =
            Client { address, local, is_tls, slack, certificate: None, permit, stranger, capacity: self.capacity };
        let stream: Box<dyn Io> = match &self.tls {
            Some(tls) => {
                let (stream, certificate) = Box::pin(tls.accept(stream, limit)).await?;
                client.certificate = certificate.map(|certificate| certificate.to_vec());
                Box::new(stream)
            }
            None => Box::new(stream),
        };
        let mut stream = BufReader::with_capacity(1, stream);
        // The first frame starts with its size, whose highest byte is zero. An HTTP request starts with a letter.
        match timeout(limit, stream.fill_buf()).await??.first() {
            Some(0) => return Box::pin(connection::serve(&self.broker, stream, &client)).await,
            Some(_) => {}
            None => return Ok(()),
        }
        match (&self.shared, timeout(limit, peek_path(stream)).await??) {
            (Some(shared), (false, stream)) => {
                let Client { permit, stranger, .. } = client;
                let connection = SharedConnection { stream, peer: address, slack, permit, stranger };
                shared.send(connection).map_err(|_| io::Error::other("the server has stopped"))
            }
            (_, (_, stream)) => Box::pin(admin::serve(&self.broker, stream, &client)).await,
        }
    }
}

/// Returns whether an HTTP connection starts with a request for the admin API, and the connection with all its bytes.
async fn peek_path(mut stream: Stream) -> io::Result<(bool, Box<dyn Io>)> {
    let mut start = Vec::new();
    while !start.ends_with(b" ") && start.len() < METHOD_BYTES_MAX {
        start.push(stream.read_u8().await?);
    }
    // The rest of even the shortest request line is longer.
    let mut path = [0; b"/admin/".len()];
    stream.read_exact(&mut path).await?;
    start.extend(path);
    let (reader, writer) = tokio::io::split(stream);
    Ok((&path == b"/admin/", Box::new(tokio::io::join(io::Cursor::new(start).chain(reader), writer))))
}
