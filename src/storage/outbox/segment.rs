//! Creates, writes and removes outbox segments. Each is a small sled database that is filled once and deleted as a
//! whole.
//!
//! We use many small databases because sled never releases disk space. Within a database, every nine values get their
//! own tree, because sled appends to a page up to ten times and then rewrites it. Nine values of 14 KB also stay below
//! 128 KB, where sled would move the page to a blob file that it never syncs.
//!
//! Only the process that created a segment writes to it, and sled never opens it again (see [`super::block_index`]).

use std::fs::{self, File};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::Seq;
use super::block::EncodedBlock;
use super::block_index;
use super::disk_budget::PAGE_BYTES;
use crate::preallocation;
use tidegate_common::sys::files;
use tidegate_common::sys::tasks::panic_message;

/// Directory name of the segment that is prepared to become the next active one.
pub const SPARE: &str = "next";

/// Maximum number of values per sled tree. With at most nine, sled neither rewrites pages nor creates blob files, which
/// it does not sync (see the module documentation).
const TREE_VALUES_MAX: usize = 9;

/// Maximum trees per segment, because sled rewrites the list of all trees for each new one.
const TREES_MAX: usize = 128;

/// Maximum number of events per segment. It limits the range reported as lost if a segment is unreadable.
///
/// The range starts at the number in the directory name. The limit rarely applies: 65,536 events of 128 bytes already
/// fill a segment by size.
pub const EVENTS_MAX: u64 = 65_536;

/// Size at which a segment is full once it has been active for [`SMALL_AFTER`].
///
/// sled 0.34.7 keeps every value of an open segment in memory, whatever the size of its cache. So only a lane under
/// load, which would create segments all the time, gets large ones.
const SMALL_BYTES: u64 = 1 << 20;
const SMALL_AFTER: Duration = Duration::from_secs(30);

/// Size of sled's page cache per database, in bytes. Small, because we never read through sled.
const CACHE_BYTES: u64 = 1 << 20;

/// Fixed disk overhead of a segment, in addition to its events.
///
/// It covers the segment's directory, sled's `blobs` directory, the files `conf` and `seal`, and the rest of the last
/// page. A downsampled segment has a second `seal` instead of `blobs` and `conf`. A packed one has neither.
pub const OVERHEAD_BYTES: u64 = 5 * PAGE_BYTES;

/// A wrapper around a sled database that does not panic when dropped.
///
/// sled writes once more on drop and panics if that fails. That write contains none of our data.
#[derive(Debug)]
struct Db(Option<sled::Db>);

impl Db {
    fn make(config: &sled::Config) -> io::Result<Self> {
        catch_panic(|| {
            let db = Self(Some(config.open().map_err(io_error)?));
            db.flush()?;
            // The flush leaves a reference to the write buffer in this thread's garbage, which sled 0.34.7 collects only
            // after about ten more databases. Each closed segment would keep 512 KiB until then.
            sled::pin().flush();
            Ok(db)
        })
    }

    fn get(&self) -> io::Result<&sled::Db> {
        self.0.as_ref().ok_or_else(|| io::Error::other("the segment's database is closed"))
    }

    fn flush(&self) -> io::Result<()> {
        self.get()?.flush().map(drop).map_err(io_error)
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        let db = self.0.take();
        let closed = catch_panic(|| {
            drop(db);
            Ok(())
        });
        if let Err(error) = closed {
            tracing::debug!(%error, "error while closing a segment's database");
        }
    }
}

/// An empty, open segment that was created in advance under a temporary name.
#[derive(Debug)]
pub struct PreparedSegment {
    db: Db,
    dir: PathBuf,
}

/// The segment that currently receives a lane's commits.
#[derive(Debug)]
pub struct ActiveSegment {
    // Declared before `db`, so that it is dropped first. The last handle to be dropped may panic.
    tree: Option<sled::Tree>,
    db: Db,
    in_tree: usize,
    trees: usize,
    bytes: u64,
    first: Seq,
    activated: Instant,
    file: File,
    /// Length of `file` after the last flush.
    file_bytes: u64,
    /// Value of `bytes` at the last flush.
    flushed_bytes: u64,
}

/// Returns the directory name of the segment whose first sequence number is `first`.
pub fn dir_name(first: Seq) -> String {
    format!("{first:020}")
}

/// Parses a name produced by [`dir_name`] into the segment's first sequence number.
pub fn parse_dir_name(name: &str) -> Option<Seq> {
    (name.len() == 20 && name.bytes().all(|b| b.is_ascii_digit())).then(|| name.parse().ok()).flatten()
}

