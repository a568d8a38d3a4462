//! The cloud side of Tidegate. Stores the events of all gateways, audits their completeness, streams them live, and
//! manages the fleet.
//!
//! ```text
//! run                                  starts and stops the process
//! api                                  all HTTP handlers
//! history  stream  replay  migrate     recent values, live events, replays, the move to another cluster
//! fleet                                registry, reports, rollouts, documents, models
//! store                                consumes, checks and writes events; the sinks
//! audit                                which sequence numbers have arrived
//! topics                               Pulsar readers and writers
//! ```
//! A module imports only modules in the rows below it, or to its left. `tests/architecture.rs` checks
//! this.

pub mod api;
pub mod audit;
pub mod fleet;
mod history;
pub mod migrate;
mod replay;
pub mod run;
pub mod store;
mod stream;
pub mod topics;
