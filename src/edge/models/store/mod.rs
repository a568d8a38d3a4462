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
//! [`VerifiedVersion`], which each process obtains by reading the whole version once ([`ModelStore::verify`]). The caller
//! should verify the active and the previous version in the background, so that a rollback does not have to wait. All
//! methods perform blocking I/O.

pub mod active;
pub mod assemble;
pub mod budget;
pub mod busy;
pub mod disk;
pub mod error;
mod files;
mod proofs;
pub mod shelf;
mod start;
mod uses;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::assemble::Assembling;
pub use self::busy::Version;
pub use self::disk::{Disk, Files};
pub use self::error::StoreError;
pub use self::proofs::{Proofs, Unusable};
pub use self::start::{DIR, Found};

use self::active::Active;
use self::assemble::Proof;
use self::budget::{Item, NoRoom, make_room};
use self::busy::Busy;
use self::error::At as _;
use self::shelf::{DATA, Held, INDEX, MANIFEST, MODEL, Shelf};
use tidegate_common::sys::files::DirLock;
use tidegate_fleet::artefact::Trust;
use tidegate_fleet::hash::Hasher;
use tidegate_fleet::index::Index;
use tidegate_fleet::manifest::{Manifest, ManifestError, Name, Signed};

/// Buffer size in bytes for hashing a model file.
const READ_BYTES: usize = 256 << 10;

/// The model store of a gateway. Only one process at a time may open it.
#[derive(Debug)]
pub struct Store<D: Disk = Files> {
    disk: D,
    dir: PathBuf,
    bytes_max: u64,
    /// Versions that this process has verified.
    proven: Proofs,
    /// Versions that failed verification because their files are damaged.
    damaged: BTreeSet<Version>,
    busy: Busy,
    _lock: Option<DirLock>,
}

/// Proof that this process has read every byte of a version and matched it against a manifest signed by a trusted key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proven {
    name: Name,
    version: u64,
}

impl Proven {
    pub fn name(&self) -> &Name {
        &self.name
    }

    pub fn version(&self) -> u64 {
        self.version
    }
}

impl<D: Disk> Store<D> {
    /// Reads the current contents of a model's directory.
    pub fn shelf(&self, name: &Name) -> Result<Shelf, StoreError> {
        let dir = self.dir.join(name.as_str());
        Shelf::read(&self.disk, &dir).at(&dir)
    }

    /// Returns a shared, live view of the verified versions.
    pub fn proofs(&self) -> Proofs {
        self.proven.clone()
    }

    /// Returns the sorted names of all models that have a directory.
    pub fn names(&self) -> Result<Vec<Name>, StoreError> {
        let names = disk::if_there(self.disk.names(&self.dir)).at(&self.dir)?.unwrap_or_default();
        let mut found = Vec::new();
        for name in names.iter().filter_map(|name| Name::parse(name)) {
            let dir = self.dir.join(name.as_str());
            found.extend(disk::if_there(self.disk.names(&dir)).at(&dir)?.map(|_| name));
        }
        found.sort();
        Ok(found)
    }

    /// Returns the path of the active model file, which other programs open. It exists only while a version is active.
    pub fn current_path(&self, name: &Name) -> PathBuf {
        self.dir.join(name.as_str()).join(shelf::CURRENT).join(MODEL)
    }

    /// Starts or resumes assembling a version. Returns `None` if the version is already complete.
    ///
    /// Chunks that other versions of the model contain are copied from them. `keep` lists the assigned versions of all
    /// models, which are never evicted, even if they are incomplete.
    pub fn begin(
        &mut self,
        signed: &Signed,
        index: &Arc<Index>,
        keep: &BTreeSet<Version>,
    ) -> Result<Option<Assembling<D>>, StoreError> {
        let manifest = signed.manifest();
        index.fits(manifest)?;
        let (name, version) = (manifest.name.clone(), manifest.version);
        let this = (name.clone(), version);
        let claim = self.busy.claim(&this).ok_or_else(|| StoreError::Busy { name: name.clone(), version })?;
        let mut shelf = self.shelf(&name)?;
        if let Some(held) = shelf.versions.get(&version) {
            if held.sized && !self.damaged.contains(&this) {
                if held.manifest.as_ref() != Some(manifest) {
                    return Err(StoreError::VersionReused { name, version });
                }
                self.renew(&shelf.version_dir(version), signed)?;
                return Ok(None);
            }
            shelf = self.take_back(&shelf, &this)?;
        }
        let index_bytes = index.encode();
        let manifest_bytes = signed.envelope().encode().into_bytes();
        let dir = shelf.partial_dir(version);
        let goes_on = self.is_of(&dir, &manifest_bytes, &index_bytes);
        if !goes_on && shelf.partials.contains_key(&version) {
            shelf.remove(&self.disk, &dir).at(&dir)?;
        }
        let needed = manifest.size + (index_bytes.len() + manifest_bytes.len()) as u64;
        self.make_room(&this, needed, keep)?;
        let data = match goes_on {
            true => self.reopen(&dir, manifest).at(&dir)?,
            false => {
                self.create(&shelf, &dir, manifest, [(MANIFEST, &manifest_bytes), (INDEX, &index_bytes)]).at(&dir)?
            }
        };
        let mut assembling = Assembling::new(self.disk.clone(), data, Arc::clone(index), manifest.clone(), claim);
        if goes_on {
            assembling.look().at(&dir)?;
        }
        self.borrow(&mut assembling, &this, keep)?;
        Ok(Some(assembling))
    }

