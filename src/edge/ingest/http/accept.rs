//! Binds the HTTP ports early during startup, and later accepts connections on them.

use std::net::SocketAddr;

use super::{HttpContext, ServerState, connection};
use tidegate_common::listen::{BindError, BoundListener, connections_max};
use tidegate_common::observe::limit::Limit;
use tidegate_common::security::connection_limit::ConnectionLimit;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::Http;

/// The bound HTTP and HTTPS sockets. Clients can already connect, but are served only after [`Listener::start`].
#[derive(Debug)]
pub struct Listener {
    socket: BoundListener,
    tls_socket: Option<BoundListener>,
    connections_requested: usize,
    other_connections: usize,
}

impl Listener {
    /// Binds `http.listen` and `http.tls_listen`. Needs no async runtime, so a port conflict is reported before the
    /// slow part of startup.
    pub fn bind(http: &Http) -> Result<Self, BindError> {
        let socket = BoundListener::bind("HTTP", "http.listen", http.listen)?;
        let tls = |address| BoundListener::bind("HTTPS", "http.tls_listen", address);
        let tls_socket = http.tls_listen.map(tls).transpose()?;
        Ok(Self { socket, tls_socket, connections_requested: http.max_connections, other_connections: 0 })
    }

    /// Reserves file descriptors for `other_connections` connections of other ingest protocols, such as MQTT.
    #[must_use]
    pub fn with_other_connections(self, other_connections: usize) -> Self {
        Self { other_connections, ..self }
    }

    /// Returns the bound address, including the port that the OS chose if port 0 was configured.
    pub fn local_addr(&self) -> SocketAddr {
        self.socket.local_addr()
    }

    /// Serves connections until `tasks` stops. Each connection then has [`connection::SHUTDOWN_GRACE`] to finish its
    /// request.
    pub fn start(self, tasks: &Tasks, gateway: HttpContext) {
        let connections_max =
            connections_max("http.max_connections", self.connections_requested, self.other_connections);
        let tls = gateway.tls.as_ref().map(|tls| tls.with_alpn(&[b"http/1.1"]));
        let shared = ServerState::new(gateway, tasks.stopping().clone());
        shared.history.clone().start(tasks, shared.gateway.clone());
        let server = connection::Server::new(shared.clone());
        let sockets = [Some((self.socket, None)), self.tls_socket.map(|socket| (socket, tls))];
        let sockets: Vec<_> = sockets.into_iter().flatten().collect();
        // Each port holds a connection permit while it waits for the next client, so add one permit per extra port.
        let limit = ConnectionLimit::new(connections_max + sockets.len() - 1);
        for (socket, tls) in sockets {
            tracing::info!(
                address = %socket.local_addr(),
                tls = tls.is_some(),
                connections_max,
                "listening for HTTP connections"
            );
            let group = tasks.clone();
            let shared = shared.clone();
            let server = server.clone();
            let limit = limit.clone();
            tasks.spawn("http accept", async move {
                let errors = &shared.counters.accept_errors;
                let connection = |stream, peer, permit| {
                    let connection = server.connection(stream, peer, tls.clone());
                    group.spawn_contained("http connection", async move {
                        let _permit = permit;
                        connection.await;
                    });
                };
                socket.accept(limit, Limit::HttpConnections, &shared.stopping, errors, connection).await
            });
        }
    }
}
