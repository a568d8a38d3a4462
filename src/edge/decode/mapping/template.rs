//! Expands the `{name}` placeholders in mapping templates from a message's topic and sender. `[pure]`
//!
//! A placeholder such as `{/id}` stands for a field of the data, which [`super::names`] fills later.

use super::names::{Field, NamePart, NameTemplate};
use super::{Sender, dapr};
use tidegate_common::event::topic;
use tidegate_config::filter::{Match, level_named};

#[derive(Clone, Debug, PartialEq, Eq)]
enum TemplatePart {
    Text(Box<str>),
    /// The text that the filter's level at this zero-based position matches.
    Level(usize),
    /// The text matched by the topic filter level at this index, with each `/` replaced by `.`.
    DottedLevel(usize),
    /// The whole topic, with each `/` replaced by `.`.
    Topic,
    Client,
    /// The device's name, or else the client ID.
    Sender,
    /// The device's name, or else the hash of its user name, or else the client ID.
    User,
    Field(Field),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Template(Box<[TemplatePart]>);

impl Template {
    /// Parses `text` for topics that match `filter`. Both must have passed configuration validation, and unknown
    /// placeholders stay literal.
    pub fn new(text: &str, filter: &str) -> Self {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((before, name, after)) = next_name(rest) {
            rest = after;
            if name.starts_with('/') {
                let pointer = name.strip_suffix('?').unwrap_or(name).to_owned();
                let field = Field { pointer, is_optional: name.ends_with('?'), separator: before.to_owned() };
                parts.push(TemplatePart::Field(field));
                continue;
            }
            if !before.is_empty() {
                parts.push(TemplatePart::Text(before.into()));
            }
            parts.push(match (name, level_named(filter, name)) {
                ("topic", _) => TemplatePart::Topic,
                ("client", _) => TemplatePart::Client,
                (_, Some(level)) => TemplatePart::Level(level),
                ("sender", None) => TemplatePart::Sender,
                ("user", None) => TemplatePart::User,
                (_, None) => TemplatePart::Text(format!("{{{name}}}").into()),
            });
        }
        if !rest.is_empty() {
            parts.push(TemplatePart::Text(rest.into()));
        }
        Self(parts.into())
    }

    /// Makes placeholders that match several topic levels expand with dots, so that `a/b` becomes the event type `a.b`.
    pub fn with_dots(mut self) -> Self {
        for part in &mut self.0 {
            if let TemplatePart::Level(level) = *part {
                *part = TemplatePart::DottedLevel(level);
            }
        }
        self
    }

    /// Returns the JSON pointers of the fields that the template uses.
    pub fn pointers(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|part| match part {
            TemplatePart::Field(field) => Some(field.pointer.as_str()),
            _ => None,
        })
    }

    pub fn has_fields(&self) -> bool {
        self.pointers().next().is_some()
    }

    /// Expands a template without fields for one message.
    pub fn fill(&self, found: Match<'_>, sender: Sender<'_>) -> String {
        let mut out = String::new();
        for part in &self.0 {
            part.push_to(&mut out, found, sender);
        }
        out
    }

    /// Expands everything but the fields for one message.
    pub fn fill_except_fields(&self, found: Match<'_>, sender: Sender<'_>) -> NameTemplate {
        let fill = |part: &TemplatePart| {
            if let TemplatePart::Field(field) = part {
                return NamePart::Field(field.clone());
            }
            let mut text = String::new();
            part.push_to(&mut text, found, sender);
            NamePart::Text(text)
        };
        NameTemplate(self.0.iter().map(fill).collect())
    }
}

impl TemplatePart {
    fn push_to(&self, out: &mut String, found: Match<'_>, sender: Sender<'_>) {
        match self {
            Self::Text(text) => out.push_str(text),
            Self::Level(level) => out.push_str(found.level(*level)),
            Self::DottedLevel(level) => push_dotted(out, found.level(*level)),
            Self::Topic => push_dotted(out, dapr::app_topic(found.topic)),
            Self::Sender | Self::User if !sender.device.is_empty() => out.push_str(sender.device),
            Self::User if !sender.user_hash.is_empty() => out.push_str(sender.user_hash),
            Self::Client | Self::Sender | Self::User => out.push_str(sender.client),
            Self::Field(_) => {}
        }
    }
}

/// Returns `levels` with each `/` replaced by `.`.
pub fn dotted(levels: &str) -> String {
    let mut out = String::new();
    push_dotted(&mut out, levels);
    out
}

fn push_dotted(out: &mut String, levels: &str) {
    out.reserve(levels.len());
    for (i, level) in topic::levels(levels).enumerate() {
        if i > 0 {
            out.push('.');
        }
        out.push_str(level);
    }
}

/// Splits `text` at the first `{name}` into the text before it, the name, and the text after it.
fn next_name(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once('{')?;
    let (name, after) = rest.split_once('}')?;
    Some((before, name, after))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_template_substitutes_placeholders() {
        let sender = Sender { device: "d", client: "c-1", user_hash: "" };
        let pattern = "plants/{plant}/+/{device}/#";
        let filter = tidegate_config::filter::Filter::new(pattern);
        let fill = |text: &str| Template::new(text, pattern).fill(filter.find("plants/7/x/press/a/b").unwrap(), sender);
        assert_eq!(fill("{plant}.{device}"), "7.press");
        assert_eq!(fill("t-{topic}!"), "t-plants.7.x.press.a.b!");
        assert_eq!(fill("{client}"), "c-1");
        assert_eq!(fill("plain"), "plain");
        assert_eq!(fill("{other} {"), "{other} {");
        assert_eq!(fill(""), "");
    }
}
