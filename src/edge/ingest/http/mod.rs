//! Implements the HTTP server: the accept loop, event ingest and the admin routes for operators.
//!
//! ```text
//! kernel ─► accept (permits) ─► [TLS] ─► stall_guard ─► hyper ─► routes (warp) ─┬─ events ─► outbox ─► 202
//!                                                                               └─ commands, dapr, influx, admin
//! ```
//!
//! Each handler authenticates its `client` before it reads a body.
//!
//! Only HTTP/1.1 is supported, also over TLS (ALPN). One event per request gains nothing from HTTP/2, and hyper-util's
//! protocol detection has no timeout for a silent connection (seen in the source of 0.1.21).

mod accept;
mod admin;
mod body;
mod client;
pub mod commands;
mod commit;
mod connection;
mod dapr;
mod delivery;
mod devices;
mod events;
pub mod health;
mod history;
mod inflate;
mod influx;
mod metrics;
#[cfg(test)]
pub(crate) mod openapi;
pub mod paths;
mod problem;
mod repoll;
mod routes;
mod silences;
mod stall_guard;
mod timer;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use crate::Router;
use crate::bridge::BridgeStatuses;
use crate::http_settings::Settings;
use crate::memory_budget::MemoryBudget;
use crate::modbus::ModbusDevices;
use crate::mqtt::event_forwarder::EventForwarder;
use crate::mqtt::local_publisher::LocalPublisher;
use tidegate_analytics::alerts::Alerts;
use tidegate_analytics::summaries::Summaries;
use tidegate_commands::Commands;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::Links;
use tidegate_common::security::connection_limit::ConnectionLimit;
use tidegate_common::security::server::ServerTls;
use tidegate_common::sys::clock::Clock;
use tidegate_decode::permits::DecodePermits;
use tidegate_downlink::agent;
use tidegate_identity::Authenticator;
use tidegate_storage::outbox::Outbox;
use tidegate_storage::state::StateStore;

pub use accept::HttpServer;

/// Handles to the parts of the gateway that the HTTP server uses.
#[derive(Clone)]
pub struct HttpContext {
    pub gateway: String,
    pub router: Router,
    /// Used only for status reporting. Events are appended through `router`.
    pub outbox: Outbox,
    /// Uplink state of each lane, for the status page.
    pub links: Links,
    /// Supplies the time for events that have none.
    pub clock: Clock,
    /// Registry that receives the HTTP metrics and is served at `/metrics`.
    pub metrics: Metrics,
    pub http: Settings,
    /// Maximum encoded size of an event in bytes (`outbox.max_event`).
    pub max_event: u64,
    pub commands: Commands,
    /// Key-value store behind Dapr's state API.
    pub state: StateStore,
    /// Supplies the mappings from topics to events for Dapr publish calls.
    pub upstream: EventForwarder,
    /// State of the bridges to other MQTT brokers, for the status page.
    pub bridges: BridgeStatuses,
    pub modbus: Option<ModbusDevices>,
    pub alerts: Option<Alerts>,
    pub summaries: Option<Summaries>,
    /// Publishes HTTP events to local MQTT subscribers. `None` if MQTT is disabled.
    pub local: Option<LocalPublisher>,
    pub authenticator: Authenticator,
    /// Server certificate for `http.tls_listen`.
    pub tls: Option<ServerTls>,
    /// Set when startup is complete. Until then `/readyz` returns 503, but events are accepted regardless.
    pub ready: Arc<AtomicBool>,
    /// State of the pushed configuration, for the status page.
    pub downlink: agent::Status,
    pub vitals: health::Vitals,
}

struct ServerState {
    gateway: HttpContext,
    routes: routes::Routes,
    counters: metrics::HttpMetrics,
    budget: MemoryBudget,
    decode_permits: Arc<DecodePermits>,
    /// Limits the number of clients that wait for commands.
    listeners: Arc<ConnectionLimit>,
    started: Instant,
    history: history::History,
    stopping: tokio_util::sync::CancellationToken,
}

impl ServerState {
    fn new(gateway: HttpContext, stopping: tokio_util::sync::CancellationToken) -> Arc<Self> {
        let counters = metrics::HttpMetrics::new(&gateway.metrics);
        let http = gateway.http.current();
        let budget = MemoryBudget::new(http.max_memory, counters.body_memory.clone());
        let decode_permits = gateway.upstream.rules().decode_permits().clone();
        let listeners = ConnectionLimit::new(commands::listeners_max(http.max_connections));
        let history = history::History::default();
        Arc::new(Self {
            gateway,
            routes: routes::Routes::new(),
            counters,
            budget,
            decode_permits,
            listeners,
            started: Instant::now(),
            history,
            stopping,
        })
    }
}
