//! Formats counts, times and JSON fields for command output.

use serde_json::Value;

use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::text::is_unprintable;

/// Formats a count with its noun, such as "1 error" or "2 errors".
pub fn pluralize(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// Returns the string field `key` of a JSON object, or an empty string if there is none.
pub fn text(value: &Value, key: &str) -> String {
    value[key].as_str().unwrap_or_default().to_owned()
}

/// Returns a short label for a configuration document, such as "version 12" or "fleet 12 + gateway 3".
///
/// Without a version, uses the start of the SHA-256. The gateway's own configuration is labeled "local".
pub fn document_label(document: &Value) -> String {
    if let Some(layers) = document["layers"].as_array().filter(|layers| layers.len() > 1) {
        let label = |layer: &Value| format!("{} {}", text(layer, "layer"), layer["version"]);
        return layers.iter().map(label).collect::<Vec<_>>().join(" + ");
    }
    match (document["version"].as_u64(), document["sha256"].as_str()) {
        (Some(version), _) => format!("version {version}"),
        (None, Some(sha256)) => sha256.chars().take(12).collect(),
        (None, None) => "local".to_owned(),
    }
}

/// Formats a timestamp as a human-readable age, such as "5 min ago", or "-" if it is unknown.
pub fn ago(time: &Value) -> String {
    let then = time.as_str().and_then(|text| Timestamp::parse(text).ok());
    let Some(then) = then else { return "-".to_owned() };
    let seconds = (Clock::system().unix_ms() - then.unix_ms()).max(0) / 1000;
    match seconds {
        0..120 => format!("{seconds} s ago"),
        120..7_200 => format!("{} min ago", seconds / 60),
        7_200..172_800 => format!("{} h ago", seconds / 3_600),
        _ => format!("{} d ago", seconds / 86_400),
    }
}

/// Replaces control characters, so that text from gateways and devices cannot control the terminal or forge output
/// lines.
pub fn escape_control(text: &str) -> String {
    text.chars().map(|c| if is_unprintable(c) { '\u{fffd}' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::cloud_client::encode;

    #[test]
    fn document_is_labeled_by_version_then_by_hash_or_as_local() {
        let json = |text: &str| serde_json::from_str::<Value>(text).unwrap();
        assert_eq!(document_label(&json(r#"{"version":12,"sha256":"00ff"}"#)), "version 12");
        assert_eq!(document_label(&json(r#"{"version":null,"sha256":"0123456789abcdef"}"#)), "0123456789ab");
        assert_eq!(document_label(&json(r#"{"version":null,"sha256":null}"#)), "local");
    }

    #[test]
    fn time_is_shown_as_an_age_or_as_unknown() {
        assert_eq!(ago(&Value::Null), "-");
        assert!(ago(&Value::from("2020-01-01T00:00:00Z")).ends_with(" d ago"));
    }

    #[test]
    fn slash_and_space_are_percent_encoded_in_url_paths() {
        assert_eq!(encode("a/b c"), "a%2Fb%20c");
    }
}
