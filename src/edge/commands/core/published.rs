//! Tracks which commands and configurations were published over MQTT. Republishing them at every start would queue
//! another copy for each offline session. [pure]

use std::sync::Arc;

use super::CommandQueue;
use crate::record::CommandRecord;

impl CommandQueue {
    /// Returns whether a waiting command has been published over MQTT.
    pub fn is_published(&self, device: &str, id: &str) -> bool {
        let known = || {
            let device = self.devices.get(device)?;
            Some(device.published.contains(device.ids.get(id)?))
        };
        known().unwrap_or(false)
    }

    /// Marks a command as published. Returns `None` if it is no longer waiting or was already marked.
    pub fn mark_published(&mut self, device: &Arc<str>, id: &Arc<str>) -> Option<CommandRecord> {
        let entry = self.devices.get_mut(device)?;
        let seq = *entry.ids.get(id).filter(|seq| entry.waiting.contains_key(seq))?;
        entry.published.insert(seq).then(|| CommandRecord::Published { device: device.clone(), id: id.clone() })
    }

    /// Returns whether the device's current configuration has been published over MQTT.
    pub fn is_config_published(&self, device: &str) -> bool {
        self.devices.get(device).is_some_and(|d| d.config.is_some() && d.config_published)
    }

    /// Marks `version` of a device's configuration as published. Returns `None` if it has been replaced or was already
    /// marked.
    pub fn mark_config_published(&mut self, device: &Arc<str>, version: u64) -> Option<CommandRecord> {
        let entry = self.devices.get_mut(device)?;
        entry.config.as_ref().filter(|config| config.version == version)?;
        let before = std::mem::replace(&mut entry.config_published, true);
        (!before).then(|| CommandRecord::ConfigPublished { device: device.clone(), version })
    }
}
