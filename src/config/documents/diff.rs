//! Compares two configurations or two pushed documents key by key, independent of file layout. `[pure]`
//!
//! Each side is flattened into a list of entries, one per key, and the two lists are compared. The tables of an array
//! such as `[[lane]]` are paired by their names, so moving one changes only the order.
//!
//! The module also lists the values of one configuration: as text in [`values`], and as JSON in [`policy_input`].

use std::fmt;

use crate::edge;
use serde_json::{Map, Value as Json};

use super::overlay::{Header, OverlaidConfig};
use crate::edge::{Alert, Bridge, EdgeConfig, Inference, Lane, MATCHES_NOTHING, Mapping, Modbus, Series, Summary};
use crate::syntax::table::{KeyValues, Section};

/// Placeholder shown in a diff for a key that a pushed configuration does not set.
const NOT_IN_DOCUMENT: &str = "(not in the document)";

/// Placeholder shown for an unset key or a missing table.
const NOT_SET: &str = "(not set)";

/// One difference: a changed key, or an added, removed or reordered table of an array such as `[[lane]]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The changed item, for example `uplink.linger`, `lane alarms.types` or `lane alarms`.
    pub key: String,
    /// The old value in TOML syntax, with secrets hidden.
    pub old: String,
    /// The new value in TOML syntax, with secrets hidden.
    pub new: String,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} → {}", self.key, self.old, self.new)
    }
}

/// Returns the differences between two gateway configurations, in file order.
pub fn configurations(old: &EdgeConfig, new: &EdgeConfig) -> Vec<Change> {
    compare(&entries(old), &entries(new), NOT_SET)
}

/// Returns the differences outside the arrays of tables.
pub(super) fn sections(old: &EdgeConfig, new: &EdgeConfig) -> Vec<Change> {
    let keys = |config: &EdgeConfig| -> Vec<Entry> {
        entries(config).into_iter().filter(|entry| matches!(entry.kind, EntryKind::SectionKey)).collect()
    };
    compare(&keys(old), &keys(new), NOT_SET)
}

/// Returns the differences between two pushed documents, including keys that only one of them sets.
pub fn documents(old: &OverlaidConfig, new: &OverlaidConfig) -> Vec<Change> {
    compare(&document_entries(old), &document_entries(new), NOT_IN_DOCUMENT)
}

/// Returns each key of `config` that has a value, with that value in TOML syntax and secrets hidden.
pub fn values(config: &EdgeConfig) -> Vec<(String, String)> {
    let mut values = Vec::new();
    for entry in entries(config) {
        if entry.key == "health_command" && !entry.is_default {
            // The arguments of a command line may contain secrets.
            values.push((entry.name(), "(a command line; not shown)".to_owned()));
        } else if let Some(shown) = &entry.shown {
            values.push((entry.name(), shown.clone()));
        }
    }
    values
}

/// One item of a configuration that has been flattened for comparison.
#[derive(Clone, Debug)]
struct Entry {
    section: &'static str,
    kind: EntryKind,
    key: &'static str,
    /// The value in TOML syntax, with secrets hidden.
    shown: Option<String>,
    /// The value with its secrets, which must never be displayed.
    compared: Option<String>,
    is_default: bool,
}

#[derive(Clone, Debug)]
enum EntryKind {
    /// A key of a single table, such as `[http]`.
    SectionKey,
    /// A key of one table of an array, such as `[[lane]]`. `table` is the name of that table.
    ArrayKey { table: String },
    /// The names of all tables of an array, in their order. The entry has the key [`ORDER`] and no value.
    Order { tables: Vec<String> },
}

impl Entry {
    /// Returns the name of the entry's table, if that table is in an array.
    fn table(&self) -> Option<&str> {
        match &self.kind {
            EntryKind::ArrayKey { table } => Some(table.as_str()),
            EntryKind::SectionKey | EntryKind::Order { .. } => None,
        }
    }

    fn name(&self) -> String {
        match self.table() {
            Some(table) => format!("{} {table}.{}", self.section, self.key),
            None => format!("{}.{}", self.section, self.key),
        }
    }

    /// Returns the name that [`OverlaidConfig::sets`] has for this entry. An array has one name for all its keys.
    fn name_in_sets(&self) -> String {
        match self.kind {
            EntryKind::SectionKey => self.name(),
            EntryKind::ArrayKey { .. } | EntryKind::Order { .. } => self.section.to_owned(),
        }
    }

    fn is_same_key(&self, other: &Self) -> bool {
        self.section == other.section && self.table() == other.table() && self.key == other.key
    }

    /// Returns whether both entries are in the same table of an array. Always `false` outside of arrays.
    fn is_in_same_table(&self, other: &Self) -> bool {
        self.table().is_some() && self.section == other.section && self.table() == other.table()
    }
}

/// Pseudo-key under which a diff shows the order of repeated tables such as `[[lane]]`.
///
/// It contains spaces, so it cannot collide with a real key.
const ORDER: &str = "in this order";

/// Flattens `config` into a list of keys and values for comparison.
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

