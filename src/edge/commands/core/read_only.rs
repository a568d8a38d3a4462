//! Refuses commands for the devices that the gateway only polls. [pure]

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{CommandQueue, CommandRejection, Key};
use crate::Millis;
use crate::command::{Outcome, Status};
use crate::record::CommandRecord;

impl CommandRejection {
    /// Returns the result of a command that was refused for this reason.
    pub fn outcome(&self) -> Outcome {
        Outcome { status: Status::Rejected, detail: serde_json::Value::from(self.to_string()).to_string().into() }
    }
}

impl CommandQueue {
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
