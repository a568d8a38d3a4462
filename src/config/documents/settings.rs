//! Lists the settings of a configuration: as text in [`values`], and as JSON in [`policy_input`]. `[pure]`

use crate::edge;
use serde_json::{Map, Value as Json};

use super::overlay::{Header, OverlaidConfig};
use crate::edge::{Alert, Bridge, EdgeConfig, Inference, Lane, MATCHES_NOTHING, Mapping, Modbus, Series, Summary};
use crate::syntax::table::{KeyValues, Section};

/// Returns each key of `config` that has a value, with that value in TOML syntax and secrets hidden.
pub fn values(config: &EdgeConfig) -> Vec<(String, String)> {
    entries(config).iter().filter(|entry| entry.shown.is_some()).map(Entry::name_and_value).collect()
}

/// Like [`values`], for the keys that differ from their defaults.
pub fn non_default_values(config: &EdgeConfig) -> Vec<(String, String)> {
    entries(config).iter().filter(|entry| !entry.is_default).map(Entry::name_and_value).collect()
}

/// Like [`values`], for the keys outside of arrays whose `effective` value is not the `written` one.
pub(super) fn overridden_values(written: &EdgeConfig, effective: &EdgeConfig) -> Vec<(String, String)> {
    // Every configuration has these keys, in the same order.
    let keys = |config: &EdgeConfig| entries(config).into_iter().filter(|entry| entry.table.is_none());
    let pairs = keys(written).zip(keys(effective));
    pairs.filter(|(old, new)| old.compared != new.compared).map(|(_, new)| new.name_and_value()).collect()
}

/// One key of a configuration.
struct Entry {
    section: &'static str,
    /// The name of the key's table, if that table is in an array such as `[[lane]]`.
    table: Option<String>,
    key: &'static str,
    /// The value in TOML syntax, with secrets hidden.
    shown: Option<String>,
    /// The value with its secrets, which must never be displayed.
    compared: Option<String>,
    is_default: bool,
}

impl Entry {
    fn name(&self) -> String {
        match &self.table {
            Some(table) => format!("{} {table}.{}", self.section, self.key),
            None => format!("{}.{}", self.section, self.key),
        }
    }

    fn name_and_value(&self) -> (String, String) {
        // The arguments of a command line may contain secrets.
        let value = if self.key == "health_command" && !self.is_default {
            "(a command line; not shown)"
        } else {
            self.shown.as_deref().unwrap_or("(not set)")
        };
        (self.name(), value.to_owned())
    }
}

/// Flattens `config` into a list of keys and values.
///
/// `[[model]]` is skipped because pushed documents cannot set it and its program arguments may be sensitive.
fn entries(config: &EdgeConfig) -> Vec<Entry> {
    let mut all = section_entries(&config.gateway);
    all.extend(section_entries(&config.http));
    all.extend(section_entries(&config.mqtt));
    all.extend(section_entries(&config.tls));
    all.extend(section_entries(&config.identity));
    all.extend(array_entries(&config.mappings, |mapping: &Mapping| &mapping.topic));
    all.extend(array_entries(&config.bridges, |bridge: &Bridge| &bridge.name));
    all.extend(array_entries(&config.modbus, |device: &Modbus| &device.name));
    all.extend(array_entries(&config.inferences, |inference: &Inference| &inference.model));
    all.extend(array_entries(&config.series, |table: &Series| &table.series));
    all.extend(array_entries(&config.alerts, |alert: &Alert| &alert.name));
    all.extend(array_entries(&config.summaries, |table: &Summary| &table.device));
    all.extend(section_entries(&config.commands));
    all.extend(section_entries(&config.state));
    all.extend(section_entries(&config.outbox));
    all.extend(array_entries(&config.lanes, |lane: &Lane| &lane.name));
    all.extend(section_entries(&config.uplink));
    all.extend(section_entries(&config.downlink));
    all.extend(section_entries(&config.models));
    all.extend(section_entries(&config.log));
    // Hide the placeholder `types` that is added internally to lanes that only have MQTT topics.
    let nothing = format!("[{MATCHES_NOTHING:?}]");
    all.retain(|entry| entry.key != "types" || entry.shown.as_ref() != Some(&nothing));
    all
}

/// Returns the entries of a single table, such as `[http]`.
fn section_entries<S: Section + Default>(section: &S) -> Vec<Entry> {
    table_entries(section, None)
}

/// Returns one entry for each key of `section`.
fn table_entries<S: Section + Default>(section: &S, table: Option<&str>) -> Vec<Entry> {
    entries_of(S::NAME, table, section.values(), &section.compared(), &S::default().compared())
}

/// Does the work of [`table_entries`] without generics, so that it is compiled only once. `values`, `compared` and
/// `defaults` have one item per key, in the same order.
fn entries_of(
    section: &'static str,
    table: Option<&str>,
    values: KeyValues,
    compared: &[Option<String>],
    defaults: &[Option<String>],
) -> Vec<Entry> {
    let mut entries = Vec::new();
    for (index, (key, shown)) in values.into_iter().enumerate() {
        let compared = compared[index].clone();
        let is_default = compared == defaults[index];
        entries.push(Entry { section, table: table.map(str::to_owned), key, shown, compared, is_default });
    }
    entries
}

