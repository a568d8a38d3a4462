//! Filters live events by their attributes and data. `[pure]`
//!
//! Data conditions are evaluated directly on the event's JSON text, without building values for the rest. There may be
//! 100,000 subscribers, mostly with different filters.

use std::cmp::Ordering;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::LiveEvent;

/// Maximum number of data conditions in one filter.
const CONDITIONS_MAX: usize = 8;

/// Maximum number of segments in a JSON path.
const STEPS_MAX: usize = 16;

/// A borrowed view of the event fields that filters can match.
#[derive(Clone, Copy, Debug)]
pub struct FilterInput<'e> {
    pub lane: &'e str,
    pub gateway: Option<&'e str>,
    pub device: Option<&'e str>,
    pub ty: Option<&'e str>,
    /// The whole event as JSON.
    pub line: &'e [u8],
}

impl LiveEvent {
    pub fn filter_input(&self) -> FilterInput<'_> {
        let Self { lane, gateway, device, ty, line } = self;
        FilterInput { lane, gateway: gateway.as_deref(), device: device.as_deref(), ty: ty.as_deref(), line }
    }
}

/// The conditions that a subscriber or a replay puts on events. An unset field matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    pub gateway: Option<Box<str>>,
    pub device: Option<Box<str>>,
    pub ty: Option<Box<str>>,
    pub lane: Option<Box<str>>,
    /// Conditions on the event's data, all of which must hold.
    pub data: Vec<Condition>,
}

impl Filter {
    /// Adds a condition such as `$.a=1`, `$.a>=1` or `$.a<1`.
    ///
    /// The condition arrives like a query parameter, split at its first `=`. Without one, `after` is empty.
    pub fn require(&mut self, before: &str, after: &str) -> Result<(), FilterError> {
        if self.data.len() == CONDITIONS_MAX {
            return Err(FilterError::TooManyConditions);
        }
        self.data.push(Condition::parse(before, after)?);
        Ok(())
    }

    pub fn matches(&self, event: FilterInput<'_>) -> bool {
        let fits =
            |expected: &Option<Box<str>>, actual: Option<&str>| expected.is_none() || expected.as_deref() == actual;
        fits(&self.gateway, event.gateway)
            && fits(&self.device, event.device)
            && fits(&self.ty, event.ty)
            && fits(&self.lane, Some(event.lane))
            && (self.data.is_empty() || std::str::from_utf8(event.line).is_ok_and(|line| self.data_matches(line)))
    }

    fn data_matches(&self, line: &str) -> bool {
        let Some(data) = descend(line, &Step::Name("data".into())) else { return false };
        self.data.iter().all(|condition| condition.holds(data))
    }
}

/// A condition on event data, such as `$.status=running` or `$.temperature>=70`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    path: Vec<Step>,
    operator: Operator,
    value: Box<str>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Name(Box<str>),
    Index(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    #[error("the filter has more than {CONDITIONS_MAX} conditions on the event data")]
    TooManyConditions,
    #[error("invalid JSON path {path:?}; use a form such as $.motors[0].state or $[\"a.b\"]")]
    InvalidPath { path: String },
    #[error("the JSON path {path:?} has more than {STEPS_MAX} segments")]
    PathTooLong { path: String },
    #[error("{condition:?} has no valid operator; use =, !=, <, <=, > or >=")]
    InvalidOperator { condition: String },
    #[error("{value:?} is not a number; compare text only with = or !=")]
    NotANumber { value: String },
}

/// Parses a JSON path such as `$.motors[0].state` or `$["a.b"]`.
fn parse_path(path: &str) -> Result<Vec<Step>, FilterError> {
    let invalid = || FilterError::InvalidPath { path: path.to_owned() };
    let mut rest = path.strip_prefix('$').ok_or_else(invalid)?;
    let mut steps = Vec::new();
    while !rest.is_empty() {
        if steps.len() == STEPS_MAX {
            return Err(FilterError::PathTooLong { path: path.to_owned() });
        }
        let (step, after_step) = parse_step(rest).ok_or_else(invalid)?;
        steps.push(step);
        rest = after_step;
    }
    Ok(steps)
}

/// Parses `.name`, `["name"]` or `[index]` at the start of `text`. Returns the step and the rest of the text.
fn parse_step(text: &str) -> Option<(Step, &str)> {
    if let Some(text) = text.strip_prefix('.') {
        let (name, rest) = text.split_at(text.find(['.', '[']).unwrap_or(text.len()));
        if name.is_empty() {
            return None;
        }
        return Some((Step::Name(name.into()), rest));
    }
    if let Some(text) = text.strip_prefix("[\"") {
        let (name, rest) = text.split_once("\"]")?;
        return Some((Step::Name(name.into()), rest));
    }
    let (index, rest) = text.strip_prefix('[')?.split_once(']')?;
    Some((Step::Index(index.parse().ok()?), rest))
}

