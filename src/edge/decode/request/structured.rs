//! Decodes the CloudEvents JSON format, as a single event or an array, in one pass over the text. `[pure]`
//!
//! `data` is preserved byte for byte, so a device's signature or hash over it stays valid.

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use serde::de::{DeserializeSeed, Deserializer, Error as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::media::is_json;
use super::{Context, PartialEvent, json, too_many};
use crate::json_parts::range_in;
use crate::rejection::{ItemPosition, Rejection, RejectionKind};
use tidegate_common::event::Event;
use tidegate_common::event::repair::mask_known;

/// Base64 decoder for `data_base64` (RFC 4648 §4). Padding is optional, because many devices omit it.
pub const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// Decodes a structured-mode body, which holds a single event.
pub fn one(context: &Context, body: &Bytes) -> Result<Event, Rejection> {
    let parse = |body: &Bytes| {
        let mut json = serde_json::Deserializer::from_str(json::text(body)?);
        let draft = EventVisitor { body }.deserialize(&mut json).and_then(|draft| json.end().map(|()| [draft]));
        draft.map_err(|e| json::rejection(&e))
    };
    let [draft] = with_flawed_data(&json::trim(body), parse)?;
    finish(context, draft)
}

/// Decodes a JSON array of events, preserving their order. The array may be empty (JSON format §4.2).
pub fn batch(context: &Context, body: &Bytes) -> Result<Vec<Event>, Rejection> {
    let drafts = with_flawed_data(&json::trim(body), |body| {
        let mut json = serde_json::Deserializer::from_str(json::text(body)?);
        let mut progress = Progress::default();
        let all = Batch { body, max: context.max_events, progress: &mut progress };
        let drafts = json.deserialize_seq(all).and_then(|drafts| json.end().map(|()| drafts));
        drafts.map_err(|e| match progress {
            Progress { too_many: true, .. } => too_many(context.max_events),
            Progress { current, .. } => json::rejection(&e).at(current.map(ItemPosition::Index)),
        })
    })?;
    let events = drafts.into_iter().enumerate();
    events.map(|(i, draft)| finish(context, draft).map_err(|e| e.at(Some(ItemPosition::Index(i))))).collect()
}

/// Parses `body`, and accepts flawed values such as `nan` if all of them are within JSON data. The data keeps them.
fn with_flawed_data<Drafts: AsMut<[PartialEvent]>>(
    body: &Bytes,
    parse: impl Fn(&Bytes) -> Result<Drafts, Rejection>,
) -> Result<Drafts, Rejection> {
    parse(body).or_else(|rejection| {
        let Cow::Owned(mut restored) = mask_known(body) else { return Err(rejection) };
        let masked = Bytes::from(restored.clone());
        let mut drafts = parse(&masked)?;
        for draft in drafts.as_mut() {
            if let Some(range) = range_in(&masked, &draft.data) {
                restored[range.clone()].copy_from_slice(&body[range.clone()]);
                draft.data = body.slice(range);
            }
        }
        if restored == *body { Ok(drafts) } else { Err(rejection) }
    })
}

fn finish(context: &Context, draft: PartialEvent) -> Result<Event, Rejection> {
    if !draft.specversion {
        return Err(Rejection::new(
            RejectionKind::InvalidEvent,
            "attribute \"specversion\" is missing: not a CloudEvent; add \"specversion\":\"1.0\", or send plain data \
             with Content-Type: application/json",
        ));
    }
    context.finish(draft, None)
}

/// The parser's position in a batch, so that an error can name the invalid event.
#[derive(Default)]
struct Progress {
    current: Option<usize>,
    too_many: bool,
}

struct Batch<'a> {
    body: &'a Bytes,
    max: usize,
    progress: &'a mut Progress,
}

impl<'de> Visitor<'de> for Batch<'_> {
    type Value = Vec<PartialEvent>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a JSON array of CloudEvents")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Vec<PartialEvent>, A::Error> {
        let mut drafts = Vec::new();
        loop {
            self.progress.current = Some(drafts.len());
            let Some(draft) = seq.next_element_seed(EventVisitor { body: self.body })? else {
                self.progress.current = None;
                return Ok(drafts);
            };
            if drafts.len() == self.max {
                self.progress.too_many = true;
                return Err(A::Error::custom("too many events"));
            }
            drafts.push(draft);
        }
    }
}

