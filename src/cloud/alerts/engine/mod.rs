//! Keeps the alerts, and knows what each receiver has been told about them. `[pure]`
//!
//! ```text
//! Pending ─► Firing ◄─► Resolved
//!               └─────► Unwatched
//! ```
//! There is no queue of notifications. A notification is *due* while an alert differs from what a receiver has last
//! been told, so the last word is always the true state, and a flapping alert cannot pile anything up.
//!
//! Architecture invariants:
//! - An alert is resolved only if its condition was seen to end. Any other end is [`State::Unwatched`].
//! - Every limit applies to one gateway or one device.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

pub use self::episodes::Transition;
use self::findings::PendingAlert;
pub use self::findings::{Check, Findings};
pub use self::notices::{Notice, is_for_people};
use self::record::{Cause, Record};
use self::table::GatewayTable;
pub use self::wording::Courses;
use self::wording::Wording;
use crate::destination::{destinations_of, receiver_name};
use tidegate_api::alerts::{AckRequest, Alert, Facts, Key, OpenAlert, Silence, State};
use tidegate_api::rules::UnjudgedCounts;
use tidegate_config::labels::{self, DeviceLabels};
use tidegate_config::receivers::Receiver;
use tidegate_control::state::descriptions::Descriptions;
use tidegate_control::views::problems::GatewayCondition;
use tidegate_readings::rules::{Rule, Severity};
use tidegate_store::stored::follow::Bookmark;

mod episode_ids;
mod episodes;
mod findings;
pub mod format;
mod notices;
pub mod pauses;
mod record;
mod saving;
mod table;
#[cfg(test)]
mod tests;
mod unjudged;
mod values;
mod wording;

const SILENCES_MAX: usize = 1000;
/// Number of starts and ends that are kept for the console.
const RECENT_MAX: usize = 200;

/// The condition of each gateway that has joined, by its name.
pub type Gateways = BTreeMap<String, GatewayCondition>;

#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// For the times that people read.
    pub unix_ms: i64,
    /// For all waits: the running time of this control process and of all earlier ones.
    pub elapsed_ms: i64,
}

/// The alerts of one gateway and its devices, in numbers.
#[derive(Clone, Copy, Debug, Default)]
pub struct GatewayAlerts {
    pub firing: usize,
    pub worst: Option<Severity>,
    /// Whether the gateway reports an episode that has not arrived.
    pub lacks_episodes: bool,
}

#[derive(Debug)]
pub struct Engine {
    saved: SavedState,
    /// Not saved, because nobody checks a condition while the process is down.
    pending: BTreeMap<Key, PendingAlert>,
    device_labels: Arc<DeviceLabels>,
    pub wording: Wording,
    pub needs_saving: bool,
    /// The number of the newest record that is on the disk.
    pub last_saved_number: u64,
}

/// The part of the engine that survives a restart.
#[derive(Debug)]
pub struct SavedState {
    pub elapsed_ms: i64,
    /// The episodes before this position are in `tables`.
    pub position: Option<Bookmark>,
    /// The last known rules and receivers, which apply while the broker is down.
    rules: Vec<Rule>,
    receivers: Vec<Receiver>,
    /// Follows from `receivers`. Records, tables and notices know only these as their receivers.
    destinations: Vec<Receiver>,
    /// By the gateway's name. The alerts about the cloud itself have an empty one.
    tables: BTreeMap<String, GatewayTable>,
    /// The number of the newest record.
    last_number: u64,
    silences: Vec<Silence>,
    /// Oldest first.
    recent: VecDeque<Alert>,
    /// The number of notifications that each receiver will never get.
    dropped: BTreeMap<String, u64>,
}

#[derive(Debug, thiserror::Error)]
#[error("there are too many silences; end some, or use patterns with *")]
pub struct TooManySilencesError;

impl Default for SavedState {
    fn default() -> Self {
        Self {
            elapsed_ms: 0,
            position: None,
            rules: enabled_rules(&Descriptions::default()),
            receivers: Vec::new(),
            destinations: Vec::new(),
            tables: BTreeMap::new(),
            last_number: 0,
            silences: Vec::new(),
            recent: VecDeque::new(),
            dropped: BTreeMap::new(),
        }
    }
}

impl Engine {
    pub fn restore(saved: SavedState) -> Self {
        Self {
            last_saved_number: saved.last_number,
            saved,
            pending: BTreeMap::new(),
            device_labels: Arc::default(),
            wording: Wording::default(),
            needs_saving: false,
        }
    }

    /// Returns the state to save at `now`.
    pub fn state_for_saving(&mut self, now: Now) -> format::SavedState {
        self.needs_saving = false;
        self.saved.elapsed_ms = now.elapsed_ms;
        (&self.saved).into()
    }

