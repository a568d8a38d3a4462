//! Wildcard matching for event types. `[pure]`

/// Returns whether `text` matches `pattern`, in which `*` matches zero or more characters and everything else is
/// literal.
///
/// Only the most recent `*` is backtracked, so no pattern causes exponential run time.
pub fn matches(pattern: &str, text: &str) -> bool {
    let pattern = pattern.as_bytes();
    let text = text.as_bytes();
    let mut p = 0;
    let mut t = 0;
    let mut star: Option<(usize, usize)> = None;
    while t < text.len() {
        if p < pattern.len() && pattern[p] == b'*' {
            star = Some((p, t));
            p += 1;
        } else if p < pattern.len() && pattern[p] == text[t] {
            p += 1;
            t += 1;
        } else if let Some((at, from)) = star {
            star = Some((at, from + 1));
            p = at + 1;
            t = from + 1;
        } else {
            return false;
        }
    }
    pattern[p..].iter().all(|&b| b == b'*')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn asterisk_in_wildcard_pattern_matches_any_run_of_characters() {
        for (pattern, text, expected) in [
            ("*", "", true),
            ("a*c", "abbc", true),
            ("a*c", "abcb", false),
            ("*a*b*", "xxaxxbxx", true),
            ("ab", "abc", false),
            ("", "", true),
            ("", "a", false),
            ("*aab", "aaaab", true),
        ] {
            assert_eq!(matches(pattern, text), expected, "{pattern} {text}");
        }
    }

    fn by_definition(p: &[u8], t: &[u8]) -> bool {
        match p.split_first() {
            None => t.is_empty(),
            Some((b'*', rest)) => (0..=t.len()).any(|i| by_definition(rest, &t[i..])),
            Some((c, rest)) => t.first() == Some(c) && by_definition(rest, &t[1..]),
        }
    }

    proptest! {
        #![proptest_config(crate::cases!(256))]

        #[test]
        fn wildcard_pattern_matching_agrees_with_reference_implementation(
            pattern in "[ab*]{0,6}",
            text in "[ab]{0,8}"
        ) {
            prop_assert_eq!(matches(&pattern, &text), by_definition(pattern.as_bytes(), text.as_bytes()));
        }
    }
}