/// Splits `text` where its operator begins. A quoted name in the path may contain the characters of an operator.
fn split_at_operator(text: &str) -> (&str, &str) {
    let search_from = text.rfind("\"]").unwrap_or(0);
    match text[search_from..].find(['<', '>', '!']) {
        Some(offset) => text.split_at(search_from + offset),
        None => (text, ""),
    }
}

/// Returns the operator and the value. `before` is the text between the path and the `=`, and `after` follows the `=`.
fn parse_operator<'t>(before: &'t str, after: &'t str) -> Option<(Operator, &'t str)> {
    match before {
        "" => Some((Operator::Equal, after)),
        "!" => Some((Operator::NotEqual, after)),
        "<" => Some((Operator::LessOrEqual, after.trim())),
        ">" => Some((Operator::GreaterOrEqual, after.trim())),
        // The remaining operators have no `=`, so their value is part of `before`.
        _ if !after.is_empty() => None,
        _ => match before.split_at(1) {
            ("<", value) => Some((Operator::Less, value.trim())),
            (">", value) => Some((Operator::Greater, value.trim())),
            _ => None,
        },
    }
}

impl Condition {
    fn parse(before: &str, after: &str) -> Result<Self, FilterError> {
        let (path, after_path) = split_at_operator(before);
        let Some((operator, value)) = parse_operator(after_path, after) else {
            return Err(FilterError::InvalidOperator { condition: before.to_owned() });
        };
        let needs_number = !matches!(operator, Operator::Equal | Operator::NotEqual);
        if needs_number && number(value).is_none() {
            return Err(FilterError::NotANumber { value: value.to_owned() });
        }
        // Spaces around the operator belong to neither side.
        let value = if path.ends_with(' ') { value.trim() } else { value };
        Ok(Self { path: parse_path(path.trim_end())?, operator, value: value.into() })
    }

    fn holds(&self, data: &str) -> bool {
        let Some(found) = self.path.iter().try_fold(data, descend) else { return false };
        // MQTT devices send numbers such as 21.50 as text.
        let order = || compare(found.trim_matches('"'), &self.value);
        match self.operator {
            Operator::Equal => is_value(found, &self.value),
            Operator::NotEqual => !is_value(found, &self.value),
            Operator::Less => order().is_some_and(Ordering::is_lt),
            Operator::LessOrEqual => order().is_some_and(Ordering::is_le),
            Operator::Greater => order().is_some_and(Ordering::is_gt),
            Operator::GreaterOrEqual => order().is_some_and(Ordering::is_ge),
        }
    }
}

/// Returns whether a JSON scalar equals `expected`. Strings are compared unquoted, and numbers by value.
fn is_value(json: &str, expected: &str) -> bool {
    match json.as_bytes().first() {
        Some(b'"') => serde_json::from_str::<String>(json).is_ok_and(|text| text == expected),
        Some(b'{' | b'[') | None => false,
        Some(_) => json == expected || compare(json, expected) == Some(Ordering::Equal),
    }
}

fn compare(actual: &str, expected: &str) -> Option<Ordering> {
    match (actual.parse::<i128>(), expected.parse::<i128>()) {
        // Long serial numbers that differ in their last digits are the same `f64`.
        (Ok(actual), Ok(expected)) => Some(actual.cmp(&expected)),
        _ => number(actual)?.partial_cmp(&number(expected)?),
    }
}

fn number(text: &str) -> Option<f64> {
    text.parse().ok().filter(|number: &f64| number.is_finite())
}

/// Returns the raw JSON of the member or element that `step` selects.
fn descend<'j>(json: &'j str, step: &Step) -> Option<&'j str> {
    let mut reader = serde_json::Deserializer::from_str(json);
    let found = match step {
        Step::Name(_) => reader.deserialize_map(StepVisitor(step)),
        Step::Index(_) => reader.deserialize_seq(StepVisitor(step)),
    };
    found.ok().flatten().map(RawValue::get)
}

struct StepVisitor<'s>(&'s Step);

impl<'de> Visitor<'de> for StepVisitor<'_> {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an object or an array")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let Step::Name(name) = self.0 else { return Ok(None) };
        let mut found = None;
        // Read to the end, because the last of duplicate keys wins, as in most JSON parsers.
        while let Some(is_wanted_key) = map.next_key_seed(KeyEquals(name))? {
            if is_wanted_key {
                found = Some(map.next_value()?);
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        let Step::Index(index) = *self.0 else { return Ok(None) };
        for _ in 0..index {
            if seq.next_element::<IgnoredAny>()?.is_none() {
                return Ok(None);
            }
        }
        let found = seq.next_element()?;
        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok(found)
    }
}