    pub fn position(&self) -> Option<&Bookmark> {
        self.saved.position.as_ref()
    }

    pub fn set_position(&mut self, position: Bookmark) {
        self.saved.position = Some(position);
        self.needs_saving = true;
    }

    /// Returns the rules that are enabled.
    pub fn rules(&self) -> &[Rule] {
        &self.saved.rules
    }

    pub fn receivers(&self) -> &[Receiver] {
        &self.saved.receivers
    }

    pub fn destinations(&self) -> &[Receiver] {
        &self.saved.destinations
    }

    /// Switches to the fleet's current rules, receivers and labels.
    pub fn configure(&mut self, descriptions: &Descriptions, now: Now) {
        self.device_labels = descriptions.labels.clone();
        self.wording.device_labels = descriptions.labels.clone();
        self.wording.tables = descriptions.tables.clone();
        let rules = enabled_rules(descriptions);
        if rules != self.saved.rules {
            self.pending.retain(|key, _| rules.iter().any(|rule| rule.name == key.rule));
            self.saved.rules = rules;
            self.needs_saving = true;
        }
        if *descriptions.receivers != self.saved.receivers {
            self.replace_receivers(&descriptions.receivers, now);
            self.needs_saving = true;
        }
    }

    /// Ends silences, and forgets the alerts that have ended. Returns the gateways whose limits have begun to drop.
    pub fn advance(&mut self, gateways: &Gateways, now: Now) -> Vec<String> {
        let SavedState { tables, destinations, silences, dropped, .. } = &mut self.saved;
        for table in tables.values_mut() {
            // Nobody needs to hear of an alert that has begun and ended within a silence.
            for record in table.records_mut().filter(|record| !record.is_firing()) {
                if silences.iter().any(|silence| silence.covers(&record.alert.key)) {
                    record.skip_unless_told_firing(destinations, now);
                }
            }
            table.trim(destinations, dropped, now);
        }
        let silences_before = silences.len();
        silences.retain(|silence| silence.until_ms > now.unix_ms);
        if silences.len() != silences_before {
            self.needs_saving = true;
        }
        Check::new(self, gateways, now).report_drops()
    }

    /// Returns up to `limit` alerts that fire or are pending, and the number of the others.
    pub fn open_alerts(&self, limit: usize, now: Now) -> (Vec<OpenAlert>, usize) {
        let firing = self.firing_in_turns();
        let total = firing.len() + self.pending.len();
        let firing = firing.into_iter().map(|record| self.wording.worded(record, false, now));
        let pending = self.pending.values().map(|pending| self.wording.named(pending.alert.clone()));
        let mut items = Vec::new();
        for alert in firing.chain(pending).take(limit) {
            items.push(OpenAlert { is_silenced: self.is_silenced(&alert.key), alert });
        }
        let omitted = total - items.len();
        (items, omitted)
    }

    /// Returns the key and the start of up to `limit` episodes that fire for a series.
    pub fn firing_series(&self, limit: usize) -> Vec<(Key, i64)> {
        let mut firing = self.firing_in_turns();
        firing.retain(|record| matches!(record.cause, Cause::Episode(_)) && !record.alert.key.series.is_empty());
        firing.iter().take(limit).map(|record| (record.alert.key.clone(), record.alert.since_ms)).collect()
    }

    /// Lets the gateways take turns, so that a flood hides nothing. Each begins with its most severe alert.
    fn firing_in_turns(&self) -> Vec<&Record> {
        let mut firing = Vec::new();
        for table in self.saved.tables.values() {
            let mut records: Vec<_> = table.records().filter(|record| record.is_firing()).collect();
            records.sort_by_key(|record| Reverse(record.alert.severity));
            firing.extend(records.into_iter().enumerate());
        }
        firing.sort_by_key(|(turn, record)| (*turn, Reverse(record.alert.severity)));
        firing.into_iter().map(|(_, record)| record).collect()
    }

    /// Counts the alerts that fire and are not silenced.
    pub fn count_firing(&self) -> usize {
        self.records().filter(|record| record.is_firing() && !self.is_silenced(&record.alert.key)).count()
    }

    pub fn severities(&self) -> BTreeMap<String, BTreeMap<String, Severity>> {
        let mut all = BTreeMap::<String, BTreeMap<String, Severity>>::new();
        for (gateway, table) in &self.saved.tables {
            for (device, records) in table.devices.iter().filter(|(device, _)| !device.is_empty()) {
                let firing = records.iter().filter(|record| record.is_firing());
                if let Some(worst) = firing.map(|record| record.alert.severity).max() {
                    all.entry(gateway.clone()).or_default().insert(device.clone(), worst);
                }
            }
        }
        all
    }

