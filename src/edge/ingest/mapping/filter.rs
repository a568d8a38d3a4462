//! Matches topics against the filters of mappings, in which wildcard levels may have names. [pure]

#[derive(Clone, Debug, PartialEq, Eq)]
enum Level {
    Literal(Box<str>),
    Any,
}

/// A topic filter (MQTT 5.0 §4.7.1) in which a `{name}` level matches like `+`. Parsed once, and matched without
/// allocating.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    levels: Box<[Level]>,
    /// Whether the filter ends with `#`, which matches the parent level and everything below it.
    rest: bool,
}

impl Filter {
    /// Parses `filter`, which must already have passed configuration validation.
    pub fn new(filter: &str) -> Self {
        let (levels, rest) = match filter.strip_suffix('#') {
            Some(levels) => (levels.strip_suffix('/'), true),
            None => (Some(filter), false),
        };
        let level = |level: &str| match level {
            "+" => Level::Any,
            named if name_of(named).is_some() => Level::Any,
            exactly => Level::Literal(exactly.into()),
        };
        Self { levels: levels.map(|l| l.split('/').map(level).collect()).unwrap_or_default(), rest }
    }

    /// Returns `true` if `topic` matches. The caller is responsible for the rule that wildcards do not match `$` topics
    /// (§4.7.2).
    pub fn matches(&self, topic: &str) -> bool {
        let mut given = topic.split('/');
        for level in &self.levels {
            match (level, given.next()) {
                (_, None) => return false,
                (Level::Any, Some(_)) => {}
                (Level::Literal(expected), Some(given)) if **expected == *given => {}
                (Level::Literal(_), Some(_)) => return false,
            }
        }
        self.rest || given.next().is_none()
    }
}

/// Returns the name inside a `{name}` level, or `None` for any other level.
pub fn name_of(level: &str) -> Option<&str> {
    level.strip_prefix('{')?.strip_suffix('}')
}

/// Returns the zero-based position of the level `{name}` in `filter`.
pub fn level_named(filter: &str, name: &str) -> Option<usize> {
    filter.split('/').position(|level| name_of(level) == Some(name))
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
            ([level, filter @ ..], [given, topic @ ..]) => {
                (*level == "+" || level.starts_with('{') || level == given) && by_definition(filter, topic)
            }
            _ => false,
        }
    }

    #[test]
    fn filters_match_as_the_standard_shows() {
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
    fn names_are_found_at_their_level() {
        assert_eq!(level_named("plants/{plant}/{device}/t", "device"), Some(2));
        assert_eq!(level_named("plants/{plant}", "device"), None);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        #[test]
        fn matches_as_defined(filter in "((|a|b|\\+|\\{n\\})/){0,4}(|a|b|\\+|\\{n\\}|#)", topic in "[ab/]{1,8}") {
            let (levels, given): (Vec<_>, Vec<_>) = (filter.split('/').collect(), topic.split('/').collect());
            prop_assert_eq!(Filter::new(&filter).matches(&topic), by_definition(&levels, &given));
        }
    }
}
