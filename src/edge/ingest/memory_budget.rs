//! Limits the total memory of request bodies, so that overload rejects requests instead of getting the process killed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::gauge::Gauge;

use tidegate_common::sys::fair_share::FairShare;
use tidegate_common::sys::per_sender::PerSender;

/// Limits each sender to seven eighths of the memory that other senders are not using.
///
/// A single reservation can exceed this, so that the largest allowed body still fits.
const SHARE: FairShare = FairShare(7);

/// A byte budget shared by all request bodies and messages in memory. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    max: u64,
    used: AtomicU64,
    gauge: Gauge,
    /// Bytes currently reserved by each sender.
    senders: PerSender<AtomicU64>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Exhausted {
    /// Other reservations hold the memory, so a retry may succeed.
    Temporary,
    /// The reservation alone is larger than the whole budget.
    Permanent,
}

impl MemoryBudget {
    pub fn new(max: u64, gauge: Gauge) -> Self {
        Self(Arc::new(Inner { max, used: AtomicU64::new(0), gauge, senders: PerSender::default() }))
    }

    /// Creates an empty memory reservation to which only the global limit applies, not the per-sender limit.
    pub fn reserve(&self) -> MemoryReservation {
        MemoryReservation { budget: self.clone(), bytes: 0, sender_bytes: None }
    }

    /// Creates an empty memory reservation that counts toward both the global limit and the limit for `sender`.
    pub fn reserve_for(&self, sender: &str) -> MemoryReservation {
        MemoryReservation {
            budget: self.clone(),
            bytes: 0,
            sender_bytes: Some(self.0.senders.of(sender, AtomicU64::default)),
        }
    }

    #[cfg(test)]
    pub fn used(&self) -> u64 {
        self.0.used.load(Ordering::Relaxed)
    }
}

/// A part of the memory budget, released when dropped.
#[derive(Debug)]
pub struct MemoryReservation {
    budget: MemoryBudget,
    bytes: u64,
    /// Total bytes in all reservations of the same sender.
    sender_bytes: Option<Arc<AtomicU64>>,
}

impl MemoryReservation {
    /// Reserves `more` additional bytes. On error the reservation is unchanged.
    pub fn grow(&mut self, more: usize) -> Result<(), Exhausted> {
        let inner = &self.budget.0;
        let more = more as u64;
        let used = inner.used.fetch_add(more, Ordering::Relaxed).saturating_add(more);
        let sender_used =
            self.sender_bytes.as_ref().map_or(0, |bytes| bytes.fetch_add(more, Ordering::Relaxed).saturating_add(more));
        let has_others = sender_used > self.bytes.saturating_add(more);
        if inner.max.checked_sub(used).is_none_or(|left| has_others && !SHARE.allows(sender_used, left)) {
            self.subtract(more);
            return Err(if self.bytes.saturating_add(more) > inner.max {
                Exhausted::Permanent
            } else {
                Exhausted::Temporary
            });
        }
        self.bytes += more;
        inner.gauge.inc_by(i64::try_from(more).unwrap_or(i64::MAX));
        Ok(())
    }

    pub fn size(&self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX)
    }

    /// Grows or shrinks the reservation to `bytes`. Shrinking always succeeds.
    pub fn resize(&mut self, bytes: usize) -> Result<(), Exhausted> {
        match bytes.checked_sub(self.size()) {
            Some(more) => self.grow(more),
            None => {
                self.release(self.bytes - bytes as u64);
                Ok(())
            }
        }
    }

    fn release(&mut self, bytes: u64) {
        self.bytes -= bytes;
        self.subtract(bytes);
        self.budget.0.gauge.dec_by(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    fn subtract(&self, bytes: u64) {
        self.budget.0.used.fetch_sub(bytes, Ordering::Relaxed);
        if let Some(sender_bytes) = &self.sender_bytes {
            sender_bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_budget_enforces_limit_and_reclaims_released_bytes() {
        let shown = Gauge::default();
        let budget = MemoryBudget::new(10, shown.clone());
        let mut a = budget.reserve();
        let mut b = budget.reserve();
        assert_eq!(a.grow(6), Ok(()));
        assert_eq!(b.grow(5), Err(Exhausted::Temporary));
        assert_eq!(a.grow(5), Err(Exhausted::Permanent));
        assert_eq!(b.grow(4), Ok(()));
        assert_eq!((budget.used(), shown.get()), (10, 10));
        drop(a);
        assert_eq!(b.grow(6), Ok(()));
        assert_eq!((b.resize(11), b.resize(3), b.size()), (Err(Exhausted::Permanent), Ok(()), 3));
        assert_eq!((budget.used(), b.resize(10)), (3, Ok(())));
        drop(b);
        assert_eq!((budget.used(), shown.get()), (0, 0));
    }

    #[test]
    fn ingest_memory_budget_limits_the_total_held_by_one_sender() {
        let budget = MemoryBudget::new(800, Gauge::default());
        let mut hog: Vec<_> = (0..100).map(|_| budget.reserve_for("hog")).collect();
        assert_eq!(hog.iter_mut().filter_map(|lease| lease.grow(10).ok()).count(), 70);
        let mut other = budget.reserve_for("other");
        assert_eq!(other.grow(50), Ok(()));
        assert_eq!(budget.reserve_for("hog").grow(1), Err(Exhausted::Temporary));
        // This request would fit if there were no other client.
        assert_eq!(budget.reserve_for("other").grow(701), Err(Exhausted::Temporary));
        assert_eq!(budget.reserve_for("other").grow(801), Err(Exhausted::Permanent));
        drop(hog);
        assert_eq!((budget.used(), budget.reserve_for("hog").grow(600)), (50, Ok(())));
    }

    #[test]
    fn single_request_body_may_use_the_whole_memory_budget() {
        let budget = MemoryBudget::new(800, Gauge::default());
        let mut body = budget.reserve_for("a");
        assert_eq!((body.grow(500), body.grow(300)), (Ok(()), Ok(())));
        assert_eq!(budget.reserve_for("b").grow(1), Err(Exhausted::Temporary));
    }
}
