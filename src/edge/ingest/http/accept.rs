//! Accepts connections on the HTTP ports, up to the connection limit.

use std::sync::Arc;

use super::{HttpContext, ServerState, connection};
use crate::port::Port;
use tidegate_common::listen::{BoundListener, connections_max};
use tidegate_common::observe::limit::Limit;
use tidegate_common::security::connection_limit::ConnectionLimit;
use tidegate_common::security::server::ServerTls;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::EdgeConfig;
use tidegate_config::edge::Protocol;

/// The server behind all HTTP and HTTPS listeners.
pub struct HttpServer {
    tasks: Tasks,
    server: connection::Server,
    tls: Option<ServerTls>,
    connections_max: usize,
    limit: Arc<ConnectionLimit>,
}

impl HttpServer {
    /// Serves until `tasks` stops. Each connection then has [`connection::SHUTDOWN_GRACE`] to finish its request.
    ///
    /// `other_connections` is the number of file descriptors to leave for other ingest protocols.
    pub fn start(tasks: &Tasks, config: &EdgeConfig, gateway: HttpContext, other_connections: usize) -> Self {
        let connections_max = connections_max("http.max_connections", config.http.max_connections, other_connections);
        let tls = gateway.tls.as_ref().map(|tls| tls.with_alpn(&[b"http/1.1"]));
        let shared = ServerState::new(gateway, tasks.stopping().clone());
        shared.history.clone().start(tasks, shared.gateway.clone());
        let server = connection::Server::new(shared);
        // Each port holds a connection permit while it waits for the next client, so add one permit per extra port.
        // A port that is added later takes a client's slot until the next start.
        let ports = config.listeners().iter().filter(|listener| listener.protocol.is_http()).count();
        let limit = ConnectionLimit::new(connections_max + ports - 1);
        Self { tasks: tasks.clone(), server, tls, connections_max, limit }
    }

    /// Accepts connections on `socket` until `port` is closed. That also ends its connections from other machines.
    pub fn serve(&self, protocol: Protocol, socket: BoundListener, port: &Port) {
        let tls = self.tls.clone().filter(|_| protocol.has_tls());
        tracing::info!(
            address = %socket.local_addr(),
            tls = tls.is_some(),
            connections_max = self.connections_max,
            "listening for HTTP connections"
        );
        let group = self.tasks.clone();
        let server = self.server.clone();
        let limit = self.limit.clone();
        let accepting = port.clone();
        port.tasks.spawn("http accept", async move {
            let connection = |stream, peer, permit| {
                let connection = server.connection(stream, peer, tls.clone());
                let closed = accepting.closed_for(peer);
                group.spawn_contained("http connection", async move {
                    let _permit = permit;
                    tokio::select! {
                        biased;
                        () = closed => {}
                        () = connection => {}
                    }
                });
            };
            socket.accept(limit, Limit::HttpConnections, accepting.tasks.stopping(), connection).await
        });
    }
}
