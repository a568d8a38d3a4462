//! Expands `[[mapping]] preset = "…"` into the ordinary mappings that the files in `presets/` list. `[pure]`
//!
//! In those files, `{base}` stands for the base topic, and the key `base_topic` gives its default.
//!
//! An *upstream* mapping sends its messages to the cloud. A *local* one delivers them only to local subscribers.

use super::filter::name_of;
use super::template::check_template;
use crate::edge::Mapping;
use crate::syntax::document::Document;
use crate::syntax::env::Env;
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::table::Section;

macro_rules! presets {
    ($($name:literal),*) => {
        /// Names of the built-in MQTT mapping presets that `mapping.preset` accepts.
        pub(crate) const NAMES: &[(&str, &str)] = &[$(($name, $name)),*];
        /// The name and the text of each preset's file.
        pub(crate) const FILES: &[(&str, &str)] =
            &[$(($name, include_str!(concat!($name, ".toml")))),*];
    };
}

presets!(
    "zigbee2mqtt",
    "home-assistant",
    "sparkplug-b",
    "tasmota",
    "shelly",
    "chirpstack",
    "thingsboard",
    "aws-iot",
    "azure-iot",
    "telegraf"
);

/// ThingsBoard's topics on which all devices both send to the server and listen to it.
const THINGSBOARD_TWO_WAY: [&str; 6] = [
    "v1/devices/me/attributes",
    "v1/devices/me/rpc/request/+",
    "v2/a",
    "v2/r/req/+",
    "v1/gateway/attributes",
    "v1/gateway/rpc",
];

/// Returns filters for the topics on which devices both send to their server and listen to it.
pub(crate) fn two_way_topics(mappings: &[Mapping]) -> Vec<String> {
    let mut filters = Vec::new();
    for mapping in mappings.iter().filter(|mapping| mapping.preset == Some("thingsboard")) {
        // Each use of the preset has one mapping for the first of these topics, which reveals its base topic.
        let Some(base) = mapping.topic.strip_suffix(THINGSBOARD_TWO_WAY[0]) else { continue };
        // The base is empty or ends with a slash. Its named levels become `+`, as in an ordinary MQTT filter.
        let levels: Vec<&str> =
            base.split('/').map(|level| if name_of(level).is_some() { "+" } else { level }).collect();
        filters.extend(THINGSBOARD_TWO_WAY.map(|topic| levels.join("/") + topic));
    }
    filters
}

/// Expands all `[[mapping]]` tables, and returns the mappings in the order in which they are matched.
pub(crate) fn expand_all(tables: &[Mapping], reader: &ConfigReader<'_>) -> Vec<Mapping> {
    let expanded = tables.iter().enumerate().flat_map(|(index, table)| expand(table, index, reader));
    in_matching_order(expanded.collect())
}

