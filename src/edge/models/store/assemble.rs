//! Assembles a model version on disk. Each chunk is verified before it is written, and again before the version is
//! accepted.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::assembly_lock::AssemblyLock;
use super::disk::Disk;
use crate::plan::FetchPlan;
use tidegate_fleet::hash::{Hash, Hasher};
use tidegate_fleet::index::ChunkIndex;
use tidegate_fleet::manifest::Manifest;
use tidegate_fleet::pack::PackPiece;

/// A partially downloaded model version. Synced data stays on disk when this is dropped, so the download can resume.
///
/// Written chunks count as downloaded immediately, but are durable only after [`PartialVersion::commit`]. With a commit
/// after every message, a power failure loses only the message in flight. On a slow disk, one commit per second may be
/// preferable.
pub struct PartialVersion<D: Disk> {
    disk: D,
    data: D::File,
    targets: ChunkTargets,
    /// For each chunk of the model file, whether it has been written to disk.
    has: Vec<bool>,
    uncommitted: u64,
    /// Set after a failed sync, when the state of the written data is unknown.
    failed: bool,
    manifest: Manifest,
    _lock: AssemblyLock,
}

/// Maps chunk hashes to their offsets in the model file.
struct ChunkTargets {
    index: Arc<ChunkIndex>,
    /// Byte offset of each index entry in the file.
    offsets: Vec<u64>,
    /// Positions in the chunk index, sorted by chunk hash for binary search.
    by_hash: Vec<u32>,
}

impl ChunkTargets {
    fn new(index: Arc<ChunkIndex>) -> Self {
        let offsets = index.entries_with_offsets().map(|(offset, _)| offset).collect();
        let mut by_hash: Vec<u32> = (0..).take(index.entries().len()).collect();
        let hash = |number: &u32| index.entries().get(*number as usize).map(|entry| entry.hash);
        by_hash.sort_unstable_by_key(hash);
        Self { index, offsets, by_hash }
    }

    /// Returns the positions of all chunks with this hash in the chunk index. A model file can contain the same chunk
    /// several times.
    fn of(&self, hash: Hash) -> &[u32] {
        let entries = self.index.entries();
        let hash_of = |number: &u32| entries.get(*number as usize).map(|entry| entry.hash);
        let start = self.by_hash.partition_point(|number| hash_of(number) < Some(hash));
        let rest = self.by_hash.get(start..).unwrap_or_default();
        let end = rest.partition_point(|number| hash_of(number) == Some(hash));
        rest.get(..end).unwrap_or_default()
    }
}

