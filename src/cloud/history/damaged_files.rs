//! Quarantines the damaged files of closed periods, and goes on with what is intact. Every function blocks on disk I/O.
//!
//! The quarantined file is the record of the loss, as that of a database is. So the same copy of the backup heals both.

use std::fs;
use std::path::{Path, PathBuf};

use super::database::period_file::PeriodFile;
use super::database::{Database, checksum};
use super::{History, HistoryError, safekeeping};
use tidegate_common::sys::quarantine;

/// Number of files that are quarantined at once. If there are more, and none is intact, that points to a fault of the whole
/// folder, which may pass. The database is then quarantined instead, and the files stay as they are.
pub const DAMAGED_FILES_MAX: usize = 8;

/// Notes the files that are missing or cut. Reads them all if they have at most `read_bytes_max`.
pub fn find(history: &History, database: &Database, read_bytes_max: u64) -> Result<(), HistoryError> {
    let mut files = database.period_files()?;
    if files.iter().map(|file| file.bytes).sum::<u64>() > read_bytes_max {
        files.retain(|file| !file.has_right_size());
    }
    let damaged = only_damaged(files)?;
    history.damaged_files.lock().extend(damaged.into_iter().map(|file| file.path));
    Ok(())
}

/// Salvages the noted files. Only the follower may call this, at a point where it may commit.
pub fn salvage(history: &History, database: &mut Database) -> Result<(), HistoryError> {
    let noted = history.damaged_files.lock().clone();
    if noted.is_empty() {
        return Ok(());
    }
    let mut files = database.period_files()?;
    let listed_count = files.len();
    files.retain(|file| noted.contains(&file.path));
    let files = only_damaged(files)?;
    if files.len() > DAMAGED_FILES_MAX && files.len() == listed_count {
        return Err(checksum::damage(format!("{} files of its periods are damaged or missing", files.len())).into());
    }
    files.iter().take(DAMAGED_FILES_MAX).try_for_each(|file| keep(&history.dir, file))?;
    history.list_quarantined();
    for file in &files {
        database.closer().salvage(file)?;
    }
    database.commit()?;
    history.damaged_files.lock().retain(|path| !noted.contains(path));
    Ok(())
}

/// Reads all `files`, and returns those that are damaged or missing.
pub fn only_damaged(files: Vec<PeriodFile>) -> Result<Vec<PeriodFile>, HistoryError> {
    let mut damaged = Vec::new();
    for file in files {
        if !file.is_intact(&mut |_| true)? {
            damaged.push(file);
        }
    }
    Ok(damaged)
}

/// Quarantines a link to `file` in `dir`. The file itself must stay until the database no longer lists it.
pub fn keep(dir: &Path, file: &PeriodFile) -> Result<(), HistoryError> {
    if !safekeeping::quarantined(dir, &file.name()).is_empty() {
        return Ok(());
    }
    let link = dir.join(file.name());
    if fs::hard_link(&file.path, &link).is_err() && !link.exists() {
        // The empty file stands for the loss.
        fs::write(&link, "")?;
    }
    Ok(quarantine::try_keep(&link, &[], "it is damaged or missing")?)
}

pub fn quarantined(dir: &Path) -> Vec<PathBuf> {
    let mut paths = quarantine::list(dir);
    paths.retain(|path| path.with_extension("").extension().is_some_and(|extension| extension == "parquet"));
    paths
}
