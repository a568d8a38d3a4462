//! Tracks the `[[series]]` tables, the labels of devices, the alert rules and the receivers, as a fold over the topic
//! `rollouts/descriptions`. `[pure]`
//!
//! Every process checks each change in the topic's order, so all of them refuse the same ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;

use super::membership::record::Profile;
use tidegate_api::descriptions::DescriptionsChange;
use tidegate_config::fleet_rules::default_rules;
use tidegate_config::labels::{self, DeviceLabels, LabelError, Labels};
use tidegate_config::receivers::{RECEIVERS_MAX, Receiver, ReceiverError};
use tidegate_fleet::parts::{RecordId, Stamp};
use tidegate_readings::rules::{GatewayFacts, RULES_MAX, Rule, RuleError, RuleSet};
use tidegate_readings::series::{SeriesTables, TABLES_MAX, TableError};

/// Maximum size of all rules as JSON. Each change of a rule stores all of them.
const RULES_BYTES_MAX: usize = 256 << 10;
/// Maximum size of all receivers as JSON, with their CA certificates.
const RECEIVERS_BYTES_MAX: usize = 512 << 10;
/// Maximum size of all tables as JSON. Each change of a table stores all of them.
const TABLES_BYTES_MAX: usize = 256 << 10;
/// Maximum size of all labels, as [`label_bytes`] counts it. This is enough for 20,000 devices with three labels.
const LABEL_BYTES_MAX: usize = 2 << 20;
/// The quotes and separators around a device or a label in JSON.
const PUNCTUATION_BYTES: usize = 6;

/// Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Descriptions {
    /// The number of changes that had an effect.
    pub version: u64,
    pub tables: Arc<SeriesTables>,
    pub labels: Arc<DeviceLabels>,
    /// The rules that operators have set, without the default ones.
    pub rules: Arc<Vec<Rule>>,
    pub receivers: Arc<Vec<Receiver>>,
    /// Whether the topic has a change that only another version of Tidegate can read.
    pub has_unknown_format: bool,
    /// The version at which the tables were last changed.
    pub tables_version: u64,
    /// The version at which each rule was last changed, by its name.
    rule_versions: Arc<BTreeMap<String, u64>>,
    /// The record of each version that the topic still has.
    records: Arc<BTreeMap<u64, RecordId>>,
    /// The author of the last change.
    changed_by: String,
    label_bytes: usize,
    table_bytes: usize,
    rule_bytes: usize,
}

/// The facts that the process which took a change has added to it.
#[derive(Clone, Debug, Default)]
pub struct ChangeOrigin {
    pub by: String,
    pub record: RecordId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "another version of Tidegate has changed the tables, labels, rules, receivers, erasures, operators or device \
     configurations; run that version"
)]
pub struct UnknownFormatError;

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum DescriptionsError {
    #[error(
        "the tables, labels, rules and receivers are at version {current}, last changed by {by:?}, but this change is \
         based on version {given}; read them again, and repeat the change"
    )]
    Outdated { given: u64, current: u64, by: String },
    #[error("a change of series, rules or receivers has no version; send the one from GET /v1/descriptions")]
    NoVersion,
    #[error("{0} tables are more than the limit of {TABLES_MAX}; let one table match many series with *")]
    TooManyTables(usize),
    #[error("the tables have {0} bytes, and the limit is {TABLES_BYTES_MAX}; let one table match many series with *")]
    TablesTooLarge(usize),
    #[error("table {number}: {} {error}", error.key())]
    Table { number: usize, error: TableError },
    #[error("device {device:?}: {error}")]
    Label { device: String, error: LabelError },
    #[error("the labels of all devices would have {0} bytes, and the limit is {LABEL_BYTES_MAX}; delete unused ones")]
    LabelsTooLarge(usize),
    #[error("{0} rules are more than the limit of {RULES_MAX}; let one rule match many series with *")]
    TooManyRules(usize),
    #[error("the rules have {0} bytes, and the limit is {RULES_BYTES_MAX}; let one rule match many series with *")]
    RulesTooLarge(usize),
    #[error("rule {name:?}: {} {error}", error.key())]
    Rule { name: String, error: RuleError },
    #[error("two {kind} have the name {name:?}; rename one of them")]
    DuplicateName { kind: &'static str, name: String },
    #[error("{0} receivers are more than the limit of {RECEIVERS_MAX}; let an Alertmanager route the alerts")]
    TooManyReceivers(usize),
    #[error("the receivers have {0} bytes, and the limit is {RECEIVERS_BYTES_MAX}; give them fewer CA certificates")]
    ReceiversTooLarge(usize),
    #[error("receiver {name:?}: {} {error}", error.key())]
    Receiver { name: String, error: ReceiverError },
}

