//! Stores the durable state of pushed configuration in `<data_dir>/downlink`.
//!
//! ```text
//! downlink/trial, slot-a, slot-b    trial record and documents (trial::slots)
//! downlink/accepted                 epoch, number and digest of the last accepted assignment (JSON)
//! downlink/models                   assigned models that the model store could not record yet (JSON)
//! downlink/proven                   addresses at which each document's assignment was found (JSON)
//! downlink/restarts                 the IDs of the last requests to restart (JSON)
//! downlink/reserve                  space reserved for the files above, for when the disk is full
//! downlink/lock                     held by the process that uses this directory
//! ```
//! Deleting the directory while the gateway is stopped discards all pushed configuration. The cloud's current
//! assignment then goes on trial as if it were new.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::trial::slots::Slots;
use crate::trial::{self, AssignmentNumber, ConfigSource, Slot, SlotContents, TrialRecord};
use tidegate_common::sys::files::{self, DirLock};
use tidegate_common::sys::state_file::StateFormat;
use tidegate_config::overlay::{OverlaidConfig, PushedDocument};
use tidegate_config::{EdgeConfig, LocalConfig, Warning};
use tidegate_fleet::artifact::assignment::ASSIGNMENT_BYTES_MAX;
use tidegate_fleet::artifact::{LastAccepted, ModelAssignment, Sha256Digest};
use tidegate_pulsar::wire::Address;

pub const DIR: &str = "downlink";

const RESERVE: &str = "reserve";

/// Name shown in place of a file name in errors about a configuration pushed from the cloud.
pub const DOCUMENT: &str = "document";

/// A JSON file in [`DIR`].
struct StoreFile {
    name: &'static str,
    format: StateFormat,
}

const ACCEPTED: StoreFile = StoreFile { name: "accepted", format: StateFormat::new("accepted", 1, 4096) };
const RESTARTS: StoreFile = StoreFile { name: "restarts", format: StateFormat::new("restarts", 1, 8192) };
const PENDING_MODELS: StoreFile =
    StoreFile { name: "models", format: StateFormat::new("pending-models", 1, 2 * ASSIGNMENT_BYTES_MAX as u64) };
/// The size is enough for sixteen long URLs per configuration.
const VERIFIED: StoreFile = StoreFile { name: "proven", format: StateFormat::new("verified-addresses", 1, 64 << 10) };

/// Number of requests to restart that are remembered, so that a redelivered one has no effect.
const RESTARTS_MAX: usize = 32;

/// Number of configurations for which verified broker addresses are cached.
///
/// This covers the two on disk, and two older ones that the cloud might assign again.
const VERIFIED_DOCUMENTS_MAX: usize = 4;

/// Disk space reserved so that a new configuration can be saved even when the disk is full.
///
/// That configuration may be the one that shrinks the outbox. The reserve is enough for two configurations of maximum
/// size and the small state files.
const RESERVE_BYTES: u64 = 2 << 20;

/// Permissions of the directory: owner only, because documents may contain tokens and passwords.
const DIR_MODE: u32 = 0o700;

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "cannot use the directory {}: {source}; fix the problem and restart",
        dir.display()
    )]
    Io { dir: PathBuf, source: io::Error },
    #[error(
        "{} is in use by another running process; stop it, or give this one its own gateway.data_dir", _0.display()
    )]
    InUse(PathBuf),
}

/// The reason why a pushed configuration cannot be loaded. The message has one line.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Slot(#[from] crate::trial::slots::SlotError),
    #[error("the document is not valid UTF-8")]
    NotUtf8,
    #[error("{}", one_line(&_0.to_string()))]
    Invalid(tidegate_config::ConfigErrors),
}

/// The broker addresses in a pushed configuration that are known to lead to the right Pulsar cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct VerifiedAddresses {
    document: Sha256Digest,
    addresses: Vec<String>,
}

/// Assigned models that could not be queued for installation, for example because the disk was full.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingModels {
    pub at: AssignmentNumber,
    pub models: Vec<ModelAssignment>,
}

/// On-disk store for configuration pushed from the cloud, locked by one process. All methods block on disk I/O.
#[derive(Debug)]
pub struct ConfigStore {
    dir: PathBuf,
    slots: Slots,
    _lock: DirLock,
}

