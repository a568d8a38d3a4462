//! Finds damage to a lane's state and its open log while the sink runs, and asks the sink to recover.
//!
//! Every function blocks on disk I/O. `dir` is a lane's directory.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::SystemTime;

use super::files::{EXTENSION, FilesError, PARTIAL};
use super::recovery;
use super::state::{self, CurrentFile, FileSinkState, StateError};
use crate::stored::loss::Loss;
use crate::stored::manifest::ManifestGuard;
use crate::stored::{FileError, FileKind, StoredFile, listing};
use tidegate_audit::LaneAudit;

/// The last commit to an open log that was then damaged. The sink stores the lost events a second time.
#[derive(Debug)]
pub struct LostCommit {
    pub log: CurrentFile,
    /// Has all events up to that commit.
    pub audit: LaneAudit,
    modified: SystemTime,
}

impl LostCommit {
    /// Reads the lane's lost commit into `known`, unless that is up to date.
    pub fn refresh(known: &mut Option<Self>, dir: &Path) {
        let path = dir.join(state::LOST_FILE);
        let modified = fs::metadata(&path).and_then(|file| file.modified()).ok();
        if modified != known.as_ref().map(|known| known.modified) {
            *known = modified.and_then(|modified| {
                let (state, checkpoint) = recovery::read_state(&path).ok()??;
                Some(Self { log: state.current?, audit: checkpoint.audit, modified })
            });
        }
    }

    /// Opens the damaged log that the sink has set aside, and returns it with what it was before.
    pub fn open_original(&self, dir: &Path) -> Option<(File, StoredFile)> {
        let stem = self.log.name.strip_suffix(EXTENSION)?;
        let is_original = |name: &String| name.starts_with(stem) && name.ends_with(recovery::SET_ASIDE);
        let content = File::open(dir.join(listing::names(dir).ok()?.into_iter().find(is_original)?)).ok()?;
        let written_ms = listing::modified_ms(&content.metadata().ok()?);
        let log = StoredFile::named(dir, self.log.name.clone(), FileKind::OpenLog)?;
        Some((content, StoredFile { bytes: self.log.committed, written_ms, ..log }))
    }
}

/// Verifies the state and the open log, and heals the manifest. Returns the damage, from which the sink then recovers.
pub fn check_state(dir: &Path) -> Result<Option<String>, FileError> {
    ManifestGuard::lock(dir)?.heal()?;
    let find = || find_damage(dir).map_err(io::Error::other).map_err(FileError::at(dir));
    // A commit can replace the audit's log between the reads of one look.
    let damage = if find()?.is_some() { find()? } else { None };
    if damage.is_some() {
        request_recovery(dir);
    }
    Ok(damage)
}

/// Makes the sink check its files before its next commit, or within seconds.
pub fn request_recovery(dir: &Path) {
    if let Err(error) = File::create(dir.join(state::CHECK_FILE)) {
        tracing::debug!(%error, "cannot ask the sink to check its files; it does so at its next start");
    }
}

/// Returns the loss of an open log that readers cannot find, and asks the sink to recover it.
pub fn lost_open_log(dir: &Path) -> Result<Option<Loss>, FileError> {
    let (log, reason) = match listing::lane_state(dir) {
        Some(state) if listing::open_log(dir, &state).is_some() || is_closed(dir, &state) => return Ok(None),
        Some(state) => {
            let log = |current: CurrentFile| {
                let log = StoredFile::named(dir, current.name, FileKind::OpenLog)?;
                let written_ms = fs::metadata(dir.join(state::FILE)).map_or(0, |state| listing::modified_ms(&state));
                Some(StoredFile { written_ms, ..log })
            };
            (state.current.and_then(log), "the file is missing")
        }
        None => {
            let log = |name: &String| StoredFile::find(dir, name.strip_suffix(PARTIAL)?.to_owned(), FileKind::OpenLog);
            (listing::names(dir)?.iter().find_map(log), "the sink's state cannot be read")
        }
    };
    let Some(log) = log else { return Ok(None) };
    request_recovery(dir);
    Ok(Some(Loss::within(&log, reason.to_owned())))
}

/// Returns the events of a damaged open log that the sink has not stored again yet. Ask before reading the lane.
///
/// The broker sends them first. So they count only until the sink begins a further log, and the audit has them then.
pub fn awaited_events(dir: &Path) -> Option<Loss> {
    let lost_path = dir.join(state::LOST_FILE);
    let lost_next = File::open(&lost_path).ok().and_then(state::peek)?.next;
    if listing::lane_state(dir)?.next > lost_next + 1 {
        return None;
    }
    let (lost_state, lost) = recovery::read_state(&lost_path).ok()??;
    let (_, current) = recovery::read_state(&dir.join(state::FILE)).ok()??;
    let delivered = |stream: &str| current.audit.summary(stream).map_or(0, |summary| summary.delivered);
    let events: u64 = lost.audit.summaries().map(|(stream, had)| had.delivered.saturating_sub(delivered(stream))).sum();
    if events == 0 {
        return None;
    }
    let log = StoredFile::named(dir, lost_state.current?.name, FileKind::OpenLog)?;
    let written_ms = listing::modified_ms(&fs::metadata(&lost_path).ok()?);
    let reason = "the file was damaged, and the sink is reading them again".to_owned();
    Some(Loss { events: Some(events), ..Loss::within(&StoredFile { written_ms, ..log }, reason) })
}

/// Returns whether the log of `state` has been closed. The base state is written before that.
fn is_closed(dir: &Path, state: &FileSinkState) -> bool {
    let base = || File::open(dir.join(state::BASE_FILE)).ok().and_then(state::peek);
    state.current.is_none() || base().is_some_and(|base| base.progress() > state.progress())
}

fn find_damage(dir: &Path) -> Result<Option<String>, FilesError> {
    let is_in_use = dir.join(state::FILE).exists();
    for path in [state::FILE, state::BASE_FILE].map(|name| dir.join(name)) {
        let state = match recovery::read_state(&path) {
            Ok(Some((state, _))) => state,
            Ok(None) if !is_in_use => continue,
            Ok(None) | Err(FilesError::State { reason: StateError::Damaged, .. }) => {
                return Ok(Some(format!("{} is damaged or missing", path.display())));
            }
            Err(error) => return Err(error),
        };
        let Some(current) = &state.current else { continue };
        let log = dir.join(format!("{}{PARTIAL}", current.name));
        if !recovery::is_intact(&log, current)? && !is_closed(dir, &state) {
            return Ok(Some(format!("{} is damaged or missing", log.display())));
        }
    }
    Ok(None)
}
