//! Shortens text, and escapes and masks it for logs and terminals. `[pure]`

use std::borrow::Cow;
use std::fmt::Write as _;

/// Prefix of every device token, so that people and secret scanners can recognize one.
pub const TOKEN_PREFIX: &str = "tgd_";

/// Length of the shortest token or JWT that is recognized by its form alone.
const TOKEN_BYTES_MIN: usize = 47;

/// Truncates `text` without splitting a UTF-8 character, so the result may be shorter than `bytes_max`.
pub fn truncate(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// Returns whether `c` can end a line, control a terminal or change the direction of text (Unicode's `Bidi_Control`).
pub fn is_unprintable(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Writes unprintable characters as JSON does, such as `\n` or `\u001b`. Compact JSON keeps its meaning.
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_except(text, |_| None)
}

/// Like [`escape`], but keeps line breaks and tabs, and turns a carriage return into a space. Any JSON keeps its
/// meaning.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    escape_except(text, |c| match c {
        '\n' | '\t' => Some(c),
        '\r' => Some(' '),
        _ => None,
    })
}

fn escape_except(text: &str, replacement: impl Fn(char) -> Option<char>) -> Cow<'_, str> {
    if !text.contains(is_unprintable) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match replacement(c) {
            Some(other) => out.push(other),
            None if !is_unprintable(c) => out.push(c),
            None if c == '\n' => out.push_str("\\n"),
            None => {
                // Writing to a string cannot fail.
                let _ = write!(out, "\\u{:04x}", u32::from(c));
            }
        }
    }
    Cow::Owned(out)
}

/// Replaces each device token, join token, login token and JWT in `text` with `[token]`. Returns borrowed text if there
/// is none.
pub fn mask_tokens(text: &str) -> Cow<'_, str> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_' | '.');
    let token_start = |word: &str| {
        // Every JWT starts with `{"` in Base64, and has three parts (RFC 7515 §7.1).
        let jwt = word.find("eyJ").filter(|at| word[*at..].matches('.').count() >= 2);
        [TOKEN_PREFIX, "tgjoin1.", "tglogin1."]
            .into_iter()
            .filter_map(|prefix| word.find(prefix))
            .chain(jwt)
            .min()
            .filter(|at| word.len() - at >= TOKEN_BYTES_MIN)
    };
    if text.split(is_separator).all(|word| token_start(word).is_none()) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        match token_start(word) {
            Some(at) => out.extend([&word[..at], "[token]", &piece[word.len()..]]),
            None => out.push_str(piece),
        }
    }
    Cow::Owned(out)
}

/// Returns `text` within `bytes_max` bytes. A longer one loses its last sentences or words, and ends with "…".
pub fn shorten(text: &str, bytes_max: usize) -> Cow<'_, str> {
    const MARK: &str = " …";
    if text.len() <= bytes_max {
        return text.into();
    }
    let start = truncate(text, bytes_max.saturating_sub(MARK.len()));
    let end_at = |separator: &str| start.rfind(separator).filter(|at| *at >= start.len() / 2);
    let end = end_at("; ").max(end_at(". ")).or_else(|| end_at(" ")).unwrap_or(start.len());
    format!("{}{MARK}", &start[..end]).into()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn token_masking_hides_tokens_and_jwts_but_not_similar_words() {
        let rest = "a".repeat(43);
        assert_eq!(mask_tokens(&format!("ä/tgd_{rest}/x app-eyJ{rest}.b.c")), "ä/[token]/x app-[token]");
        assert_eq!(mask_tokens(&format!("/tgjoin1.{rest}@a:1 tglogin1.{rest}@a:1")), "/[token]@a:1 [token]@a:1");
        let harmless = format!("tgd_short eyJ{rest}{rest} eye.plant.example");
        assert_matches!(mask_tokens(&harmless), Cow::Borrowed(_));
    }

    #[test]
    fn text_escaping_replaces_control_and_bidirectional_unicode_characters() {
        let text = "ä\n\r\t\u{1b}\u{7f}\u{9b}\u{2028}\u{202e}\u{2066}";
        assert_eq!(escape(text), r"ä\n\u000d\u0009\u001b\u007f\u009b\u2028\u202e\u2066");
        assert_eq!(escape_lines(text), "ä\n \t\\u001b\\u007f\\u009b\\u2028\\u202e\\u2066");
    }

    #[test]
    fn text_truncation_never_splits_a_utf8_character() {
        assert_eq!([0, 1, 2, 3, 4].map(|bytes_max| truncate("aä", bytes_max)), ["", "a", "a", "aä", "aä"]);
    }
}
