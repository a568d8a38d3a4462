//! Store operations for the shadow role and for deactivating a model, plus lookups of stored versions.

use std::path::PathBuf;

use super::active::ActiveRecord;
use super::disk::Disk;
use super::error::WithPath as _;
use super::model_dir::{self, MODEL};
use super::{ModelStore, StoreError, VerifiedVersion};
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::pack::PackHeader;

impl<D: Disk> ModelStore<D> {
    /// Returns the unverified manifest and index of a complete or partial version, or `None` if they are missing or
    /// unreadable.
    pub fn header(&self, name: &ModelName, version: u64) -> Option<PackHeader> {
        let model_dir = self.model_dir(name).ok()?;
        let dir = match model_dir.versions.contains_key(&version) {
            true => model_dir.version_dir(version),
            false => model_dir.partial_dir(version),
        };
        let manifest = model_dir::manifest(&self.disk, &dir).ok()?;
        Some(PackHeader { manifest, index: model_dir::index(&self.disk, &dir)? })
    }

    /// Returns a [`VerifiedVersion`] without reading the disk, if this process has already verified the version.
    pub fn verified(&self, name: &ModelName, version: u64) -> Option<VerifiedVersion> {
        let name = name.clone();
        let this = (name, version);
        self.verified.has(&this).then_some(VerifiedVersion { name: this.0, version })
    }

    /// Returns the path of a complete version's model file.
    pub fn version_path(&self, name: &ModelName, version: u64) -> PathBuf {
        self.dir.join(name.as_str()).join(version.to_string()).join(MODEL)
    }

    /// Deactivates the model and clears its rollback history.
    pub fn deactivate(&mut self, name: &ModelName) -> Result<(), StoreError> {
        let model_dir = self.model_dir(name)?;
        if model_dir.versions.is_empty() && model_dir.link.is_none() && model_dir.active() == ActiveRecord::default() {
            return Ok(()); // nothing was ever active, and the directory may not exist
        }
        model_dir.set_active(&self.disk, ActiveRecord::default()).with_path(&model_dir.dir)
    }

    /// Points the `shadow` symlink at a verified version, or removes it.
    pub fn set_shadow(&mut self, name: &ModelName, to: Option<&VerifiedVersion>) -> Result<(), StoreError> {
        let model_dir = self.model_dir(name)?;
        if let Some(verified) = to {
            let (version, this) = (verified.version, (name.clone(), verified.version));
            if !self.verified.has(&this) || verified.name != *name || !model_dir.versions.contains_key(&version) {
                return Err(StoreError::Missing { name: name.clone(), version });
            }
        } else if model_dir.shadow.is_none() {
            return Ok(());
        }
        model_dir.set_shadow(&self.disk, to.map(VerifiedVersion::version)).with_path(&model_dir.dir)
    }
}
