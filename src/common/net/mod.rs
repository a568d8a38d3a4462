//! Outgoing TCP connections, direct or through a proxy, and what they cost.

mod dial;
pub mod proxy;
mod traffic;
mod tunnel;

pub use dial::DialError;
pub use proxy::ProxyRule;
pub use traffic::{ByteCounter, CountingStream};
pub use tunnel::ProxyError;
