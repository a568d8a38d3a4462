//! Outgoing TCP connections: direct or through a proxy, what they cost, how long to wait for them, and when to try
//! again.

mod changes;
mod counter;
mod dial;
mod grace;
mod last_addresses;
mod outage;
mod progress;
pub mod proxy;
mod tcp_info;
mod traffic;
mod tunnel;

pub use changes::{Changes, Path, Retry, announce_change, watch_routes};
pub use counter::{ByteCounter, DataLimit};
pub use dial::DialError;
pub use grace::Grace;
pub use last_addresses::{DialedAddress, keep_last_addresses, read_last_addresses};
pub use outage::{Failure, Outage, RetrySchedule};
pub use progress::{Progress, TimeoutError, client_slack};
pub use proxy::ProxyRule;
pub use traffic::CountingStream;
pub(crate) use traffic::limit_segments;
pub use tunnel::ProxyError;
