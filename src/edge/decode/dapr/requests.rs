//! Parses the request bodies of Dapr's state and bulk publish calls. `[pure]`

use std::collections::BTreeSet;
use std::marker::PhantomData;
use std::sync::Arc;

use base64::Engine as _;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::{Deserializer, Error as _, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::envelope::is_cloudevent;
use super::metadata::Metadata;
use crate::rejection::{ItemPosition, Rejection, RejectionKind};
use crate::request::{self, BASE64, essence, is_json, json_text};
use tidegate_common::json::{self, Strict};
use tidegate_storage::state::{Action, Condition, Key, NAME_BYTES_MAX, Write};

/// Separator that Dapr puts between the app ID and the key when storing state. Keys must not contain it.
const SEPARATOR: &str = "||";

/// Maximum number of keys that one call reads or writes. It exceeds what a store of the default size holds.
const KEYS_MAX: usize = 100_000;

/// Maximum length of an ETag, in bytes. ETags issued by the gateway have at most 20 digits.
const ETAG_BYTES_MAX: usize = 1024;

/// The app and state store that the keys of a call belong to.
#[derive(Clone, Debug)]
pub struct KeyScope {
    pub app: Arc<str>,
    pub store: Arc<str>,
}

/// Dapr's concurrency option, which decides whether a write may overwrite an existing value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
enum Concurrency {
    #[default]
    #[serde(rename = "")]
    Unsaid,
    #[serde(rename = "first-write")]
    FirstWrite,
    #[serde(rename = "last-write")]
    LastWrite,
}

/// Dapr's consistency option. `strong` and `eventual` are equivalent here, because reads always return durable data.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
enum Consistency {
    #[default]
    #[serde(rename = "", alias = "strong", alias = "eventual")]
    Strong,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Options {
    concurrency: Option<Concurrency>,
    #[serde(rename = "consistency")]
    _consistency: Option<Consistency>,
}

/// An ETag, either as a string or wrapped in an object, as Dapr's JavaScript SDK sends it in transactions.
#[derive(Deserialize)]
#[serde(untagged)]
enum Tag {
    Text(String),
    Wrapped { value: String },
}

#[derive(Deserialize)]
struct Item<'a> {
    key: String,
    #[serde(borrow)]
    value: Option<&'a RawValue>,
    #[serde(default, deserialize_with = "tag")]
    etag: Option<Tag>,
    #[serde(default)]
    metadata: Metadata,
    options: Option<Options>,
}

#[derive(Deserialize)]
struct Items<'a>(#[serde(borrow, deserialize_with = "bounded_keys")] Vec<Item<'a>>);

#[derive(Deserialize)]
struct Operation<'a> {
    operation: String,
    #[serde(borrow)]
    request: Item<'a>,
}

#[derive(Deserialize)]
struct Transaction<'a> {
    #[serde(borrow, default, deserialize_with = "bounded_keys")]
    operations: Vec<Operation<'a>>,
    #[serde(default)]
    metadata: Metadata,
}

#[derive(Deserialize)]
struct BulkGetRequest {
    #[serde(default, deserialize_with = "bounded_keys")]
    keys: Vec<String>,
}

/// Serde visitor that fails as soon as a list exceeds `max` elements. This bounds memory, because an empty object needs
/// thirty times its JSON size once parsed.
struct BoundedList<'m, T> {
    max: usize,
    exceeded: &'m mut bool,
    of: PhantomData<T>,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedList<'_, T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Vec<T>, A::Error> {
        let mut list = Vec::new();
        while let Some(element) = seq.next_element()? {
            if list.len() == self.max {
                *self.exceeded = true;
                return Err(A::Error::custom(format_args!(
                    "more than {} items in one request; split the request",
                    self.max
                )));
            }
            list.push(element);
        }
        Ok(list)
    }
}

/// Deserializes a list of at most [`KEYS_MAX`] elements.
fn bounded_keys<'de, D: Deserializer<'de>, T: Deserialize<'de>>(json: D) -> Result<Vec<T>, D::Error> {
    json.deserialize_seq(BoundedList { max: KEYS_MAX, exceeded: &mut false, of: PhantomData })
}

