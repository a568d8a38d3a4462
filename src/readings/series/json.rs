//! Parses JSON one level at a time, so that a bad value such as `1e999` spoils only its own field. [pure]

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::value::RawValue;

use tidegate_common::event::Timestamp;

const NS_PER_MS: i64 = 1_000_000;

/// A JSON string, which is borrowed unless it has escapes.
#[derive(Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct Text<'j>(#[serde(borrow)] pub Cow<'j, str>);

/// Returns the text, or an empty one.
pub fn text<'t>(text: &'t Option<Text<'_>>) -> &'t str {
    text.as_ref().map_or("", |text| &text.0)
}

/// A JSON object whose values are still JSON text.
#[derive(Deserialize)]
#[serde(transparent, bound(deserialize = "'de: 'j"))]
pub struct Object<'j>(BTreeMap<Text<'j>, &'j RawValue>);

impl<'j> Object<'j> {
    /// Returns `None` if `json` is not an object.
    pub fn parse(json: &'j str) -> Option<Self> {
        if !json.starts_with('{') {
            return None;
        }
        serde_json::from_str(json).ok()
    }

    /// Returns each key with the JSON text of its value, sorted by key.
    pub fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (&*key.0, value.get()))
    }

    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(|key| &*key.0)
    }

    pub fn has(&self, key: &'static str) -> bool {
        self.get(key).is_some()
    }

    /// Returns the first of `keys` that the object has.
    pub fn first_key_of(&self, keys: &[&'static str]) -> Option<&'static str> {
        keys.iter().copied().find(|key| self.has(key))
    }

    /// Returns the JSON text of a value.
    pub fn get(&self, key: &'static str) -> Option<&'j str> {
        let value: &'j RawValue = self.0.get(&Text(key.into()))?;
        Some(value.get())
    }

    pub fn get_string(&self, key: &'static str) -> Option<Cow<'j, str>> {
        parse_string(self.get(key)?)
    }

    pub fn get_object(&self, key: &'static str) -> Option<Self> {
        Self::parse(self.get(key)?)
    }

    /// Returns the value of the only field, if it is an object.
    pub fn only_object(&self) -> Option<Self> {
        let value: &'j RawValue = self.0.values().next().filter(|_| self.0.len() == 1)?;
        Self::parse(value.get())
    }

    /// Returns a time that is given in Unix milliseconds.
    pub fn get_time(&self, key: &'static str) -> Option<Timestamp> {
        let unix_ms = self.get(key)?.parse().ok()?;
        Timestamp::event_time(unix_ms, NS_PER_MS)
    }
}

/// Returns `None` if `json` is not a string.
pub fn parse_string(json: &str) -> Option<Cow<'_, str>> {
    if !json.starts_with('"') {
        return None;
    }
    let Text(text) = serde_json::from_str(json).ok()?;
    Some(text)
}

/// Returns whether `json` is an array that starts with an object.
pub fn is_array_of_objects(json: &str) -> bool {
    json.strip_prefix('[').is_some_and(|elements| elements.trim_ascii_start().starts_with('{'))
}

/// Returns no elements if `json` is not an array.
pub fn parse_array(json: &str) -> Vec<&RawValue> {
    serde_json::from_str(json).unwrap_or_default()
}
