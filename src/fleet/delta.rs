//! Computes the contents of a model version's pack: the chunks that no stored earlier version has, grouped into
//! pieces. `[pure]`

use std::collections::{BTreeSet, HashMap, HashSet};

use super::chunks::{ChunkedFile, FileChunk};
use super::hash::Hash;
use super::index::{self, ChunkIndex, Entry, PACKS_MAX, PackRef};
use super::manifest::SignedManifest;
use super::pack::{self, PIECE_BYTES_MAX, PIECE_CHUNKS_MAX};

/// Describes how one model version is split into Pulsar messages: first a header with the manifest and chunk index,
/// then the file's chunks.
///
/// The whole series of messages is called a pack, and each data message a piece.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PackLayout {
    /// The list of all chunks of the model file, including those already published with earlier versions.
    pub index: ChunkIndex,
    /// The file chunks to send, grouped by the message that carries them. Their data is read from the model file.
    pub pieces: Vec<Vec<FileChunk>>,
    /// Number of header messages, which carry the model's manifest and chunk index and are published before its data.
    pub heads: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeltaError {
    #[error(
        "the model file ({found} bytes, hash {hash}) does not match its manifest; publish the file that the manifest \
         describes"
    )]
    FileMismatch { found: u64, hash: Hash },
    #[error("a chunk is {0} bytes, but the limit is {PIECE_BYTES_MAX}; split the file into smaller chunks")]
    ChunkTooLong(u32),
}

impl PackLayout {
    /// Determines which chunks of a model file must be published, and groups them into messages.
    ///
    /// `stored` holds the indexes of versions whose packs, and all packs they reference, are still stored. Indexes of
    /// other models, and of this or later versions, are ignored. A piece has at most `piece_bytes_max` bytes, capped at
    /// [`PIECE_BYTES_MAX`].
    pub fn of(
        signed: &SignedManifest,
        file: &ChunkedFile,
        stored: &[&ChunkIndex],
        piece_bytes_max: usize,
    ) -> Result<Self, DeltaError> {
        let manifest = signed.manifest();
        if file.size != manifest.size || file.hash != manifest.blake3 {
            return Err(DeltaError::FileMismatch { found: file.size, hash: file.hash });
        }
        let earlier = |index: &&&ChunkIndex| index.name == manifest.name && index.version < manifest.version;
        let stored = reusable_chunks(stored.iter().filter(earlier).copied(), manifest.version);
        let piece_bytes_max = piece_bytes_max.min(PIECE_BYTES_MAX);
        let mut pieces = PieceBuilder::default();
        let mut packs: Vec<PackRef> = vec![PackRef { version: manifest.version, heads: 0, pieces: 0 }];
        let mut pack_numbers: HashMap<u64, u16> = HashMap::new();
        let mut entries = Vec::with_capacity(file.chunks.len());
        for chunk in &file.chunks {
            let (pack, piece) = match stored.get(&chunk.hash) {
                None => (0, pieces.add(chunk, piece_bytes_max)?),
                Some((from, piece)) => {
                    let number = pack_numbers.entry(from.version).or_insert_with(|| {
                        packs.push(*from);
                        u16::try_from(packs.len() - 1).unwrap_or(u16::MAX) // at most PACKS_MAX
                    });
                    (*number, *piece)
                }
            };
            entries.push(Entry { hash: chunk.hash, length: chunk.length, pack, piece });
        }
        let manifest_bytes = signed.envelope().encode().len();
        let heads = pack::header_message_count(
            manifest_bytes,
            index::encoded_bytes(&manifest.name, packs.len(), entries.len()),
        );
        let pieces = pieces.done;
        if let Some(own_pack) = packs.first_mut() {
            *own_pack = PackRef {
                version: manifest.version,
                heads,
                pieces: u32::try_from(pieces.len()).unwrap_or(u32::MAX), // at most CHUNKS_MAX
            };
        }
        let name = manifest.name.clone();
        let version = manifest.version;
        let index = ChunkIndex { name, version, size: file.size, blake3: file.hash, packs, entries };
        Ok(Self { index, pieces, heads })
    }

