//! Stores a gateway's models on disk: assembles them from pieces, verifies them and activates them atomically.
//!
//! ```text
//! prepare ─► PartialVersion ─ write, commit ─► finish ─► VerifiedVersion ─► activate ─► current/model
//!   │            ▲  pieces, in any order         │            ▲                            │
//!   │ evicts     └─ after a crash: prepare ──────┤ damaged    └ verify, after a restart    └ rollback
//!   └ copies chunks from other versions          └ wrong index: removed
//! ```
//!
//! The store guarantees the following after any crash, kill or power failure:
//! - `current/model` is a complete, verified version, or does not exist.
//! - A committed chunk is never downloaded again.
//! - A directory has a version's final name only while the version is complete.
//!
//! Nothing on disk is trusted. Startup only checks file sizes ([`ModelStore::start`]). Activation requires a
//! [`VerifiedVersion`], which each process obtains by reading the whole version once ([`ModelStore::verify`]). The
//! caller should verify the active and the previous version in the background, so that a rollback does not have to
//! wait. All methods perform blocking I/O.

pub mod active;
pub mod assemble;
pub mod assembly_lock;
pub mod disk;
pub mod error;
pub mod eviction;
mod files;
pub mod model_dir;
mod recovery;
mod verified;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::assemble::PartialVersion;
pub use self::assembly_lock::Version;
pub use self::disk::{Disk, Files};
pub use self::error::StoreError;
pub use self::recovery::StartupFinding;
pub use self::verified::VerifiedVersions;
pub use tidegate_fleet::model_layout::DIR;

use self::active::ActiveRecord;
use self::assemble::VerifyOutcome;
use self::assembly_lock::AssemblyLocks;
use self::error::WithPath as _;
use self::eviction::{NoSpace, StoredVersion, select_evictions};
use self::model_dir::{DATA, INDEX, MANIFEST, MODEL, ModelDir, VersionDir};
use tidegate_common::sys::files::DirLock;
use tidegate_fleet::artifact::TrustStore;
use tidegate_fleet::hash::Hasher;
use tidegate_fleet::index::ChunkIndex;
use tidegate_fleet::manifest::{Manifest, ManifestError, ModelName, SignedManifest};
use tidegate_fleet::pack::PackHeader;

/// Buffer size in bytes for hashing a model file.
const READ_BYTES: usize = 256 << 10;

/// The model store of a gateway. Only one process at a time may open it.
#[derive(Debug)]
pub struct ModelStore<D: Disk = Files> {
    disk: D,
    dir: PathBuf,
    bytes_max: u64,
    /// Model versions whose signature and hash have been checked since startup.
    verified: VerifiedVersions,
    /// Versions that failed verification because their files are damaged.
    damaged: BTreeSet<Version>,
    assembly_locks: AssemblyLocks,
    _lock: Option<DirLock>,
}

/// A model version whose file this process has verified against its signed manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedVersion {
    name: ModelName,
    version: u64,
}

impl VerifiedVersion {
    pub fn name(&self) -> &ModelName {
        &self.name
    }

    pub fn version(&self) -> u64 {
        self.version
    }
}

impl<D: Disk> ModelStore<D> {
    /// Reads the current contents of a model's directory.
    pub fn model_dir(&self, name: &ModelName) -> Result<ModelDir, StoreError> {
        let dir = self.dir.join(name.as_str());
        ModelDir::read(&self.disk, &dir).with_path(&dir)
    }

    pub fn verified_versions(&self) -> VerifiedVersions {
        self.verified.clone()
    }

    /// Returns the sorted names of all models that have a directory.
    pub fn names(&self) -> Result<Vec<ModelName>, StoreError> {
        let names = disk::if_exists(self.disk.names(&self.dir)).with_path(&self.dir)?.unwrap_or_default();
        let mut found = Vec::new();
        for name in names.iter().filter_map(|name| ModelName::parse(name)) {
            let dir = self.dir.join(name.as_str());
            found.extend(disk::if_exists(self.disk.names(&dir)).with_path(&dir)?.map(|_| name));
        }
        found.sort();
        Ok(found)
    }

    /// Returns the path of the active model file, which other programs open. It exists only while a version is active.
    pub fn current_path(&self, name: &ModelName) -> PathBuf {
        self.dir.join(name.as_str()).join(model_dir::CURRENT).join(MODEL)
    }

