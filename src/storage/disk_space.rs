//! Decides when a file system is nearly full. The gateway's health and `tidegate doctor` use the same rule.

use std::io;
use std::path::Path;

/// Bytes that the outbox leaves free on a file system, for other programs and its own metadata.
pub const FREE_BYTES_MIN: u64 = 16 << 20;

/// A file system is nearly full only when less than its size divided by this value is left.
const NEARLY_FULL_DIVISOR: u64 = 10;

/// Bytes that logs, journals and upgrades need, even if the caller needs less.
const NEEDED_BYTES_MIN: u64 = 100 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that an unprivileged process can still use.
    pub free: u64,
    pub total: u64,
}

impl DiskSpace {
    pub fn of(path: &Path) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(Self {
            free: stat.f_bavail.saturating_mul(stat.f_frsize),
            total: stat.f_blocks.saturating_mul(stat.f_frsize),
        })
    }

    /// Returns whether the usable space is less than a tenth of the file system, and less than `needed` bytes.
    ///
    /// Without the first condition a small disk would always be nearly full. Without the second, a huge one would be
    /// with terabytes to spare.
    pub fn is_nearly_full(&self, needed: u64) -> bool {
        self.free < FREE_BYTES_MIN + (self.total / NEARLY_FULL_DIVISOR).min(needed.max(NEEDED_BYTES_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nearly_full_fits_small_and_huge_disks() {
        // Size, bytes needed, and the least free space without a warning, all in MiB.
        let cases = [(60, 2048, 22), (400, 2048, 56), (8000, 2048, 816), (8000, 0, 116), (16 << 20, 2048, 2064)];
        for (total, needed, enough) in cases {
            let is_nearly_full = |free: u64| DiskSpace { free, total: total << 20 }.is_nearly_full(needed << 20);
            assert!(!is_nearly_full(enough << 20) && is_nearly_full((enough << 20) - 1), "{total} MiB");
        }
    }
}
