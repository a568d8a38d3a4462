//! Walks through an event's JSON data, and turns each plain value into a reading named after its path. `[pure]`

use std::borrow::Cow;
use std::collections::BTreeMap;

use super::event::Placement;
use super::json::{self, Object, Text};
use super::preset::PresetRule;
use super::{EventView, Reading, Value};
use tidegate_common::event::Timestamp;
use tidegate_common::event::pattern::matches;

/// Maximum number of readings of one event.
pub const READINGS_MAX: usize = 2000;
/// Data that is nested deeper is a document, not a quantity.
pub const DEPTH_MAX: usize = 6;
/// A longer array of unnamed values is a waveform, not a set of quantities.
const UNNAMED_ELEMENTS_MAX: usize = 100;
/// Fields with longer names are left out.
pub const NAME_BYTES_MAX: usize = 250;

/// The keys of a quantity that describes itself. The short ones are those of SenML.
const NAME_KEYS: [&str; 2] = ["name", "n"];
const UNIT_KEYS: [&str; 2] = ["unit", "u"];
const VALUE_KEYS: [&str; 4] = ["value", "v", "vb", "vs"];
/// The keys that only describe a quantity, and give no readings of their own.
const DESCRIPTION_KEYS: [&str; 6] = ["name", "n", "unit", "u", "bn", "bt"];

/// A part of an event that gives no readings. The stored event keeps it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Omission {
    LongArray {
        name: String,
        elements: usize,
    },
    DeepField {
        name: String,
    },
    LongName,
    TooManyReadings,
    /// `number` counts from 1.
    SenmlRecord {
        number: usize,
    },
    InvalidSummary,
    Unsummarized {
        readings: u64,
    },
}

impl std::fmt::Display for Omission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::LongArray { name, elements } => {
                write!(f, "the array {name:?} has {elements} values, and the limit is {UNNAMED_ELEMENTS_MAX}")
            }
            Self::DeepField { name } => write!(f, "the field {name:?} is more than {DEPTH_MAX} levels deep"),
            Self::LongName => write!(f, "a field's name has more than {NAME_BYTES_MAX} bytes"),
            Self::TooManyReadings => write!(f, "an event has more than {READINGS_MAX} readings"),
            Self::SenmlRecord { number } => {
                write!(f, "record {number} of a SenML pack is not valid, and ends the pack")
            }
            Self::InvalidSummary => write!(f, "a summary is not valid"),
            Self::Unsummarized { readings } => {
                write!(f, "a summary lacks {readings} readings, because the gateway has too many series")
            }
        }
    }
}

/// A choice of series.
#[derive(Clone, Copy, Debug)]
pub enum Wanted<'p> {
    All,
    Named(&'p str),
    /// A pattern in which `*` matches any characters.
    Matching(&'p str),
}

impl<'p> Wanted<'p> {
    /// Returns the series that match `pattern`, or all if there is none.
    pub fn of(pattern: Option<&'p str>) -> Self {
        match pattern {
            None => Self::All,
            Some(pattern) if pattern.contains('*') => Self::Matching(pattern),
            Some(name) => Self::Named(name),
        }
    }

    pub(super) fn includes(self, series: &str) -> bool {
        match self {
            Self::All => true,
            Self::Named(name) => name == series,
            Self::Matching(pattern) => matches(pattern, series),
        }
    }
}

/// A position in the data. `name`, `time` and `unit` apply to the next value that is visited.
pub struct Walk<'w, 'j> {
    /// What the names of all series start with. The preset's rule does not see it.
    pub prefix: String,
    pub name: String,
    pub time: Timestamp,
    pub unit: Option<String>,
    /// The preset's rule for this type of event.
    pub rule: Option<&'static PresetRule>,
    /// Only the readings of these series are passed on. The others still count toward the limits.
    pub wanted: Wanted<'w>,
    /// The first part of the data that was left out.
    pub omission: Option<Omission>,
    placement: Placement,
    /// The whole data, if it is an object.
    root: Option<&'w Object<'j>>,
    declared_units: Option<DeclaredUnits>,
    readings_left: usize,
    visit: &'w mut dyn FnMut(Reading<'_>),
}

