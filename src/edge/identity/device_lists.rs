//! The device lists that operators have sent from the center, and how they combine with the local devices file.
//!
//! For each name, the gateway's own list comes before those of its groups, and those before the local file. A device
//! that any of them disables is disabled. A list whose group the gateway has left keeps its version and blocks its
//! devices, so that the cloud, which decides the groups, cannot bring back a credential.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use super::devices_file::{self, Device};
use super::devices_file_guard::LoadedDevices;
use tidegate_common::sys::state_file::StateFormat;

/// The file in `gateway.data_dir`. It holds a JSON object with one [`StoredList`] per owner.
const FILE: &str = "device-lists";
const FORMAT: StateFormat = StateFormat::new("device-lists", 1, 32 << 20);

#[derive(Debug, Default)]
pub struct DeviceLists {
    path: Option<PathBuf>,
    /// By owner, which is `group:NAME` or `gateway:NAME`.
    lists: Mutex<BTreeMap<String, StoredList>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredList {
    #[serde(flatten)]
    id: ListId,
    /// In the format of the devices file.
    devices: String,
    applies: bool,
}

/// A list whose signature the caller has verified.
pub struct NewList {
    pub owner: String,
    pub id: ListId,
    pub devices: String,
}

/// A list is newer if its epoch is higher, or else its version. The digest is only reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ListId {
    pub epoch: u64,
    pub version: u64,
    pub digest: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum DeviceListError {
    #[error("the device list of {owner} is not for this gateway")]
    OtherOwner { owner: String },
    #[error(transparent)]
    Devices(#[from] devices_file::DevicesError),
    #[error("device list {version} of {owner} is not newer than the accepted list {accepted}")]
    NotNewer { version: u64, owner: String, accepted: u64 },
    #[error("cannot write {}: {source}", path.display())]
    Write { path: PathBuf, source: std::io::Error },
}

impl DeviceLists {
    /// Reads the stored lists, with blocking I/O. The cloud sends damaged ones again.
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let stored = FORMAT.load(&path);
        Self { path: Some(path), lists: Mutex::new(stored.unwrap_or_default()) }
    }

    /// Returns the version of each list that applies.
    pub fn versions(&self) -> Vec<(String, ListId)> {
        self.lock().iter().filter(|(_, list)| list.applies).map(|(owner, list)| (owner.clone(), list.id)).collect()
    }

    /// Makes the lists of `owners` the ones that apply, and stores `new`. Returns whether anything changed. Blocks on
    /// disk I/O.
    pub fn update(&self, owners: &[String], new: Option<NewList>) -> Result<bool, DeviceListError> {
        let before = self.lock().clone();
        let mut lists = before.clone();
        if let Some(NewList { owner, id, devices }) = new {
            if !owners.contains(&owner) {
                return Err(DeviceListError::OtherOwner { owner });
            }
            devices_file::parse(&owner, &devices)?;
            if let Some(old) = lists.get(&owner)
                && (id.epoch, id.version) <= (old.id.epoch, old.id.version)
                && (id, &devices) != (old.id, &old.devices)
            {
                return Err(DeviceListError::NotNewer { version: id.version, owner, accepted: old.id.version });
            }
            lists.insert(owner, StoredList { id, devices, applies: true });
        }
        lists.iter_mut().for_each(|(owner, list)| list.applies = owners.contains(owner));
        if lists == before {
            return Ok(false);
        }
        if let Some(path) = &self.path {
            FORMAT
                .write_private(path, &lists)
                .map_err(|source| DeviceListError::Write { path: path.clone(), source })?;
        }
        *self.lock() = lists;
        Ok(true)
    }

    /// Adds the listed devices to those of the `local` file. Returns `None` if there is neither.
    pub fn merge(&self, local: Option<LoadedDevices>) -> Option<LoadedDevices> {
        let lists = self.lock().clone();
        if lists.is_empty() {
            return local;
        }
        let LoadedDevices { devices, mut removed } = local.unwrap_or_default();
        let mut all: BTreeMap<String, Device> =
            devices.into_iter().map(|device| (device.name.clone(), device)).collect();
        // A later list wins: those of groups, the gateway's own, and then those that only block.
        let mut ordered: Vec<_> = lists.iter().collect();
        ordered.sort_by_key(|(owner, list)| (!list.applies, owner.starts_with("gateway:")));
        for (owner, list) in ordered {
            for device in devices_file::parse(owner, &list.devices).unwrap_or_default() {
                let disabled = device.disabled || all.get(&device.name).is_some_and(|below| below.disabled);
                match all.get_mut(&device.name) {
                    Some(kept) if !list.applies => kept.disabled = disabled,
                    _ => {
                        removed.remove(device.name.as_str());
                        all.insert(device.name.clone(), Device { disabled: disabled || !list.applies, ..device });
                    }
                }
            }
        }
        Some(LoadedDevices { devices: all.into_values().collect(), removed })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, StoredList>> {
        self.lists.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    fn list(owner: &str, version: u64, devices: &[(&str, bool)]) -> Option<NewList> {
        let entry = |(name, disabled): &(&str, bool)| format!("[[device]]\nname = \"{name}\"\ndisabled = {disabled}\n");
        let id = ListId { version, ..ListId::default() };
        Some(NewList { owner: owner.into(), id, devices: devices.iter().map(entry).collect() })
    }

    fn admitted(lists: &DeviceLists) -> Vec<String> {
        let local = ["local", "blocked"].map(|name| Device { name: name.into(), ..Device::default() }).to_vec();
        let merged = lists.merge(Some(LoadedDevices { devices: local, ..LoadedDevices::default() })).unwrap();
        merged.devices.into_iter().filter(|device| !device.disabled).map(|device| device.name).collect()
    }

    #[test]
    fn an_older_list_is_refused_even_after_a_restart_and_a_change_of_groups() {
        let (dir, owners) = (tempfile::tempdir().unwrap(), ["group:a".to_owned()]);
        let lists = DeviceLists::open(dir.path());
        assert!(lists.update(&owners, list("group:a", 2, &[("pump", true)])).unwrap());
        assert!(lists.update(&[], None).unwrap());
        let lists = DeviceLists::open(dir.path());
        for version in [1, 2] {
            assert!(
                lists
                    .update(&owners, list("group:a", version, &[("pump", false)]))
                    .unwrap_err()
                    .to_string()
                    .contains("not newer")
            );
        }
        assert!(lists.update(&owners, list("group:a", 2, &[("pump", true)])).unwrap());
        assert_eq!(lists.versions(), [("group:a".to_owned(), ListId { version: 2, ..ListId::default() })]);
    }

    #[test]
    fn list_of_a_new_epoch_replaces_any_version_for_good() {
        let (lists, owners) = (DeviceLists::default(), ["group:a".to_owned()]);
        let stolen = || list("group:a", (1 << 53) - 1, &[("thief", false)]);
        lists.update(&owners, stolen()).unwrap();
        let id = ListId { epoch: 7, version: 1, digest: 0 };
        lists.update(&owners, list("group:a", 1, &[]).map(|list| NewList { id, ..list })).unwrap();
        assert!(lists.update(&owners, stolen()).is_err());
        assert_eq!(admitted(&lists), ["blocked", "local"]);
    }

    #[test]
    fn leaving_a_group_ends_its_credentials_and_keeps_its_blocks() {
        let (lists, owners) = (DeviceLists::default(), ["group:a".to_owned(), "gateway:n".to_owned()]);
        lists.update(&owners, list("group:a", 1, &[("pump", false), ("blocked", true)])).unwrap();
        lists.update(&owners, list("gateway:n", 1, &[("own", false), ("blocked", false)])).unwrap();
        assert_eq!(admitted(&lists), ["local", "own", "pump"]);
        lists.update(&owners[1..], None).unwrap();
        assert_eq!(admitted(&lists), ["local", "own"]);
    }

    #[test]
    fn device_lists_file_keeps_its_format() {
        Sample::named("device-lists.json").check_state_file::<BTreeMap<String, StoredList>>(FORMAT, Unknown::Ignored);
    }
}
