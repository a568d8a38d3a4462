//! Holds the alerts of one gateway within its limits, and counts what they drop. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use super::Now;
use super::episode_ids::EpisodeIds;
use super::record::{FLAP_WINDOW_MS, Record};
use tidegate_config::receivers::Receiver;

/// A gateway can have this many episodes that fire, and as many alerts that have ended. Its own limits are lower.
pub const PER_GATEWAY_MAX: usize = 2500;
pub const PER_DEVICE_MAX: usize = 250;
/// The alerts that have ended are trimmed at once when all alerts reach this many times a limit.
const TRIM_FACTOR: usize = 3;

#[derive(Debug, Default)]
pub struct GatewayTable {
    /// The records of each device, oldest first. Those about the gateway itself have an empty device.
    pub devices: BTreeMap<String, Vec<Record>>,
    /// The episodes whose end the gateway has sent.
    pub ended: EpisodeIds,
    /// The episodes that the cloud has ended without the gateway's word. Only a status can open them again.
    pub abandoned: EpisodeIds,
    /// The numbers of the records that fire, and of all. [`Self::trim`] corrects them.
    pub firing: usize,
    pub size: usize,
    pub drops: Option<Drops>,
    /// The elapsed time since which the gateway's status lists an episode that is unknown here.
    pub unknown_since_ms: Option<i64>,
}

#[derive(Clone, Copy, Debug)]
pub struct Drops {
    pub count: u64,
    pub last_ms: i64,
}

/// The harm of forgetting an alert that has ended, from least to most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Loss {
    Nothing,
    WholeAlert,
    /// A receiver would go on believing that it fires.
    LastWord,
}

impl GatewayTable {
    pub fn records(&self) -> impl Iterator<Item = &Record> {
        self.devices.values().flatten()
    }

    pub fn records_mut(&mut self) -> impl Iterator<Item = &mut Record> {
        self.devices.values_mut().flatten()
    }

    pub fn of_device(&mut self, device: &str) -> &mut [Record] {
        self.devices.get_mut(device).map(Vec::as_mut_slice).unwrap_or_default()
    }

    pub fn has_room_to_fire(&mut self, device: &str) -> bool {
        self.firing < PER_GATEWAY_MAX
            && self.of_device(device).iter().filter(|record| record.is_firing()).count() < PER_DEVICE_MAX
    }

    pub fn needs_trimming(&mut self, device: &str) -> bool {
        self.size >= TRIM_FACTOR * PER_GATEWAY_MAX || self.of_device(device).len() >= TRIM_FACTOR * PER_DEVICE_MAX
    }

    pub fn count_drop(&mut self, now: Now) {
        let count = self.drops.map_or(0, |drops| drops.count) + 1;
        self.drops = Some(Drops { count, last_ms: now.elapsed_ms });
    }

    /// Forgets the alerts that have ended and are no longer needed, and those beyond the limits. `dropped` counts the
    /// notifications that are lost by that, for each receiver.
    pub fn trim(&mut self, receivers: &[Receiver], dropped: &mut BTreeMap<String, u64>, now: Now) {
        let mut forgotten = BTreeSet::new();
        let mut kept = Vec::new();
        for records in self.devices.values() {
            let mut ended = Vec::new();
            for record in records.iter().filter(|record| !record.is_firing()) {
                let loss = loss_of(record, receivers);
                if loss == Loss::Nothing && now.elapsed_ms - record.changed_ms > FLAP_WINDOW_MS {
                    forgotten.insert(record.number);
                } else {
                    ended.push((loss, record.number));
                }
            }
            forgotten.extend(take_excess(&mut ended, PER_DEVICE_MAX));
            kept.append(&mut ended);
        }
        forgotten.extend(take_excess(&mut kept, PER_GATEWAY_MAX));

        let mut lost_alerts = 0;
        for record in self.records().filter(|record| forgotten.contains(&record.number)) {
            for receiver in receivers.iter().filter(|receiver| record.due_ms(receiver).is_some()) {
                *dropped.entry(receiver.name.clone()).or_default() += 1;
            }
            lost_alerts += usize::from(loss_of(record, receivers) != Loss::Nothing);
        }
        for _ in 0..lost_alerts {
            self.count_drop(now);
        }
        self.devices.retain(|_, records| {
            records.retain(|record| !forgotten.contains(&record.number));
            !records.is_empty()
        });
        self.size = self.records().count();
        self.firing = self.records().filter(|record| record.is_firing()).count();
    }
}

fn loss_of(record: &Record, receivers: &[Receiver]) -> Loss {
    let waiting = receivers.iter().filter(|receiver| record.due_ms(receiver).is_some());
    let loss_for =
        |receiver: &Receiver| if record.is_known_to_fire(&receiver.name) { Loss::LastWord } else { Loss::WholeAlert };
    waiting.map(loss_for).max().unwrap_or(Loss::Nothing)
}

/// Removes the records beyond `limit` whose loss does the least harm, and returns their numbers.
fn take_excess(ended: &mut Vec<(Loss, u64)>, limit: usize) -> Vec<u64> {
    ended.sort_unstable();
    ended.drain(..ended.len().saturating_sub(limit)).map(|(_, number)| number).collect()
}
