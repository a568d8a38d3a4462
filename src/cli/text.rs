//! Formats counts and JSON fields for command output. [pure]

use serde_json::Value;

/// Formats a count with its noun, such as "1 error" or "2 errors".
pub fn pluralize(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// Returns the string field `key` of a JSON object, or an empty string if there is none.
pub fn text(value: &Value, key: &str) -> String {
    value[key].as_str().unwrap_or_default().to_owned()
}