impl PreparedSegment {
    /// Creates an empty segment at `dir`. If `durable`, also syncs its files and directory.
    pub fn create(dir: &Path, durable: bool) -> io::Result<Self> {
        if dir.exists() {
            fs::remove_dir_all(dir)?;
        }
        let config = sled::Config::new().path(dir).cache_capacity(CACHE_BYTES).flush_every_ms(None).create_new(true);
        let db = Db::make(&config)?;
        if durable {
            // sled does not sync these files or their directory.
            for file in ["conf", block_index::FILE] {
                File::open(dir.join(file))?.sync_all()?;
            }
            files::sync_dir(dir)?;
        }
        Ok(Self { db, dir: dir.to_owned() })
    }

    /// Renames the segment after its `first` sequence number and makes it active. This is safe while sled has it open:
    /// sled uses the path only when opening and for blob files, which we never create.
    pub fn activate(self, lane_dir: &Path, first: Seq, durable: bool) -> io::Result<ActiveSegment> {
        let dir = lane_dir.join(dir_name(first));
        fs::rename(&self.dir, &dir)?;
        if durable {
            files::sync_dir(lane_dir)?;
        }
        let file = File::options().write(true).open(dir.join(block_index::FILE))?;
        Ok(ActiveSegment {
            tree: None,
            db: self.db,
            in_tree: 0,
            trees: 0,
            bytes: 0,
            first,
            activated: Instant::now(),
            file,
            file_bytes: 0,
            flushed_bytes: 0,
        })
    }

    pub fn disk_bytes(&self) -> u64 {
        disk_bytes(&self.dir)
    }

    pub fn discard(self) {
        drop(self.db);
        remove(&self.dir);
    }
}

impl ActiveSegment {
    pub fn first(&self) -> Seq {
        self.first
    }

    /// Returns whether `block` must go into a new segment.
    pub fn is_full_for(&self, block: &EncodedBlock, bytes_max: u64) -> bool {
        let tree_full = self.tree.is_none() || self.in_tree >= TREE_VALUES_MAX;
        // Never split an event's parts across segments.
        let starts = block.head.part.0 == 0;
        let by_trees = tree_full && self.trees >= TREES_MAX;
        let by_count = block.head.last + 1 - self.first > EVENTS_MAX;
        let by_size = self.bytes + block.bytes.len() as u64 > bytes_max;
        let by_age = self.bytes >= SMALL_BYTES && self.stays_small();
        starts && self.bytes > 0 && (by_size || by_age || by_trees || by_count)
    }

    fn stays_small(&self) -> bool {
        self.activated.elapsed() >= SMALL_AFTER
    }

    /// Returns whether more than half of the capacity is used, so that the next segment should be prepared.
    pub fn is_half_full(&self, bytes_max: u64) -> bool {
        let by_age = self.bytes > SMALL_BYTES / 2 && self.activated.elapsed() > SMALL_AFTER / 2;
        by_age || self.bytes > bytes_max / 2 || self.trees > TREES_MAX / 2
    }

    /// Inserts a block into sled. It is durable only after [`ActiveSegment::flush`] and [`ActiveSegment::sync`].
    pub fn insert(&mut self, block: &EncodedBlock) -> io::Result<()> {
        if self.tree.is_none() || self.in_tree >= TREE_VALUES_MAX {
            // The name is short, because sled writes all names again for each new tree.
            self.tree = Some(self.db.get()?.open_tree((self.trees as u16).to_be_bytes()).map_err(io_error)?);
            self.in_tree = 0;
            self.trees += 1;
        }
        if let Some(tree) = &self.tree {
            tree.insert(block.key(), &block.bytes[..]).map_err(io_error)?;
            self.in_tree += 1;
            self.bytes += block.bytes.len() as u64;
        }
        Ok(())
    }

    /// Writes the inserted blocks to the file. Returns the bytes that [`ActiveSegment::preallocate`] should add, which
    /// is 0 unless a small commit has grown the file.
    pub fn flush(&mut self, bytes_max: u64) -> io::Result<u64> {
        self.db.flush()?;
        let appended = self.bytes - std::mem::replace(&mut self.flushed_bytes, self.bytes);
        let before = std::mem::replace(&mut self.file_bytes, self.file.metadata()?.len());
        if self.file_bytes <= before {
            return Ok(0);
        }
        // A segment holds a limited number of commits. Zeros beyond the last one would be wasted.
        let values = (self.trees.saturating_sub(1) * TREE_VALUES_MAX + self.in_tree).max(1) as u64;
        let values_left = ((TREES_MAX * TREE_VALUES_MAX) as u64).saturating_sub(values);
        let bytes_max = if self.stays_small() { bytes_max.min(SMALL_BYTES) } else { bytes_max };
        let remaining = (values_left * self.file_bytes / values + PAGE_BYTES).min(bytes_max.saturating_sub(self.bytes));
        Ok(preallocation::bytes_ahead(self.file_bytes, appended, remaining))
    }

