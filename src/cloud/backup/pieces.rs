//! Writes the encrypted objects of one round. Every method blocks.

use std::io::Read;
use std::path::Path;

use super::BackupError;
use super::keys::PublicKey;
use super::snapshot::object_name;
use super::store::Store;
use tidegate_store::stored::FileError;

/// Size of a piece of a file or a topic. It is encrypted in memory.
pub const PIECE_BYTES: usize = 8 << 20;

pub struct PieceWriter<'r> {
    store: &'r Store,
    key: PublicKey,
    writer: &'r str,
    /// The number of the last object. A round that fails leaves its numbers to the next, which overwrites its objects.
    last: u64,
    pub written: Vec<String>,
}

impl<'r> PieceWriter<'r> {
    pub fn new(store: &'r Store, key: PublicKey, writer: &'r str, last: u64) -> Self {
        Self { store, key, writer, last, written: Vec::new() }
    }

    pub fn next_name(&self) -> String {
        object_name(self.last + 1, self.writer)
    }

    /// Returns the name of the new object.
    pub fn write(&mut self, plain: &[u8]) -> Result<String, BackupError> {
        let name = self.next_name();
        self.store.put(&name, &self.key.encrypt(&name, plain)?)?;
        self.last += 1;
        self.written.push(name.clone());
        Ok(name)
    }

    /// Copies exactly `bytes` from `content`, which is the file at `path`.
    pub fn write_all(&mut self, mut content: impl Read, bytes: u64, path: &Path) -> Result<Vec<String>, BackupError> {
        let mut names = Vec::new();
        for start in (0..bytes).step_by(PIECE_BYTES) {
            let mut piece = vec![0; (bytes - start).min(PIECE_BYTES as u64) as usize];
            content.read_exact(&mut piece).map_err(FileError::at(path))?;
            names.push(self.write(&piece)?);
        }
        Ok(names)
    }
}
