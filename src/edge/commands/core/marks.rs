//! Keeps marks beside the commands: what was published or fetched, who sent it, and which devices are read-only.
//! `[pure]`
//!
//! - Publishing a command over MQTT again at every start would queue another copy for each offline session.
//! - A device must not execute the commands of a former operator.
//! - A device that the gateway only polls takes no commands.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{CommandQueue, CommandRejection, Key};
use crate::Millis;
use crate::command::{Outcome, Status};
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

    /// Returns whether the device has fetched its current configuration.
    pub fn is_config_fetched(&self, device: &str) -> bool {
        self.devices.get(device).is_some_and(|entry| entry.config_fetched)
    }

    /// Like [`Self::mark_config_published`], for a version that the device has fetched.
    pub fn mark_config_fetched(&mut self, device: &Arc<str>, version: u64) -> Option<CommandRecord> {
        let entry = self.devices.get_mut(device)?;
        entry.config.as_ref().filter(|config| config.version == version)?;
        let before = std::mem::replace(&mut entry.config_fetched, true);
        (!before).then(|| CommandRecord::ConfigFetched { device: device.clone(), version })
    }

    /// Records the sender of a waiting command. Returns `None` if the command is not waiting.
    pub fn set_sender(&mut self, device: &Arc<str>, id: &Arc<str>, sender: &Arc<str>) -> Option<CommandRecord> {
        let entry = self.devices.get_mut(device)?;
        let seq = *entry.ids.get(id).filter(|seq| entry.waiting.contains_key(seq))?;
        entry.senders.insert(seq, sender.clone());
        Some(CommandRecord::Sender { device: device.clone(), id: id.clone(), sender: sender.clone() })
    }

    /// Cancels all pending commands whose sender is no longer authorized according to `may_send`. An anonymous sender
    /// is passed as an empty name.
    pub fn withdraw(&mut self, now: Millis, may_send: impl Fn(&str) -> bool) -> Vec<CommandRecord> {
        let sent = self.devices.values().flat_map(|device| {
            device.senders.iter().filter_map(move |(seq, sender)| Some((sender, device.waiting.get(seq)?)))
        });
        let withdrawn = sent.filter(|(sender, _)| !may_send(sender));
        let withdrawn: Vec<Key> = withdrawn.map(|(_, c)| (c.device.clone(), c.id.clone())).collect();
        withdrawn.iter().filter_map(|(device, id)| self.cancel(now, device, id)).collect()
    }

    /// Replaces the read-only devices, and rejects their waiting commands, except those whose answer is being stored.
    pub fn set_read_only(&mut self, now: Millis, devices: BTreeSet<String>) -> Vec<CommandRecord> {
        self.read_only = devices;
        let waiting = self.deadlines.values().filter(|key| self.claims.get(key).is_none_or(|claim| claim.active == 0));
        let refused: Vec<Key> = waiting.filter(|(device, _)| self.read_only.contains(&**device)).cloned().collect();
        let reject = |key: Key| {
            let outcome = CommandRejection::ReadOnly { device: key.0.clone() }.outcome();
            self.close(now, key, &outcome, false)
        };
        refused.into_iter().map(reject).collect()
    }

    pub(super) fn check_writable(&self, device: &Arc<str>) -> Result<(), CommandRejection> {
        if self.read_only.contains(&**device) {
            return Err(CommandRejection::ReadOnly { device: device.clone() });
        }
        Ok(())
    }
}

impl CommandRejection {
    /// Returns the result of a command that was refused for this reason.
    pub fn outcome(&self) -> Outcome {
        Outcome { status: Status::Rejected, detail: serde_json::Value::from(self.to_string()).to_string().into() }
    }
}
