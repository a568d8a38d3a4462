//! Keeps the devices' configurations that the center has set, and says which devices have fetched theirs.
//!
//! The file `device-configs` has the set as the cloud sent it. One task makes the journal agree with that file, so a
//! crash or a damaged journal heals without the cloud. Without the file, the heartbeat makes the cloud send it again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::command::{Config, Millis};
use super::core::CommandQueue;
use super::{CommandError, Inner};
use tidegate_common::sys::blocking::spawn_blocking;
use tidegate_common::sys::state_file::StateFormat;
use tidegate_fleet::device_configs::{ConfigGroup, ConfigSet, Content, SetStatus};
use tidegate_fleet::parts::Stamp;

const FILE: &str = "device-configs";
const FORMAT: StateFormat = StateFormat::new("device-configs", 2, 1 << 20);

/// Time after which a set or a configuration that could not be stored is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// Size of the configurations that share one sync of the journal, in bytes.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// Handle to the configurations from the center. Cheap to clone.
#[derive(Clone)]
pub struct FleetConfigs(pub(super) Arc<Inner>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FleetConfigsChange {
    /// A set from the cloud was stored.
    Set,
    Fetched,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct StampedConfigs {
    pub stamp: Stamp,
    pub set: ConfigSet,
}

pub(super) struct FleetState {
    file: PathBuf,
    sets: Mutex<Sets>,
    received: Notify,
    stored: Notify,
    fetched: Notify,
}

struct Sets {
    current: Option<Arc<StampedConfigs>>,
    /// The newest set from the cloud, until it is stored.
    next: Option<Arc<StampedConfigs>>,
}

#[derive(Debug, thiserror::Error)]
enum StoreError {
    #[error(transparent)]
    Journal(#[from] CommandError),
    #[error(transparent)]
    File(#[from] io::Error),
}

impl FleetState {
    /// Blocks on disk I/O.
    pub(super) fn open(data_dir: &Path) -> Self {
        let file = data_dir.join(FILE);
        let sets = Mutex::new(Sets { current: FORMAT.load(&file), next: None });
        Self { file, sets, received: Notify::new(), stored: Notify::new(), fetched: Notify::new() }
    }

    /// Fails if the center has set the configuration of `device`.
    pub(super) fn check_local_change(&self, device: &str) -> Result<(), CommandError> {
        if self.has(device) {
            return Err(CommandError::SetByCenter { device: device.to_owned() });
        }
        Ok(())
    }

    pub(super) fn note_fetch(&self, device: &str) {
        if self.has(device) {
            self.fetched.notify_one();
        }
    }

    fn has(&self, device: &str) -> bool {
        let current = self.lock().current.clone();
        current.iter().flat_map(|stored| &stored.set.groups).flat_map(|group| &group.devices).any(|name| name == device)
    }

    fn lock(&self) -> MutexGuard<'_, Sets> {
        self.sets.lock()
    }
}

impl FleetConfigs {
    pub fn current(&self) -> Option<Arc<StampedConfigs>> {
        self.0.fleet.lock().current.clone()
    }

    /// Has `set` stored in the background.
    pub fn replace(&self, stamp: Stamp, set: ConfigSet) {
        self.0.fleet.lock().next = Some(Arc::new(StampedConfigs { stamp, set }));
        self.0.fleet.received.notify_one();
    }

    pub fn status(&self, set: &ConfigSet) -> SetStatus {
        let mut status = SetStatus::default();
        let core = self.0.lock();
        for (index, (device, content)) in set.by_device().into_iter().enumerate() {
            if !is_stored(&core, device, content) {
                status.refused.insert(index);
            } else if !core.is_config_fetched(device) {
                status.unfetched.insert(index);
            }
        }
        status
    }

    /// Completes when [`Self::status`] may have changed. Cancel safe.
    pub async fn changed(&self) -> FleetConfigsChange {
        tokio::select! {
            () = self.0.fleet.stored.notified() => FleetConfigsChange::Set,
            () = self.0.fleet.fetched.notified() => FleetConfigsChange::Fetched,
        }
    }

    /// Stores the sets that arrive. Never completes.
    pub(super) async fn maintain(&self) {
        loop {
            let result = self.store().await;
            if let Err(error) = &result {
                tracing::warn!(%error, "cannot store the devices' configurations from the center; retrying");
            }
            let received = self.0.fleet.received.notified();
            if result.is_ok() && self.current().is_none_or(|stored| self.status(&stored.set).refused.is_empty()) {
                received.await;
            } else {
                let _ = tokio::time::timeout(RETRY_DELAY, received).await;
            }
        }
    }

    /// Stores the next set if there is one, and otherwise what the journal lacks of the current one.
    async fn store(&self) -> Result<(), StoreError> {
        let fleet = &self.0.fleet;
        let current = self.current();
        let next = fleet.lock().next.clone();
        let Some(next) = next else {
            if let Some(current) = &current {
                self.configure(&current.set.groups).await?;
            }
            return Ok(());
        };
        // After a crash, only the old file can tell which configurations must go.
        if let Some(current) = &current {
            self.remove_others(&current.set, &next.set).await?;
        }
        let file = fleet.file.clone();
        let saved = next.clone();
        spawn_blocking(move || FORMAT.write_private(&file, &saved)).await.map_err(io::Error::other)??;
        let configured = self.configure(&next.set.groups).await;
        let mut sets = fleet.lock();
        sets.next.take_if(|newest| Arc::ptr_eq(newest, &next));
        sets.current = Some(next);
        fleet.stored.notify_one();
        Ok(configured?)
    }

    /// Removes the configurations of the devices that `old` has and `new` lacks.
    async fn remove_others(&self, old: &ConfigSet, new: &ConfigSet) -> Result<(), CommandError> {
        let kept = new.by_device();
        let remove = |core: &mut CommandQueue, _: Millis| {
            let gone = old.by_device().into_keys().filter(|device| !kept.contains_key(device));
            Ok(((), gone.filter_map(|device| core.remove_config(device)).collect()))
        };
        self.0.change_durably(remove).await
    }

    /// Writes the configurations that the journal lacks. [`Self::status`] names those that it refuses.
    async fn configure(&self, groups: &[ConfigGroup]) -> Result<(), CommandError> {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for ConfigGroup { content, devices } in groups {
            let payload = Bytes::copy_from_slice(&content.data);
            for device in devices {
                if is_stored(&self.0.lock(), device, content) {
                    continue;
                }
                batch.push((device.as_str(), content.content_type.clone(), payload.clone()));
                batch_bytes += device.len() + content.content_type.len() + payload.len();
                if batch_bytes >= BATCH_BYTES_MAX {
                    self.write(std::mem::take(&mut batch)).await?;
                    batch_bytes = 0;
                }
            }
        }
        if batch.is_empty() { Ok(()) } else { self.write(batch).await }
    }

    /// Writes each device's content type and payload.
    async fn write(&self, batch: Vec<(&str, String, Bytes)>) -> Result<(), CommandError> {
        let write = |core: &mut CommandQueue, now: Millis| {
            let mut records = Vec::new();
            for (device, content_type, payload) in batch {
                if let Ok((_, record)) = core.configure(now, device.into(), Some(content_type), payload) {
                    records.extend(record);
                }
            }
            Ok(((), records))
        };
        self.0.change_durably(write).await
    }
}

fn is_stored(core: &CommandQueue, device: &str, content: &Content) -> bool {
    let is_same = |config: Arc<Config>| {
        config.payload == content.data && config.content_type.as_ref() == Some(&content.content_type)
    };
    core.config(device).is_some_and(is_same)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_common::formats::{Sample, Unknown};

    #[test]
    fn device_configs_file_keeps_its_format() {
        Sample::named("device-configs.json")
            .except(&["ConfigSet refuses unknown fields", "Content refuses unknown fields"])
            .check_state_file::<StampedConfigs>(FORMAT, Unknown::Ignored);
    }
}