/// The parts of a valid change that differ from the present state.
pub struct Effect<'c> {
    tables: Option<&'c SeriesTables>,
    rules: Option<&'c Vec<Rule>>,
    /// With their secrets.
    receivers: Option<Vec<Receiver>>,
    /// The gateway, the name and all new labels of each device.
    devices: Vec<(&'c String, &'c String, Labels)>,
    label_bytes: usize,
}

impl Descriptions {
    /// Returns the operators' rules, and then the default ones that those do not replace. Some may be disabled.
    pub fn rules_with_defaults(&self) -> Vec<Rule> {
        let defaults = default_rules().filter(|default| self.rules.iter().all(|rule| rule.name != default.name));
        self.rules.iter().cloned().chain(defaults).collect()
    }

    /// Returns the part of `rules`, and of these tables and labels, that can affect `gateway`.
    pub fn select(&self, rules: &[Rule], gateway: &str, Profile { groups, labels, .. }: &Profile) -> RuleSet {
        let no_devices = BTreeMap::new();
        let device_labels = self.labels.get(gateway).unwrap_or(&no_devices);
        RuleSet::for_gateway(rules, &self.tables, GatewayFacts { name: gateway, groups, labels, device_labels })
    }

    /// Returns a size as JSON that no result of [`Self::select`] exceeds.
    pub fn selection_bytes_max(&self) -> usize {
        /// Room for the gateway's own labels, and for the names of the fields.
        const REST_BYTES: usize = 16 << 10;
        // JSON escapes quotes and backslashes.
        self.rule_bytes + self.table_bytes + 2 * self.label_bytes + REST_BYTES
    }

    pub fn last_record(&self) -> Option<RecordId> {
        self.records.last_key_value().map(|(_, record)| *record)
    }

    /// Returns the version at which a rule was last changed, or 0 for a default rule.
    pub fn version_of_rule(&self, name: &str) -> u64 {
        self.rule_versions.get(name).copied().unwrap_or(0)
    }

    /// Returns the version from which the rules with `stamp` were made, if this cloud knows it.
    pub fn version_of(&self, stamp: &Stamp) -> Option<u64> {
        self.records.iter().rfind(|(_, record)| stamp.records.contains(record)).map(|(version, _)| *version)
    }

    /// Lets a change from the topic apply although changes before it are lost. Returns the names of the receivers that
    /// it takes out of `change`, because only a lost change had their secrets.
    ///
    /// The writer has checked the change against the version that it names. If that version is higher than this one,
    /// the change is not outdated, and refusing it would also cost all later ones.
    pub fn bridge_lost_changes(&mut self, change: &mut DescriptionsChange) -> Vec<String> {
        let Some(version) = change.version.filter(|version| *version >= self.version) else { return Vec::new() };
        self.version = version;
        let is_incomplete = |receiver: &mut Receiver| {
            receiver.completed(self.receivers.iter().find(|stored| stored.name == receiver.name)).is_err()
        };
        let Some(receivers) = &mut change.receivers else { return Vec::new() };
        receivers.extract_if(.., is_incomplete).map(|receiver| receiver.name).collect()
    }