    /// Creates or reopens the files for downloading a model version. Returns `None` if the version is already complete.
    ///
    /// Chunks that other versions of the model contain are copied from them. `keep` lists the assigned versions of all
    /// models, which are never evicted, even if they are incomplete.
    pub fn prepare(
        &mut self,
        signed: &SignedManifest,
        index: &Arc<ChunkIndex>,
        keep: &BTreeSet<Version>,
    ) -> Result<Option<PartialVersion<D>>, StoreError> {
        let manifest = signed.manifest();
        index.check_manifest(manifest)?;
        let name = manifest.name.clone();
        let version = manifest.version;
        let this = (name.clone(), version);
        let claim =
            self.assembly_locks.try_lock(&this).ok_or_else(|| StoreError::Busy { name: name.clone(), version })?;
        let mut model_dir = self.model_dir(&name)?;
        if let Some(stored) = model_dir.versions.get(&version) {
            if stored.has_expected_size && !self.damaged.contains(&this) {
                if stored.manifest.as_ref() != Some(manifest) {
                    return Err(StoreError::VersionReused { name, version });
                }
                self.update_signature(&model_dir.version_dir(version), signed)?;
                return Ok(None);
            }
            model_dir = self.demote_to_partial(&model_dir, &this)?;
        }
        let index_bytes = index.encode();
        let manifest_bytes = signed.envelope().encode().into_bytes();
        let dir = model_dir.partial_dir(version);
        let is_resumed = self.has_header(&dir, &manifest_bytes, &index_bytes);
        if !is_resumed && model_dir.partials.contains_key(&version) {
            model_dir.remove(&self.disk, &dir).with_path(&dir)?;
        }
        let needed = manifest.size + (index_bytes.len() + manifest_bytes.len()) as u64;
        self.evict_for(&this, needed, keep)?;
        let data = if is_resumed {
            self.reopen(&dir, manifest).with_path(&dir)?
        } else {
            self.create(&model_dir, &dir, manifest, [(MANIFEST, &manifest_bytes), (INDEX, &index_bytes)])
                .with_path(&dir)?
        };
        let mut assembling = PartialVersion::new(self.disk.clone(), data, Arc::clone(index), manifest.clone(), claim);
        if is_resumed {
            assembling.scan().with_path(&dir)?;
        }
        self.reuse_chunks(&mut assembling, &this, keep)?;
        Ok(Some(assembling))
    }

    /// Completes a model download by reading the file back to verify it, and then renaming it to its final name.
    ///
    /// A damaged version must be prepared again, which reuses its intact chunks. A version that does not match its
    /// manifest is removed.
    pub fn finish(&mut self, mut assembling: PartialVersion<D>) -> Result<VerifiedVersion, StoreError> {
        let name = assembling.manifest().name.clone();
        let version = assembling.manifest().version;
        let model_dir = self.model_dir(&name)?;
        let dir = model_dir.partial_dir(version);
        if !assembling.is_complete() {
            return Err(StoreError::Incomplete { name, version, messages: assembling.plan().messages() });
        }
        match assembling.verify().with_path(&dir)? {
            VerifyOutcome::Valid => {}
            VerifyOutcome::Damaged => return Err(StoreError::Damaged { name, version }),
            VerifyOutcome::ManifestMismatch => {
                model_dir.remove(&self.disk, &dir).with_path(&dir)?;
                return Err(StoreError::ManifestMismatch { name, version });
            }
        }
        self.disk.rename(&dir.join(DATA), &dir.join(MODEL)).with_path(&dir)?;
        self.disk.sync_dir(&dir).with_path(&dir)?;
        self.disk.rename(&dir, &model_dir.version_dir(version)).with_path(&dir)?;
        self.disk.sync_dir(&model_dir.dir).with_path(&model_dir.dir)?;
        Ok(self.mark_verified(assembling.manifest()))
    }

    /// Reads a whole version and checks it against its manifest, which must be signed by a currently trusted key.
    pub fn verify(
        &mut self,
        name: &ModelName,
        version: u64,
        trust: &TrustStore,
    ) -> Result<VerifiedVersion, StoreError> {
        let model_dir = self.model_dir(name)?;
        let missing = || StoreError::Missing { name: name.clone(), version };
        model_dir.versions.get(&version).ok_or_else(missing)?;
        let dir = model_dir.version_dir(version);
        let damaged = || StoreError::Damaged { name: name.clone(), version };
        let read = |bytes: Vec<u8>| match SignedManifest::verify(&bytes, trust) {
            Ok(signed) if (&signed.manifest().name, signed.manifest().version) == (name, version) => Ok(signed),
            Ok(_) => Err(damaged()),
            Err(source @ (ManifestError::UnknownKey { .. } | ManifestError::RevokedKey { .. })) => {
                Err(StoreError::Manifest { name: name.clone(), version, source })
            }
            // The manifest was valid when it was stored, so any other error means disk damage.
            Err(_) => Err(damaged()),
        };
        let signed = model_dir::manifest(&self.disk, &dir).map_err(|_| damaged()).and_then(read);
        let whole = signed.and_then(|signed| {
            if self.matches_manifest(&dir.join(MODEL), signed.manifest()) { Ok(signed) } else { Err(damaged()) }
        });
        match whole {
            Ok(signed) => Ok(self.mark_verified(signed.manifest())),
            Err(e) => {
                self.verified.remove(&(name.clone(), version));
                if matches!(e, StoreError::Damaged { .. }) {
                    self.damaged.insert((name.clone(), version));
                }
                Err(e)
            }
        }
    }

