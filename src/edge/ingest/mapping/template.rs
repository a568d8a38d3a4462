//! Expands the `{name}` placeholders in mapping templates from a message's topic and sender. [pure]

use super::filter::level_named;
use super::{Sender, dapr};

#[derive(Clone, Debug, PartialEq, Eq)]
enum TemplatePart {
    Text(Box<str>),
    /// The topic level at this zero-based position.
    Level(usize),
    /// The whole topic, with each `/` replaced by `.`.
    Topic,
    Client,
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
            if !before.is_empty() {
                parts.push(TemplatePart::Text(before.into()));
            }
            parts.push(match (name, level_named(filter, name)) {
                ("topic", _) => TemplatePart::Topic,
                ("client", _) => TemplatePart::Client,
                (_, Some(level)) => TemplatePart::Level(level),
                (_, None) => TemplatePart::Text(format!("{{{name}}}").into()),
            });
            rest = after;
        }
        if !rest.is_empty() {
            parts.push(TemplatePart::Text(rest.into()));
        }
        Self(parts.into())
    }

    /// Expands the template for one message.
    pub fn fill(&self, topic: &str, sender: Sender<'_>) -> String {
        let mut out = String::new();
        for part in &self.0 {
            match part {
                TemplatePart::Text(text) => out.push_str(text),
                TemplatePart::Level(level) => out.push_str(topic.split('/').nth(*level).unwrap_or_default()),
                TemplatePart::Topic => push_dotted(&mut out, dapr::app_topic(topic)),
                TemplatePart::Client => out.push_str(sender.client),
            }
        }
        out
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
    for (i, level) in levels.split('/').enumerate() {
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
    fn names_are_filled_in() {
        let sender = Sender { device: "d", client: "c-1" };
        let fill = |text: &str| Template::new(text, "plants/{plant}/+/{device}/#").fill("plants/7/x/press/a/b", sender);
        assert_eq!(fill("{plant}.{device}"), "7.press");
        assert_eq!(fill("t-{topic}!"), "t-plants.7.x.press.a.b!");
        assert_eq!(fill("{client}"), "c-1");
        assert_eq!(fill("plain"), "plain");
        assert_eq!(fill("{other} {"), "{other} {");
        assert_eq!(fill(""), "");
    }
}
