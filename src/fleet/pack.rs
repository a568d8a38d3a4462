//! Encodes and decodes packs: the messages that carry a model version's manifest, index and new chunks. `[pure]`
//!
//! ```text
//! every message   "TGMP" 1  kind u8  position u32  message count u32  …
//! kind 1, head    …  a part of the pack header, in order:  length u32  manifest length u32  manifest (envelope)  index
//! kind 2, piece   …  chunks u16  { length u32 }  zstd of the chunks, one after the other
//! ```
//! Integers are little-endian. Each message carries its zero-based position and the pack's message count, because
//! replication to another cluster preserves message order but not message IDs. Packs are not signed: chunks are
//! identified by hashes that the decoder computes.

use std::io;

use super::hash::Hash;
use super::index::{ChunkIndex, INDEX_BYTES_MAX, IndexError};
use super::manifest;
use tidegate_common::sys::fields::FieldReader;

/// Maximum size in bytes of one fragment of a model's manifest and chunk index. Each fragment is sent as one Pulsar
/// message.
///
/// The message must fit the gateway's limit (`downlink::link::MESSAGE_BYTES_MAX`).
pub const PART_BYTES_MAX: usize = (1 << 20) - HEADER_BYTES;

/// Maximum size in bytes of the header (manifest and chunk index) that precedes a model's data.
pub const HEAD_BYTES_MAX: usize = 8 + manifest::ENVELOPE_BYTES_MAX + INDEX_BYTES_MAX;

/// Maximum number of messages needed to carry a model's manifest and chunk index.
pub const HEADS_MAX: u32 = HEAD_BYTES_MAX.div_ceil(PART_BYTES_MAX) as u32;

/// Maximum uncompressed bytes of model data per message. This bounds how much is downloaded again after a disconnect.
pub const PIECE_BYTES_MAX: usize = 256 << 10;

/// Maximum number of model file chunks in one Pulsar message.
///
/// The byte limit is normally reached first, since sixteen chunks of the minimum size fill a message. Only a file's
/// last chunk can be shorter.
pub const PIECE_CHUNKS_MAX: usize = 4096;

/// Maximum size in bytes of any message of a model download.
pub const MESSAGE_BYTES_MAX: usize = HEADER_BYTES + PART_BYTES_MAX;

/// The default zstd level. Higher levels barely shrink model weights, and each version is compressed only once.
pub const LEVEL: i32 = 9;

/// The zstd level for repetitive model data, such as decision trees and floats with few distinct values.
///
/// For such data, one frame per piece compresses 5 to 20 % worse than one frame per file. The higher level makes up for
/// that.
const REPEATING_LEVEL: i32 = 16;

/// Model data that zstd shrinks below this percentage of its size is compressed again at a higher level.
///
/// Full-precision weights stay at 88 % or more, and a higher level gains nothing for them.
const REPEATING_PERCENT: usize = 80;

const MAGIC: &[u8; 5] = b"TGMP\x01";
const HEADER_BYTES: usize = MAGIC.len() + 1 + 4 + 4;
const HEAD: u8 = 1;
const PIECE: u8 = 2;

