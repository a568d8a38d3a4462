//! Creates and reopens the files of partial versions, and turns damaged versions back into partial ones.

use std::io;
use std::path::Path;

use super::disk::{self, Disk};
use super::error::At as _;
use super::shelf::{self, DATA, INDEX, MANIFEST, MODEL, Shelf};
use super::{Store, StoreError, Version};
use tidegate_fleet::index::INDEX_BYTES_MAX;
use tidegate_fleet::manifest::{Manifest, Signed};

impl<D: Disk> Store<D> {
    /// Returns whether `dir` has exactly this manifest and index, in which case its valid chunks can be reused.
    pub(super) fn is_of(&self, dir: &Path, manifest: &[u8], index: &[u8]) -> bool {
        let found = shelf::manifest(&self.disk, dir).ok();
        let same_index = || disk::read(&self.disk, &dir.join(INDEX), INDEX_BYTES_MAX).ok().flatten();
        found.as_deref() == Some(manifest) && same_index().as_deref() == Some(index)
    }

    /// Replaces the stored manifest with the newly signed one, because the key of the old signature may have been
    /// revoked.
    pub(super) fn renew(&self, dir: &Path, signed: &Signed) -> Result<(), StoreError> {
        let bytes = signed.envelope().encode().into_bytes();
        if shelf::manifest(&self.disk, dir).is_ok_and(|found| found == bytes) {
            return Ok(());
        }
        disk::replace(&self.disk, dir, MANIFEST, &bytes).at(dir)
    }

    /// Durably creates the directory of a partial version, with the data file preallocated to its final size.
    pub(super) fn create(
        &self,
        shelf: &Shelf,
        dir: &Path,
        manifest: &Manifest,
        files: [(&str, &[u8]); 2],
    ) -> io::Result<D::File> {
        self.disk.create_dir(&self.dir)?;
        self.disk.create_dir(&shelf.dir)?;
        self.disk.sync_dir(&self.dir)?;
        self.disk.create_dir(dir)?;
        let data = self.disk.create(&dir.join(DATA))?;
        self.disk.allocate(&data, manifest.size)?;
        self.disk.sync(&data)?;
        for (name, bytes) in files {
            disk::replace(&self.disk, dir, name, bytes)?;
        }
        self.disk.sync_dir(&shelf.dir)?;
        Ok(data)
    }

    /// Reopens the data file of a partial version, repairing any state that a crash during creation or completion may
    /// have left.
    pub(super) fn reopen(&self, dir: &Path, manifest: &Manifest) -> io::Result<D::File> {
        let data = match disk::if_there(self.disk.open_to_write(&dir.join(DATA)))? {
            Some(data) => data,
            None => match disk::if_there(self.disk.rename(&dir.join(MODEL), &dir.join(DATA)))? {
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

    /// Turns a damaged version back into a partial one, so that its intact chunks need not be downloaded again.
    ///
    /// If the version was active, the previous one becomes active, if there is one.
    pub(super) fn take_back(&mut self, shelf: &Shelf, this: &Version) -> Result<Shelf, StoreError> {
        let version = this.1;
        let (dir, partial) = (shelf.version_dir(version), shelf.partial_dir(version));
        let usable = |other: u64| other != version && shelf.versions.get(&other).is_some_and(|held| held.sized);
        shelf.set_active(&self.disk, shelf.active().restricted(usable)).at(&shelf.dir)?;
        if shelf.partials.contains_key(&version) {
            shelf.remove(&self.disk, &partial).at(&partial)?;
        }
        self.disk.rename(&dir, &partial).at(&dir)?;
        self.disk.sync_dir(&shelf.dir).at(&shelf.dir)?;
        self.damaged.remove(this);
        self.proven.remove(this);
        self.shelf(&this.0)
    }
}
