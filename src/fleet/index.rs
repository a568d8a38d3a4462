//! The index of a model version: its chunks in file order, and the pack and piece that hold each one. `[pure]`
//!
//! ```text
//! "TGMI" 1  name length u8  name  version u64  size u64  blake3 [32]
//! packs u16     { version u64  heads u32  pieces u32 }
//! chunks u32    { blake3 [32]  length u32  pack u16  piece u32 }
//! crc32 u32     of everything before
//! ```
//! Integers are little-endian. The index is not signed: [`ChunkIndex::check_manifest`] compares it with the manifest,
//! and chunks are verified by their hashes. The CRC detects disk errors, not tampering.

use std::collections::HashMap;

use super::chunks::ChunkSizes;
use super::chunks::{CHUNKS_MAX, MODEL_BYTES_MAX};
use super::hash::{HASH_BYTES, Hash};
use super::manifest::{Manifest, ModelName, NAME_BYTES_MAX};
use super::pack::HEADS_MAX;
use tidegate_common::sys::fields::FieldReader;
use tidegate_config::overlay::VERSION_MAX;

/// Maximum number of model versions from which one model file may take its chunks, including its own version.
///
/// Chunks from older versions are published again.
pub const PACKS_MAX: usize = 256;

const MAGIC: &[u8; 5] = b"TGMI\x01";
const FIXED_BYTES: usize = MAGIC.len() + 1 + 8 + 8 + HASH_BYTES + 2 + 4 + 4;
const PACK_BYTES: usize = 8 + 4 + 4;

/// Encoded size of one chunk entry, in bytes.
pub const ENTRY_BYTES: usize = HASH_BYTES + 4 + 2 + 4;

/// Maximum encoded size of an index, in bytes (2.8 MB).
pub const INDEX_BYTES_MAX: usize = FIXED_BYTES + NAME_BYTES_MAX + PACKS_MAX * PACK_BYTES + CHUNKS_MAX * ENTRY_BYTES;

/// The message counts of one model version's Pulsar topic, which a gateway needs to locate file chunks there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackRef {
    pub version: u64,
    /// Number of messages at the start that carry the manifest and the chunk index.
    pub heads: u32,
    /// Number of messages with chunk data that follow the header messages.
    pub pieces: u32,
}

/// The index entry of one chunk: its hash, length and location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub hash: Hash,
    /// Length in bytes, at least 1.
    pub length: u32,
    /// Position in [`ChunkIndex::packs`] of the model version whose Pulsar topic holds this chunk.
    pub pack: u16,
    /// Zero-based number of the Pulsar message that contains the chunk. Header messages are not counted.
    pub piece: u32,
}

/// The chunk list of one model version. Always valid, because only [`ChunkIndex::decode`] and [`super::delta`]
/// construct it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkIndex {
    pub(super) name: ModelName,
    pub(super) version: u64,
    pub(super) size: u64,
    pub(super) blake3: Hash,
    pub(super) packs: Vec<PackRef>,
    pub(super) entries: Vec<Entry>,
}

/// Mutable access to the fields of an index, so that tests can corrupt it.
#[cfg(any(test, feature = "testing"))]
pub struct IndexFieldsMut<'i> {
    pub version: &'i mut u64,
    pub size: &'i mut u64,
    pub packs: &'i mut Vec<PackRef>,
    pub entries: &'i mut Vec<Entry>,
}

