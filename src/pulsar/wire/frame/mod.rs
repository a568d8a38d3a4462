//! Encodes and decodes the frames of Pulsar's binary protocol. `[pure]`
//!
//! ```text
//! command:  size u32 · command size u32 · command
//! message:  … · 0x0e01 · CRC-32C u32 · metadata size u32 · metadata · payload     (the CRC covers what follows it)
//! ```
//! All sizes are big-endian. The first size does not include its own four bytes.

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use pulsar::message::proto::{BaseCommand, CommandMessage, CommandSend, MessageMetadata, base_command};

use super::entry::{EntryError, Payload, take_sized};
use super::migration::{MigrationNotice, TOPIC_MIGRATED};
use tidegate_common::sys::crc32c::CRC32C;

/// Maximum frame size in bytes on a connection without consumers. The longest commands carry an error message.
pub(super) const COMMAND_BYTES_MAX: usize = 1 << 20;

/// Maximum size in bytes of the command in a MESSAGE frame. The metadata has the same limit.
///
/// The command takes about 50 bytes. The metadata holds names and properties.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Frames above this size in bytes indicate that the peer is not Pulsar. No realistic `maxMessageSize` is this high.
pub(super) const FRAME_BYTES_SANE: usize = 1 << 30;

/// The magic number that precedes a message's checksum.
const MAGIC_CRC32C: u16 = 0x0e01;

/// Protobuf field number of `num_messages_in_batch` in a message's metadata (PulsarApi.proto).
const BATCH_SIZE: u32 = 11;

#[derive(Debug, thiserror::Error)]
#[error("the received data does not follow the Pulsar protocol: {0}")]
pub struct WireError(pub String);

#[derive(Clone, Copy, Debug)]
pub struct Sender<'a> {
    /// The producer's ID, unique within its connection.
    pub producer_id: u64,
    pub name: &'a str,
    /// Milliseconds since the Unix epoch.
    pub publish_time_ms: u64,
}

pub fn command(out: &mut BytesMut, command: &BaseCommand) {
    head(out, command, 0);
}

/// Appends the start of a frame, which `payload_bytes` more bytes must follow.
pub(super) fn head(out: &mut BytesMut, command: &BaseCommand, payload_bytes: usize) {
    let size = command.encoded_len();
    out.reserve(size + 8);
    out.put_u32((size + 4 + payload_bytes) as u32); // frames are far below 4 GiB
    out.put_u32(size as u32);
    // Encoding cannot fail, because `BytesMut` grows as needed.
    let _ = command.encode(out);
}

/// A decoded frame from a broker: a command, or an entry for a consumer.
#[derive(Debug)]
pub enum Frame {
    Command(Box<BaseCommand>),
    Entry(Box<Entry>),
    /// A [`Connection`](super::Connection) reports this frame as an error instead of returning it.
    Migrated(Box<MigrationNotice>),
}

/// An entry of a topic as a consumer receives it.
#[derive(Debug)]
pub struct Entry {
    /// The broker's MESSAGE command, which carries the consumer ID and the message ID.
    pub command: CommandMessage,
    /// Number of flow-control permits that this entry consumes (see [`permits`](super::permits)), or `None` if that
    /// cannot be determined.
    pub permits: Option<i32>,
    /// The entry's content, or the error that made it unreadable.
    pub payload: Result<Payload, EntryError>,
}

/// Splits the bytes of one connection into frames. Entries that are too large are skipped without being held in memory.
#[derive(Debug, Default)]
pub struct Frames {
    /// Largest accepted entry, in bytes; `None` on a connection without consumers.
    entry_bytes_max: Option<usize>,
    /// Bytes of a skipped frame that have not arrived yet.
    skip: usize,
}

impl Frames {
    /// Creates a decoder that accepts entries of up to `bytes_max` bytes.
    pub fn with_entries(bytes_max: usize) -> Self {
        Self { entry_bytes_max: Some(bytes_max), skip: 0 }
    }

    fn bytes_max(&self) -> usize {
        self.entry_bytes_max.map_or(COMMAND_BYTES_MAX, |bytes| bytes.saturating_add(2 * HEAD_BYTES_MAX))
    }