    /// Rebuilds a model's message layout from its chunk index, so that an interrupted upload to Pulsar can resume.
    ///
    /// Returns `None` if the index does not place the chunks of its own pack the way [`PackLayout::of`] does.
    pub fn from_index(index: &ChunkIndex) -> Option<Self> {
        let own_pack = *index.packs.iter().find(|pack| pack.version == index.version)?;
        let mut pieces: Vec<Vec<FileChunk>> = vec![Vec::new(); own_pack.pieces as usize]; // at most CHUNKS_MAX
        let mut seen = HashSet::new();
        for (offset, &Entry { hash, length, piece, .. }) in
            index.entries_with_offsets().filter(|(_, entry)| index.pack_of(entry) == Some(&own_pack))
        {
            if seen.insert(hash) {
                pieces.get_mut(piece as usize)?.push(FileChunk { hash, offset, length });
            }
        }
        let bytes = |piece: &Vec<FileChunk>| piece.iter().map(|chunk| chunk.length as usize).sum::<usize>();
        let fits = |piece: &Vec<FileChunk>| {
            (1..=PIECE_CHUNKS_MAX).contains(&piece.len()) && (1..=PIECE_BYTES_MAX).contains(&bytes(piece))
        };
        pieces.iter().all(fits).then(|| Self { index: index.clone(), pieces, heads: own_pack.heads })
    }

    pub fn message_count(&self) -> u32 {
        self.heads.saturating_add(u32::try_from(self.pieces.len()).unwrap_or(u32::MAX))
    }

    /// Encodes the signed manifest and the chunk index as the messages that are published before the model's data.
    pub fn head(&self, signed: &SignedManifest) -> Vec<Vec<u8>> {
        pack::encode_head(signed.envelope().encode().as_bytes(), &self.index, self.message_count())
    }
}

/// Finds the file chunks that were already published to Pulsar with earlier model versions. These need not be sent
/// again.
///
/// Only the newest `PACKS_MAX - 1` packs count, since an index also references its own pack.
fn reusable_chunks<'i>(stored: impl Iterator<Item = &'i ChunkIndex>, version: u64) -> HashMap<Hash, (PackRef, u32)> {
    let mut found: HashMap<Hash, (PackRef, u32)> = HashMap::new();
    let mut versions = BTreeSet::new();
    for index in stored {
        for entry in &index.entries {
            if let Some(pack) = index.pack_of(entry).filter(|pack| pack.version < version) {
                versions.insert(pack.version);
                found.entry(entry.hash).or_insert((*pack, entry.piece));
            }
        }
    }
    let newest: BTreeSet<u64> = versions.into_iter().rev().take(PACKS_MAX - 1).collect();
    found.retain(|_, (pack, _)| newest.contains(&pack.version));
    found
}

/// Groups the chunks of a model file into messages, filling one message before starting the next.
#[derive(Default)]
struct PieceBuilder {
    done: Vec<Vec<FileChunk>>,
    bytes: usize,
    piece_by_hash: HashMap<Hash, u32>,
}

impl PieceBuilder {
    /// Adds the chunk unless it is a duplicate, and returns the index of the message that will carry it.
    fn add(&mut self, chunk: &FileChunk, bytes_max: usize) -> Result<u32, DeltaError> {
        if let Some(piece) = self.piece_by_hash.get(&chunk.hash) {
            return Ok(*piece);
        }
        let length = chunk.length as usize;
        if length > PIECE_BYTES_MAX {
            return Err(DeltaError::ChunkTooLong(chunk.length));
        }
        match self.done.last_mut() {
            Some(last) if self.bytes + length <= bytes_max && last.len() < PIECE_CHUNKS_MAX => {
                last.push(*chunk);
                self.bytes += length;
            }
            _ => {
                self.done.push(vec![*chunk]);
                self.bytes = length;
            }
        }
        let piece = u32::try_from(self.done.len() - 1).unwrap_or(u32::MAX); // at most CHUNKS_MAX
        self.piece_by_hash.insert(chunk.hash, piece);
        Ok(piece)
    }
}