impl ConfigStore {
    /// Opens and locks the store in `data_dir`, creating its directory if necessary.
    pub fn open(data_dir: &Path) -> Result<Self, StoreError> {
        let dir = data_dir.join(DIR);
        let failed = |source| StoreError::Io { dir: dir.clone(), source };
        files::create_data_dir(data_dir).map_err(failed)?;
        let slots = Slots::open(&dir).map_err(failed)?;
        fs::set_permissions(&dir, Permissions::from_mode(DIR_MODE)).map_err(failed)?;
        let lock = DirLock::claim(&dir).map_err(failed)?.ok_or_else(|| StoreError::InUse(dir.clone()))?;
        slots.sync_inherited();
        let store = Self { dir, slots, _lock: lock };
        store.reserve();
        Ok(store)
    }

    /// Runs `write`. If the disk is full, releases the reserved space and tries once more.
    fn with_reserve(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        match write() {
            Ok(()) => {
                self.reserve();
                Ok(())
            }
            Err(e) if files::is_full(&e) && fs::remove_file(self.dir.join(RESERVE)).is_ok() => {
                tracing::warn!("the disk is full; using reserved space to save the configuration from the server");
                write()
            }
            Err(e) => Err(e),
        }
    }

    /// Preallocates a file that can be deleted to free space when the disk is full. Does nothing if the file exists or
    /// the file system cannot preallocate.
    fn reserve(&self) {
        let path = self.dir.join(RESERVE);
        if !path.exists()
            && let Err(reason) = files::allocate(&path, RESERVE_BYTES)
        {
            tracing::debug!(%reason, "cannot reserve disk space for pushed configuration");
        }
    }

    /// Writes a pushed configuration to disk. If the disk is full, frees the reserved space and tries again.
    pub fn write_slot(
        &self,
        slot: Slot,
        number: AssignmentNumber,
        digest: trial::DocumentDigest,
        document: &[u8],
    ) -> io::Result<()> {
        self.with_reserve(|| self.slots.write(slot, number, digest, document))
    }

    /// Saves which configuration is the last good one and which is being tested. If the disk is full, frees the
    /// reserved space and tries again.
    pub fn persist(&self, record: &TrialRecord) -> io::Result<()> {
        self.with_reserve(|| self.slots.persist(record))
    }

