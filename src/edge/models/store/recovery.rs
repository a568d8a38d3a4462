//! Opens the model store at startup, cleans up after a crash, and checks that each active version exists.

use std::collections::BTreeSet;
use std::path::Path;

use super::active::ActiveRecord;
use super::assembly_lock::AssemblyLocks;
use super::disk::{Disk, Files};
use super::error::WithPath as _;
use super::model_dir::ModelDir;
use super::{ModelStore, StoreError, VerifiedVersions};
use tidegate_common::sys::files::{self, DirLock};
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::model_layout::DIR;

/// Damage found while opening the model store, which should be reported to the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StartupFinding {
    /// The active version's file is missing or has the wrong size.
    #[error(
        "the active version {version} of {name} is damaged, so {} is active now; check the disk", version_or_none(*now)
    )]
    Damaged { name: ModelName, version: u64, now: Option<u64> },
    #[error(
        "the file that records the active version of model {name} is damaged, so {} is assumed to be active; check \
         the disk",
        version_or_none(*now)
    )]
    RecordDamaged { name: ModelName, now: Option<u64> },
}

fn version_or_none(version: Option<u64>) -> String {
    version.map_or_else(|| "no version".to_owned(), |version| format!("version {version}"))
}

impl ModelStore<Files> {
    /// Locks and opens the model store under `data_dir`, with a size limit of `bytes_max`.
    pub fn open(data_dir: &Path, bytes_max: u64) -> Result<(Self, Vec<StartupFinding>), StoreError> {
        let dir = data_dir.join(DIR);
        files::create_dir_durable(&dir).with_path(&dir)?;
        let lock = DirLock::claim(&dir).with_path(&dir)?.ok_or_else(|| StoreError::InUse(dir.clone()))?;
        Self::start(Files, &dir, bytes_max, Some(lock))
    }
}

impl<D: Disk> ModelStore<D> {
    /// Opens the model store in `dir`. The caller must hold the directory lock.
    pub fn start(
        disk: D,
        dir: &Path,
        bytes_max: u64,
        lock: Option<DirLock>,
    ) -> Result<(Self, Vec<StartupFinding>), StoreError> {
        let verified = VerifiedVersions::default();
        let damaged = BTreeSet::new();
        let assembly_locks = AssemblyLocks::default();
        let store = Self { disk, dir: dir.to_owned(), bytes_max, verified, damaged, assembly_locks, _lock: lock };
        let mut found = Vec::new();
        for name in store.names()? {
            let model_dir = store.model_dir(&name)?;
            model_dir.remove_leftovers(&store.disk).with_path(&model_dir.dir)?;
            let (active, findings) = check_active(&name, &model_dir);
            model_dir.quarantine_unusable_record(&store.disk);
            model_dir.set_active(&store.disk, active).with_path(&model_dir.dir)?;
            found.extend(findings);
        }
        Ok((store, found))
    }
}

/// Checks a model's active and rollback versions. Returns the [`ActiveRecord`] without the damaged ones, and the damage
/// that was found.
fn check_active(name: &ModelName, model_dir: &ModelDir) -> (ActiveRecord, Vec<StartupFinding>) {
    let recorded = model_dir.active();
    let active = recorded.restricted(|version| model_dir.is_complete(version));
    let name = name.clone();
    let now = active.current;
    let mut found = Vec::new();
    if model_dir.record.is_none() {
        found.push(StartupFinding::RecordDamaged { name: name.clone(), now });
    }
    if let Some(version) = recorded.current.filter(|_| recorded.current != now) {
        found.push(StartupFinding::Damaged { name, version, now });
    }
    (active, found)
}