    /// Extends the file by up to `bytes` zeros. Call it only directly after a flush, while sled writes nothing.
    pub fn preallocate(&mut self, bytes: u64) {
        self.file_bytes = preallocation::extend(&self.file, self.file_bytes, bytes);
    }

    /// Blocks until the flushed blocks are on disk. sled's own flush does not guarantee that (see `crate::native`).
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    pub fn disk_bytes(&self) -> u64 {
        self.file_bytes + OVERHEAD_BYTES
    }
}

/// Returns the disk space of the segment at `dir` in bytes, including its overhead.
pub fn disk_bytes(dir: &Path) -> u64 {
    fs::metadata(dir.join(block_index::FILE)).map_or(0, |m| m.len()) + OVERHEAD_BYTES
}

/// Frees the two inodes of the closed segment at `dir` that only sled needs. After a failure, they go with the segment.
pub fn remove_unused_files(dir: &Path) {
    let _ = fs::remove_file(dir.join("conf"));
    let _ = fs::remove_dir(dir.join("blobs"));
}

/// Name prefix of a directory that is being removed. The next startup deletes any that a crash leaves behind.
pub const REMOVING_PREFIX: &str = "gone-";

/// Removes a directory atomically by renaming it first. Returns `false` if it still exists under its name.
pub fn remove(dir: &Path) -> bool {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    let gone = dir.with_file_name(format!("{REMOVING_PREFIX}{name}"));
    if gone.exists() {
        let _ = fs::remove_dir_all(&gone);
    }
    match fs::rename(dir, &gone) {
        Ok(()) => {
            if let Err(e) = fs::remove_dir_all(&gone) {
                tracing::warn!(
                    dir = %gone.display(),
                    error = %e,
                    "cannot remove a fully delivered outbox segment; the next startup will retry"
                );
            }
            true
        }
        Err(e) => e.kind() == io::ErrorKind::NotFound,
    }
}

/// Removes an unused directory at startup. Returns `false` on failure, for example after disk corruption, which must
/// not keep the gateway from accepting and delivering events.
pub fn clear(dir: &Path) -> bool {
    let gone = fs::remove_dir_all(dir);
    if let Err(e) = &gone {
        tracing::warn!(
            dir = %dir.display(),
            error = %e,
            "cannot remove an unused outbox directory; the next startup will retry"
        );
    }
    gone.is_ok()
}

/// Runs `work` and converts a panic into an error, because sled panics on failed assertions.
pub fn catch_panic<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(work))
        .unwrap_or_else(|panic| Err(io::Error::other(format!("sled: {}", panic_message(panic.as_ref())))))
}

/// Converts a sled error into an I/O error, preserving kinds such as a full disk.
fn io_error(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(e) => os_error_in(&e).unwrap_or(e),
        other => io::Error::other(other.to_string()),
    }
}

/// sled 0.34.7 passes on a copy of an earlier error, whose message is the original's `Debug` text.
fn os_error_in(copy: &io::Error) -> Option<io::Error> {
    let debug = copy.get_ref()?.to_string();
    let (code, _) = debug.split_once("Os { code: ")?.1.split_once(',')?;
    code.parse().ok().map(io::Error::from_raw_os_error)
}

#[cfg(test)]
mod tests {
    use super::super::block::{self, Group};
    use super::super::{Codec, RunId};
    use super::*;

    #[test]
    fn error_that_sled_has_copied_keeps_its_code() {
        let original = sled::Error::Io(io::Error::from_raw_os_error(30));
        let copy = original.clone();
        assert_eq!(io_error(copy.clone()).to_string(), io_error(original).to_string());
        assert_eq!(io_error(copy).raw_os_error(), Some(30));
    }

    #[test]
    fn segment_that_fills_slowly_stays_small() {
        const BYTES_MAX: u64 = 8 << 20;
        let dir = tempfile::tempdir().unwrap();
        let prepared = PreparedSegment::create(&dir.path().join(SPARE), false).unwrap();
        let mut segment = prepared.activate(dir.path(), 1, false).unwrap();
        let group = Group { tag: 1, run: RunId(1), first: 1, len: 1, accepted_ms: 0 };
        let block = block::pack(&group, Codec::default().sealer(), std::iter::once(&[0; 100][..])).remove(0);
        for (bytes, age, is_full) in [
            (SMALL_BYTES, Duration::ZERO, false),
            (SMALL_BYTES - 1, SMALL_AFTER, false),
            (SMALL_BYTES, SMALL_AFTER, true),
        ] {
            segment.bytes = bytes;
            segment.activated = Instant::now().checked_sub(age).unwrap();
            assert_eq!(segment.is_full_for(&block, BYTES_MAX), is_full, "{bytes} bytes after {age:?}");
        }
        assert!(segment.is_half_full(BYTES_MAX));
    }
}
