//! File system helpers: bounded reads, crash-safe directory creation, atomic file replacement, free space and
//! directory locks.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read as _, Write};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Maximum size of a secret read from a file, because web servers limit headers to about 8 KiB.
const SECRET_BYTES_MAX: u64 = 8 << 10;

/// Number of times that `/proc/locks` is read in search of a lock.
const LOCK_TABLE_READS: usize = 10;

#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the file has more than 8 KiB")]
    TooLarge,
    #[error("the file must hold the secret alone, in printable ASCII")]
    NotPrintable,
}

/// Reads a file up to `bytes_max` and ignores the rest, so that an endless file such as a device cannot exhaust memory.
pub fn read_prefix(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Like [`read_prefix`], for a file that another user controls. Fails for a link, a pipe or a device.
pub fn read_regular(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let flags = (rustix::fs::OFlags::NOFOLLOW | rustix::fs::OFlags::NONBLOCK).bits().cast_signed();
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Like [`read_prefix`], but fails if the bytes are not UTF-8.
pub fn read_text_prefix(path: &Path, bytes_max: u64) -> io::Result<String> {
    io::read_to_string(File::open(path)?.take(bytes_max))
}

/// Reads a whole file into memory. An oversized file yields `None` instead of being truncated.
pub fn read_at_most(path: &Path, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
    let bytes = read_prefix(path, bytes_max.saturating_add(1))?;
    Ok((bytes.len() as u64 <= bytes_max).then_some(bytes))
}

/// Reads a secret into an empty `buffer`, which the caller must zeroize. Reads up to `bytes_max + 1` bytes, so that the
/// caller can detect an oversized file.
pub fn read_secret_into(path: &Path, bytes_max: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
    let limit = bytes_max.saturating_add(1);
    // Allocate the full capacity up front, so that no reallocation leaves a copy of a secret key in memory.
    buffer.reserve_exact(limit);
    File::open(path)?.take(limit as u64).read_to_end(buffer).map(drop)
}

/// Reads a secret from a file and checks that it is usable as an HTTP header value.
pub fn secret(path: &Path) -> Result<String, SecretError> {
    let text = read_text_prefix(path, SECRET_BYTES_MAX + 1)?;
    if text.len() as u64 > SECRET_BYTES_MAX {
        return Err(SecretError::TooLarge);
    }
    let text = text.trim_end_matches(['\r', '\n']);
    if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ') {
        return Err(SecretError::NotPrintable);
    }
    Ok(text.to_owned())
}

pub fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => Ok(()),
    }
}

/// Syncs the directory `dir`, which makes created, renamed and removed entries durable.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Syncs a file of an earlier process, and its directory, before the file counts as stored. That process may have been
/// killed before its own sync. Does nothing if the file is missing.
///
/// A failure is only logged, because a damaged file must not prevent a start.
pub fn sync_inherited(path: &Path) {
    if !path.is_file() {
        return;
    }
    if let Err(error) = File::open(path).and_then(|file| file.sync_data()).and_then(|()| sync_dir(&parent_of(path))) {
        tracing::warn!(file = %path.display(), %error, "cannot sync a file; a power cut may undo its last change");
    }
}

/// Creates `dir` and any missing parents, and syncs each new directory entry to disk.
pub fn create_dir_durable(dir: &Path) -> io::Result<()> {
    create_with_mode(dir, 0o777)
}

/// Creates the data directory with the installer's permissions: access for the owner and group only.
///
/// An existing directory keeps its mode. New directory entries are synced to disk.
pub fn create_data_dir(dir: &Path) -> io::Result<()> {
    create_with_mode(dir, 0o750)
}

fn create_with_mode(dir: &Path, mode: u32) -> io::Result<()> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = parent_of(dir);
    create_dir_durable(&parent)?;
    match DirBuilder::new().mode(mode).create(dir) {
        Ok(()) => {}
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
        Err(e) => return Err(e),
    }
    sync_dir(&parent)
}

/// Atomically replaces the file at `path`, so that a power cut leaves either the old or the new content.
///
/// Writes a temporary file, syncs it, renames it and syncs the directory.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    stage(path, bytes)?;
    install(path)
}

