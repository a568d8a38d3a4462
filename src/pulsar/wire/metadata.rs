//! Decodes message metadata whose key or properties are not UTF-8. `[pure]`
//!
//! Strings in C++ and Go can hold any bytes, and neither those clients nor the broker check them. A strict decoder
//! would lose the message, and with it the rest of its batch.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::{DecodeContext, WireType, bool, decode_key, message, skip_field, string};
use prost::{DecodeError, Message};
use pulsar::message::proto::{KeyValue, MessageMetadata, SingleMessageMetadata};

/// Protobuf field numbers from PulsarApi.proto.
struct Fields {
    properties: u32,
    key: u32,
    key_is_base64: u32,
}

/// Decodes the metadata of an entry. See [`repair`] for text that is not UTF-8.
pub(super) fn of_entry(bytes: &[u8]) -> Result<MessageMetadata, DecodeError> {
    decode(bytes, &Fields { properties: 4, key: 6, key_is_base64: 17 })
}

/// Decodes the metadata of one message in a batch. See [`repair`] for text that is not UTF-8.
pub(super) fn of_batched(bytes: &[u8]) -> Result<SingleMessageMetadata, DecodeError> {
    decode(bytes, &Fields { properties: 1, key: 2, key_is_base64: 6 })
}

fn decode<M: Message + Default>(bytes: &[u8], fields: &Fields) -> Result<M, DecodeError> {
    M::decode(bytes).or_else(|e| M::decode(&repair(bytes, fields).ok_or(e)?[..]))
}

/// Repairs message metadata that contains invalid UTF-8.
///
/// An invalid key is encoded as Base64, as Java's `keyBytes` would send it. In properties, U+FFFD replaces the invalid
/// bytes.
fn repair(mut bytes: &[u8], fields: &Fields) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    let mut is_base64 = false;
    while !bytes.is_empty() {
        let before = bytes;
        match next_field(&mut bytes)? {
            (number, Some(key)) if number == fields.key && std::str::from_utf8(key).is_err() => {
                string::encode(number, &STANDARD.encode(key), &mut out);
                is_base64 = true;
            }
            (number, Some(pair)) if number == fields.properties => message::encode(number, &property(pair)?, &mut out),
            _ => out.extend_from_slice(&before[..before.len() - bytes.len()]),
        }
    }
    if is_base64 {
        bool::encode(fields.key_is_base64, &true, &mut out);
    }
    Some(out)
}

fn property(mut bytes: &[u8]) -> Option<KeyValue> {
    let mut pair = KeyValue::default();
    while !bytes.is_empty() {
        match next_field(&mut bytes)? {
            (1, Some(text)) => pair.key = String::from_utf8_lossy(text).into_owned(),
            (2, Some(text)) => pair.value = String::from_utf8_lossy(text).into_owned(),
            _ => {}
        }
    }
    Some(pair)
}

/// Removes one field from `bytes`. Returns its number, and its content if it is length-delimited.
fn next_field<'a>(bytes: &mut &'a [u8]) -> Option<(u32, Option<&'a [u8]>)> {
    let (number, kind) = decode_key(bytes).ok()?;
    if kind != WireType::LengthDelimited {
        return skip_field(kind, number, bytes, DecodeContext::default()).ok().map(|()| (number, None));
    }
    let length = prost::decode_length_delimiter(&mut *bytes).ok()?;
    let (content, rest) = (*bytes).split_at_checked(length)?;
    *bytes = rest;
    Some((number, Some(content)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pulsar_decoder_converts_non_utf8_key_and_property_instead_of_failing() {
        let single = of_batched(b"\x0a\x08\x0a\x01u\x12\x03a\xb0C\x12\x04caf\xe9\x18\x07\x30\x00").unwrap();
        assert_eq!((single.partition_key.as_deref(), single.partition_key_b64_encoded), (Some("Y2Fm6Q=="), Some(true)));
        assert_eq!((single.properties[0].value.as_str(), single.payload_size), ("a\u{fffd}C", 7));
        assert!(of_batched(b"\x12\x04caf").is_err());
    }
}
