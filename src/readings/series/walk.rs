//! Walks through an event's JSON data, and turns each plain value into a reading named after its path. `[pure]`

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::description::{self, Description};
use super::event::Placement;
use super::json::{self, Object, Text};
use super::preset::PresetRule;
use super::taken_names::TakenNames;
use super::{EventView, ROOT_DEPTH, Reading, Value};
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

/// The list in which Milesight's devices send stored samples of their live series. Any other list of samples gives its
/// name to their series, because two lists may have the same fields.
const STORED_SAMPLES_KEY: &str = "history";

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
    pub is_historical: bool,
    pub unit: Option<String>,
    /// The preset's rule for this type of event.
    pub rule: Option<&'static PresetRule>,
    /// Only the readings of these series are passed on. The others still count toward the limits.
    pub wanted: Wanted<'w>,
    /// The first part of the data that was left out.
    pub omission: Option<Omission>,
    pub taken_names: TakenNames,
    /// Whether the shape of the data rules out equal names, so that nothing needs to remember them.
    has_distinct_names: bool,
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
            is_historical: false,
            unit: None,
            rule,
            wanted: Wanted::All,
            omission: None,
            taken_names: TakenNames::default(),
            has_distinct_names: false,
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

    /// Visits data that has no fields.
    pub fn visit_single_value(&mut self, json: &str) {
        self.has_distinct_names = !json.starts_with(['[', '{'])
            && self.taken_names.is_empty()
            && !self.rule.is_some_and(PresetRule::renames_fields);
        self.visit_value(json, ROOT_DEPTH);
    }

    pub fn visit_object(&mut self, object: &Object<'_>, depth: usize) {
        if let Some(quantity) = Description::of_quantity(object, &self.prefix, &self.name) {
            self.visit_described(object, &quantity, depth);
        } else if let Some(id) = self.rule.and_then(|rule| rule.probe_id(object)).filter(|_| depth > ROOT_DEPTH) {
            let name = without_number(&self.name).to_owned();
            let numbered_name = std::mem::replace(&mut self.name, name);
            self.visit_described(object, &Description { identifiers: vec![id], ..Description::default() }, depth);
            self.name = numbered_name;
        } else {
            if depth == ROOT_DEPTH {
                self.has_distinct_names = object.is_flat()
                    && self.taken_names.is_empty()
                    && !self.rule.is_some_and(PresetRule::renames_fields);
            }
            for (key, value) in object.fields() {
                self.visit_field(key, value, depth);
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

    /// Visits the main value under the object's own name, and further fields, such as a quality, below that name.
    fn visit_described(&mut self, object: &Object<'_>, description: &Description<'_>, depth: usize) {
        let outer_length = self.name.len();
        let outer_time = self.time;
        if let Some((_, name)) = &description.name {
            self.push_name('.', name);
        }
        description.append_identifiers(&mut self.name);
        self.time = description.time.map_or(outer_time, |(_, time)| time);
        for (key, value) in object.fields() {
            if Some(key) == description.value_key {
                let unit = description.unit.as_ref().map(|(_, unit)| unit.clone());
                // Only a preset knows that its product means neither coulombs nor farads.
                self.unit = if self.rule.is_some() { unit.map(with_degree_sign) } else { unit }.map(Cow::into_owned);
                self.visit_value(if description::is_declared_invalid(object) { "null" } else { value }, depth + 1);
                self.unit = None;
            } else if !description.includes(key) {
                self.visit_field(key, value, depth);
            }
        }
        self.time = outer_time;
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
        let is_positional = self.rule.is_some_and(|rule| rule.selects_by_position(&self.name));
        for (index, element) in elements.iter().enumerate().take(READINGS_MAX + 1) {
            let item = Object::parse(element.get());
            if !is_positional && item.as_ref().is_some_and(|item| self.visit_identified_item(item, depth + 1)) {
                continue;
            }
            if elements.len() <= UNNAMED_ELEMENTS_MAX {
                // Writing to a String cannot fail.
                let _ = write!(self.name, "[{index}]");
                match &item {
                    Some(item) => self.visit_object(item, depth + 1),
                    None => self.visit_value(element.get(), depth + 1),
                }
                self.name.truncate(outer_length);
            } else if self.omission.is_none() {
                self.omit(Omission::LongArray { name: self.name.clone(), elements: elements.len() });
            }
        }
    }

    /// Visits an item of a list, unless only its position identifies it. Returns whether it has visited the item.
    fn visit_identified_item(&mut self, item: &Object<'_>, depth: usize) -> bool {
        if let Some(owner) = owner_of_stored_samples(&self.name)
            && let Some(sample) = Description::of_stored_sample(item)
        {
            let list_name = self.name.split_off(owner.len());
            self.visit_described(item, &sample, depth);
            self.name.push_str(&list_name);
        } else if let Some(description) = Description::of_item(item) {
            self.visit_described(item, &description, depth);
        } else if let Some(sample) = Description::of_sample(item, &with_prefix(&self.prefix, &self.name)) {
            self.visit_described(item, &sample, depth);
        } else {
            return false;
        }
        true
    }

    /// Passes on a reading, unless the preset's rule leaves this field out. `interpret` gives the value of `text`.
    fn emit(&mut self, text: &str, interpret: impl FnOnce(&str) -> Value) {
        let series = match self.rule {
            Some(rule) => rule.name(&self.name),
            None => Some(self.name.as_str()),
        };
        let Some(series) = series else { return };
        self.readings_left -= 1;
        let mut full_name = with_prefix(&self.prefix, series);
        if !self.has_distinct_names {
            full_name = self.taken_names.take(full_name, self.time);
        }
        if full_name.len() > NAME_BYTES_MAX {
            self.omit(Omission::LongName);
            return;
        }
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
        (self.visit)(Reading {
            series: &full_name,
            unit: unit.as_deref(),
            time,
            time_quality,
            is_historical: self.is_historical,
            text,
            value,
        });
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
    let separator = if name.is_empty() || name.starts_with(['[', '{']) { "" } else { "." };
    Cow::Owned(format!("{prefix}{separator}{name}"))
}

/// Returns the path of the object around the list `path`, if that list has stored samples.
fn owner_of_stored_samples(path: &str) -> Option<&str> {
    let start = path.strip_suffix(STORED_SAMPLES_KEY)?;
    if start.is_empty() { Some(start) } else { start.strip_suffix('.') }
}

/// Returns `DS18B20` for `DS18B20-2` and `DS18B20_2`.
fn without_number(name: &str) -> &str {
    name.trim_end_matches(|last: char| last.is_ascii_digit()).strip_suffix(['-', '_']).unwrap_or(name)
}

/// Returns the unit that a field such as Tasmota's `TempUnit` states.
fn unit_in_field<'j>(root: &Object<'j>, field: &'static str) -> Option<Cow<'j, str>> {
    root.get_string(field).map(with_degree_sign)
}

fn with_degree_sign(unit: Cow<'_, str>) -> Cow<'_, str> {
    match &*unit {
        "C" => "°C".into(),
        "F" => "°F".into(),
        _ => unit,
    }
}
