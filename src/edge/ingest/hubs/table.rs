//! The devices behind each hub, and whether that hub runs. `[pure]`

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::repeats::LastStates;
use super::topics::HubTopic;
use tidegate_common::event::pattern::matches;

/// Time that a hub has to return. A restart must not end the value of a door that next reports tomorrow.
pub(super) const GRACE_MS: i64 = 120_000;
/// Together, these limits keep the table below 11 MB.
pub(super) const HUBS_MAX: usize = 64;
pub(super) const DEVICES_MAX: usize = 16_384;
pub(super) const NAME_BYTES_MAX: usize = 256;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Table {
    pub hubs: Vec<Hub>,
    #[serde(default, skip_serializing_if = "LastStates::is_empty")]
    pub last_states: LastStates,
    #[serde(skip)]
    pub is_unsaved: bool,
    /// Whether a limit has kept a device out since the gateway's start.
    #[serde(skip)]
    pub is_incomplete: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Hub {
    /// The login or the bridge. The client ID cannot serve, because hubs choose a new one at each start.
    pub sender: String,
    pub will_topic: String,
    /// The lane of the latest event.
    pub lane: String,
    pub state: HubState,
    /// The devices that have had an event since the gateway last declared them dead.
    pub devices: BTreeSet<String>,
    /// The running time at which the devices die, unless the hub is up.
    #[serde(skip)]
    pub due_ms: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum HubState {
    Up,
    /// The will has arrived, and the hub may only be restarting.
    Away,
    Down,
}

impl Hub {
    pub fn deadline_ms(&self) -> Option<i64> {
        let has_work = self.state == HubState::Away || (self.state == HubState::Down && !self.devices.is_empty());
        has_work.then_some(self.due_ms)
    }
}

impl Table {
    pub fn record_will(&mut self, sender: &str, topic: HubTopic<'_>, now_ms: i64) {
        let Some(index) = self.position(sender, topic) else { return };
        let hub = &mut self.hubs[index];
        if hub.state == HubState::Up {
            hub.state = HubState::Away;
            hub.due_ms = now_ms + GRACE_MS;
            self.is_unsaved = true;
        }
    }

    /// Records that a hub runs. A new sender on the will topic of a stopped hub is that hub with another login.
    pub fn record_life(&mut self, sender: &str, topic: HubTopic<'_>) {
        let is_replaced =
            |hub: &Hub| topic.is_will_topic && hub.state != HubState::Up && topic.has_will_topic(&hub.will_topic);
        let Some(index) = self.position(sender, topic).or_else(|| self.hubs.iter().position(is_replaced)) else {
            return;
        };
        let hub = &mut self.hubs[index];
        if hub.state != HubState::Up {
            hub.state = HubState::Up;
            sender.clone_into(&mut hub.sender);
            self.is_unsaved = true;
        }
    }

    pub fn add_device(&mut self, sender: &str, topic: HubTopic<'_>, device: &str, lane: &str) {
        let Some(index) = self.position(sender, topic).or_else(|| self.add_hub(sender, topic)) else {
            self.is_incomplete = true;
            return;
        };
        lane.clone_into(&mut self.hubs[index].lane);
        if self.hubs[index].devices.contains(device) {
            return;
        }
        let count: usize = self.hubs.iter().map(|hub| hub.devices.len()).sum();
        if count >= DEVICES_MAX || device.len() > NAME_BYTES_MAX {
            self.is_incomplete = true;
            return;
        }
        self.hubs[index].devices.insert(device.to_owned());
        self.is_unsaved = true;
    }

    /// Forgets the devices that match `pattern`.
    pub fn forget_device(&mut self, pattern: &str) {
        for hub in &mut self.hubs {
            let count = hub.devices.len();
            hub.devices.retain(|device| !matches(pattern, device));
            self.is_unsaved |= hub.devices.len() < count;
        }
    }

    fn position(&self, sender: &str, topic: HubTopic<'_>) -> Option<usize> {
        self.hubs.iter().position(|hub| hub.sender == sender && topic.has_will_topic(&hub.will_topic))
    }

    fn add_hub(&mut self, sender: &str, topic: HubTopic<'_>) -> Option<usize> {
        if self.hubs.len() >= HUBS_MAX {
            self.hubs.retain(|hub| hub.state != HubState::Up || !hub.devices.is_empty());
        }
        if self.hubs.len() >= HUBS_MAX {
            return None;
        }
        self.hubs.push(Hub {
            sender: sender.to_owned(),
            will_topic: topic.will_topic(),
            lane: String::new(),
            state: HubState::Up,
            devices: BTreeSet::new(),
            due_ms: 0,
        });
        Some(self.hubs.len() - 1)
    }
}