/// Deserializes a JSON object key and returns whether it equals the given name, without allocating.
struct KeyEquals<'s>(&'s str);

impl<'de> DeserializeSeed<'de> for KeyEquals<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, name: D) -> Result<bool, D::Error> {
        name.deserialize_str(self)
    }
}

impl Visitor<'_> for KeyEquals<'_> {
    type Value = bool;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a name")
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<bool, E> {
        Ok(name == self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(data: &str) -> LiveEvent {
        let line = format!("{{\"gateway\":\"press-7\",\"data\":{data}}}").into();
        LiveEvent { lane: "alarms".into(), gateway: Some("press-7".into()), device: None, ty: Some("hot".into()), line }
    }

    fn is_wanted(path: &str, value: &str, data: &str) -> bool {
        let mut filter = Filter::default();
        filter.require(path, value).unwrap();
        filter.matches(event(data).filter_input())
    }

    #[test]
    fn stream_filter_requires_all_conditions_to_match() {
        let mut filter = Filter {
            gateway: Some("press-7".into()),
            ty: Some("hot".into()),
            lane: Some("alarms".into()),
            ..Filter::default()
        };
        assert!(filter.matches(event("1").filter_input()));
        filter.device = Some("dev-1".into());
        assert!(!filter.matches(event("1").filter_input()), "it has no device");
    }

    #[test]
    fn live_stream_filter_compares_long_integers_exactly() {
        let data = r#"{"sim":89014103211118510720}"#;
        assert!(is_wanted("$.sim", "89014103211118510720", data) && !is_wanted("$.sim", "89014103211118510721", data));
    }

    #[test]
    fn live_stream_filter_selects_events_by_value_at_json_path() {
        let data = r#"{"a":{"state":"on","state":"o\u0066f"},"list":[1, {"n" : 21.50 }],"a.b":true,"none":null}"#;
        for (path, value) in [
            ("$.a.state", "off"),
            ("$.list[1].n", "21.5"),
            ("$.list[0]", "1"),
            ("$[\"a.b\"]", "true"),
            ("$.none", "null"),
        ] {
            assert!(is_wanted(path, value, data), "{path}");
            assert!(!is_wanted(path, "other", data), "{path}");
        }
        for path in ["$", "$.a", "$.list", "$.list[2]", "$.a[0]", "$.list.n", "$.missing", "$.gateway"] {
            assert!(!is_wanted(path, "", data), "{path}");
        }
        assert!(is_wanted("$", "21", "21"));
        assert!(!is_wanted("$.a", "NaN", r#"{"a":1}"#));
        assert!(
            !Filter { data: vec![Condition::parse("$", "1").unwrap()], ..Filter::default() }
                .matches(LiveEvent { line: "{\"data_left_out\":true}".into(), ..event("1") }.filter_input())
        );
    }

    #[test]
    fn conditions_compare_numbers() {
        let holds = |condition: &str| {
            let (before, after) = condition.split_once('=').unwrap_or((condition, ""));
            is_wanted(before, after, r#"{"t":70,"text":"21.50","state":"on","a>b":1}"#)
        };
        for condition in ["$.t>=70", "$.t<=70", "$.t > 69.5", "$.t = 70", "$.text<22", "$.state!=off", "$[\"a>b\"]<2"] {
            assert!(holds(condition), "{condition}");
        }
        for condition in ["$.t>70", "$.t<70", "$.t!=70.0", "$.state>1", "$.missing!=1"] {
            assert!(!holds(condition), "{condition}");
        }
        for (before, after) in [("$.t>", "hot"), ("$.t<>1", ""), ("$.t!1", ""), ("$.t>1", "2")] {
            assert!(Condition::parse(before, after).is_err(), "{before}");
        }
    }

    #[test]
    fn invalid_filter_path_is_rejected_with_an_example() {
        for path in ["", "a", "$a", "$.", "$..a", "$[", "$[x]", "$[-1]", "$[\"a\"", "$.a]b["] {
            let error = parse_path(path).unwrap_err().to_string();
            assert!(error.contains("$.motors[0].state"), "{path}: {error}");
        }
        assert!(parse_path(&format!("${}", ".a".repeat(17))).is_err());
        let mut filter = Filter::default();
        let last = (0..=CONDITIONS_MAX).map(|_| filter.require("$.a", "1")).last().unwrap();
        assert!(last.unwrap_err().to_string().contains("more than 8"));
    }
}
