//! Walks through an event's JSON data, and turns each plain value into a reading named after its path. [pure]

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::json::{self, Object};
use super::{Reading, Value};
use crate::store::stored::{StoredEvent, Text};
use tidegate_common::event::Timestamp;
use tidegate_config::series::SeriesRule;

/// Maximum number of readings of one event.
pub const READINGS_MAX: usize = 2000;
/// Data that is nested deeper is a document, not a quantity.
pub const DEPTH_MAX: usize = 6;
/// A longer array of unnamed values is a waveform, not a set of quantities.
const UNNAMED_ELEMENTS_MAX: usize = 8;
/// Fields with longer names are left out.
const NAME_BYTES_MAX: usize = 250;

/// The keys of a quantity that describes itself. The short ones are those of SenML.
const NAME_KEYS: [&str; 2] = ["name", "n"];
const UNIT_KEYS: [&str; 2] = ["unit", "u"];
const VALUE_KEYS: [&str; 4] = ["value", "v", "vb", "vs"];
/// The keys that only describe a quantity, and give no readings of their own.
const DESCRIPTION_KEYS: [&str; 6] = ["name", "n", "unit", "u", "bn", "bt"];

/// A position in the data. `name`, `time` and `unit` apply to the next value that is visited.
pub struct Walk<'w, 'j> {
    pub name: String,
    pub time: Timestamp,
    pub unit: Option<String>,
    /// The preset's rule for this type of event.
    pub rule: Option<&'static SeriesRule>,
    /// The whole data, if it is an object.
    root: Option<&'w Object<'j>>,
    declared_units: Option<DeclaredUnits>,
    readings_left: usize,
    visit: &'w mut dyn FnMut(Reading<'_>),
}

impl<'w, 'j> Walk<'w, 'j> {
    pub fn new(
        event: &StoredEvent<'_>,
        time: Timestamp,
        rule: Option<&'static SeriesRule>,
        root: Option<&'w Object<'j>>,
        visit: &'w mut dyn FnMut(Reading<'_>),
    ) -> Self {
        let declared_units = DeclaredUnits::of(event);
        Self { name: String::new(), time, unit: None, rule, root, declared_units, readings_left: READINGS_MAX, visit }
    }

    /// Appends `part` to the name. The caller truncates the name again when it leaves that part of the data.
    pub fn push_name(&mut self, separator: char, part: &str) {
        if !self.name.is_empty() {
            self.name.push(separator);
        }
        self.name.push_str(part);
    }

    /// Passes on the readings in the JSON text of one value. `depth` counts the objects and arrays around it.
    pub fn visit_value(&mut self, json: &str, depth: usize) {
        if self.readings_left == 0 || depth > DEPTH_MAX || self.name.len() > NAME_BYTES_MAX {
            return;
        }
        match json.as_bytes().first() {
            Some(b'{') => {
                if let Some(object) = Object::parse(json) {
                    self.visit_object(&object, depth);
                }
            }
            Some(b'[') => self.visit_array(json, depth),
            Some(b'"') => {
                if let Some(string) = json::parse_string(json) {
                    let text = string.trim();
                    self.emit(text, Value::of_string(text));
                }
            }
            _ => self.emit(json, Value::of_literal(json)),
        }
    }

    pub fn visit_object(&mut self, object: &Object<'_>, depth: usize) {
        // ThingsBoard's format: {"ts":…,"values":{…}}.
        if let Some(time) = object.get_time("ts")
            && let Some(values) = object.get("values")
        {
            let outer_time = std::mem::replace(&mut self.time, time);
            self.visit_value(values, depth + 1);
            self.time = outer_time;
            return;
        }
        match Quantity::parse(object, &self.name) {
            Some(quantity) => self.visit_quantity(object, &quantity, depth),
            None => {
                for (key, value) in object.fields() {
                    self.visit_field(key, value, depth);
                }
            }
        }
    }

    /// Visits the value under the quantity's name, and further fields, such as a quality, below that name.
    fn visit_quantity(&mut self, object: &Object<'_>, quantity: &Quantity<'_>, depth: usize) {
        let outer_length = self.name.len();
        if let Some(name) = &quantity.name {
            self.push_name('.', name);
        }
        for (key, value) in object.fields() {
            if key == quantity.value_key {
                self.unit = quantity.unit.as_deref().map(str::to_owned);
                self.visit_value(value, depth + 1);
                self.unit = None;
            } else if !DESCRIPTION_KEYS.contains(&key) {
                self.visit_field(key, value, depth);
            }
        }
        self.name.truncate(outer_length);
    }

    fn visit_field(&mut self, key: &str, value: &str, depth: usize) {
        let outer_length = self.name.len();
        self.push_name('.', key);
        self.visit_value(value, depth + 1);
        self.name.truncate(outer_length);
        self.unit = None;
    }

    fn visit_array(&mut self, json: &str, depth: usize) {
        let elements = json::parse_array(json);
        let outer_length = self.name.len();
        for (index, element) in elements.iter().enumerate().take(READINGS_MAX) {
            if is_independent_of_position(element.get()) {
                self.visit_value(element.get(), depth + 1);
            } else if elements.len() <= UNNAMED_ELEMENTS_MAX {
                self.name.push_str(&format!("[{index}]"));
                self.visit_value(element.get(), depth + 1);
                self.name.truncate(outer_length);
            }
        }
    }

    /// Passes on a reading, unless the preset's rule leaves this field out.
    fn emit(&mut self, text: &str, value: Value) {
        let series = match self.rule {
            Some(rule) => rule.name(&self.name),
            None => Some(self.name.as_str()),
        };
        let Some(series) = series else { return };

        let preset_unit = self.rule.and_then(|rule| rule.unit(series));
        // In a preset, the unit `$NAME` stands for the value of the field NAME.
        let unit = if let Some(field) = preset_unit.and_then(|unit| unit.strip_prefix('$')) {
            self.root.and_then(|root| unit_in_field(root, field))
        } else {
            let declared_unit = self.declared_units.as_ref().and_then(|units| units.get(series));
            self.unit.as_deref().or(declared_unit).or(preset_unit).map(Cow::Borrowed)
        };
        self.readings_left -= 1;
        (self.visit)(Reading { series, unit: unit.as_deref(), time: self.time, text, value });
    }
}

