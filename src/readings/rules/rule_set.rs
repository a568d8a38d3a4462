//! The rules, tables and labels that one gateway needs to judge its readings. `[pure]`

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::rule::{Labels, Rule, When, has_labels};
use super::unjudged::Need;
use crate::series::{ALARM_PREFIX, SCORE_PREFIX, SeriesKey, SeriesTable, SeriesTables};
use tidegate_common::event::pattern::matches;

/// Everything that decides the episodes of one gateway, besides its events.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RuleSet {
    pub rules: Vec<Rule>,
    /// The tables that affect rules or summaries. They match every gateway.
    pub tables: SeriesTables,
    /// The labels that the rules ask for, and no others.
    gateway_labels: Labels,
    device_labels: BTreeMap<String, Labels>,
}

// A number is the only part that could differ from itself, and `Rule::check` and `SeriesTable::check` refuse NaN.
impl Eq for RuleSet {}

/// The facts by which rules and tables select a gateway and its devices.
#[derive(Clone, Copy, Debug)]
pub struct GatewayFacts<'f> {
    pub name: &'f str,
    pub groups: &'f [String],
    pub labels: &'f Labels,
    pub device_labels: &'f BTreeMap<String, Labels>,
}

impl RuleSet {
    /// Returns the part of `rules` and `tables` that can affect the gateway. Other changes leave the result as it is.
    pub fn for_gateway(rules: &[Rule], tables: &SeriesTables, gateway: GatewayFacts<'_>) -> Self {
        let rules: Vec<Rule> = rules.iter().filter(|rule| applies_to(rule, gateway)).cloned().collect();
        let names: BTreeSet<&String> = rules.iter().flat_map(|rule| rule.labels.keys()).collect();
        let used = |labels: &Labels| -> Labels {
            let mut labels = labels.clone();
            labels.retain(|name, _| names.contains(name));
            labels
        };
        let device_labels = gateway.device_labels.iter().map(|(device, labels)| (device.clone(), used(labels)));
        let device_labels = device_labels.filter(|(_, labels)| !labels.is_empty()).collect();
        let gateway_labels = used(gateway.labels);
        let needs_values = rules.iter().any(|rule| rule.when != When::Silent);
        let reduced = tables.0.iter().filter_map(|table| reduce(table, gateway.name, needs_values));
        let mut tables = SeriesTables(reduced.collect());
        if rules.is_empty() {
            tables.0.retain(|table| table.no_value.is_some() || table.counter.is_some());
        }
        Self { rules, tables, gateway_labels, device_labels }
    }

    pub fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    /// Returns the indexes of the rules that watch a series. An empty `series` stands for the whole device.
    pub fn rules_of(&self, device: &str, series: &str) -> Vec<usize> {
        let is_watching = |rule: &Rule| rule.selects_series(series) && self.selects_device(rule, device);
        (0..self.rules.len()).filter(|index| is_watching(&self.rules[*index])).collect()
    }

    /// Returns whether the precondition of some rule is about this series.
    pub fn decides_precondition(&self, device: &str, series: &str) -> bool {
        self.rules.iter().any(|rule| self.is_decided_by(rule, device, series))
    }

    /// Returns the rules that warn if a series has no value. A rule about its silence replaces them all.
    pub(super) fn needs_of(&self, device: &str, series: &str) -> Vec<Need> {
        let watching = self.rules_of(device, series);
        // Alarms come only now and then. The scores show whether their model works.
        if series.starts_with(ALARM_PREFIX) || watching.iter().any(|index| self.rules[*index].when == When::Silent) {
            return Vec::new();
        }
        let mut needs = Vec::new();
        for (index, rule) in self.rules.iter().enumerate() {
            let is_scored =
                rule.when == When::Alarm && series.starts_with(SCORE_PREFIX) && self.selects_device(rule, device);
            if is_scored || watching.contains(&index) {
                needs.push(Need::Judged(index));
            } else if self.is_decided_by(rule, device, series) {
                needs.push(Need::Deciding(index));
            }
        }
        needs
    }

    pub(super) fn tables_of(&self, device: &str, series: &str) -> SeriesTables {
        let key = SeriesKey { gateway: "", device, series };
        SeriesTables(self.tables.0.iter().filter(|table| table.matches(key)).cloned().collect())
    }

    /// Returns the devices and series that an operator has named, so that they are silent even if they never send.
    pub fn expected(&self) -> BTreeSet<(&str, &str)> {
        let is_name = |pattern: &str| !pattern.contains('*');
        let mut expected = BTreeSet::new();
        for rule in self.rules.iter().filter(|rule| rule.when == When::Silent) {
            let series = rule.series.as_deref().unwrap_or_default();
            // A rule for many gateways does not say that each of them has this device.
            if is_name(&rule.gateway) && is_name(&rule.device) && is_name(series) {
                expected.insert((rule.device.as_str(), series));
            }
            if series.is_empty() && !rule.labels.is_empty() {
                let devices = self.device_labels.keys().filter(|device| self.selects_device(rule, device));
                expected.extend(devices.map(|device| (device.as_str(), "")));
            }
        }
        expected
    }

    fn is_decided_by(&self, rule: &Rule, device: &str, series: &str) -> bool {
        rule.precondition.as_ref().is_some_and(|precondition| {
            let is_its_device = |named: &String| named == device;
            precondition.series == series
                && precondition.device.as_ref().map_or_else(|| self.selects_device(rule, device), is_its_device)
        })
    }

    pub(super) fn selects_device(&self, rule: &Rule, device: &str) -> bool {
        let labels = self.device_labels.get(device).unwrap_or(&self.gateway_labels);
        rule.selects_device(device, &[labels, &self.gateway_labels])
    }
}

fn applies_to(rule: &Rule, gateway: GatewayFacts<'_>) -> bool {
    if !rule.enabled || !rule.when.is_about_readings() || !rule.selects_gateway(gateway.name, gateway.groups) {
        return false;
    }
    has_labels(&rule.labels, &[gateway.labels])
        || gateway.device_labels.iter().any(|(device, labels)| rule.selects_device(device, &[labels, gateway.labels]))
}

/// Returns the keys of `table` that rules and summaries use, or `None` if it has none for this gateway.
fn reduce(table: &SeriesTable, gateway: &str, needs_values: bool) -> Option<SeriesTable> {
    let silent_after_ms = table.silent_after_ms.filter(|_| needs_values);
    let changes_numbers = table.scale.is_some() || table.offset.is_some() || table.no_value.is_some();
    let has_effect = changes_numbers || table.unit.is_some() || table.counter.is_some() || silent_after_ms.is_some();
    if !has_effect || !matches(&table.gateway, gateway) {
        return None;
    }
    Some(SeriesTable { gateway: "*".to_owned(), label: None, silent_after_ms, hidden: None, ..table.clone() })
}
