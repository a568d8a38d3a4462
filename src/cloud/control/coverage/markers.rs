//! Finds the markers that the fleet's tables have, and that a siren would take for values. `[pure]`
//!
//! A local rule uses only the signed tables beside it. If those lack the -127 of a broken probe, that value turns the
//! siren off. The patterns are compared, so it does not matter which devices have sent so far.

use std::collections::BTreeSet;

use super::CoverageInputs;
use tidegate_common::event::pattern::matches;
use tidegate_config::series;
use tidegate_readings::rules::{Rule, When};
use tidegate_readings::series::{Marker, SeriesKey, SeriesTable, SeriesTables};

/// Series that a switching rule reads without some of the fleet's markers.
#[derive(Clone, Debug, PartialEq)]
pub struct Mismatch {
    pub gateway: String,
    pub rule: String,
    missing: Vec<Marker>,
    /// The local table that would end the mismatch.
    table: SeriesTable,
}

/// The patterns of some series.
struct Selector<'p> {
    device: &'p str,
    series: &'p str,
}

pub fn mismatches(inputs: &CoverageInputs) -> Vec<Mismatch> {
    let mut found = Vec::new();
    for (id, gateway) in inputs.gateways.iter().filter(|(_, gateway)| !gateway.switching.is_empty()) {
        let Some(local) = &gateway.local else { continue };
        let fleet = SeriesTables(with_markers(&inputs.descriptions.tables, id).cloned().collect());
        for rule in local.rules.iter().filter(|rule| rule.enabled && gateway.switching.contains(&rule.name)) {
            for (device, series) in examples(rule, with_markers(&fleet, id).chain(with_markers(&local.tables, id))) {
                let key = SeriesKey { gateway: id, device: &device, series: &series };
                let signed = local.tables.definition(key).no_value;
                let mut missing = fleet.definition(key).no_value.to_vec();
                missing.retain(|marker| !signed.contains(marker));
                if !missing.is_empty() {
                    let no_value = Some([signed, &missing].concat());
                    let table = SeriesTable { device, series, no_value, ..SeriesTable::default() };
                    found.push(Mismatch { gateway: id.clone(), rule: rule.name.clone(), missing, table });
                }
            }
        }
    }
    found
}

/// Returns the mismatches that a change causes. One that exists already holds up no change.
pub fn new_mismatches(before: &CoverageInputs, after: &CoverageInputs) -> Vec<Mismatch> {
    let old = mismatches(before);
    let mut new = mismatches(after);
    new.retain(|mismatch| !old.iter().any(|known| known.includes(mismatch)));
    new
}

impl Mismatch {
    pub fn describe(&self, inputs: &CoverageInputs) -> String {
        format!(
            "the local rule {} of {} takes for a value what the fleet's tables mark as none, so a broken probe can \
             switch it; add this beside that rule: [[series]] {}",
            self.rule,
            inputs.names.name_of(&self.gateway),
            series::assignments(&self.table).join(", ")
        )
    }

    fn includes(&self, other: &Self) -> bool {
        let key = SeriesKey { gateway: &other.gateway, device: &other.table.device, series: &other.table.series };
        self.gateway == other.gateway
            && self.rule == other.rule
            && self.table.matches(key)
            && other.missing.iter().all(|marker| self.missing.contains(marker))
    }
}

fn with_markers<'t>(tables: &'t SeriesTables, gateway: &'t str) -> impl Iterator<Item = &'t SeriesTable> {
    tables.0.iter().filter(move |table| table.no_value.is_some() && matches(&table.gateway, gateway))
}

/// Returns a device and a series for each of `tables` that applies to something that `rule` reads. A `*` in these stands
/// for any name that no other table singles out.
fn examples<'t>(rule: &Rule, tables: impl Iterator<Item = &'t SeriesTable>) -> BTreeSet<(String, String)> {
    let watched = rule.series.as_deref().filter(|_| rule.when == When::Value);
    let mut read = Vec::from_iter(watched.map(|series| Selector { device: &rule.device, series }));
    if let Some(precondition) = &rule.precondition {
        read.push(Selector { device: precondition.device_for(&rule.device), series: &precondition.series });
    }
    let mut examples = BTreeSet::new();
    for table in tables {
        for Selector { device, series } in &read {
            examples.extend(overlap(device, &table.device).zip(overlap(series, &table.series)));
        }
    }
    examples
}

/// Returns a pattern whose names match both `first` and `second`, if they have any in common.
fn overlap(first: &str, second: &str) -> Option<String> {
    let is_within_both = |pattern: &String| matches(first, pattern) && matches(second, pattern);
    // Two patterns with a `*` overlap if the start of one begins that of the other, and likewise for their ends.
    let after_start = |pattern: &str| pattern.find('*').map(|star| pattern[star..].to_owned());
    let mut candidates = vec![first.to_owned(), second.to_owned()];
    for (left, right) in [(first, second), (second, first)] {
        candidates.extend(after_start(right).map(|rest| format!("{}{rest}", left.trim_end_matches('*'))));
    }
    candidates.into_iter().find(is_within_both)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::coverage::CoveredGateway;
    use tidegate_readings::rules::RuleSet;

    fn store(fleet: &Value, local: &Value) -> CoverageInputs {
        let tables = |json: &Value| serde_json::from_str::<SeriesTables>(&json.to_string()).unwrap();
        let rule = r#"{"name":"siren","device":"freezer-*","series":"temp","above":-15,
                       "while":{"device":"pump","series":"amps","above":1}}"#;
        let mut set = RuleSet::default();
        set.rules.push(serde_json::from_str(rule).unwrap());
        set.tables = tables(local);
        let local = Some(Arc::new(set));
        let gateway = CoveredGateway { local, switching: ["siren".to_owned()].into(), ..CoveredGateway::default() };
        let mut inputs = CoverageInputs { gateways: [("store".into(), gateway)].into(), ..CoverageInputs::default() };
        inputs.descriptions.tables = Arc::new(tables(fleet));
        inputs
    }

    fn table(device: &str, series: &str) -> Value {
        json!({ "device": device, "series": series, "no_value": [-127] })
    }

    #[test]
    fn siren_needs_the_markers_of_all_that_it_reads() {
        let lifted = json!({ "device": "freezer-2", "no_value": [] });
        for (fleet, local, lacking) in [
            (json!([table("*", "temp")]), json!([]), Some("freezer-*")),
            (json!([table("*", "temp")]), json!([table("freezer-*", "*")]), None),
            (json!([table("*", "temp")]), json!([table("freezer-2", "temp")]), Some("freezer-*")),
            (json!([table("*", "temp")]), json!([table("*", "temp"), lifted]), Some("freezer-2")),
            (json!([table("*-2", "t*")]), json!([]), Some("freezer-*-2")),
            (json!([table("pump", "amps")]), json!([]), Some("pump")),
            (json!([table("oven-*", "temp"), table("*", "door")]), json!([]), None),
            (json!([{ "gateway": "other", "no_value": [-127] }]), json!([]), None),
        ] {
            let found = mismatches(&store(&fleet, &local));
            assert_eq!(found.first().map(|mismatch| &*mismatch.table.device), lacking, "{fleet} and {local}");
        }
    }

    #[test]
    fn only_a_further_marker_adds_to_an_existing_mismatch() {
        let with = |markers: Value| store(&json!([{ "series": "temp", "no_value": markers }]), &json!([]));
        let before = with(json!([-127, 85]));
        assert_eq!(new_mismatches(&before, &with(json!([85]))), []);
        assert_eq!(new_mismatches(&before, &with(json!([85, 0]))).len(), 1);
    }
}
