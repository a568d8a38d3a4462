//! File system abstraction for the model store, so that tests can simulate power failures.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use rustix::fs::{Advice, FallocateFlags};

use tidegate_common::sys::duration::signed_millis;
use tidegate_common::sys::files;

/// File system operations used by the model store.
///
/// A write is durable only after both the file and its directory have been synced.
pub trait Disk: Clone {
    type File;

    /// Lists the entry names in a directory, in no particular order.
    fn names(&self, dir: &Path) -> io::Result<Vec<String>>;
    /// Creates a directory. Succeeds if it already exists.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;
    /// Makes the entries of a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Renames atomically, replacing any existing file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove_file(&self, path: &Path) -> io::Result<()>;
    fn remove_dir(&self, dir: &Path) -> io::Result<()>;
    fn symlink(&self, target: &str, link: &Path) -> io::Result<()>;
    fn read_link(&self, link: &Path) -> io::Result<String>;
    /// Creates a file, truncating any existing one.
    fn create(&self, path: &Path) -> io::Result<Self::File>;
    fn open(&self, path: &Path) -> io::Result<Self::File>;
    fn open_to_write(&self, path: &Path) -> io::Result<Self::File>;
    fn length(&self, file: &Self::File) -> io::Result<u64>;
    /// Sets the length of a file, and preallocates the space if the file system supports it.
    fn allocate(&self, file: &Self::File, bytes: u64) -> io::Result<()>;
    /// Reads exactly `to.len()` bytes at the byte position `offset`.
    fn read_at(&self, file: &Self::File, offset: u64, to: &mut [u8]) -> io::Result<()>;
    /// Writes all of `from` at the byte position `offset`.
    fn write_at(&self, file: &Self::File, offset: u64, from: &[u8]) -> io::Result<()>;
    /// Makes the contents of a file durable.
    ///
    /// After an error, the contents on disk are unknown: Linux marks the pages clean and keeps serving them from the
    /// page cache.
    fn sync(&self, file: &Self::File) -> io::Result<()>;
    /// Drops the file's cached pages, so that later reads come from the disk. Data written since the last sync stays
    /// cached.
    fn drop_cache(&self, file: &Self::File) -> io::Result<()>;
    /// Returns the modification time in milliseconds since the Unix epoch.
    fn modified_ms(&self, path: &Path) -> io::Result<i64>;
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Files;

impl Disk for Files {
    type File = File;

    fn names(&self, dir: &Path) -> io::Result<Vec<String>> {
        // Skip names that are not UTF-8, which the store never creates.
        fs::read_dir(dir)?.filter_map(|entry| entry.map(|e| e.file_name().into_string().ok()).transpose()).collect()
    }

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        match fs::create_dir(dir) {
            Err(e) if e.kind() != ErrorKind::AlreadyExists || !dir.is_dir() => Err(e),
            _ => Ok(()),
        }
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        files::sync_dir(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        fs::remove_dir(dir)
    }

    fn symlink(&self, target: &str, link: &Path) -> io::Result<()> {
        std::os::unix::fs::symlink(target, link)
    }

    fn read_link(&self, link: &Path) -> io::Result<String> {
        let target: PathBuf = fs::read_link(link)?;
        Ok(target.to_string_lossy().into_owned())
    }

    fn create(&self, path: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)
    }

    fn open(&self, path: &Path) -> io::Result<File> {
        File::open(path)
    }

    fn open_to_write(&self, path: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(path)
    }

    fn length(&self, file: &File) -> io::Result<u64> {
        Ok(file.metadata()?.len())
    }

    fn allocate(&self, file: &File, bytes: u64) -> io::Result<()> {
        file.set_len(bytes)?;
        match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, bytes) {
            // Without `fallocate` support, a full disk is only detected by a later write.
            Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => Ok(()),
            result => Ok(result?),
        }
    }

    fn read_at(&self, file: &File, offset: u64, to: &mut [u8]) -> io::Result<()> {
        file.read_exact_at(to, offset)
    }

    fn write_at(&self, file: &File, offset: u64, from: &[u8]) -> io::Result<()> {
        file.write_all_at(from, offset)
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        file.sync_data() // also persists a changed file length (fdatasync(2))
    }

    fn drop_cache(&self, file: &File) -> io::Result<()> {
        // Drops clean pages (posix_fadvise(2)), including those whose writeback failed.
        Ok(rustix::fs::fadvise(file, 0, None, Advice::DontNeed)?)
    }

    fn modified_ms(&self, path: &Path) -> io::Result<i64> {
        let since = fs::metadata(path)?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
        Ok(signed_millis(since))
    }
}

/// Atomically replaces a file, so that a power failure leaves either the old or the new contents.
pub fn replace<D: Disk>(disk: &D, dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = dir.join(format!("{name}{NEW}"));
    let file = disk.create(&temporary)?;
    disk.write_at(&file, 0, bytes)?;
    disk.sync(&file)?;
    drop(file);
    disk.rename(&temporary, &dir.join(name))?;
    disk.sync_dir(dir)
}

/// Suffix of a temporary file or symlink before it is renamed into place.
pub const NEW: &str = ".new";

/// Reads a whole file. Returns `None` if it is larger than `bytes_max`.
pub fn read<D: Disk>(disk: &D, path: &Path, bytes_max: usize) -> io::Result<Option<Vec<u8>>> {
    let file = disk.open(path)?;
    let Some(length) = usize::try_from(disk.length(&file)?).ok().filter(|length| *length <= bytes_max) else {
        return Ok(None);
    };
    let mut bytes = vec![0; length];
    disk.read_at(&file, 0, &mut bytes)?;
    Ok(Some(bytes))
}

/// Maps `NotFound` and `NotADirectory` errors to `None`, so that a stray file where a directory is expected is treated
/// as a missing directory.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(found) => Ok(Some(found)),
        Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(e) => Err(e),
    }
}
