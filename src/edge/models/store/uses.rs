//! Store operations for the shadow role and for deactivating a model, plus lookups of stored versions.

use std::path::PathBuf;

use super::active::Active;
use super::disk::Disk;
use super::error::At as _;
use super::shelf::{self, MODEL};
use super::{Proven, Store, StoreError};
use tidegate_fleet::manifest::Name;
use tidegate_fleet::pack::Head;

impl<D: Disk> Store<D> {
    /// Returns the unverified manifest and index of a complete or partial version, or `None` if they are missing or
    /// unreadable.
    pub fn head(&self, name: &Name, version: u64) -> Option<Head> {
        let shelf = self.shelf(name).ok()?;
        let dir = match shelf.versions.contains_key(&version) {
            true => shelf.version_dir(version),
            false => shelf.partial_dir(version),
        };
        let manifest = shelf::manifest(&self.disk, &dir).ok()?;
        Some(Head { manifest, index: shelf::index(&self.disk, &dir)? })
    }

    /// Returns the proof for a version if this process has already verified it.
    pub fn known(&self, name: &Name, version: u64) -> Option<Proven> {
        let name = name.clone();
        let this = (name, version);
        self.proven.has(&this).then_some(Proven { name: this.0, version })
    }

    /// Returns the path of a complete version's model file.
    pub fn version_path(&self, name: &Name, version: u64) -> PathBuf {
        self.dir.join(name.as_str()).join(version.to_string()).join(MODEL)
    }

    /// Deactivates the model and clears its rollback history.
    pub fn deactivate(&mut self, name: &Name) -> Result<(), StoreError> {
        let shelf = self.shelf(name)?;
        if shelf.versions.is_empty() && shelf.link.is_none() && shelf.active() == Active::default() {
            return Ok(()); // nothing was ever active, and the directory may not exist
        }
        shelf.set_active(&self.disk, Active::default()).at(&shelf.dir)
    }

    /// Points the `shadow` symlink at a verified version, or removes it.
    pub fn set_shadow(&mut self, name: &Name, to: Option<&Proven>) -> Result<(), StoreError> {
        let shelf = self.shelf(name)?;
        if let Some(proven) = to {
            let (version, this) = (proven.version, (name.clone(), proven.version));
            if !self.proven.has(&this) || proven.name != *name || !shelf.versions.contains_key(&version) {
                return Err(StoreError::Missing { name: name.clone(), version });
            }
        } else if shelf.shadow.is_none() {
            return Ok(());
        }
        shelf.set_shadow(&self.disk, to.map(Proven::version)).at(&shelf.dir)
    }
}
