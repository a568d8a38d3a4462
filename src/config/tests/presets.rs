//! Loads mappings that name a preset.

use crate::documents::overlay::{PushedDocument, check_alone};
use crate::edge::mapping::presets::FILES;
use crate::edge::mapping::presets::in_matching_order;
use crate::edge::{EdgeConfig, Mapping, Payload, RetainedPolicy};
use crate::syntax::document::Document;
use crate::syntax::env::Env;
use crate::syntax::problem::ConfigErrors;

fn load(text: &str) -> Result<(Vec<Mapping>, String), ConfigErrors> {
    let read = EdgeConfig::read(&Document::new("f", text.to_owned()), &Env::empty().on_host("edge"));
    let (config, warnings) = read?;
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
fn every_preset_names_its_source() {
    for (name, text) in FILES {
        assert!(text.contains("\n# Source: "), "{name}.toml needs a comment that starts with \"Source:\"");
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
    let text = "[[mapping]]\npreset = 'shelly'\n[[mapping]]\ntopic = 'zigbee2mqtt/a'\n[[mapping]]\npreset = \
                'zigbee2mqtt'\n[[mapping]]\ntopic = '#'";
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
        let errors = load(&format!("[[mapping]]\npreset = \"shelly\"\n[[mapping]]\n{keys}")).unwrap_err().to_string();
        assert!(errors.starts_with(expected) && errors.lines().count() == 1, "{errors}");
    }
}

#[test]
fn mapping_shadowed_by_earlier_preset_causes_a_warning() {
    let preset = "[[mapping]]\npreset = \"zigbee2mqtt\"\n";
    for topic in ["zigbee2mqtt/bridge/logging", "zigbee2mqtt/hall/#", "zigbee2mqtt/{device...}/action"] {
        let mapping = format!("[[mapping]]\ntopic = \"{topic}\"\n");
        assert!(load(&format!("{preset}{mapping}")).unwrap().1.contains("move this [[mapping]] before it"), "{topic}");
        assert_eq!(load(&format!("{mapping}{preset}")).unwrap().1, "");
    }
    assert_eq!(load(&format!("{preset}[[mapping]]\ntopic = \"#\"")).unwrap().1, "");
}

#[test]
fn policy_check_input_lists_the_mappings_that_a_preset_expands_to() {
    let text = "[[mapping]]\npreset = \"aws-iot\"";
    let pushed = check_alone(PushedDocument { name: "p", text }).unwrap();
    assert_eq!(pushed.config.mappings, preset("aws-iot", ""));
    let input = crate::documents::settings::policy_input(&pushed);
    let last = input["mapping"].as_array().unwrap().last().unwrap();
    assert_eq!((last["topic"].as_str(), last["upstream"].as_bool()), (Some("$aws/#"), Some(false)));
}
