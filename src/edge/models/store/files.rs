//! Creates and reopens the files of partial versions, and turns damaged versions back into partial ones.

use std::io;
use std::path::Path;

use super::disk::{self, Disk};
use super::error::WithPath as _;
use super::model_dir::{self, DATA, INDEX, MANIFEST, MODEL, ModelDir};
use super::{ModelStore, StoreError, Version};
use tidegate_fleet::index::INDEX_BYTES_MAX;
use tidegate_fleet::manifest::{Manifest, SignedManifest};

impl<D: Disk> ModelStore<D> {
    /// Returns whether the manifest and chunk index stored in `dir` equal the given ones. If so, the chunks already
    /// downloaded there can be reused.
    pub(super) fn has_header(&self, dir: &Path, manifest: &[u8], index: &[u8]) -> bool {
        let found = model_dir::manifest(&self.disk, dir).ok();
        let same_index = || disk::read(&self.disk, &dir.join(INDEX), INDEX_BYTES_MAX).ok().flatten();
        found.as_deref() == Some(manifest) && same_index().as_deref() == Some(index)
    }

    /// Overwrites a model's stored manifest with a re-signed copy. The key that signed the old copy may have been
    /// revoked.
    pub(super) fn update_signature(&self, dir: &Path, signed: &SignedManifest) -> Result<(), StoreError> {
        let bytes = signed.envelope().encode().into_bytes();
        if model_dir::manifest(&self.disk, dir).is_ok_and(|found| found == bytes) {
            return Ok(());
        }
        disk::replace(&self.disk, dir, MANIFEST, &bytes).with_path(dir)
    }

    /// Durably creates the directory of a partial version, with the data file preallocated to its final size.
    pub(super) fn create(
        &self,
        model_dir: &ModelDir,
        dir: &Path,
        manifest: &Manifest,
        files: [(&str, &[u8]); 2],
    ) -> io::Result<D::File> {
        self.disk.create_dir(&self.dir)?;
        self.disk.create_dir(&model_dir.dir)?;
        self.disk.sync_dir(&self.dir)?;
        self.disk.create_dir(dir)?;
        let data = self.disk.create(&dir.join(DATA))?;
        self.disk.allocate(&data, manifest.size)?;
        self.disk.sync(&data)?;
        for (name, bytes) in files {
            disk::replace(&self.disk, dir, name, bytes)?;
        }
        self.disk.sync_dir(&model_dir.dir)?;
        Ok(data)
    }

    /// Reopens a partially downloaded model file, repairing any inconsistency left by a crash while it was being
    /// created or finalized.
    pub(super) fn reopen(&self, dir: &Path, manifest: &Manifest) -> io::Result<D::File> {
        let data = match disk::if_exists(self.disk.open_to_write(&dir.join(DATA)))? {
            Some(data) => data,
            None => match disk::if_exists(self.disk.rename(&dir.join(MODEL), &dir.join(DATA)))? {
                Some(()) => {
                    self.disk.sync_dir(dir)?;
                    self.disk.open_to_write(&dir.join(DATA))?
                }
                None => self.disk.create(&dir.join(DATA))?,
            },
        };
        if self.disk.length(&data)? != manifest.size {
            self.disk.allocate(&data, manifest.size)?;
        }
        self.disk.sync_dir(dir)?;
        Ok(data)
    }

    /// Marks a corrupted model version as partially downloaded, so that only its damaged chunks are downloaded again.
    ///
    /// If the version was active, the previous one becomes active, if there is one.
    pub(super) fn demote_to_partial(&mut self, model_dir: &ModelDir, this: &Version) -> Result<ModelDir, StoreError> {
        let version = this.1;
        let dir = model_dir.version_dir(version);
        let partial = model_dir.partial_dir(version);
        let usable = |other: u64| other != version && model_dir.is_complete(other);
        model_dir.set_active(&self.disk, model_dir.active().restricted(usable)).with_path(&model_dir.dir)?;
        if model_dir.partials.contains_key(&version) {
            model_dir.remove(&self.disk, &partial).with_path(&partial)?;
        }
        self.disk.rename(&dir, &partial).with_path(&dir)?;
        self.disk.sync_dir(&model_dir.dir).with_path(&model_dir.dir)?;
        self.damaged.remove(this);
        self.verified.remove(this);
        self.model_dir(&this.0)
    }
}
