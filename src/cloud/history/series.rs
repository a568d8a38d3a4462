//! Splits an event into readings, each of one quantity. History, alerts and exports share these names. [pure]

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::value::RawValue;

use super::senml;
use crate::store::stored::{StoredEvent, Text, text};
use tidegate_common::event::Timestamp;
use tidegate_config::series::SeriesRule;

/// Maximum length of a series' name, in bytes. Fields with longer names are left out.
const NAME_BYTES_MAX: usize = 250;
/// Maximum number of readings of one event.
const READINGS_MAX: usize = 2000;
/// Deeper objects and longer arrays of unnamed values are no quantities, but documents and waveforms.
const DEPTH_MAX: usize = 6;
const ELEMENTS_MAX: usize = 8;
/// The start of the series of a model's alarms.
pub const ALARM: &str = "alarm.";

/// Levels of an unmapped MQTT topic that do not say what is measured.
const PLAIN_LEVELS: [&str; 8] = ["devices", "telemetry", "reading", "readings", "events", "data", "state", "json"];

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Value {
    /// A finite number, or 1 and 0 for a boolean.
    Number(f64),
    State,
    /// Null, or not a finite number.
    Missing,
}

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

pub(super) type Members<'j> = BTreeMap<Text<'j>, &'j RawValue>;

/// Returns `false` for Tidegate's own events, such as probes.
pub fn is_about_device(event: &StoredEvent<'_>) -> bool {
    !event.ty().starts_with("tidegate.")
}

/// Passes each reading of `event` to `take`.
pub fn readings(event: &StoredEvent<'_>, time: Timestamp, take: &mut dyn FnMut(Reading<'_>)) {
    let (rule, data) = (SeriesRule::of(event.ty()), event.data.map_or("", RawValue::get));
    if rule.is_some_and(|rule| rule.ignore) {
        return;
    }
    let top = members(data);
    let declared_units = event.extensions.tgunits.as_ref().and_then(|Text(units)| serde_json::from_str(units).ok());
    let mut walk = Walk {
        name: String::new(),
        rule,
        top: top.as_ref(),
        time,
        unit: None,
        declared_units,
        left: READINGS_MAX,
        take,
    };
    if !walk.scores(event) || data.is_empty() {
        return;
    }
    let has = |key| top.as_ref().is_some_and(|top| get(top, key).is_some());
    if event.ty().starts_with("sparkplug.") || has("metrics") && has("message") && has("group") {
        walk.sparkplug(data);
    } else if !(has("measurement") && walk.influx(data, event.device())) {
        let is_single = top.is_none() && !data.starts_with("[{");
        walk.name = start_of_names(event, rule, is_single);
        match &top {
            Some(top) => walk.object(top, 0),
            None if walk.senml(data, text(&event.datacontenttype)) => {}
            None => walk.value(data, 0),
        }
    }
}

/// Returns the name of data that is a single value, or what the names of its fields start with.
fn start_of_names(event: &StoredEvent<'_>, rule: Option<&SeriesRule>, is_single: bool) -> String {
    let (ty, topic) = (event.ty(), text(&event.extensions.mqtttopic));
    let start = match rule {
        Some(rule) if is_single || rule.named_by_type => ty.strip_prefix(&rule.type_prefix).unwrap_or(ty).to_owned(),
        None if ty == "mqtt.message" => {
            let is_telling =
                |level: &&str| !level.is_empty() && *level != event.device() && !PLAIN_LEVELS.contains(level);
            topic
                .strip_prefix(event.device())
                .filter(|rest| !rest.starts_with(|c| c != '/'))
                .unwrap_or(topic)
                .split('/')
                .filter(is_telling)
                .collect::<Vec<_>>()
                .join("/")
        }
        None if is_single => ty.to_owned(),
        _ => String::new(),
    };
    if is_single && start.is_empty() {
        topic.rsplit('/').next().filter(|last| !last.is_empty()).unwrap_or("value").to_owned()
    } else {
        start
    }
}

fn members(json: &str) -> Option<Members<'_>> {
    json.starts_with('{').then(|| serde_json::from_str(json).ok())?
}

fn get<'j>(members: &Members<'j>, key: &'static str) -> Option<&'j str> {
    members.get(&Text(key.into())).map(|value| value.get())
}

fn string(json: &str) -> Option<Text<'_>> {
    json.starts_with('"').then(|| serde_json::from_str(json).ok())?
}

fn unix_ms(json: &str) -> Option<Timestamp> {
    Timestamp::event_time(json.parse().ok()?, 1_000_000)
}

