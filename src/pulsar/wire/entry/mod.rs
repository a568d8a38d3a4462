//! Unpacks a topic entry (a single message or a batch, optionally compressed) into messages. Size limits apply, because
//! 33 kB of zstd can expand to gigabytes. `[pure]`

use std::io::Read as _;

use bytes::{Buf as _, Bytes};
use pulsar::message::proto::{CompressionType, MessageMetadata, SingleMessageMetadata};

/// A single message or a batch, as stored in a Pulsar topic.
#[derive(Clone, Debug, PartialEq)]
pub struct Payload {
    pub metadata: MessageMetadata,
    /// The message's bytes; for a batch, the metadata and bytes of all its messages. Both may be compressed.
    pub data: Bytes,
}

/// Limits on unpacking a topic entry, which protect against decompression bombs and huge batches.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum size after decompression, in bytes.
    pub bytes: usize,
    /// Maximum number of messages in a batch.
    pub messages: i32,
    /// Maximum total size of the metadata of a batch's messages, in bytes. Limited separately, because a two-byte
    /// property takes about 40 bytes once decoded.
    pub metadata_bytes: usize,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    #[error("the entry is {bytes} bytes, but the limit is {max}")]
    TooLarge {
        /// The entry's size, or its declared size after decompression.
        bytes: usize,
        max: usize,
    },
    /// The entry has inconsistent sizes or an invalid encoding.
    #[error("{0}")]
    Damaged(String),
    /// The entry was corrupted in transit, or its producer sent a wrong checksum.
    #[error("the entry's checksum is wrong")]
    Checksum,
    /// The entry uses a feature that Tidegate does not support.
    #[error("{0}")]
    Unsupported(String),
}

impl EntryError {
    /// Returns a stable, machine-readable code for the error.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::TooLarge { .. } => "too-large",
            Self::Damaged(_) | Self::Checksum => "damaged",
            Self::Unsupported(_) => "not-as-sent-by-tidegate",
        }
    }

    fn damaged(why: impl ToString) -> Self {
        Self::Damaged(why.to_string())
    }
}

impl Payload {
    /// Returns whether the entry cannot be unpacked here, because it is encrypted or is one chunk of a larger message.
    pub fn is_opaque(&self) -> bool {
        self.is_chunk() || !self.metadata.encryption_keys.is_empty()
    }

    pub fn is_chunk(&self) -> bool {
        self.metadata.num_chunks_from_msg.is_some_and(|chunks| chunks > 1)
    }

    /// Unpacks the entry into messages, which all get its publish time. Pulsar's marker entries contain no messages.
    pub fn messages(self, limits: &Limits) -> Result<Vec<Self>, EntryError> {
        if self.metadata.marker_type.is_some() {
            return Ok(Vec::new());
        }
        let too_large = |bytes| EntryError::TooLarge { bytes, max: limits.bytes };
        if self.is_chunk() {
            let whole = self.metadata.total_chunk_msg_size.and_then(|size| usize::try_from(size).ok());
            let unsupported = "the message was sent in chunks; disable chunking in its producer";
            return Err(match whole.filter(|bytes| *bytes > limits.bytes) {
                Some(bytes) => too_large(bytes),
                None => EntryError::Unsupported(unsupported.to_owned()),
            });
        }
        if self.is_opaque() {
            return Err(EntryError::Unsupported(
                "the message is encrypted; disable encryption in its producer".to_owned(),
            ));
        }
        let claimed = self.metadata.uncompressed_size.unwrap_or(0) as usize;
        if claimed > limits.bytes {
            return Err(too_large(claimed));
        }
        let Self { metadata, data } = self;
        let data = decompress(&metadata, data)?;
        if data.len() > limits.bytes {
            return Err(too_large(data.len()));
        }
        // Batches of one message have this field too; without it the payload is the message itself.
        match metadata.num_messages_in_batch {
            None => Ok(vec![Self { metadata, data }]),
            Some(count) => split(&metadata, count, data, limits),
        }
    }
}

