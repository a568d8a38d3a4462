//! Injects disk failures and tracks how much of each file was synced.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use parking_lot::Mutex;

/// A disk operation of the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOperation {
    Write,
    Sync,
}

#[derive(Default)]
struct Disk {
    /// Per directory, the number of calls that still succeed and the number that then fail.
    refuse: HashMap<PathBuf, (u32, u32)>,
    synced: HashMap<PathBuf, u32>,
}

static DISK: LazyLock<Mutex<Disk>> = LazyLock::new(Mutex::default);

/// Makes `bad` calls in `dir` fail after `good` more successful ones.
pub fn refuse(dir: &Path, good: u32, bad: u32) {
    DISK.lock().refuse.insert(dir.to_owned(), (good, bad));
}

/// Returns the number of injected failures that are still pending.
pub fn refusals_left(dir: &Path) -> u32 {
    DISK.lock().refuse.get(dir).map_or(0, |r| r.1)
}

/// Returns how many bytes of a segment have been synced.
pub fn synced_len(path: &Path) -> u32 {
    DISK.lock().synced.get(path).copied().unwrap_or(0)
}

pub fn check(path: &Path, call: FileOperation) -> io::Result<()> {
    let mut disk = DISK.lock();
    let Some((good, bad)) = disk.refuse.get_mut(path.parent().unwrap()) else { return Ok(()) };
    if *good > 0 {
        *good -= 1;
    } else if *bad > 0 {
        *bad -= 1;
        return Err(io::Error::other(format!("the test refuses this {call:?}")));
    }
    Ok(())
}

pub fn synced(path: &Path, len: u32) {
    DISK.lock().synced.insert(path.to_owned(), len);
}
