//! Reads files around unreadable sectors, and tells a bad sector from a passing fault and from a disk that is gone.
//!
//! An unreadable page reads as zeros. All our formats have checksums, so they treat it like any other damage.
//!
//! Architecture invariant: data is recorded as lost only after [`read_retrying`] or [`open_retrying`]. They call a
//! sector bad only if it fails every retry, and the disk passes a check before and after each of them.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Advice, OFlags};

use crate::preallocation::PAGE_BYTES;
use tidegate_common::sys::{files, quarantine};

/// Number of retries of an unreadable sector. The pauses double, and add up to 6.3 s.
const RETRIES_MAX: u32 = 6;
const FIRST_PAUSE: Duration = Duration::from_millis(if cfg!(test) { 2 } else { 100 });

/// Name of the file that checks the disk. It exists only during the check.
const PROBE: &str = "disk-probe";

const PAGE_LEN: usize = PAGE_BYTES as usize;

/// The result of a read that fills its buffer, unless the file ends first.
#[derive(Debug, Default)]
pub struct ReadOutcome {
    pub len: usize,
    /// The ranges of the file that were replaced with zeros. Each lies within one page.
    pub unreadable: Vec<Range<u64>>,
}

#[derive(Debug, thiserror::Error)]
#[error("the whole disk is failing ({0}), so nothing on it counts as lost yet")]
struct DiskDownError(io::Error);

/// Returns whether `error` means that the disk or the file system cannot return the data.
pub fn is_unreadable(error: &io::Error) -> bool {
    tidegate_common::sys::files::is_bad_sector(error)
}

/// Returns whether a read failed because the whole disk does not work. The data may be intact.
pub fn is_disk_down(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<DiskDownError>())
}

/// Reads at `offset`, and tries each page once. An unreadable page may be readable again later.
pub fn read_once(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<ReadOutcome> {
    let mut len = 0;
    while len < buffer.len() {
        match file.read_at(&mut buffer[len..], offset + len as u64) {
            Ok(0) => break,
            Ok(read) => len += read,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) if is_unreadable(&e) => {
                let rest = read_pages(file, &mut buffer[len..], offset + len as u64)?;
                return Ok(ReadOutcome { len: len + rest.len, ..rest });
            }
            Err(e) => return Err(e),
        }
    }
    Ok(ReadOutcome { len, unreadable: Vec::new() })
}

/// Like [`read_once`], but pages that are still unreadable in the result are lost. Blocks for seconds to find that out.
pub fn read_retrying(file: &File, path: &Path, buffer: &mut [u8], offset: u64) -> io::Result<ReadOutcome> {
    let mut outcome = read_once(file, buffer, offset)?;
    let dir = path.parent().unwrap_or(path);
    // A page that recovers shows that the fault may be passing, so the others get all their retries again.
    while !outcome.unreadable.is_empty() {
        let has_recovered = retry(dir, Some(file), || {
            let before = std::mem::take(&mut outcome.unreadable);
            for range in &before {
                let piece = &mut buffer[(range.start - offset) as usize..(range.end - offset) as usize];
                if !read_page(file, piece, range.start)? {
                    outcome.unreadable.push(range.clone());
                }
            }
            Ok(outcome.unreadable.len() < before.len())
        })?;
        if !has_recovered {
            let offset = outcome.unreadable[0].start;
            let pages = outcome.unreadable.len();
            tracing::error!(path = %path.display(), offset, pages, "the disk has unreadable sectors; skipping them");
            break;
        }
    }
    Ok(outcome)
}

/// Reads a whole file with [`read_retrying`].
pub fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut bytes = vec![0; usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?];
    let outcome = read_retrying(&file, path, &mut bytes, 0)?;
    bytes.truncate(outcome.len);
    Ok(bytes)
}

/// Opens a file below the healthy directory `dir`. It counts as not found if its inode or its name is on a bad sector.
pub fn open_retrying(path: &Path, dir: &Path) -> io::Result<File> {
    let mut opened = File::open(path);
    if opened.as_ref().is_err_and(is_unreadable) {
        retry(dir, None, || {
            opened = File::open(path);
            Ok(!opened.as_ref().is_err_and(is_unreadable))
        })?;
    }
    opened.map_err(|e| if is_unreadable(&e) { io::Error::new(io::ErrorKind::NotFound, e) } else { e })
}

/// Quarantines `dir` if a bad sector keeps it from being listed, so that its owner can start with a new one. Returns
/// whether it was unreadable. Fails if the whole disk does.
pub fn quarantine_unreadable_dir(dir: &Path) -> io::Result<bool> {
    let is_readable = || {
        let listed = fs::read_dir(dir).and_then(|mut entries| entries.try_for_each(|entry| entry.map(drop)));
        !listed.as_ref().is_err_and(is_unreadable)
    };
    if is_readable() || retry(dir.parent().unwrap_or(dir), None, || Ok(is_readable()))? {
        return Ok(false);
    }
    quarantine::keep(dir, "the disk cannot list this directory");
    Ok(true)
}

/// Calls [`quarantine_unreadable_dir`] for each directory in `parent`.
pub fn quarantine_unreadable_dirs_in(parent: &Path) -> io::Result<()> {
    for entry in fs::read_dir(parent).into_iter().flatten() {
        let Ok(entry) = entry else {
            tracing::error!(dir = %parent.display(), "the disk cannot list a directory; opening its files by name");
            break;
        };
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) && !quarantine::is_quarantined(&entry.path()) {
            quarantine_unreadable_dir(&entry.path())?;
        }
    }
    Ok(())
}

