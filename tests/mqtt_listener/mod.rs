//! Tests the MQTT server over real sockets: acknowledgments, delivery and durability.

mod acknowledgements;
mod connections;
pub mod harness;
mod journal;
mod kill;
mod last_words;
mod sessions;
mod transports;