    /// Verifies an assembled version by reading it back, and renames it to its final name.
    ///
    /// A damaged version must be prepared again, which reuses its intact chunks. A version that does not match its
    /// manifest is removed.
    pub fn finish(&mut self, mut assembling: Assembling<D>) -> Result<Proven, StoreError> {
        let (name, version) = (assembling.manifest().name.clone(), assembling.manifest().version);
        let shelf = self.shelf(&name)?;
        let dir = shelf.partial_dir(version);
        if !assembling.is_full() {
            return Err(StoreError::Lacking { name, version, messages: assembling.plan().messages() });
        }
        match assembling.prove().at(&dir)? {
            Proof::Whole => {}
            Proof::Damaged => return Err(StoreError::Damaged { name, version }),
            Proof::OtherModel => {
                shelf.remove(&self.disk, &dir).at(&dir)?;
                return Err(StoreError::NotTheModel { name, version });
            }
        }
        self.disk.rename(&dir.join(DATA), &dir.join(MODEL)).at(&dir)?;
        self.disk.sync_dir(&dir).at(&dir)?;
        self.disk.rename(&dir, &shelf.version_dir(version)).at(&dir)?;
        self.disk.sync_dir(&shelf.dir).at(&shelf.dir)?;
        Ok(self.proven(assembling.manifest()))
    }