/// Writes `bytes` over the start of the file at `path`, which is created if necessary, and syncs it.
///
/// This wears flash far less than [`replace`], but is atomic only for contents of a fixed size within one 512-byte
/// sector. A power cut may leave a new file empty.
pub fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let no_link = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).custom_flags(no_link).open(path)?;
    file.write_all(bytes)?;
    file.sync_data()
}

/// Returns the path of the temporary file that replaces `path`.
pub fn staged(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(".new");
    path.with_file_name(name)
}

/// Performs the first half of [`replace`]: writes and syncs the temporary file.
pub fn stage(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = staged(path);
    // The directory's owner may have put a link there.
    let no_link = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).custom_flags(no_link).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Performs the second half of [`replace`]: renames the temporary file and syncs the directory.
pub fn install(path: &Path) -> io::Result<()> {
    fs::rename(staged(path), path)?;
    sync_dir(&parent_of(path))
}

/// Creates a file with `bytes` of disk space preallocated. The file is removed if the allocation fails.
pub fn allocate(path: &Path, bytes: u64) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create(true).truncate(true).open(path)?;
    let allocated = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes);
    if let Err(reason) = allocated {
        let _ = fs::remove_file(path);
        return Err(reason.into());
    }
    Ok(())
}

/// Returns whether `error` means that there is no such file.
pub fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Returns whether `error` means that the disk or its file system cannot read the data.
pub fn is_bad_sector(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EIO | libc::EUCLEAN | libc::EBADMSG))
}

/// Returns whether `error` means that the disk is full or the user's disk quota is exceeded.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Atomically replaces a file that holds secrets. The temporary file is never more widely readable than the final file.
///
/// A new file gets `mode` and the owner of its directory. An existing file keeps its mode and owner.
pub fn replace_private(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let temporary = staged(path);
    remove_if_exists(&temporary)?;
    let (owner, mode) = match fs::metadata(path) {
        Ok(old) => {
            let mode = old.mode() & 0o777;
            (old, mode)
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => (fs::metadata(parent_of(path))?, mode),
        Err(e) => return Err(e),
    };
    let mut file = OpenOptions::new().create_new(true).write(true).mode(0o600).open(&temporary)?;
    let written = (|| {
        file.write_all(bytes)?;
        let created = file.metadata()?;
        if (created.uid(), created.gid()) != (owner.uid(), owner.gid()) {
            // Only root can change ownership. Fail instead of silently changing the owner of an existing file.
            let changed_owner = std::os::unix::fs::fchown(&file, Some(owner.uid()), Some(owner.gid()));
            changed_owner.or_else(|e| if path.exists() { Err(e) } else { Ok(()) })?;
        }
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    })();
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    written?;
    sync_dir(&parent_of(path))
}

/// Changes the owner of a new file to the owner of its directory. Has no effect unless the process runs as root.
pub fn give_to_owner_of_dir(file: &File, path: &Path) -> io::Result<()> {
    let dir = fs::metadata(parent_of(path))?;
    let _ = std::os::unix::fs::fchown(file, Some(dir.uid()), Some(dir.gid()));
    Ok(())
}

/// Takes an exclusive advisory lock on `dir`, blocking until it is available. The lock is released when the returned
/// file is dropped.
///
/// On Linux, [`fs::File::lock`] uses flock(2), which works on directories.
pub fn lock_dir(dir: &Path) -> io::Result<File> {
    let handle = File::open(dir)?;
    handle.lock()?;
    Ok(handle)
}

/// Returns the bytes available to an unprivileged process on the file system of `path`.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let s = rustix::fs::statvfs(path)?;
    Ok(s.f_bavail.saturating_mul(s.f_frsize))
}

/// Flushes the entire file system of `path` to disk. Some file systems (btrfs) only release the space of deleted files
/// after a sync.
pub fn sync_file_system(path: &Path) -> io::Result<()> {
    Ok(rustix::fs::syncfs(File::open(path)?)?)
}

/// An exclusive lock on a directory, released on drop or when the process exits.
#[derive(Debug)]
pub struct DirLock {
    _file: File,
}

/// How long to retry a contended directory lock. A process that was just killed, or has forked but not yet called exec,
/// can hold it briefly.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(400);

