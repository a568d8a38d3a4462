//! The count of what one user of the link has cost, and the data limit that applies to that user.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

use crate::sys::BoxError;

/// Counts IP bytes in both directions. Clones share the count.
///
/// A counter does not enforce its limit. Call [`ByteCounter::available`] before causing traffic.
#[derive(Clone, Default)]
pub struct ByteCounter {
    bytes: Arc<AtomicU64>,
    limit: Option<Arc<dyn DataLimit>>,
}

/// Decides how many more bytes a user of the link may cause.
pub trait DataLimit: Send + Sync {
    /// Returns the bytes that are available now, or the reason why they are fewer than `needed`.
    fn available(&self, needed: u64) -> Result<u64, BoxError>;

    /// Returns a receiver that changes when time or a new configuration may have changed the answer.
    fn changes(&self) -> watch::Receiver<()>;
}

impl ByteCounter {
    /// Returns a clone to which `limit` applies.
    pub fn limited_by(&self, limit: impl DataLimit + 'static) -> Self {
        Self { bytes: self.bytes.clone(), limit: Some(Arc::new(limit)) }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// See [`DataLimit::available`]. Returns `u64::MAX` without a limit.
    pub fn available(&self, needed: u64) -> Result<u64, BoxError> {
        self.limit.as_ref().map_or(Ok(u64::MAX), |limit| limit.available(needed))
    }

    /// See [`DataLimit::changes`]. The channel is closed if there is no limit.
    pub fn limit_changes(&self) -> watch::Receiver<()> {
        self.limit.as_ref().map_or_else(|| watch::channel(()).1, |limit| limit.changes())
    }
}

/// Treats all counters as equal, so that byte counts are ignored when connection settings are compared.
impl PartialEq for ByteCounter {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ByteCounter {}

impl fmt::Debug for ByteCounter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ByteCounter").field(&self.bytes()).finish()
    }
}
