//! Listens for HTTP requests and MQTT packets, polls Modbus devices, appends their events to the outbox, and
//! acknowledges them once they are on disk. `tidegate_identity` checks the sender, and `tidegate_decode` builds the
//! events.
//!
//! Architecture invariant: ingest does not depend on Pulsar or the uplink, so a gateway responds the same way without a
//! cloud.

pub mod bridge;
pub mod command_json;
mod command_results;
pub mod device_activity;
mod device_times;
mod gauge_guard;
pub mod http;
pub mod http_settings;
pub mod hubs;
pub mod listeners;
pub mod losses;
mod memory_budget;
pub mod modbus;
pub mod mqtt;
pub mod port;
mod replaced;
pub mod retained;
pub mod router;
mod trace;
pub mod traffic;

pub use router::{Router, RouterError};
