//! Matches topics against the filters of mappings, in which wildcard levels may have names. `[pure]`

use tidegate_common::event::topic;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Level {
    Literal(Box<str>),
    Any,
}

impl Level {
    fn new(text: &str) -> Self {
        if text == "+" || name_of(text).is_some() { Self::Any } else { Self::Literal(text.into()) }
    }
}

/// A topic filter (MQTT 5.0 §4.7.1) in which a `{name}` level matches like `+`. One level may be `{name...}`, which
/// matches one or more levels, as few as possible. Parsed once, and matched without allocating.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    /// The levels before a trailing `#`.
    levels: Box<[Level]>,
    /// Index of the `{name...}` wildcard, which matches one or more topic levels, if the filter has one.
    multi_level: Option<usize>,
    /// Whether the filter ends with `#`, which matches the parent level and everything below it.
    ends_with_hash: bool,
}

/// A topic that a [`Filter`] has matched.
#[derive(Clone, Copy, Debug)]
pub struct Match<'a> {
    filter: &'a Filter,
    pub topic: &'a str,
    /// Number of topic levels that `{name...}` has matched beyond its first. All later levels are shifted by as many.
    extra: usize,
}

impl Filter {
    /// Parses `filter`, which must already have passed configuration validation.
    pub fn new(filter: &str) -> Self {
        let mut levels: Vec<&str> = filter.split('/').collect();
        let ends_with_hash = levels.pop_if(|last| *last == "#").is_some();
        let multi_level = levels.iter().position(|level| is_several(level));
        Self { levels: levels.into_iter().map(Level::new).collect(), multi_level, ends_with_hash }
    }

    /// Returns `true` if `topic` matches. A leading wildcard also matches a topic that starts with `$`.
    pub fn matches(&self, topic: &str) -> bool {
        self.find(topic).is_some()
    }

    /// Matches `topic` against the filter. The result gives access to the text that each wildcard matched.
    pub fn find<'a>(&'a self, topic: &'a str) -> Option<Match<'a>> {
        // The head ends with `{name...}`, which takes one level here. Without that wildcard, the head is empty.
        let (head, tail) = self.levels.split_at(self.multi_level.map_or(0, |position| position + 1));
        let mut given = topic::levels(topic);
        if !consume(head, &mut given) {
            return None;
        }
        // Let `{name...}` take one more level at a time, until the rest of the filter matches.
        let mut extra = 0;
        loop {
            let mut after = given.clone();
            if consume(tail, &mut after) && (self.ends_with_hash || after.next().is_none()) {
                return Some(Match { filter: self, topic, extra });
            }
            if self.multi_level.is_none() || given.next().is_none() {
                return None;
            }
            extra += 1;
        }
    }
}

/// Compares the next topic levels from `given` with the filter's `levels`. Returns `true` if they all match.
fn consume<'a>(levels: &[Level], given: &mut impl Iterator<Item = &'a str>) -> bool {
    levels.iter().all(|level| match (level, given.next()) {
        (_, None) => false,
        (Level::Any, Some(_)) => true,
        (Level::Literal(expected), Some(given)) => **expected == *given,
    })
}

impl<'a> Match<'a> {
    /// Returns the part of the topic that matched the filter level at the zero-based `position`.
    pub fn level(&self, position: usize) -> &'a str {
        let text = self.starting_at(position);
        let extra = if self.filter.multi_level == Some(position) { self.extra } else { 0 };
        // The match covers `extra + 1` levels, so it ends at the slash after them, or with the topic.
        text.match_indices('/').nth(extra).map_or(text, |(end, _)| &text[..end])
    }

    /// Returns the part of the topic that matched the trailing `#` wildcard.
    pub fn rest(&self) -> &'a str {
        self.starting_at(self.filter.levels.len())
    }

    /// Returns the end of the topic, from the part that matched the filter level at `position`.
    fn starting_at(&self, position: usize) -> &'a str {
        let extra = if self.filter.multi_level.is_some_and(|wildcard| wildcard < position) { self.extra } else { 0 };
        let skipped_levels = position + extra;
        // Split off the skipped levels. The one further piece is the rest of the topic.
        self.topic.splitn(skipped_levels + 1, '/').nth(skipped_levels).unwrap_or_default()
    }
}

