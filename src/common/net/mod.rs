//! Outgoing TCP connections: direct or through a proxy, what they cost, and when to try again.

mod changes;
mod counter;
mod dial;
mod outage;
pub mod proxy;
mod tcp_info;
mod traffic;
mod tunnel;

pub use changes::{Changes, Path, Retry, announce_change, watch_routes};
pub use counter::{ByteCounter, DataLimit};
pub use dial::DialError;
pub use outage::{Failure, Outage, RetrySchedule};
pub use proxy::ProxyRule;
pub use traffic::CountingStream;
pub use tunnel::ProxyError;
