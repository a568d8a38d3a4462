//! Keeps a record on disk of the devices file's path and of every name that the file has ever listed.
//!
//! The record serves two purposes. A power cut can leave a freshly written file empty, which must not be read as "no
//! device is disabled". And a device removed from the file must stay denied, even though certificates and JWTs admit
//! devices that were never listed.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use super::device_lists::DeviceLists;
use super::devices_file::{self, DEVICES_MAX, Device, DevicesError};
use parking_lot::Mutex;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_common::sys::{files, quarantine};
use tidegate_mqtt::permissions::is_valid_name;

/// Name of the file in `gateway.data_dir` that remembers which devices have been listed, so that removals can be
/// detected.
///
/// Its body has the devices file's path, then one name per line.
const NAME: &str = "devices-file";
const FORMAT: StateFormat = StateFormat::new("device-names", 1, 64 << 20);

/// Maximum number of device and certificate names remembered for detecting removed devices.
///
/// A full devices file has two names per device. At 60 bytes each, more would exhaust a small gateway's memory.
const NAMES_MAX: usize = 2 * DEVICES_MAX;

pub type Names = HashSet<Box<str>>;

/// Loads the devices file and compares it with a saved list of previously seen names, to detect a truncated file and
/// removed devices.
#[derive(Debug, Default)]
pub struct DevicesFileGuard {
    /// Path of the file that stores the previously seen device names, or `None` to keep them in memory only.
    record_path: Option<PathBuf>,
    record: Mutex<NameRecord>,
    pub lists: DeviceLists,
    /// Held from reading the devices until they are in effect, so that an older reading cannot replace a newer one.
    pub loading: Mutex<()>,
}

#[derive(Debug, Default)]
struct NameRecord {
    file: Option<PathBuf>,
    names: Names,
}

#[derive(Default)]
pub struct LoadedDevices {
    pub devices: Vec<Device>,
    /// Names that an earlier devices file listed and this one does not.
    pub removed: Names,
}

impl DevicesFileGuard {
    /// Reads the previously seen device names from `data_dir`, with blocking I/O. A missing file counts as empty.
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(NAME);
        let noted = NameRecord::load(&path);
        Self {
            record_path: Some(path),
            record: Mutex::new(noted),
            lists: DeviceLists::open(data_dir),
            loading: Mutex::default(),
        }
    }

    /// Reads the devices file at `path` and adds its names to the saved list of seen names, with blocking I/O.
    pub fn load(&self, path: &Path) -> Result<LoadedDevices, DevicesError> {
        let text = devices_file::read_text(path)?;
        let mut record = self.record.lock();
        let is_known = record.file.as_deref() == Some(path);
        if text.is_empty() && is_known {
            let reason = "is empty, possibly after a power cut, but listed devices before; restore it, or add a line \
                          such as \"# nobody\" if it should be empty";
            return Err(DevicesError::Text { path: path.to_owned(), reason: reason.to_owned() });
        }
        let devices = devices_file::parse(&path.display().to_string(), &text)?;
        let names: HashSet<&str> = devices.iter().flat_map(names_of).collect();
        let has_new_names = record.add(&names);
        if has_new_names || !devices.is_empty() && !is_known {
            record.file = Some(path.to_owned());
            if let Err(error) = self.write(&record) {
                tracing::warn!(
                    %error,
                    "cannot save the list of known devices; after a restart, the gateway cannot detect that devices \
                     were deleted from the devices file"
                );
            }
        }
        let removed = record.names.iter().filter(|name| !names.contains(&***name)).cloned().collect();
        drop(names);
        Ok(LoadedDevices { devices, removed })
    }

    fn write(&self, record: &NameRecord) -> io::Result<()> {
        let Some(path) = &self.record_path else { return Ok(()) };
        path.parent().map_or(Ok(()), files::create_data_dir)?;
        record.save(path)
    }
}

impl NameRecord {
    /// Reads the record. The legible names of a damaged one still count, or one bad bit would admit removed devices.
    fn load(path: &Path) -> Self {
        let mut salvaged = None;
        let intact = quarantine::load(path, FORMAT.file_bytes_max(), |file| {
            let body = FORMAT.decode(file);
            if body.is_err() {
                salvaged = Some(Self { file: None, ..Self::parse(file) });
            }
            body.map(Self::parse)
        });
        if let Some(record) = &salvaged
            && let Err(error) = record.save(path)
        {
            tracing::warn!(%error, "cannot save the names that are left of a damaged list of known devices");
        }
        intact.or(salvaged).unwrap_or_default()
    }

