//! Implements the MQTT server for ingest and local messaging: versions 3.1, 3.1.1 and 5.0 over TCP, TLS and
//! WebSocket. `[pure]`
//!
//! ```text
//! bytes ─► packet (decode, strict) ─► connection ─┬─► broker (no I/O): sessions, subscriptions, retained, wills
//!                                                 │      └─► records ─► journal (fdatasync) ─► replies
//!                                                 └─► mapping ─► outbox (fdatasync) ─► PUBACK, PUBREC
//! ```
//!
//! The broker makes the decisions and never blocks. The connection task does the I/O, and defers each reply until
//! everything that the reply confirms is on disk.
//!
//! Architecture invariants:
//! - The broker's records are appended while its lock is held, so the journal has the changes in order. A change that
//!   the journal rejected is never acknowledged. A PINGRESP waits for no disk.
//! - A connection keeps its session until its last messages are in the outbox. The client's next CONNACK waits for
//!   that, up to a timeout, or messages could be lost or reordered.
//! - A connection alternates between delivering and reading, so neither starves the other.
//! - Every subject that a mapping or decoder yields for a device passes `MessageOrigin::confine`, unless the mapping
//!   turns that off.

mod connection;
pub mod event_forwarder;
mod forward_error;
pub mod listener;
pub mod local_publisher;
pub mod metrics;
pub mod refused;
pub mod session_store;
pub mod shared_broker;
mod signal;
pub mod sys_topics;
pub mod transport;
mod websocket;

use std::sync::Arc;

use crate::http_settings::Settings;
use crate::memory_budget::MemoryBudget;
use tidegate_commands::Commands;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::Links;
use tidegate_common::security::server::ServerTls;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::{EdgeConfig, edge};
use tidegate_identity::Authenticator;
use tidegate_storage::outbox::Outbox;

pub use listener::MqttServer;
pub use shared_broker::SharedBroker;

/// Memory budget for messages that are waiting to be written to the outbox, in bytes across all connections.
pub const STORING_BYTES_MAX: u64 = 32 << 20;

/// Memory budget for large partial packets and the state of unacknowledged messages, in bytes across all connections.
///
/// Separate from [`STORING_BYTES_MAX`], so that clients that stall in the middle of a packet cannot block other
/// clients' messages.
pub const INBOUND_BYTES_MAX: u64 = 32 << 20;

/// Memory budget in bytes, shared by all connections, for outgoing packets that exceed a connection's own small buffer.
///
/// Separate from the other budgets, so that clients that do not read cannot stop others from sending.
pub const OUTBOUND_BYTES_MAX: u64 = 32 << 20;

/// Maximum bytes that a connection uses outside the shared memory budgets.
///
/// Covers the task itself (measured below 11 KiB when idle), a small partial packet, paused packets and a small output
/// buffer.
const CONNECTION_OVERHEAD_BYTES: u64 = (11 << 10) + 2 * (4 << 10) + (8 << 10);

/// Estimated fixed memory cost of one MQTT session in bytes, which is not counted against any memory limit.
const SESSION_OVERHEAD_BYTES: u64 = 512;

/// Estimates the maximum memory, in bytes, that clients can make the MQTT server use.
///
/// Sums all budgets and the overhead of the maximum number of connections and sessions. Messages bound for the disk or
/// a socket count twice, because they briefly exist in two copies. TLS state (up to about 80 KiB per connection) and
/// kernel socket buffers are not included.
pub fn memory_bytes_max(mqtt: &edge::Mqtt) -> u64 {
    let connections = mqtt.max_connections as u64;
    let sessions = mqtt.max_sessions as u64;
    let each = CONNECTION_OVERHEAD_BYTES * connections + SESSION_OVERHEAD_BYTES * sessions;
    let in_flight =
        2 * STORING_BYTES_MAX + INBOUND_BYTES_MAX + 2 * OUTBOUND_BYTES_MAX + shared_broker::QUEUED_WILL_BYTES_MAX;
    mqtt.live_bytes_max().saturating_add(each).saturating_add(in_flight)
}

pub struct MqttServerState {
    pub broker: SharedBroker,
    pub forwarder: event_forwarder::EventForwarder,
    /// Receives the command results that devices publish over MQTT.
    pub commands: Commands,
    pub refused: refused::RefusedMessages,
    pub authenticator: Authenticator,
    /// The server certificate, if TLS is configured.
    pub tls: Option<ServerTls>,
    pub mqtt: edge::Mqtt,
    /// Supplies `http.allowed_hosts` for WebSockets.
    pub http: Settings,
    pub counters: metrics::MqttMetrics,
    /// Throttles log lines about messages that can never be stored.
    pub dropped: LogThrottle,
    /// Throttles log lines about messages on forbidden topics.
    pub refused_topics: LogThrottle,
    /// Memory for messages waiting to be written to the outbox ([`STORING_BYTES_MAX`]).
    pub storing: MemoryBudget,
    /// Memory for partial packets and unacknowledged messages ([`INBOUND_BYTES_MAX`]).
    pub inbound: MemoryBudget,
    /// Memory for output that is waiting for client sockets ([`OUTBOUND_BYTES_MAX`]).
    pub outbound: MemoryBudget,
    /// The task group of all connections, stopped when the gateway shuts down.
    pub tasks: Tasks,
}

/// Handles to the parts of the gateway that the MQTT server uses.
pub struct MqttContext<'a> {
    pub config: &'a EdgeConfig,
    pub broker: SharedBroker,
    pub forwarder: event_forwarder::EventForwarder,
    /// Receives the command results that devices publish over MQTT.
    pub commands: Commands,
    pub refused: refused::RefusedMessages,
    /// Supplies each lane's backlog for the `$SYS` topics. Not used for storing events.
    pub outbox: Outbox,
    /// Supplies the uplink state of each lane for `$SYS`.
    pub links: Links,
    pub authenticator: Authenticator,
    /// The server certificate, if TLS is configured.
    pub tls: Option<ServerTls>,
    pub http: Settings,
}

impl MqttServerState {
    /// Creates the shared state and starts the broker's background tasks.
    fn new(context: MqttContext<'_>, tasks: &Tasks, metrics: &Metrics) -> Arc<Self> {
        let MqttContext { config, broker, forwarder, commands, refused, outbox, links, authenticator, tls, http } =
            context;
        broker.resolve(&forwarder, &outbox.take_recovered_ids());
        let counters = metrics::MqttMetrics::new(metrics);
        let work = shared_broker::BackgroundContext {
            forwarder: forwarder.clone(),
            counters: counters.clone(),
            outbox,
            links,
            sys_interval: config.mqtt.sys_interval,
        };
        broker.start(tasks, work);
        metrics.register(|r| r.register_collector(Box::new(shared_broker::Collector(broker.clone()))));
        Arc::new(Self {
            broker,
            forwarder,
            commands,
            refused,
            authenticator,
            tls,
            mqtt: config.mqtt.clone(),
            http,
            dropped: LogThrottle::default(),
            refused_topics: LogThrottle::default(),
            storing: MemoryBudget::new(STORING_BYTES_MAX, counters.memory()),
            inbound: MemoryBudget::new(INBOUND_BYTES_MAX, counters.memory()),
            outbound: MemoryBudget::new(OUTBOUND_BYTES_MAX, counters.memory()),
            counters,
            tasks: tasks.clone(),
        })
    }

    fn max_packet(&self) -> u32 {
        u32::try_from(self.mqtt.max_packet).unwrap_or(u32::MAX)
    }
}
