//! Keeps a state file that cannot be read, instead of deleting or overwriting it. All functions block on disk I/O.
//!
//! The file may be of another version, or the disk may read it again later. It is renamed to `NAME.quarantined-N`, and
//! its owner starts without it. Only an operator deletes it.
//!
//! Architecture invariant: state that cannot be derived again is never deleted because it is not understood. Only the
//! process that writes a file may quarantine it, and never a command that looks at a running gateway.

use std::collections::VecDeque;
use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::files::{self, is_missing};
use parking_lot::Mutex;

const MARK: &str = ".quarantined-";

/// Number of quarantined files of one name, and in one directory. The first ones stay, because they hold the most.
const COPIES_MAX: usize = 3;
const FILES_MAX: usize = 32;

/// The last [`FILES_MAX`] files that this process has quarantined, oldest first.
static RECENT: Mutex<VecDeque<(Instant, PathBuf)>> = Mutex::new(VecDeque::new());

#[derive(Debug, thiserror::Error)]
pub enum QuarantineError {
    #[error(
        "cannot quarantine {}, the limit is {COPIES_MAX} files of one name and {FILES_MAX} in one directory; check the \
         disk, and move the files *{MARK}* away", _0.display()
    )]
    Full(PathBuf),
    #[error("cannot quarantine {}: {source}; check the disk, and the owner of the directory", path.display())]
    Io { path: PathBuf, source: io::Error },
}

/// Reads and parses a file of up to `bytes_max`. Returns `None` if it is missing, or cannot be used and is quarantined.
pub fn load<T, E: Display>(path: &Path, bytes_max: u64, parse: impl FnOnce(&[u8]) -> Result<T, E>) -> Option<T> {
    match files::read_regular(path, bytes_max).map(|bytes| parse(&bytes)) {
        Ok(Ok(value)) => return Some(value),
        Ok(Err(error)) => keep(path, error),
        Err(error) if is_missing(&error) => {}
        Err(error) => keep(path, error),
    }
    None
}

/// Quarantines the file at `path` if opening it fails, for a caller that reads around bad sectors.
pub fn keep_if_inaccessible(path: &Path) {
    if let Err(error) = File::open(path)
        && !is_missing(&error)
    {
        keep(path, error);
    }
}

/// Quarantines the file at `path`, if it exists, for a caller that must go on in any case. A failure is logged.
pub fn keep(path: &Path, reason: impl Display) {
    if let Err(error) = try_keep(path, &[], &reason) {
        tracing::error!(%error, %reason, "a file cannot be read or quarantined; it may be overwritten");
    }
}

/// Quarantines the file at `path`, if it exists. The files whose names add one of `suffixes` move with it.
pub fn try_keep(path: &Path, suffixes: &[&str], reason: impl Display) -> Result<(), QuarantineError> {
    if !exists(path) {
        return Ok(());
    }
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let free = (1..=COPIES_MAX).map(|number| with_suffix(path, &format!("{MARK}{number}"))).find(|kept| !exists(kept));
    let Some(kept) = free.filter(|_| list(dir).len() < FILES_MAX) else {
        return Err(QuarantineError::Full(path.to_owned()));
    };
    let failed = |source| QuarantineError::Io { path: path.to_owned(), source };
    // The file itself moves last, so that the next attempt after a crash chooses the same name.
    for suffix in suffixes.iter().filter(|suffix| exists(&with_suffix(path, suffix))) {
        fs::rename(with_suffix(path, suffix), with_suffix(&kept, suffix)).map_err(failed)?;
    }
    fs::rename(path, &kept).and_then(|()| files::sync_dir(dir)).map_err(failed)?;
    tracing::error!(file = %kept.display(), %reason, "quarantined a file that cannot be read; going on without it");
    let mut recent = RECENT.lock();
    if recent.len() == FILES_MAX {
        recent.pop_front();
    }
    recent.push_back((Instant::now(), kept));
    Ok(())
}

pub fn is_quarantined(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().contains(MARK))
}

/// Returns the quarantined files in `dir`, sorted by name.
pub fn list(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries.map(|entry| entry.path()).filter(|path| is_quarantined(path)).collect();
    found.sort_unstable();
    found
}

/// Returns the files below `dir` that this process has quarantined within the last `span`. Does not use the disk.
pub fn recent(dir: &Path, span: Duration) -> Vec<PathBuf> {
    let recent = RECENT.lock();
    let matching = recent.iter().filter(|(at, path)| at.elapsed() < span && path.starts_with(dir));
    matching.map(|(_, path)| path.clone()).collect()
}

/// Counts a name as taken if the disk cannot tell.
fn exists(path: &Path) -> bool {
    !fs::symlink_metadata(path).is_err_and(|error| is_missing(&error))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn quarantine_never_replaces_an_earlier_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        for content in ["a", "b", "c"] {
            fs::write(&path, content).unwrap();
            assert_eq!(load(&path, 10, |bytes| serde_json::from_slice::<u32>(bytes)), None);
        }
        fs::write(&path, "d").unwrap();
        assert_matches!(try_keep(&path, &[], "damaged"), Err(QuarantineError::Full(_)));
        let kept: Vec<_> = list(dir.path()).iter().map(|path| fs::read_to_string(path).unwrap()).collect();
        assert_eq!(kept, ["a", "b", "c"]);
        assert_eq!(fs::read_to_string(&path).unwrap(), "d");
        assert_eq!(recent(dir.path(), Duration::MAX), list(dir.path()));
        assert!(recent(dir.path(), Duration::ZERO).is_empty());
    }

    #[test]
    fn directory_holds_a_limited_number_of_quarantined_files() {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..FILES_MAX {
            fs::write(dir.path().join(format!("{number}{MARK}1")), "").unwrap();
        }
        let path = dir.path().join("state");
        fs::write(&path, "").unwrap();
        assert_matches!(try_keep(&path, &[], "damaged"), Err(QuarantineError::Full(_)));
    }

    #[test]
    fn companion_file_moves_with_its_database() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["db", "db-wal"] {
            fs::write(dir.path().join(name), name).unwrap();
        }
        try_keep(&dir.path().join("db"), &["-wal", "-shm"], "damaged").unwrap();
        assert_eq!(list(dir.path()), ["db.quarantined-1", "db.quarantined-1-wal"].map(|name| dir.path().join(name)));
    }
}