    pub fn apply(&mut self, change: &DescriptionsChange, origin: ChangeOrigin) -> Result<(), DescriptionsError> {
        let Some(effect) = self.effect_of(change)? else { return Ok(()) };
        self.version = self.version.saturating_add(1);
        if let Some(tables) = effect.tables {
            self.tables = Arc::new(tables.clone());
            self.table_bytes = json_bytes(tables);
            self.tables_version = self.version;
        }
        if let Some(rules) = effect.rules {
            self.set_rules(rules);
        }
        if let Some(receivers) = effect.receivers {
            self.receivers = Arc::new(receivers);
        }
        for (gateway, device, labels) in effect.devices {
            let all = Arc::make_mut(&mut self.labels);
            let devices = all.entry(gateway.clone()).or_default();
            if labels.is_empty() {
                devices.remove(device);
            } else {
                devices.insert(device.clone(), labels);
            }
            if devices.is_empty() {
                all.remove(gateway);
            }
        }
        self.label_bytes = effect.label_bytes;
        Arc::make_mut(&mut self.records).insert(self.version, origin.record);
        self.changed_by = origin.by;
        Ok(())
    }

    /// Returns `None` if `change` would change nothing. Its version then does not matter, so a request can be repeated.
    pub fn effect_of<'c>(&self, change: &'c DescriptionsChange) -> Result<Option<Effect<'c>>, DescriptionsError> {
        if change.version.is_none() && (change.series.is_some() || change.rules.is_some() || change.receivers.is_some())
        {
            return Err(DescriptionsError::NoVersion);
        }
        change.series.iter().try_for_each(check_tables)?;
        change.rules.iter().try_for_each(|rules| check_rules(rules))?;
        let receivers = change.receivers.as_deref().map(|receivers| self.complete(receivers)).transpose()?;

        let tables = change.series.as_ref().filter(|tables| **tables != *self.tables);
        let rules = change.rules.as_ref().filter(|rules| **rules != *self.rules);
        let receivers = receivers.filter(|receivers| *receivers != *self.receivers);
        let mut effect = Effect { tables, rules, receivers, devices: Vec::new(), label_bytes: self.label_bytes };
        for (gateway, device, changes) in labels::devices(&change.labels) {
            let old = labels::of_device(&self.labels, gateway, device);
            let new = labels::changed(old, changes);
            labels::check_device(gateway, device, &new)
                .map_err(|error| DescriptionsError::Label { device: device.clone(), error })?;
            if new != *old {
                effect.label_bytes += label_bytes(gateway, device, &new);
                effect.label_bytes -= label_bytes(gateway, device, old);
                effect.devices.push((gateway, device, new));
            }
        }
        if tables.is_none() && rules.is_none() && effect.receivers.is_none() && effect.devices.is_empty() {
            return Ok(None);
        }
        if let Some(given) = change.version.filter(|given| *given != self.version) {
            return Err(DescriptionsError::Outdated { given, current: self.version, by: self.changed_by.clone() });
        }
        if effect.label_bytes > LABEL_BYTES_MAX {
            return Err(DescriptionsError::LabelsTooLarge(effect.label_bytes));
        }
        Ok(Some(effect))
    }

    fn set_rules(&mut self, rules: &[Rule]) {
        let old: BTreeMap<&String, &Rule> = self.rules.iter().map(|rule| (&rule.name, rule)).collect();
        let mut versions = BTreeMap::new();
        for rule in rules {
            let is_unchanged = old.get(&rule.name) == Some(&rule);
            let version = if is_unchanged { self.version_of_rule(&rule.name) } else { self.version };
            versions.insert(rule.name.clone(), version);
        }
        self.rule_versions = Arc::new(versions);
        self.rules = Arc::new(rules.to_vec());
        self.rule_bytes = json_bytes(&rules);
    }

    /// Checks `changes`, and adds the stored secrets that they leave out.
    fn complete(&self, changes: &[Receiver]) -> Result<Vec<Receiver>, DescriptionsError> {
        if changes.len() > RECEIVERS_MAX {
            return Err(DescriptionsError::TooManyReceivers(changes.len()));
        }
        let mut receivers = Vec::new();
        for change in changes {
            let completed = change.completed(self.receivers.iter().find(|stored| stored.name == change.name));
            receivers
                .push(completed.map_err(|error| DescriptionsError::Receiver { name: change.name.clone(), error })?);
        }
        check_unique("receivers", receivers.iter().map(|receiver| &receiver.name))?;
        match json_bytes(&receivers) {
            bytes if bytes > RECEIVERS_BYTES_MAX => Err(DescriptionsError::ReceiversTooLarge(bytes)),
            _ => Ok(receivers),
        }
    }
}

