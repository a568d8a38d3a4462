//! Assembles a model version on disk. Each chunk is verified before it is written, and again before the version is
//! accepted.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::busy::Claim;
use super::disk::Disk;
use crate::models::plan::Plan;
use tidegate_fleet::hash::{Hash, Hasher};
use tidegate_fleet::index::Index;
use tidegate_fleet::manifest::Manifest;
use tidegate_fleet::pack::Piece;

/// A model version that is being written to disk. Committed data survives a drop, and the next attempt resumes from it.
///
/// A written piece counts immediately but is durable only after [`PartialVersion::commit`]. With a commit after every
/// piece, a power failure loses only the piece in flight. On a slow disk, one commit per second may be preferable.
pub struct Assembling<D: Disk> {
    disk: D,
    data: D::File,
    wanted: Wanted,
    /// Whether each chunk is on disk, indexed by entry number.
    has: Vec<bool>,
    uncommitted: u64,
    /// Set after a failed sync, when the state of the written data is unknown.
    failed: bool,
    manifest: Manifest,
    _claim: Claim,
}

/// Maps chunk hashes to their offsets in the model file.
struct Wanted {
    index: Arc<Index>,
    /// Byte offset of each index entry in the file.
    offsets: Vec<u64>,
    /// Entry numbers, sorted by chunk hash.
    by_hash: Vec<u32>,
}

impl Wanted {
    fn new(index: Arc<Index>) -> Self {
        let offsets = index.placed().map(|(offset, _)| offset).collect();
        let mut by_hash: Vec<u32> = (0..).take(index.entries().len()).collect();
        let hash = |number: &u32| index.entries().get(*number as usize).map(|entry| entry.hash);
        by_hash.sort_unstable_by_key(hash);
        Self { index, offsets, by_hash }
    }

    /// Returns the numbers of all entries with this chunk hash.
    fn of(&self, hash: Hash) -> &[u32] {
        let entries = self.index.entries();
        let hash_of = |number: &u32| entries.get(*number as usize).map(|entry| entry.hash);
        let start = self.by_hash.partition_point(|number| hash_of(number) < Some(hash));
        let rest = self.by_hash.get(start..).unwrap_or_default();
        let end = rest.partition_point(|number| hash_of(number) == Some(hash));
        rest.get(..end).unwrap_or_default()
    }
}

impl<D: Disk> Assembling<D> {
    pub(super) fn new(disk: D, data: D::File, index: Arc<Index>, manifest: Manifest, claim: Claim) -> Self {
        let has = vec![false; index.entries().len()];
        let wanted = Wanted::new(index);
        Self { disk, data, wanted, has, uncommitted: 0, failed: false, manifest, _claim: claim }
    }

    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the plan for downloading the chunks that are still missing.
    pub fn plan(&self) -> Plan {
        Plan::of(&self.wanted.index, |number| self.has.get(number as usize).is_some_and(|has| *has))
    }

    /// Returns whether all chunks have been written.
    pub fn is_full(&self) -> bool {
        self.has.iter().all(|has| *has)
    }

    pub fn uncommitted(&self) -> u64 {
        self.uncommitted
    }

    /// Writes the missing chunks of `piece` at all their offsets, and returns how many were missing. Performs blocking
    /// I/O.
    ///
    /// If the result is 0 and the plan still needs the piece's position, the piece does not match the index.
    pub fn write(&mut self, piece: &Piece) -> io::Result<usize> {
        let mut lacking = 0;
        for (hash, bytes) in piece.chunks() {
            lacking += usize::from(self.put(hash, bytes)?);
        }
        Ok(lacking)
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
        match self.failed {
            true => Err(io::Error::other("an earlier sync of the model file failed; restart the download")),
            false => Ok(()),
        }
    }

    /// Writes a chunk at every offset where it is missing, and returns whether there was one. `bytes` must match
    /// `hash`.
    fn put(&mut self, hash: Hash, bytes: &[u8]) -> io::Result<bool> {
        self.check_not_failed()?;
        let mut lacking = false;
        for number in self.wanted.of(hash) {
            let number = *number as usize;
            let entry = self.wanted.index.entries().get(number);
            let (Some(entry), Some(offset)) = (entry, self.wanted.offsets.get(number)) else { continue };
            let Some(has) = self.has.get_mut(number).filter(|has| !**has) else { continue };
            if entry.length as usize != bytes.len() {
                continue; // the index has the wrong length for this chunk
            }
            self.disk.write_at(&self.data, *offset, bytes)?;
            self.uncommitted += bytes.len() as u64;
            *has = true;
            lacking = true;
        }
        Ok(lacking)
    }

    /// Scans the file for valid chunks, including those that a crashed process wrote but did not commit.
    pub(super) fn look(&mut self) -> io::Result<()> {
        self.sync()?;
        self.disk.forget(&self.data)?;
        let mut buffer = Vec::new();
        let placed = self.wanted.offsets.iter().zip(self.wanted.index.entries());
        for ((offset, entry), has) in placed.zip(&mut self.has) {
            buffer.resize(entry.length as usize, 0);
            self.disk.read_at(&self.data, *offset, &mut buffer)?;
            *has = Hash::of(&buffer) == entry.hash;
        }
        Ok(())
    }

    /// Copies missing chunks from another version's file, which `index` describes. Each chunk is verified, so that file
    /// may be corrupt.
    pub(super) fn copy_from(&mut self, path: &Path, index: &Index) -> io::Result<()> {
        // Skip an unreadable version. Its chunks are downloaded instead.
        let Ok(file) = self.disk.open(path) else { return Ok(()) };
        let mut buffer = Vec::new();
        for (offset, entry) in index.placed() {
            let lacks = |number: &u32| self.has.get(*number as usize).is_some_and(|has| !has);
            if !self.wanted.of(entry.hash).iter().any(lacks) {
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
    pub(super) fn prove(&mut self) -> io::Result<Proof> {
        self.sync()?;
        self.disk.forget(&self.data)?;
        let (mut whole, mut buffer, mut damaged) = (Hasher::default(), Vec::new(), false);
        for (offset, entry) in self.wanted.offsets.iter().zip(self.wanted.index.entries()) {
            buffer.resize(entry.length as usize, 0);
            self.disk.read_at(&self.data, *offset, &mut buffer)?;
            whole.update(&buffer);
            damaged |= Hash::of(&buffer) != entry.hash;
        }
        Ok(match damaged {
            true => Proof::Damaged,
            false if whole.hash() == self.manifest.blake3 => Proof::Whole,
            false => Proof::OtherModel,
        })
    }
}

/// Result of verifying an assembled model file.
pub(super) enum Proof {
    /// The file matches the manifest.
    Whole,
    /// At least one chunk does not match its hash.
    Damaged,
    /// All chunks match the index, but the file as a whole does not match the manifest.
    OtherModel,
}
