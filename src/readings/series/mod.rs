//! Splits an event into readings. docs/reference/history.md has the rules for users. `[pure]`
//!
//! A *preset rule* says how the series of one type of event are named, and their units. The operator's
//! [`SeriesTables`] apply afterward.

use std::ops::RangeInclusive;

use self::event::Placement;
use self::json::Object;
use self::preset::PresetRule;
use self::taken_names::TakenNames;
use self::walk::Walk;
use tidegate_common::event::Timestamp;

pub use self::death::{Death, END, End};
pub use self::event::{EventView, Extensions, IMPORTED, SET_CLOCK_MS_MIN, TimeQuality, with_view};
pub use self::json::{Text, text};
pub(crate) use self::table::exact_number;
pub use self::table::{
    Definition, MARKERS_MAX, Marker, SILENT_AFTER_MS_DEFAULT, SILENT_AFTER_MS_MIN, SeriesKey, SeriesTable,
    SeriesTables, TABLES_MAX, TableError,
};
pub use self::time::{parse_time, unix_time};
pub(crate) use self::walk::NAME_BYTES_MAX;
pub use self::walk::{Omission, Wanted};

mod death;
mod description;
mod event;
mod formats;
mod json;
mod lenient;
mod preset;
mod quality;
mod scanner;
mod senml;
mod table;
mod taken_names;
mod time;
mod used_fields;
mod walk;

/// The series of a model's alarms, scores and shadow scores consist of these prefixes and the model's name.
pub const ALARM_PREFIX: &str = "alarm.";
pub const SCORE_PREFIX: &str = "score.";
const SHADOW_SCORE_PREFIX: &str = "shadow-score.";
/// Home Assistant also sends this series for an entity that is unavailable, so it is no sign of life.
pub const UNIT_SERIES: &str = "unit_of_measurement";

/// Levels of an MQTT topic that do not say what is measured.
pub const GENERIC_LEVELS: [&str; 8] =
    ["devices", "telemetry", "reading", "readings", "events", "data", "state", "json"];
/// A longer run of digits in a string is an identifier, not a measurement.
const DIGITS_MAX: usize = 20;
/// The words with which any sender says that it has no value. Others, such as `none`, can mean that all is well.
const NO_VALUE_WORDS: [&str; 2] = ["unknown", "unavailable"];
/// The depth of the whole data, which has no object or array around it.
const ROOT_DEPTH: usize = 0;
/// Most names of series are no longer, so their buffer never grows.
const USUAL_NAME_BYTES: usize = 64;
/// The keys with which ThingsBoard, SenML and OPC UA give a reading a time of its own.
const TIME_KEYS: [&str; 4] = [r#""ts""#, r#""t""#, r#""bt""#, r#""SourceTimestamp""#];
/// The keys that do so only in an item of a list, such as a Sparkplug metric.
const ITEM_TIME_KEYS: [&str; 3] = [r#""timestamp""#, r#""Timestamp""#, r#""time""#];

#[derive(Clone, Copy, Debug)]
pub struct Reading<'r> {
    pub series: &'r str,
    /// Empty if the event says that the series has no unit, and `None` if it says nothing.
    pub unit: Option<&'r str>,
    pub time: Timestamp,
    pub time_quality: Option<TimeQuality>,
    /// Whether the sender says that this is a stored value, and not the present one.
    pub is_historical: bool,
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
    /// Null, a number that is not finite, a word such as `unknown`, or a table's marker for "no value".
    Missing,
}

/// Passes each reading of `event` to `visit`. Returns the first part of the data that a limit left out, if any.
///
/// A summary has none. [`crate::summaries::DeviceSummary::parse`] reads it.
pub fn for_each_reading(event: &EventView<'_>, visit: &mut dyn FnMut(Reading<'_>)) -> Option<Omission> {
    for_each_reading_of(event, Wanted::All, visit)
}