    /// Returns how many more bytes must arrive to complete the first frame in `input`. Returns 0 if the frame's size is
    /// not known yet or the frame is being skipped.
    pub fn missing(&self, input: &BytesMut) -> usize {
        let size = u32_at(input, 0).filter(|size| self.skip == 0 && *size <= self.bytes_max());
        size.map_or(0, |size| (size + 4).saturating_sub(input.len()))
    }

    /// Removes the next frame from `input` and decodes it. Returns `None` if more bytes are needed.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Frame>, WireError> {
        let gone = self.skip.min(input.len());
        input.advance(gone);
        self.skip -= gone;
        let Some(size) = u32_at(input, 0).filter(|_| self.skip == 0) else { return Ok(None) };
        let size_max = if self.entry_bytes_max.is_some() { FRAME_BYTES_SANE } else { COMMAND_BYTES_MAX };
        if !(4..=size_max).contains(&size) {
            return Err(WireError(format!("a frame of {size} bytes")));
        }
        if size > self.bytes_max() {
            return self.skip_oversized(input, size);
        }
        if input.len() < size + 4 {
            return Ok(None);
        }
        let mut rest = input.split_to(size + 4).freeze();
        rest.advance(4);
        let encoded = take_sized(&mut rest).ok_or_else(|| WireError("a command longer than its frame".to_owned()))?;
        // Decodes from a slice, because each further buffer type would add a copy of this large decoder to the program.
        let mut command = BaseCommand::decode(&encoded[..]).map_err(|e| WireError(e.to_string()))?;
        Ok(Some(match command.message.take() {
            Some(to) => {
                let (permits, payload) = read_message(rest);
                Frame::Entry(Box::new(Entry { command: to, permits, payload }))
            }
            None if command.r#type == TOPIC_MIGRATED as i32 => {
                Frame::Migrated(Box::new(MigrationNotice::decode(&encoded)))
            }
            None => Frame::Command(Box::new(command)),
        }))
    }

    /// Skips an oversized frame, decoding only its leading bytes to find out which consumer it was sent to.
    fn skip_oversized(&mut self, input: &mut BytesMut, size: usize) -> Result<Option<Frame>, WireError> {
        let Some(command_size) = u32_at(input, 4) else { return Ok(None) };
        if command_size > HEAD_BYTES_MAX {
            return Err(WireError(format!("a command of {command_size} bytes")));
        }
        let after_command = 8 + command_size;
        let Some(command) = input.get(8..after_command) else { return Ok(None) };
        let command = BaseCommand::decode(command).map_err(|e| WireError(e.to_string()))?;
        let Some(to) = command.message else { return Err(WireError(format!("a command's frame of {size} bytes"))) };
        // Layout: magic number and checksum (both optional), size of the metadata, metadata.
        let Some(magic) = input.get(after_command..after_command + 2) else { return Ok(None) };
        let size_at = after_command + if magic == MAGIC_CRC32C.to_be_bytes() { 6 } else { 0 };
        let metadata_at = size_at + 4;
        let Some(metadata_size) = u32_at(input, size_at) else { return Ok(None) };
        let mut permits = None;
        let mut head = metadata_at;
        if metadata_size <= HEAD_BYTES_MAX {
            head += metadata_size;
            let Some(metadata) = input.get(metadata_at..head) else { return Ok(None) };
            permits = Some(batch_size(metadata));
        }
        input.advance(head);
        self.skip = (size + 4).saturating_sub(head);
        let max = self.entry_bytes_max.unwrap_or(0);
        let payload = Err(EntryError::TooLarge { bytes: size, max });
        Ok(Some(Frame::Entry(Box::new(Entry { command: to, permits, payload }))))
    }
}

/// Decodes the metadata and payload that follow the command. The checksum is optional: brokers accept messages without
/// one and forward them unchanged.
fn read_message(mut rest: Bytes) -> (Option<i32>, Result<Payload, EntryError>) {
    let mut is_sound = true;
    if rest.get(..2) == Some(&MAGIC_CRC32C.to_be_bytes()[..]) && rest.len() >= 6 {
        rest.advance(2);
        let sum = rest.get_u32();
        is_sound = CRC32C.checksum(&rest) == sum;
    }
    let Some(metadata) = take_sized(&mut rest) else {
        return (None, Err(EntryError::Damaged("the entry's metadata is longer than its frame".to_owned())));
    };
    if !is_sound {
        return (Some(batch_size(&metadata)), Err(EntryError::Checksum));
    }
    match super::metadata::of_entry(&metadata) {
        Ok(metadata) => (Some(metadata.num_messages_in_batch.unwrap_or(1)), Ok(Payload { metadata, data: rest })),
        Err(e) => (
            Some(batch_size(&metadata)),
            Err(EntryError::Damaged(format!("the entry's metadata cannot be decoded: {e}"))),
        ),
    }
}