pub fn check_rules(rules: &[Rule]) -> Result<(), DescriptionsError> {
    if rules.len() > RULES_MAX {
        return Err(DescriptionsError::TooManyRules(rules.len()));
    }
    for rule in rules {
        rule.check().map_err(|error| DescriptionsError::Rule { name: rule.name.clone(), error })?;
    }
    check_unique("rules", rules.iter().map(|rule| &rule.name))?;
    match json_bytes(&rules) {
        bytes if bytes > RULES_BYTES_MAX => Err(DescriptionsError::RulesTooLarge(bytes)),
        _ => Ok(()),
    }
}

fn check_unique<'n>(kind: &'static str, mut names: impl Iterator<Item = &'n String>) -> Result<(), DescriptionsError> {
    let mut seen = BTreeSet::new();
    match names.find(|name| !seen.insert(*name)) {
        Some(name) => Err(DescriptionsError::DuplicateName { kind, name: name.clone() }),
        None => Ok(()),
    }
}

fn json_bytes(value: &impl Serialize) -> usize {
    // Serializing strings and numbers cannot fail.
    serde_json::to_vec(value).unwrap_or_default().len()
}

fn check_tables(tables: &SeriesTables) -> Result<(), DescriptionsError> {
    if tables.0.len() > TABLES_MAX {
        return Err(DescriptionsError::TooManyTables(tables.0.len()));
    }
    for (index, table) in tables.0.iter().enumerate() {
        table.check().map_err(|error| DescriptionsError::Table { number: index + 1, error })?;
    }
    let bytes = json_bytes(tables);
    if bytes > TABLES_BYTES_MAX {
        return Err(DescriptionsError::TablesTooLarge(bytes));
    }
    Ok(())
}

