//! Decides when a lane needs a connection of its own.
//!
//! Lanes share a connection with each other and with the control link, because each connection costs pings. But a large
//! event, a backlog or a broker that stalls one topic would delay the alarms and pushes behind it.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Largest event on a shared connection, in bytes. It takes 4 s on the slowest supported link.
pub const SHARED_EVENT_BYTES_MAX: usize = 32 << 10;

/// Number of waiting events from which a backlog counts as bulk traffic.
pub const SHARED_BACKLOG_MAX: u64 = 1024;

/// Time for which a lane keeps its own connection. An hour of pings costs about as much as a few handshakes.
const KEEP_FOR: Duration = Duration::from_secs(3600);

/// The time at which a lane last had traffic that must not share a connection.
#[derive(Default)]
pub struct BulkTraffic(Mutex<Option<Instant>>);

impl BulkTraffic {
    pub fn record(&self, now: Instant) {
        *self.0.lock() = Some(now);
    }

    pub fn is_recent(&self, now: Instant) -> bool {
        self.0.lock().is_some_and(|at| now < at + KEEP_FOR)
    }
}
