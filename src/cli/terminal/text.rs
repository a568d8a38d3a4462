//! Formats counts, times and documents for command output.

use serde::Serialize;

use tidegate_api::documents::{LayerView, NamedDocument};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::text::is_unprintable;
pub use tidegate_config::units::rough_duration;

/// Formats a count with its noun, such as "1 error" or "2 errors".
pub fn pluralize(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Returns the words that say which clusters have a change, such as " in east and west", or nothing without names.
pub fn in_clusters(names: &[String]) -> String {
    if names.is_empty() { String::new() } else { format!(" in {}", names.join(" and ")) }
}

/// Quotes a name where a shell needs that, for a command that the user may copy.
pub fn shell_word(name: &str) -> String {
    if name.chars().all(|c| c.is_alphanumeric() || "-_.".contains(c)) {
        return name.to_owned();
    }
    format!("'{}'", name.replace('\'', r"'\''"))
}

/// Formats a value for a table, or "-" if there is none.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Formats `value` as one line of JSON, with its keys in alphabetical order.
pub fn json_line(value: &impl Serialize) -> String {
    // All keys of the API's types are text, so this cannot fail.
    format!("{}\n", serde_json::to_value(value).unwrap_or_default())
}

/// Returns a short label for a configuration document, such as "version 12" or "fleet 12 + gateway 3".
///
/// Without a version, uses the start of the SHA-256. The gateway's own configuration is labeled "local".
pub fn document_label(document: &NamedDocument) -> String {
    if document.layers.len() > 1 {
        let label = |layer: &LayerView| match layer.version {
            Some(version) => format!("{} {version}", layer.layer),
            None => format!("{} ?", layer.layer),
        };
        return document.layers.iter().map(label).collect::<Vec<_>>().join(" + ");
    }
    match (document.version, document.sha256) {
        (Some(version), _) => format!("version {version}"),
        (None, Some(sha256)) => sha256.to_string().chars().take(12).collect(),
        (None, None) => "local".to_owned(),
    }
}

/// Formats a timestamp as a human-readable age, such as "5 min ago", or "-" if it is unknown.
pub fn ago(time: Option<&str>) -> String {
    let then = time.and_then(|text| Timestamp::parse(text).ok());
    let Some(then) = then else { return "-".to_owned() };
    format!("{} ago", rough_duration((Clock::system().unix_ms() - then.unix_ms()).max(0).unsigned_abs() / 1000))
}

/// Returns a remark such as " (for 3 h)" to follow a problem, or nothing if its duration is unknown.
pub fn lasted(seconds: Option<u64>) -> String {
    seconds.map(|seconds| format!(" (for {})", rough_duration(seconds))).unwrap_or_default()
}

/// Replaces control characters, so that text from gateways and devices cannot control the terminal or forge output
/// lines.
pub fn escape_control(text: &str) -> String {
    text.chars().map(|c| if is_unprintable(c) { '\u{fffd}' } else { c }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_fleet::artifact::Sha256Digest;

    #[test]
    fn document_is_labeled_by_version_then_by_hash_or_as_local() {
        let digest = Sha256Digest::parse(&"0123456789abcdef".repeat(4));
        let label = |version, sha256| document_label(&NamedDocument { version, sha256, layers: Vec::new() });
        assert_eq!(label(Some(12), digest), "version 12");
        assert_eq!(label(None, digest), "0123456789ab");
        assert_eq!(label(None, None), "local");
    }

    #[test]
    fn name_is_quoted_only_if_a_shell_needs_it() {
        assert_eq!(["press-7", "Joe's $5 shop"].map(shell_word), ["press-7", r"'Joe'\''s $5 shop'"]);
    }

    #[test]
    fn time_is_shown_as_an_age_or_as_unknown() {
        assert_eq!(ago(None), "-");
        assert!(ago(Some("2020-01-01T00:00:00Z")).ends_with(" d ago"));
    }
}
