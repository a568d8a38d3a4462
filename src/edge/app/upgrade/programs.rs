//! The directory `programs` in the data directory: the [`UpgradeState`], and each program under its hash. All functions
//! block on disk I/O.
//!
//! The *launcher* is the installed program. It reads the state to choose a release: the one on trial, the *committed*
//! one that has passed its trial, or the previous one.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::running_build;
use super::state::UpgradeState;
use tidegate_common::sys::run::RELEASE_VARIABLE;
use tidegate_common::sys::state_file::{ReadError, StateFormat};
use tidegate_common::sys::{files, quarantine};
use tidegate_fleet::artifact::TrustStore;
use tidegate_fleet::hash::{Hash, Hasher};

const STATE: &str = "state";
/// Enough for a release and its manifest of the maximum size.
const STATE_FORMAT: StateFormat = StateFormat::new("upgrade", 1, 512 << 10);

#[derive(Clone, Debug)]
pub struct Programs(PathBuf);

impl Programs {
    pub fn of(data_dir: &Path) -> Self {
        Self(data_dir.join("programs"))
    }

    pub fn data_dir(&self) -> &Path {
        self.0.parent().unwrap_or(&self.0)
    }

    /// Returns whether the directory exists and belongs to this user. Root must not run what the service can write.
    pub fn is_owned_by_this_user(&self) -> bool {
        let Ok(metadata) = fs::symlink_metadata(&self.0) else { return false };
        metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw()
    }

    /// Reads the state for a caller that only chooses what to run. Without it, the installed program runs.
    ///
    /// [`Self::fallback`] reports a state that cannot be read, and [`Self::prune`] then deletes nothing.
    pub fn state(&self) -> UpgradeState {
        self.read_state().unwrap_or_default()
    }

    fn read_state(&self) -> Result<UpgradeState, ReadError> {
        Ok(STATE_FORMAT.read(&self.0.join(STATE))?.unwrap_or_default())
    }

    /// Changes the state durably, and returns it. The launcher and its child take turns.
    pub fn update(&self, change: impl FnOnce(&mut UpgradeState)) -> io::Result<UpgradeState> {
        files::create_dir_durable(&self.0)?;
        let _lock = files::lock_dir(&self.0)?;
        let read = match self.read_state() {
            // The file may be intact, so it must not be replaced.
            Err(error) if error.may_pass() => return Err(io::Error::other(error)),
            read => read,
        };
        let before = read.as_ref().cloned().unwrap_or_default();
        let mut state = before.clone();
        change(&mut state);
        if state != before {
            if let Err(error) = read {
                quarantine::keep(&self.0.join(STATE), error);
            }
            STATE_FORMAT.write(&self.0.join(STATE), &state)?;
        }
        Ok(state)
    }

    pub fn path(&self, program: Hash) -> PathBuf {
        self.0.join(program.to_string())
    }

    /// Returns whether the file of `program` exists and has that hash.
    pub fn is_intact(&self, program: Hash) -> bool {
        hash_of(&self.path(program)).is_ok_and(|found| found == program)
    }

    pub fn add(&self, hash: Hash, program: &[u8]) -> io::Result<()> {
        files::create_dir_durable(&self.0)?;
        files::replace_private(&self.path(hash), program, 0o700)
    }

    /// Deletes the programs that the state does not name, unless the state cannot be read.
    pub fn prune(&self) {
        let Ok(state) = self.read_state() else { return };
        files::sync_inherited(&self.0.join(STATE));
        // A quarantined state may name any program. Only a newly committed release replaces them.
        if state.committed.is_none() && !quarantine::list(&self.0).is_empty() {
            return;
        }
        let kept: Vec<PathBuf> = state.files().map(|hash| self.path(hash)).collect();
        let Ok(entries) = fs::read_dir(&self.0) else { return };
        for entry in entries.flatten() {
            let is_state = entry.file_name().to_string_lossy().starts_with(STATE);
            if !is_state && !kept.contains(&entry.path()) {
                // A file that stays only takes space.
                let _ = fs::remove_file(entry.path());
            }
        }
    }

