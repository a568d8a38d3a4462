//! Turns HTTP requests and MQTT packets into events, appends them to the outbox, and acknowledges them once they are on
//! disk.
//!
//! Architecture invariant: ingest does not depend on Pulsar or the uplink, so a gateway responds the same way without a
//! cloud.

mod attributes;
pub mod bridge;
mod busy_retry;
mod command_results;
pub mod dapr;
pub mod decode;
mod decode_permits;
pub mod device_activity;
mod gauge_guard;
pub mod http;
pub mod identity;
pub mod mapping;
pub mod mqtt;
pub mod payload;
pub mod rejection;
pub mod retained;
pub mod router;
pub mod scoring;
mod trace;
mod url;

pub use router::{Router, RouterError};