#[derive(Debug, thiserror::Error)]
pub enum PackError {
    #[error("the message does not contain model data, or its format is not supported by this version of tidegate")]
    UnknownFormat,
    #[error("the published model data has too many {what} ({found}; the limit is {max}); publish the version again")]
    TooMany { what: &'static str, found: usize, max: usize },
    /// The message is truncated or inconsistent.
    #[error("a message with model data is damaged: {0}; publish the version again")]
    Damaged(&'static str),
    #[error(transparent)]
    Index(#[from] IndexError),
}

#[derive(Debug)]
pub struct PackMessage<'b> {
    /// Zero-based position of this message among those published for the model version.
    pub position: u32,
    pub message_count: u32,
    pub body: Body<'b>,
}

#[derive(Debug)]
pub enum Body<'b> {
    /// A fragment of the model's manifest and chunk index, to be reassembled by a [`PackHeaderReader`].
    Head(&'b [u8]),
    Piece(PackPiece),
}

/// The decompressed chunks of one message, with hashes computed from their actual content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackPiece {
    bytes: Vec<u8>,
    chunks: Vec<(Hash, usize)>,
}

impl PackPiece {
    pub fn chunks(&self) -> impl Iterator<Item = (Hash, &[u8])> {
        let mut rest = &self.bytes[..];
        self.chunks.iter().map_while(move |(hash, length)| {
            let (chunk, after) = rest.split_at_checked(*length)?;
            rest = after;
            Some((*hash, chunk))
        })
    }
}

/// Compresses file chunks and encodes them as one message. Fails if the chunks exceed [`PIECE_BYTES_MAX`] or
/// [`PIECE_CHUNKS_MAX`].
pub fn encode_piece(position: u32, message_count: u32, chunks: &[&[u8]]) -> io::Result<Vec<u8>> {
    let raw = chunks.concat();
    let count = u16::try_from(chunks.len()).ok().filter(|n| (1..=PIECE_CHUNKS_MAX).contains(&usize::from(*n)));
    let (Some(count), 1..=PIECE_BYTES_MAX) = (count, raw.len()) else {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the chunks are empty or exceed the limits of one piece",
        ));
    };
    let mut to = header(PIECE, position, message_count);
    to.extend_from_slice(&count.to_le_bytes());
    for chunk in chunks {
        to.extend_from_slice(&u32::try_from(chunk.len()).unwrap_or(u32::MAX).to_le_bytes()); // at most 256 KiB
    }
    to.extend_from_slice(&compress(&raw)?);
    Ok(to)
}

/// Compresses `raw` into a single zstd frame, which every version of tidegate can read.
fn compress(raw: &[u8]) -> io::Result<Vec<u8>> {
    let quick = zstd::bulk::compress(raw, LEVEL)?;
    if quick.len() * 100 >= raw.len() * REPEATING_PERCENT {
        return Ok(quick);
    }
    let thorough = zstd::bulk::compress(raw, REPEATING_LEVEL)?;
    Ok(if thorough.len() < quick.len() { thorough } else { quick })
}

/// Decodes one message of a model download from untrusted bytes. Decompresses at most [`PIECE_BYTES_MAX`] bytes,
/// whatever sizes the message declares.
pub fn decode(bytes: &[u8]) -> Result<PackMessage<'_>, PackError> {
    check_limit("bytes in one message", bytes.len(), MESSAGE_BYTES_MAX)?;
    let mut fields = FieldReader(bytes);
    if fields.array() != Some(*MAGIC) {
        return Err(PackError::UnknownFormat);
    }
    let (Some(kind), Some(position), Some(message_count)) = (fields.u8(), fields.u32(), fields.u32()) else {
        return Err(PackError::Damaged("it is truncated"));
    };
    if position >= message_count {
        return Err(PackError::Damaged("its position is past the end of the pack"));
    }
    let body = match kind {
        HEAD => Body::Head(fields.0),
        PIECE => Body::Piece(decode_piece(fields.0)?),
        _ => return Err(PackError::UnknownFormat),
    };
    Ok(PackMessage { position, message_count, body })
}

fn decode_piece(bytes: &[u8]) -> Result<PackPiece, PackError> {
    let short = || PackError::Damaged("it is truncated");
    let (count, rest) = bytes.split_first_chunk::<2>().ok_or_else(short)?;
    let count = usize::from(u16::from_le_bytes(*count));
    check_limit("chunks in one piece", count, PIECE_CHUNKS_MAX)?;
    let (lengths, compressed) = rest.split_at_checked(count * 4).ok_or_else(short)?;
    let (lengths, _) = lengths.as_chunks::<4>();
    let lengths: Vec<usize> = lengths.iter().map(|bytes| u32::from_le_bytes(*bytes) as usize).collect();
    let total = lengths.iter().try_fold(0_usize, |sum, length| sum.checked_add(*length)).unwrap_or(usize::MAX);
    check_limit("bytes in one piece", total, PIECE_BYTES_MAX)?;
    if lengths.is_empty() || lengths.contains(&0) {
        return Err(PackError::Damaged("it has no chunks, or an empty chunk"));
    }
    // The output buffer bounds memory use: the decoder writes directly into it and needs no separate window.
    let raw = zstd::bulk::decompress(compressed, total).map_err(|_| PackError::Damaged("decompression failed"))?;
    if raw.len() != total {
        return Err(PackError::Damaged("its data is shorter than declared"));
    }
    let mut chunks = Vec::with_capacity(lengths.len());
    let mut rest = &raw[..];
    for length in lengths {
        let (chunk, after) = rest.split_at_checked(length).ok_or_else(short)?;
        chunks.push((Hash::of(chunk), length));
        rest = after;
    }
    Ok(PackPiece { bytes: raw, chunks })
}

