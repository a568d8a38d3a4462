//! Tracks the `[[series]]` tables and the labels of devices, as a fold over the topic `rollouts/descriptions`. [pure]
//!
//! Every process checks each change in the topic's order, so all of them refuse the same ones.

use std::sync::Arc;

use tidegate_api::descriptions::DescriptionsChange;
use tidegate_config::labels::{self, DeviceLabels, LabelError, Labels};
use tidegate_config::receivers::Receiver;
use tidegate_readings::rules::{Rule, Severity, When};
use tidegate_readings::series::{SeriesTables, TABLES_MAX, TableError};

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
    /// Whether the topic has a change that only a newer Tidegate can read.
    pub has_newer_change: bool,
    /// The author of the last change.
    changed_by: String,
    label_bytes: usize,
}

#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum DescriptionsError {
    #[error(
        "the tables and labels are at version {current}, last changed by {by:?}, but this change is based on version \
         {given}; read them again, and repeat the change"
    )]
    Outdated { given: u64, current: u64, by: String },
    #[error("a change of series has no version; send the one from GET /v1/descriptions")]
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
}

/// The parts of a valid change that differ from the present state.
pub struct Effect<'c> {
    tables: Option<&'c SeriesTables>,
    rules: Option<&'c Vec<Rule>>,
    receivers: Option<&'c Vec<Receiver>>,
    /// The gateway, the name and all new labels of each device.
    devices: Vec<(&'c String, &'c String, Labels)>,
    label_bytes: usize,
}

/// The rules that apply unless an operator's rule has their name.
const DEFAULT_RULES: [(&str, When, Severity); 5] = [
    ("gateway-offline", When::Offline, Severity::Critical),
    ("gateway-unhealthy", When::Unhealthy, Severity::Warning),
    ("audit-gap", When::Gap, Severity::Critical),
    ("disk-full", When::DiskFull, Severity::Warning),
    ("not-storing", When::NotStoring, Severity::Critical),
];

impl Descriptions {
    /// Returns the operators' rules, and then the default ones that those do not replace. Some may be disabled.
    pub fn rules_with_defaults(&self) -> Vec<Rule> {
        let mut rules = (*self.rules).clone();
        for (name, when, severity) in DEFAULT_RULES {
            if self.rules.iter().all(|rule| rule.name != name) {
                rules.push(Rule { name: name.to_owned(), when, severity, ..Rule::default() });
            }
        }
        rules
    }

    pub fn apply(&mut self, change: &DescriptionsChange, by: &str) -> Result<(), DescriptionsError> {
        let Some(effect) = self.effect_of(change)? else { return Ok(()) };
        if let Some(tables) = effect.tables {
            self.tables = Arc::new(tables.clone());
        }
        if let Some(rules) = effect.rules {
            self.rules = Arc::new(rules.clone());
        }
        if let Some(receivers) = effect.receivers {
            self.receivers = Arc::new(receivers.clone());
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
        self.version += 1;
        by.clone_into(&mut self.changed_by);
        Ok(())
    }

    /// Returns `None` if `change` would change nothing. Its version then does not matter, so a request can be repeated.
    pub fn effect_of<'c>(&self, change: &'c DescriptionsChange) -> Result<Option<Effect<'c>>, DescriptionsError> {
        if let Some(tables) = &change.series {
            change.version.ok_or(DescriptionsError::NoVersion)?;
            check_tables(tables)?;
        }
        let tables = change.series.as_ref().filter(|tables| **tables != *self.tables);
        let rules = change.rules.as_ref().filter(|rules| **rules != *self.rules);
        let receivers = change.receivers.as_ref().filter(|receivers| **receivers != *self.receivers);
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
        if tables.is_none() && rules.is_none() && receivers.is_none() && effect.devices.is_empty() {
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
}

fn check_tables(tables: &SeriesTables) -> Result<(), DescriptionsError> {
    if tables.0.len() > TABLES_MAX {
        return Err(DescriptionsError::TooManyTables(tables.0.len()));
    }
    for (index, table) in tables.0.iter().enumerate() {
        table.check().map_err(|error| DescriptionsError::Table { number: index + 1, error })?;
    }
    let bytes = serde_json::to_vec(tables).map_or(usize::MAX, |json| json.len());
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
    use serde_json::{Value, json};

    use super::*;

    fn apply(state: &mut Descriptions, change: Value) -> Result<u64, DescriptionsError> {
        state.apply(&serde_json::from_value(change).unwrap(), "anna").map(|()| state.version)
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
        assert!(matches!(apply(&mut state, change("b", &place)), Err(DescriptionsError::LabelsTooLarge(_))));
        assert_eq!(apply(&mut state, change("a", "")), Ok(2));
        assert!(state.labels.is_empty());
        assert_eq!(apply(&mut state, change("b", &place)), Ok(3));
    }

    #[test]
    fn tables_beyond_the_limits_are_refused() {
        let refuse = |table: Value, count| {
            apply(&mut Descriptions::default(), json!({ "version": 0, "series": vec![table; count] })).unwrap_err()
        };
        assert_eq!(refuse(json!({}), 1001), DescriptionsError::TooManyTables(1001));
        assert!(matches!(refuse(json!({ "label": "x".repeat(256) }), 1000), DescriptionsError::TablesTooLarge(_)));
        assert!(refuse(json!({ "unit": "a\nb" }), 1).to_string().starts_with("table 1: unit is not one line"));
    }
}