impl<'w, 'j> Walk<'w, 'j> {
    pub fn new(
        event: &EventView<'_>,
        placement: Placement,
        rule: Option<&'static PresetRule>,
        root: Option<&'w Object<'j>>,
        visit: &'w mut dyn FnMut(Reading<'_>),
    ) -> Self {
        Self {
            prefix: String::new(),
            name: String::new(),
            time: event.time,
            unit: None,
            rule,
            wanted: Wanted::All,
            omission: None,
            placement,
            root,
            declared_units: DeclaredUnits::of(event),
            readings_left: READINGS_MAX,
            visit,
        }
    }

    pub fn omit(&mut self, omission: Omission) {
        self.omission.get_or_insert(omission);
    }

    pub fn has_name(&self) -> bool {
        !self.prefix.is_empty() || !self.name.is_empty()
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
        if let Some(omission) = self.exceeded_limit(depth) {
            self.omit(omission);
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
                let Some(string) = json::parse_string(json) else { return };
                let text = string.trim();
                if self.rule.is_some_and(|rule| rule.json_in_text.as_ref() == Some(&self.name)) {
                    if let Some(object) = Object::parse(text) {
                        self.visit_object(&object, depth);
                    }
                } else {
                    self.emit(text, Value::of_string);
                }
            }
            _ => self.emit(json, Value::of_literal),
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
        match Quantity::parse(object, &self.prefix, &self.name) {
            Some(quantity) => self.visit_quantity(object, &quantity, depth),
            None => {
                for (key, value) in object.fields() {
                    self.visit_field(key, value, depth);
                }
            }
        }
    }

    fn exceeded_limit(&self, depth: usize) -> Option<Omission> {
        if self.readings_left == 0 {
            Some(Omission::TooManyReadings)
        } else if self.prefix.len() + self.name.len() > NAME_BYTES_MAX {
            Some(Omission::LongName)
        } else if depth > DEPTH_MAX {
            Some(Omission::DeepField { name: self.name.clone() })
        } else {
            None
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
        for (index, element) in elements.iter().enumerate().take(READINGS_MAX + 1) {
            if is_independent_of_position(element.get()) {
                self.visit_value(element.get(), depth + 1);
            } else if elements.len() <= UNNAMED_ELEMENTS_MAX {
                self.name.push_str(&format!("[{index}]"));
                self.visit_value(element.get(), depth + 1);
                self.name.truncate(outer_length);
            } else if self.omission.is_none() {
                self.omit(Omission::LongArray { name: self.name.clone(), elements: elements.len() });
            }
        }
    }

    /// Passes on a reading, unless the preset's rule leaves this field out. `interpret` gives the value of `text`.
    fn emit(&mut self, text: &str, interpret: impl FnOnce(&str) -> Value) {
        let series = match self.rule {
            Some(rule) => rule.name(&self.name),
            None => Some(self.name.as_str()),
        };
        let Some(series) = series else { return };
        self.readings_left -= 1;
        let full_name = with_prefix(&self.prefix, series);
        if !self.wanted.includes(&full_name) {
            return;
        }

        let is_marker = self.rule.is_some_and(|rule| rule.is_no_value(&self.name, text, self.root));
        let value = if is_marker { Value::Missing } else { interpret(text) };
        // Some devices use a quantity's usual name for a setting such as "on".
        let preset_unit = self.rule.filter(|_| value != Value::State).and_then(|rule| rule.unit(&self.name));
        // In a preset, the unit `$NAME` stands for the value of the field NAME.
        let unit = if let Some(field) = preset_unit.and_then(|unit| unit.strip_prefix('$')) {
            self.root.and_then(|root| unit_in_field(root, field))
        } else {
            let declared_unit = self.declared_units.as_ref().and_then(|units| units.get(series));
            self.unit.as_deref().or(declared_unit).or(preset_unit).map(Cow::Borrowed)
        };
        let (time, time_quality) = self.placement.place(self.time);
        (self.visit)(Reading { series: &full_name, unit: unit.as_deref(), time, time_quality, text, value });
    }
}

/// An object that describes its own value, as in `{"name":"t","value":20,"unit":"°C"}`.
struct Quantity<'j> {
    name: Option<Cow<'j, str>>,
    unit: Option<Cow<'j, str>>,
    value_key: &'static str,
}

impl<'j> Quantity<'j> {
    /// `path` is the name under which the object was found. An object with a path and a unit needs no name, and neither
    /// does the whole data if a mapping has given it the name `prefix`.
    fn parse(object: &Object<'j>, prefix: &str, path: &str) -> Option<Self> {
        let name = object.first_key_of(&NAME_KEYS).and_then(|key| object.get_string(key));
        let unit = object.first_key_of(&UNIT_KEYS).and_then(|key| object.get_string(key));
        let is_named_by_mapping = path.is_empty() && !prefix.is_empty() && (unit.is_some() || object.has("value"));
        let is_described = name.is_some() || (unit.is_some() && !path.is_empty()) || is_named_by_mapping;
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
    fn of(event: &EventView<'_>) -> Option<Self> {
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

fn with_prefix<'n>(prefix: &str, name: &'n str) -> Cow<'n, str> {
    if prefix.is_empty() {
        return Cow::Borrowed(name);
    }
    let separator = if name.is_empty() || name.starts_with('[') { "" } else { "." };
    Cow::Owned(format!("{prefix}{separator}{name}"))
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