    /// Atomically and durably points `current` at a verified version.
    ///
    /// Fails with [`StoreError::Missing`] if the version has been evicted since it was verified.
    pub fn activate(&mut self, verified: &VerifiedVersion) -> Result<(), StoreError> {
        let name = &verified.name;
        let version = verified.version;
        let model_dir = self.model_dir(name)?;
        if !self.verified.has(&(name.clone(), version)) || !model_dir.is_complete(version) {
            return Err(StoreError::Missing { name: name.clone(), version });
        }
        model_dir.set_active(&self.disk, model_dir.active().with(version)).with_path(&model_dir.dir)
    }

    /// Activates the previous version and returns its number. Needs no network. Verifies the version first if this
    /// process has not done so.
    pub fn rollback(&mut self, name: &ModelName, trust: &TrustStore) -> Result<u64, StoreError> {
        let model_dir = self.model_dir(name)?;
        let back =
            model_dir.active().rolled_back().ok_or_else(|| StoreError::NoPreviousVersion { name: name.clone() })?;
        let version = back.current.unwrap_or_default();
        if !self.verified.has(&(name.clone(), version)) {
            self.verify(name, version, trust)?;
        }
        // The next rollback target may have been evicted.
        let exists = |other: u64| other == version || model_dir.is_complete(other);
        model_dir.set_active(&self.disk, back.restricted(exists)).with_path(&model_dir.dir)?;
        Ok(version)
    }

    /// Deletes all complete versions of a model that is never activated.
    pub fn discard(&mut self, name: &ModelName) -> Result<(), StoreError> {
        let model_dir = self.model_dir(name)?;
        for version in model_dir.versions.keys() {
            let dir = model_dir.version_dir(*version);
            model_dir.remove(&self.disk, &dir).with_path(&dir)?;
            self.verified.remove(&(name.clone(), *version));
        }
        Ok(())
    }

    fn mark_verified(&mut self, manifest: &Manifest) -> VerifiedVersion {
        let name = manifest.name.clone();
        let version = manifest.version;
        self.damaged.remove(&(name.clone(), version));
        self.verified.add(manifest);
        VerifiedVersion { name, version }
    }

    /// Deletes unused model versions until there is room for `needed` bytes.
    ///
    /// As a last resort, also deletes the same model's rollback version, because the active version takes over that
    /// role after the switch. Otherwise, a model larger than a third of the limit could never receive a third version.
    fn evict_for(&mut self, this: &Version, needed: u64, keep: &BTreeSet<Version>) -> Result<(), StoreError> {
        let model_dir = self.model_dir(&this.0)?;
        let active = model_dir.active();
        let rollback_target =
            active.previous.map(|previous| (this.0.clone(), previous)).filter(|_| active.current.is_some());
        let evictions = match select_evictions(&self.items(this, keep, None)?, needed, self.bytes_max) {
            Err(NoSpace { .. }) if rollback_target.is_some() => {
                let items = self.items(this, keep, rollback_target.as_ref())?;
                select_evictions(&items, needed, self.bytes_max)
            }
            enough => enough,
        };
        let evictions = evictions.map_err(|NoSpace { pinned_bytes }| StoreError::NoSpace {
            name: this.0.clone(),
            version: this.1,
            needed,
            staying: pinned_bytes,
            bytes_max: self.bytes_max,
        })?;
        if evictions.iter().any(|(id, partial)| !partial && Some(id) == rollback_target.as_ref()) {
            // Update the record first, so that it never names a missing version.
            let alone = ActiveRecord { previous: None, before: None, ..active };
            model_dir.set_active(&self.disk, alone).with_path(&model_dir.dir)?;
            tracing::info!(
                name = %this.0,
                version = active.previous,
                "deleting the previous model version, which was kept for rollback, to make space for the new version"
            );
        }
        for ((name, version), partial) in evictions {
            let model_dir = self.model_dir(&name)?;
            let dir = if partial { model_dir.partial_dir(version) } else { model_dir.version_dir(version) };
            model_dir.remove(&self.disk, &dir).with_path(&dir)?;
            self.verified.remove(&(name, version));
        }
        Ok(())
    }