/// Returns the name inside a `{name}` or `{name...}` level, or `None` for any other level.
pub(crate) fn name_of(level: &str) -> Option<&str> {
    let name = level.strip_prefix('{')?.strip_suffix('}')?;
    Some(name.strip_suffix("...").unwrap_or(name))
}

/// Returns whether `level` is a `{name...}` wildcard.
pub(crate) fn is_several(level: &str) -> bool {
    level.starts_with('{') && level.ends_with("...}")
}

/// Returns the zero-based position of the level `{name}` in `filter`.
pub fn level_named(filter: &str, name: &str) -> Option<usize> {
    filter.split('/').position(|level| name_of(level) == Some(name.trim_end_matches("...")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Literal implementation of MQTT 5.0 §4.7.1.
    fn by_definition(filter: &[&str], topic: &[&str]) -> bool {
        match (filter, topic) {
            (["#"], _) => true,
            ([], []) => true,
            (["{m...}", filter @ ..], topic) => (1..=topic.len()).any(|n| by_definition(filter, &topic[n..])),
            ([level, filter @ ..], [given, topic @ ..]) => {
                (*level == "+" || level.starts_with('{') || level == given) && by_definition(filter, topic)
            }
            _ => false,
        }
    }

    #[test]
    fn mapping_filters_match_the_mqtt_standard_examples() {
        for (filter, topic, expected) in [
            ("sport/tennis/player1/#", "sport/tennis/player1", true),
            ("sport/tennis/player1/#", "sport/tennis/player1/score/wimbledon", true),
            ("sport/#", "sport", true),
            ("#", "a", true),
            ("#", "/", true),
            ("sport/+", "sport", false),
            ("sport/+", "sport/", true),
            ("+/+", "/finance", true),
            ("/+", "/finance", true),
            ("+", "/finance", false),
            ("plants/{plant}/{device}/t", "plants/7/press/t", true),
            ("plants/{plant}/{device}/t", "plants/7/t", false),
            ("a", "a/", false),
        ] {
            assert_eq!(Filter::new(filter).matches(topic), expected, "{filter} {topic}");
        }
    }

    #[test]
    fn multi_level_mqtt_topic_placeholder_matches_as_few_levels_as_possible() {
        let filter = Filter::new("z/{device...}/set/{key}/#");
        let parts = |topic| filter.find(topic).map(|found| (found.level(1), found.level(3), found.rest()));
        assert_eq!(parts("z/a/set/k"), Some(("a", "k", "")));
        assert_eq!(parts("z/a//b/set/k/set/x"), Some(("a//b", "k", "set/x")));
        assert_eq!(parts("z/set/set/k/"), Some(("set", "k", "")));
        assert_eq!(parts("z/set/k"), None);
        assert_eq!(Filter::new("z/{device...}").find("z/a/b").map(|found| found.level(1)), Some("a/b"));
    }

    #[test]
    fn mqtt_topic_filter_returns_the_level_index_of_a_named_placeholder() {
        assert_eq!(level_named("plants/{plant}/{device}/t", "device"), Some(2));
        assert_eq!(level_named("plants/{plant}", "device"), None);
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(4096))]

        #[test]
        fn mapping_filter_agrees_with_reference_implementation(
            filter in "((|a|b|\\+|\\{n\\})/){0,4}(\\{m\\.\\.\\.\\}/((a|b|\\+)/)?)?(|a|b|\\+|\\{n\\}|#)",
            topic in "[ab/]{1,8}",
        ) {
            let (levels, given): (Vec<_>, Vec<_>) = (filter.split('/').collect(), topic.split('/').collect());
            prop_assert_eq!(Filter::new(&filter).matches(&topic), by_definition(&levels, &given));
        }
    }
}
