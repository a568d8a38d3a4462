//! Parses the metadata of a Dapr call from `metadata.*` query parameters and from request bodies. `[pure]`

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;
use serde::de::{Deserialize, Deserializer, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::url;

const PREFIX: &str = "metadata.";

/// Maximum number of entries in a Dapr metadata object.
///
/// Dapr defines about ten keys. Once parsed, a short entry takes ten times its JSON size in memory.
const NAMES_MAX: usize = 64;

/// Key-value metadata of a Dapr call. Keys are case-insensitive, as in Dapr's components.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Metadata(BTreeMap<String, String>);

impl<'de> Deserialize<'de> for Metadata {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(OptionalMetadata)
    }
}

/// Serde visitor that accepts a metadata object or `null`.
struct OptionalMetadata;

impl<'de> Visitor<'de> for OptionalMetadata {
    type Value = Metadata;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("metadata, an object with string values")
    }

    fn visit_unit<E>(self) -> Result<Metadata, E> {
        Ok(Metadata::default())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Metadata, A::Error> {
        let mut given = BTreeMap::new();
        while let Some((name, value)) = map.next_entry::<String, &'de RawValue>()? {
            if given.len() == NAMES_MAX {
                return Err(A::Error::custom(format_args!("metadata has more than {NAMES_MAX} keys")));
            }
            // Dapr defines only string values, but apps also send numbers.
            let text = match value.get() {
                text if text.starts_with('"') => serde_json::from_str::<String>(text).map_err(A::Error::custom)?,
                text if text.starts_with(['[', '{', 'n']) => {
                    return Err(A::Error::custom(format_args!("metadata {name:?} is not a string")));
                }
                text => text.to_owned(),
            };
            given.insert(name.to_ascii_lowercase(), text);
        }
        Ok(Metadata(given))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    #[error("rawPayload is {text:?}; use true or false")]
    RawPayload { text: String },
    #[error("ttlInSeconds is {text:?}; use a whole number of seconds, or -1 for no expiry")]
    Ttl { text: String },
}

impl Metadata {
    /// Collects the `metadata.*` parameters of a query string and ignores all others.
    pub fn from_query(query: &str) -> Self {
        let pairs = parameters(query).filter_map(|(name, value)| {
            let name = name.strip_prefix(PREFIX)?.to_ascii_lowercase();
            Some((name, value))
        });
        let mut found = BTreeMap::new();
        // For a duplicate key, the first value wins.
        for (name, value) in pairs {
            found.entry(name).or_insert(value);
        }
        Self(found)
    }

    /// Merges two sets of metadata. Values in `self` take precedence over those in `other`.
    #[must_use]
    pub fn or(&self, other: &Self) -> Self {
        let mut both = other.0.clone();
        both.extend(self.0.iter().map(|(name, value)| (name.clone(), value.clone())));
        Self(both)
    }

    /// Returns the value of `name`, which must be lowercase. An empty value counts as missing.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// Returns the `rawPayload` flag, or an error message for the sender if it is not a boolean.
    pub fn is_raw(&self) -> Result<bool, MetadataError> {
        match self.get("rawpayload") {
            None => Ok(false),
            Some(text) => match text {
                "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
                "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
                text => Err(MetadataError::RawPayload { text: text.to_owned() }),
            },
        }
    }

    /// Returns `ttlInSeconds`, or `None` for no expiry. The error is a message for the sender.
    pub fn ttl_seconds(&self) -> Result<Option<u64>, MetadataError> {
        let Some(text) = self.get("ttlinseconds") else { return Ok(None) };
        match text.parse::<i64>() {
            Ok(-1 | 0) => Ok(None),
            Ok(seconds) if seconds > 0 => Ok(Some(seconds.unsigned_abs())),
            _ => Err(MetadataError::Ttl { text: text.to_owned() }),
        }
    }
}

/// Splits a query string into decoded names and values. Invalid UTF-8 becomes replacement characters, which match no
/// known name.
fn parameters(query: &str) -> impl Iterator<Item = (String, String)> {
    let decode = |text: &str| percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned();
    url::query_pairs(query).map(move |(name, value)| (decode(name), decode(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dapr_metadata_is_parsed_from_query_string() {
        let said = Metadata::from_query(
            "metadata.ttlInSeconds=60&x=1&metadata.rawPayload=true&metadata.partitionKey=a%20b+c&",
        );
        assert_eq!((said.ttl_seconds(), said.is_raw()), (Ok(Some(60)), Ok(true)));
        assert_eq!(said.get("partitionkey"), Some("a b c"));
        assert_eq!(said.get("x"), None);
        let none = Metadata::from_query("");
        assert_eq!((none.ttl_seconds(), none.is_raw()), (Ok(None), Ok(false)));
    }

    #[test]
    fn invalid_dapr_metadata_values_are_rejected() {
        let ttl = |text: &str| Metadata::from_query(&format!("metadata.ttlInSeconds={text}")).ttl_seconds();
        assert_eq!((ttl("-1"), ttl("0"), ttl("")), (Ok(None), Ok(None), Ok(None)));
        for bad in ["-2", "1.5", "foo", "99999999999999999999"] {
            assert!(ttl(bad).is_err(), "{bad}");
        }
        assert!(Metadata::from_query("metadata.rawPayload=yes").is_raw().unwrap_err().to_string().contains("yes"));
    }

    #[test]
    fn dapr_metadata_with_too_many_entries_is_rejected() {
        let read = |n: usize| {
            let names: Vec<String> = (0..n).map(|i| format!("\"{i}\":0")).collect();
            serde_json::from_str::<Metadata>(&format!("{{{}}}", names.join(",")))
        };
        assert!(read(NAMES_MAX).is_ok() && read(NAMES_MAX + 1).is_err());
    }

    #[test]
    fn dapr_body_metadata_accepts_numbers_and_null() {
        let read = |json: &str| serde_json::from_str::<Metadata>(json).unwrap();
        assert_eq!(read(r#"{"ttlInSeconds": 5, "a": true}"#).ttl_seconds(), Ok(Some(5)));
        assert_eq!(read("null"), Metadata::default());
        assert!(serde_json::from_str::<Metadata>(r#"{"a": [1]}"#).is_err());
        let both = read(r#"{"a": "1", "b": "1"}"#).or(&read(r#"{"b": "2", "c": "2"}"#));
        assert_eq!([both.get("a"), both.get("b"), both.get("c")], [Some("1"), Some("1"), Some("2")]);
    }
}
