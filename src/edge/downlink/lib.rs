//! Handles messages from the cloud: device commands, which are stored until the device responds, and signed
//! configuration for the gateway, which must pass a trial before it is committed.

pub mod agent;
pub mod commands;
pub mod link;
pub mod trial;
