//! Outgoing TCP connections, direct or through a proxy, and what they cost.

mod counter;
mod dial;
pub mod proxy;
mod tcp_info;
mod traffic;
mod tunnel;

pub use counter::{ByteCounter, DataLimit};
pub use dial::DialError;
pub use proxy::ProxyRule;
pub use traffic::CountingStream;
pub use tunnel::ProxyError;
