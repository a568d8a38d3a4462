//! Makes sled's `flush` durable by turning its `sync_file_range` calls into `fdatasync`.
//!
//! sled 0.34.7 ends every write with `sync_file_range`, which writes dirty pages but flushes neither the file's
//! metadata nor the drive's cache. Flushed data can therefore be lost in a power cut. sled calls the function as a C
//! symbol, so this binary defines that symbol (see `native`). Nothing else in the process calls it.
//! `outbox::segment::prove_barrier` verifies at run time that the override works: [`Counts::calls`] must grow during a
//! sled flush.
//!
//! The sync mode is process-wide, because the symbol receives only a file descriptor. The barrier syncs unless all of
//! its users have opted out.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use super::native;

static CALLS: AtomicU64 = AtomicU64::new(0);
static FAILURES: AtomicU64 = AtomicU64::new(0);
static NANOS: AtomicU64 = AtomicU64::new(0);
static STRICT: AtomicUsize = AtomicUsize::new(0);
static LAX: AtomicUsize = AtomicUsize::new(0);

/// Handles sled's `sync_file_range` calls by running `fdatasync`, unless syncing is turned off for the whole process.
/// Returns 0, or -1 with `errno` set.
pub(super) fn sync(fd: libc::c_int) -> libc::c_int {
    CALLS.fetch_add(1, Ordering::Relaxed);
    if STRICT.load(Ordering::Acquire) == 0 && LAX.load(Ordering::Acquire) > 0 {
        return 0;
    }
    let start = Instant::now();
    #[cfg(test)]
    if native::faults::is_refused(fd) {
        FAILURES.fetch_add(1, Ordering::Relaxed);
        return -1;
    }
    let answer = native::sync(fd);
    NANOS.fetch_add(u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    if answer != 0 {
        FAILURES.fetch_add(1, Ordering::Relaxed);
    }
    answer
}

/// Statistics of sled's syncs since the process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Number of syncs that sled requested, including skipped ones.
    pub calls: u64,
    pub failures: u64,
    /// Time spent in `fdatasync`, in nanoseconds.
    pub nanos: u64,
}

pub fn counts() -> Counts {
    Counts {
        calls: CALLS.load(Ordering::Relaxed),
        failures: FAILURES.load(Ordering::Relaxed),
        nanos: NANOS.load(Ordering::Relaxed),
    }
}

/// A guard that controls whether sled's flushes call `fdatasync`, for the whole process.
///
/// A strict guard turns syncing on, and a lax guard turns it off. Strict guards take precedence.
#[derive(Debug)]
pub struct SyncModeGuard(&'static AtomicUsize);

impl SyncModeGuard {
    /// Requires durable flushes. While any strict guard exists, every flush in the process syncs.
    pub fn strict() -> Self {
        Self::new(&STRICT)
    }

    /// Allows flushes to skip the sync, but only while no strict guard exists.
    pub fn lax() -> Self {
        Self::new(&LAX)
    }

    fn new(counter: &'static AtomicUsize) -> Self {
        counter.fetch_add(1, Ordering::AcqRel);
        Self(counter)
    }
}

impl Drop for SyncModeGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd as _;

    #[test]
    fn a_refused_sync_is_an_error_with_its_errno() {
        let _strict = SyncModeGuard::strict();
        // A pipe cannot be synced (fdatasync(2): EINVAL).
        let (reader, _writer) = std::io::pipe().unwrap();
        let before = counts();
        assert_eq!(sync(reader.as_raw_fd()), -1);
        assert_eq!(std::io::Error::last_os_error().raw_os_error(), Some(libc::EINVAL));
        assert!(counts().failures > before.failures);
    }

    #[test]
    fn one_strict_user_makes_the_barrier_strict_for_all() {
        let _lax = SyncModeGuard::lax();
        let strict = SyncModeGuard::strict();
        let (reader, _writer) = std::io::pipe().unwrap();
        assert_eq!(sync(reader.as_raw_fd()), -1);
        drop(strict);
    }
}