    /// Reads a whole version and checks it against its manifest, which must be signed by a currently trusted key.
    pub fn verify(&mut self, name: &Name, version: u64, trust: &Trust) -> Result<Proven, StoreError> {
        let shelf = self.shelf(name)?;
        let missing = || StoreError::Missing { name: name.clone(), version };
        shelf.versions.get(&version).ok_or_else(missing)?;
        let dir = shelf.version_dir(version);
        let damaged = || StoreError::Damaged { name: name.clone(), version };
        let read = |bytes: Vec<u8>| match Signed::verify(&bytes, trust) {
            Ok(signed) if (&signed.manifest().name, signed.manifest().version) == (name, version) => Ok(signed),
            Ok(_) => Err(damaged()),
            Err(source @ (ManifestError::UnknownKey { .. } | ManifestError::RevokedKey { .. })) => {
                Err(StoreError::Manifest { name: name.clone(), version, source })
            }
            // The manifest was valid when it was stored, so any other error means disk damage.
            Err(_) => Err(damaged()),
        };
        let signed = shelf::manifest(&self.disk, &dir).map_err(|_| damaged()).and_then(read);
        let whole = signed.and_then(|signed| match self.is_model(&dir.join(MODEL), signed.manifest()) {
            true => Ok(signed),
            false => Err(damaged()),
        });
        match whole {
            Ok(signed) => Ok(self.proven(signed.manifest())),
            Err(e) => {
                self.proven.remove(&(name.clone(), version));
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
    pub fn activate(&mut self, proven: &Proven) -> Result<(), StoreError> {
        let (name, version) = (&proven.name, proven.version);
        let shelf = self.shelf(name)?;
        if !self.proven.has(&(name.clone(), version)) || !shelf.versions.get(&version).is_some_and(|h| h.sized) {
            return Err(StoreError::Missing { name: name.clone(), version });
        }
        shelf.set_active(&self.disk, shelf.active().with(version)).at(&shelf.dir)
    }

    /// Activates the previous version and returns its number. Needs no network. Verifies the version first if this
    /// process has not done so.
    pub fn rollback(&mut self, name: &Name, trust: &Trust) -> Result<u64, StoreError> {
        let shelf = self.shelf(name)?;
        let back = shelf.active().back().ok_or_else(|| StoreError::NothingBefore { name: name.clone() })?;
        let version = back.current.unwrap_or_default();
        if !self.proven.has(&(name.clone(), version)) {
            self.verify(name, version, trust)?;
        }
        // The next rollback target may have been evicted.
        let there = |other: u64| other == version || shelf.versions.get(&other).is_some_and(|held| held.sized);
        shelf.set_active(&self.disk, back.restricted(there)).at(&shelf.dir)?;
        Ok(version)
    }

    fn proven(&mut self, manifest: &Manifest) -> Proven {
        let (name, version) = (manifest.name.clone(), manifest.version);
        self.damaged.remove(&(name.clone(), version));
        self.proven.add(manifest);
        Proven { name, version }
    }

    /// Evicts versions until `needed` bytes fit.
    ///
    /// As a last resort, also evicts the same model's rollback version, because the active version takes over that role
    /// after the switch. Otherwise, a model larger than a third of the limit could never receive a third version.
    fn make_room(&mut self, this: &Version, needed: u64, keep: &BTreeSet<Version>) -> Result<(), StoreError> {
        let shelf = self.shelf(&this.0)?;
        let active = shelf.active();
        let way_back = active.previous.map(|previous| (this.0.clone(), previous)).filter(|_| active.current.is_some());
        let going = match make_room(&self.items(this, keep, None)?, needed, self.bytes_max) {
            Err(NoRoom { .. }) if way_back.is_some() => {
                let items = self.items(this, keep, way_back.as_ref())?;
                make_room(&items, needed, self.bytes_max)
            }
            enough => enough,
        };
        let going = going.map_err(|NoRoom { staying }| StoreError::NoRoom {
            name: this.0.clone(),
            version: this.1,
            needed,
            staying,
            bytes_max: self.bytes_max,
        })?;
        if going.iter().any(|(id, partial)| !partial && Some(id) == way_back.as_ref()) {
            // Update the record first, so that it never names a missing version.
            let alone = Active { previous: None, before: None, ..active };
            shelf.set_active(&self.disk, alone).at(&shelf.dir)?;
            tracing::info!(name = %this.0, version = active.previous, "evicting the model's rollback version to make space for the new version");
        }
        for ((name, version), partial) in going {
            let shelf = self.shelf(&name)?;
            let dir = if partial { shelf.partial_dir(version) } else { shelf.version_dir(version) };
            shelf.remove(&self.disk, &dir).at(&dir)?;
            self.proven.remove(&(name, version));
        }
        Ok(())
    }

    /// Lists all stored versions for the eviction policy, except the partial files of `this`. `spared` is a rollback
    /// version that may be evicted anyway.
    fn items(
        &self,
        this: &Version,
        keep: &BTreeSet<Version>,
        spared: Option<&Version>,
    ) -> Result<Vec<Item<(Version, bool)>>, StoreError> {
        let mut items = Vec::new();
        for name in self.names()? {
            let shelf = self.shelf(&name)?;
            let active = shelf.active();
            let item = |version: u64, held: &Held, partial: bool| {
                let id = (name.clone(), version);
                let assigned = keep.contains(&id) || self.busy.has(&id);
                let is_in_use = active.names(version) && spared != Some(&id);
                let used = is_in_use || shelf.shadow == Some(version);
                let stays = assigned || (!partial && used);
                Item { id: (id, partial), bytes: held.bytes, since_ms: held.since_ms, partial, stays }
            };
            items.extend(shelf.versions.iter().map(|(version, held)| item(*version, held, false)));
            let others = shelf.partials.iter().filter(|(version, _)| (&name, **version) != (&this.0, this.1));
            items.extend(others.map(|(version, held)| item(*version, held, true)));
        }
        Ok(items)
    }

    /// Copies reusable chunks from the model's other versions, then removes partial versions that are no longer
    /// assigned.
    fn borrow(
        &mut self,
        assembling: &mut Assembling<D>,
        this: &Version,
        keep: &BTreeSet<Version>,
    ) -> Result<(), StoreError> {
        let shelf = self.shelf(&this.0)?;
        let others: Vec<u64> = shelf.partials.keys().copied().filter(|version| *version != this.1).collect();
        let versions = shelf.versions.keys().rev().map(|version| (shelf.version_dir(*version), MODEL));
        let partials = others.iter().map(|version| (shelf.partial_dir(*version), DATA));
        for (dir, file) in versions.chain(partials) {
            if assembling.is_full() {
                break;
            }
            if let Some(index) = shelf::index(&self.disk, &dir) {
                assembling.copy_from(&dir.join(file), &index).at(&dir)?;
            }
        }
        assembling.commit().at(&shelf.dir)?;
        for version in others {
            let other = (this.0.clone(), version);
            if !keep.contains(&other) && !self.busy.has(&other) {
                let dir = shelf.partial_dir(version);
                shelf.remove(&self.disk, &dir).at(&dir)?;
            }
        }
        Ok(())
    }

    /// Returns whether the file matches the manifest's size and hash. An unreadable file does not match.
    fn is_model(&self, path: &Path, manifest: &Manifest) -> bool {
        let Ok(file) = self.disk.open(path) else { return false };
        if self.disk.length(&file).ok() != Some(manifest.size) || self.disk.forget(&file).is_err() {
            return false;
        }
        let (mut hasher, mut buffer, mut at) = (Hasher::default(), vec![0; READ_BYTES], 0);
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
}
