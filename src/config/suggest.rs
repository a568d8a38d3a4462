//! Finds the closest known word for "did you mean" suggestions. [pure]

/// Returns the word in `known` with the smallest edit distance to `given`, if it is close enough to be a typo.
pub(super) fn closest<'k>(given: &str, known: impl IntoIterator<Item = &'k str>) -> Option<&'k str> {
    // Allow edits for a third of the letters, but at least one, so that "pot" does not suggest "id".
    let distance_max = (given.chars().count() / 3).max(1);
    known
        .into_iter()
        .map(|word| (distance(&normalize(given), &normalize(word)), word))
        .filter(|(distance, _)| *distance <= distance_max)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, word)| word)
}

/// Normalizes a word so that letter case and `-` versus `_` do not count as differences.
fn normalize(word: &str) -> Vec<char> {
    word.chars().map(|c| if c == '-' { '_' } else { c.to_ascii_lowercase() }).collect()
}

/// Returns the optimal string alignment distance: the number of insertions, deletions, substitutions and adjacent swaps
/// from `a` to `b`.
fn distance(a: &[char], b: &[char]) -> usize {
    let mut before_last: Vec<usize> = Vec::new();
    let mut last: Vec<usize> = (0..=b.len()).collect();
    for i in 1..=a.len() {
        let mut row = vec![i; b.len() + 1];
        for j in 1..=b.len() {
            let replaced = last[j - 1] + usize::from(a[i - 1] != b[j - 1]);
            row[j] = replaced.min(last[j] + 1).min(row[j - 1] + 1);
            if i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1] {
                row[j] = row[j].min(before_last[j - 2] + 1);
            }
        }
        before_last = last;
        last = row;
    }
    last[b.len()]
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