    pub fn slots(&self) -> &Slots {
        &self.slots
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads the sequence number and digest of the last accepted control message, used to detect replays.
    ///
    /// Returns `None` if the file is missing or unreadable. The trial record then decides which messages are new.
    pub fn accepted(&self) -> Option<LastAccepted> {
        self.load(&ACCEPTED)
    }

    /// Durably stores the sequence number and digest of the last accepted control message, so that replays are detected
    /// after a restart.
    pub fn save_accepted(&self, accepted: &LastAccepted) -> io::Result<()> {
        self.save(&ACCEPTED, accepted)
    }

    /// Records that the gateway restarts for the request `id`. Returns `false` if it has done so before.
    pub fn note_restart(&self, id: &str) -> io::Result<bool> {
        let mut done: Vec<String> = self.load(&RESTARTS).unwrap_or_default();
        if done.iter().any(|known| known == id) {
            return Ok(false);
        }
        done.insert(0, id.to_owned());
        done.truncate(RESTARTS_MAX);
        self.save(&RESTARTS, &done)?;
        Ok(true)
    }

    /// Returns the models that the cloud has assigned but that could not be queued for installation yet.
    pub fn pending_models(&self) -> Option<PendingModels> {
        self.load(&PENDING_MODELS)
    }

    pub fn save_pending_models(&self, waiting: &PendingModels) -> io::Result<()> {
        self.save(&PENDING_MODELS, waiting)
    }

    /// Removes the list of pending models. The list may reappear after a power cut, which is harmless.
    pub fn remove_pending_models(&self) -> io::Result<()> {
        fs::remove_file(self.dir.join(PENDING_MODELS.name))
    }

    /// Returns the broker addresses that were verified for the configuration with the digest `document`.
    pub fn verified_addresses(&self, document: Sha256Digest) -> Vec<Address> {
        let found = self.all_verified_addresses().into_iter().find(|entry| entry.document == document);
        let urls = found.map(|entry| entry.addresses).unwrap_or_default();
        urls.iter().filter_map(|url| Address::parse(url).ok()).collect()
    }

    /// Durably stores the broker addresses that were verified for the configuration with the digest `document`.
    pub fn save_verified_addresses(&self, document: Sha256Digest, addresses: &[Address]) -> io::Result<()> {
        let entry = VerifiedAddresses { document, addresses: addresses.iter().map(ToString::to_string).collect() };
        let mut all = self.all_verified_addresses();
        if all.first() == Some(&entry) {
            return Ok(());
        }
        all.retain(|other| other.document != document);
        all.insert(0, entry);
        all.truncate(VERIFIED_DOCUMENTS_MAX);
        VERIFIED.format.write(&self.dir.join(VERIFIED.name), &all)
    }

    fn all_verified_addresses(&self) -> Vec<VerifiedAddresses> {
        self.load(&VERIFIED).unwrap_or_default()
    }

    fn save(&self, file: &StoreFile, value: &impl Serialize) -> io::Result<()> {
        self.with_reserve(|| file.format.write(&self.dir.join(file.name), value))
    }

    /// Returns `None` if the file is missing, or cannot be used and is quarantined.
    fn load<T: DeserializeOwned>(&self, file: &StoreFile) -> Option<T> {
        file.format.load(&self.dir.join(file.name))
    }
}

/// Reads the store without locking it, so the gateway may be running. Returns `None` if the directory does not exist.
pub fn peek(data_dir: &Path) -> io::Result<Option<(Slots, SlotContents)>> {
    let dir = data_dir.join(DIR);
    // Unlike an existence check, this also reports a directory that is not readable.
    match fs::read_dir(&dir) {
        Ok(_) => {}
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(e),
    }
    let slots = Slots::open(&dir)?;
    let found = slots.scan()?;
    Ok(Some((slots, found)))
}

/// Reads a pushed configuration from disk and overlays it on the local one.
pub fn load(
    local: &LocalConfig,
    slots: &Slots,
    source: &ConfigSource,
) -> Result<(EdgeConfig, Vec<Warning>), LoadError> {
    let ConfigSource::Slot { slot, digest } = source else { return Ok((local.config().clone(), Vec::new())) };
    let bytes = slots.read(*slot, digest)?;
    let overlaid = overlay(local, &bytes)?;
    Ok((overlaid.config, overlaid.warnings))
}

/// Overlays `document` on the local configuration.
pub fn overlay(local: &LocalConfig, document: &[u8]) -> Result<OverlaidConfig, LoadError> {
    let text = std::str::from_utf8(document).map_err(|_| LoadError::NotUtf8)?;
    local.with(PushedDocument { name: DOCUMENT, text }).map_err(LoadError::Invalid)
}

/// Joins multi-line errors into one line, as required for the detail of a report.
pub fn one_line(text: &str) -> String {
    text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use tidegate_common::formats::{Sample, Unknown};
    use tidegate_config::Env;
    use tidegate_fleet::artifact::Mode;
    use tidegate_fleet::artifact::model::{MODELS_MAX, ModelName};

    #[test]
    fn gateway_config_store_reads_back_accepted_assignment_and_verified_addresses() {
        let dir = tempfile::tempdir().unwrap();
        assert!(peek(dir.path()).unwrap().is_none());
        let store = ConfigStore::open(dir.path()).unwrap();
        assert_eq!(store.accepted(), None);
        let accepted = LastAccepted::new(AssignmentNumber::new(1, 7), Some(Sha256Digest::of(b"x")));
        store.save_accepted(&accepted).unwrap();
        assert_eq!(store.accepted(), Some(accepted));
        let (document, urls) = (Sha256Digest::of(b"y"), ["pulsar://a:6650", "pulsar+ssl://[::1]:7"]);
        let addresses = urls.map(|url| Address::parse(url).unwrap());
        for n in 0..10_u8 {
            store.save_verified_addresses(Sha256Digest::of(&[n]), &addresses[..1]).unwrap();
            store.save_verified_addresses(document, &addresses).unwrap();
        }
        assert_eq!(store.verified_addresses(document), addresses);
        assert_eq!(
            (
                store.verified_addresses(Sha256Digest::of(&[9])).len(),
                store.verified_addresses(Sha256Digest::of(&[0])).len()
            ),
            (1, 0)
        );
        assert_eq!(store.all_verified_addresses().len(), VERIFIED_DOCUMENTS_MAX);
        assert_matches!(ConfigStore::open(dir.path()), Err(StoreError::InUse(_)));
        assert_eq!(peek(dir.path()).unwrap().unwrap().1.record, Ok(None));
        let mode = fs::metadata(store.dir()).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, DIR_MODE, "a document may hold a token");
        // The epoch is omitted while it is 0.
        let before = format!(r#"{{"number":7,"assignment":"{}"}}"#, Sha256Digest::of(b"x"));
        fs::write(store.dir().join("accepted"), ACCEPTED.format.encode(before.as_bytes())).unwrap();
        assert_eq!(store.accepted().map(|accepted| accepted.assignment_number()), Some(7.into()));
        for bytes in [&b"{"[..], &[b' '; 8192]] {
            fs::write(store.dir().join("accepted"), bytes).unwrap();
            assert_eq!(store.accepted(), None);
        }
        assert_eq!(fs::read(store.dir().join("accepted.quarantined-1")).unwrap(), b"{");
    }

    #[test]
    fn first_start_creates_a_private_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        ConfigStore::open(&data).unwrap();
        assert_eq!(fs::metadata(&data).unwrap().permissions().mode() & 0o007, 0);
    }

