//! The rules for `[[mapping]]` tables.
//!
//! A *table* is one `[[mapping]]` as written. It *expands* to the mappings of its preset, or else to itself.

use super::filter::Filter;
use super::filter::level_named;
use super::presets;
use super::template::{check_named_levels, check_template, count_fields};
use crate::edge::{EdgeConfig, IdentityMode, Lane, Mapping, Payload};
use crate::syntax::reader::{ConfigReader, KeyPath};
use crate::syntax::value_error::ValueError;

pub(crate) fn check(config: &EdgeConfig, reader: &mut ConfigReader<'_>) {
    // An invalid lane may have lost its name, and mappings that use it would get misleading errors.
    if reader.has_error_in::<Lane>() {
        return;
    }
    // The topic filters of the presets so far, each with the name of its preset.
    let mut preset_filters: Vec<(&str, Filter)> = Vec::new();
    for (index, table) in config.mappings.iter().enumerate() {
        let key = |name| KeyPath::in_table::<Mapping>(index, name);
        if let Some(name) = &table.lane
            && !config.lanes.iter().any(|lane| lane.name == *name)
        {
            let text = format!("there is no lane {name:?}; write [[lane]] name = {name:?}, or name another");
            reader.error(key("lane"), text);
        }
        let has_unknown_preset = reader.is_set(key("preset")) && table.preset.is_none();
        if has_unknown_preset && !reader.is_set(key("topic")) {
            // That was reported when the key was read, and the table has no topics to check.
            continue;
        }
        let expanded = presets::expand(table, index, reader);
        if let Err(TopicError { key, error }) = check_topics(table, &expanded, index, reader) {
            reader.error(key, error.to_string());
            continue;
        }
        for (name, template) in [("type", &table.r#type), ("subject", &table.subject), ("series", &table.series)] {
            if let Some(template) = template
                && let Err(error) = check_template_fits(template, table, &expanded)
            {
                reader.error(key(name), error.to_string());
            }
        }
        if expanded.iter().any(may_need_several_lanes) {
            let text = "has a field, but all events that are decoded from one message share a lane; set lane";
            reader.error(key("type"), text.to_owned());
        }
        if config.identity.mode == Some(IdentityMode::Required) {
            warn_of_foreign_subject(table, index, reader);
        }
        if let Some(preset) = table.preset {
            preset_filters.extend(expanded.iter().map(|mapping| (preset, Filter::new(&mapping.topic))));
        } else if let Some((preset, _)) = preset_filters.iter().find(|(_, filter)| filter.matches(&table.topic)) {
            let text =
                format!("the earlier preset {preset:?} matches these topics first; move this [[mapping]] before it");
            reader.warn(key("topic"), text);
        }
    }
}

/// Returns whether the events of one message can have different types, by which their lanes would be chosen.
fn may_need_several_lanes(mapping: &Mapping) -> bool {
    let is_decoded = !matches!(mapping.payload, Payload::Data | Payload::CloudEvents);
    is_decoded && mapping.lane.is_none() && mapping.r#type.as_deref().is_some_and(|ty| count_fields(ty) > 0)
}

/// Checks that at least one of the `expanded` mappings of `table` has all levels that `template` uses.
fn check_template_fits(template: &str, table: &Mapping, expanded: &[Mapping]) -> Result<(), ValueError> {
    let mut first_error = None;
    // A table's templates do not apply to the local mappings of its preset.
    for mapping in expanded.iter().filter(|mapping| mapping.upstream || table.preset.is_none()) {
        match check_template(template, &mapping.topic) {
            Ok(()) => return Ok(()),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    first_error.map_or(Ok(()), Err)
}

/// Warns if a mapping's subject can differ from the sender's name, because such a subject is stored with a prefix.
///
/// The subject `{device}` is left to `tidegate config check`, because it depends on the devices file.
fn warn_of_foreign_subject(mapping: &Mapping, index: usize, reader: &mut ConfigReader<'_>) {
    let key = |name| KeyPath::in_table::<Mapping>(index, name);
    let Some(subject) = mapping.subject.as_deref() else { return };
    if !mapping.upstream || mapping.preset.is_some() {
        return;
    }
    // `{sender}` and `{user}` are the sender's name, unless the topic has a level of that name.
    let is_sender = |name| subject == format!("{{{name}}}") && level_named(&mapping.topic, name).is_none();
    let has_operator_decided = reader.is_set(key("verify_subject"));
    if subject == "{device}" || is_sender("sender") || is_sender("user") || has_operator_decided {
        return;
    }
    let text = format!(
        "{subject:?} is stored as \"SENDER/{subject}\" unless it is the sender's name or in its speaks_for; add \
         verify_subject = true to this [[mapping]] to accept that, or verify_subject = false to let every sender use \
         these subjects"
    );
    reader.warn(key("subject"), text);
}

/// An error in one of the keys that decide which topics a `[[mapping]]` matches.
struct TopicError {
    key: KeyPath,
    error: ValueError,
}

/// Checks the keys `preset`, `base_topic`, `topic` and `topic_properties` of one table.
fn check_topics(
    table: &Mapping,
    expanded: &[Mapping],
    index: usize,
    reader: &ConfigReader<'_>,
) -> Result<(), TopicError> {
    let key = |name| KeyPath::in_table::<Mapping>(index, name);
    let reject =
        |name, fault: &str, remedy: &str| Err(TopicError { key: key(name), error: ValueError::new(fault, remedy) });
    let has_preset = reader.is_set(key("preset"));
    let has_topic = reader.is_set(key("topic"));
    if has_preset {
        if has_topic {
            let remedy = "set base_topic, or write another [[mapping]] before this one";
            return reject("topic", "cannot be combined with preset", remedy);
        }
        if table.base_topic.as_ref().is_some_and(|base| base.ends_with('#')) {
            return reject("base_topic", "ends with #", "write only the first levels of the topics");
        }
    } else {
        if !has_topic {
            let remedy = "write topic = \"plants/{plant}/{device}/telemetry\", or name a preset";
            return reject("topic", "is missing", remedy);
        }
        if table.base_topic.is_some() {
            return reject("base_topic", "has no effect without preset", "remove it");
        }
        if table.topic_properties && !table.topic.ends_with('#') {
            return reject("topic_properties", "needs a topic that ends with #", "write # where the properties are");
        }
    }
    let topic_key = key(if has_preset { "base_topic" } else { "topic" });
    for Mapping { topic, .. } in expanded {
        check_named_levels(topic).map_err(|error| TopicError { key: topic_key, error: error.about(topic) })?;
    }
    Ok(())
}
