//! Decides when a file system is nearly full. The gateway's health and `tidegate doctor` use the same rule.

use std::io;
use std::path::Path;

/// Bytes that the outbox leaves free on a file system, for other programs and its own metadata.
pub const FREE_BYTES_MIN: u64 = 16 << 20;

/// A file system is nearly full only when less than its size divided by this value is left.
const NEARLY_FULL_DIVISOR: u64 = 10;

/// Bytes that logs, journals and upgrades need, even if the caller needs less.
const NEEDED_BYTES_MIN: u64 = 100 << 20;

/// Inodes that opening a segment may take, with the temporary files of sled and of the lane.
const SEGMENT_INODES_MAX: u64 = 8;

/// With this many free inodes, no file system has too few. They hold about 100 MB of packed readings.
const SPARE_INODES_MAX: u64 = 2000;

pub const INODES_REMEDY: &str =
    "delete unneeded files, however small they are; find them with: du --inodes -x / | sort -n | tail";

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

/// The inodes of a file system. Each file and directory needs one, however small it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inodes {
    pub free: u64,
    pub total: u64,
}

impl Inodes {
    /// Returns `None` if the query fails, or if the file system has no such limit, as Btrfs has none.
    pub fn of(path: &Path) -> Option<Self> {
        let stat = rustix::fs::statvfs(path).ok()?;
        (stat.f_files > 0).then_some(Self { free: stat.f_favail, total: stat.f_files })
    }

    /// Returns whether a new segment of the outbox may not fit.
    pub fn are_exhausted(self) -> bool {
        self.free < SEGMENT_INODES_MAX
    }

    pub fn are_nearly_exhausted(self) -> bool {
        self.free < self.spare()
    }

    /// Returns whether they are about to be nearly exhausted. Delivered events then yield, so they cause no warning.
    pub fn are_short(self) -> bool {
        self.free < 2 * self.spare()
    }

    fn spare(self) -> u64 {
        (self.total / NEARLY_FULL_DIVISOR).clamp(SEGMENT_INODES_MAX, SPARE_INODES_MAX)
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