/// Expands a `[[mapping]]` table that names a preset into that preset's mappings. Other tables are returned unchanged.
///
/// Keys set in the table override those of the preset's upstream mappings. Each of the table's templates
/// applies only to mappings whose topic has every level that this template uses.
///
/// `index` is the table's position among the `[[mapping]]` tables.
pub(crate) fn expand(table: &Mapping, index: usize, reader: &ConfigReader<'_>) -> Vec<Mapping> {
    let Some(mut mappings) = table.preset.and_then(|name| read(name, table.base_topic.as_deref())) else {
        return vec![table.clone()];
    };
    let is_set = |key| reader.is_set(KeyPath::in_table::<Mapping>(index, key));
    for mapping in mappings.iter_mut().filter(|mapping| mapping.upstream) {
        let templates = [
            (&mut mapping.r#type, &table.r#type),
            (&mut mapping.subject, &table.subject),
            (&mut mapping.series, &table.series),
        ];
        for (field, given) in templates {
            if given.as_deref().is_some_and(|template| check_template(template, &mapping.topic).is_ok()) {
                field.clone_from(given);
            }
        }
        macro_rules! replace {
            ($($key:ident),*) => {
                $(if is_set(stringify!($key)) {
                    mapping.$key.clone_from(&table.$key);
                })*
            };
        }
        replace!(upstream, lane, content_type, payload, precision, time_field, retained, verify_subject);
        // The table can only turn this off, because not every topic of a preset has properties.
        if is_set("topic_properties") && !table.topic_properties {
            mapping.topic_properties = false;
        }
    }
    mappings
}

/// Orders MQTT mappings so that one preset's wildcard filter cannot capture the topics of another preset.
///
/// Preset mappings that begin with a wildcard are moved after the last preset. They never move past a user-defined
/// mapping that also begins with a wildcard, such as `#`.
pub(crate) fn in_matching_order(mappings: Vec<Mapping>) -> Vec<Mapping> {
    let last_preset = mappings.iter().rposition(|mapping| mapping.preset.is_some());
    let mut ordered = Vec::new();
    // The preset mappings that begin with a wildcard, and wait for their place.
    let mut deferred = Vec::new();
    for (index, mapping) in mappings.into_iter().enumerate() {
        let begins_with_wildcard = mapping.topic.starts_with(['+', '#', '{']);
        if !begins_with_wildcard {
            ordered.push(mapping);
        } else if mapping.preset.is_some() {
            deferred.push(mapping);
        } else {
            ordered.append(&mut deferred);
            ordered.push(mapping);
        }
        if Some(index) == last_preset {
            ordered.append(&mut deferred);
        }
    }
    ordered
}

/// Returns whether the preset `name` has a mapping for `topic`.
pub(crate) fn has_topic(name: &str, base_topic: Option<&str>, topic: &str) -> bool {
    let mappings = FILES.iter().find(|(known, _)| *known == name).and_then(|&(name, _)| read(name, base_topic));
    mappings.is_some_and(|mappings| mappings.iter().any(|mapping| mapping.topic == topic))
}

/// Returns the mappings of the preset `name`, below `base_topic` or else its own default.
fn read(name: &'static str, base_topic: Option<&str>) -> Option<Vec<Mapping>> {
    let (_, text) = FILES.iter().find(|(known, _)| *known == name)?;
    let document = Document::new(name, (*text).to_owned());
    let env = Env::empty();
    let root = document.parse().ok()?;
    let base = match base_topic {
        Some(base) => base,
        None => root.get("base_topic")?.get_ref().as_str()?,
    };
    let base = base.trim_end_matches('/');
    let prefix = if base.is_empty() { String::new() } else { format!("{base}/") };
    let rebased = |text: &str| text.replace("{base}/", &prefix);
    let mappings = ConfigReader::new(&document, &root, &env).tables().into_iter().map(|mapping: Mapping| Mapping {
        preset: Some(name),
        topic: rebased(&mapping.topic),
        subject: mapping.subject.as_deref().map(rebased),
        ..mapping
    });
    Some(mappings.collect())
}

/// Formats a mapping for the output of `tidegate config check`.
///
/// Mappings from a preset include their settings, which are not visible in the configuration file. `only_lane` is
/// the name of the gateway's lane, if it has just one.
pub(crate) fn describe(mapping: &Mapping, only_lane: Option<&str>) -> String {
    let topic = &mapping.topic;
    let destination = if mapping.upstream { "upstream" } else { "local" };
    let Some(preset) = mapping.preset else { return format!("mapping {topic}: {destination}") };
    let mut line = format!("preset {preset}: {topic}: {destination}");
    if mapping.upstream {
        // Spell out the lane and the subject that apply if the mapping sets none.
        let shown = Mapping {
            lane: mapping.lane.clone().or_else(|| only_lane.map(str::to_owned)),
            subject: mapping.subject.clone().or_else(|| Some("{device}".to_owned())),
            ..mapping.clone()
        };
        let defaults = Mapping { preset: mapping.preset, topic: topic.clone(), ..Mapping::default() }.values();
        let keys = shown.values().into_iter().filter(|value| !defaults.contains(value));
        line.extend(keys.filter_map(|(key, value)| Some(format!(", {key} = {}", value?))));
    }
    line
}
