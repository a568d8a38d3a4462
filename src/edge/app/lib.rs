//! The edge gateway: accepts events over HTTP and MQTT, stores them on disk, and delivers each one to Pulsar once and
//! in order.
//!
//! ```text
//! device ──HTTP, MQTT──► ingest ─► outbox ─► uplink ─► Pulsar
//!                          ▲         │ on disk
//!                          └── 202 ◄─┘
//! ```
//!
//! [`alerts`] reads the outbox too, and applies rules to the readings. [`summaries`] keeps chosen events there, and
//! delivers their sums.
//!
//! Configuration, commands and models travel in the opposite direction. The [`agents`] apply configuration and models,
//! [`upgrade`] replaces the program, and [`app`] wires all parts together.
//!
//! The directories `commands`, `decode`, `downlink`, `identity`, `membership`, `models` and `uplink` are crates of
//! their own, so that a change to ingest does not compile them again.

pub mod agents;
pub mod alerts;
pub mod app;
mod blocking;
mod command_json;
pub mod inference;
pub mod ingest;
mod sealed_file;
pub mod summaries;
pub mod upgrade;
