//! Tracks the sender of each waiting command, so that devices do not execute commands from former operators. [pure]

use std::sync::Arc;

use super::{CommandQueue, Key};
use crate::Millis;
use crate::record::CommandRecord;

impl CommandQueue {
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
}