    fn save(&self, path: &Path) -> io::Result<()> {
        files::replace(path, &FORMAT.encode(&self.bytes()))
    }

    fn parse(bytes: &[u8]) -> Self {
        let mut lines = bytes.split(|byte| *byte == b'\n');
        let file = lines.next().map(|path| PathBuf::from(OsStr::from_bytes(path)));
        let names = lines.filter_map(|line| std::str::from_utf8(line).ok()).filter(|name| is_valid_name(name));
        Self { file, names: names.map(Into::into).collect() }
    }

    fn bytes(&self) -> Vec<u8> {
        let file = self.file.as_ref().map_or(&b""[..], |path| path.as_os_str().as_bytes());
        let mut bytes = file.to_vec();
        for name in &self.names {
            bytes.push(b'\n');
            bytes.extend_from_slice(name.as_bytes());
        }
        bytes
    }

    fn add(&mut self, names: &HashSet<&str>) -> bool {
        let before = self.names.len();
        for name in names {
            if !self.names.contains(*name) {
                if self.names.len() == NAMES_MAX {
                    tracing::warn!(
                        names = NAMES_MAX,
                        "too many device names to track, so deleting a new device from the devices file by hand will \
                         not revoke its certificate or JWT; use `tidegate devices remove` instead"
                    );
                    break;
                }
                self.names.insert((*name).into());
            }
        }
        self.names.len() > before
    }
}

/// Returns the device's name and certificate name. Both are remembered, so that a removed device cannot still log in
/// with a certificate or JWT.
fn names_of(device: &Device) -> impl Iterator<Item = &str> {
    let certificate = device.certificate.as_deref().filter(|name| is_valid_name(name));
    std::iter::once(device.name.as_str()).chain(certificate)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::Sample;

    #[test]
    fn removed_device_names_are_remembered_across_restarts() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("devices.toml");
        let load = |text: &str| {
            std::fs::write(&file, text).unwrap();
            DevicesFileGuard::open(dir.path()).load(&file).map(|loaded| {
                let mut removed: Vec<String> = loaded.removed.iter().map(|name| name.to_string()).collect();
                removed.sort_unstable();
                removed
            })
        };
        std::fs::write(dir.path().join(NAME), FORMAT.encode(file.as_os_str().as_bytes())).unwrap();
        assert!(load("").is_err(), "the file has named somebody");
        assert_eq!(load("[[device]]\nname = \"a\"\ncertificate = \"a.example\"\n").unwrap(), [""; 0]);
        assert_eq!(load("[[device]]\nname = \"b\"\n").unwrap(), ["a", "a.example"]);
        assert_eq!(load("# nobody\n").unwrap(), ["a", "a.example", "b"]);
        assert_eq!(load("[[device]]\nname = \"a\"\n").unwrap(), ["a.example", "b"]);
        assert!(load("").is_err());
    }

    #[test]
    fn removed_device_stays_denied_if_the_record_is_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("devices.toml");
        std::fs::write(&file, "[[device]]\nname = \"a\"\n").unwrap();
        DevicesFileGuard::open(dir.path()).load(&file).unwrap();
        let mut record = std::fs::read(dir.path().join(NAME)).unwrap();
        record[0] ^= 1;
        std::fs::write(dir.path().join(NAME), record).unwrap();
        std::fs::write(&file, "# nobody\n").unwrap();
        for _restart in 0..2 {
            assert!(DevicesFileGuard::open(dir.path()).load(&file).unwrap().removed.contains("a"));
        }
        assert_eq!(quarantine::list(dir.path()).len(), 1);
    }

    #[test]
    fn record_of_device_names_keeps_its_format() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(NAME);
        let record =
            NameRecord { file: Some("/etc/tidegate/devices.toml".into()), names: Names::from(["press-7".into()]) };
        record.save(&path).unwrap();
        Sample::named("device-names.txt").check_bytes(std::fs::read(&path).unwrap());
        let read = NameRecord::load(&path);
        assert_eq!((read.file, read.names), (record.file, record.names));
    }
}
