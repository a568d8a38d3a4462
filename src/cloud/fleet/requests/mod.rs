//! Sends commands, requests, device lists and trust bundles to single gateways.

pub(super) mod bundles;
pub(crate) mod commands;
pub(super) mod device_lists;