/// Deserializes an ETag after checking its length. Serde buffers the whole value of an untagged enum, and an array
/// would take sixteen times its JSON size in memory.
fn tag<'de, D: Deserializer<'de>>(json: D) -> Result<Option<Tag>, D::Error> {
    let Some(raw) = Option::<&'de RawValue>::deserialize(json)? else { return Ok(None) };
    if raw.get().len() > ETAG_BYTES_MAX {
        return Err(D::Error::custom("the etag is too long; send it exactly as it was received"));
    }
    serde_json::from_str(raw.get()).map(Some).map_err(D::Error::custom)
}

/// Parses the body of `POST /v1.0/state/{store}`, an array of keys and values, into writes. `metadata` comes from the
/// query string.
pub fn save(scope: &KeyScope, metadata: &Metadata, body: &[u8]) -> Result<Vec<Write>, Rejection> {
    let Items(items) = parse(body, "an array such as [{\"key\":\"k\",\"value\":1}]")?;
    let write = |(i, item): (usize, Item<'_>)| {
        scope.set(item, metadata, &Metadata::default()).map_err(|refusal| refusal.at(Some(ItemPosition::Index(i))))
    };
    items.into_iter().enumerate().map(write).collect()
}

/// Parses the body of `POST /v1.0/state/{store}/transaction` into writes.
pub fn transaction(scope: &KeyScope, metadata: &Metadata, body: &[u8]) -> Result<Vec<Write>, Rejection> {
    let Transaction { operations, metadata: transaction_metadata } = parse(
        body,
        "an object such as {\"operations\":[{\"operation\":\"upsert\",\"request\":{\"key\":\"k\",\"value\":1}}]}",
    )?;
    let write = |(i, Operation { operation, request }): (usize, Operation<'_>)| {
        let write = match operation.as_str() {
            "upsert" => scope.set(request, metadata, &transaction_metadata),
            "delete" => {
                let Item { key, etag, .. } = request;
                scope.delete(&key, etag.as_ref().map(Tag::text))
            }
            other => Err(Rejection::new(
                RejectionKind::BadRequest,
                format!("unknown operation {other:?}; use \"upsert\" or \"delete\""),
            )),
        };
        write.map_err(|refusal| refusal.at(Some(ItemPosition::Index(i))))
    };
    operations.into_iter().enumerate().map(write).collect()
}

/// Parses the body of `POST /v1.0/state/{store}/bulk` into the requested keys.
pub fn requested_keys(scope: &KeyScope, body: &[u8]) -> Result<Vec<Key>, Rejection> {
    let BulkGetRequest { keys } = parse(body, "an object such as {\"keys\":[\"a\",\"b\"]}")?;
    keys.iter().map(|key| scope.key(key)).collect()
}

impl KeyScope {
    pub fn key(&self, name: &str) -> Result<Key, Rejection> {
        let wrong = |why: String| Err(Rejection::new(RejectionKind::BadRequest, format!("key {name:?} {why}")));
        if name.is_empty() {
            return wrong("is empty".to_owned());
        }
        if name.len() > NAME_BYTES_MAX {
            return wrong(format!("has {} bytes, the limit is {NAME_BYTES_MAX}", name.len()));
        }
        if name.contains(SEPARATOR) {
            return wrong(format!("contains {SEPARATOR:?}, which Dapr reserves"));
        }
        Ok(Key { app: self.app.clone(), store: self.store.clone(), name: name.into() })
    }

    /// Builds a write that deletes `name`. With an ETag, the deletion is conditional on it.
    pub fn delete(&self, name: &str, etag: Option<&str>) -> Result<Write, Rejection> {
        let condition = revision(etag)?.map_or(Condition::Always, Condition::Revision);
        Ok(Write { key: self.key(name)?, condition, action: Action::Delete })
    }