    /// Notes that this process has started well.
    pub fn clear_failed_starts(&self) {
        if self.state().failed_starts > 0
            && let Err(error) = self.update(|state| state.failed_starts = 0)
        {
            tracing::warn!(%error, "cannot note that this release has started well");
        }
    }

    /// Returns whether this process is a release that the launcher would not start with `trust`.
    pub fn runs_untrusted(&self, trust: &TrustStore) -> bool {
        let is_release = std::env::var_os(RELEASE_VARIABLE).is_some();
        if !is_release {
            return false;
        }
        let Ok(state) = self.read_state() else { return true };
        let on_trial = state.on_trial().map(|candidate| candidate.program);
        let mut programs = [on_trial, state.committed, state.previous].into_iter().flatten();
        let running = programs.find(|program| program.build == running_build());
        running.is_some_and(|program| !program.is_trusted(trust))
    }

    /// Returns why this process is neither the committed release nor the one on trial, if that is so.
    pub fn fallback(&self) -> Option<String> {
        let state = match self.read_state() {
            Ok(state) => state,
            Err(error) => {
                return Some(format!(
                    "cannot read {}: {error}; run \"tidegate release rollout\" again",
                    self.0.join(STATE).display()
                ));
            }
        };
        let committed = state.committed?;
        if committed.build == running_build() || state.on_trial().is_some() {
            return None;
        }
        Some(format!(
            "version {} is damaged or failed to start, its release key is revoked, or downlink.upgrades is off; run \
             \"tidegate release rollout {}\" again, with a release of a trusted key",
            committed.build, committed.build.version
        ))
    }
}

pub fn hash_of(file: &Path) -> io::Result<Hash> {
    let mut reader = BufReader::with_capacity(256 << 10, File::open(file)?);
    let mut hasher = Hasher::default();
    loop {
        let bytes = reader.fill_buf()?;
        let count = bytes.len();
        if count == 0 {
            return Ok(hasher.hash());
        }
        hasher.update(bytes);
        reader.consume(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn unreadable_upgrade_state_costs_neither_programs_nor_itself() {
        let dir = tempfile::tempdir().unwrap();
        let programs = Programs::of(dir.path());
        let hash = Hasher::default().hash();
        programs.add(hash, b"").unwrap();
        let later = r#"{"candidate":"of a later version"}"#;
        fs::write(programs.0.join(STATE), later).unwrap();
        programs.prune();
        assert!(programs.is_intact(hash));
        programs.update(|state| state.failed_starts = 1).unwrap();
        assert_eq!(fs::read_to_string(programs.0.join("state.quarantined-1")).unwrap(), later);
        programs.prune();
        assert!(programs.is_intact(hash), "the quarantined state may name it");
    }

    #[test]
    fn unreadable_upgrade_state_is_reported_and_not_replaced_after_an_io_error() {
        let dir = tempfile::tempdir().unwrap();
        let programs = Programs::of(dir.path());
        assert_eq!(programs.fallback(), None);
        fs::create_dir_all(programs.0.join(STATE)).unwrap();
        assert!(programs.fallback().unwrap().starts_with("cannot read"));
        assert!(programs.update(|state| state.failed_starts = 1).is_err());
        assert!(programs.0.join(STATE).is_dir());
    }

    #[test]
    fn upgrade_state_keeps_its_format() {
        Sample::named("upgrade.json").check_state_file::<UpgradeState>(STATE_FORMAT, Unknown::FieldsIgnored);
    }

    #[test]
    fn launcher_keeps_the_fields_of_later_releases() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("programs/state");
        fs::create_dir(dir.path().join("programs")).unwrap();
        STATE_FORMAT.write(&file, &serde_json::json!({ "later": [7] })).unwrap();
        Programs::of(dir.path()).update(|state| state.failed_starts = 1).unwrap();
        let state: serde_json::Value = STATE_FORMAT.read(&file).unwrap().unwrap();
        assert_eq!((state["failed_starts"].as_u64(), state["later"][0].as_u64()), (Some(1), Some(7)));
    }
}