/// Returns the earliest and the latest time of `event` and its readings, after [`EventView::placed_time`].
pub fn time_span(event: &EventView<'_>) -> RangeInclusive<Timestamp> {
    if let Some(window) = event.summary_window() {
        return event.time..=Timestamp::from_unix_ms(window.end_ms() - 1).max(event.time);
    }
    let mut first = event.placed_time();
    let mut last = first;
    if event.data.is_some_and(may_have_times) {
        for_each_reading(event, &mut |reading| {
            first = first.min(reading.time);
            last = last.max(reading.time);
        });
    }
    first..=last
}

/// Returns `false` if all readings in the JSON text `data` surely have the time of their event.
fn may_have_times(data: &str) -> bool {
    let has_any = |keys: &[&str]| keys.iter().any(|key| data.contains(key));
    // An escape can spell any key, and a text can have keys without quotes.
    let hides_keys = data.contains('\\') || (data.trim_ascii_start().starts_with('"') && data.contains('{'));
    hides_keys || has_any(&TIME_KEYS) || (data.contains('[') && has_any(&ITEM_TIME_KEYS))
}

/// Does the same as [`for_each_reading`] for the `wanted` series, and spends less time on the others.
pub fn for_each_reading_of(
    event: &EventView<'_>,
    wanted: Wanted<'_>,
    visit: &mut dyn FnMut(Reading<'_>),
) -> Option<Omission> {
    let rule = PresetRule::of(event.ty);
    if !event.is_about_device() || rule.is_some_and(|rule| rule.ignore) {
        return None;
    }
    let placement = Placement::of(event);
    let mut taken_names = TakenNames::default();
    visit_scores(event, &placement, &mut |score| {
        taken_names.take(score.series.into(), event.time);
        if wanted.includes(score.series) {
            visit(score);
        }
    });
    let data = if event.end() == Some(End::Emptied) { "null" } else { event.data?.trim_ascii() };
    if event.is_alarm() {
        // An alarm's data only repeats its score.
        return None;
    }
    let quoted = lenient::to_json(event, data);
    let data = used_fields::remove(quoted.as_deref().unwrap_or(data), event);
    let root = Object::parse(&data);
    let mut walk = Walk::new(event, placement, rule, root.as_ref(), visit);
    walk.wanted = wanted;
    walk.taken_names = taken_names;
    walk.prefix = prefix_from_attributes(event);
    visit_data(&mut walk, event, &data, root.as_ref());
    walk.omission
}

/// Lets `walk` visit the JSON text `data`, which is the object `root`, if any. The first format that fits names the
/// series.
///
/// The walk names each value after its path in the data, and puts `walk.name` before that path.
fn visit_data(walk: &mut Walk<'_, '_>, event: &EventView<'_>, data: &str, root: Option<&Object<'_>>) {
    if formats::is_sparkplug(event, root) {
        formats::visit_sparkplug(walk, data);
    } else if let Some(line) = formats::parse_influx(data, root) {
        formats::visit_influx(walk, &line, event.device);
    } else if let Some(message) = formats::neuron_message(event, root) {
        formats::visit_neuron(walk, message);
    } else if let Some(registers) = formats::teltonika_registers(event, root) {
        formats::visit_teltonika(walk, registers);
    } else if root.is_some() || json::is_array_of_objects(data) {
        walk.name = String::with_capacity(USUAL_NAME_BYTES);
        walk.name.push_str(&prefix_of_fields(event, walk.rule));
        match (senml::Pack::parse(data, root, event.content_type), root) {
            (Some(pack), _) => formats::visit_senml(walk, &pack),
            (None, Some(root)) => walk.visit_object(root, ROOT_DEPTH),
            (None, None) => walk.visit_value(data, ROOT_DEPTH),
        }
    } else {
        if event.extensions.tgseries.is_none() {
            walk.name = name_of_single_value(event, walk.rule);
        }
        walk.visit_single_value(data);
    }
}

impl Reading<'_> {
    pub fn is_boolean(&self) -> bool {
        matches!(self.text, "true" | "false")
    }

    /// Returns whether this is a present null. It may stand where an object was.
    pub(crate) fn is_live_null(&self) -> bool {
        self.text == "null" && !self.is_historical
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
        if NO_VALUE_WORDS.iter().any(|word| text.eq_ignore_ascii_case(word)) {
            return Self::Missing;
        }
        if looks_like_identifier(text) { Self::State } else { Self::of_literal(text) }
    }
}

