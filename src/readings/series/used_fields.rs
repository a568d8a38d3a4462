//! Removes the fields from which a mapping has taken an event's names or time, because they measure nothing. `[pure]`

use std::borrow::Cow;

use super::EventView;
use super::json::{self, Object, Text};
use super::walk::DEPTH_MAX;

/// Maximum number of fields to remove, each of which costs a pass over the data. No mapping has more.
const FIELDS_MAX: usize = 32;

/// Pairs of keys by which a format is recognized. The first stays, and gives no reading in that format.
const FORMAT_KEYS: [(&str, &str); 2] = [("ts", "values"), ("measurement", "fields")];

/// Returns the JSON text `data` without the fields that the event's attribute `tgusedfields` lists.
pub fn remove<'j>(data: &'j str, event: &EventView<'_>) -> Cow<'j, str> {
    let mut data = Cow::Borrowed(data);
    let Some(Text(pointers)) = &event.extensions.tgusedfields else { return data };
    let pointers: Vec<Text<'_>> = serde_json::from_str(pointers).unwrap_or_default();
    for Text(pointer) in pointers.iter().take(FIELDS_MAX) {
        let path: Vec<String> =
            pointer.split('/').skip(1).map(|key| key.replace("~1", "/").replace("~0", "~")).collect();
        if path.len() <= DEPTH_MAX
            && let Some(rest) = without(&data, &path)
        {
            data = Cow::Owned(rest);
        }
    }
    data
}

/// Returns `None` if `json` has nothing to remove at `path`.
fn without(json: &str, path: &[String]) -> Option<String> {
    let (first, deeper) = path.split_first()?;
    match Object::parse(json) {
        Some(object) => object_without(&object, first, deeper),
        None => array_without(json, first.parse().ok()?, deeper),
    }
}

fn object_without(object: &Object<'_>, wanted: &str, deeper: &[String]) -> Option<String> {
    if FORMAT_KEYS.iter().any(|&(key, partner)| key == wanted && object.has(partner)) {
        return None;
    }
    let member = |key: &str, value: &str| format!("{}:{value}", serde_json::Value::from(key));
    let mut members = Vec::new();
    for (key, value) in object.fields() {
        if key != wanted {
            members.push(member(key, value));
        } else if !deeper.is_empty() {
            members.push(member(key, &without(value, deeper)?));
        }
    }
    Some(format!("{{{}}}", members.join(",")))
}

fn array_without(json: &str, index: usize, deeper: &[String]) -> Option<String> {
    let mut elements: Vec<Cow<'_, str>> = json::parse_array(json).into_iter().map(|raw| raw.get().into()).collect();
    let element = elements.get_mut(index)?;
    // An empty array has no readings, and the later elements keep their positions.
    *element = if deeper.is_empty() { "[]".into() } else { without(element, deeper)?.into() };
    Some(format!("[{}]", elements.join(",")))
}
