//! Handles messages from the cloud: device commands, which are stored until the device responds, and signed
//! configuration for the gateway, which must pass a trial before it is committed.

pub mod commands;
pub mod keeper;
pub mod link;
pub mod trial;
