//! Accepts connections on the MQTT ports, up to the connection limit.

use std::sync::{Arc, OnceLock};

use super::transport::TransportKind;
use super::{MqttContext, MqttServerState, connection};
use crate::port::Port;
use tidegate_common::listen::{BoundListener, connections_max};
use tidegate_common::observe::limit::Limit;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::security::connection_limit::ConnectionLimit;
use tidegate_common::sys::tasks::Tasks;
use tidegate_mqtt::packet::ReasonCode;

/// The server behind all MQTT listeners.
pub struct MqttServer {
    shared: Arc<MqttServerState>,
    ports_at_start: usize,
    other_connections: usize,
    /// Set for the first port. A gateway without one needs no file descriptors for MQTT.
    slots: OnceLock<ConnectionSlots>,
}

struct ConnectionSlots {
    connections_max: usize,
    limit: Arc<ConnectionLimit>,
}

impl MqttServer {
    /// Serves until `tasks` stops. Each connection then finishes its in-flight work, and MQTT 5.0 clients get a
    /// DISCONNECT.
    ///
    /// `other_connections` is the number of file descriptors to leave for other ingest protocols.
    pub fn start(tasks: &Tasks, context: MqttContext<'_>, metrics: &Metrics, other_connections: usize) -> Self {
        let ports_at_start = context.config.listeners().iter().filter(|listener| !listener.protocol.is_http()).count();
        let shared = MqttServerState::new(context, tasks, metrics);
        let broker = shared.broker.clone();
        let stopping = tasks.stopping().clone();
        tasks.spawn("mqtt stop", async move {
            stopping.cancelled().await;
            broker.disconnect_all(ReasonCode::SERVER_SHUTTING_DOWN);
            Ok::<(), std::convert::Infallible>(())
        });
        Self { shared, ports_at_start, other_connections, slots: OnceLock::new() }
    }

    /// Returns `mqtt.max_connections`, or 0 if MQTT has started without a port.
    pub fn connections_requested(&self) -> usize {
        if self.ports_at_start == 0 { 0 } else { self.shared.mqtt.max_connections }
    }

    /// Accepts connections on `socket` until `port` is closed. Clients that have a session by then stay connected.
    pub fn serve(&self, kind: TransportKind, socket: BoundListener, port: &Port) {
        let ConnectionSlots { connections_max, limit } = self.slots.get_or_init(|| self.reserve_slots());
        let address = socket.local_addr();
        tracing::info!(%address, kind = kind.name(), connections_max, "listening for MQTT connections");
        let shared = self.shared.clone();
        let limit = limit.clone();
        let accepting = port.clone();
        port.tasks.spawn("mqtt accept", async move {
            let serve = |stream, peer, permit| {
                let connection = connection::serve(shared.clone(), kind, stream, peer, accepting.clone());
                shared.tasks.spawn_contained("mqtt connection", async move {
                    let _permit = permit;
                    connection.await;
                });
            };
            socket.accept(limit, Limit::MqttConnections, accepting.tasks.stopping(), serve).await
        });
    }

    fn reserve_slots(&self) -> ConnectionSlots {
        let requested = self.shared.mqtt.max_connections;
        let connections_max = connections_max("mqtt.max_connections", requested, self.other_connections);
        // Each port holds a permit while it waits for the next client, so add one per extra port. As a result there can
        // be a few more connections than configured. A port that is added later takes a client's slot.
        let limit = ConnectionLimit::new(connections_max + self.ports_at_start.saturating_sub(1));
        ConnectionSlots { connections_max, limit }
    }
}
