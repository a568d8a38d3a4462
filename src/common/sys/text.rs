//! Shortens text to a limit in bytes. [pure]

/// Truncates `text` without splitting a UTF-8 character, so the result may be shorter than `bytes_max`.
pub fn truncate(text: &str, bytes_max: usize) -> &str {
    // `str::floor_char_boundary` needs Rust 1.91.
    (0..=bytes_max.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_character_is_split() {
        assert_eq!([0, 1, 2, 3, 4].map(|bytes_max| truncate("aä", bytes_max)), ["", "a", "a", "aä", "aä"]);
    }
}