fn label_bytes(gateway: &str, device: &str, labels: &Labels) -> usize {
    if labels.is_empty() {
        return 0;
    }
    let bytes = |first: &str, second: &str| first.len() + second.len() + PUNCTUATION_BYTES;
    bytes(gateway, device) + labels.iter().map(|(name, value)| bytes(name, value)).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use serde_json::{Value, json};

    use super::*;

    fn apply(state: &mut Descriptions, change: Value) -> Result<u64, DescriptionsError> {
        let origin = ChangeOrigin { by: "anna".into(), ..ChangeOrigin::default() };
        state.apply(&serde_json::from_value(change).unwrap(), origin).map(|()| state.version)
    }

    #[test]
    fn lost_change_costs_no_later_one() {
        let mut state = Descriptions::default();
        let lost: Receiver = serde_json::from_value(json!({ "name": "lost", "url": "https://a/secret" })).unwrap();
        let receivers = json!([lost.without_secrets(), { "name": "phone", "url": "https://b/secret" }]);
        let mut change = serde_json::from_value(json!({ "version": 1, "receivers": receivers })).unwrap();
        assert!(state.effect_of(&change).is_err(), "a request must name the present version");
        assert_eq!(state.bridge_lost_changes(&mut change), ["lost"]);
        state.apply(&change, ChangeOrigin::default()).unwrap();
        assert_eq!(state.receivers[0].name, "phone");
        assert_eq!(apply(&mut state, json!({ "version": 2, "series": [{ "unit": "K" }] })), Ok(3));
    }

    #[test]
    fn second_change_of_the_same_version_is_refused_unless_it_is_a_repeat() {
        let mut state = Descriptions::default();
        let change = |unit| json!({ "version": 0, "series": [{ "unit": unit }] });
        assert_eq!(apply(&mut state, change("K")), Ok(1));
        assert_eq!(apply(&mut state, change("K")), Ok(1));
        let outdated = DescriptionsError::Outdated { given: 0, current: 1, by: "anna".into() };
        assert_eq!(apply(&mut state, change("°C")), Err(outdated));
        assert_eq!(apply(&mut state, json!({ "series": [] })), Err(DescriptionsError::NoVersion));
        assert_eq!(state.tables.0[0].unit.as_deref(), Some("K"));
    }

    #[test]
    fn labels_beyond_the_limit_are_refused_whole_and_deleted_ones_make_room() {
        let mut state = Descriptions::default();
        let change = |gateway: &str, place: &str| {
            let devices: Value = (0..8000).map(|n| (n.to_string(), json!({ "place": place }))).collect();
            json!({ "labels": { gateway: devices } })
        };
        let place = "x".repeat(128);
        assert_eq!(apply(&mut state, change("a", &place)), Ok(1));
        assert_matches!(apply(&mut state, change("b", &place)), Err(DescriptionsError::LabelsTooLarge(_)));
        assert_eq!(apply(&mut state, change("a", "")), Ok(2));
        assert!(state.labels.is_empty());
        assert_eq!(apply(&mut state, change("b", &place)), Ok(3));
    }

    #[test]
    fn invalid_rules_and_receivers_are_refused_whole() {
        let refuse = |key: &str, count: usize, item: &dyn Fn(usize) -> Value| {
            let items: Vec<Value> = (0..count).map(item).collect();
            apply(&mut Descriptions::default(), json!({ "version": 0, key: items })).unwrap_err().to_string()
        };
        let rule = |n: usize| json!({ "name": n.to_string(), "series": "x".repeat(256), "above": 1 });
        let ca = "-----BEGIN CERTIFICATE-----".repeat(1000);
        let receiver = |n: usize| json!({ "name": n.to_string(), "url": "https://a", "ca": ca });
        for (refusal, start) in [
            (refuse("rules", 1001, &rule), "1001 rules are more"),
            (refuse("rules", 1000, &rule), "the rules have"),
            (refuse("rules", 2, &|_| rule(7)), "two rules have the name \"7\""),
            (refuse("rules", 1, &|_| json!({ "name": "a" })), "rule \"a\": series is missing"),
            (refuse("receivers", 101, &receiver), "101 receivers are more"),
            (refuse("receivers", 100, &receiver), "the receivers have"),
            (refuse("receivers", 2, &|_| receiver(7)), "two receivers have the name"),
            (refuse("receivers", 1, &|_| json!({ "name": "a" })), "receiver \"a\": url is not"),
        ] {
            assert!(refusal.starts_with(start), "{refusal}");
        }
        assert_eq!(apply(&mut Descriptions::default(), json!({ "rules": [] })), Err(DescriptionsError::NoVersion));
    }

    #[test]
    fn tables_beyond_the_limits_are_refused() {
        let refuse = |table: Value, count| {
            apply(&mut Descriptions::default(), json!({ "version": 0, "series": vec![table; count] })).unwrap_err()
        };
        assert_eq!(refuse(json!({}), 1001), DescriptionsError::TooManyTables(1001));
        assert_matches!(refuse(json!({ "label": "x".repeat(256) }), 1000), DescriptionsError::TablesTooLarge(_));
        assert!(refuse(json!({ "unit": "a\nb" }), 1).to_string().starts_with("table 1: unit is not one line"));
    }
}
