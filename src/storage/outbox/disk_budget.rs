//! Limits the disk space of all lanes together. Space is reserved before it is used, so the limit is never exceeded.

use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use super::free_space::FreeSpaceCache;
use crate::disk_space::{DiskSpace, FREE_BYTES_MIN, Inodes};
pub use crate::preallocation::PAGE_BYTES;
use parking_lot::{Mutex, MutexGuard};
use tidegate_common::sys::files;

/// Delivered events are deleted early once disk usage exceeds the budget divided by this value.
///
/// Below that threshold, they are kept.
const RETENTION_DIVISOR: u64 = 2;

/// Delivered events yield this many bytes before a file system is nearly full, so that they cause no warning.
const WARNING_MARGIN_BYTES: u64 = 16 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutOfSpace {
    /// A message that names the exhausted limit and the remedy.
    pub reason: String,
    /// Additional bytes needed for the reservation to succeed.
    pub missing: u64,
    /// Whether the lane's own limit was reached.
    pub lane_limit: bool,
    /// Whether the file system is out of space.
    pub file_system: bool,
    /// Whether only this sender's disk quota is exhausted, so that other senders can still append.
    pub share: bool,
}

/// The disk space budget that all lanes of an outbox share.
#[derive(Debug)]
pub struct DiskBudget {
    dir: PathBuf,
    max: AtomicU64,
    /// Bytes that stay free on the file system: [`FREE_BYTES_MIN`], or a sixteenth of a small budget.
    free_min: AtomicU64,
    used: AtomicU64,
    /// Bytes of the budget set aside for eviction, which writes a reduced copy of a segment before deleting the
    /// original.
    headroom: AtomicU64,
    free_space: Mutex<FreeSpaceCache>,
}

impl DiskBudget {
    pub fn new(dir: PathBuf, max: u64) -> Self {
        Self {
            dir,
            max: AtomicU64::new(max),
            free_min: AtomicU64::new(FREE_BYTES_MIN.min(max / 16)),
            used: AtomicU64::new(0),
            headroom: AtomicU64::new(0),
            free_space: Mutex::default(),
        }
    }

    /// Changes the limit to `max` bytes. Existing data stays, even if it exceeds the new limit.
    pub fn set(&self, max: u64) {
        self.max.store(max, Ordering::Relaxed);
        self.free_min.store(FREE_BYTES_MIN.min(max / 16), Ordering::Relaxed);
    }

    /// Sets the headroom: the bytes of the budget that commits may not use.
    pub fn set_headroom(&self, bytes: u64) {
        self.headroom.store(bytes, Ordering::Relaxed);
    }

    pub fn max(&self) -> u64 {
        self.max.load(Ordering::Relaxed)
    }

    /// Counts existing data as used, even if it exceeds the limit.
    pub fn add(&self, bytes: u64) {
        self.free_space().spend(bytes);
        self.used.fetch_add(bytes, Ordering::AcqRel);
    }

