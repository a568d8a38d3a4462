//! Decides which topics a device may publish and subscribe to, and for which subjects it may send events. `[pure]`
//!
//! A topic pattern is a topic filter (MQTT 5.0 §4.7, 3.1.1 §4.7) whose levels may contain `{device}`, a placeholder for
//! the client's name. The name is compared literally and never acts as a wildcard.
//!
//! Unlike in a subscription, a leading wildcard also matches topics that start with `$`, except the gateway's own.

use std::borrow::Cow;
use std::sync::Arc;

use tidegate_common::event::topic::{self, is_reserved};

/// The placeholder for the device name in a pattern.
const DEVICE: &str = "{device}";

/// Maximum length of a device name in bytes. The name appears in topics, log lines and events.
pub const NAME_BYTES_MAX: usize = 256;

/// Returns `true` if `name` is a valid device name. Wildcards and control characters are forbidden, and so is a leading
/// `$`, so that `{device}/#` can never expand to `$SYS/#`.
pub fn is_valid_name(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= NAME_BYTES_MAX
        && !name.starts_with('$')
        && !name.contains(|c: char| matches!(c, '+' | '#') || c.is_control())
}

/// A list of patterns, shared between devices with identical permissions.
pub type Patterns = Arc<[String]>;

/// The topics and event subjects that one identity may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permissions {
    pub publish: Patterns,
    pub subscribe: Patterns,
    /// Topics that are never delivered, even through a wider filter. See [`is_denied`].
    pub deny_subscribe: Patterns,
    pub subjects: Subjects,
    /// Whether the permission to read a filter's topics is enough to join a shared subscription on them.
    pub join_any_group: bool,
}

/// The subjects for which an identity may send events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subjects {
    All,
    /// The client may use its own name as the CloudEvents subject, and any subject that matches one of these patterns.
    /// `*` matches any run of characters.
    Own(Patterns),
}

impl Permissions {
    /// Returns the permissions used when authentication is off: everything except publishing to reserved topics and
    /// receiving `deny_subscribe` topics.
    pub fn open(deny_subscribe: Patterns) -> Self {
        let all = |filters: &[&str]| filters.iter().map(|&f| f.to_owned()).collect();
        // Reading the broker's statistics is harmless, and `may_publish` always denies reserved topics.
        Self {
            publish: all(&["#"]),
            subscribe: all(&["#", "$SYS/#"]),
            deny_subscribe,
            subjects: Subjects::All,
            join_any_group: true,
        }
    }

    /// Returns `true` if device `name` may publish to `topic`. No pattern allows a reserved topic.
    pub fn may_publish(&self, name: &str, topic: &str) -> bool {
        !is_reserved(topic) && self.publish.iter().any(|pattern| matches(pattern, name, topic))
    }

    /// Returns `true` if device `name` may subscribe to `filter`, given without its `$share/group/` prefix.
    ///
    /// One pattern must cover the whole filter, and the filter must not be denied entirely. A wider filter such as `#`
    /// is accepted and the broker omits the denied topics, so that one secret topic does not rule out wildcards for
    /// everyone.
    pub fn may_subscribe(&self, name: &str, filter: &str) -> bool {
        self.subscribe.iter().any(|pattern| covers(pattern, name, filter))
            && !is_hidden(&self.deny_subscribe, name, filter)
    }

    /// Returns `true` if device `name` may join the shared subscription `$share/group/filter`.
    ///
    /// A member takes messages away from the others. Unless `join_any_group` is set, the pattern must therefore name
    /// the group, or be one for the device's own topics.
    pub fn may_join(&self, name: &str, group: &str, filter: &str) -> bool {
        let grants = |pattern: &String| match pattern.strip_prefix("$share/").and_then(|rest| rest.split_once('/')) {
            Some((level, topics)) => (level == "+" || level_equals(level, name, group)) && covers(topics, name, filter),
            None => (self.join_any_group || pattern.contains(DEVICE)) && covers(pattern, name, filter),
        };
        self.subscribe.iter().any(grants) && !is_hidden(&self.deny_subscribe, name, filter)
    }

    /// Returns `true` if device `name` may send events with this `subject`.
    pub fn may_use_subject(&self, name: &str, subject: &str) -> bool {
        match &self.subjects {
            Subjects::All => true,
            Subjects::Own(others) => {
                subject == name || others.iter().any(|pattern| subject_matches(pattern, name, subject))
            }
        }
    }
}

