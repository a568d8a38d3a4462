//! Reads a backup: checks it, or writes its files and topics. Every method blocks.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use tokio::runtime::Handle;

pub use super::capture::CONFIG_FILE;
use super::keys::PrivateKey;
use super::round::{BackupState, SNAPSHOT_FORMAT};
use super::snapshot::{self, EarlierSnapshot, FileCopy, Files, Snapshot};
use super::store::Store;
use super::{BackupError, topics};
use tidegate_cloud_config::{CloudConfig, Pulsar, Sink};
use tidegate_common::sys::files;
use tidegate_store::stored::{FileError, listing};
use tidegate_topics::Cluster;

/// No restored file may be executed, or written by others.
const MODE_MAX: u32 = 0o644;

/// One snapshot of a backup, with the key that opens it.
pub struct OpenBackup {
    store: Store,
    key: PrivateKey,
    pub snapshot: Snapshot,
    pub latest: Snapshot,
}

/// Gets the number of bytes that were just read.
pub type ProgressFn<'p> = &'p dyn Fn(u64);

impl OpenBackup {
    /// Opens the newest snapshot, or the newest of the daily ones from before `before_ms`.
    pub fn open(store: Store, key: PrivateKey, before_ms: Option<i64>) -> Result<Self, BackupError> {
        let mut backup = Self { store, key, snapshot: Snapshot::default(), latest: Snapshot::default() };
        backup.latest = backup.read_latest()?;
        backup.snapshot = match before_ms {
            None => backup.latest.clone(),
            Some(before_ms) => {
                let earlier = backup.latest.earlier.iter().rfind(|earlier| earlier.at_ms < before_ms);
                backup.read_snapshot(&earlier.ok_or(BackupError::NoSnapshot)?.name)?
            }
        };
        Ok(backup)
    }

