//! Checks the small files in which the server keeps its state. Every function blocks.
//!
//! Their owners read them only at the start, and then write them from memory. Most repeat what a topic has, so no copy
//! from the backup replaces those: it could be older than the removal of an operator.

use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use super::copies::BackupCopies;
use super::{ACCEPT, ScrubError};
use tidegate_api::damage;
use tidegate_cloud_config::CloudConfig;
use tidegate_common::sys::state_file::{FormatError, StateFormat};
use tidegate_common::sys::{files, quarantine, retention_clock, tasks};
use tidegate_store::stored::listing;

const ALERTS_FILE: &str = "alerts.json";
const ALERTS_KIND: &str = "alerts";
const SESSIONS: &str = "sessions";

/// The name of each file, or its start up to a hyphen, and the kind in its header.
const KINDS: [(&str, &str); 11] = [
    (ALERTS_FILE, ALERTS_KIND),
    ("backup", "backup"),
    ("disconnected", "disconnected"),
    ("erased-files-", "erased-files"),
    ("erasures-", "erasures"),
    ("operators-", "operators"),
    ("reports-", "reports"),
    (retention_clock::FILE, retention_clock::FILE),
    ("revocations-", "revocations"),
    (SESSIONS, SESSIONS),
    ("term", "term"),
];

const FILE_BYTES_MAX: u64 = 1 << 30;
/// A backup that does not answer holds the server's start back for this long.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
const WRITTEN_AGAIN: &str = "the file was damaged; the server writes it again";

pub fn alerts_path(config: &CloudConfig) -> Option<PathBuf> {
    Some(config.history_dir()?.join(ALERTS_FILE))
}

pub fn check_running(config: &CloudConfig) {
    for (path, _) in quarantine_damaged(config) {
        damage::healed(path, WRITTEN_AGAIN);
    }
}

/// Syncs and heals the files before their owners read them. `known_alerts` is where the state of the alerts was last
/// seen.
pub fn check_stopped(config: &CloudConfig, known_alerts: Option<&Path>) {
    for (path, _) in list(config) {
        files::sync_inherited(&path);
    }
    // The embedded broker has started before.
    let broker_clock = config.broker.dir.join(retention_clock::FILE);
    if just_quarantined(&broker_clock).is_some() {
        damage::healed(broker_clock, WRITTEN_AGAIN);
    }
    let mut lost = Vec::new();
    if let Some(path) = alerts_path(config).filter(|path| known_alerts == Some(path) && !path.exists()) {
        lost.push((path, ALERTS_KIND));
    }
    lost.extend(quarantine_damaged(config));
    for (path, kind) in lost {
        let is_derived = kind != ALERTS_KIND && kind != retention_clock::FILE;
        let copy = if is_derived { None } else { fetch_in_time(config, &path, kind) };
        if copy.is_some_and(|copy| files::replace_private(&path, &copy, 0o600).is_ok()) {
            // A quarantined file would still tell of a loss. If it cannot be deleted, `doctor` names it.
            if let Some(kept) = just_quarantined(&path) {
                let _ = files::remove_if_exists(&kept);
            }
            damage::healed(path, "the file was damaged or missing; it is back from the backup");
        } else if kind == ALERTS_KIND {
            let text = "the file was damaged or missing, so the silences, acknowledgments and past alerts are lost";
            damage::report(path, text, ACCEPT);
        } else if kind == SESSIONS {
            damage::healed(path, "the file was damaged, so everybody has to sign in to the console again");
        } else {
            damage::healed(path, WRITTEN_AGAIN);
        }
    }
}

/// Returns the name under which this process has quarantined `path`.
fn just_quarantined(path: &Path) -> Option<PathBuf> {
    quarantine::recent(path.parent()?, Duration::MAX).into_iter().find(|kept| kept.with_extension("") == path)
}

/// Returns the path and the kind of each state file.
fn list(config: &CloudConfig) -> Vec<(PathBuf, &'static str)> {
    let broker_dir = config.is_embedded.then(|| config.broker.dir.clone());
    let mut found = Vec::new();
    for dir in [Some(config.cloud.data_dir.clone()), config.history_dir(), broker_dir].into_iter().flatten() {
        for name in listing::names(&dir).unwrap_or_default() {
            found.extend(kind_of(&name).map(|kind| (dir.join(name), kind)));
        }
    }
    found
}

/// Returns the path and the kind of each damaged file.
fn quarantine_damaged(config: &CloudConfig) -> Vec<(PathBuf, &'static str)> {
    let mut found = Vec::new();
    for (path, kind) in list(config) {
        // The first read may have met a write in place.
        if (0..2).all(|_| is_damaged(&path, kind)) {
            quarantine::keep(&path, FormatError::Damaged);
            found.push((path, kind));
        }
    }
    found
}

/// A name with a dot is that of a temporary or quarantined file, or of one that is not ours.
fn kind_of(name: &str) -> Option<&'static str> {
    let fits = |known: &str| name == known || (known.ends_with('-') && name.starts_with(known) && !name.contains('.'));
    KINDS.iter().find(|(known, _)| fits(known)).map(|(_, kind)| *kind)
}

fn is_damaged(path: &Path, kind: &'static str) -> bool {
    match files::read_regular(path, FILE_BYTES_MAX) {
        Ok(bytes) => !has_checksum(&bytes, kind),
        Err(error) => files::is_bad_sector(&error),
    }
}

/// The version is for the file's owner to judge.
fn has_checksum(bytes: &[u8], kind: &'static str) -> bool {
    StateFormat::new(kind, 1, FILE_BYTES_MAX).decode(bytes) != Err(FormatError::Damaged)
}

fn fetch_in_time(config: &CloudConfig, path: &Path, kind: &'static str) -> Option<Vec<u8>> {
    let config = config.clone();
    let path = path.to_owned();
    let (sender, receiver) = mpsc::channel();
    tasks::thread("scrub fetch", move || sender.send(fetch(&config, &path, kind)).is_ok()).ok()?;
    let fetched = receiver.recv_timeout(FETCH_TIMEOUT).ok()?;
    fetched.inspect_err(|error| tracing::warn!(%error, "cannot read a state file from the backup")).ok()?
}

fn fetch(config: &CloudConfig, path: &Path, kind: &'static str) -> Result<Option<Vec<u8>>, ScrubError> {
    let mut bytes = Vec::new();
    let is_found = BackupCopies::open(config)?.offer(path, |write| {
        bytes.clear();
        write(&mut bytes)?;
        Ok(has_checksum(&bytes, kind))
    })?;
    Ok(is_found.then_some(bytes))
}
