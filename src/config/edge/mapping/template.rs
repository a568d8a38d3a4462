//! Checks the placeholders in the topic filters and templates of mappings. `[pure]`

use super::filter::{is_several, level_named, name_of};
use super::pointer::Pointer;
use crate::syntax::value_error::ValueError;
use crate::syntax::value_types::ValueType;

/// Placeholders that every mapping template can use, in addition to the named levels of its topic.
const BUILTIN_PLACEHOLDERS: [&str; 4] = ["topic", "client", "sender", "user"];

/// Names that cannot be given to a `{name}` level in a topic filter, because they are built-in placeholders.
///
/// `{sender}` and `{user}` are allowed, and override the built-in placeholders of the same name.
const RESERVED_NAMES: [&str; 2] = ["topic", "client"];

/// Maximum number of placeholders for fields in one template. The gateway reads the data once for each.
const FIELDS_MAX: usize = 8;

/// Returns the number of placeholders in `template` that stand for a field of the data.
pub(super) fn count_fields(template: &str) -> usize {
    template.matches("{/").count()
}

/// Checks that a mapping's topic filter can match, and that each placeholder is a whole level with a unique name.
pub(super) fn check_named_levels(topic: &str) -> Result<(), ValueError> {
    if tidegate_common::event::topic::is_reserved(topic) && !topic.starts_with("$dapr/") {
        return Err(ValueError::new(
            "never matches: $SYS and $share are reserved for the broker",
            "remove this [[mapping]]",
        ));
    }
    if topic.split('/').filter(|level| is_several(level)).count() > 1 {
        return Err(ValueError::new("has two levels such as {name...}", "keep one"));
    }
    let mut seen: Vec<&str> = Vec::new();
    for level in topic.split('/').filter(|level| level.contains(['{', '}'])) {
        let Some(name) = name_of(level).filter(|name| is_valid_name(name)) else {
            let remedy = "a name is a whole level such as {device}: letters, digits, -, _";
            return Err(ValueError::new(format!("has the level {level:?}"), remedy));
        };
        if RESERVED_NAMES.contains(&name) {
            let fault = format!("names a level {level}, which is a built-in placeholder");
            return Err(ValueError::new(fault, "choose another name"));
        }
        if seen.contains(&name) {
            let remedy = "give each a name of its own, or write + for one";
            return Err(ValueError::new(format!("has the level {level} twice"), remedy));
        }
        seen.push(name);
    }
    Ok(())
}

fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || c == '_' || c == '-')
}

/// Checks that the braces in `template` are balanced and that every placeholder is defined.
pub(crate) fn check_template(template: &str, topic: &str) -> Result<(), ValueError> {
    let unpaired =
        || ValueError::new(format!("{template:?} has a {{ or }} that is not part of a {{name}}"), "remove it");
    let fields = count_fields(template);
    if fields > FIELDS_MAX {
        return Err(ValueError::new(format!("names {fields} fields, the limit is {FIELDS_MAX}"), "name fewer"));
    }
    let mut rest = template;
    while let Some((before, after)) = rest.split_once('{') {
        let (name, after) = after.split_once('}').ok_or_else(unpaired)?;
        if before.contains('}') || name.contains('{') {
            return Err(unpaired());
        }
        if name.starts_with('/') {
            Pointer.parse_text(name)?;
        } else if level_named(topic, name).is_none() && !BUILTIN_PLACEHOLDERS.contains(&name) {
            return Err(ValueError::new(
                format!("{{{name}}} is not a level of the topic {topic:?}"),
                format!("name a level {{{name}}}, write {{/{name}}} for a field, or use {{topic}} or {{client}}"),
            ));
        }
        rest = after;
    }
    if rest.contains('}') { Err(unpaired()) } else { Ok(()) }
}
