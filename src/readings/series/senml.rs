//! Resolves the records of a SenML pack into values with full names and times (RFC 8428 §4.6). `[pure]`
//!
//! A pack is a JSON array of records. A *base field* applies to its own record and to all later ones, until another
//! record replaces it.
//!
//! Two other shapes count as packs: a single record, and `{"bn":…,"e":[…]}` from the drafts of SenML, which LwM2M 1.0
//! uses.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::value::RawValue;

use super::json::{self, Object, Text, text};
use super::walk::{NAME_BYTES_MAX, READINGS_MAX};
use tidegate_common::event::Timestamp;
use tidegate_common::event::data::essence;
use tidegate_common::sys::text::truncate;

const CONTENT_TYPES: [&str; 2] = ["application/senml+json", "application/sensml+json"];
/// All keys that the RFC defines for a record, the string of the drafts, and LwM2M's object links.
const LABELS: [&str; 18] =
    ["bn", "bt", "bu", "bv", "bs", "bver", "n", "u", "v", "vs", "vb", "vd", "s", "t", "ut", "sv", "ov", "vlo"];
const VALUE_LABELS: [&str; 5] = ["v", "vs", "vb", "vd", "s"];
/// The keys of the object around the records in the drafts.
const DRAFT_LABELS: [&str; 5] = ["bn", "bt", "bu", "ver", "e"];

/// The version of RFC 8428. A reader must not use a pack of a later one (§4.4).
const VERSION: u64 = 10;

/// A time below 2^28 seconds is relative to the present (§4.5.3).
const ABSOLUTE_S_MIN: f64 = 268_435_456.0;
const NS_PER_US: i64 = 1000;

/// The JSON texts of the records.
pub struct Pack<'j> {
    /// The object that has the base fields in the drafts.
    head: Option<&'j str>,
    records: Vec<&'j str>,
}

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
    base_value: Option<BaseValue>,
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
    #[serde(rename = "vs", alias = "sv")]
    string: Option<&'j RawValue>,
    #[serde(rename = "vb")]
    boolean: Option<&'j RawValue>,
    #[serde(rename = "s")]
    sum: Option<&'j RawValue>,
    #[serde(rename = "t")]
    time_s: Option<f64>,
}

/// The meanings of the label `bv`.
#[derive(Clone, Copy, Deserialize)]
#[serde(untagged)]
enum BaseValue {
    Number(f64),
    /// The record's own value, in the drafts.
    DraftBoolean(bool),
}

/// The base fields that are in effect.
#[derive(Default)]
struct Base<'j> {
    name: Option<Text<'j>>,
    unit: Option<Text<'j>>,
    time_s: f64,
    value: f64,
    sum: Option<f64>,
}

impl<'j> Pack<'j> {
    /// Returns `None` if `data` is not SenML. `root` is the same data as an object.
    pub fn parse(data: &'j str, root: Option<&Object<'j>>, content_type: &str) -> Option<Self> {
        let is_declared = || CONTENT_TYPES.iter().any(|known| essence(content_type).eq_ignore_ascii_case(known));
        let Some(root) = root else {
            let records = parse_records(data);
            // MQTT 3 has no content type, so a pack is also recognized by its labels.
            return (is_declared() || has_senml_labels(&records)).then_some(Self { head: None, records });
        };
        if let Some(entries) = root.get("e").filter(|_| root.keys().all(|label| DRAFT_LABELS.contains(&label))) {
            let records = parse_records(entries);
            let has_base_name = root.has("bn") && json::is_array_of_objects(entries);
            return (has_base_name || has_senml_labels(&records)).then_some(Self { head: Some(data), records });
        }
        let is_named = root.get_string("n").is_some() || root.get_string("bn").is_some();
        let is_record = is_named
            && root.first_key_of(&VALUE_LABELS).is_some()
            && (is_declared() || root.keys().all(|label| LABELS.contains(&label)))
            && parse_record(data).is_some();
        is_record.then(|| Self { head: None, records: vec![data] })
    }

