//! Indexes the devices file by name, token and certificate, and computes which entries a new version of the file
//! revokes.

use std::collections::HashMap;
use std::sync::Arc;

use super::devices_file::Device;
use super::devices_file_guard::{LoadedDevices, Names};
use super::revocation::Revocation;
use super::secrets;

/// One entry of the devices file, with a handle for disconnecting the device when the entry changes.
#[derive(Debug)]
pub struct DeviceEntry {
    pub device: Device,
    /// Disconnects the device's clients when its entry in the devices file is changed, disabled or removed.
    pub revocation: Revocation,
}

/// An indexed snapshot of the devices file. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Directory(Arc<DirectoryIndex>);

#[derive(Debug, Default)]
struct DirectoryIndex {
    is_read: bool,
    by_name: HashMap<Box<str>, Arc<DeviceEntry>>,
    by_token: HashMap<[u8; 32], Arc<DeviceEntry>>,
    by_certificate: HashMap<Box<str>, Arc<DeviceEntry>>,
    removed: Names,
}

impl Directory {
    /// Builds the device lookup tables for a reloaded devices file, reusing unchanged entries.
    ///
    /// Also returns the changed and removed entries, which the caller must revoke once the new directory is in effect.
    pub fn next(&self, LoadedDevices { devices, removed }: LoadedDevices) -> (Self, Vec<Arc<DeviceEntry>>) {
        let mut next = DirectoryIndex {
            is_read: true,
            by_name: HashMap::with_capacity(devices.len()),
            by_token: HashMap::with_capacity(devices.len()),
            by_certificate: HashMap::new(),
            removed,
        };
        for device in devices {
            let kept = self.0.by_name.get(device.name.as_str()).filter(|old| old.device == device).cloned();
            let listed = kept.unwrap_or_else(|| Arc::new(DeviceEntry { device, revocation: Revocation::default() }));
            for token in &listed.device.tokens {
                next.by_token.insert(*token, listed.clone());
            }
            if let Some(name) = &listed.device.certificate {
                next.by_certificate.insert(name.as_str().into(), listed.clone());
            }
            next.by_name.insert(listed.device.name.as_str().into(), listed);
        }
        let is_replaced = |old: &&Arc<DeviceEntry>| {
            !next.by_name.get(old.device.name.as_str()).is_some_and(|new| Arc::ptr_eq(new, old))
        };
        let replaced = self.0.by_name.values().filter(is_replaced).cloned().collect();
        (Self(Arc::new(next)), replaced)
    }

    pub fn to_loaded(&self) -> LoadedDevices {
        LoadedDevices {
            devices: self.all().map(|listed| listed.device.clone()).collect(),
            removed: self.0.removed.clone(),
        }
    }

    pub fn named(&self, name: &str) -> Option<&Arc<DeviceEntry>> {
        self.0.by_name.get(name)
    }

    /// Returns the device that `token` belongs to.
    ///
    /// The map lookup is not constant-time, which is safe because it compares hashes, and an attacker cannot choose a
    /// hash prefix.
    pub fn with_token(&self, token: &[u8]) -> Option<&Arc<DeviceEntry>> {
        let hash = secrets::token_hash(token);
        let listed = self.0.by_token.get(&hash)?;
        listed.device.tokens.iter().any(|kept| secrets::constant_time_eq(kept, &hash)).then_some(listed)
    }

    pub fn with_certificate(&self, name: &str) -> Option<&Arc<DeviceEntry>> {
        let by_device_name = || self.0.by_name.get(name).filter(|listed| listed.device.certificate.is_none());
        self.0.by_certificate.get(name).or_else(by_device_name)
    }

    /// Returns `true` if an earlier devices file listed `name` and the current one does not.
    pub fn has_removed(&self, name: &str) -> bool {
        self.0.removed.contains(name)
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<DeviceEntry>> {
        self.0.by_name.values()
    }

    /// Returns `true` if the file has been loaded successfully at least once.
    pub fn is_read(&self) -> bool {
        self.0.is_read
    }

    pub fn len(&self) -> usize {
        self.0.by_name.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device(name: &str, token: &str) -> Device {
        Device { name: name.into(), tokens: vec![secrets::token_hash(token.as_bytes())], ..Device::default() }
    }

    fn file(devices: Vec<Device>) -> LoadedDevices {
        LoadedDevices { devices, removed: Names::new() }
    }

    #[test]
    fn devices_reload_revokes_only_changed_and_removed_devices() {
        let (first, over) = Directory::default().next(file(vec![device("a", "1"), device("b", "2"), device("c", "3")]));
        assert!(over.is_empty());
        let disabled = Device { disabled: true, ..device("b", "2") };
        let (second, over) = first.next(file(vec![device("a", "1"), disabled, device("d", "4")]));
        let mut names: Vec<&str> = over.iter().map(|l| l.device.name.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, ["b", "c"]);
        assert!(Arc::ptr_eq(first.named("a").unwrap(), second.named("a").unwrap()));
        assert!(second.named("c").is_none() && second.with_token(b"3").is_none());
        assert_eq!(second.with_token(b"4").unwrap().device.name, "d");
        assert_eq!(second.len(), 3);
    }

    #[test]
    fn certificate_name_maps_to_exactly_one_device() {
        let named = Device { certificate: Some("a.example".into()), ..device("a", "1") };
        let (directory, _) = Directory::default().next(file(vec![named, device("b", "2")]));
        assert_eq!(directory.with_certificate("a.example").unwrap().device.name, "a");
        assert!(directory.with_certificate("a").is_none(), "its certificate has another name");
        assert_eq!(directory.with_certificate("b").unwrap().device.name, "b");
    }
}