impl Value {
    /// Devices also send numbers as text. Serial numbers such as `007`, and hexadecimal ones, stay states.
    fn of(text: &str, is_string: bool) -> Self {
        let digits = text.strip_prefix(['-', '+']).unwrap_or(text).as_bytes();
        let is_decimal = || {
            digits.len() <= 20
                && digits.iter().all(|byte| byte.is_ascii_digit() || *byte == b'.')
                && (!matches!(digits, [b'0', b'0'..=b'9', ..]) || text.contains('.'))
        };
        match (text, text.parse::<f64>()) {
            ("true", _) => Self::Number(1.0),
            ("false", _) => Self::Number(0.0),
            ("null", _) => Self::Missing,
            (_, Ok(number)) if number.is_finite() && (!is_string || is_decimal()) => Self::Number(number),
            (_, Ok(_)) if !is_string || !digits.first().is_some_and(u8::is_ascii_digit) && !text.contains('.') => {
                Self::Missing
            }
            _ => Self::State,
        }
    }
}

/// Works on the JSON text, so that a number such as `1e999` spoils only its own field.
struct Walk<'w, 'j> {
    name: String,
    rule: Option<&'static SeriesRule>,
    top: Option<&'w Members<'j>>,
    time: Timestamp,
    unit: Option<String>,
    /// The units that the event's attribute `tgunits` gives, by series. An empty map says that no value has one.
    declared_units: Option<BTreeMap<String, String>>,
    left: usize,
    take: &'w mut dyn FnMut(Reading<'_>),
}

#[derive(Deserialize)]
#[serde(bound(deserialize = "'de: 'j"))]
struct InfluxLine<'j> {
    measurement: Text<'j>,
    #[serde(default)]
    tags: BTreeMap<Text<'j>, Text<'j>>,
    fields: Members<'j>,
}

#[derive(Deserialize)]
#[serde(bound(deserialize = "'de: 'j"))]
struct SparkplugMessage<'j> {
    device: Option<Text<'j>>,
    metrics: Vec<Members<'j>>,
}

impl Walk<'_, '_> {
    /// Takes the scores of models. Returns `false` for an alarm, whose data only repeats its score.
    fn scores(&mut self, event: &StoredEvent<'_>) -> bool {
        let own = &event.extensions;
        // The second prefix is that of events from before 0.3.0.
        let is_from_gateway = ["/gateways/", "/nodes/"].iter().any(|prefix| event.source().starts_with(prefix));
        let is_alarm = own.tgmodel.is_some() && is_from_gateway && event.source().contains("/models/");
        let active = (if is_alarm { ALARM } else { "score." }, &own.tgmodel, &own.tgscore);
        for (start, model, score) in [active, ("shadow-score.", &own.tgshadowmodel, &own.tgshadowscore)] {
            if let Some(Text(score)) = score {
                let series = &format!("{start}{}", text(model).split('@').next().unwrap_or_default());
                (self.take)(Reading {
                    series,
                    unit: None,
                    time: self.time,
                    text: score,
                    value: Value::of(score, false),
                });
            }
        }
        !is_alarm
    }

    /// Names each field `MEASUREMENT.FIELD{TAG=VALUE,…}`. Returns `false` if the data is not a decoded line.
    fn influx(&mut self, data: &str, device: &str) -> bool {
        let Ok(InfluxLine { measurement, tags, fields }) = serde_json::from_str(data) else { return false };
        let tags = tags.iter().filter(|(key, value)| key.0 != "host" || value.0 != device);
        let tags = tags.map(|(key, value)| format!("{}={}", key.0, value.0)).collect::<Vec<_>>().join(",");
        self.rule = None;
        for (field, value) in fields {
            self.name = format!("{}.{}", measurement.0, field.0);
            self.unit =
                SeriesRule::of("influx line protocol").and_then(|rule| rule.unit(&self.name)).map(str::to_owned);
            if !tags.is_empty() {
                self.name += &format!("{{{tags}}}");
            }
            self.value(value.get(), 1);
        }
        true
    }

    /// Takes the values of a SenML pack. Returns `false` if the data is not one.
    fn senml(&mut self, data: &str, content_type: &str) -> bool {
        if !data.starts_with("[{") {
            return false;
        }
        let mut records: Vec<&RawValue> = serde_json::from_str(data).unwrap_or_default();
        records.truncate(READINGS_MAX);
        let objects: Vec<_> = records.iter().filter_map(|record| members(record.get())).collect();
        if !senml::is_pack(content_type, &objects) {
            return false;
        }
        let length = self.name.len();
        senml::resolve(&records, self.time, |measurement| {
            self.push('.', &measurement.name);
            self.time = measurement.time;
            self.unit = measurement.unit;
            if !self.name.is_empty() {
                self.value(&measurement.json, 1);
            }
            self.name.truncate(length);
        });
        true
    }

    fn sparkplug(&mut self, data: &str) {
        if let Ok(SparkplugMessage { device, metrics }) = serde_json::from_str(data) {
            text(&device).clone_into(&mut self.name);
            self.metrics(&metrics, 0);
        }
    }

