//! Splits an event into *readings*, each of which is one value of one series. History, alerts and exports all use
//! these readings, so they agree on the names. docs/reference/history.md has the rules for users. [pure]
//!
//! A [`SeriesRule`] comes with a preset. It says how the series of one type of event are named, and their units.

use serde_json::value::RawValue;

use self::json::Object;
use self::walk::Walk;
use crate::store::stored::{StoredEvent, Text, text};
use tidegate_common::event::Timestamp;
use tidegate_config::series::SeriesRule;

mod formats;
mod json;
mod senml;
mod walk;

/// The series of a model's alarms, scores and shadow scores consist of these prefixes and the model's name.
pub const ALARM_PREFIX: &str = "alarm.";
const SCORE_PREFIX: &str = "score.";
const SHADOW_SCORE_PREFIX: &str = "shadow-score.";

/// Levels of an MQTT topic that do not say what is measured.
const GENERIC_LEVELS: [&str; 8] = ["devices", "telemetry", "reading", "readings", "events", "data", "state", "json"];
/// A longer run of digits in a string is an identifier, not a measurement.
const DIGITS_MAX: usize = 20;
/// The depth of the whole data, which has no object or array around it.
const ROOT_DEPTH: usize = 0;

#[derive(Clone, Copy, Debug)]
pub struct Reading<'r> {
    pub series: &'r str,
    /// Empty if the event says that the series has no unit, and `None` if it says nothing.
    pub unit: Option<&'r str>,
    pub time: Timestamp,
    /// The value as it was sent, without quotes.
    pub text: &'r str,
    pub value: Value,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Value {
    /// A finite number, or 1 and 0 for a boolean.
    Number(f64),
    /// Any other text, such as `ON`.
    State,
    /// Null, or a number that is not finite.
    Missing,
}

/// Returns `false` for Tidegate's own events, such as probes.
pub fn is_about_device(event: &StoredEvent<'_>) -> bool {
    !event.ty().starts_with("tidegate.")
}

/// Passes each reading of `event` to `visit`. `time` is the event's time.
pub fn for_each_reading(event: &StoredEvent<'_>, time: Timestamp, visit: &mut dyn FnMut(Reading<'_>)) {
    let rule = SeriesRule::of(event.ty());
    if rule.is_some_and(|rule| rule.ignore) {
        return;
    }
    visit_scores(event, time, visit);
    let Some(data) = event.data.map(RawValue::get) else { return };
    if is_alarm(event) {
        // An alarm's data only repeats its score.
        return;
    }
    visit_data(event, data, time, rule, visit);
}

/// Passes each reading in the JSON text `data` to `visit`. The first format that fits names the series.
///
/// The walk names each value after its path in the data, and puts `walk.name` before that path.
fn visit_data(
    event: &StoredEvent<'_>,
    data: &str,
    time: Timestamp,
    rule: Option<&'static SeriesRule>,
    visit: &mut dyn FnMut(Reading<'_>),
) {
    let root = Object::parse(data);
    let mut walk = Walk::new(event, time, rule, root.as_ref(), visit);
    if formats::is_sparkplug(event, root.as_ref()) {
        formats::visit_sparkplug(&mut walk, data);
    } else if let Some(line) = formats::parse_influx(data, root.as_ref()) {
        formats::visit_influx(&mut walk, &line, event.device());
    } else if let Some(root) = &root {
        walk.name = prefix_of_fields(event, rule);
        walk.visit_object(root, ROOT_DEPTH);
    } else if data.starts_with("[{") {
        walk.name = prefix_of_fields(event, rule);
        match senml::parse_pack(data, text(&event.datacontenttype)) {
            Some(records) => formats::visit_senml(&mut walk, &records),
            None => walk.visit_value(data, ROOT_DEPTH),
        }
    } else {
        walk.name = name_of_single_value(event, rule);
        walk.visit_value(data, ROOT_DEPTH);
    }
}

impl Reading<'_> {
    pub fn is_boolean(&self) -> bool {
        matches!(self.text, "true" | "false")
    }
}

impl Value {
    pub fn number(self) -> Option<f64> {
        match self {
            Self::Number(number) => Some(number),
            Self::State | Self::Missing => None,
        }
    }