/// An object that describes its own value, as in `{"name":"t","value":20,"unit":"°C"}`.
struct Quantity<'j> {
    name: Option<Cow<'j, str>>,
    unit: Option<Cow<'j, str>>,
    value_key: &'static str,
}

impl<'j> Quantity<'j> {
    /// `path` is the name under which the object was found. An object with a path and a unit needs no name.
    fn parse(object: &Object<'j>, path: &str) -> Option<Self> {
        let name = object.first_key_of(&NAME_KEYS).and_then(|key| object.get_string(key));
        let unit = object.first_key_of(&UNIT_KEYS).and_then(|key| object.get_string(key));
        let is_described = name.is_some() || (unit.is_some() && !path.is_empty());
        if !is_described {
            return None;
        }
        let value_key = object.first_key_of(&VALUE_KEYS)?;
        Some(Self { name, unit, value_key })
    }
}

/// The units that the event's attribute `tgunits` states, by series.
struct DeclaredUnits(BTreeMap<String, String>);

impl DeclaredUnits {
    fn of(event: &StoredEvent<'_>) -> Option<Self> {
        let Text(json) = event.extensions.tgunits.as_ref()?;
        serde_json::from_str(json).ok().map(Self)
    }

    fn get(&self, series: &str) -> Option<&str> {
        if self.0.is_empty() {
            // `{}` states that no value has a unit.
            return Some("");
        }
        self.0.get(series).map(String::as_str)
    }
}

/// Returns whether an array's element has its own name or time, so that its index does not belong in the name.
fn is_independent_of_position(element: &str) -> bool {
    let Some(object) = Object::parse(element) else { return false };
    let has_name = object.first_key_of(&NAME_KEYS).is_some() && object.first_key_of(&VALUE_KEYS).is_some();
    let has_time = object.has("ts") && object.has("values");
    has_name || has_time
}

/// Returns the unit that a field such as Tasmota's `TempUnit` states.
fn unit_in_field<'j>(root: &Object<'j>, field: &'static str) -> Option<Cow<'j, str>> {
    let unit = root.get_string(field)?;
    match &*unit {
        "C" => Some("°C".into()),
        "F" => Some("°F".into()),
        _ => Some(unit),
    }
}