/// Returns `true` if a pattern level equals `text` after substituting the device name.
fn level_equals(level: &str, name: &str, text: &str) -> bool {
    match level {
        DEVICE => text == name,
        _ if level.contains(DEVICE) => level.replace(DEVICE, name) == text,
        _ => level == text,
    }
}

/// Returns `true` if the pattern starts with a wildcard and the topic is reserved. A pattern must name `$SYS` to match
/// it.
fn hides_reserved(pattern: &str, topic: &str) -> bool {
    pattern.starts_with(['#', '+']) && is_reserved(topic)
}

/// Returns `true` if `pattern`, with `{device}` replaced by `name`, matches the topic name `topic`.
pub fn matches(pattern: &str, name: &str, topic: &str) -> bool {
    !hides_reserved(pattern, topic) && {
        let mut levels = topic::levels(topic);
        for pattern_level in topic::levels(pattern) {
            match (pattern_level, levels.next()) {
                // `#` also matches the parent level (MQTT 5.0 §4.7.1.2).
                ("#", _) => return true,
                ("+", Some(_)) => {}
                (text, Some(level)) if level_equals(text, name, level) => {}
                _ => return false,
            }
        }
        levels.next().is_none()
    }
}

/// Returns `true` if `pattern` matches every topic that `filter` matches.
pub fn covers(pattern: &str, name: &str, filter: &str) -> bool {
    !hides_reserved(pattern, filter) && {
        let mut levels = filter.split('/');
        for pattern_level in pattern.split('/') {
            match (pattern_level, levels.next()) {
                ("#", _) => return true,
                // A literal level cannot cover a wildcard, and `+` cannot cover `#`.
                (_, None | Some("#")) => return false,
                ("+", Some(_)) => {}
                (_, Some("+")) => return false,
                (text, Some(level)) if level_equals(text, name, level) => {}
                _ => return false,
            }
        }
        levels.next().is_none()
    }
}

/// Returns `true` if every topic that `filter` matches is denied to device `name`.
pub fn is_hidden(deny_subscribe: &[String], name: &str, filter: &str) -> bool {
    deny_subscribe.iter().any(|pattern| covers(pattern, name, filter))
}

/// Returns `true` if messages on `topic` must not be delivered to device `name`, regardless of its subscriptions.
pub fn is_denied(deny_subscribe: &[String], name: &str, topic: &str) -> bool {
    deny_subscribe.iter().any(|pattern| matches(pattern, name, topic))
}

