//! Wakes tasks that wait for changes to a device's commands or configuration.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::Inner;

/// One notification channel for each device that currently has a watcher.
#[derive(Debug, Default)]
pub struct Watchers(Mutex<HashMap<Arc<str>, watch::Sender<()>>>);

impl Watchers {
    pub fn notify(&self, device: &str) {
        if let Some(sender) = self.lock().get(device) {
            sender.send_replace(());
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Arc<str>, watch::Sender<()>>> {
        self.0.lock()
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.lock().len()
    }
}

/// Signals changes to one device's commands or configuration. To avoid missing a change, subscribe before reading the
/// state.
pub struct DeviceWatcher {
    inner: Arc<Inner>,
    device: Arc<str>,
    changes: watch::Receiver<()>,
}

impl DeviceWatcher {
    pub(super) fn new(inner: Arc<Inner>, device: &str) -> Self {
        let mut watchers = inner.watchers.lock();
        let device: Arc<str> = match watchers.get_key_value(device) {
            Some((known, _)) => known.clone(),
            None => device.into(),
        };
        let changes = watchers.entry(device.clone()).or_insert_with(|| watch::channel(()).0).subscribe();
        drop(watchers);
        Self { inner, device, changes }
    }

    pub fn device(&self) -> &str {
        &self.device
    }

    /// Waits until something has changed since the previous call returned. Cancel safe.
    pub async fn changed(&mut self) {
        // The sender lives as long as this watcher, so this error cannot occur.
        if self.changes.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for DeviceWatcher {
    fn drop(&mut self) {
        let mut watchers = self.inner.watchers.lock();
        if watchers.get(&self.device).is_some_and(|sender| sender.receiver_count() <= 1) {
            watchers.remove(&self.device);
        }
    }
}
