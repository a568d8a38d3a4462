//! Handles messages from the cloud: device commands, which it verifies and passes to `tidegate_commands`, and signed
//! configuration for the gateway, which must pass a trial before it is committed.

pub mod agent;
pub mod link;
pub mod trial;
