//! A state file that tells something about events. It is JSON, compressed with zstd, and encrypted if the outbox is.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use serde::de::DeserializeOwned;

use tidegate_common::sys::state_file::{FormatError, StateFormat};
use tidegate_common::sys::{files, quarantine};
use tidegate_storage::outbox::{Codec, UnsealError};

pub const ZSTD_LEVEL: i32 = 1;

/// Cheap to clone. The methods block on disk I/O.
#[derive(Clone)]
pub struct SealedFile {
    path: PathBuf,
    format: StateFormat,
    codec: Arc<Codec>,
}

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Format(#[from] FormatError),
    #[error(transparent)]
    Unseal(#[from] UnsealError),
    #[error(transparent)]
    Compression(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

impl SealedFile {
    pub fn new(path: PathBuf, format: StateFormat, codec: Codec) -> Self {
        Self { path, format, codec: Arc::new(codec) }
    }

    /// Returns `None` if there is no file, or if it had to be quarantined.
    pub fn load<T: DeserializeOwned>(&self) -> Option<T> {
        files::sync_inherited(&self.path);
        quarantine::load(&self.path, self.format.file_bytes_max(), |file| self.decode(file))
    }

    /// Like [`Self::load`], but leaves an unreadable file in its place.
    pub fn read<T: DeserializeOwned>(&self) -> Option<T> {
        self.decode(&files::read_regular(&self.path, self.format.file_bytes_max()).ok()?).ok()
    }

    fn decode<T: DeserializeOwned>(&self, file: &[u8]) -> Result<T, LoadError> {
        let compressed = self.codec.open_file(self.format.decode(file)?)?;
        Ok(serde_json::from_slice(&zstd::decode_all(compressed.as_slice())?)?)
    }

    /// Replaces the file durably, and returns its size.
    pub fn write(&self, json: &[u8]) -> io::Result<usize> {
        let file = self.format.encode(&self.codec.seal_file(&zstd::bulk::compress(json, ZSTD_LEVEL)?));
        files::replace(&self.path, &file)?;
        Ok(file.len())
    }
}
