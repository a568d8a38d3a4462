//! Accepts connections, and passes each to the binary protocol or the admin API.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::broker::Broker;
use crate::{admin, connection};
use tidegate_common::listen::{self, BoundListener};
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::security::connection_limit::ConnectionLimit;
use tidegate_common::security::server::{ClientCertificates, ServerTls, Tls};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::run::{AppError, setup, unavailable};
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::cloud;
use tidegate_pulsar::wire::connection::Io;

/// Maximum number of connections per port. A gateway needs one, and more during bulk transfers.
const CONNECTIONS_MAX: usize = 4096;

/// Maximum number of TLS sessions that can be resumed: one for each connection, and those of clients that are away.
const TLS_SESSIONS_MAX: usize = 2 * CONNECTIONS_MAX;

/// Time limit for each step before a client is authenticated: TLS, the first byte, and the first request.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

pub type Stream = BufReader<Box<dyn Io>>;

/// What is known about a client before its first request.
pub struct Client {
    pub address: SocketAddr,
    /// The broker's end of the connection.
    pub local: SocketAddr,
    pub is_tls: bool,
    /// The client's verified certificate (DER).
    pub certificate: Option<Vec<u8>>,
}

pub struct Listeners {
    plain: BoundListener,
    secure: Option<(BoundListener, ServerTls)>,
}

impl Listeners {
    pub fn bind(settings: &cloud::Broker, clock: &Clock) -> Result<Self, AppError> {
        let plain = BoundListener::bind("Pulsar", "broker.listen", settings.listen).map_err(unavailable)?;
        let Some(address) = settings.tls_listen else { return Ok(Self { plain, secure: None }) };
        let files = Tls {
            certificate_file: settings.certificate_file.clone(),
            key_file: settings.key_file.clone(),
            client_ca_file: settings.client_ca_file.clone(),
            client_certificates: ClientCertificates::Optional,
            stored_sessions: Some(TLS_SESSIONS_MAX),
            ..Tls::default()
        };
        let tls = ServerTls::load(files, clock).map_err(|e| {
            let text = e.to_string().replace("tls.certificate_file", "broker.certificate_file");
            setup(text.replace("tls.key_file", "broker.key_file").replace("tls.client_ca", "broker.client_ca"))
        })?;
        let listener = BoundListener::bind("Pulsar with TLS", "broker.tls_listen", address).map_err(unavailable)?;
        Ok(Self { plain, secure: Some((listener, tls)) })
    }

    pub fn addresses(&self) -> (SocketAddr, Option<SocketAddr>) {
        (self.plain.local_addr(), self.secure.as_ref().map(|(listener, _)| listener.local_addr()))
    }

    /// Serves clients until `tasks` stops. Each port has its own limit, so strangers cannot lock out the local cloud.
    pub fn serve(self, broker: &Arc<Broker>, tasks: &Tasks) -> Result<(), AppError> {
        let others = if self.secure.is_some() { CONNECTIONS_MAX } else { 0 };
        let connections = listen::connections_max("broker.listen", CONNECTIONS_MAX, others);
        if let Some((_, tls)) = &self.secure {
            tls.watch(tasks, &Metrics::default()).map_err(unavailable)?;
        }
        let secure = self.secure.map(|(listener, tls)| (listener, Some(tls)));
        for (listener, tls) in secure.into_iter().chain([(self.plain, None)]) {
            let (broker, group) = (broker.clone(), tasks.clone());
            tasks.spawn("broker listener", async move {
                let on_connection = |stream, address, permit| {
                    let (stopping, work) =
                        (group.stopping().clone(), serve(broker.clone(), stream, address, tls.clone()));
                    group.spawn_contained("broker connection", async move {
                        if let Some(Err(reason)) = stopping.run_until_cancelled(work).await {
                            tracing::debug!(client = %address, %reason, "closed a connection to the broker");
                        }
                        drop(permit);
                    });
                };
                let (limit, errors) = (ConnectionLimit::new(connections), Counter::default());
                listener.accept(limit, Limit::BrokerConnections, group.stopping(), &errors, on_connection).await
            });
        }
        Ok(())
    }
}

async fn serve(broker: Arc<Broker>, stream: TcpStream, address: SocketAddr, tls: Option<ServerTls>) -> io::Result<()> {
    // A consumer may stop reading for as long as it likes. The keep-alive finds dead clients.
    let _ = socket2::SockRef::from(&stream).set_tcp_user_timeout(None);
    let mut client = Client { address, local: stream.local_addr()?, is_tls: tls.is_some(), certificate: None };
    let stream: Box<dyn Io> = match tls {
        Some(tls) => {
            let (stream, certificate) = Box::pin(tls.accept(stream, HANDSHAKE_TIMEOUT)).await?;
            client.certificate = certificate.map(|certificate| certificate.to_vec());
            Box::new(stream)
        }
        None => Box::new(stream),
    };
    let mut stream = BufReader::with_capacity(1, stream);
    // The first frame starts with its size, whose highest byte is zero. An HTTP request starts with a letter.
    match timeout(HANDSHAKE_TIMEOUT, stream.fill_buf()).await??.first() {
        Some(0) => Box::pin(connection::serve(&broker, stream, &client)).await,
        Some(_) => Box::pin(admin::serve(&broker, stream, &client)).await,
        None => Ok(()),
    }
}