/// Returns whether `text` must stay a state even if it parses as a number, as the hexadecimal `12e4` does.
///
/// Leading zeros say nothing: a meter that pads its values sends `08600` now, and `10600` later.
fn looks_like_identifier(text: &str) -> bool {
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let is_word = unsigned.starts_with(|first: char| first.is_ascii_alphabetic());
    if is_word {
        // `true`, `null`, `NaN` and `Infinity` mean the same with and without quotes.
        return false;
    }
    let is_plain_integer = unsigned.bytes().all(|byte| byte.is_ascii_digit());
    // Hexadecimal digits have no point and no sign, so `2.15e01` and `215e-1` are numbers.
    let is_fraction = unsigned.contains(['.', '+', '-']);
    !is_fraction && (!is_plain_integer || unsigned.len() > DIGITS_MAX)
}

/// Passes the scores that the active model and the shadow model gave to `event`.
fn visit_scores(event: &EventView<'_>, placement: &Placement, visit: &mut dyn FnMut(Reading<'_>)) {
    let mut visit_score = |prefix: &str, model_and_version: &str, score: &str| {
        let model = model_and_version.split('@').next().unwrap_or_default();
        let series = format!("{prefix}{model}");
        let (time, time_quality) = placement.place(event.time);
        visit(Reading {
            series: &series,
            unit: None,
            time,
            time_quality,
            is_historical: false,
            text: score,
            value: Value::of_literal(score),
        });
    };
    let extensions = event.extensions;
    if let Some(Text(score)) = &extensions.tgscore {
        let prefix = if event.is_alarm() { ALARM_PREFIX } else { SCORE_PREFIX };
        visit_score(prefix, text(&extensions.tgmodel), score);
    }
    if let Some(Text(score)) = &extensions.tgshadowscore {
        visit_score(SHADOW_SCORE_PREFIX, text(&extensions.tgshadowmodel), score);
    }
}

/// Returns the name that a mapping has given to the event's series, followed by Azure's component. It is often empty.
fn prefix_from_attributes(event: &EventView<'_>) -> String {
    let mut prefix = text(&event.extensions.tgseries).to_owned();
    if let Some(Text(component)) = event.extensions.component.as_ref().filter(|_| event.ty.starts_with("azure.")) {
        if !prefix.is_empty() {
            prefix.push('.');
        }
        prefix.push_str(component);
    }
    prefix
}

/// Returns what the series' names start with if the data has fields. The prefix is often empty.
fn prefix_of_fields(event: &EventView<'_>, rule: Option<&PresetRule>) -> String {
    match rule {
        Some(rule) if rule.named_by_type => name_from_type(event, rule),
        None if is_unmapped_mqtt(event) && event.extensions.tgseries.is_none() => name_from_topic(event),
        _ => String::new(),
    }
}

/// Returns the name of the series if the data has no fields, as in `21.5`. The name is never empty.
fn name_of_single_value(event: &EventView<'_>, rule: Option<&PresetRule>) -> String {
    let name = match rule {
        Some(rule) => name_from_type(event, rule),
        None if is_unmapped_mqtt(event) => name_from_topic(event),
        None => event.ty.to_owned(),
    };
    if !name.is_empty() {
        return name;
    }
    let last_level = text(&event.extensions.mqtttopic).rsplit('/').next().unwrap_or_default();
    if last_level.is_empty() { "value".to_owned() } else { last_level.to_owned() }
}

fn is_unmapped_mqtt(event: &EventView<'_>) -> bool {
    event.ty == "mqtt.message"
}

fn name_from_type(event: &EventView<'_>, rule: &PresetRule) -> String {
    event.ty.strip_prefix(&rule.type_prefix).unwrap_or(event.ty).to_owned()
}

/// Returns the MQTT topic without the device's name and the generic levels.
fn name_from_topic(event: &EventView<'_>) -> String {
    let topic = text(&event.extensions.mqtttopic);
    let device = event.device;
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
