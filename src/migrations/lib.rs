//! Converts what earlier releases have stored on a gateway, and the episodes that both sides store. The server's other
//! migrations are in `tidegate-cloud-migrations`. `[pure]`
//!
//! docs/reference/formats.md says which release has which *data format*. A migration changes JSON of one data format into
//! that of the next, and leaves newer JSON as it is. It uses none of the program's types, because those go on changing.
//!
//! A state file is converted in memory when its owner loads it. The owner's next save replaces the old file atomically,
//! so neither a kill nor a full disk can leave half a migration.

use serde::de::DeserializeOwned;
use serde_json::Value;

pub mod episode;
pub mod gateway;

/// Changes a value of an earlier data format into the current one.
pub type Migration = fn(&mut Value);

/// Parses `json`. Only if that fails, it applies `migration` and tries again.
pub fn read<T: DeserializeOwned>(json: &[u8], migration: Migration) -> serde_json::Result<T> {
    serde_json::from_slice(json).or_else(|_| serde_json::from_slice(&apply(json, migration)?))
}

/// Returns `json` in the current data format.
pub fn apply(json: &[u8], migration: Migration) -> serde_json::Result<Vec<u8>> {
    let mut value = serde_json::from_slice(json)?;
    migration(&mut value);
    serde_json::to_vec(&value)
}

/// Calls `change` for each value at `path`, such as `devices/*/series`. A `*` stands for each item or field.
pub fn for_each(value: &mut Value, path: &str, change: &mut dyn FnMut(&mut Value)) {
    if path.is_empty() {
        return change(value);
    }
    let (name, rest) = path.split_once('/').unwrap_or((path, ""));
    let children: Vec<&mut Value> = match value {
        Value::Array(items) if name == "*" => items.iter_mut().collect(),
        Value::Object(fields) if name == "*" => fields.values_mut().collect(),
        Value::Object(fields) => fields.get_mut(name).into_iter().collect(),
        _ => Vec::new(),
    };
    for child in children {
        for_each(child, rest, change);
    }
}

/// Removes a field from an object, and returns its value.
pub fn take(object: &mut Value, name: &str) -> Option<Value> {
    object.as_object_mut()?.remove(name)
}

/// Gives an object a field, unless it has that already.
pub fn add(object: &mut Value, name: &str, value: impl Into<Value>) {
    if let Some(fields) = object.as_object_mut() {
        fields.entry(name).or_insert_with(|| value.into());
    }
}
