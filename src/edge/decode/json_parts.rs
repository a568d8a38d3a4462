//! Finds the members and elements of JSON text without parsing their values. [pure]

use std::ops::Range;

use serde::de::{self, Deserializer as _, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

/// Maximum number of members or elements, which limits the memory for them.
pub const PARTS_MAX: usize = 10_000;

/// Returns the names and texts of an object's members, in their order and with repeated names.
pub fn members(json: &[u8]) -> serde_json::Result<Vec<(String, &[u8])>> {
    let mut parser = serde_json::Deserializer::from_slice(json);
    parser.deserialize_map(Parts).and_then(|members| parser.end().map(|()| members))
}

/// Returns the texts of an array's elements.
pub fn elements(json: &[u8]) -> serde_json::Result<Vec<&[u8]>> {
    let mut parser = serde_json::Deserializer::from_slice(json);
    let parts = parser.deserialize_seq(Parts).and_then(|parts| parser.end().map(|()| parts))?;
    Ok(parts.into_iter().map(|(_, element)| element).collect())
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

struct Parts;

impl Parts {
    fn collect<'de, E: de::Error>(
        mut next: impl FnMut() -> Result<Option<(String, &'de RawValue)>, E>,
    ) -> Result<Vec<(String, &'de [u8])>, E> {
        let mut parts = Vec::new();
        while let Some((name, value)) = next()? {
            if parts.len() == PARTS_MAX {
                return Err(E::custom(format_args!("more than {PARTS_MAX} items")));
            }
            parts.push((name, value.get().as_bytes()));
        }
        Ok(parts)
    }
}

impl<'de> Visitor<'de> for Parts {
    type Value = Vec<(String, &'de [u8])>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        Self::collect(|| map.next_entry())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        Self::collect(|| Ok(seq.next_element()?.map(|element| (String::new(), element))))
    }
}
