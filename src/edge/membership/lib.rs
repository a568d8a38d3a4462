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
pub mod state;
mod store;
mod task;

#[cfg(test)]
mod tests;

pub use exchange::{ContactError, InProcessCloud};
pub use join::{JoinError, JoinOptions, JoinResult, join, store_token};
pub use store::StoreError;
pub use task::{Membership, prepare, status};