    /// Builds a write that sets one state key. As in Dapr, request metadata (`call`) overrides item metadata, which
    /// overrides transaction metadata (`fallback`).
    fn set(&self, item: Item<'_>, call: &Metadata, fallback: &Metadata) -> Result<Write, Rejection> {
        let Item { key, value, etag, metadata, options } = item;
        let concurrency = options.and_then(|options| options.concurrency).unwrap_or_default();
        let condition = match revision(etag.as_ref().map(Tag::text))? {
            Some(revision) => Condition::Revision(revision),
            None if concurrency == Concurrency::FirstWrite => Condition::Absent,
            None => Condition::Always,
        };
        let metadata = call.or(&metadata).or(fallback);
        let ttl =
            metadata.ttl_seconds().map_err(|error| Rejection::new(RejectionKind::BadRequest, error.to_string()))?;
        // Copy the value, because a slice would keep the whole request body alive.
        let value = Bytes::copy_from_slice(value.map_or("null", RawValue::get).as_bytes());
        Ok(Write { key: self.key(&key)?, condition, action: Action::Set(value, ttl.map(|s| s.saturating_mul(1000))) })
    }
}

impl Tag {
    fn text(&self) -> &str {
        let (Self::Text(text) | Self::Wrapped { value: text }) = self;
        text
    }
}

/// Parses an ETag into a revision; an empty ETag gives `None`. Quotes are optional, because HTTP requires them and Dapr
/// omits them.
fn revision(etag: Option<&str>) -> Result<Option<u64>, Rejection> {
    let Some(given) = etag.filter(|etag| !etag.is_empty()) else { return Ok(None) };
    let bare = given.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(given);
    let wrong = |_| {
        Rejection::new(
            RejectionKind::BadRequest,
            format!("invalid etag value {given:?}: send it exactly as it was received"),
        )
    };
    bare.parse().map(Some).map_err(wrong)
}

fn parse<'a, T: Deserialize<'a>>(body: &'a [u8], expected: &str) -> Result<T, Rejection> {
    json::from_str(json_text(body)?).map_err(|e| malformed_body(expected, &e))
}

fn malformed_body(expected: &str, e: &serde_json::Error) -> Rejection {
    Rejection::new(RejectionKind::MalformedBody, format!("the body is not {expected}: {e}"))
}

#[derive(Debug)]
pub struct Entry {
    /// The `entryId` that the caller chose for this event.
    pub id: String,
    pub metadata: Metadata,
    pub content_type: String,
    /// The event's payload, decoded as if it were the body of a single publish request.
    pub body: Bytes,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawEntry<'a> {
    /// Dapr matches field names case-insensitively, and its JavaScript SDK sends `entryID`.
    #[serde(alias = "entryID", default)]
    entry_id: String,
    #[serde(borrow)]
    event: Option<&'a RawValue>,
    #[serde(default)]
    content_type: String,
    #[serde(default)]
    metadata: Metadata,
}

fn raw_entries(body: &[u8], max: usize) -> Result<Vec<RawEntry<'_>>, Rejection> {
    let mut too_many = false;
    let mut json = serde_json::Deserializer::from_str(json_text(body)?);
    let list = Strict(&mut json).deserialize_seq(BoundedList { max, exceeded: &mut too_many, of: PhantomData });
    list.and_then(|list| json.end().map(|()| list)).map_err(|e| {
        if too_many {
            return request::too_many(max);
        }
        malformed_body(r#"an array such as [{"entryId":"1","event":{},"contentType":"application/json"}]"#, &e)
    })
}

/// Parses a bulk publish body. Fails if it has more than `max` entries.
pub fn entries(metadata: &Metadata, body: &Bytes, max: usize) -> Result<Vec<Entry>, Rejection> {
    let raw = raw_entries(body, max)?;
    let mut seen = BTreeSet::new();
    let mut entries = Vec::with_capacity(raw.len());
    for (i, entry) in raw.into_iter().enumerate() {
        let wrong =
            |why: &str| Rejection::new(RejectionKind::MalformedBody, why.to_owned()).at(Some(ItemPosition::Index(i)));
        if entry.entry_id.is_empty() || !seen.insert(entry.entry_id.clone()) {
            return Err(wrong("entryId is duplicated or not present"));
        }
        let data = content(&entry, body).map_err(|error| wrong(&error.to_string()))?;
        entries.push(Entry {
            id: entry.entry_id,
            metadata: entry.metadata.or(metadata),
            content_type: entry.content_type,
            body: data,
        });
    }
    Ok(entries)
}

