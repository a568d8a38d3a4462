//! Finds the closest known word for "did you mean" suggestions. `[pure]`

/// Returns the word in `known` with the smallest edit distance to `given`, if it is close enough to be a typo.
pub fn closest<'k>(given: &str, known: impl IntoIterator<Item = &'k str>) -> Option<&'k str> {
    // Allow edits for a third of the letters, but at least one, so that "pot" does not suggest "id".
    let distance_max = (given.chars().count() / 3).max(1);
    known
        .into_iter()
        .map(|word| (strsim::osa_distance(&normalize(given), &normalize(word)), word))
        .filter(|(distance, _)| *distance <= distance_max)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, word)| word)
}

/// Normalizes a word so that letter case and `-` versus `_` do not count as differences.
fn normalize(word: &str) -> String {
    word.chars().map(|c| if c == '-' { '_' } else { c.to_ascii_lowercase() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typo_gets_a_suggestion_and_unrelated_word_does_not() {
        let known = ["listen", "max_body", "max_batch", "id"];
        assert_eq!(closest("listne", known), Some("listen"));
        assert_eq!(closest("max-body", known), Some("max_body"));
        assert_eq!(closest("MaxBody", known), Some("max_body"));
        assert_eq!(closest("port", known), None);
        assert_eq!(closest("pot", known), None);
        assert_eq!(closest("", known), None);
    }
}