    #[test]
    fn pending_model_assignment_stays_on_disk_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let name = ModelName::parse("anomaly").unwrap();
        let model = |version| ModelAssignment {
            name: name.clone(),
            version,
            digest: Sha256Digest::of(b""),
            mode: Mode::Shadow,
        };
        let waiting = |n: u64| PendingModels { at: n.into(), models: vec![model(n); MODELS_MAX] };
        for n in [7, 8] {
            ConfigStore::open(dir.path()).unwrap().save_pending_models(&waiting(n)).unwrap();
        }
        let store = ConfigStore::open(dir.path()).unwrap();
        assert_eq!(store.pending_models(), Some(waiting(8)));
        store.remove_pending_models().unwrap();
        assert_eq!(store.pending_models(), None);
    }

    #[test]
    fn config_store_deletes_its_reserve_file_to_write_on_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let store = ConfigStore::open(dir.path()).unwrap();
        let reserve = store.dir().join(RESERVE);
        assert_eq!(fs::metadata(&reserve).unwrap().len(), RESERVE_BYTES);
        // Simulate a disk that is full until the reserve file is deleted.
        let full = || if reserve.exists() { Err(io::Error::from(io::ErrorKind::StorageFull)) } else { Ok(()) };
        store.with_reserve(full).unwrap();
        assert!(!reserve.exists());
        assert!(store.with_reserve(|| Err(io::ErrorKind::StorageFull.into())).is_err(), "there is no more");
        store.save_accepted(&LastAccepted::default()).unwrap();
        assert_eq!(fs::metadata(&reserve).unwrap().len(), RESERVE_BYTES);
        let other = store.with_reserve(|| Err(io::ErrorKind::PermissionDenied.into()));
        assert!(other.is_err() && reserve.exists(), "for a full disk alone");
    }

    #[test]
    fn stored_pushed_document_is_loaded_on_top_of_local_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("edge.toml");
        fs::write(&file, "[gateway]\nid = \"press-7\"\n[uplink]\nbatch_events = 7\n").unwrap();
        let local = LocalConfig::load(Some(&file), Env::empty()).unwrap();
        let store = ConfigStore::open(dir.path()).unwrap();
        let put = |text: &str| {
            let digest = Sha256Digest::of(text.as_bytes()).bytes();
            store.slots().write(Slot::A, 1.into(), digest, text.as_bytes()).unwrap();
            ConfigSource::Slot { slot: Slot::A, digest }
        };
        assert_eq!(load(&local, store.slots(), &ConfigSource::Local).unwrap().0, *local.config());
        let place = put("[uplink]\nretry_max = \"1s\"\n");
        let (config, _) = load(&local, store.slots(), &place).unwrap();
        assert_eq!((config.uplink.batch_events, config.uplink.retry_max.as_secs()), (7, 1));
        let wrong = put("[uplink]\nretry_mux = \"1s\"\n[gateway]\nid = \"x\"\n");
        let error = load(&local, store.slots(), &wrong).unwrap_err().to_string();
        assert!(error.contains("retry_mux") && error.contains("; ") && !error.contains('\n'), "{error}");
        assert!(load(&local, store.slots(), &place).unwrap_err().to_string().contains("a different document"));
    }

    #[test]
    fn downlink_files_keep_their_formats() {
        Sample::named("accepted.json").check_state_file::<LastAccepted>(ACCEPTED.format, Unknown::Ignored);
        Sample::named("restarts.json").check_state_file::<Vec<String>>(RESTARTS.format, Unknown::Ignored);
        Sample::named("verified-addresses.json")
            .check_state_file::<Vec<VerifiedAddresses>>(VERIFIED.format, Unknown::Ignored);
        Sample::named("pending-models.json")
            .except(&["ModelAssignment refuses unknown fields"])
            .check_state_file::<PendingModels>(PENDING_MODELS.format, Unknown::FieldsIgnored);
    }
}
