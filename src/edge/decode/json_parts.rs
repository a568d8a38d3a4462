//! Finds the members and elements of JSON text without parsing their values, which may be flawed. `[pure]`

use std::ops::Range;

use serde::de::{self, Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use tidegate_common::event::repair::{mask, repair};

/// Maximum number of members or elements, which limits the memory for them.
const PARTS_MAX: usize = 10_000;

/// Returns the names and texts of an object's members, in their order and with repeated names.
pub fn members(json: &[u8]) -> serde_json::Result<Vec<(String, &[u8])>> {
    Ok(parts(json, true)?.into_iter().map(|(name, value)| (text(name), value)).collect())
}

/// Returns the texts of an array's elements.
pub fn elements(json: &[u8]) -> serde_json::Result<Vec<&[u8]>> {
    Ok(parts(json, false)?.into_iter().map(|(_, element)| element).collect())
}

/// Returns the repaired content of a string, or any other value as it is written.
pub fn text(json: &[u8]) -> String {
    let repaired = repair(json).map(|(repaired, _)| repaired);
    serde_json::from_slice(repaired.as_deref().unwrap_or(json)).unwrap_or_else(|_| String::from_utf8_lossy(json).into())
}

fn parts(json: &[u8], is_object: bool) -> serde_json::Result<Vec<Part<'_>>> {
    let masked = mask(json);
    let mut parser = serde_json::Deserializer::from_slice(&masked);
    let parts = if is_object { parser.deserialize_map(Parts) } else { parser.deserialize_seq(Parts) }?;
    let original = |part| range_in(&masked, part).map_or(&[][..], |range| &json[range]);
    parser.end().map(|()| parts.into_iter().map(|(name, value)| (original(name), original(value))).collect())
}

/// Returns the text of the value that a JSON pointer (RFC 6901) names.
pub fn find<'j>(json: &'j [u8], pointer: &str) -> Option<&'j [u8]> {
    pointer.split('/').skip(1).try_fold(json, |json, token| {
        if json.trim_ascii_start().starts_with(b"[") {
            return elements(json).ok()?.get(token.parse::<usize>().ok()?).copied();
        }
        let wanted = token.replace("~1", "/").replace("~0", "~");
        members(json).ok()?.into_iter().rfind(|(name, _)| *name == wanted).map(|(_, value)| value)
    })
}

/// Returns the position of `part` in `whole`, or `None` if it is not a slice of it.
pub fn range_in(whole: &[u8], part: &[u8]) -> Option<Range<usize>> {
    let start = part.as_ptr().addr().checked_sub(whole.as_ptr().addr())?;
    Some(start..start + part.len()).filter(|range| range.end <= whole.len())
}

/// The JSON of a name, which is empty in an array, and of its value.
type Part<'j> = (&'j [u8], &'j [u8]);

struct Parts;

impl Parts {
    fn collect<'de, E: de::Error>(mut next: impl FnMut() -> Result<Option<Part<'de>>, E>) -> Result<Vec<Part<'de>>, E> {
        let mut parts = Vec::new();
        while let Some(part) = next()? {
            if parts.len() == PARTS_MAX {
                return Err(E::custom(format_args!("more than {PARTS_MAX} items")));
            }
            parts.push(part);
        }
        Ok(parts)
    }
}

impl<'de> Visitor<'de> for Parts {
    type Value = Vec<Part<'de>>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        Self::collect(|| Ok(map.next_entry()?.map(|(name, value)| (bytes(name), bytes(value)))))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        Self::collect(|| Ok(seq.next_element()?.map(|element| (&[][..], bytes(element)))))
    }
}

fn bytes(raw: &RawValue) -> &[u8] {
    raw.get().as_bytes()
}