    /// Passes each value to `visit`. Relative times count from `event_time`.
    pub fn resolve(&self, event_time: Timestamp, visit: impl FnMut(Measurement)) -> Result<(), UnknownRecordError> {
        let mut measurements = Vec::new();
        let resolved = self.collect(event_time, &mut measurements);
        tell_units_apart(&mut measurements);
        measurements.into_iter().for_each(visit);
        resolved
    }

    fn collect(&self, event_time: Timestamp, measurements: &mut Vec<Measurement>) -> Result<(), UnknownRecordError> {
        let mut base = Base::default();
        if let Some(head) = self.head {
            base.update(&mut parse_record(head).ok_or(UnknownRecordError { index: 0 })?);
        }
        for (index, json) in self.records.iter().enumerate() {
            let mut record = parse_record(json).ok_or(UnknownRecordError { index })?;
            base.update(&mut record);
            let name = format!("{}{}", start_of(&base.name), start_of(&record.name));
            let time_s = base.time_s + record.time_s.unwrap_or(0.0);
            let time = resolve_time(time_s, event_time).unwrap_or(event_time);

            let number = record.number.and_then(|number| add_base(base.value, number));
            let value = number.or_else(|| record.state());
            let sum = match record.sum {
                Some(sum) => add_base(base.sum.unwrap_or(0.0), sum),
                // A missing sum counts as 0 (§4.5.4), unless the record only sets base fields.
                None => base.sum.filter(|_| value.is_some() || record.name.is_some()).map(|sum| sum.to_string()),
            };
            if let Some(json) = sum {
                // A sum is the integral over time, so the record's unit does not apply to it.
                measurements.push(Measurement { name: format!("{name}.sum"), unit: None, time, json });
            }
            if let Some(json) = value {
                let unit = record.unit.as_ref().or(base.unit.as_ref()).map(|Text(unit)| cut(unit).to_owned());
                measurements.push(Measurement { name, unit, time, json });
            }
        }
        Ok(())
    }
}

impl<'j> Base<'j> {
    /// Takes over the base fields that `record` sets.
    fn update(&mut self, record: &mut Record<'j>) {
        self.name = record.base_name.take().or(self.name.take());
        self.unit = record.base_unit.take().or(self.unit.take());
        self.time_s = record.base_time_s.unwrap_or(self.time_s);
        self.sum = record.base_sum.or(self.sum);
        if let Some(BaseValue::Number(value)) = record.base_value {
            self.value = value;
        }
    }
}

impl Record<'_> {
    /// Returns the JSON text of a boolean or a string.
    fn state(&self) -> Option<String> {
        if let Some(BaseValue::DraftBoolean(boolean)) = self.base_value {
            return Some(boolean.to_string());
        }
        self.boolean.or(self.string).map(|state| state.get().to_owned())
    }
}

/// Adds the unit to each name that has several units in the pack, as in the RFC's example of humidity and position
/// (§5.1.3).
fn tell_units_apart(measurements: &mut [Measurement]) {
    let mut first_units = BTreeMap::new();
    let mut shared_names = BTreeSet::new();
    for measurement in measurements.iter() {
        let Some(unit) = &measurement.unit else { continue };
        if *first_units.entry(&measurement.name).or_insert(unit) != unit {
            shared_names.insert(measurement.name.clone());
        }
    }
    for measurement in measurements {
        if let Some(unit) = measurement.unit.as_ref().filter(|_| shared_names.contains(&measurement.name)) {
            measurement.name.push_str(&format!("{{unit={unit}}}"));
        }
    }
}

fn start_of<'t>(name: &'t Option<Text<'_>>) -> &'t str {
    cut(text(name))
}

/// Shortens a text that each record of a pack may repeat. A name that is cut is still too long for a series.
fn cut(text: &str) -> &str {
    truncate(text, 2 * NAME_BYTES_MAX)
}

fn parse_records(array: &str) -> Vec<&str> {
    // One more than fits lets the walk notice that it leaves readings out.
    json::parse_array(array).into_iter().take(READINGS_MAX + 1).map(RawValue::get).collect()
}

fn has_senml_labels(records: &[&str]) -> bool {
    let objects: Vec<Object<'_>> = records.iter().filter_map(|record| Object::parse(record)).collect();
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
