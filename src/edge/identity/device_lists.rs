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
use tidegate_fleet::artifact::device_list::{DeviceList, ListOwner};
use tidegate_fleet::parts::{Part, Stamp, Stamps};

/// The file in `gateway.data_dir`. It holds a JSON object with one [`StoredList`] per owner.
const FILE: &str = "device-lists";
const FORMAT: StateFormat = StateFormat::new("device-lists", 2, 32 << 20);

#[derive(Debug, Default)]
pub struct DeviceLists {
    path: Option<PathBuf>,
    lists: Mutex<BTreeMap<ListOwner, StoredList>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StoredList {
    stamp: Stamp,
    list: DeviceList,
}

impl StoredList {
    fn applies(&self) -> bool {
        self.stamp.digest.is_some()
    }
}

#[derive(Debug, thiserror::Error)]
pub enum DeviceListError {
    #[error("the device list is signed for {owner}")]
    OtherOwner { owner: ListOwner },
    #[error(transparent)]
    Devices(#[from] devices_file::DevicesError),
    #[error("device list {version} of {owner} is not newer than the accepted list {accepted}")]
    NotNewer { version: u64, owner: ListOwner, accepted: u64 },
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

    pub fn stamps(&self) -> Stamps {
        self.lock().iter().map(|(owner, stored)| (Part::DeviceList(owner.clone()), stored.stamp.clone())).collect()
    }

    /// Returns the list of `owner`, if it applies.
    pub fn get(&self, owner: &ListOwner) -> Option<DeviceList> {
        self.lock().get(owner).filter(|stored| stored.applies()).map(|stored| stored.list.clone())
    }

    /// Stores `new`. Without one, `stamp` has no digest, and the list of `owner` no longer applies. Blocks on disk I/O.
    pub(crate) fn set(&self, owner: ListOwner, stamp: Stamp, new: Option<DeviceList>) -> Result<(), DeviceListError> {
        let mut lists = self.lock().clone();
        let old = lists.remove(&owner).map(|stored| stored.list);
        if let Some(new) = &new {
            if new.owner != owner {
                return Err(DeviceListError::OtherOwner { owner: new.owner.clone() });
            }
            devices_file::parse(&owner.to_string(), &new.devices)?;
            if let Some(old) = old.as_ref().filter(|old| new.number() <= old.number() && new != *old) {
                return Err(DeviceListError::NotNewer { version: new.version, owner, accepted: old.version });
            }
        }
        let Some(list) = new.or(old) else { return Ok(()) };
        lists.insert(owner, StoredList { stamp, list });
        if let Some(path) = &self.path {
            FORMAT
                .write_private(path, &lists)
                .map_err(|source| DeviceListError::Write { path: path.clone(), source })?;
        }
        *self.lock() = lists;
        Ok(())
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
        ordered.sort_by_key(|(_, stored)| !stored.applies());
        for (owner, stored) in ordered {
            for device in devices_file::parse(&owner.to_string(), &stored.list.devices).unwrap_or_default() {
                let disabled = device.disabled || all.get(&device.name).is_some_and(|below| below.disabled);
                match all.get_mut(&device.name) {
                    Some(kept) if !stored.applies() => kept.disabled = disabled,
                    _ => {
                        removed.remove(device.name.as_str());
                        all.insert(device.name.clone(), Device { disabled: disabled || !stored.applies(), ..device });
                    }
                }
            }
        }
        Some(LoadedDevices { devices: all.into_values().collect(), removed })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ListOwner, StoredList>> {
        self.lists.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};
    use tidegate_fleet::artifact::Fingerprint;

    fn list(owner: &str, version: u64, devices: &[(&str, bool)]) -> DeviceList {
        let entry = |(name, disabled): &(&str, bool)| format!("[[device]]\nname = \"{name}\"\ndisabled = {disabled}\n");
        let owner = ListOwner::try_from(owner.to_owned()).unwrap();
        DeviceList { owner, epoch: 0, version, devices: devices.iter().map(entry).collect() }
    }

    fn set(lists: &DeviceLists, list: DeviceList) -> Result<(), DeviceListError> {
        lists.set(list.owner.clone(), Stamp { digest: Some(Fingerprint::of(b"")), ..Stamp::default() }, Some(list))
    }

    fn group() -> ListOwner {
        ListOwner::Group("a".into())
    }

    fn admitted(lists: &DeviceLists) -> Vec<String> {
        let local = ["local", "blocked"].map(|name| Device { name: name.into(), ..Device::default() }).to_vec();
        let merged = lists.merge(Some(LoadedDevices { devices: local, ..LoadedDevices::default() })).unwrap();
        merged.devices.into_iter().filter(|device| !device.disabled).map(|device| device.name).collect()
    }

    #[test]
    fn an_older_list_is_refused_even_after_a_restart_and_a_change_of_groups() {
        let dir = tempfile::tempdir().unwrap();
        let lists = DeviceLists::open(dir.path());
        set(&lists, list("group:a", 2, &[("pump", true)])).unwrap();
        lists.set(group(), Stamp::default(), None).unwrap();
        let lists = DeviceLists::open(dir.path());
        for version in [1, 2] {
            let refusal = set(&lists, list("group:a", version, &[("pump", false)])).unwrap_err();
            assert!(refusal.to_string().contains("not newer"));
        }
        assert!(lists.set(group(), Stamp::default(), Some(list("group:b", 3, &[]))).is_err());
        set(&lists, list("group:a", 2, &[("pump", true)])).unwrap();
        assert_eq!(lists.get(&group()).unwrap().version, 2);
    }

    #[test]
    fn list_of_a_new_epoch_replaces_any_version_for_good() {
        let lists = DeviceLists::default();
        let stolen = || list("group:a", (1 << 53) - 1, &[("thief", false)]);
        set(&lists, stolen()).unwrap();
        set(&lists, DeviceList { epoch: 7, ..list("group:a", 1, &[]) }).unwrap();
        assert!(set(&lists, stolen()).is_err());
        assert_eq!(admitted(&lists), ["blocked", "local"]);
    }

    #[test]
    fn leaving_a_group_ends_its_credentials_and_keeps_its_blocks() {
        let lists = DeviceLists::default();
        set(&lists, list("group:a", 1, &[("pump", false), ("blocked", true)])).unwrap();
        set(&lists, list("gateway:n", 1, &[("own", false), ("blocked", false)])).unwrap();
        assert_eq!(admitted(&lists), ["local", "own", "pump"]);
        lists.set(group(), Stamp::default(), None).unwrap();
        assert_eq!(admitted(&lists), ["local", "own"]);
    }

    #[test]
    fn device_lists_file_keeps_its_format() {
        Sample::named("device-lists.json").except(&["DeviceList refuses unknown fields"]).check_state_file::<BTreeMap<
            ListOwner,
            StoredList,
        >>(
            FORMAT, Unknown::Ignored
        );
    }
}