    /// Reads and decrypts every object of the snapshot. One that a running server has replaced meanwhile is no fault.
    pub fn verify(&self, progress: ProgressFn<'_>) -> Result<(), BackupError> {
        let is_latest = self.snapshot.name == self.latest.name;
        let mut current: BTreeSet<String> = self.snapshot.content.objects().cloned().collect();
        for name in current.clone() {
            match self.read(&name) {
                Ok(piece) => progress(piece.len() as u64),
                Err(error @ BackupError::Missing { .. }) if is_latest && current.contains(&name) => {
                    current = self.read_latest()?.content.objects().cloned().collect();
                    if current.contains(&name) {
                        return Err(error);
                    }
                }
                Err(BackupError::Missing { .. }) if is_latest => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes the configuration's files to `dir`, with `cloud.toml` under the name `main`. Returns their paths.
    /// Unless `is_resumed`, it fails for a file that is there with another content.
    pub fn restore_config(&self, dir: &Path, main: &str, is_resumed: bool) -> Result<Vec<PathBuf>, BackupError> {
        let mut written = Vec::new();
        for (name, copy) in self.snapshot.content.sections.get(snapshot::CONFIG).into_iter().flatten() {
            let path = path_in(dir, if name == CONFIG_FILE { main } else { name })?;
            let present = files::read_regular(&path, copy.version.bytes + 1).ok().filter(|_| !is_resumed);
            if present.is_some_and(|present| Some(blake3::hash(&present).to_string()) != copy.version.hash) {
                return Err(BackupError::InUse { path });
            }
            self.write_file(&path, copy, &|_| {})?;
            written.push(path);
        }
        Ok(written)
    }

    /// Writes all other files to the places that `config` names. Files of events that are there already stay.
    pub fn restore_data(&self, config: &CloudConfig, progress: ProgressFn<'_>) -> Result<(), BackupError> {
        for (section, files) in &self.snapshot.content.sections {
            if let Some(dir) = dir_of(section, config)? {
                self.write_section(&dir, files, progress)?;
            }
        }
        let mut latest = self.latest.clone();
        if self.snapshot.name != latest.name {
            // Going back may be a mistake.
            latest.earlier.push(EarlierSnapshot { name: latest.name.clone(), at_ms: latest.at_ms });
        }
        let state = BackupState::new(self.store.place.clone(), latest);
        Ok(state.save(&config.cloud.data_dir)?)
    }

    /// Writes the topics to a provisioned broker.
    pub fn restore_topics(
        &self,
        pulsar: &Pulsar,
        runtime: &Handle,
        progress: ProgressFn<'_>,
    ) -> Result<(), BackupError> {
        let cluster = Cluster::of(pulsar)?;
        for (topic, copy) in &self.snapshot.content.topics {
            let read = |name: &String| self.read(name).inspect(|piece| progress(piece.len() as u64));
            topics::restore(&cluster, runtime, topic, copy.pieces.iter().map(read))?;
        }
        Ok(())
    }

    fn write_section(&self, dir: &Path, files: &Files, progress: ProgressFn<'_>) -> Result<(), BackupError> {
        for (name, copy) in files {
            let path = path_in(dir, name)?;
            if copy.version.modified_ms.is_some() && path.exists() {
                progress(copy.version.bytes);
            } else {
                self.write_file(&path, copy, progress)?;
            }
        }
        Ok(())
    }

    fn write_file(&self, path: &Path, copy: &FileCopy, progress: ProgressFn<'_>) -> Result<(), BackupError> {
        let staged = files::staged(path);
        let create = || {
            files::create_dir_durable(path.parent().unwrap_or(path))?;
            files::remove_if_exists(&staged)?;
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&staged)
        };
        let mut file = create().map_err(FileError::at(path))?;
        for name in &copy.pieces {
            let piece = self.read(name)?;
            file.write_all(&piece).map_err(FileError::at(path))?;
            progress(piece.len() as u64);
        }
        let finish = || -> io::Result<()> {
            file.set_permissions(Permissions::from_mode(copy.version.mode & MODE_MAX))?;
            // A sink's retention goes by this time.
            if let Some(modified_ms) = copy.version.modified_ms.and_then(|ms| u64::try_from(ms).ok()) {
                file.set_modified(UNIX_EPOCH + Duration::from_millis(modified_ms))?;
            }
            file.sync_all()?;
            files::install(path)
        };
        Ok(finish().map_err(FileError::at(path))?)
    }

    /// A running server deletes a snapshot right after it has written the next.
    fn read_latest(&self) -> Result<Snapshot, BackupError> {
        let latest = || self.store.latest()?.ok_or_else(|| BackupError::Empty { place: self.store.place.clone() });
        match self.read_snapshot(&latest()?) {
            Err(BackupError::Missing { .. }) => self.read_snapshot(&latest()?),
            snapshot => snapshot,
        }
    }

    fn read_snapshot(&self, name: &str) -> Result<Snapshot, BackupError> {
        let compressed = match self.read(name) {
            Err(BackupError::Damaged { .. }) => return Err(BackupError::Passphrase),
            read => read?,
        };
        let encoded = zstd::decode_all(&compressed[..]).map_err(|_| BackupError::Version)?;
        SNAPSHOT_FORMAT.decode_json(&encoded).map_err(|_| BackupError::Version)
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let object = self.store.get(name)?.ok_or_else(|| BackupError::Missing { name: name.to_owned() })?;
        self.key.decrypt(name, &object).ok_or_else(|| BackupError::Damaged { name: name.to_owned() })
    }
}

/// Returns a directory of `config` that already has events or messages.
pub fn dir_in_use(config: &CloudConfig) -> Option<&Path> {
    let broker = &config.broker.dir;
    if config.is_embedded && fs::read_dir(broker).is_ok_and(|mut entries| entries.next().is_some()) {
        return Some(broker);
    }
    config.sinks.iter().find_map(|sink| match sink {
        Sink::Files(files) if listing::all_files(&files.dir).is_ok_and(|all| !all.is_empty()) => Some(&*files.dir),
        _ => None,
    })
}

/// Returns `None` for the configuration, and for a section of which `config` has no use.
fn dir_of(section: &str, config: &CloudConfig) -> Result<Option<PathBuf>, BackupError> {
    let Some((name, lane)) = section.strip_prefix(snapshot::SINKS).and_then(|rest| rest.split_once('/')) else {
        return Ok(match section {
            snapshot::DATA => Some(config.cloud.data_dir.clone()),
            snapshot::ALERTS => config.history_dir(),
            _ => None,
        });
    };
    let sink_dir = config.sinks.iter().find(|sink| sink.name() == name).and_then(Sink::dir);
    sink_dir.map(|dir| path_in(dir, lane)).transpose()
}

/// A stolen server may have written the backup, and root restores it.
fn path_in(dir: &Path, name: &str) -> Result<PathBuf, BackupError> {
    if name.is_empty() || !Path::new(name).components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(BackupError::UnsafeName { name: name.to_owned() });
    }
    Ok(dir.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::PublicKey;
    use crate::pieces::PieceWriter;
    use tidegate_cloud_config::Backup;
    use tidegate_common::formats::Sample;
    use tidegate_common::sys::state_file::StateFormat;

    #[test]
    fn restored_file_stays_in_its_directory() {
        assert_eq!(path_in(Path::new("/a"), "b/c").unwrap(), Path::new("/a/b/c"));
        for name in ["", "/b", "../b", "b/../../c"] {
            assert!(path_in(Path::new("/a"), name).is_err(), "{name}");
        }
    }

    const PASSPHRASE: &str = "sample";

    /// Copies the sample to `dir`. Encryption is random, so only its reading can be compared.
    fn sample_store(dir: &Path) -> Store {
        fs::create_dir_all(dir.join("objects")).unwrap();
        for name in ["latest", "objects/0000000001-w", "objects/0000000002-w"] {
            fs::write(dir.join(name), Sample::named(&format!("backup/{name}")).bytes()).unwrap();
        }
        Store::open(&Backup { dir: Some(dir.to_owned()), ..Backup::default() }).unwrap()
    }

    #[test]
    fn sample_backup_is_restored() {
        let dir = tempfile::tempdir().unwrap();
        let store = sample_store(&dir.path().join("backup"));
        let backup = OpenBackup::open(store, PrivateKey::of_passphrase(PASSPHRASE), None).unwrap();
        backup.restore_config(dir.path(), "main.toml", false).unwrap();
        assert_eq!(fs::read(dir.path().join("main.toml")).unwrap(), b"[cloud]\n");
        assert_eq!([snapshot::DATA, snapshot::ALERTS, snapshot::SINKS], ["data", "alerts", "sinks/"]);

        let written = backup.read("0000000002-w").unwrap();
        assert_eq!(zstd::decode_all(&written[..]).unwrap(), SNAPSHOT_FORMAT.encode_json(&backup.snapshot));
    }

    #[test]
    fn snapshot_of_a_later_version_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let store = sample_store(dir.path());
        let key = PrivateKey::of_passphrase(PASSPHRASE);
        let later = StateFormat::new("backup-snapshot", 2, 0).encode_json(&Snapshot::default());
        let mut writer = PieceWriter::new(&store, PublicKey::parse(&key.public_key()).unwrap(), "w", 2);
        store.set_latest(&writer.write(&zstd::encode_all(&later[..], 0).unwrap()).unwrap()).unwrap();
        assert!(matches!(OpenBackup::open(store, key, None), Err(BackupError::Version)));
    }
}
