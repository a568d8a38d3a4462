//! The edge gateway: accepts events over HTTP and MQTT, stores them on disk, and delivers each one to Pulsar once and
//! in order.
//!
//! ```text
//! device ──HTTP, MQTT──► ingest ─► outbox ─► uplink ─► Pulsar
//!                          ▲         │ on disk
//!                          └── 202 ◄─┘
//! ```
//!
//! Configuration, commands and models travel in the opposite direction. The [`agents`] apply configuration and models,
//! [`upgrade`] replaces the program, and [`run`] connects the other crates in `src/edge`, and starts and stops them.

pub mod agents;
pub mod run;
pub mod upgrade;