/// Returns the entries for the keys that `document` itself sets.
fn document_entries(document: &OverlaidConfig) -> Vec<Entry> {
    let is_in_document = |entry: &Entry| document.sets.contains(&entry.name_in_sets());
    let header = section_entries(&document.header).into_iter().filter(|entry| entry.shown.is_some());
    header.chain(entries(&document.config).into_iter().filter(is_in_document)).collect()
}

/// Returns the entries of a single table, such as `[http]`.
fn section_entries<S: Section + Default>(section: &S) -> Vec<Entry> {
    table_entries(section, &EntryKind::SectionKey)
}

/// Returns one entry of `kind` for each key of `section`.
fn table_entries<S: Section + Default>(section: &S, kind: &EntryKind) -> Vec<Entry> {
    entries_of(S::NAME, kind, section.values(), &section.compared(), &S::default().compared())
}

/// Does the work of [`table_entries`] without generics, so that it is compiled only once. `values`, `compared` and
/// `defaults` have one item per key, in the same order.
fn entries_of(
    section: &'static str,
    kind: &EntryKind,
    values: KeyValues,
    compared: &[Option<String>],
    defaults: &[Option<String>],
) -> Vec<Entry> {
    let mut entries = Vec::new();
    for (index, (key, shown)) in values.into_iter().enumerate() {
        let compared = compared[index].clone();
        let is_default = compared == defaults[index];
        entries.push(Entry { section, kind: kind.clone(), key, shown, compared, is_default });
    }
    entries
}

/// Returns the entries of an array of tables, and one for their order.
fn array_entries<S: Section + Default>(tables: &[S], name_of: fn(&S) -> &String) -> Vec<Entry> {
    let mut labels: Vec<String> = Vec::new();
    let mut entries = Vec::new();
    for (index, section) in tables.iter().enumerate() {
        let name = name_of(section);
        // Two mappings may have the same topic, so number the repeats.
        let repeats = tables[..index].iter().filter(|earlier| name_of(earlier) == name).count();
        let label = if repeats == 0 { name.clone() } else { format!("{name} #{}", repeats + 1) };
        entries.extend(table_entries(section, &EntryKind::ArrayKey { table: label.clone() }));
        labels.push(label);
    }
    let kind = EntryKind::Order { tables: labels };
    entries.push(Entry { section: S::NAME, kind, key: ORDER, shown: None, compared: None, is_default: true });
    entries
}

/// Returns the changes from `old` to `new`. `missing` is shown for a key or table that one side does not have.
fn compare(old: &[Entry], new: &[Entry], missing: &str) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut reported_tables: Vec<&Entry> = Vec::new();
    // Visit each key once: first those of `new`, then those that only `old` has.
    let removed = old.iter().filter(|entry| !new.iter().any(|other| other.is_same_key(entry)));
    for entry in new.iter().chain(removed) {
        let before = old.iter().find(|other| other.is_same_key(entry));
        let after = new.iter().find(|other| other.is_same_key(entry));
        let has_table = |side: &[Entry]| side.iter().any(|other| other.is_in_same_table(entry));
        let is_table_added_or_removed = has_table(old) != has_table(new);
        if entry.key == ORDER {
            changes.extend(order_change(before, after));
        } else if !is_table_added_or_removed {
            changes.extend(value_change(entry.name(), before, after, missing));
        } else if !reported_tables.iter().any(|reported| reported.is_in_same_table(entry)) {
            // A table that was added or removed is a single change.
            reported_tables.push(entry);
            let show = |side: &[Entry]| inline_table(side, entry).unwrap_or_else(|| missing.to_owned());
            let key = format!("{} {}", entry.section, entry.table().unwrap_or_default());
            changes.push(Change { key, old: show(old), new: show(new) });
        }
    }
    changes
}

fn value_change(key: String, before: Option<&Entry>, after: Option<&Entry>, missing: &str) -> Option<Change> {
    if before.map(|entry| &entry.compared) == after.map(|entry| &entry.compared) {
        return None;
    }
    let show = |entry: Option<&Entry>| match entry {
        Some(entry) => entry.shown.clone().unwrap_or_else(|| NOT_SET.to_owned()),
        None => missing.to_owned(),
    };
    let old = show(before);
    let mut new = show(after);
    if old == new {
        // The values differ, but look the same because they are hidden.
        new = "(another secret)".to_owned();
    }
    Some(Change { key, old, new })
}

/// Reports a change in the relative order of the tables present on both sides. Order matters because the first matching
/// lane or mapping wins.
fn order_change(before: Option<&Entry>, after: Option<&Entry>) -> Option<Change> {
    let EntryKind::Order { tables: old } = &before?.kind else { return None };
    let EntryKind::Order { tables: new } = &after?.kind else { return None };
    let kept_in_old_order = old.iter().filter(|name| new.contains(name));
    let kept_in_new_order = new.iter().filter(|name| old.contains(name));
    if kept_in_old_order.eq(kept_in_new_order) {
        return None;
    }
    Some(Change { key: format!("{} {ORDER}", after?.section), old: old.join(", "), new: new.join(", ") })
}