/// Repeats `attempt` until it returns `true`. Returns `false` if it never does, although the disk of `dir` works.
fn retry(dir: &Path, file: Option<&File>, mut attempt: impl FnMut() -> io::Result<bool>) -> io::Result<bool> {
    check_disk(dir, file)?;
    for retry in 0..RETRIES_MAX {
        std::thread::sleep(FIRST_PAUSE * (1 << retry));
        if attempt()? {
            return Ok(true);
        }
        check_disk(dir, file)?;
    }
    Ok(false)
}

/// Fails unless the disk itself answers, and not only the page cache.
fn check_disk(dir: &Path, file: Option<&File>) -> io::Result<()> {
    let probe = dir.join(PROBE);
    let checked = write_and_read_back(&probe);
    let _ = fs::remove_file(&probe);
    let Err(error) = checked else { return Ok(()) };
    let is_read_only = matches!(error.kind(), io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied);
    if (is_read_only || files::is_full(&error)) && file.is_some_and(has_readable_end) {
        return Ok(());
    }
    Err(io::Error::other(DiskDownError(error)))
}

fn write_and_read_back(path: &Path) -> io::Result<()> {
    let no_link = OFlags::NOFOLLOW.bits().cast_signed();
    let file =
        OpenOptions::new().read(true).write(true).create(true).truncate(false).custom_flags(no_link).open(path)?;
    // Not zeros, which some file systems do not store.
    let mut page = [0xa5; PAGE_LEN];
    file.write_all_at(&page, 0)?;
    file.sync_data()?;
    rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?;
    file.read_exact_at(&mut page, 0)
}

/// Returns whether the disk returns the first or the last page of `file`.
fn has_readable_end(file: &File) -> bool {
    let last = file.metadata().map_or(0, |metadata| metadata.len().saturating_sub(1));
    [0, last].into_iter().any(|offset| read_direct(file, &mut [0], offset).is_ok())
}

fn read_pages(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<ReadOutcome> {
    let end = file.metadata()?.len().min(offset + buffer.len() as u64);
    let mut outcome = ReadOutcome::default();
    let mut start = offset;
    while start < end {
        let piece_end = end.min((start / PAGE_BYTES + 1) * PAGE_BYTES);
        let piece = &mut buffer[outcome.len..(piece_end - offset) as usize];
        if !read_page(file, piece, start)? {
            outcome.unreadable.push(start..piece_end);
        }
        outcome.len += piece.len();
        start = piece_end;
    }
    Ok(outcome)
}

/// Reads a piece of one page. Returns `false`, and fills the piece with zeros, if it is unreadable.
fn read_page(file: &File, piece: &mut [u8], offset: u64) -> io::Result<bool> {
    // The page cache reads many pages as one folio, and fails all of them: 32 for one bad sector on ext4 in Linux 7.3.
    // It comes second, because it may still have the page, and because some file systems have no direct reads.
    match read_direct(file, piece, offset).or_else(|_| file.read_exact_at(piece, offset)) {
        Ok(()) => Ok(true),
        Err(e) if is_unreadable(&e) => {
            piece.fill(0);
            Ok(false)
        }
        Err(e) => Err(e),
    }
}

/// Reads a piece of one page past the page cache. No other thread may use `file` meanwhile.
fn read_direct(file: &File, piece: &mut [u8], offset: u64) -> io::Result<()> {
    #[repr(align(4096))]
    struct AlignedPage([u8; PAGE_LEN]);

    let mut page = AlignedPage([0; PAGE_LEN]);
    let flags = rustix::fs::fcntl_getfl(file)?;
    rustix::fs::fcntl_setfl(file, flags | OFlags::DIRECT)?;
    let read = file.read_at(&mut page.0, offset - offset % PAGE_BYTES);
    rustix::fs::fcntl_setfl(file, flags)?;
    let start = (offset % PAGE_BYTES) as usize;
    piece.copy_from_slice(page.0[..read?].get(start..start + piece.len()).ok_or(io::ErrorKind::UnexpectedEof)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FaultyDisk;

    const PAGES: usize = 100;

    fn file_on(disk: &FaultyDisk) -> std::path::PathBuf {
        let path = disk.root().join("file");
        fs::write(&path, [1; PAGES * PAGE_LEN]).unwrap();
        path
    }

    #[test]
    #[ignore = "needs root, mounts, FUSE and QEMU"]
    fn bad_sector_costs_one_page_also_on_a_full_disk() {
        let mut disk = FaultyDisk::new();
        let path = file_on(&disk);
        disk.spoil(&path, 70 * PAGE_BYTES);
        disk.fill();
        let mut expected = vec![1; PAGES * PAGE_LEN];
        expected[70 * PAGE_LEN..71 * PAGE_LEN].fill(0);
        assert!(read_file(&path).unwrap() == expected);
    }

    #[test]
    #[ignore = "needs root, mounts, FUSE and QEMU"]
    fn disk_that_is_gone_has_no_bad_sectors() {
        let mut disk = FaultyDisk::new();
        let path = file_on(&disk);
        disk.unplug();
        assert!(is_disk_down(&read_file(&path).unwrap_err()));
        disk.repair();
        disk.fill();
        disk.unplug();
        assert!(is_disk_down(&read_file(&path).unwrap_err()), "on a full disk");
        disk.repair();
        assert!(read_file(&path).unwrap() == [1; PAGES * PAGE_LEN]);
    }

    #[test]
    fn read_that_succeeds_at_the_last_retry_is_a_passing_fault() {
        let dir = tempfile::tempdir().unwrap();
        let mut attempts = 0;
        let attempt = || {
            attempts += 1;
            Ok(attempts == RETRIES_MAX)
        };
        assert!(retry(dir.path(), None, attempt).unwrap());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "the probe is removed");
    }
}