    /// Lists the model versions on disk and marks those that must not be deleted.
    ///
    /// The partial download of `this` is left out. `unpinned` is a rollback target that may be deleted as an exception.
    fn items(
        &self,
        this: &Version,
        keep: &BTreeSet<Version>,
        unpinned: Option<&Version>,
    ) -> Result<Vec<StoredVersion<(Version, bool)>>, StoreError> {
        let mut items = Vec::new();
        for name in self.names()? {
            let model_dir = self.model_dir(&name)?;
            let active = model_dir.active();
            let item = |version: u64, stored: &VersionDir, partial: bool| {
                let id = (name.clone(), version);
                let assigned = keep.contains(&id) || self.assembly_locks.is_locked(&id);
                let is_in_use = active.pins(version) && unpinned != Some(&id);
                let used = is_in_use || model_dir.shadow == Some(version);
                let pinned = assigned || (!partial && used);
                StoredVersion { id: (id, partial), bytes: stored.bytes, since_ms: stored.since_ms, partial, pinned }
            };
            items.extend(model_dir.versions.iter().map(|(version, held)| item(*version, held, false)));
            let others = model_dir.partials.iter().filter(|(version, _)| (&name, **version) != (&this.0, this.1));
            items.extend(others.map(|(version, held)| item(*version, held, true)));
        }
        Ok(items)
    }

    /// Copies reusable chunks from the model's other versions, then removes partial versions that are no longer
    /// assigned.
    fn reuse_chunks(
        &mut self,
        assembling: &mut PartialVersion<D>,
        this: &Version,
        keep: &BTreeSet<Version>,
    ) -> Result<(), StoreError> {
        let model_dir = self.model_dir(&this.0)?;
        let others: Vec<u64> = model_dir.partials.keys().copied().filter(|version| *version != this.1).collect();
        let versions = model_dir.versions.keys().rev().map(|version| (model_dir.version_dir(*version), MODEL));
        let partials = others.iter().map(|version| (model_dir.partial_dir(*version), DATA));
        for (dir, file) in versions.chain(partials) {
            if assembling.is_complete() {
                break;
            }
            if let Some(index) = model_dir::index(&self.disk, &dir) {
                assembling.copy_from(&dir.join(file), &index).with_path(&dir)?;
            }
        }
        assembling.commit().with_path(&model_dir.dir)?;
        for version in others {
            let other = (this.0.clone(), version);
            if !keep.contains(&other) && !self.assembly_locks.is_locked(&other) {
                let dir = model_dir.partial_dir(version);
                model_dir.remove(&self.disk, &dir).with_path(&dir)?;
            }
        }
        Ok(())
    }

    /// Returns whether the file matches the manifest's size and hash. An unreadable file does not match.
    fn matches_manifest(&self, path: &Path, manifest: &Manifest) -> bool {
        let Ok(file) = self.disk.open(path) else { return false };
        if self.disk.length(&file).ok() != Some(manifest.size) || self.disk.drop_cache(&file).is_err() {
            return false;
        }
        let mut hasher = Hasher::default();
        let mut buffer = vec![0; READ_BYTES];
        let mut at = 0;
        while at < manifest.size {
            let length = usize::try_from(manifest.size - at).map_or(READ_BYTES, |left| left.min(READ_BYTES));
            buffer.truncate(length);
            if self.disk.read_at(&file, at, &mut buffer).is_err() {
                return false;
            }
            hasher.update(&buffer);
            at += length as u64;
        }
        hasher.hash() == manifest.blake3
    }

    /// Returns the unverified manifest and index of a complete or partial version, or `None` if they are missing or
    /// unreadable.
    pub fn header(&self, name: &ModelName, version: u64) -> Option<PackHeader> {
        let model_dir = self.model_dir(name).ok()?;
        let dir = if model_dir.versions.contains_key(&version) {
            model_dir.version_dir(version)
        } else {
            model_dir.partial_dir(version)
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
            let version = verified.version;
            let this = (name.clone(), verified.version);
            if !self.verified.has(&this) || verified.name != *name || !model_dir.versions.contains_key(&version) {
                return Err(StoreError::Missing { name: name.clone(), version });
            }
        } else if model_dir.shadow.is_none() {
            return Ok(());
        }
        model_dir.set_shadow(&self.disk, to.map(VerifiedVersion::version)).with_path(&model_dir.dir)
    }
}
