//! Joins a gateway to a fleet, and keeps its credentials and its trust bundle current.
//!
//! ```text
//! task (in the gateway) ─┐              ┌─► exchange ─► cloud
//! join (the command) ────┴─► contact ───┤
//!                             state     └─► store ─► data directory ─► tidegate_config::joined
//! ```
//! `dialog` decides whom to ask, `state` what a reply means, and `schedule` when to ask again. Nothing here changes the
//! running gateway: the config agent applies what the store has written.
//!
//! Each contact also brings the server's time. `server_time` asks only for that, when `time_schedule` says so.
//!
//! Architecture invariants:
//! - A key is on disk before a request names it, and a repeated request changes nothing. No crash registers twice.
//! - Nothing secret is sent before a root key has vouched for the server's CA, or for a loopback address without one.
//! - The command and the task hold the store's lock from loading the state until they have saved it.
//! - A gateway without a token and without a membership file writes nothing and never wakes up.

mod contact;
pub mod dialog;
mod exchange;
mod hardware;
mod join;
pub mod schedule;
mod server_time;
pub mod state;
mod store;
mod task;
mod time_schedule;

#[cfg(test)]
mod tests;

pub use exchange::{ContactError, InProcessCloud};
pub use join::{JoinError, JoinOptions, JoinResult, join, store_token};
pub use store::StoreError;
pub use task::{Membership, MembershipContext, prepare, status};
