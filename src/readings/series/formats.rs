//! Finds the readings in the formats that name their own values: Sparkplug, Influx line protocol and SenML. [pure]
//!
//! Each `visit_` function sets the name, time and unit in the [`Walk`], and then lets it turn a value into readings.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::value::RawValue;

use super::EventView;
use super::json::{Object, Text, text};
use super::preset::PresetRule;
use super::senml::{self, UnknownRecordError};
use super::walk::{DEPTH_MAX, Omission, Walk};

/// The type under which `presets.toml` lists the units of Telegraf's measurements.
const INFLUX_RULE: &str = "influx line protocol";

/// A Sparkplug message as the gateway has decoded it, or a template within one.
#[derive(Deserialize)]
#[serde(bound(deserialize = "'de: 'j"))]
struct SparkplugMessage<'j> {
    device: Option<Text<'j>>,
    metrics: Vec<Object<'j>>,
}

/// A line of the Influx line protocol as the gateway has decoded it.
#[derive(Deserialize)]
#[serde(bound(deserialize = "'de: 'j"))]
pub struct InfluxLine<'j> {
    measurement: Text<'j>,
    #[serde(default)]
    tags: BTreeMap<Text<'j>, Text<'j>>,
    fields: Object<'j>,
}

/// Recognizes a Sparkplug message by its type, or by its fields if a mapping has given it another type.
pub fn is_sparkplug(event: &EventView<'_>, root: Option<&Object<'_>>) -> bool {
    event.ty.starts_with("sparkplug.")
        || root.is_some_and(|root| root.has("metrics") && root.has("message") && root.has("group"))
}

/// Names each metric `DEVICE/METRIC`, and uses the metric's own time and engineering unit.
pub fn visit_sparkplug(walk: &mut Walk<'_, '_>, data: &str) {
    let Ok(message) = serde_json::from_str::<SparkplugMessage<'_>>(data) else { return };
    walk.name = text(&message.device).to_owned();
    visit_metrics(walk, &message.metrics, 0);
}

fn visit_metrics(walk: &mut Walk<'_, '_>, metrics: &[Object<'_>], depth: usize) {
    let outer_length = walk.name.len();
    let outer_time = walk.time;
    for metric in metrics {
        let Some(name) = metric.get_string("name") else { continue };
        let Some(value) = metric.get("value") else { continue };
        if is_protocol_metric(&name) {
            continue;
        }
        walk.push_name('/', &name);
        walk.time = metric.get_time("timestamp").unwrap_or(outer_time);
        walk.unit = engineering_unit(metric);
        if !value.starts_with('{') {
            walk.visit_value(value, depth + 1);
        } else if depth < DEPTH_MAX
            && let Ok(template) = serde_json::from_str::<SparkplugMessage<'_>>(value)
        {
            visit_metrics(walk, &template.metrics, depth + 1);
        }
        walk.name.truncate(outer_length);
    }
}

/// Returns whether a metric belongs to Sparkplug itself, and measures nothing.
fn is_protocol_metric(name: &str) -> bool {
    name == "bdSeq" || name.starts_with("Node Control/") || name.starts_with("Device Control/")
}

fn engineering_unit(metric: &Object<'_>) -> Option<String> {
    let unit = metric.get_object("properties")?.get_string("engUnit")?;
    Some(unit.into_owned())
}

/// Returns `None` if the data is not a decoded line. `root` is the same data as an object.
pub fn parse_influx<'j>(data: &'j str, root: Option<&Object<'_>>) -> Option<InfluxLine<'j>> {
    if !root?.has("measurement") {
        return None;
    }
    serde_json::from_str(data).ok()
}

/// Names each field `MEASUREMENT.FIELD{TAG=VALUE,…}`.
pub fn visit_influx(walk: &mut Walk<'_, '_>, line: &InfluxLine<'_>, device: &str) {
    // The line names its series, whatever the event's type is.
    walk.rule = None;
    let units = PresetRule::of(INFLUX_RULE);
    let tags = format_tags(line, device);
    for (field, value) in line.fields.fields() {
        walk.name = format!("{}.{field}", line.measurement.0);
        walk.unit = units.and_then(|rule| rule.unit(&walk.name)).map(str::to_owned);
        walk.name.push_str(&tags);
        walk.visit_value(value, 1);
    }
}

/// Returns `{TAG=VALUE,…}`, or an empty text if there are no tags. A `host` that only repeats the device is left out.
fn format_tags(line: &InfluxLine<'_>, device: &str) -> String {
    let mut tags = Vec::new();
    for (Text(key), Text(value)) in &line.tags {
        let repeats_device = key == "host" && value == device;
        if !repeats_device {
            tags.push(format!("{key}={value}"));
        }
    }
    if tags.is_empty() { String::new() } else { format!("{{{}}}", tags.join(",")) }
}

/// Uses the name, time and unit of each record in a SenML pack.
pub fn visit_senml(walk: &mut Walk<'_, '_>, records: &[&RawValue]) {
    let outer_length = walk.name.len();
    let resolved = senml::resolve(records, walk.time, |measurement| {
        walk.push_name('.', &measurement.name);
        walk.time = measurement.time;
        walk.unit = measurement.unit;
        if !walk.name.is_empty() {
            walk.visit_value(&measurement.json, 1);
        }
        walk.name.truncate(outer_length);
    });
    if let Err(UnknownRecordError { index }) = resolved {
        walk.omit(Omission::SenmlRecord { number: index + 1 });
    }
}
