//! Detects changes to files at run time by polling every two seconds and on SIGHUP.
//!
//! Unlike inotify, polling with `stat` works on every file system and follows the renames and symbolic links that
//! configuration management tools use.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use super::polls;
use super::tasks::Tasks;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Number of polls (30 s in total) after which files that failed to load are retried even if unchanged.
const RETRY_AFTER_POLLS: u32 = 15;

/// File metadata that reveals a change: device, inode, length, mtime and ctime. The ctime covers changes of owner and
/// permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileStamp {
    device: u64,
    inode: u64,
    length: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

fn stamp(path: &Path) -> Option<FileStamp> {
    let meta = std::fs::metadata(path).ok()?;
    Some(FileStamp {
        device: meta.dev(),
        inode: meta.ino(),
        length: meta.len(),
        modified: (meta.mtime(), meta.mtime_nsec()),
        changed: (meta.ctime(), meta.ctime_nsec()),
    })
}

/// A set of files and their metadata at the last poll.
#[derive(Debug)]
pub struct FileWatcher {
    files: Vec<(PathBuf, Option<FileStamp>)>,
    failure: Option<LoadFailure>,
}

/// The error from the last load and the number of polls since then.
#[derive(Debug)]
struct LoadFailure {
    reason: String,
    polls: u32,
}

impl FileWatcher {
    /// Records the current state of the files. Call this before reading them, so that no change is missed.
    pub fn new(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        Self { files: paths.into_iter().map(|path| (path.clone(), stamp(&path))).collect(), failure: None }
    }

    /// Returns whether any file was modified, created or deleted since the last call.
    pub fn changed(&mut self) -> bool {
        let mut changed = false;
        for (path, seen) in &mut self.files {
            let now = stamp(path);
            changed |= now != *seen;
            *seen = now;
        }
        changed
    }

    /// Returns whether the files should be read now: after a change, on SIGHUP, or to retry a failed load.
    ///
    /// A failure can clear without any change to the files, for example a shortage of file descriptors or a certificate
    /// that was not valid yet.
    pub fn is_due(&mut self, trigger: ReloadTrigger) -> bool {
        if self.changed() || trigger == ReloadTrigger::Requested {
            self.failure = None;
            return true;
        }
        let Some(failure) = &mut self.failure else { return false };
        failure.polls += 1;
        failure.polls >= RETRY_AFTER_POLLS
    }

    /// Records the outcome of a load: the error, or `None` on success. Returns `true` if it differs from the previous
    /// outcome.
    pub fn record_result(&mut self, reason: Option<&str>) -> bool {
        let has_changed = self.failure.as_ref().map(|failure| &*failure.reason) != reason;
        self.failure = reason.map(|reason| LoadFailure { reason: reason.to_owned(), polls: 0 });
        has_changed
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReloadTrigger {
    /// The poll interval elapsed: reload only the files that changed.
    Interval,
    /// SIGHUP was received: reload all files.
    Requested,
}

/// Calls `poll`, which may block, every two seconds and on SIGHUP until `tasks` stops. From now on, SIGHUP no longer
/// terminates the process.
///
/// Fails if the signal handler cannot be installed.
pub fn start(
    tasks: &Tasks,
    name: &'static str,
    mut poll: impl FnMut(ReloadTrigger) + Send + 'static,
) -> io::Result<()> {
    let work = move |is_signal| poll(if is_signal { ReloadTrigger::Requested } else { ReloadTrigger::Interval });
    polls::start_with_signal(tasks, name, POLL_INTERVAL, Some(signal(SignalKind::hangup())?), Box::new(work));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn file_watcher_reports_each_change_once() {
        let dir = tempfile::tempdir().unwrap();
        let (a, b) = (dir.path().join("a"), dir.path().join("b"));
        std::fs::write(&a, "1").unwrap();
        let mut watched = FileWatcher::new([a.clone(), b.clone()]);
        assert!(!watched.changed());
        std::fs::write(&b, "new").unwrap();
        assert!(watched.changed() && !watched.changed());
        // Replace the file as configuration managers do: same length and modification time, different inode.
        let other = dir.path().join("c");
        std::fs::write(&other, "2").unwrap();
        let time = std::fs::metadata(&a).unwrap().modified().unwrap();
        std::fs::File::options().write(true).open(&other).unwrap().set_modified(time).unwrap();
        std::fs::rename(&other, &a).unwrap();
        assert!(watched.changed() && !watched.changed());
        std::fs::remove_file(&b).unwrap();
        assert!(watched.changed() && !watched.changed());
    }

    /// Root may move a new key into place first and grant the service access afterward.
    #[test]
    fn file_watcher_detects_permission_change() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key");
        std::fs::write(&key, "1").unwrap();
        let mut watched = FileWatcher::new([key.clone()]);
        std::thread::sleep(Duration::from_millis(50)); // file timestamps have only kernel tick resolution
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert!(watched.changed() && !watched.changed());
    }

    #[test]
    fn file_watcher_retries_unusable_files_and_reports_same_error_once() {
        let mut watched = FileWatcher::new([]);
        let looks = |watched: &mut FileWatcher| (1..100).find(|_| watched.is_due(ReloadTrigger::Interval));
        assert_eq!(looks(&mut watched), None);
        for is_news in [true, false, false] {
            assert_eq!(watched.record_result(Some("too many open files")), is_news);
            assert_eq!(looks(&mut watched), Some(RETRY_AFTER_POLLS));
        }
        assert!(
            watched.is_due(ReloadTrigger::Requested) && watched.record_result(Some("too many open files")),
            "who asks is told"
        );
        watched.record_result(None);
        assert_eq!(looks(&mut watched), None);
    }
}
