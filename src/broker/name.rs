//! Parses topic names. `[pure]`

use pulsar::message::proto::ServerError;

use crate::refusal::Refusal;

/// Maximum length in bytes of the name of a topic, namespace, subscription, producer, consumer or role.
pub const NAME_BYTES_MAX: usize = 512;

const SCHEME: &str = "persistent://";

/// A valid topic name, kept as `tenant/namespace/topic`. It is displayed with its scheme.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicName(String);

impl TopicName {
    /// Accepts the full name, the name without its scheme, or a topic of `public/default` alone.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        check_length("topic", text)?;
        if text.starts_with("non-persistent://") {
            return Err(Refusal::unsupported("non-persistent topics"));
        }
        let path = text.strip_prefix(SCHEME).unwrap_or(text);
        if path.starts_with("pulsar/system/transaction_coordinator") {
            return Err(Refusal::unsupported("transactions"));
        }
        let path = if text.contains('/') { path.to_owned() } else { format!("public/default/{text}") };
        if path.split('/').count() != 3 || path.split('/').any(str::is_empty) || path.contains(char::is_control) {
            let message = format!("{text:?} is not a topic name; write persistent://tenant/namespace/topic");
            return Err(Refusal::new(ServerError::InvalidTopicName, message));
        }
        Ok(Self(path))
    }

    pub fn path(&self) -> &str {
        &self.0
    }

    /// Returns `tenant/namespace`.
    pub fn namespace(&self) -> &str {
        self.0.rsplit_once('/').map_or("", |(namespace, _)| namespace)
    }

    /// Returns the path of the partitioned topic if this is a partition, or else its own path. Permissions, policies
    /// and schemas belong to that path.
    pub fn base(&self) -> &str {
        self.split().map_or(&self.0, |(base, _)| base)
    }

    /// Returns the partition's index, or -1 as in Pulsar's message IDs.
    pub fn index(&self) -> i32 {
        self.split().map_or(-1, |(_, index)| index)
    }

    /// Returns whether the topic holds the fleet's state, which nobody could send again.
    pub fn is_kept_twice(&self) -> bool {
        tidegate_pulsar::names::is_fleet_topic(&self.0)
    }

    pub fn partition(&self, index: u32) -> Self {
        Self(tidegate_pulsar::names::partition(&self.0, index))
    }

    fn split(&self) -> Option<(&str, i32)> {
        let (base, digits) = self.0.rsplit_once("-partition-")?;
        let index = digits.parse().ok().filter(|index: &i32| *index >= 0 && index.to_string() == digits)?;
        Some((base, index))
    }
}

impl std::fmt::Display for TopicName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{SCHEME}{}", self.0)
    }
}

pub fn check_length(what: &str, name: &str) -> Result<(), Refusal> {
    match name.len() {
        ..=NAME_BYTES_MAX => Ok(()),
        bytes => Err(Refusal::not_allowed(format!("the {what} name has {bytes} bytes, the limit is {NAME_BYTES_MAX}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pulsar_topic_names_are_normalized_and_parsed_or_rejected() {
        let name = TopicName::parse("events-partition-12").unwrap();
        assert_eq!(name.to_string(), "persistent://public/default/events-partition-12");
        assert_eq!((name.namespace(), name.base(), name.index()), ("public/default", "public/default/events", 12));
        assert_eq!(TopicName::parse("a/b/c-partition-01").unwrap().index(), -1);
        for text in ["", "a/b", "persistent://a", "persistent://a//c", "non-persistent://a/b/c", &"x".repeat(513)] {
            assert!(TopicName::parse(text).is_err(), "{text}");
        }
    }
}