struct EventVisitor<'a> {
    /// The whole request body, from which event data is sliced.
    body: &'a Bytes,
}

impl<'de> DeserializeSeed<'de> for EventVisitor<'_> {
    type Value = PartialEvent;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<PartialEvent, D::Error> {
        deserializer.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for EventVisitor<'_> {
    type Value = PartialEvent;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a CloudEvent, a JSON object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<PartialEvent, A::Error> {
        let mut draft = PartialEvent::default();
        let mut data: Option<&'de RawValue> = None;
        let mut encoded: Option<Cow<'de, str>> = None;
        while let Some(key) = map.next_key_seed(Key)? {
            let again = match &*key {
                "data" => data.replace(map.next_value()?).is_some(),
                "data_base64" => encoded.replace(map.next_value_seed(Key)?).is_some(),
                name => {
                    if let Some(value) = map.next_value_seed(Value { name })? {
                        draft.set(name, value.into_owned()).map_err(A::Error::custom)?;
                    }
                    false
                }
            };
            if again {
                return Err(A::Error::custom(format_args!("{key:?} is given twice")));
            }
        }
        match (data, encoded) {
            (Some(_), Some(_)) => {
                return Err(A::Error::custom("\"data\" and \"data_base64\" are both given; send one"));
            }
            (Some(raw), None) => {
                let data = json_data(raw, &mut draft.datacontenttype, |json| self.body.slice_ref(json));
                draft.data = data.map_err(A::Error::custom)?;
            }
            (None, Some(text)) => {
                let decoded = BASE64.decode(text.as_bytes());
                draft.data = decoded.map_err(|e| A::Error::custom(format_args!("data_base64: {e}")))?.into();
            }
            (None, None) => {}
        }
        Ok(draft)
    }
}

/// Returns the content of a `data` field (CloudEvents JSON format §3.1), and sets the content type if there is none.
///
/// If the content type is not JSON, a string is the content itself. Any other value is JSON and is kept byte for byte,
/// as a slice or a copy that `keep` makes.
pub fn json_data(
    raw: &RawValue,
    content_type: &mut Option<String>,
    keep: impl FnOnce(&[u8]) -> Bytes,
) -> serde_json::Result<Bytes> {
    if content_type.as_deref().is_some_and(|t| !is_json(t)) && raw.get().starts_with('"') {
        return serde_json::from_str::<String>(raw.get()).map(Bytes::from);
    }
    content_type.get_or_insert_with(|| "application/json".to_owned());
    Ok(keep(raw.get().as_bytes()))
}

/// Deserializes a string, borrowing it from the input if it has no escapes.
pub struct Key;

impl<'de> DeserializeSeed<'de> for Key {
    type Value = Cow<'de, str>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'de> Visitor<'de> for Key {
    type Value = Cow<'de, str>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a string")
    }

    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Self::Value, E> {
        Ok(Cow::Borrowed(text))
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Cow::Owned(text.to_owned()))
    }
}

/// Deserializes an attribute value into its canonical string form (CloudEvents 1.0, "Type System").
///
/// Accepts strings, integers and booleans. `null` means that the attribute is absent (JSON format §2.2).
struct Value<'a> {
    name: &'a str,
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = Option<Cow<'de, str>>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = Option<Cow<'de, str>>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "attribute {:?} to be a string, a whole number or a boolean", self.name)
    }

    fn visit_borrowed_str<E>(self, text: &'de str) -> Result<Self::Value, E> {
        Ok(Some(Cow::Borrowed(text)))
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        Ok(Some(Cow::Owned(text.to_owned())))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Self::Value, E> {
        Ok(Some(Cow::Borrowed(if value { "true" } else { "false" })))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Self::Value, E> {
        Ok(Some(Cow::Owned(value.to_string())))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Self::Value, E> {
        Ok(Some(Cow::Owned(value.to_string())))
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }
}