pub(super) fn u32_at(input: &BytesMut, at: usize) -> Option<usize> {
    let bytes = input.get(at..at.checked_add(4)?)?;
    Some(u32::from_be_bytes(bytes.try_into().ok()?) as usize)
}

/// Returns the number of messages in an entry, even if the rest of its metadata is invalid.
fn batch_size(mut metadata: &[u8]) -> i32 {
    let mut size = 1;
    while let Ok((field, kind)) = decode_key(&mut metadata) {
        let is_read = if (field, kind) == (BATCH_SIZE, WireType::Varint) {
            decode_varint(&mut metadata).map(|value| size = value as i32) // as protobuf reads an int32
        } else {
            skip_field(kind, field, &mut metadata, DecodeContext::default())
        };
        if is_read.is_err() {
            return 1;
        }
    }
    size
}

/// Test helper that appends a MESSAGE frame to `out`, encoded as a broker would send it to a consumer.
#[cfg(any(test, feature = "testing"))]
pub fn entry(out: &mut BytesMut, to: CommandMessage, metadata: &[u8], data: &[u8]) {
    let start = out.len();
    let kind = base_command::Type::Message as i32;
    command(out, &BaseCommand { r#type: kind, message: Some(to), ..BaseCommand::default() });
    let covered = [&(metadata.len() as u32).to_be_bytes()[..], metadata, data].concat();
    out.put_u16(MAGIC_CRC32C);
    out.put_u32(CRC32C.checksum(&covered));
    out.extend_from_slice(&covered);
    let size = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}

/// Removes the next command from `input` and decodes it. Returns `None` if more bytes are needed.
#[cfg(any(test, feature = "testing"))]
pub fn next_command(input: &mut BytesMut) -> Result<Option<BaseCommand>, WireError> {
    Ok(Frames::default().next(input)?.map(|frame| match frame {
        Frame::Command(command) => *command,
        Frame::Migrated(_) => BaseCommand { r#type: TOPIC_MIGRATED as i32, ..BaseCommand::default() },
        Frame::Entry(entry) => BaseCommand { message: Some(entry.command), ..BaseCommand::default() },
    }))
}

impl Sender<'_> {
    /// Returns message metadata with the producer name, `sequence_id` and the publish time.
    pub fn metadata(&self, sequence_id: u64) -> MessageMetadata {
        MessageMetadata {
            producer_name: self.name.to_owned(),
            sequence_id,
            publish_time: self.publish_time_ms,
            ..MessageMetadata::default()
        }
    }
}

/// Appends a SEND frame to `out`. `write` appends the metadata and returns the payload. Returns the size that counts
/// against the topic's `maxMessageSize`, which is everything after the command.
pub fn message<'a>(out: &mut BytesMut, send: CommandSend, write: impl FnOnce(&mut BytesMut) -> &'a [u8]) -> usize {
    let base = BaseCommand { r#type: base_command::Type::Send as i32, send: Some(send), ..BaseCommand::default() };
    let start = out.len();
    out.put_u32(0);
    out.put_u32(base.encoded_len() as u32);
    let _ = base.encode(out);
    let command_end = out.len();
    out.put_u16(MAGIC_CRC32C);
    let crc_at = out.len();
    out.put_u32(0);
    out.put_u32(0);
    let payload = write(out);
    let metadata = (out.len() - crc_at - 8) as u32;
    out[crc_at + 4..crc_at + 8].copy_from_slice(&metadata.to_be_bytes());
    out.extend_from_slice(payload);
    let crc = CRC32C.checksum(&out[crc_at + 4..]);
    out[crc_at..crc_at + 4].copy_from_slice(&crc.to_be_bytes());
    let size = (out.len() - start - 4) as u32; // bounded by the broker's maximum message size
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
    out.len() - command_end
}

#[cfg(test)]
mod tests;