    pub fn firing_keys(&self) -> Vec<Key> {
        self.records().filter(|record| record.is_firing()).map(|record| record.alert.key.clone()).collect()
    }

    pub fn unjudged_counts(&self) -> UnjudgedCounts {
        let mut counts = UnjudgedCounts::new();
        for record in self.records().filter(|record| record.is_firing() && record.alert.is_unjudged()) {
            let Key { rule, gateway, .. } = &record.alert.key;
            *counts.entry(rule.clone()).or_default().entry(gateway.clone()).or_default() += 1;
        }
        counts
    }

    /// Returns up to `limit` of the firing alerts that `request` selects.
    pub fn selected_by(&self, request: &AckRequest, limit: usize, now: Now) -> Vec<Alert> {
        let selected = self.records().filter(|record| record.is_firing() && request.selects(&record.alert.key));
        selected.take(limit).map(|record| self.wording.worded(record, false, now)).collect()
    }

    pub fn firing_for(&self, gateway: &str, device: &str, limit: usize, now: Now) -> Vec<OpenAlert> {
        let records = self.saved.tables.get(gateway).and_then(|table| table.devices.get(device));
        self.most_severe(records.into_iter().flatten(), limit, now)
    }

    pub fn firing_at(&self, gateway: &str, limit: usize, now: Now) -> Vec<OpenAlert> {
        self.most_severe(self.saved.tables.get(gateway).into_iter().flat_map(GatewayTable::records), limit, now)
    }

    pub fn by_gateway(&self) -> BTreeMap<String, GatewayAlerts> {
        let mut all = BTreeMap::new();
        for (gateway, table) in self.saved.tables.iter().filter(|(gateway, _)| !gateway.is_empty()) {
            let firing = || table.records().filter(|record| record.is_firing());
            let worst = firing().map(|record| record.alert.severity).max();
            let lacks_episodes = table.unknown_since_ms.is_some();
            all.insert(gateway.clone(), GatewayAlerts { firing: firing().count(), worst, lacks_episodes });
        }
        all
    }