/// The reason why an entry's event does not fit its content type.
#[derive(Debug, thiserror::Error)]
enum ContentError {
    #[error("the event is not a string, as its contentType requires")]
    NotAString,
    #[error("the event is not base64, as its contentType requires")]
    NotBase64,
    #[error(
        "contentType is missing, or none of JSON, text, XML, application/octet-stream and application/cloudevents+json"
    )]
    UnknownType,
}

/// Decodes an entry's `event` field into a request body, according to the entry's content type.
fn content(entry: &RawEntry<'_>, body: &Bytes) -> Result<Bytes, ContentError> {
    let json = entry.event.map_or("null", RawValue::get);
    let text = || serde_json::from_str::<String>(json).map_err(|_| ContentError::NotAString);
    let kind = essence(&entry.content_type);
    if is_json(kind) || is_cloudevent(kind) {
        return Ok(entry.event.map_or_else(|| Bytes::from_static(b"null"), |raw| body.slice_ref(raw.get().as_bytes())));
    }
    if kind.eq_ignore_ascii_case("application/octet-stream") {
        return BASE64.decode(text()?).map(Into::into).map_err(|_| ContentError::NotBase64);
    }
    let is_text = kind.get(..5).is_some_and(|start| start.eq_ignore_ascii_case("text/"));
    if is_text || kind.eq_ignore_ascii_case("application/xml") {
        return text().map(Into::into);
    }
    Err(ContentError::UnknownType)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tiny elements use a lot of memory once parsed, so parsing must stop at the limit, before it reaches the syntax
    /// error.
    #[test]
    fn dapr_bulk_parsing_stops_at_the_event_limit() {
        let read = |body: &'static str| entries(&Metadata::default(), &Bytes::from_static(body.as_bytes()), 3);
        assert_eq!(read("[{},{},{},{}").unwrap_err().kind, RejectionKind::TooManyEvents);
        assert_eq!(read("[{},{},{}").unwrap_err().kind, RejectionKind::MalformedBody, "it has no end");
    }

    #[test]
    fn dapr_state_request_with_too_many_keys_is_rejected() {
        let space = KeyScope { app: "a".into(), store: "s".into() };
        let list = |element: &str, n: usize| format!("[{}]", vec![element; n].join(","));
        let read = |n| requested_keys(&space, format!("{{\"keys\":{}}}", list("\"k\"", n)).as_bytes());
        assert_eq!(read(KEYS_MAX).unwrap().len(), KEYS_MAX);
        assert!(read(KEYS_MAX + 1).unwrap_err().detail.contains("more than 100000"));
        let none = Metadata::default();
        assert!(save(&space, &none, list("{\"key\":\"k\"}", KEYS_MAX + 1).as_bytes()).is_err());
        let operation = r#"{"operation":"delete","request":{"key":"k"}}"#;
        let operations = format!("{{\"operations\":{}}}", list(operation, KEYS_MAX + 1));
        assert!(transaction(&space, &none, operations.as_bytes()).is_err());
    }

    #[test]
    fn dapr_etag_is_accepted_as_string_or_object_with_value_field() {
        let space = KeyScope { app: "a".into(), store: "s".into() };
        let condition = |etag: &str| {
            let body = format!(r#"[{{"key":"k","etag":{etag}}}]"#);
            save(&space, &Metadata::default(), body.as_bytes()).map(|writes| writes[0].condition)
        };
        assert_eq!(condition("null").unwrap(), Condition::Always);
        for seven in [r#""7""#, r#"{"value":"7"}"#] {
            assert_eq!(condition(seven).unwrap(), Condition::Revision(7));
        }
        assert!(condition(&format!("[{}0]", "0,".repeat(ETAG_BYTES_MAX))).is_err());
    }
}
