//! Binds the MQTT ports early during startup, and later accepts connections up to the connection limit.

use std::net::SocketAddr;

use super::transport::TransportKind;
use super::{MqttContext, MqttServerState, connection};
use tidegate_common::listen::{BindError, BoundListener, connections_max};
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::security::connection_limit::ConnectionLimit;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::Mqtt;
use tidegate_mqtt::packet::ReasonCode;

/// The bound MQTT sockets. Clients can already connect, but are served only after [`Listener::start`].
#[derive(Debug)]
pub struct Listener {
    sockets: Vec<(TransportKind, BoundListener)>,
    connections_requested: usize,
    other_connections: usize,
}

impl Listener {
    /// Binds the ports configured in `[mqtt]`. Needs no async runtime, so a port conflict is reported before the slow
    /// part of startup.
    ///
    /// `other_connections` is the number of file descriptors to leave for other ingest protocols.
    pub fn bind(mqtt: &Mqtt, other_connections: usize) -> Result<Self, BindError> {
        let endpoints = [
            (TransportKind::Tcp, "MQTT", "mqtt.listen", mqtt.listen),
            (TransportKind::Tls, "MQTT over TLS", "mqtt.tls_listen", mqtt.tls_listen),
            (TransportKind::Ws, "MQTT over WebSocket", "mqtt.ws_listen", mqtt.ws_listen),
            (TransportKind::Wss, "MQTT over WebSocket and TLS", "mqtt.wss_listen", mqtt.wss_listen),
        ];
        let mut sockets = Vec::new();
        for (kind, protocol, key, address) in endpoints {
            if let Some(address) = address {
                sockets.push((kind, BoundListener::bind(protocol, key, address)?));
            }
        }
        Ok(Self { sockets, connections_requested: mqtt.max_connections, other_connections })
    }

    /// Returns `mqtt.max_connections`, or 0 if MQTT has no port.
    pub fn connections_requested(&self) -> usize {
        if self.sockets.is_empty() { 0 } else { self.connections_requested }
    }

    /// Returns the bound addresses, including the ports that the OS chose where port 0 was configured.
    pub fn local_addrs(&self) -> impl Iterator<Item = (TransportKind, SocketAddr)> {
        self.sockets.iter().map(|(kind, socket)| (*kind, socket.local_addr()))
    }

    /// Serves clients until `tasks` stops. Each connection then finishes its in-flight work, and MQTT 5.0 clients get a
    /// DISCONNECT.
    pub fn start(self, tasks: &Tasks, context: MqttContext<'_>, metrics: &Metrics) {
        let shared = MqttServerState::new(context, tasks, metrics);
        if self.sockets.is_empty() {
            return;
        }
        let requested = self.connections_requested;
        let connections_max = connections_max("mqtt.max_connections", requested, self.other_connections);
        // Each port holds a permit while it waits for the next client, so add one per extra port. Otherwise an unused
        // port would take a client's slot. As a result there can be up to three more connections than configured.
        let limit = ConnectionLimit::new(connections_max + self.sockets.len() - 1);
        for (kind, socket) in self.sockets {
            let address = socket.local_addr();
            tracing::info!(%address, kind = kind.name(), connections_max, "listening for MQTT connections");
            let group = tasks.clone();
            let shared = shared.clone();
            let limit = limit.clone();
            tasks.spawn("mqtt accept", async move {
                let serve = |stream, peer, permit| {
                    let connection = connection::serve(shared.clone(), kind, stream, peer);
                    group.spawn_contained("mqtt connection", async move {
                        let _permit = permit;
                        connection.await;
                    });
                };
                socket
                    .accept(limit, Limit::MqttConnections, group.stopping(), shared.counters.accept_errors(), serve)
                    .await
            });
        }
        let stopping = tasks.stopping().clone();
        tasks.spawn("mqtt stop", async move {
            stopping.cancelled().await;
            shared.broker.disconnect_all(ReasonCode::SERVER_SHUTTING_DOWN);
            Ok::<(), std::convert::Infallible>(())
        });
    }
}
