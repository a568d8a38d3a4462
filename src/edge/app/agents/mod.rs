//! The two background tasks that change a running gateway at the cloud's request.
//!
//! [`config`] applies pushed configuration, and commits or reverts it after a trial. [`models`] fetches and activates
//! assigned models. [`startup`] chooses the first configuration and starts both.
//!
//! Architecture invariant: the agents do not know how the gateway is put together. They change it only through
//! [`config::gateway::Reconfigurable`], so tests can run them against a simulated gateway.

pub mod config;
pub mod models;
pub mod startup;