impl DirLock {
    /// Like [`DirLock::take`], but blocks and retries for up to [`LOCK_WAIT_MAX`] in case the lock is about to be
    /// released.
    pub fn claim(dir: &Path) -> io::Result<Option<Self>> {
        let start = Instant::now();
        loop {
            match Self::take(dir)? {
                None if start.elapsed() < LOCK_WAIT_MAX => std::thread::sleep(LOCK_WAIT_MAX / 20),
                taken => return Ok(taken),
            }
        }
    }

    /// Tries to lock `dir` through its `lock` file. Returns `Ok(None)` if another process holds the lock.
    pub fn take(dir: &Path) -> io::Result<Option<Self>> {
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(dir.join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Self { _file: file })),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(e)) => Err(e),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockHolder {
    Nobody,
    /// A process holds the lock. Its PID is unknown if it runs in another container.
    Process(Option<u32>),
}

impl LockHolder {
    /// Returns the process that holds the lock on `dir`, if any.
    ///
    /// This briefly takes a shared lock, which can delay a process that is starting but does not make it fail.
    pub fn of(dir: &Path) -> io::Result<Self> {
        let file = match File::open(dir.join("lock")) {
            Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                return Ok(Self::Nobody);
            }
            file => file?,
        };
        match file.try_lock_shared() {
            Ok(()) => Ok(Self::Nobody),
            Err(TryLockError::WouldBlock) => Ok(Self::Process(holder_pid(&file.metadata()?))),
            Err(TryLockError::Error(e)) => Err(e),
        }
    }
}

/// Looks up the process that holds the lock on `file`.
///
/// Linux continues each read of `/proc/locks` at a line number. So a line is missed whenever another process releases a
/// lock between two reads.
fn holder_pid(file: &fs::Metadata) -> Option<u32> {
    for _ in 0..LOCK_TABLE_READS {
        // With room to spare, one read returns a whole page of lines.
        let mut locks = String::with_capacity(64 << 10);
        File::open("/proc/locks").ok()?.read_to_string(&mut locks).ok()?;
        if let Some(pid) = holder_in(&locks, file) {
            return Some(pid);
        }
    }
    None
}

/// On btrfs and overlayfs, `stat` gives another device than the table `locks`. The inode's number alone may be that of
/// any file on another disk or subvolume, so such a process counts only if it is seen to have `file` open.
fn holder_in(locks: &str, file: &fs::Metadata) -> Option<u32> {
    let inode = format!(":{}", file.ino());
    let exact = format!("{:02x}:{:02x}{inode}", rustix::fs::major(file.dev()), rustix::fs::minor(file.dev()));
    pids_in(locks, &exact).next().or_else(|| pids_in(locks, &inode).find(|pid| has_open(*pid, file)))
}

fn has_open(pid: u32, file: &fs::Metadata) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let mut open_files = descriptors.filter_map(|descriptor| fs::metadata(descriptor.path()).ok());
    open_files.any(|open| (open.dev(), open.ino()) == (file.dev(), file.ino()))
}

/// Finds each PID that holds a lock in `/proc/locks`, whose lines look like `1: FLOCK  ADVISORY  WRITE 708 08:01:1176 0
/// EOF` (proc_locks(5)). `file_suffix` is the end of the column with device and inode.
fn pids_in(locks: &str, file_suffix: &str) -> impl Iterator<Item = u32> {
    locks.lines().filter_map(move |line| {
        let mut words = line.split_whitespace().skip(1);
        let kind = words.next()?;
        let mode = words.nth(1)?;
        let pid = words.next()?;
        let file = words.next()?;
        let same = kind == "FLOCK" && mode == "WRITE" && file.ends_with(file_suffix);
        // PID 0 stands for a process in another container.
        same.then(|| pid.parse().ok().filter(|pid| *pid > 0)).flatten()
    })
}

fn parent_of(path: &Path) -> PathBuf {
    match path.parent() {
        Some(p) if !p.as_os_str().is_empty() => p.to_path_buf(),
        _ => PathBuf::from("."),
    }
}

