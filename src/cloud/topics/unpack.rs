//! Unpacks topic entries, such as compressed batches, within the limits of the cloud mode. `[pure]`

use pulsar::message::proto::{CompressionType, MessageMetadata};
use tidegate_pulsar::names;
use tidegate_pulsar::wire::entry::Limits;
use tidegate_pulsar::wire::{EntryError, Payload};

/// Limits on the size of a Pulsar batch after decompression, to bound memory. Brokers accept entries of 5 MB, which may
/// be compressed.
///
/// `messages` is the largest value of `uplink.batch_events`; each message takes half a kilobyte besides its data.
pub const LIMITS: Limits = Limits { bytes: 64 << 20, messages: 100_000, metadata_bytes: 16 << 20 };

/// Unpacks an entry. Encrypted entries and single chunks of larger messages are returned unchanged.
pub fn messages(entry: Payload) -> Result<Vec<Payload>, EntryError> {
    if entry.is_opaque() { Ok(vec![entry]) } else { decompress_snappy(entry)?.messages(&LIMITS) }
}

/// Returns whether `entry` only tests a sink or the replication between clusters, and is no event.
pub fn is_probe(entry: &Payload) -> bool {
    probe_id(entry).is_some()
}

pub fn probe_id(entry: &Payload) -> Option<&str> {
    if !entry.data.is_empty() {
        return None;
    }
    entry.metadata.properties.iter().find(|property| property.key == names::PROBE).map(|property| &*property.value)
}

/// Decompresses an entry in Snappy's raw format, and returns any other entry unchanged.
///
/// This is not part of `tidegate_pulsar`, so that gateway builds do not include the decoder.
fn decompress_snappy(entry: Payload) -> Result<Payload, EntryError> {
    if entry.metadata.compression != Some(CompressionType::Snappy as i32) {
        return Ok(entry);
    }
    let failed = |e: snap::Error| EntryError::Damaged(format!("the entry cannot be decompressed: {e}"));
    let bytes = snap::raw::decompress_len(&entry.data).map_err(failed)?;
    if bytes > LIMITS.bytes {
        return Err(EntryError::TooLarge { bytes, max: LIMITS.bytes });
    }
    let data = snap::raw::Decoder::new().decompress_vec(&entry.data).map_err(failed)?.into();
    Ok(Payload { metadata: MessageMetadata { compression: None, ..entry.metadata }, data })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn pulsar_batch_decoder_rejects_batch_with_too_many_messages_or_properties() {
        // Properties of two bytes each.
        let single = b"\x0a\x00".repeat(1 << 20);
        let one = [&(single.len() as u32 + 2).to_be_bytes()[..], &single, b"\x18\x00"].concat();
        let many = |one: &[u8], count: usize| {
            let metadata = MessageMetadata { num_messages_in_batch: Some(count as i32), ..Default::default() };
            messages(Payload { metadata, data: one.repeat(count).into() }).map(|messages| messages.len())
        };
        assert_eq!(many(&one, 1).unwrap(), 1);
        assert!(many(&one, 10).is_err());
        let least = b"\x00\x00\x00\x02\x18\x00";
        assert_eq!(many(least, 100_000).unwrap(), 100_000);
        assert!(many(least, 100_001).is_err());
    }

    #[test]
    fn snappy_payload_is_decompressed_up_to_the_size_limit() {
        let metadata = MessageMetadata { compression: Some(CompressionType::Snappy as i32), ..Default::default() };
        let unpack = |data: Vec<u8>| messages(Payload { metadata: metadata.clone(), data: data.into() });
        assert_eq!(unpack(snap::raw::Encoder::new().compress_vec(b"ON").unwrap()).unwrap()[0].data, "ON");
        let mut declared = Vec::new();
        prost::encoding::encode_varint(LIMITS.bytes as u64 + 1, &mut declared);
        assert_eq!(unpack(declared).unwrap_err().reason(), "too-large");
    }

    #[test]
    fn pulsar_batch_decoder_returns_chunk_of_large_message_unchanged() {
        let metadata = MessageMetadata { num_chunks_from_msg: Some(2), ..Default::default() };
        let piece = Payload { metadata, data: Bytes::from_static(b"x") };
        assert_eq!(messages(piece.clone()), Ok(vec![piece]));
    }
}