/// A model's manifest and chunk index as downloaded, before any verification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackHeader {
    /// The encoded envelope, to be passed to [`manifest::SignedManifest::verify`].
    pub manifest: Vec<u8>,
    pub index: ChunkIndex,
}

/// Returns the number of messages needed to carry a model's manifest and chunk index, given their sizes in bytes.
pub(super) fn header_message_count(manifest: usize, index: usize) -> u32 {
    // At most HEADS_MAX, because both sizes are bounded.
    u32::try_from((8 + manifest + index).div_ceil(PART_BYTES_MAX)).unwrap_or(u32::MAX)
}

/// Encodes a model's manifest and chunk index as one or more messages. `message_count` includes the data messages that
/// follow.
pub fn encode_head(manifest: &[u8], index: &ChunkIndex, message_count: u32) -> Vec<Vec<u8>> {
    let index = index.encode();
    let length = |bytes: usize| u32::try_from(bytes).unwrap_or(u32::MAX).to_le_bytes(); // at most HEAD_BYTES_MAX
    let whole = [&length(4 + manifest.len() + index.len())[..], &length(manifest.len()), manifest, &index].concat();
    let part = |(position, part): (u32, &[u8])| [&header(HEAD, position, message_count)[..], part].concat();
    (0..).zip(whole.chunks(PART_BYTES_MAX)).map(part).collect()
}

/// Reassembles a model's manifest and chunk index from the first messages of its download, which must arrive in order.
/// Buffers at most [`HEAD_BYTES_MAX`] bytes.
#[derive(Debug, Default)]
pub struct PackHeaderReader {
    bytes: Vec<u8>,
    next: u32,
}

impl PackHeaderReader {
    pub fn next_position(&self) -> u32 {
        self.next
    }

    /// Adds the next message's payload, and returns the model's manifest and chunk index once they are complete. The
    /// reader must not be used after an error.
    pub fn push(&mut self, position: u32, part: &[u8]) -> Result<Option<PackHeader>, PackError> {
        if position != self.next {
            return Err(PackError::Damaged("a part of the pack header is missing"));
        }
        check_limit("bytes in its header", self.bytes.len() + part.len(), HEAD_BYTES_MAX)?;
        if part.is_empty() {
            return Err(PackError::Damaged("a part of the pack header is empty"));
        }
        self.next += 1;
        self.bytes.extend_from_slice(part);
        let Some((length, rest)) = self.bytes.split_first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_le_bytes(*length) as usize;
        check_limit("bytes in its header", length, HEAD_BYTES_MAX - 4)?;
        if rest.len() < length {
            return Ok(None);
        }
        let wrong = PackError::Damaged("the pack header does not have its declared length");
        let Some((manifest, rest)) = rest.split_first_chunk::<4>() else { return Err(wrong) };
        let Some((manifest, index)) = rest.split_at_checked(u32::from_le_bytes(*manifest) as usize) else {
            return Err(wrong);
        };
        if self.bytes.len() != 4 + length {
            return Err(wrong);
        }
        Ok(Some(PackHeader { manifest: manifest.to_vec(), index: ChunkIndex::decode(index)? }))
    }
}

fn header(kind: u8, position: u32, message_count: u32) -> Vec<u8> {
    let mut to = Vec::with_capacity(HEADER_BYTES + 64);
    to.extend_from_slice(MAGIC);
    to.push(kind);
    to.extend_from_slice(&position.to_le_bytes());
    to.extend_from_slice(&message_count.to_le_bytes());
    to
}

fn check_limit(what: &'static str, found: usize, max: usize) -> Result<(), PackError> {
    if found > max { Err(PackError::TooMany { what, found, max }) } else { Ok(()) }
}