    /// Names each metric `DEVICE/NAME`, and takes its own time and its engineering unit.
    fn metrics(&mut self, metrics: &[Members<'_>], depth: usize) {
        let (length, time) = (self.name.len(), self.time);
        for metric in metrics {
            let Some((Text(name), value)) = get(metric, "name").and_then(string).zip(get(metric, "value")) else {
                continue;
            };
            if name == "bdSeq" || name.starts_with("Node Control/") || name.starts_with("Device Control/") {
                continue;
            }
            self.push('/', &name);
            self.time = get(metric, "timestamp").and_then(unix_ms).unwrap_or(time);
            let unit =
                get(metric, "properties").and_then(members).and_then(|all| get(&all, "engUnit")).and_then(string);
            self.unit = unit.map(|unit| unit.0.into_owned());
            match value.starts_with('{').then(|| serde_json::from_str::<SparkplugMessage<'_>>(value)) {
                Some(Ok(template)) if depth < DEPTH_MAX => self.metrics(&template.metrics, depth + 1),
                Some(_) => {}
                None => self.value(value, depth + 1),
            }
            self.name.truncate(length);
        }
    }

    fn push(&mut self, separator: char, name: &str) {
        if !self.name.is_empty() {
            self.name.push(separator);
        }
        self.name += name;
    }

    fn value(&mut self, json: &str, depth: usize) {
        if self.left == 0 || depth > DEPTH_MAX || self.name.len() > NAME_BYTES_MAX {
            return;
        }
        match json.as_bytes().first() {
            Some(b'{') => members(json).iter().for_each(|members| self.object(members, depth)),
            Some(b'[') => self.array(&serde_json::from_str::<Vec<&RawValue>>(json).unwrap_or_default(), depth),
            Some(b'"') => string(json).iter().for_each(|Text(text)| self.emit(text.trim(), true)),
            _ => self.emit(json, false),
        }
    }

    fn object(&mut self, members: &Members<'_>, depth: usize) {
        let (length, time) = (self.name.len(), self.time);
        // ThingsBoard's {"ts":…,"values":{…}}.
        if let Some((time_ms, values)) = get(members, "ts").and_then(unix_ms).zip(get(members, "values")) {
            self.time = time_ms;
            self.value(values, depth + 1);
            self.time = time;
            return;
        }
        // A quantity that describes itself, as in {"name":…,"value":…,"unit":…} or SenML (RFC 8428).
        let first = |keys: &[&'static str]| keys.iter().find_map(|key| get(members, key));
        let (name, unit) = (first(&["name", "n"]).and_then(string), first(&["unit", "u"]).and_then(string));
        let is_described = name.is_some() || unit.is_some() && length > 0;
        let own = is_described
            .then(|| ["value", "v", "vb", "vs"].into_iter().find(|key| get(members, key).is_some()))
            .flatten();
        if let Some(Text(name)) = name.as_ref().filter(|_| own.is_some()) {
            self.push('.', name);
        }
        let start = self.name.len();
        for (Text(key), value) in members {
            match own {
                Some(own) if own == key => self.unit = unit.as_ref().map(|unit| unit.0.to_string()),
                Some(_) if ["name", "n", "unit", "u", "bn", "bt"].contains(&&**key) => continue,
                _ => self.push('.', key),
            }
            self.value(value.get(), depth + 1);
            self.name.truncate(start);
            self.unit = None;
        }
        self.name.truncate(length);
    }

    fn array(&mut self, elements: &[&RawValue], depth: usize) {
        let length = self.name.len();
        for (index, element) in elements.iter().enumerate().take(READINGS_MAX) {
            let own = members(element.get());
            let has = |keys: &[&'static str]| own.iter().any(|own| keys.iter().any(|key| get(own, key).is_some()));
            // Such an element means the same at any position.
            let is_named = has(&["name", "n"]) && has(&["value", "v", "vb", "vs"]) || has(&["ts"]) && has(&["values"]);
            if !is_named && elements.len() > ELEMENTS_MAX {
                continue;
            } else if !is_named {
                self.name += &format!("[{index}]");
            }
            self.value(element.get(), depth + 1);
            self.name.truncate(length);
        }
    }

    fn emit(&mut self, text: &str, is_string: bool) {
        let Some(series) = self.rule.map_or(Some(&*self.name), |rule| rule.name(&self.name)) else { return };
        let declared = match &self.declared_units {
            Some(units) if units.is_empty() => Some(""),
            Some(units) => units.get(series).map(String::as_str),
            None => None,
        };
        let known = self.rule.and_then(|rule| rule.unit(series));
        let named = known.and_then(|unit| unit.strip_prefix('$')).map(|field| string(get(self.top?, field)?));
        let unit = match &named {
            Some(Some(Text(unit))) if unit == "C" => Some("°C"),
            Some(Some(Text(unit))) if unit == "F" => Some("°F"),
            Some(unit) => unit.as_ref().map(|unit| &*unit.0),
            None => self.unit.as_deref().or(declared).or(known),
        };
        self.left -= 1;
        (self.take)(Reading { series, unit, time: self.time, text, value: Value::of(text, is_string) });
    }
}

#[cfg(test)]
mod tests;
