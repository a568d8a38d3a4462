//! Resolves the records of a SenML pack into values with full names and times (RFC 8428 §4.6). [pure]
//!
//! A pack is a JSON array of records. A *base field* applies to its own record and to all later ones, until another
//! record replaces it.

use serde::Deserialize;
use serde_json::value::RawValue;

use super::json::{self, Object, Text, text};
use super::walk::READINGS_MAX;
use tidegate_common::event::Timestamp;
use tidegate_common::event::data::essence;

const CONTENT_TYPES: [&str; 2] = ["application/senml+json", "application/sensml+json"];
/// All keys that the RFC defines for a record.
const LABELS: [&str; 15] = ["bn", "bt", "bu", "bv", "bs", "bver", "n", "u", "v", "vs", "vb", "vd", "s", "t", "ut"];

/// The version of RFC 8428. A reader must not use a pack of a later one (§4.4).
const VERSION: u64 = 10;

/// A time below 2^28 seconds is relative to the present (§4.5.3).
const ABSOLUTE_S_MIN: f64 = 268_435_456.0;
const NS_PER_US: i64 = 1000;

/// A value with its base fields applied.
pub struct Measurement {
    pub name: String,
    pub unit: Option<String>,
    pub time: Timestamp,
    /// The value, as JSON text.
    pub json: String,
}

/// A record that cannot be understood. It ends its pack, because it may change what the later ones mean.
pub struct UnknownRecordError {
    pub index: usize,
}

#[derive(Deserialize)]
#[serde(bound(deserialize = "'de: 'j"))]
struct Record<'j> {
    #[serde(rename = "bn")]
    base_name: Option<Text<'j>>,
    #[serde(rename = "bt")]
    base_time_s: Option<f64>,
    #[serde(rename = "bu")]
    base_unit: Option<Text<'j>>,
    #[serde(rename = "bv")]
    base_value: Option<f64>,
    #[serde(rename = "bs")]
    base_sum: Option<f64>,
    #[serde(rename = "bver")]
    version: Option<u64>,
    #[serde(rename = "n")]
    name: Option<Text<'j>>,
    #[serde(rename = "u")]
    unit: Option<Text<'j>>,
    #[serde(rename = "v")]
    number: Option<&'j RawValue>,
    #[serde(rename = "vs")]
    string: Option<&'j RawValue>,
    #[serde(rename = "vb")]
    boolean: Option<&'j RawValue>,
    #[serde(rename = "s")]
    sum: Option<&'j RawValue>,
    #[serde(rename = "t")]
    time_s: Option<f64>,
}

/// The base fields that are in effect.
#[derive(Default)]
struct Base<'j> {
    name: Option<Text<'j>>,
    unit: Option<Text<'j>>,
    time_s: f64,
    value: f64,
    sum: f64,
}

/// Returns the records of the JSON array `data`, or `None` if it is not a pack.
pub fn parse_pack<'j>(data: &'j str, content_type: &str) -> Option<Vec<&'j RawValue>> {
    let mut records = json::parse_array(data);
    // One more than fits lets the walk notice that it leaves readings out.
    records.truncate(READINGS_MAX + 1);
    let is_declared = CONTENT_TYPES.iter().any(|known| essence(content_type).eq_ignore_ascii_case(known));
    // MQTT 3 has no content type, so a pack is also recognized by its labels.
    if is_declared || has_senml_labels(&records) { Some(records) } else { None }
}

/// Passes each value of a pack to `visit`. Relative times count from `event_time`.
pub fn resolve(
    records: &[&RawValue],
    event_time: Timestamp,
    mut visit: impl FnMut(Measurement),
) -> Result<(), UnknownRecordError> {
    let mut base = Base::default();
    for (index, json) in records.iter().enumerate() {
        let record = parse_record(json.get()).ok_or(UnknownRecordError { index })?;
        base = Base {
            name: record.base_name.or(base.name),
            unit: record.base_unit.or(base.unit),
            time_s: record.base_time_s.unwrap_or(base.time_s),
            value: record.base_value.unwrap_or(base.value),
            sum: record.base_sum.unwrap_or(base.sum),
        };
        let name = format!("{}{}", text(&base.name), text(&record.name));
        let time_s = base.time_s + record.time_s.unwrap_or(0.0);
        let time = resolve_time(time_s, event_time).unwrap_or(event_time);

        if let Some(sum) = record.sum.and_then(|sum| add_base(base.sum, sum)) {
            // A sum is the integral over time, so the record's unit does not apply to it.
            visit(Measurement { name: format!("{name}.sum"), unit: None, time, json: sum });
        }
        let number = record.number.and_then(|number| add_base(base.value, number));
        let state = record.boolean.or(record.string).map(|state| state.get().to_owned());
        if let Some(json) = number.or(state) {
            let unit = record.unit.as_ref().or(base.unit.as_ref());
            visit(Measurement { name, unit: unit.map(|Text(unit)| unit.to_string()), time, json });
        }
    }
    Ok(())
}

fn has_senml_labels(records: &[&RawValue]) -> bool {
    let objects: Vec<Object<'_>> = records.iter().filter_map(|record| Object::parse(record.get())).collect();
    let has_base_name = objects.iter().any(|record| record.has("bn"));
    let has_name = objects.iter().any(|record| record.has("n"));
    let has_only_known_labels = objects.iter().flat_map(Object::keys).all(|label| LABELS.contains(&label));
    has_base_name || (has_name && has_only_known_labels)
}

/// Returns `None` if the record cannot be understood.
fn parse_record(json: &str) -> Option<Record<'_>> {
    // A label that ends with an underscore is an extension that the reader must understand (§4.4).
    let needs_extension = Object::parse(json)?.keys().any(|label| label.ends_with('_'));
    if needs_extension {
        return None;
    }
    let record: Record<'_> = serde_json::from_str(json).ok()?;
    if record.version.is_some_and(|version| version > VERSION) {
        return None;
    }
    Some(record)
}

/// Returns the sum as JSON text. Without a base, the value stays as it was sent, digit for digit.
fn add_base(base: f64, value: &RawValue) -> Option<String> {
    if base == 0.0 {
        return Some(value.get().to_owned());
    }
    let number: f64 = value.get().parse().ok()?;
    Some((base + number).to_string())
}

/// Returns `None` for a time that no event can have.
fn resolve_time(time_s: f64, event_time: Timestamp) -> Option<Timestamp> {
    let time_us = (time_s * 1e6).round() as i64;
    if time_s >= ABSOLUTE_S_MIN {
        return Timestamp::event_time(time_us, NS_PER_US);
    }
    let offset_ns = time_us.checked_mul(NS_PER_US)?;
    let unix_ns = event_time.unix_ns().checked_add(offset_ns)?;
    Timestamp::event_time(unix_ns, 1)
}
