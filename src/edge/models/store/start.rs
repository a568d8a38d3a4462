//! Opens the model store at startup, cleans up after a crash, and checks that each active version exists.

use std::collections::BTreeSet;
use std::path::Path;

use super::active::Active;
use super::busy::Busy;
use super::disk::{Disk, Files};
use super::error::At as _;
use super::shelf::Shelf;
use super::{Proofs, Store, StoreError};
use tidegate_common::sys::files::{self, DirLock};
use tidegate_fleet::manifest::Name;

/// Subdirectory of the data directory that holds the models.
pub const DIR: &str = "models";

/// Damage found while opening the model store, which should be reported to the operator.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Found {
    /// The active version's file is missing or has the wrong size.
    #[error(
        "the active version {version} of {name} is damaged, so {} is active now; check the disk", version_or_none(*now)
    )]
    Damaged { name: Name, version: u64, now: Option<u64> },
    #[error(
        "the record of the active version of {name} is damaged, so {} is assumed to be active; check the disk",
        version_or_none(*now)
    )]
    RecordDamaged { name: Name, now: Option<u64> },
}

fn version_or_none(version: Option<u64>) -> String {
    version.map_or_else(|| "no version".to_owned(), |version| format!("version {version}"))
}

impl Store<Files> {
    /// Locks and opens the model store under `data_dir`, with a size limit of `bytes_max`.
    pub fn open(data_dir: &Path, bytes_max: u64) -> Result<(Self, Vec<Found>), StoreError> {
        let dir = data_dir.join(DIR);
        files::create_dir_durable(&dir).at(&dir)?;
        let lock = DirLock::claim(&dir).at(&dir)?.ok_or_else(|| StoreError::InUse(dir.clone()))?;
        Self::start(Files, &dir, bytes_max, Some(lock))
    }
}

impl<D: Disk> Store<D> {
    /// Opens the model store in `dir`. The caller must hold the directory lock.
    pub fn start(disk: D, dir: &Path, bytes_max: u64, lock: Option<DirLock>) -> Result<(Self, Vec<Found>), StoreError> {
        let (proven, damaged, busy) = (Proofs::default(), BTreeSet::new(), Busy::default());
        let store = Self { disk, dir: dir.to_owned(), bytes_max, proven, damaged, busy, _lock: lock };
        let mut found = Vec::new();
        for name in store.names()? {
            let shelf = store.shelf(&name)?;
            shelf.tidy(&store.disk).at(&shelf.dir)?;
            let (active, told) = look(&name, &shelf);
            shelf.set_active(&store.disk, active).at(&shelf.dir)?;
            found.extend(told);
        }
        Ok((store, found))
    }
}

/// Returns the record without any damaged versions, and the damage that was found.
fn look(name: &Name, shelf: &Shelf) -> (Active, Vec<Found>) {
    let said = shelf.active();
    let active = said.restricted(|version| shelf.versions.get(&version).is_some_and(|held| held.sized));
    let (name, now) = (name.clone(), active.current);
    let mut found = Vec::new();
    if shelf.record.is_none() {
        found.push(Found::RecordDamaged { name: name.clone(), now });
    }
    if let Some(version) = said.current.filter(|_| said.current != now) {
        found.push(Found::Damaged { name, version, now });
    }
    (active, found)
}
