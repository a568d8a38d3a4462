//! The MQTT broker without its sockets: packets, the state machine of sessions and subscriptions, and its records on disk.

pub mod broker;
pub mod limits;
pub mod packet;
pub mod permissions;
pub mod record_codec;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod topic;