/// Formats the non-default keys of the table that `member` is in as an inline table, if `entries` has that table.
fn inline_table(entries: &[Entry], member: &Entry) -> Option<String> {
    let keys: Vec<&Entry> = entries.iter().filter(|entry| entry.is_in_same_table(member)).collect();
    if keys.is_empty() {
        return None;
    }
    let set = keys.iter().filter(|entry| !entry.is_default);
    let set: Vec<String> = set.filter_map(|e| Some(format!("{} = {}", e.key, e.shown.as_ref()?))).collect();
    Some(format!("{{ {} }}", set.join(", ")))
}

/// Formats the version of a pushed configuration for display, such as "version 12".
pub fn version(header: &Header) -> String {
    header.version.map_or_else(|| "without a version".to_owned(), |version| format!("version {version}"))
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
    use crate::documents::overlay::{PushedDocument, check_alone};
    use crate::syntax::env::Env;

    fn between(old: &str, new: &str) -> Vec<String> {
        let read = |text| check_alone(PushedDocument { name: "p", text }).unwrap();
        documents(&read(old), &read(new)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn config_diff_ignores_equivalent_spellings() {
        let old = "[http]\nmax_body = 8388608\n[uplink]\npulsar = [\"pulsar://a\"]\n[log]\nlevel = \"warn\"\n";
        let new = "# turned round\nlog.level = 'warn'\n[uplink]\npulsar = [\"pulsar://a:6650\"]\n[http]\nmax_body = \
                   \"8MiB\"\n";
        assert_eq!(between(old, new), [""; 0]);
    }

    #[test]
    fn config_diff_lists_every_change_and_hides_secrets() {
        let old = "[http]\nmax_batch = 5\n[uplink]\ntoken = \"old-s3cret\"\nbatch_bytes = \"1MiB\"\n[document]\n\
                   version = \
                   3\n\
                   [[lane]]\nname = \"b\"\ntypes = [\"x\"]\n[[lane]]\nname = \"c\"\ntypes = [\"y\"]\n[[lane]]\nname = \
                   \"a\"\n";
        let new = "[http]\nmax_body = \"8MiB\"\n[uplink]\ntoken = \"new-s3cret\"\nbatch_bytes = \"2MiB\"\n[document]\n\
                   version = 4\n\
                   [[lane]]\nname = \"c\"\ntypes = [\"y\", \"z\"]\n[[lane]]\nname = \"b\"\ntypes = [\"x\"]\n\
                   [[lane]]\nname = \"d\"\nmqtt = [\"+/alarm\"]\n[[lane]]\nname = \"a\"\n";
        assert_eq!(
            between(old, new),
            [
                "document.version: 3 → 4",
                "http.max_body: (not in the document) → \"8MiB\"",
                "lane c.types: [\"y\"] → [\"y\", \"z\"]",
                "lane d: (not in the document) → { name = \"d\", mqtt = [\"+/alarm\"] }",
                "lane in this order: b, c, a → c, b, d, a",
                "uplink.token: (secret) → (another secret)",
                "uplink.batch_bytes: \"1MiB\" → \"2MiB\"",
                "http.max_batch: 5 → (not in the document)",
            ]
        );
        let bridge = |password: &str| {
            format!("[[bridge]]\nname = \"b\"\nurl = \"mqtts://b\"\nuser_name = \"u\"\npassword = \"{password}\"\n")
        };
        assert_eq!(
            between(&bridge("one-s3cret"), &bridge("two-s3cret")),
            ["bridge b.password: (secret) → (another secret)"]
        );
        let gone = between(&bridge("one-s3cret"), "");
        assert_eq!(
            gone,
            ["bridge b: { name = \"b\", url = \"mqtts://b:8883\", user_name = \"u\", password = (secret) } → (not \
                 in the document)"]
        );
    }

    /// Neither a reviewer nor a policy may miss any part of a document.
    #[test]
    fn config_diff_and_policy_check_input_omit_no_pushable_config_section() {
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
        let sets = all.iter().map(Entry::name_in_sets).collect();
        let input =
            policy_input(&OverlaidConfig { config, header, sets, warnings: Vec::new(), overridden: Vec::new() });
        for section in compared {
            let is_the_gateways_own = ["gateway", "downlink", "models"].contains(&section);
            assert_eq!(input.get(section).is_none(), is_the_gateways_own, "{section}");
        }
    }

    #[test]
    fn config_diff_compares_effective_values() {
        let mut old = EdgeConfig::load(None, &Env::empty().on_host("press-7")).unwrap().0;
        let mut new = old.clone();
        assert_eq!(configurations(&old, &new), []);
        new.uplink.pulsar = vec!["pulsar://a:6650".to_owned()];
        let mapping = |topic: &str, upstream| Mapping { topic: topic.to_owned(), upstream, ..Mapping::default() };
        old.mappings = vec![mapping("a", true), mapping("a", true)];
        new.mappings = vec![mapping("a", true), mapping("a", false)];
        let lines: Vec<String> = configurations(&old, &new).iter().map(ToString::to_string).collect();
        assert_eq!(lines, ["mapping a #2.upstream: true → false", "uplink.pulsar: [] → [\"pulsar://a:6650\"]"]);
    }
}
