//! Pulsar support shared by edge and cloud: names of topics, producers and properties, credentials, the admin API, and
//! the binary protocol.

pub mod admin;
pub mod admin_error;
pub mod credentials;
pub mod locked;
pub mod murmur;
pub mod names;
pub mod shard;
pub mod token;
pub mod wire;
