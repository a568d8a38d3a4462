//! The edge gateway: accepts events over HTTP and MQTT, stores them on disk, and delivers each one to Pulsar once and
//! in order.
//!
//! ```text
//! device ──HTTP, MQTT──► ingest ─► outbox ─► uplink ─► Pulsar
//!                          ▲         │ on disk
//!                          └── 202 ◄─┘
//! ```
//!
//! Configuration and commands ([`downlink`]) and models ([`models`]) travel in the opposite direction.

pub mod app;
pub mod downlink;
pub mod inference;
pub mod ingest;
mod model_layout;
pub mod models;
pub mod uplink;
