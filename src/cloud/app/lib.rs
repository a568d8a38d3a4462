//! The cloud process. Connects the other crates in `src/cloud`, and serves them over HTTP.
//!
//! ```text
//! run                                  starts and stops the process
//! api                                  all HTTP handlers
//! stream  export  replay  migrate      live events, exports, replays, the move to another cluster
//! record                               spreadsheets, also for `tidegate export`
//! monitoring  scrub  problems          runs history and alerts, heals damage, lists all that is wrong
//! ```
//! A module imports only modules in the rows below it, or to its left. `tests/architecture.rs` checks
//! this.

pub mod api;
mod export;
pub mod migrate;
mod monitoring;
pub mod problems;
pub mod record;
mod replay;
pub mod run;
pub mod scrub;
mod stream;
