//! The rule for a gateway's name, which people see and type. `[pure]`

use crate::state::is_gateway;
use tidegate_common::sys::text::is_unprintable;
use tidegate_config::labels::Labels;

const CHARS_MAX: usize = 64;

/// `*` makes a pattern, `/` cannot be in a file's name, and `:` ends the name in an alert's summary.
const RESERVED: [char; 3] = ['*', '/', ':'];

#[derive(Debug, thiserror::Error)]
pub enum NameError {
    #[error(
        "invalid gateway name {0:?}; use up to {CHARS_MAX} characters without *, / and :, begin with a letter or \
         digit, and do not end with a space"
    )]
    Invalid(String),
    #[error("a gateway's name is not a label; set it with --name")]
    Label,
}

/// Accepts every ID too, because that is a gateway's first name.
pub fn check(name: &str) -> Result<(), NameError> {
    let is_valid = name.starts_with(char::is_alphanumeric)
        && !name.ends_with(char::is_whitespace)
        && name.chars().count() <= CHARS_MAX
        && !name.contains(RESERVED)
        && !name.contains(is_unprintable);
    if is_valid || is_gateway(name) {
        return Ok(());
    }
    Err(NameError::Invalid(name.chars().take(CHARS_MAX).collect()))
}

/// Checks the name in an operator's request. A device is named by a label, so people try that for a gateway too.
pub fn check_request(name: Option<&str>, labels: &Labels) -> Result<(), NameError> {
    if labels.get("name").is_some_and(|value| !value.is_empty()) {
        return Err(NameError::Label);
    }
    name.map_or(Ok(()), check)
}

/// Returns whether people would confuse two names, because they differ only in case, spacing or invisible characters.
pub fn look_alike(one: &str, other: &str) -> bool {
    fn skeleton(name: &str) -> impl Iterator<Item = char> {
        name.chars().filter(|c| c.is_alphanumeric() || c.is_ascii_punctuation()).flat_map(char::to_lowercase)
    }
    skeleton(one).eq(skeleton(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_is_one_line_and_neither_pattern_nor_path() {
        for name in ["Pump station North", "Köln Süd", "東京 2", "Joe's (old) #2", "_spare", &"ü".repeat(64)] {
            assert!(check(name).is_ok(), "{name}");
        }
        for name in ["", " a", "a ", "..", "a*", "a/b", "a: b", "=1+1", "a\nb", "a\u{202e}b", &"a".repeat(65)] {
            assert!(check(name).is_err(), "{name}");
        }
    }
}