/// Returns the value of an `Authorization` header from a file. A bare token becomes a bearer token (RFC 6750), and a
/// value with a scheme stays as it is.
pub fn authorization(path: &Path) -> Result<String, SecretError> {
    let secret = secret(path)?;
    Ok(if secret.trim().contains(' ') { secret.trim().to_owned() } else { format!("Bearer {}", secret.trim()) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn atomic_file_replace_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        create_dir_durable(path.parent().unwrap()).unwrap();
        replace(&path, b"one").unwrap();
        replace(&path, b"two").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }

    #[test]
    fn file_replace_does_not_follow_symlink_at_temporary_path() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("other", dir.path().join("a.new")).unwrap();
        assert!(replace(&dir.path().join("a"), b"one").is_err() && !dir.path().join("other").exists());
    }

    #[test]
    fn new_data_directory_is_private_and_existing_one_keeps_mode() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let mode = || fs::metadata(&data).unwrap().mode() & 0o777;
        create_data_dir(&data).unwrap();
        assert_eq!(mode() & 0o027, 0);
        fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).unwrap();
        create_data_dir(&data).unwrap();
        assert_eq!(mode(), 0o755);
    }

    #[test]
    fn new_secret_file_is_private_and_existing_one_keeps_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let mode = || fs::metadata(&path).unwrap().mode() & 0o777;
        replace_private(&path, b"one", 0o600).unwrap();
        assert_eq!(mode(), 0o600);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        replace_private(&path, b"two", 0o600).unwrap();
        assert_eq!((mode(), fs::read(&path).unwrap()), (0o640, b"two".to_vec()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let first = DirLock::take(dir.path()).unwrap();
        assert!(first.is_some());
        assert!(DirLock::take(dir.path()).unwrap().is_none());
        drop(first);
        // A process that another test is starting can hold the lock for a moment.
        assert!(DirLock::claim(dir.path()).unwrap().is_some());
    }

    #[test]
    fn directory_lock_query_reports_the_holding_process_or_nobody() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(LockHolder::of(dir.path()).unwrap(), LockHolder::Nobody);
        let file = dir.path().join("file");
        fs::write(&file, "").unwrap();
        assert_eq!(LockHolder::of(&file).unwrap(), LockHolder::Nobody);
        let lock = DirLock::take(dir.path()).unwrap();
        let LockHolder::Process(pid) = LockHolder::of(dir.path()).unwrap() else { panic!("nobody") };
        assert!(pid.is_none_or(|pid| pid == std::process::id()));
        // Closing is not enough while a process that another test is starting shares the file.
        lock.unwrap()._file.unlock().unwrap();
        assert_eq!(LockHolder::of(dir.path()).unwrap(), LockHolder::Nobody);
        let locks = "1: POSIX  ADVISORY  WRITE 7 08:01:42 0 EOF\n2: -> FLOCK  ADVISORY  WRITE 8 08:01:42 0 EOF\n\
                     3: FLOCK  ADVISORY  WRITE 708 08:01:42 0 EOF\n4: FLOCK  ADVISORY  WRITE 0 08:01:43 0 EOF\n";
        assert_eq!([":42", "08:01:42"].map(|file| pids_in(locks, file).next()), [Some(708); 2]);
        assert_eq!([":43", ":2", "08:02:42"].map(|file| pids_in(locks, file).next()), [None; 3]);
    }

    #[test]
    fn lock_on_another_file_with_the_same_inode_number_names_no_holder() {
        let lock = tempfile::tempfile().unwrap();
        let file = lock.metadata().unwrap();
        // The table names another device than `stat`, as on btrfs.
        let line = |pid: u32| format!("1: FLOCK  ADVISORY  WRITE {pid} fff:fff:{} 0 EOF\n", file.ino());
        let stranger = line(std::os::unix::process::parent_id());
        assert_eq!(holder_in(&stranger, &file), None);
        assert_eq!(holder_in(&(stranger + &line(std::process::id())), &file), Some(std::process::id()));
    }

    #[test]
    fn size_limited_file_read_truncates_or_refuses_a_longer_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        fs::write(&path, "abcd").unwrap();
        assert_eq!(read_prefix(&path, 2).unwrap(), b"ab");
        assert_eq!(read_text_prefix(&path, 3).unwrap(), "abc");
        assert_eq!(read_at_most(&path, 3).unwrap(), None);
        assert_eq!(read_at_most(&path, 4).unwrap(), Some(b"abcd".to_vec()));
        let mut secret = Vec::new();
        read_secret_into(&path, 2, &mut secret).unwrap();
        assert_eq!(secret, b"abc");
    }

    #[test]
    fn free_disk_space_is_reported() {
        assert!(free_bytes(Path::new(".")).unwrap() > 0);
    }
}
