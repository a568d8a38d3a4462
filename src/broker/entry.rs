//! An entry (a message, a batch or a chunk), and the few fields of its metadata that the broker needs. The entry's
//! bytes are stored and delivered as the producer sent them. `[pure]`

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use pulsar::message::proto::ServerError;

use crate::frame::{Field, next_field};
use crate::refusal::Refusal;
use tidegate_common::sys::crc32c::CRC32C;
use tidegate_pulsar::{murmur, names};

/// The magic number in front of an entry's checksum, which is optional.
const MAGIC_CRC32C: [u8; 2] = [0x0e, 0x01];

/// Maximum number of messages that a batch may declare. Consumers pay that many permits for it.
const BATCH_MAX: i32 = 1_000_000;

/// The position of an entry in its topic: 0, 1, 2 and so on across all segments. Clients see ledger and entry IDs.
pub type Offset = u64;

#[derive(Clone, Debug)]
pub struct Entry {
    pub offset: Offset,
    /// The ledger and entry ID.
    pub id: (u64, u64),
    pub metadata: Metadata,
    pub bytes: Bytes,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Metadata {
    /// Number of messages, if the entry is a batch.
    pub batch: Option<i32>,
    pub published_ms: u64,
    /// The time before which shared subscriptions hold the entry back, or 0.
    pub deliver_at_ms: u64,
    /// The key's slot in Pulsar's `Key_Shared` hash range.
    pub hash: u16,
    /// The chunk's index, and the number of chunks in its message. Both are 0 for other entries.
    pub chunk: (u32, u32),
    /// Whether it is one of the server's test writes, which have no data.
    pub is_probe: bool,
}

impl Metadata {
    /// Checks an entry from a producer. Pulsar would store one that no consumer can read, and skip it on delivery.
    ///
    /// Also returns the producer name in the entry.
    pub fn verify(entry: &[u8]) -> Result<(Self, &[u8]), Refusal> {
        if let (Some(checksum), covered) = split_checksum(entry)
            && CRC32C.checksum(covered) != checksum
        {
            return Err(Refusal::new(ServerError::ChecksumError, "Checksum failed on the broker"));
        }
        let (metadata, producer) = Self::parse_with_producer(entry).ok_or_else(|| {
            Refusal::not_allowed("the message's metadata is malformed, or has a marker that only brokers may set")
        })?;
        match metadata.messages() {
            1..=BATCH_MAX => Ok((metadata, producer)),
            count => {
                Err(Refusal::not_allowed(format!("the batch has {count} messages, the range is 1 to {BATCH_MAX}")))
            }
        }
    }

    pub fn parse(entry: &[u8]) -> Option<Self> {
        Some(Self::parse_with_producer(entry)?.0)
    }

    fn parse_with_producer(entry: &[u8]) -> Option<(Self, &[u8])> {
        let (size, rest) = split_checksum(entry).1.split_first_chunk()?;
        let mut fields = rest.get(..u32::from_be_bytes(*size) as usize)?;
        let has_data = rest.len() > fields.len();
        let mut metadata = Self::default();
        let mut producer = None;
        let mut sequence = 0;
        let mut key = None;
        let mut is_base64 = false;
        let mut ordering_key = None;
        while !fields.is_empty() {
            // The numbers are those of `MessageMetadata` in PulsarApi.proto. Casts truncate as protobuf does.
            match next_field(&mut fields)? {
                (1, Field::Bytes(name)) => producer = Some(name),
                (2, Field::Number(id)) => sequence = id,
                (3, Field::Number(time)) => metadata.published_ms = time,
                (4, Field::Bytes(property)) if !has_data => metadata.is_probe |= marks_probe(property),
                (6, Field::Bytes(bytes)) => key = Some(bytes),
                (11, Field::Number(count)) => metadata.batch = Some(count as i32),
                (17, Field::Number(flag)) => is_base64 = flag != 0,
                (18, Field::Bytes(bytes)) => ordering_key = Some(bytes),
                (19, Field::Number(time)) => metadata.deliver_at_ms = time.cast_signed().max(0).cast_unsigned(),
                (20, _) => return None,
                (27, Field::Number(count)) => metadata.chunk.1 = count as u32,
                (29, Field::Number(index)) => metadata.chunk.0 = index as u32,
                _ => {}
            }
        }
        let producer = producer?;
        let decoded = key.filter(|_| is_base64).and_then(|key| STANDARD.decode(key).ok());
        metadata.hash = match ordering_key.or(decoded.as_deref()).or(key) {
            Some(key) => murmur::java(key) as u16,
            // The chunks of a message share their sequence ID, and so their consumer.
            None => murmur::java(producer) as u16 ^ murmur::java(&sequence.to_le_bytes()) as u16,
        };
        Some((metadata, producer))
    }

    pub fn messages(&self) -> i32 {
        self.batch.unwrap_or(1)
    }

    /// Returns whether further chunks of the same message follow.
    pub fn is_unfinished(&self) -> bool {
        self.chunk.0.saturating_add(1) < self.chunk.1
    }
}

/// `property` is a `KeyValue` of PulsarApi.proto, which starts with its key.
fn marks_probe(mut property: &[u8]) -> bool {
    matches!(next_field(&mut property), Some((1, Field::Bytes(key))) if key == names::PROBE.as_bytes())
}

fn split_checksum(entry: &[u8]) -> (Option<u32>, &[u8]) {
    match entry.strip_prefix(&MAGIC_CRC32C).and_then(<[u8]>::split_first_chunk) {
        Some((checksum, covered)) => (Some(u32::from_be_bytes(*checksum)), covered),
        None => (None, entry),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::entry_bytes;
    use pulsar::message::proto::MessageMetadata;

    #[test]
    fn broker_rejects_corrupt_or_malformed_entries() {
        let code = |bytes: &[u8]| Metadata::verify(bytes).map(drop).map_err(|refusal| refusal.code);
        let mut good = entry_bytes(&MessageMetadata::default(), b"data").to_vec();
        assert_eq!((code(&good), code(&good[6..])), (Ok(()), Ok(())), "the checksum is optional");
        good.push(0);
        assert_eq!(code(&good), Err(ServerError::ChecksumError));
        for metadata in [
            MessageMetadata { marker_type: Some(10), ..Default::default() },
            MessageMetadata { num_messages_in_batch: Some(0), ..Default::default() },
            MessageMetadata { num_messages_in_batch: Some(i32::MAX), ..Default::default() },
        ] {
            assert_eq!(code(&entry_bytes(&metadata, b"")), Err(ServerError::NotAllowedError));
        }
    }

    #[test]
    fn key_hash_prefers_ordering_key_and_decodes_base64_keys() {
        let hash = |key: &str, is_base64, ordering_key: Option<&str>| {
            let metadata = MessageMetadata {
                partition_key: Some(key.to_owned()),
                partition_key_b64_encoded: Some(is_base64),
                ordering_key: ordering_key.map(Into::into),
                ..Default::default()
            };
            Metadata::parse(&entry_bytes(&metadata, b"")).unwrap().hash
        };
        let hashes = [hash("a", false, None), hash("YQ==", true, None), hash("b", false, Some("a"))];
        assert_eq!(hashes, [murmur::java(b"a") as u16; 3]);
    }
}