fn decompress(metadata: &MessageMetadata, data: Bytes) -> Result<Bytes, EntryError> {
    let size = metadata.uncompressed_size.unwrap_or(0) as usize;
    let failed = |e: std::io::Error| EntryError::Damaged(format!("the entry cannot be decompressed: {e}"));
    let plain = match CompressionType::try_from(metadata.compression.unwrap_or(0)).map_err(EntryError::damaged)? {
        CompressionType::None => return Ok(data),
        // Pulsar uses the raw LZ4 block format; the uncompressed size is in the metadata.
        CompressionType::Lz4 => {
            lz4_flex::block::decompress(&data, size).map_err(std::io::Error::other).map_err(failed)?
        }
        CompressionType::Zstd => zstd::bulk::decompress(&data, size).map_err(failed)?,
        CompressionType::Zlib => {
            let mut plain = Vec::with_capacity(size);
            let one_more = size as u64 + 1; // detects data beyond the declared size
            flate2::read::ZlibDecoder::new(&data[..]).take(one_more).read_to_end(&mut plain).map_err(failed)?;
            plain
        }
        CompressionType::Snappy => {
            let unsupported =
                "the entry is compressed with Snappy; configure its producer to use LZ4, Zlib, Zstd or no compression";
            return Err(EntryError::Unsupported(unsupported.to_owned()));
        }
    };
    if plain.len() != size {
        return Err(EntryError::damaged("the entry's size after decompression differs from its declared size"));
    }
    Ok(plain.into())
}

/// Splits a batch into messages. Each is encoded as metadata size, metadata and data.
fn split(batch: &MessageMetadata, count: i32, mut data: Bytes, limits: &Limits) -> Result<Vec<Payload>, EntryError> {
    if !(1..=limits.messages).contains(&count) {
        let max = limits.messages;
        let says = format!("the entry declares a batch of {count} messages, the allowed range is 1 to {max}");
        return Err(EntryError::Unsupported(says));
    }
    let cut_off = || EntryError::damaged("the batch ends before its last message");
    let mut messages = Vec::new();
    let mut metadata_left = limits.metadata_bytes;
    for _ in 0..count {
        let single = take_sized(&mut data).ok_or_else(cut_off)?;
        metadata_left = metadata_left.checked_sub(single.len()).ok_or_else(|| {
            let max = limits.metadata_bytes;
            EntryError::Unsupported(format!("the metadata of the batch's messages exceeds {max} bytes"))
        })?;
        let single = super::metadata::of_batched(&single).map_err(EntryError::damaged)?;
        let size = usize::try_from(single.payload_size).ok().filter(|size| *size <= data.len()).ok_or_else(cut_off)?;
        let message = data.split_to(size);
        if !single.compacted_out.unwrap_or(false) {
            messages.push(Payload { metadata: message_metadata(batch, single), data: message });
        }
    }
    Ok(messages)
}

/// Builds the metadata of one message in a batch. Only small fields are copied from the batch's metadata, because it
/// can be megabytes in size and a batch can have 100,000 messages.
fn message_metadata(batch: &MessageMetadata, single: SingleMessageMetadata) -> MessageMetadata {
    MessageMetadata {
        properties: single.properties,
        partition_key: single.partition_key,
        partition_key_b64_encoded: single.partition_key_b64_encoded,
        ordering_key: single.ordering_key,
        event_time: single.event_time,
        null_value: single.null_value,
        publish_time: batch.publish_time,
        // Brokers number schema versions with 64 bits.
        schema_version: batch.schema_version.as_ref().filter(|version| version.len() <= size_of::<u64>()).cloned(),
        ..MessageMetadata::default()
    }
}

/// Splits a field with a `u32` length prefix off the front of `from`. Returns `None` if the field is incomplete.
pub(super) fn take_sized(from: &mut Bytes) -> Option<Bytes> {
    let size = u32::from_be_bytes(*from.first_chunk()?) as usize;
    if from.len() - 4 < size {
        return None;
    }
    from.advance(4);
    Some(from.split_to(size))
}

#[cfg(test)]
mod tests;
