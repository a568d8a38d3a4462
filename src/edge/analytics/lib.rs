//! Derives new events from those in a gateway's outbox, also while the gateway is offline.
//!
//! [`alerts`] applies rules to the readings. [`summaries`] keeps chosen events on the gateway, and delivers their sums.
//! [`inference`] scores events with a model.

pub mod alerts;
pub mod inference;
mod sealed_file;
pub mod summaries;
