//! Reads and modifies the directory of one model. The directory is read again for every operation and never cached.
//!
//! ```text
//! <data_dir>/models/<name>/
//!   7/{model, index, manifest}                a version that was complete and verified when it got this name
//!   partial-8/{data, index, manifest}         a version being assembled
//!   removing-5/…                              a version being deleted
//!   active                                    record of the active and previous versions (super::active)
//!   current -> 7                              symlink for programs; replaced by rename after the record
//!   shadow -> 8                               symlink to the shadow version
//! ```
//! The progress of a partial version is derived from `data` alone: a chunk is present if it matches its hash. No
//! metadata can therefore claim a missing chunk, in whatever order the disk persisted the writes.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::active::{ACTIVE_BYTES_MAX, ActiveRecord};
use super::disk::{self, Disk, NEW};
use tidegate_common::sys::files;
use tidegate_fleet::index::{ChunkIndex, INDEX_BYTES_MAX};
use tidegate_fleet::manifest::{ENVELOPE_BYTES_MAX, Manifest};

pub use tidegate_fleet::model_layout::{CURRENT, MODEL, SHADOW};

/// Name of the model file while the version is being assembled.
pub const DATA: &str = "data";
pub const INDEX: &str = "index";
/// Name of the file that holds a model version's signed manifest, exactly as it was received.
pub const MANIFEST: &str = "manifest";
/// Name of the file that records a model's active version and rollback history.
pub const ACTIVE: &str = "active";
const QUARANTINED_ACTIVE: &str = "active.quarantined-1";
const QUARANTINED_BYTES_MAX: usize = 64 << 10;
const PARTIAL: &str = "partial-";
const REMOVING: &str = "removing-";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VersionDir {
    /// The stored manifest, not verified, or `None` if it is unreadable.
    pub manifest: Option<Manifest>,
    /// Total size of the files in the directory, in bytes.
    pub bytes: u64,
    /// Whether the model file has the size stated in the manifest.
    pub has_expected_size: bool,
    /// Modification time of the manifest, in milliseconds since the Unix epoch.
    pub since_ms: i64,
}

#[derive(Clone, Debug)]
pub struct ModelDir {
    pub dir: PathBuf,
    /// Versions that were complete when they were stored.
    pub versions: BTreeMap<u64, VersionDir>,
    /// Versions that are still being assembled.
    pub partials: BTreeMap<u64, VersionDir>,
    /// Names of temporary files and half-deleted directories left by a crash.
    pub leftovers: Vec<String>,
    /// The record of the active version, or `None` if its file is damaged.
    pub record: Option<ActiveRecord>,
    /// Target of the `current` symlink.
    pub link: Option<String>,
    /// The model version in shadow mode (evaluated alongside the active one), as read from the `shadow` symlink.
    pub shadow: Option<u64>,
}

impl ModelDir {
    /// Scans `dir`. A missing directory is treated as empty.
    pub fn read<D: Disk>(disk: &D, dir: &Path) -> io::Result<Self> {
        let mut model_dir = Self {
            dir: dir.to_owned(),
            versions: BTreeMap::new(),
            partials: BTreeMap::new(),
            leftovers: Vec::new(),
            record: Some(ActiveRecord::default()),
            link: None,
            shadow: None,
        };
        for name in disk::if_exists(disk.names(dir))?.unwrap_or_default() {
            let path = dir.join(&name);
            if let Some(version) = version(&name) {
                model_dir.versions.insert(version, read_version_dir(disk, &path, MODEL)?);
            } else if let Some(version) = name.strip_prefix(PARTIAL).and_then(version) {
                model_dir.partials.insert(version, read_version_dir(disk, &path, DATA)?);
            } else if name == ACTIVE {
                model_dir.record = read_active(disk, &path)?;
            } else if name == CURRENT {
                model_dir.link = disk.read_link(&path).ok();
            } else if name == SHADOW {
                model_dir.shadow = disk.read_link(&path).ok().as_deref().and_then(version);
            } else if name.starts_with(REMOVING) || name.ends_with(NEW) {
                model_dir.leftovers.push(name);
            }
        }
        Ok(model_dir)
    }

    /// Returns the active version record, falling back to the `current` symlink if the record is damaged.
    pub fn active(&self) -> ActiveRecord {
        let linked = || ActiveRecord { current: self.link.as_deref().and_then(version), ..ActiveRecord::default() };
        self.record.unwrap_or_else(linked)
    }

    /// Returns whether `version` is stored, and its model file has the size stated in its manifest.
    pub fn is_complete(&self, version: u64) -> bool {
        self.versions.get(&version).is_some_and(|held| held.has_expected_size)
    }

    pub fn version_dir(&self, version: u64) -> PathBuf {
        self.dir.join(version.to_string())
    }

    /// Returns the directory of a version that is still being assembled.
    pub fn partial_dir(&self, version: u64) -> PathBuf {
        self.dir.join(format!("{PARTIAL}{version}"))
    }

    /// Returns the total size of all complete and partial versions.
    pub fn bytes(&self) -> u64 {
        self.versions.values().chain(self.partials.values()).map(|held| held.bytes).sum()
    }

