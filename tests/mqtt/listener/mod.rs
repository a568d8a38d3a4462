//! Tests the MQTT server over real sockets: acknowledgments, delivery and durability.

mod acknowledgments;
mod connections;
mod deferred;
mod disconnects;
pub mod harness;
mod journal;
mod kill;
mod sessions;
mod transports;