    /// Interprets a JSON value that has no quotes.
    fn of_literal(text: &str) -> Self {
        match text {
            "true" => Self::Number(1.0),
            "false" => Self::Number(0.0),
            "null" => Self::Missing,
            _ => match text.parse::<f64>() {
                Ok(number) if number.is_finite() => Self::Number(number),
                Ok(_) => Self::Missing,
                Err(_) => Self::State,
            },
        }
    }

    /// Interprets the content of a JSON string. Many devices send their numbers as strings.
    fn of_string(text: &str) -> Self {
        if looks_like_identifier(text) { Self::State } else { Self::of_literal(text) }
    }
}

/// Returns whether `text` must stay a state even if it parses as a number. Examples are the serial number `007` and the
/// hexadecimal `12e4`.
fn looks_like_identifier(text: &str) -> bool {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let is_word = unsigned.starts_with(|first: char| first.is_ascii_alphabetic());
    if is_word {
        // `true`, `null`, `NaN` and `Infinity` mean the same with and without quotes.
        return false;
    }
    let is_plain_decimal = unsigned.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let is_padded_integer = unsigned.len() > 1 && unsigned.starts_with('0') && !unsigned.contains('.');
    !is_plain_decimal || is_padded_integer || unsigned.len() > DIGITS_MAX
}

/// Returns whether a gateway's model has raised `event` as an alarm.
fn is_alarm(event: &StoredEvent<'_>) -> bool {
    let source = event.source();
    // The second prefix is that of events from before 0.3.0.
    let is_from_gateway = source.starts_with("/gateways/") || source.starts_with("/nodes/");
    event.extensions.tgmodel.is_some() && is_from_gateway && source.contains("/models/")
}

/// Passes the scores that the active model and the shadow model gave to `event`.
fn visit_scores(event: &StoredEvent<'_>, time: Timestamp, visit: &mut dyn FnMut(Reading<'_>)) {
    let mut visit_score = |prefix: &str, model_and_version: &str, score: &str| {
        let model = model_and_version.split('@').next().unwrap_or_default();
        let series = format!("{prefix}{model}");
        visit(Reading { series: &series, unit: None, time, text: score, value: Value::of_literal(score) });
    };
    let extensions = &event.extensions;
    if let Some(Text(score)) = &extensions.tgscore {
        let prefix = if is_alarm(event) { ALARM_PREFIX } else { SCORE_PREFIX };
        visit_score(prefix, text(&extensions.tgmodel), score);
    }
    if let Some(Text(score)) = &extensions.tgshadowscore {
        visit_score(SHADOW_SCORE_PREFIX, text(&extensions.tgshadowmodel), score);
    }
}

/// Returns what the series' names start with if the data has fields. The prefix is often empty.
fn prefix_of_fields(event: &StoredEvent<'_>, rule: Option<&SeriesRule>) -> String {
    match rule {
        Some(rule) if rule.named_by_type => name_from_type(event, rule),
        None if is_unmapped_mqtt(event) => name_from_topic(event),
        _ => String::new(),
    }
}

/// Returns the name of the series if the data has no fields, as in `21.5`. The name is never empty.
fn name_of_single_value(event: &StoredEvent<'_>, rule: Option<&SeriesRule>) -> String {
    let name = match rule {
        Some(rule) => name_from_type(event, rule),
        None if is_unmapped_mqtt(event) => name_from_topic(event),
        None => event.ty().to_owned(),
    };
    if !name.is_empty() {
        return name;
    }
    let last_level = text(&event.extensions.mqtttopic).rsplit('/').next().unwrap_or_default();
    if last_level.is_empty() { "value".to_owned() } else { last_level.to_owned() }
}

fn is_unmapped_mqtt(event: &StoredEvent<'_>) -> bool {
    event.ty() == "mqtt.message"
}

fn name_from_type(event: &StoredEvent<'_>, rule: &SeriesRule) -> String {
    event.ty().strip_prefix(&rule.type_prefix).unwrap_or(event.ty()).to_owned()
}

/// Returns the MQTT topic without the device's name and the generic levels.
fn name_from_topic(event: &StoredEvent<'_>) -> String {
    let topic = text(&event.extensions.mqtttopic);
    let device = event.device();
    // A device's name can span several levels at the start of the topic.
    let rest = match topic.strip_prefix(device) {
        Some(rest) if rest.is_empty() || rest.starts_with('/') => rest,
        _ => topic,
    };
    let is_meaningful = |level: &&str| !level.is_empty() && *level != device && !GENERIC_LEVELS.contains(level);
    rest.split('/').filter(is_meaningful).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests;
