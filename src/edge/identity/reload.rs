//! Loads the devices file and the JWT key file at startup and whenever they change. An invalid file is reported, and
//! the previous version stays in effect.

use std::path::PathBuf;
use std::sync::Arc;

use serde::Serialize;

use super::authenticator::{AuthSnapshot, Authenticator, ChangedFiles};
use super::device_lists::{DeviceListError, DeviceLists};
use super::devices_file::DevicesError;
use super::devices_file_guard::{DevicesFileGuard, LoadedDevices};
use super::directory::{DeviceEntry, Directory};
use super::jwt::{KeyError, Keys};
use super::policy::IdentityPolicy;
use super::secrets::NoRandomness;
use tidegate_common::sys::file_watch::{self, FileWatcher, ReloadTrigger};
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::edge::Identity;
use tidegate_fleet::artifact::device_list::{DeviceList, ListOwner};
use tidegate_fleet::parts::Stamp;

/// Maximum number of removed device names in one log line.
const LOGGED_NAMES_MAX: usize = 10;

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(transparent)]
    Devices(#[from] DevicesError),
    #[error(transparent)]
    Keys(#[from] KeyError),
    #[error(transparent)]
    Randomness(#[from] NoRandomness),
    #[error("cannot listen for SIGHUP: {0}")]
    Signal(#[from] std::io::Error),
}

/// Current errors of the identity files. The last valid version of each file stays in effect.
#[derive(Clone, Debug, Default)]
pub(super) struct FileErrors {
    devices: Option<String>,
    keys: Option<String>,
}

/// The authentication section of the gateway's status.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct IdentityStatus {
    /// The identity mode: `"open"` or `"required"`.
    #[cfg_attr(feature = "testing", schemars(extend("enum" = ["open", "required"])))]
    pub mode: &'static str,
    pub devices: usize,
    /// The error that keeps a changed devices file from taking effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub devices_file_error: Option<String>,
    /// The error that keeps a changed JWT key file from taking effect.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub jwt_key_file_error: Option<String>,
}

/// Change detection for the devices file and the JWT key file. Created before the files are read, so that no change is
/// missed.
pub(super) struct WatchedFiles {
    /// Paths of the devices file and the JWT key file, in that order.
    paths: [Option<PathBuf>; 2],
    devices: FileWatcher,
    keys: FileWatcher,
}

pub(super) fn watched(config: &Identity) -> WatchedFiles {
    let watch = |file: &Option<PathBuf>| FileWatcher::new(file.clone());
    let paths = [config.devices_file.clone(), config.jwt_key_file.clone()];
    WatchedFiles { paths, devices: watch(&config.devices_file), keys: watch(&config.jwt_key_file) }
}

/// Loads the devices file and the JWT key file into a new snapshot.
pub(super) fn read(config: &Identity, file_guard: &DevicesFileGuard) -> Result<AuthSnapshot, IdentityError> {
    let loaded = config.devices_file.as_deref().map(|path| file_guard.load(path)).transpose()?;
    let keys = read_keys(config)?.map(Arc::new);
    let directory =
        file_guard.lists.merge(loaded).map_or_else(Directory::default, |loaded| Directory::default().next(loaded).0);
    Ok(AuthSnapshot { directory, keys, policy: Arc::new(IdentityPolicy::new(config)) })
}

/// Returns the devices and the policy that `config` would give, without the JWT keys. Changes nothing.
pub(super) fn preview(
    running: &AuthSnapshot,
    config: &Identity,
    file_guard: &DevicesFileGuard,
) -> Result<AuthSnapshot, IdentityError> {
    let mut directory = running.directory.clone();
    if config.devices_file != running.policy.config.devices_file {
        let loaded = config.devices_file.as_deref().map(|path| DevicesFileGuard::default().load(path)).transpose()?;
        directory = Directory::default().next(file_guard.lists.merge(loaded).unwrap_or_default()).0;
    }
    Ok(AuthSnapshot { directory, keys: None, policy: Arc::new(IdentityPolicy::new(config)) })
}

fn read_keys(config: &Identity) -> Result<Option<Keys>, KeyError> {
    config.jwt_key_file.as_deref().map(|path| Keys::load(path, config)).transpose()
}

/// Reloads changed files and revokes expired identities until `tasks` stops.
pub(super) fn watch(tasks: &Tasks, gate: Authenticator, mut files: WatchedFiles) -> Result<(), IdentityError> {
    Ok(file_watch::start(tasks, "identity files", move |trigger| gate.check_files(&mut files, trigger))?)
}

impl Authenticator {
    pub fn status(&self) -> IdentityStatus {
        let errors = self.0.file_errors.lock().clone();
        IdentityStatus {
            mode: if self.state().policy.open { "open" } else { "required" },
            devices: self.state().directory.len(),
            devices_file_error: errors.devices,
            jwt_key_file_error: errors.keys,
        }
    }

    pub(super) fn check_files(&self, files: &mut WatchedFiles, trigger: ReloadTrigger) {
        let state = self.state();
        let config = &state.policy.config;
        let paths_changed = [&config.devices_file, &config.jwt_key_file] != files.paths.each_ref();
        if paths_changed {
            *files = watched(config);
        }
        let trigger = if paths_changed { ReloadTrigger::Requested } else { trigger };
        // Poll both watchers unconditionally, without short-circuiting.
        let devices = files.devices.is_due(trigger);
        let keys = files.keys.is_due(trigger);
        let devices_changed = devices && self.load_devices(&state, &mut files.devices);
        let keys_changed = keys && self.load_keys(&state, &mut files.keys);
        self.0.revoke_stale(ChangedFiles { devices: devices_changed, keys: keys_changed });
        if let Some(working_devices) = self.working_devices() {
            working_devices.save_if_due();
        }
    }

    /// Reloads the devices file. Returns `true` if a new version took effect.
    fn load_devices(&self, snapshot: &AuthSnapshot, file: &mut FileWatcher) -> bool {
        let guard = &self.0.devices_file_guard;
        let _loading = guard.loading.lock();
        let path = snapshot.policy.config.devices_file.as_deref();
        let read = path.map(|path| guard.load(path)).transpose();
        let failure = "cannot load the devices file; keeping the previous list of devices";
        let Some(loaded) = self.report_load(read, file, "devices", |errors| &mut errors.devices, failure) else {
            return false;
        };
        guard.lists.merge(loaded).is_some_and(|loaded| self.swap_devices(snapshot, loaded))
    }

    pub fn device_lists(&self) -> &DeviceLists {
        &self.0.devices_file_guard.lists
    }

    /// Stores a verified list from the center, or ends it, and disconnects the devices that are blocked now. Blocks on
    /// disk I/O.
    pub fn set_device_list(
        &self,
        owner: ListOwner,
        stamp: Stamp,
        new: Option<DeviceList>,
    ) -> Result<(), DeviceListError> {
        let guard = &self.0.devices_file_guard;
        let _loading = guard.loading.lock();
        guard.lists.set(owner, stamp, new)?;
        let state = self.state();
        let local = match state.policy.config.devices_file.as_deref().map(|path| guard.load(path)).transpose() {
            Ok(local) => local,
            Err(_) if state.lacks_devices() => return Ok(()),
            // A broken file must not keep a device from being blocked.
            Err(_) => Some(state.directory.to_loaded()),
        };
        let is_changed = guard.lists.merge(local).is_some_and(|loaded| self.swap_devices(&state, loaded));
        self.0.revoke_stale(ChangedFiles { devices: is_changed, keys: false });
        Ok(())
    }

    /// Puts `loaded` into effect, unless the configuration has changed since `snapshot`.
    fn swap_devices(&self, snapshot: &AuthSnapshot, loaded: LoadedDevices) -> bool {
        let (replaced, directory) = {
            let mut state = self.0.state.write();
            if !Arc::ptr_eq(&state.policy, &snapshot.policy) {
                // The configuration changed meanwhile, and its devices file is already loaded.
                return false;
            }
            let (directory, replaced) = state.directory.next(loaded);
            *state = Arc::new(AuthSnapshot {
                directory: directory.clone(),
                keys: state.keys.clone(),
                policy: state.policy.clone(),
            });
            (replaced, directory)
        };
        // Revoke only after the swap, so that a client that reconnects immediately sees the new state.
        for listed in &replaced {
            listed.revocation.revoke();
        }
        self.0.changes.send_replace(());
        self.0.counters.revoked.inc_by(replaced.len() as u64);
        tracing::info!(devices = directory.len(), changed_or_removed = replaced.len(), "reloaded the devices file");
        log_removed(&replaced, &directory);
        true
    }

    /// Reloads the JWT key file. Returns `true` if different keys took effect.
    fn load_keys(&self, snapshot: &AuthSnapshot, file: &mut FileWatcher) -> bool {
        let Some(path) = &snapshot.policy.config.jwt_key_file else { return false };
        let read = read_keys(&snapshot.policy.config);
        let failure = "cannot load the JWT key file; keeping the previous keys";
        let Some(keys) = self.report_load(read, file, "jwt-key", |errors| &mut errors.keys, failure) else {
            return false;
        };
        let mut state = self.0.state.write();
        if !Arc::ptr_eq(&state.policy, &snapshot.policy) {
            return false;
        }
        if let (Some(old), Some(new)) = (&state.keys, &keys)
            && old.is_same(new)
        {
            return false;
        }
        let directory = state.directory.clone();
        let policy = state.policy.clone();
        *state = Arc::new(AuthSnapshot { directory, keys: keys.map(Arc::new), policy });
        tracing::info!(file = %path.display(), "reloaded the JWT key file");
        true
    }

    fn report_load<T>(
        &self,
        read: Result<T, impl std::fmt::Display>,
        file: &mut FileWatcher,
        label: &'static str,
        error_of: fn(&mut FileErrors) -> &mut Option<String>,
        failure: &str,
    ) -> Option<T> {
        let error = read.as_ref().err().map(ToString::to_string);
        if file.record_result(error.as_deref())
            && let Some(reason) = &error
        {
            tracing::error!(%reason, "{failure}");
        }
        let mut errors = self.0.file_errors.lock();
        self.0.counters.file_bad(label, error.is_some());
        *error_of(&mut errors) = error;
        read.ok()
    }
}

/// Warns that devices removed from the devices file are now denied, because an operator might expect their certificates
/// to keep working.
fn log_removed(replaced: &[Arc<DeviceEntry>], directory: &Directory) {
    let is_removed = |listed: &&Arc<DeviceEntry>| directory.named(&listed.device.name).is_none();
    let mut names: Vec<&str> = replaced.iter().filter(is_removed).map(|listed| &*listed.device.name).collect();
    if names.is_empty() {
        return;
    }
    let removed = names.len();
    names.truncate(LOGGED_NAMES_MAX);
    tracing::warn!(
        removed,
        ?names,
        "devices were removed from the devices file and are now denied, even with a certificate or JWT; to allow one \
         again: tidegate devices add NAME"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn temporarily_unreadable_devices_file_is_reloaded_without_a_change() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("devices.toml");
        std::fs::write(&file, "").unwrap();
        let config = Identity { devices_file: Some(file.clone()), ..Identity::default() };
        let gate = Authenticator::open();
        gate.set(&config).unwrap();
        std::fs::write(&file, "stands for a disk that fails to read it").unwrap();
        let mut files = watched(&config);
        gate.check_files(&mut files, ReloadTrigger::Requested);
        assert!(gate.status().devices_file_error.is_some());
        std::fs::write(&file, "[[device]]\nname = \"a\"\n").unwrap();
        files.devices.changed(); // as if the failed check had already seen this version
        for _ in 0..100 {
            gate.check_files(&mut files, ReloadTrigger::Interval);
        }
        let status = gate.status();
        assert_eq!((status.devices, status.devices_file_error), (1, None));
    }
}
