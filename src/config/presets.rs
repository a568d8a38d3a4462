//! Expands `[[mapping]] preset = "…"` into the ordinary mappings that the files in `presets/` list. [pure]
//!
//! In those files, `{base}` stands for the base topic, and the key `base_topic` gives its default.

use super::device_rules::check_template;
use super::document::Document;
use super::edge::{EdgeConfig, Mapping};
use super::env::Env;
use super::filter::name_of;
use super::reader::{ConfigReader, KeyPath};
use super::table::Section;

macro_rules! presets {
    ($($name:literal),*) => {
        /// Names of the built-in MQTT mapping presets that `mapping.preset` accepts.
        pub(super) const NAMES: &[(&str, &str)] = &[$(($name, $name)),*];
        const FILES: &[(&str, &str)] = &[$(($name, include_str!(concat!("presets/", $name, ".toml")))),*];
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

impl EdgeConfig {
    /// Returns the topic filters whose messages no subscriber receives: `identity.deny_subscribe`, and the topics of a
    /// preset on which a device would take another device's message for one from its server.
    pub fn hidden_topics(&self) -> Vec<String> {
        let thingsboard = self.mappings.iter().filter(|mapping| mapping.preset == Some("thingsboard"));
        let bases = thingsboard.filter_map(|mapping| mapping.topic.strip_suffix(THINGSBOARD_TWO_WAY[0]));
        let two_way = bases.flat_map(|base| {
            let levels: Vec<_> = base.split('/').map(|level| name_of(level).map_or(level, |_| "+")).collect();
            THINGSBOARD_TWO_WAY.map(|topic| levels.join("/") + topic)
        });
        self.identity.deny_subscribe.iter().cloned().chain(two_way).collect()
    }
}

/// Expands a `[[mapping]]` table that names a preset into that preset's mappings. Other tables are returned unchanged.
///
/// Keys set in the table override those of the preset's upstream mappings. The table's `type` or `subject` template
/// applies only to mappings whose topic has every level that this template uses.
pub(super) fn expand(table: &Mapping, index: usize, reader: &ConfigReader<'_>) -> Vec<Mapping> {
    let Some(mut mappings) = table.preset.and_then(|name| read(name, table.base_topic.as_deref())) else {
        return vec![table.clone()];
    };
    let is_set = |key| reader.is_set(KeyPath::in_table::<Mapping>(index, key));
    for mapping in mappings.iter_mut().filter(|mapping| mapping.upstream) {
        for (own, given) in [(&mut mapping.r#type, &table.r#type), (&mut mapping.subject, &table.subject)] {
            if given.as_deref().is_some_and(|template| check_template(template, &mapping.topic).is_ok()) {
                own.clone_from(given);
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
        mapping.topic_properties &= table.topic_properties || !is_set("topic_properties");
    }
    mappings
}

/// Orders MQTT mappings so that one preset's wildcard filter cannot capture the topics of another preset.
///
/// Preset mappings that begin with a wildcard are moved after the last preset. They never move past a user-defined
/// mapping that also begins with a wildcard, such as `#`.
pub(super) fn in_matching_order(mappings: Vec<Mapping>) -> Vec<Mapping> {
    let last_preset = mappings.iter().rposition(|mapping| mapping.preset.is_some());
    let (mut ordered, mut deferred) = (Vec::new(), Vec::new());
    for (index, mapping) in mappings.into_iter().enumerate() {
        if !mapping.topic.starts_with(['+', '#', '{']) {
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

fn read(name: &'static str, base_topic: Option<&str>) -> Option<Vec<Mapping>> {
    let (_, text) = FILES.iter().find(|(known, _)| *known == name)?;
    let (document, env) = (Document::new(name, (*text).to_owned()), Env::empty());
    let root = document.parse().ok()?;
    let base = base_topic.or_else(|| root.get("base_topic")?.get_ref().as_str())?.trim_end_matches('/');
    let prefix = if base.is_empty() { String::new() } else { format!("{base}/") };
    let rebased = |text: &str| text.replace("{base}/", &prefix);
    ConfigReader::new(&document, &root, &env).tables(Mapping::NAME, |fields| {
        let mapping = Mapping::read(fields);
        let (topic, subject) = (rebased(&mapping.topic), mapping.subject.as_deref().map(rebased));
        Some(Mapping { preset: Some(name), topic, subject, ..mapping })
    })
}

/// Formats a mapping for the output of `tidegate doctor config`.
///
/// Mappings from a preset include their settings, which are not visible in the configuration file.
pub(super) fn describe(mapping: &Mapping, only_lane: Option<&str>) -> String {
    let (topic, destination) = (&mapping.topic, if mapping.upstream { "upstream" } else { "local" });
    let Some(preset) = mapping.preset else { return format!("mapping {topic}: {destination}") };
    let mut line = format!("preset {preset}: {topic}: {destination}");
    if mapping.upstream {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edge::{EdgeConfig, Payload, RetainedPolicy};
    use crate::overlay::{PushedDocument, check_alone};

    fn load(text: &str) -> Result<(Vec<Mapping>, String), String> {
        let read = EdgeConfig::read(&Document::new("f", text.to_owned()), &Env::empty().on_host("edge"));
        let (config, warnings) = read.map_err(|errors| errors.to_string())?;
        Ok((config.mappings, warnings.iter().map(ToString::to_string).collect()))
    }

    fn preset(name: &str, more: &str) -> Vec<Mapping> {
        load(&format!("[[mapping]]\npreset = \"{name}\"\n{more}")).unwrap().0
    }

    fn on<'m>(mappings: &'m [Mapping], topic: &str) -> &'m Mapping {
        mappings.iter().find(|mapping| mapping.topic == topic).unwrap()
    }

    #[test]
    fn every_preset_expands_to_ordinary_mappings() {
        for (name, text) in FILES {
            let (_, tables) = text.split_once("\n\n").unwrap();
            let (plain, warnings) = load(&tables.replace("{base}", "b")).unwrap();
            assert_eq!(warnings, "", "{name}");
            let expanded = preset(name, "base_topic = \"b\"");
            let as_preset = |m: Mapping| Mapping { preset: Some(*name), ..m };
            assert_eq!(expanded, in_matching_order(plain.into_iter().map(as_preset).collect()));
            for mapping in expanded.iter().filter(|mapping| mapping.upstream) {
                assert!(mapping.subject.is_some() || mapping.topic.contains("{device"), "{mapping:?}");
            }
        }
    }

    #[test]
    fn settings_given_with_a_preset_override_those_of_its_event_mappings() {
        let keys =
            "base_topic = \"{site}/z2m/\"\nsubject = \"{site}.{device}\"\nretained = \"store\"\nlane = \"telemetry\"";
        let mappings = preset("zigbee2mqtt", keys);
        let state = on(&mappings, "{site}/z2m/{device...}");
        assert_eq!((state.subject.as_deref(), state.lane.as_deref()), (Some("{site}.{device}"), Some("telemetry")));
        assert_eq!((state.retained, state.r#type.as_deref()), (RetainedPolicy::Store, Some("zigbee2mqtt.state")));
        assert_eq!(on(&mappings, "{site}/z2m/bridge/state").subject.as_deref(), Some("{site}/z2m/bridge"));
        assert!(!on(&mappings, "{site}/z2m/bridge/#").upstream);
        assert!(preset("telegraf", "payload = \"data\"").iter().all(|mapping| mapping.payload == Payload::Data));
    }

    #[test]
    fn wildcard_mappings_of_preset_are_ordered_between_specific_and_catch_all_mappings() {
        let text = "[[mapping]]\npreset = 'shelly'\n[[mapping]]\ntopic = 'zigbee2mqtt/a'\n[[mapping]]\npreset = 'zigbee2mqtt'\n[[mapping]]\ntopic = '#'";
        let mappings = load(text).unwrap().0;
        let topics = ["shellies/+", "zigbee2mqtt/a", "zigbee2mqtt/{device...}", "+/rpc", "{device}/online", "#"];
        assert!(topics.map(|topic| mappings.iter().position(|mapping| mapping.topic == topic).unwrap()).is_sorted());
    }

    #[test]
    fn timestamp_precision_set_on_preset_is_copied_to_all_its_mappings() {
        assert!(preset("telegraf", "precision = 'ms'").iter().all(|mapping| mapping.precision.0 == 1_000_000));
    }

    #[test]
    fn invalid_preset_option_is_reported_once_with_its_line() {
        for (keys, expected) in [
            ("preset = \"zigbee2mqt\"", "f:4:10: mapping.preset: \"zigbee2mqt\" is unknown; did you mean"),
            ("preset = \"tasmota\"\ntopic = \"a/#\"", "f:5:9: mapping.topic: cannot be combined with preset"),
            ("preset = \"tasmota\"\nbase_topic = \"a/#\"", "f:5:14: mapping.base_topic: "),
            ("preset = \"tasmota\"\nbase_topic = \"{kind}\"", "f:5:14: mapping.base_topic: "),
            ("preset = \"tasmota\"\nsubject = \"{site}\"", "f:5:11: mapping.subject: {site} is not a level"),
            ("preset = \"tasmota\"\nlane = \"none\"", "f:5:8: mapping.lane: there is no lane"),
            ("topic = \"a\"\nbase_topic = \"b\"", "f:5:14: mapping.base_topic: has no effect without preset"),
            ("topic = \"a\"\ntopic_properties = true", "f:5:20: mapping.topic_properties: needs a topic"),
            ("topic = \"{a...}/{b...}\"", "f:4:9: mapping.topic: "),
            ("type = \"t\"", "f:3:1: mapping.topic: is missing"),
        ] {
            let errors = load(&format!("[[mapping]]\npreset = \"shelly\"\n[[mapping]]\n{keys}")).unwrap_err();
            assert!(errors.starts_with(expected) && errors.lines().count() == 1, "{errors}");
        }
    }

    #[test]
    fn mapping_shadowed_by_earlier_preset_causes_a_warning() {
        let preset = "[[mapping]]\npreset = \"zigbee2mqtt\"\n";
        for topic in ["zigbee2mqtt/bridge/logging", "zigbee2mqtt/hall/#", "zigbee2mqtt/{device...}/action"] {
            let own = format!("[[mapping]]\ntopic = \"{topic}\"\n");
            assert!(load(&format!("{preset}{own}")).unwrap().1.contains("move this [[mapping]] before it"), "{topic}");
            assert_eq!(load(&format!("{own}{preset}")).unwrap().1, "");
        }
        assert_eq!(load(&format!("{preset}[[mapping]]\ntopic = \"#\"")).unwrap().1, "");
    }

    #[test]
    fn policy_check_input_lists_the_mappings_that_a_preset_expands_to() {
        let text = "[[mapping]]\npreset = \"aws-iot\"";
        let pushed = check_alone(PushedDocument { name: "p", text }).unwrap();
        assert_eq!(pushed.config.mappings, preset("aws-iot", ""));
        let input = crate::diff::policy_input(&pushed);
        let last = input["mapping"].as_array().unwrap().last().unwrap();
        assert_eq!((last["topic"].as_str(), last["upstream"].as_bool()), (Some("$aws/#"), Some(false)));
    }
}
