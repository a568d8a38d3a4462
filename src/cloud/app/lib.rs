//! The cloud side of Tidegate. Stores the events of all gateways, audits their completeness, streams them live, and
//! manages the fleet.
//!
//! ```text
//! run                                  starts and stops the process
//! api                                  all HTTP handlers
//! stream  export  replay  migrate      live events, exports, replays, the move to another cluster
//! history  alerts  keeper              series and alerts, and the one process that runs them
//! clusters                             keeps a standby cluster ready, and moves there
//! fleet                                registry, reports, rollouts, documents, models
//! backup                               copies the server, and restores it
//! store                                consumes, checks and writes events; the sinks
//! audit                                which sequence numbers have arrived
//! topics                               Pulsar readers and writers
//! ```
//! A module imports only modules in the rows below it, or to its left. `tests/architecture.rs` checks
//! this.

mod alerts;
pub mod api;
pub mod audit;
pub mod backup;
pub mod clusters;
mod export;
pub mod fleet;
mod history;
mod keeper;
pub mod migrate;
mod replay;
pub mod run;
pub mod store;
mod stream;
pub mod topics;
