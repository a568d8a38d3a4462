//! Extends a log file with zeros, so that the sync of a small append writes one page and nothing else.
//!
//! If an append grows its file, the sync must also commit the file system's journal, which is three more pages on ext4.
//! `fallocate` is not enough, because the first write to each allocated page changes metadata too. Zeros also work on
//! every file system. They double the bytes that the appends themselves take, so only small appends get them.

use std::fs::File;
use std::os::unix::fs::FileExt;

/// Size in bytes of a file system page, the smallest unit that is read or written.
pub const PAGE_BYTES: u64 = 4096;

/// Size of a sync's appends from which zeros would cost about as much as they save.
const APPEND_BYTES_MAX: u64 = 2 * PAGE_BYTES;

/// Maximum bytes of zeros ahead of the data. They delay one sync by about 25 ms on a card that writes 10 MB/s.
const AHEAD_BYTES_MAX: u64 = 256 << 10;

/// Maximum bytes of zeros per byte of data, so that a file that gets few appends stays small.
const AHEAD_FACTOR: u64 = 8;

/// Returns how many zeros should follow the data of a file that has just grown to `len` bytes. `appended` bytes await
/// their sync, and at most `remaining` more will follow. The zeros end at a page boundary.
pub fn bytes_ahead(len: u64, appended: u64, remaining: u64) -> u64 {
    if appended >= APPEND_BYTES_MAX {
        return 0;
    }
    let end = len + remaining.min(AHEAD_BYTES_MAX).min(len * AHEAD_FACTOR);
    (end - end % PAGE_BYTES).saturating_sub(len)
}

/// Appends `bytes` zeros to `file`, whose length is `len`, and returns the new length.
///
/// Stops at the first error, such as a full disk. No data depends on the zeros, and the sync reports a failing disk.
pub fn extend(file: &File, mut len: u64, bytes: u64) -> u64 {
    let end = len + bytes;
    while len < end {
        // Linux caches a larger write as one unit, and then counts all of it as written whenever a part changes.
        let page = &[0; PAGE_BYTES as usize][..(PAGE_BYTES - len % PAGE_BYTES).min(end - len) as usize];
        match file.write_at(page, len) {
            Ok(written @ 1..) => len += written as u64,
            _ => break,
        }
    }
    len
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preallocation_is_limited_by_append_size_file_size_and_remaining_space() {
        assert_eq!(bytes_ahead(1 << 20, 300, u64::MAX), AHEAD_BYTES_MAX);
        assert_eq!(bytes_ahead(1 << 20, APPEND_BYTES_MAX, u64::MAX), 0);
        assert_eq!(bytes_ahead(1000, 300, u64::MAX), 2 * PAGE_BYTES - 1000);
        assert_eq!([100, 5000].map(|remaining| bytes_ahead(5000, 300, remaining)), [0, 2 * PAGE_BYTES - 5000]);
    }
}