impl<D: Disk> PartialVersion<D> {
    pub(super) fn new(disk: D, data: D::File, index: Arc<ChunkIndex>, manifest: Manifest, claim: AssemblyLock) -> Self {
        let has = vec![false; index.entries().len()];
        let targets = ChunkTargets::new(index);
        Self { disk, data, targets, has, uncommitted: 0, failed: false, manifest, _lock: claim }
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    pub fn plan(&self) -> FetchPlan {
        FetchPlan::of(&self.targets.index, |number| self.has.get(number as usize).is_some_and(|has| *has))
    }

    pub fn is_complete(&self) -> bool {
        self.has.iter().all(|has| *has)
    }

    pub fn uncommitted(&self) -> u64 {
        self.uncommitted
    }

    /// Writes the chunks of a downloaded message into the model file, with blocking I/O. Skips chunks that are already
    /// on disk, and returns the number of new ones.
    ///
    /// If the result is 0 and the plan still needs the piece's position, the piece does not match the index.
    pub fn write(&mut self, piece: &PackPiece) -> io::Result<usize> {
        let mut written = 0;
        for (hash, bytes) in piece.chunks() {
            written += usize::from(self.put(hash, bytes)?);
        }
        Ok(written)
    }

    /// Syncs the written data to disk. Performs blocking I/O.
    ///
    /// After an error, the assembly must be restarted, which rescans the file.
    pub fn commit(&mut self) -> io::Result<()> {
        if self.uncommitted > 0 { self.sync() } else { self.check_not_failed() }
    }

    fn sync(&mut self) -> io::Result<()> {
        self.check_not_failed()?;
        self.disk.sync(&self.data).inspect_err(|_| self.failed = true)?;
        self.uncommitted = 0;
        Ok(())
    }

    fn check_not_failed(&self) -> io::Result<()> {
        if self.failed {
            Err(io::Error::other("an earlier sync of the model file failed; restart the download"))
        } else {
            Ok(())
        }
    }

    /// Writes a chunk to every place in the model file that still needs it. Returns `true` if anything was written.
    /// `bytes` must match `hash`.
    fn put(&mut self, hash: Hash, bytes: &[u8]) -> io::Result<bool> {
        self.check_not_failed()?;
        let mut written = false;
        for number in self.targets.of(hash) {
            let number = *number as usize;
            let entry = self.targets.index.entries().get(number);
            let (Some(entry), Some(offset)) = (entry, self.targets.offsets.get(number)) else { continue };
            let Some(has) = self.has.get_mut(number).filter(|has| !**has) else { continue };
            if entry.length as usize != bytes.len() {
                continue; // the index has the wrong length for this chunk
            }
            self.disk.write_at(&self.data, *offset, bytes)?;
            self.uncommitted += bytes.len() as u64;
            *has = true;
            written = true;
        }
        Ok(written)
    }

    /// Scans the file for valid chunks, including those that a crashed process wrote but did not commit.
    pub(super) fn scan(&mut self) -> io::Result<()> {
        self.sync()?;
        self.disk.drop_cache(&self.data)?;
        let mut buffer = Vec::new();
        let placed = self.targets.offsets.iter().zip(self.targets.index.entries());
        for ((offset, entry), has) in placed.zip(&mut self.has) {
            buffer.resize(entry.length as usize, 0);
            self.disk.read_at(&self.data, *offset, &mut buffer)?;
            *has = Hash::of(&buffer) == entry.hash;
        }
        Ok(())
    }

    /// Copies missing chunks from another version's file, which `index` describes. Each chunk is verified, so that file
    /// may be corrupt.
    pub(super) fn copy_from(&mut self, path: &Path, index: &ChunkIndex) -> io::Result<()> {
        // Skip an unreadable version. Its chunks are downloaded instead.
        let Ok(file) = self.disk.open(path) else { return Ok(()) };
        let mut buffer = Vec::new();
        for (offset, entry) in index.entries_with_offsets() {
            let lacks = |number: &u32| self.has.get(*number as usize).is_some_and(|has| !has);
            if !self.targets.of(entry.hash).iter().any(lacks) {
                continue;
            }
            buffer.resize(entry.length as usize, 0);
            if self.disk.read_at(&file, offset, &mut buffer).is_ok() && Hash::of(&buffer) == entry.hash {
                self.put(entry.hash, &buffer)?;
            }
        }
        Ok(())
    }

    /// Syncs the file, reads it back from the disk, and verifies each chunk and the hash of the whole file.
    pub(super) fn verify(&mut self) -> io::Result<VerifyOutcome> {
        self.sync()?;
        self.disk.drop_cache(&self.data)?;
        let mut whole = Hasher::default();
        let mut buffer = Vec::new();
        let mut damaged = false;
        for (offset, entry) in self.targets.offsets.iter().zip(self.targets.index.entries()) {
            buffer.resize(entry.length as usize, 0);
            self.disk.read_at(&self.data, *offset, &mut buffer)?;
            whole.update(&buffer);
            damaged |= Hash::of(&buffer) != entry.hash;
        }
        if damaged {
            Ok(VerifyOutcome::Damaged)
        } else if whole.hash() == self.manifest.blake3 {
            Ok(VerifyOutcome::Valid)
        } else {
            Ok(VerifyOutcome::ManifestMismatch)
        }
    }
}

pub(super) enum VerifyOutcome {
    /// The file matches the manifest.
    Valid,
    /// At least one chunk does not match its hash.
    Damaged,
    /// All chunks match the index, but the file as a whole does not match the manifest.
    ManifestMismatch,
}