    fn most_severe<'r>(&self, records: impl Iterator<Item = &'r Record>, limit: usize, now: Now) -> Vec<OpenAlert> {
        let mut firing: Vec<&Record> = records.filter(|record| record.is_firing()).collect();
        firing.sort_by_key(|record| std::cmp::Reverse(record.alert.severity));
        let to_open = |record: &Record| OpenAlert {
            alert: self.wording.worded(record, false, now),
            is_silenced: self.is_silenced(&record.alert.key),
        };
        firing.into_iter().take(limit).map(to_open).collect()
    }

    /// Returns the last starts and ends, newest first.
    pub fn recent(&self) -> impl Iterator<Item = &Alert> {
        self.saved.recent.iter().rev()
    }

    /// Stops the repeats of the firing alerts that `request` selects, and returns their number.
    pub fn acknowledge(&mut self, request: &AckRequest, by: &str) -> usize {
        let SavedState { tables, destinations, .. } = &mut self.saved;
        let is_selected = |record: &Record| record.is_firing() && request.selects(&record.alert.key);
        let mut count = 0;
        for records in tables.values_mut().flat_map(|table| table.devices.values_mut()) {
            let selected = Vec::from_iter(records.iter().filter(|it| is_selected(it)).map(|it| it.alert.clone()));
            count += selected.len();
            for record in records {
                let is_stood_for = |alert: &Alert| episodes::stands_for(alert, &record.alert, destinations);
                if is_selected(record) || selected.iter().any(is_stood_for) {
                    record.alert.acknowledged_by.get_or_insert_with(|| by.to_owned());
                }
            }
        }
        count
    }

    pub fn silences(&self) -> &[Silence] {
        &self.saved.silences
    }

    pub fn add_silence(&mut self, silence: Silence) -> Result<(), TooManySilencesError> {
        if self.saved.silences.len() >= SILENCES_MAX {
            return Err(TooManySilencesError);
        }
        self.saved.silences.push(silence);
        Ok(())
    }

    /// Moves the ends of the silences with these `ids` along with a clock that was set `step_ms` forward.
    pub fn shift_silences(&mut self, ids: &BTreeSet<String>, step_ms: i64) {
        for silence in self.saved.silences.iter_mut().filter(|silence| ids.contains(&silence.id)) {
            silence.until_ms += step_ms;
            self.needs_saving = true;
        }
    }

    pub fn remove_silence(&mut self, id: &str) -> Option<Silence> {
        let index = self.saved.silences.iter().position(|silence| silence.id == id)?;
        Some(self.saved.silences.remove(index))
    }

    /// Returns the names of the fleet's rules, and of the gateways' own rules that have raised an alert lately.
    pub fn rule_names(&self) -> BTreeSet<&str> {
        let alerts = self.records().map(|record| &record.alert).chain(self.recent());
        self.saved.rules.iter().map(|rule| &*rule.name).chain(alerts.map(|alert| &*alert.key.rule)).collect()
    }

    fn is_silenced(&self, key: &Key) -> bool {
        self.saved.silences.iter().any(|silence| silence.covers(key))
    }

    fn records(&self) -> impl Iterator<Item = &Record> {
        self.saved.tables.values().flat_map(GatewayTable::records)
    }

    /// A destination with a new address gets the alerts that fire, and those that have waited for the old address.
    fn replace_receivers(&mut self, receivers: &[Receiver], now: Now) {
        let destinations: Vec<Receiver> = receivers.iter().flat_map(destinations_of).collect();
        let has_same_address =
            |old: &Receiver, new: &Receiver| old.name == new.name && old.url == new.url && old.format == new.format;
        let SavedState { tables, destinations: former, dropped, .. } = &mut self.saved;
        let is_known = |name: &String| destinations.iter().any(|destination| destination.name == *name);
        let removed: Vec<_> = former.iter().filter(|old| !is_known(&old.name)).collect();
        let added: Vec<_> = destinations.iter().filter(|new| former.iter().all(|old| old.name != new.name)).collect();
        let moved: Vec<_> =
            destinations.iter().filter(|new| !former.iter().any(|old| has_same_address(old, new))).collect();
        let mut closed = Vec::new();
        for record in tables.values_mut().flat_map(GatewayTable::records_mut) {
            let failing = record.alert.key.failing_destination();
            if record.is_firing() && failing.is_some_and(|name| !is_known(&name.to_owned())) {
                record.end_unwatched("that receiver or recipient was removed", now);
                closed.push(record.alert.clone());
            }
            if record.is_firing() {
                record.deliveries.retain(|name, _| moved.iter().all(|destination| destination.name != *name));
            } else {
                for &new in &added {
                    let mut replaced =
                        removed.iter().filter(|old| receiver_name(&old.name) == receiver_name(&new.name));
                    let has_waited = replaced.any(|old| record.due_ms(old).is_some());
                    if !has_waited {
                        record.skip_unless_told_firing(std::slice::from_ref(new), now);
                    }
                }
            }
            record.deliveries.retain(|name, _| is_known(name));
        }
        dropped.retain(|name, _| is_known(name));
        self.saved.receivers = receivers.to_vec();
        self.saved.destinations = destinations;
        for alert in closed {
            self.note_change(alert);
        }
    }

    /// Returns an alert that begins to fire. Its labels never change, because receivers tell alerts apart by them.
    fn new_alert(
        &self,
        key: Key,
        severity: Severity,
        facts: Facts,
        gateway: Option<&GatewayCondition>,
        since_ms: i64,
    ) -> Alert {
        let mut labels = gateway.map(|gateway| gateway.labels.clone()).unwrap_or_default();
        labels.extend(labels::of_device(&self.device_labels, &key.gateway, &key.device).clone());
        let groups = gateway.map(|gateway| gateway.groups.clone()).unwrap_or_default();
        Alert { groups, labels, ..Alert::firing(key, severity, facts, since_ms) }
    }

    /// Lets `alert` fire, either as a new record or by continuing one that flaps. The first notification waits for
    /// `wait_ms`.
    fn fire(&mut self, alert: Alert, cause: Cause, wait_ms: i64, now: Now) {
        let SavedState { tables, last_number, destinations, dropped, .. } = &mut self.saved;
        let table = tables.entry(alert.key.gateway.clone()).or_default();
        if table.needs_trimming(&alert.key.device) {
            table.trim(destinations, dropped, now);
        }
        table.firing += 1;
        let records = table.devices.entry(alert.key.device.clone()).or_default();
        let changed = if let Some(record) = records.iter_mut().rev().find(|record| record.is_continued_by(&alert)) {
            record.fire_again(alert, cause, now);
            record.alert.clone()
        } else {
            *last_number += 1;
            records.push(Record::new(*last_number, alert.clone(), cause, wait_ms, now));
            table.size += 1;
            alert
        };
        self.note_change(changed);
    }

    /// Notes that `alert` has begun or ended.
    fn note_change(&mut self, alert: Alert) {
        debug_assert_ne!(alert.state, State::Pending);
        if self.saved.recent.len() == RECENT_MAX {
            self.saved.recent.pop_front();
        }
        self.saved.recent.push_back(alert);
        self.needs_saving = true;
    }
}

fn enabled_rules(descriptions: &Descriptions) -> Vec<Rule> {
    let mut rules = descriptions.rules_with_defaults();
    rules.retain(|rule| rule.enabled);
    rules
}