    /// Saves which model version is active, then updates the `current` symlink. If a crash interrupts this, the next
    /// startup repairs the symlink.
    ///
    /// Syncs the directory even if nothing changed, because an earlier process may have been killed before its sync.
    pub fn set_active<D: Disk>(&self, disk: &D, active: ActiveRecord) -> io::Result<()> {
        if self.record != Some(active) {
            disk::replace(disk, &self.dir, ACTIVE, &active.encode())?;
        }
        let target = active.current.map(|version| version.to_string());
        if target != self.link {
            self.set_link(disk, CURRENT, target.as_deref())?;
        }
        disk.sync_dir(&self.dir)
    }

    /// Keeps a copy of a record that cannot be used, before [`Self::set_active`] replaces it.
    ///
    /// A rename would not do: after a crash, the missing record would deactivate the model.
    pub fn quarantine_unusable_record<D: Disk>(&self, disk: &D) {
        if self.record.is_none()
            && let Ok(Some(file)) = disk::read(disk, &self.dir.join(ACTIVE), QUARANTINED_BYTES_MAX)
            && let Err(error) = disk::replace(disk, &self.dir, QUARANTINED_ACTIVE, &file)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "cannot keep the damaged record of the active model");
        }
    }

    /// Points the `shadow` symlink at a version, or removes it.
    pub fn set_shadow<D: Disk>(&self, disk: &D, version: Option<u64>) -> io::Result<()> {
        if version != self.shadow {
            self.set_link(disk, SHADOW, version.map(|version| version.to_string()).as_deref())?;
        }
        disk.sync_dir(&self.dir)
    }

    fn set_link<D: Disk>(&self, disk: &D, link: &str, target: Option<&str>) -> io::Result<()> {
        let path = self.dir.join(link);
        let new = self.dir.join(format!("{link}{NEW}"));
        let Some(target) = target else { return disk::if_exists(disk.remove_file(&path)).map(drop) };
        disk::if_exists(disk.remove_file(&new))?;
        disk.symlink(target, &new)?;
        disk.rename(&new, &path)
    }

    /// Removes a version's directory. Renames it first, so that a half-deleted version never looks complete.
    pub fn remove<D: Disk>(&self, disk: &D, dir: &Path) -> io::Result<()> {
        let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let removing = self.dir.join(format!("{REMOVING}{name}"));
        remove_all(disk, &removing)?;
        disk.rename(dir, &removing)?;
        disk.sync_dir(&self.dir)?;
        remove_all(disk, &removing)
    }

    /// Removes the temporary files and half-deleted directories left by a crash.
    pub fn remove_leftovers<D: Disk>(&self, disk: &D) -> io::Result<()> {
        for name in &self.leftovers {
            let path = self.dir.join(name);
            if name.starts_with(REMOVING) {
                remove_all(disk, &path)?;
            } else {
                disk::if_exists(disk.remove_file(&path))?;
            }
        }
        if self.leftovers.is_empty() { Ok(()) } else { disk.sync_dir(&self.dir) }
    }
}

/// Reads the chunk index of a stored model version. Without it, the model still works, but later downloads cannot reuse
/// its chunks.
pub fn index<D: Disk>(disk: &D, dir: &Path) -> Option<ChunkIndex> {
    let bytes = disk::read(disk, &dir.join(INDEX), INDEX_BYTES_MAX).ok().flatten()?;
    ChunkIndex::decode(&bytes).ok()
}

/// Reads the signed manifest of a stored model version, without parsing or verifying it.
pub fn manifest<D: Disk>(disk: &D, dir: &Path) -> io::Result<Vec<u8>> {
    let too_large =
        || io::Error::new(io::ErrorKind::InvalidData, "the manifest file exceeds the maximum manifest size");
    disk::read(disk, &dir.join(MANIFEST), ENVELOPE_BYTES_MAX)?.ok_or_else(too_large)
}

fn version(name: &str) -> Option<u64> {
    name.parse().ok().filter(|version: &u64| *version > 0 && version.to_string() == name)
}

/// Reads the record of the active version. Returns `None` if it is damaged, or on a bad sector.
fn read_active<D: Disk>(disk: &D, path: &Path) -> io::Result<Option<ActiveRecord>> {
    match disk::read(disk, path, ACTIVE_BYTES_MAX) {
        Ok(file) => Ok(file.and_then(|file| ActiveRecord::decode(&file).ok())),
        Err(error) if files::is_bad_sector(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

fn read_version_dir<D: Disk>(disk: &D, dir: &Path, model: &str) -> io::Result<VersionDir> {
    let mut bytes = 0;
    let mut sized = None;
    let manifest = manifest(disk, dir).ok().and_then(|bytes| Manifest::unverified(&bytes));
    for name in disk::if_exists(disk.names(dir))?.unwrap_or_default() {
        let length = disk::if_exists(disk.open(&dir.join(&name)).and_then(|file| disk.length(&file)))?.unwrap_or(0);
        bytes += length;
        if name == model {
            sized = Some(length);
        }
    }
    let has_expected_size = sized.is_some() && sized == manifest.as_ref().map(|manifest| manifest.size);
    let since_ms = disk.modified_ms(&dir.join(MANIFEST)).unwrap_or(0);
    Ok(VersionDir { manifest, bytes, has_expected_size, since_ms })
}

fn remove_all<D: Disk>(disk: &D, dir: &Path) -> io::Result<()> {
    let Some(names) = disk::if_exists(disk.names(dir))? else { return Ok(()) };
    for name in names {
        disk.remove_file(&dir.join(name))?;
    }
    disk.remove_dir(dir)
}
