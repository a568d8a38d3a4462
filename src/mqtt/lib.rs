//! The I/O-free core of the MQTT broker: packet codec, session and subscription state machine, and journal record
//! format.

pub mod broker;
pub mod limits;
pub mod packet;
pub mod permissions;
pub mod record_codec;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod topic;