#[cfg(any(test, feature = "testing"))]
impl ChunkIndex {
    pub fn parts(&mut self) -> IndexFieldsMut<'_> {
        IndexFieldsMut {
            version: &mut self.version,
            size: &mut self.size,
            packs: &mut self.packs,
            entries: &mut self.entries,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IndexError {
    #[error("the data is not a model index, or its format is not supported by this version of tidegate")]
    UnknownFormat,
    #[error("the model index is {0} bytes, but the limit is {INDEX_BYTES_MAX}")]
    TooLarge(usize),
    #[error("the model index is damaged; download it again")]
    Damaged,
    #[error("the model index has an invalid {0}; publish the version again")]
    InvalidField(&'static str),
    #[error("the {0} in the model index does not match the manifest; publish the version again")]
    ManifestMismatch(&'static str),
}

impl ChunkIndex {
    pub fn name(&self) -> &ModelName {
        &self.name
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the file size in bytes, which is the sum of all chunk lengths.
    pub fn size(&self) -> u64 {
        self.size
    }

    pub fn packs(&self) -> &[PackRef] {
        &self.packs
    }

    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Iterates over the entries together with their byte offsets in the file.
    pub fn entries_with_offsets(&self) -> impl Iterator<Item = (u64, &Entry)> {
        self.entries.iter().scan(0, |end, entry| {
            let offset = *end;
            *end += u64::from(entry.length);
            Some((offset, entry))
        })
    }

    /// Looks up the model version with which a chunk was published. Never `None` for an entry of this index.
    pub fn pack_of(&self, entry: &Entry) -> Option<&PackRef> {
        self.packs.get(usize::from(entry.pack))
    }

    /// Checks that the name, version, size and hash match the manifest.
    pub fn check_manifest(&self, manifest: &Manifest) -> Result<(), IndexError> {
        let checks = [
            ("name", self.name == manifest.name),
            ("version", self.version == manifest.version),
            ("size", self.size == manifest.size),
            ("hash", self.blake3 == manifest.blake3),
        ];
        for (field, is_equal) in checks {
            if !is_equal {
                return Err(IndexError::ManifestMismatch(field));
            }
        }
        Ok(())
    }

    pub fn encode(&self) -> Vec<u8> {
        let capacity = encoded_bytes(&self.name, self.packs.len(), self.entries.len());
        let mut to = Vec::with_capacity(capacity);
        to.extend_from_slice(MAGIC);
        let name = self.name.as_str().as_bytes();
        to.push(u8::try_from(name.len()).unwrap_or(u8::MAX)); // at most 64
        to.extend_from_slice(name);
        to.extend_from_slice(&self.version.to_le_bytes());
        to.extend_from_slice(&self.size.to_le_bytes());
        to.extend_from_slice(self.blake3.bytes());
        to.extend_from_slice(&u16::try_from(self.packs.len()).unwrap_or(u16::MAX).to_le_bytes()); // at most 256
        for pack in &self.packs {
            to.extend_from_slice(&pack.version.to_le_bytes());
            to.extend_from_slice(&pack.heads.to_le_bytes());
            to.extend_from_slice(&pack.pieces.to_le_bytes());
        }
        // at most CHUNKS_MAX
        to.extend_from_slice(&u32::try_from(self.entries.len()).unwrap_or(u32::MAX).to_le_bytes());
        for entry in &self.entries {
            to.extend_from_slice(entry.hash.bytes());
            to.extend_from_slice(&entry.length.to_le_bytes());
            to.extend_from_slice(&entry.pack.to_le_bytes());
            to.extend_from_slice(&entry.piece.to_le_bytes());
        }
        let crc = crc32fast::hash(&to);
        to.extend_from_slice(&crc.to_le_bytes());
        to
    }

    /// Decodes an index from untrusted bytes. Allocation is bounded by the input length, not by the counts it declares.
    pub fn decode(bytes: &[u8]) -> Result<Self, IndexError> {
        if bytes.len() > INDEX_BYTES_MAX {
            return Err(IndexError::TooLarge(bytes.len()));
        }
        let (bytes, crc) = bytes.split_last_chunk::<4>().ok_or(IndexError::Damaged)?;
        let mut from = FieldReader(bytes);
        if from.take(MAGIC.len()).ok_or(IndexError::Damaged)? != MAGIC {
            return Err(IndexError::UnknownFormat);
        }
        if crc32fast::hash(bytes) != u32::from_le_bytes(*crc) {
            return Err(IndexError::Damaged);
        }
        let name = from.u8().and_then(|length| from.take(length.into())).ok_or(IndexError::Damaged)?;
        let name = std::str::from_utf8(name).ok().and_then(ModelName::parse).ok_or(IndexError::InvalidField("name"))?;
        let read = read(name, &mut from).ok_or(IndexError::Damaged)?;
        if !from.0.is_empty() {
            return Err(IndexError::Damaged);
        }
        read.check()?;
        Ok(read)
    }

    /// Validates the ranges of all fields and their consistency with each other.
    fn check(&self) -> Result<(), IndexError> {
        let fits = |fits: bool, what| if fits { Ok(()) } else { Err(IndexError::InvalidField(what)) };
        fits((1..=VERSION_MAX).contains(&self.version), "version")?;
        fits((1..=MODEL_BYTES_MAX).contains(&self.size), "size")?;
        fits(self.packs.len() <= PACKS_MAX, "number of packs")?;
        fits(self.entries.len() <= CHUNKS_MAX, "number of chunks")?;
        for pack in &self.packs {
            fits((1..=VERSION_MAX).contains(&pack.version), "pack version")?;
            fits((1..=HEADS_MAX).contains(&pack.heads), "pack header message count")?;
            fits(pack.pieces as usize <= CHUNKS_MAX, "pack piece count")?;
        }
        let mut size = 0;
        let mut locations = HashMap::with_capacity(self.entries.len());
        for entry in &self.entries {
            fits((1..=ChunkSizes::STANDARD.max).contains(&(entry.length as usize)), "chunk length")?;
            fits(self.pack_of(entry).is_some_and(|pack| entry.piece < pack.pieces), "chunk location")?;
            let location = (entry.length, entry.pack, entry.piece);
            fits(*locations.entry(entry.hash).or_insert(location) == location, "duplicate chunk entry")?;
            size += u64::from(entry.length);
        }
        fits(size == self.size, "size")
    }
}

/// Decodes the rest of a chunk index after the model name. Allocation is bounded by the input length, so a corrupt
/// count cannot exhaust memory.
fn read(name: ModelName, from: &mut FieldReader<'_>) -> Option<ChunkIndex> {
    let holds = |from: &FieldReader<'_>, count: usize, bytes| count.checked_mul(bytes).filter(|n| *n <= from.0.len());
    let version = from.u64()?;
    let size = from.u64()?;
    let blake3 = Hash::from_bytes(from.array()?);
    let packs = usize::from(from.u16()?);
    holds(from, packs, PACK_BYTES)?;
    let pack =
        |from: &mut FieldReader<'_>| Some(PackRef { version: from.u64()?, heads: from.u32()?, pieces: from.u32()? });
    let packs = (0..packs).map(|_| pack(from)).collect::<Option<_>>()?;
    let entries = usize::try_from(from.u32()?).ok()?;
    holds(from, entries, ENTRY_BYTES)?;
    let entry = |from: &mut FieldReader<'_>| {
        let hash = Hash::from_bytes(from.array()?);
        Some(Entry { hash, length: from.u32()?, pack: from.u16()?, piece: from.u32()? })
    };
    let entries = (0..entries).map(|_| entry(from)).collect::<Option<_>>()?;
    Some(ChunkIndex { name, version, size, blake3, packs, entries })
}

/// Returns the encoded size of an index with the given numbers of packs and entries.
pub(super) fn encoded_bytes(name: &ModelName, packs: usize, entries: usize) -> usize {
    FIXED_BYTES + name.as_str().len() + packs * PACK_BYTES + entries * ENTRY_BYTES
}
