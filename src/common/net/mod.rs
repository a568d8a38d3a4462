//! Outgoing TCP connections, and what they cost.

mod dial;
mod traffic;

pub use dial::{DialError, dial};
pub use traffic::{ByteCounter, CountingStream};