/// Matches `subject` against a glob from left to right. No backtracking is needed, because the first occurrence of each
/// literal run is as good as any later one.
fn subject_matches(pattern: &str, name: &str, subject: &str) -> bool {
    // A `*` in the device name is not a wildcard, so the name is inserted after the split.
    let mut runs = pattern.split('*').map(|run| match run {
        DEVICE => Cow::Borrowed(name),
        _ if run.contains(DEVICE) => Cow::Owned(run.replace(DEVICE, name)),
        _ => Cow::Borrowed(run),
    });
    let Some(mut rest) = runs.next().and_then(|first| subject.strip_prefix(&*first)) else { return false };
    let Some(last) = runs.next_back() else { return rest.is_empty() };
    for run in runs {
        match rest.find(&*run) {
            Some(at) => rest = &rest[at + run.len()..],
            None => return false,
        }
    }
    rest.ends_with(&*last)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rights(publish: &[&str], subscribe: &[&str], deny: &[&str], speaks_for: &[&str]) -> Permissions {
        let list = |l: &[&str]| -> Patterns { l.iter().map(|&s| s.to_owned()).collect() };
        Permissions {
            publish: list(publish),
            subscribe: list(subscribe),
            deny_subscribe: list(deny),
            subjects: Subjects::Own(list(speaks_for)),
            join_any_group: false,
        }
    }

    #[test]
    fn device_is_restricted_to_its_own_topics() {
        let r = rights(&["devices/{device}/#"], &["devices/{device}/#", "site/#"], &[], &[]);
        for topic in ["devices/press-7", "devices/press-7/x/y"] {
            assert!(r.may_publish("press-7", topic), "{topic}");
        }
        for topic in ["devices/press-8/x", "devices", "$SYS/x", "site/x", "devices/press-7x"] {
            assert!(!r.may_publish("press-7", topic), "{topic}");
        }
        for filter in ["devices/press-7/#", "devices/press-7/+/x", "site/+", "site", "site/#"] {
            assert!(r.may_subscribe("press-7", filter), "{filter}");
        }
        for filter in ["#", "+/#", "devices/#", "devices/+/x", "devices/press-8", "$SYS/#", "+/press-7/x"] {
            assert!(!r.may_subscribe("press-7", filter), "{filter}");
        }
    }

    #[test]
    fn shared_subscription_is_allowed_only_for_permitted_group_or_devices_own_topics() {
        let r = rights(&[], &["devices/{device}/#", "site/#", "$share/g/jobs/#", "$share/+/all"], &["jobs/x"], &[]);
        for (group, filter) in [("g", "jobs/+"), ("h", "all"), ("h", "devices/a/#")] {
            assert!(r.may_join("a", group, filter), "{group} {filter}");
        }
        for (group, filter) in [("h", "jobs/+"), ("g", "site/#"), ("g", "#"), ("g", "jobs/x"), ("g", "devices/b")] {
            assert!(!r.may_join("a", group, filter), "{group} {filter}");
        }
        assert!(!r.may_subscribe("a", "jobs/+"));
        assert!(Permissions { join_any_group: true, ..r }.may_join("a", "g", "site/#"));
    }

    #[test]
    fn device_name_never_acts_as_topic_wildcard() {
        for name in ["+", "#", "a+", "$SYS", "", "a\nb", &"x".repeat(NAME_BYTES_MAX + 1)] {
            assert!(!is_valid_name(name), "{name}");
        }
        assert!(is_valid_name("press-7") && is_valid_name("spiffe://plant/press 7") && is_valid_name("ä"));
        let r = rights(&["{device}/#"], &["devices/{device}/#"], &[], &[]);
        assert!(!r.may_subscribe("+", "devices/+/x"), "even if such a name came through");
    }

    #[test]
    fn unauthenticated_mqtt_client_cannot_publish_to_sys_or_subscribe_to_denied_topics() {
        let r = Permissions::open(["secret/#".to_owned()].into());
        assert!(r.may_publish("", "a/b") && !r.may_publish("", "$SYS/x"));
        assert!(r.may_subscribe("", "$SYS/#") && r.may_subscribe("", "a/+"));
        for filter in ["secret", "secret/x", "secret/+", "secret/+/#", "secret/#", "$dapr/#"] {
            assert!(!r.may_subscribe("", filter), "{filter}");
        }
        // These filters also match allowed topics. Denied topics are filtered out at delivery.
        for filter in ["#", "+/#", "+/x"] {
            assert!(r.may_subscribe("", filter), "{filter}");
        }
        assert!(is_denied(&r.deny_subscribe, "", "secret/x") && !is_denied(&r.deny_subscribe, "", "a/x"));
        assert!(r.may_use_subject("", "anyone"));
    }

    #[test]
    fn mqtt_permission_with_leading_wildcard_matches_dollar_topics_except_sys() {
        let r = rights(&["#"], &["#"], &["+/secret"], &[]);
        assert!(r.may_publish("a", "$aws/things/a") && r.may_subscribe("a", "$iothub/twin/res/#"));
        assert!(is_denied(&r.deny_subscribe, "a", "$aws/secret") && !r.may_subscribe("a", "$SYS/#"));
        let r = rights(&["$aws/things/{device}/#", "$SYS/#"], &[], &[], &[]);
        assert!(r.may_publish("a", "$aws/things/a/shadow/update"));
        assert!(!r.may_publish("a", "$aws/things/b/shadow/update") && !r.may_publish("a", "$SYS/x"));
    }

    #[test]
    fn device_may_set_event_subject_only_to_own_name_or_permitted_pattern() {
        let r = rights(&[], &[], &[], &["press-7-*", "{device}.*.x", "line*end"]);
        for subject in ["gw", "press-7-a", "press-7-", "gw.1.x", "lineend", "line--end"] {
            assert!(r.may_use_subject("gw", subject), "{subject}");
        }
        for subject in ["press-7", "gw.x", "other.1.x", "line", "", "linexen"] {
            assert!(!r.may_use_subject("gw", subject), "{subject}");
        }
        let starred = rights(&[], &[], &[], &["{device}-a"]);
        assert!(
            !starred.may_use_subject("x*", "xy-a") && starred.may_use_subject("x*", "x*-a"),
            "a name is no pattern"
        );
    }

    /// Naive reference matcher for a pattern with `*` wildcards.
    fn glob_reference(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern.first(), text.first()) {
            (None, None) => true,
            (Some(b'*'), _) => {
                glob_reference(&pattern[1..], text) || (!text.is_empty() && glob_reference(pattern, &text[1..]))
            }
            (Some(p), Some(t)) => p == t && glob_reference(&pattern[1..], &text[1..]),
            _ => false,
        }
    }

    /// Reference matcher that follows the MQTT specification level by level, without `{device}` substitution.
    fn reference(filter: &[&str], topic: &[&str]) -> bool {
        match (filter.first(), topic.first()) {
            (Some(&"#"), _) => true,
            (None, None) => true,
            (Some(&f), Some(&t)) => (f == "+" || f == t) && reference(&filter[1..], &topic[1..]),
            _ => false,
        }
    }

    fn standard(filter: &str, topic: &str) -> bool {
        if topic.starts_with('$') && filter.starts_with(['+', '#']) {
            return false;
        }
        reference(&filter.split('/').collect::<Vec<_>>(), &topic.split('/').collect::<Vec<_>>())
    }

    fn filter() -> impl Strategy<Value = String> {
        let level = prop_oneof![Just("a"), Just("b"), Just(""), Just("+"), Just("d"), Just("$SYS"), Just("{device}")];
        (proptest::collection::vec(level, 1..4), any::<bool>()).prop_map(|(mut levels, rest)| {
            if rest {
                levels.push("#");
            }
            levels.join("/")
        })
    }

    fn topic() -> impl Strategy<Value = String> {
        let level = prop_oneof![Just("a"), Just("b"), Just(""), Just("d"), Just("$SYS")];
        proptest::collection::vec(level, 1..5).prop_map(|levels| levels.join("/"))
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(1024))]

        #[test]
        fn mqtt_permission_patterns_match_topics_like_standard_topic_filters(pattern in filter(), topic in topic()) {
            prop_assert_eq!(matches(&pattern, "d", &topic), standard(&pattern.replace("{device}", "d"), &topic));
        }

        /// If a filter is allowed, every topic that it matches is.
        #[test]
        fn mqtt_filter_permitted_for_subscription_matches_only_permitted_topics(
            pattern in filter(),
            asked in filter(),
            topic in topic()
        ) {
            let asked = asked.replace("{device}", "b");
            if covers(&pattern, "d", &asked) && standard(&asked, &topic) {
                prop_assert!(matches(&pattern, "d", &topic), "{} covers {} but not {}", pattern, asked, topic);
            }
        }

        /// A filter rejected by a deny rule could never have received a message.
        #[test]
        fn mqtt_deny_rule_rejects_subscription_only_if_all_its_topics_are_denied(
            given in filter(), denied in filter(), asked in filter(), topic in topic(),
        ) {
            let (r, free) = (rights(&[], &[&given], &[&denied], &[]), rights(&[], &[&given], &[], &[]));
            let asked = asked.replace("{device}", "b");
            if r.may_subscribe("d", &asked) {
                prop_assert!(free.may_subscribe("d", &asked));
                prop_assert!(!standard(&asked, &topic) || matches(&given, "d", &topic));
            } else if free.may_subscribe("d", &asked) && standard(&asked, &topic) {
                prop_assert!(is_denied(&r.deny_subscribe, "d", &topic));
            }
        }

        /// A topic name is also a valid filter.
        #[test]
        fn subscription_to_exact_denied_topic_is_rejected(denied in filter(), topic in topic()) {
            let r = rights(&[], &["#", "$SYS/#"], &[&denied], &[]);
            prop_assert_eq!(r.may_subscribe("d", &topic), !is_denied(&r.deny_subscribe, "d", &topic));
        }

        #[test]
        fn event_subject_permission_patterns_match_like_reference_glob_implementation(
            pattern in "[ab*]{0,6}",
            subject in "[ab]{0,8}"
        ) {
            let expected = glob_reference(pattern.as_bytes(), subject.as_bytes());
            prop_assert_eq!(subject_matches(&pattern, "d", &subject), expected, "{} {}", pattern, subject);
        }
    }
}