/// Returns the entries of an array of tables.
fn array_entries<S: Section + Default>(tables: &[S], name_of: fn(&S) -> &String) -> Vec<Entry> {
    let mut entries = Vec::new();
    for (index, section) in tables.iter().enumerate() {
        let name = name_of(section);
        // Two mappings may have the same topic, so number the repeats.
        let repeats = tables[..index].iter().filter(|earlier| name_of(earlier) == name).count();
        let label = if repeats == 0 { name.clone() } else { format!("{name} #{}", repeats + 1) };
        entries.extend(table_entries(section, Some(&label)));
    }
    entries
}

/// Converts a pushed configuration to the JSON input of a Rego policy.
///
/// Only keys that the document sets are included. Each section becomes an object, and `[[lane]]` and other arrays of
/// tables become arrays.
pub fn policy_input(document: &OverlaidConfig) -> Json {
    let OverlaidConfig { config, header, sets, .. } = document;
    let mut input = Map::new();
    let mut section = |name: &str, values: Vec<(&str, Json)>| {
        let mut values = object(values);
        values.retain(|key, _| name == Header::NAME || sets.contains(&format!("{name}.{key}")));
        if !values.is_empty() {
            input.insert(name.to_owned(), Json::Object(values));
        }
    };
    section(Header::NAME, header.json());
    section(edge::Http::NAME, config.http.json());
    section(edge::Mqtt::NAME, config.mqtt.json());
    section(edge::Tls::NAME, config.tls.json());
    section(edge::Identity::NAME, config.identity.json());
    section(edge::Commands::NAME, config.commands.json());
    section(edge::State::NAME, config.state.json());
    section(edge::Outbox::NAME, config.outbox.json());
    section(edge::Uplink::NAME, config.uplink.json());
    section(edge::Log::NAME, config.log.json());
    let mut list = |name: &str, tables: Vec<Vec<(&str, Json)>>| {
        if sets.contains(name) {
            input.insert(name.to_owned(), tables.into_iter().map(|table| Json::Object(object(table))).collect());
        }
    };
    list(Mapping::NAME, config.mappings.iter().map(Section::json).collect());
    list(Bridge::NAME, config.bridges.iter().map(Section::json).collect());
    list(Modbus::NAME, config.modbus.iter().map(Section::json).collect());
    list(Inference::NAME, config.inferences.iter().map(Section::json).collect());
    list(Series::NAME, config.series.iter().map(Section::json).collect());
    list(Alert::NAME, config.alerts.iter().map(Section::json).collect());
    list(Summary::NAME, config.summaries.iter().map(Section::json).collect());
    list(Lane::NAME, config.lanes.iter().map(Section::json).collect());
    Json::Object(input)
}

fn object(values: Vec<(&str, Json)>) -> Map<String, Json> {
    values.into_iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| (key.to_owned(), value)).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::syntax::env::Env;

    /// Neither a reviewer nor a policy may miss any part of a document.
    #[test]
    fn values_and_policy_input_omit_no_pushable_config_section() {
        let config = EdgeConfig {
            mappings: vec![Mapping::default()],
            bridges: vec![Bridge::default()],
            modbus: vec![Modbus::default()],
            inferences: vec![Inference::default()],
            series: vec![Series::default()],
            alerts: vec![Alert::default()],
            summaries: vec![Summary::default()],
            ..EdgeConfig::default()
        };
        let all = entries(&config);
        let compared: BTreeSet<&str> = all.iter().map(|entry| entry.section).collect();
        assert_eq!(compared, edge::SECTIONS.into_iter().filter(|section| *section != "model").collect());

        let header = Header::default();
        let name_in_sets = |entry: &Entry| if entry.table.is_some() { entry.section.to_owned() } else { entry.name() };
        let sets = all.iter().map(name_in_sets).collect();
        let input =
            policy_input(&OverlaidConfig { config, header, sets, warnings: Vec::new(), overridden: Vec::new() });
        for section in compared {
            let is_the_gateways_own = ["gateway", "downlink", "models"].contains(&section);
            assert_eq!(input.get(section).is_none(), is_the_gateways_own, "{section}");
        }
    }

    #[test]
    fn changed_values_are_listed_and_repeated_tables_numbered() {
        let old = EdgeConfig::load(None, &Env::empty().on_host("press-7")).unwrap().0;
        let mut new = old.clone();
        assert_eq!(overridden_values(&old, &new), []);
        new.uplink.pulsar = vec!["pulsar://a:6650".to_owned()];
        let mapping = |upstream| Mapping { topic: "a".to_owned(), upstream, ..Mapping::default() };
        new.mappings = vec![mapping(true), mapping(false)];
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        assert_eq!(overridden_values(&old, &new), [pair("uplink.pulsar", "[\"pulsar://a:6650\"]")]);
        let mut listed = non_default_values(&new);
        listed.retain(|(key, _)| key.ends_with("upstream"));
        assert_eq!(listed, [pair("mapping a #2.upstream", "false")]);
    }
}