    pub fn release(&self, bytes: u64) {
        self.used.fetch_sub(bytes.min(self.used()), Ordering::AcqRel);
    }

    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Acquire)
    }

    /// Returns the fraction of the outbox's capacity that commits can still use, if `deletable` bytes are deleted.
    ///
    /// The capacity is the budget, or what the file system allows if that is less.
    pub fn free_ratio(&self, deletable: u64) -> f64 {
        let kept = self.used().saturating_sub(deletable);
        let left = self.left_without(deletable);
        left as f64 / left.saturating_add(kept).max(1) as f64
    }

    /// Returns the bytes that commits can still use, if `deletable` bytes are deleted.
    pub fn left_without(&self, deletable: u64) -> u64 {
        self.left(self.used().saturating_sub(deletable), self.free().map(|free| free.saturating_add(deletable)))
    }

    pub fn inodes(&self) -> Option<Inodes> {
        Inodes::of(&self.dir)
    }

    /// Returns whether the file system is nearly full, even if `deletable` bytes are deleted.
    pub fn is_disk_nearly_full(&self, deletable: u64) -> bool {
        let needed = self.max().saturating_sub(self.used().saturating_sub(deletable));
        let after_deleting = |space: DiskSpace| DiskSpace { free: space.free.saturating_add(deletable), ..space };
        DiskSpace::of(&self.dir).is_ok_and(|space| after_deleting(space).is_nearly_full(needed))
    }

    /// Returns whether the file system is about to be nearly full. Until then, it has room for an upgrade.
    pub fn is_disk_short(&self) -> bool {
        let with_margin =
            |space: DiskSpace| DiskSpace { free: space.free.saturating_sub(WARNING_MARGIN_BYTES), ..space };
        DiskSpace::of(&self.dir).is_ok_and(|space| with_margin(space).is_nearly_full(self.max()))
            || self.inodes().is_some_and(Inodes::are_short)
    }

    /// Returns the bytes that commits can still use, based on the cached free space of the file system.
    pub fn available(&self) -> u64 {
        let free = self.free_space().left();
        self.left(self.used(), free)
    }

    /// Returns the bytes that commits can still use with `used` bytes in the outbox and `free` bytes on the disk.
    /// Excludes the headroom.
    fn left(&self, used: u64, free: Option<u64>) -> u64 {
        let rest = self.headroom.load(Ordering::Relaxed);
        let left = self.max().saturating_sub(rest).saturating_sub(used);
        let keep = self.free_min().saturating_add(rest);
        free.map_or(left, |free| left.min(free.saturating_sub(keep)))
    }

    /// Returns whether space is so low that fully delivered segments should be deleted, even if deduplication could
    /// still use them.
    pub fn is_under_pressure(&self) -> bool {
        self.used() > self.max() / RETENTION_DIVISOR || self.free().is_some_and(|free| free < 2 * self.free_min())
    }

    /// Returns whether other files have filled the file system so far that even an empty outbox could take no event.
    pub fn is_crowded_out(&self) -> bool {
        self.free().is_some_and(|free| free.saturating_add(self.used()) < self.free_min())
    }

    /// Reserves `bytes` for a commit. The error names the limit that was reached.
    pub fn reserve(&self, bytes: u64) -> Result<(), OutOfSpace> {
        self.try_reserve(bytes, self.headroom.load(Ordering::Relaxed))
    }

    /// Reserves `bytes` of disk space, and may also use the part of the budget that is set aside for eviction.
    pub fn reserve_from_headroom(&self, bytes: u64) -> Result<(), OutOfSpace> {
        self.try_reserve(bytes, 0)
    }

    /// Reserves `bytes` of disk space if at least `rest` bytes remain available afterward.
    ///
    /// Both the budget and the file system's minimum free space are checked.
    fn try_reserve(&self, bytes: u64, rest: u64) -> Result<(), OutOfSpace> {
        let max = self.max().saturating_sub(rest);
        let keep = self.free_min().saturating_add(rest);
        let taken = self.free_space().reserve(bytes, keep, Instant::now(), || self.free());
        if let Err(free) = taken {
            // Devices get this text, so it names the key instead of the path.
            let reason = format!(
                "the file system of gateway.data_dir has {free} bytes left, and {keep} must stay free; free up disk \
                 space, or wait until the uplink has delivered more events"
            );
            return Err(OutOfSpace {
                reason,
                missing: (keep + bytes).saturating_sub(free),
                file_system: true,
                ..OutOfSpace::default()
            });
        }
        let fits = |used: u64| used.checked_add(bytes).filter(|sum| *sum <= max);
        let Err(used) = self.used.try_update(Ordering::AcqRel, Ordering::Acquire, fits) else { return Ok(()) };
        let reason = format!(
            "{used} of outbox.max_bytes = {} bytes are used; raise it, or wait until the uplink has delivered more \
             events",
            self.max()
        );
        Err(OutOfSpace { reason, missing: used.saturating_add(bytes).saturating_sub(max), ..OutOfSpace::default() })
    }

    fn free_space(&self) -> MutexGuard<'_, FreeSpaceCache> {
        self.free_space.lock()
    }

    fn free_min(&self) -> u64 {
        self.free_min.load(Ordering::Relaxed)
    }

    /// Disables the minimum free space check, so that a test can fill the disk completely.
    #[cfg(test)]
    pub fn clear_watermark(&self) {
        self.free_min.store(0, Ordering::Relaxed);
    }

    /// Returns the file system's free bytes, or `None` if the query fails. A full disk then shows up as a write error.
    fn free(&self) -> Option<u64> {
        files::free_bytes(&self.dir).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_budget_is_never_exceeded() {
        let budget = DiskBudget::new(std::env::temp_dir(), 100);
        assert!(budget.reserve(60).is_ok());
        assert!(budget.is_under_pressure());
        let short = budget.reserve(41).unwrap_err();
        assert!(short.reason.contains("60 of outbox.max_bytes = 100") && short.missing == 1, "{short:?}");
        budget.set_headroom(30);
        assert_eq!(budget.reserve(11).unwrap_err().missing, 1);
        assert!(
            budget.reserve(10).is_ok()
                && budget.reserve_from_headroom(30).is_ok()
                && budget.reserve_from_headroom(1).is_err()
        );
        budget.release(1000);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn outbox_free_ratio_is_a_share_of_what_budget_and_file_system_allow() {
        let budget = DiskBudget::new(std::env::temp_dir(), 100);
        budget.add(25);
        assert_eq!(budget.free_ratio(0), 0.75);
        budget.set_headroom(50);
        assert_eq!(budget.free_ratio(0), 0.5);
        budget.add(1000);
        assert_eq!(budget.free_ratio(0), 0.0);
        assert_eq!(budget.free_ratio(1015), 0.8);
        let larger_than_any_disk = DiskBudget::new(std::env::temp_dir(), u64::MAX);
        assert_eq!(larger_than_any_disk.free_ratio(0), 1.0);
        larger_than_any_disk.add(1 << 60);
        assert!(larger_than_any_disk.free_ratio(0) < 0.01);
    }
}
