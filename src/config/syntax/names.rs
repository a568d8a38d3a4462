//! Value types for names and patterns: gateway names, lanes, Pulsar names, event types and MQTT topic filters. `[pure]`

use super::value_error::ValueError;
use super::value_types::{ValueType, quoted};
use tidegate_common::event::ATTRIBUTE_BYTES_MAX;
use tidegate_common::event::topic::Filter;

/// Maximum length of a gateway name, which is part of topic, producer and file names.
const GATEWAY_NAME_MAX: usize = 64;

/// Default host names shared by many machines, which are unsuitable as a gateway name.
const COMMON_HOST_NAMES: [&str; 9] =
    ["localhost", "raspberrypi", "debian", "ubuntu", "buildroot", "openwrt", "armbian", "beaglebone", "none"];

/// Value type for a name with a maximum length, an allowed character set and reserved forms.
pub struct NameRule {
    pub max_len: usize,
    pub allowed: fn(char) -> bool,
    /// Describes the rule in error messages.
    pub rule: &'static str,
    /// Checks whether a name is reserved, and returns the explanation for the error message if it is.
    pub reserved: fn(&str) -> Option<&'static str>,
}

/// Naming rule for gateways. Dots are not allowed, because they separate the gateway name from the other parts of
/// composite names.
pub(crate) const GATEWAY_ID: NameRule = NameRule {
    max_len: GATEWAY_NAME_MAX,
    allowed: |c| c.is_ascii_alphanumeric() || c == '-' || c == '_',
    rule: "1 to 64 letters, digits, - or _ (no dots)",
    reserved: |name| partition_mark(&format!("inbox-{name}")),
};

/// Returns an error text if `topic` looks like a partition of another topic.
///
/// Callers pass the topic name that they would build, because a prefix or suffix can complete `-partition-`.
pub(crate) fn partition_mark(topic: &str) -> Option<&'static str> {
    topic.contains("-partition-").then_some("would put -partition- into a topic's name, which the broker reserves")
}

/// Turns any non-empty text into a gateway name: shortens it, and replaces the characters that are not allowed.
pub fn to_gateway_name(text: &str) -> String {
    let id: String =
        text.chars().take(GATEWAY_NAME_MAX).map(|c| if (GATEWAY_ID.allowed)(c) { c } else { '-' }).collect();
    if (GATEWAY_ID.reserved)(&id).is_some() { id.replace("partition-", "partition_") } else { id }
}

/// Validates a gateway name given on the command line. The error message states the naming rule.
pub fn gateway_name(text: &str) -> Result<String, ValueError> {
    GATEWAY_ID.parse_text(text)
}

pub(crate) fn is_common_host_name(name: &str) -> bool {
    COMMON_HOST_NAMES.contains(&name.to_ascii_lowercase().trim_matches('-'))
}

/// Naming rule for lanes, whose names become part of topic and directory names.
pub const LANE_NAME: NameRule = NameRule {
    max_len: 32,
    allowed: |c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-',
    rule: "1 to 32 lower-case letters, digits or -",
    reserved: |name| {
        if name.starts_with('-') || name.ends_with('-') {
            Some("starts or ends with -")
        } else if name.ends_with("-dead") {
            Some("ends with -dead, which is the lane's dead-letter topic")
        } else {
            partition_mark(&format!("{name}-dead"))
        }
    },
};

/// Naming rule for Pulsar tenants, clusters and subscriptions.
pub const PULSAR_NAME: NameRule = NameRule {
    max_len: 64,
    allowed: |c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '=' | ':' | '.'),
    rule: "1 to 64 letters, digits or - _ = : .",
    reserved: |_| None,
};

/// Naming rule for the entries of `http.allowed_hosts`.
pub const HOST_NAME: NameRule = NameRule {
    max_len: 253,
    allowed: |c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '*'),
    rule: "a host name without scheme and port, such as gw.plant.example or *.plant.example",
    reserved: |name| {
        let is_label = |label: &str| !label.is_empty() && !label.contains('*');
        let is_valid = name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label);
        (!is_valid).then_some("has an empty part, or a * that is not the first of several parts")
    },
};

impl ValueType for NameRule {
    type Value = String;

    fn expected(&self) -> String {
        format!("{}, in quotes", self.rule)
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        let length = text.chars().count();
        if length == 0 || length > self.max_len || !text.chars().all(self.allowed) {
            return Err(ValueError::quoting(text, "is not a valid name", format!("write {}", self.rule)));
        }
        match (self.reserved)(text) {
            Some(fault) => Err(ValueError::quoting(text, fault, "choose another name")),
            None => Ok(text.to_owned()),
        }
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(quoted(value))
    }
}

/// Value type for an event type pattern, in which `*` matches any sequence of characters.
pub(crate) struct TypePattern;

impl ValueType for TypePattern {
    type Value = String;

    fn expected(&self) -> String {
        "an event type such as \"*.alarm\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        if text.is_empty() || text.len() > ATTRIBUTE_BYTES_MAX || text.chars().any(char::is_control) {
            return Err(self.invalid(text, "can match no event type"));
        }
        Ok(text.to_owned())
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(quoted(value))
    }
}

/// Value type for an MQTT topic filter (MQTT 5.0 §4.7). Shared subscriptions are rejected.
pub(crate) struct TopicFilter;

impl ValueType for TopicFilter {
    type Value = String;

    fn expected(&self) -> String {
        "an MQTT topic filter such as \"devices/+/alarm\"".to_owned()
    }

    fn parse_text(&self, text: &str) -> Result<String, ValueError> {
        let reason = match Filter::parse(text) {
            Ok(filter) if filter.group().is_none() => return Ok(text.to_owned()),
            Ok(_) => "shared subscriptions are not allowed here".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(self.invalid(text, &format!("is not a valid topic filter: {reason}")))
    }

    fn render(&self, value: &String) -> Option<String> {
        Some(quoted(value))
    }
}
