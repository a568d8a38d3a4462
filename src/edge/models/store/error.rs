//! Errors of the model store, worded for the operator.

use std::io;
use std::path::{Path, PathBuf};

use tidegate_fleet::index::IndexError;
use tidegate_fleet::manifest::{ManifestError, ModelName};

#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(
        "cannot access {} in the model store: {source}; fix the cause and the operation will be retried",
        path.display()
    )]
    Io { path: PathBuf, source: io::Error },
    #[error("the model directory {} is in use by another process; stop that process, or give this one its own \
         gateway.data_dir", _0.display())]
    InUse(PathBuf),
    /// The model's chunk index does not match its signed manifest.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// The stored manifest is no longer signed by a trusted key.
    #[error("cannot verify the stored version {version} of {name}: {source}")]
    Manifest { name: ModelName, version: u64, source: ManifestError },
    #[error(
        "version {version} of {name} is already stored with a different manifest; publish the new model with a \
         higher version"
    )]
    VersionReused { name: ModelName, version: u64 },
    #[error(
        "not enough space for version {version} of {name}: it needs {needed} bytes, but models that cannot be \
         evicted use {staying} of {bytes_max} bytes; raise models.max_bytes, or assign fewer models"
    )]
    NoSpace { name: ModelName, version: u64, needed: u64, staying: u64, bytes_max: u64 },
    #[error("version {version} of {name} is already being downloaded; wait for that download to finish")]
    Busy { name: ModelName, version: u64 },
    #[error(
        "the download of version {version} of {name} is incomplete: {messages} of its messages are missing; \
         resume the download"
    )]
    Incomplete { name: ModelName, version: u64, messages: usize },
    #[error("version {version} of {name} is not on this disk; assign it to this gateway to download it")]
    Missing { name: ModelName, version: u64 },
    /// The stored data no longer matches its hashes.
    #[error(
        "version {version} of {name} is damaged on this disk and the damaged parts will be fetched again; check the \
         disk"
    )]
    Damaged { name: ModelName, version: u64 },
    /// All chunks match the index, but the assembled file does not match the manifest's hash.
    #[error(
        "the downloaded file for version {version} of {name} does not match its signed manifest; publish the version \
         again"
    )]
    ManifestMismatch { name: ModelName, version: u64 },
    #[error("model {name} has no previous version to roll back to; assign the version that you want")]
    NoPreviousVersion { name: ModelName },
}

/// Extension trait that converts an I/O error into a [`StoreError`] with a path.
pub(super) trait WithPath<T> {
    fn with_path(self, path: &Path) -> Result<T, StoreError>;
}

impl<T> WithPath<T> for io::Result<T> {
    fn with_path(self, path: &Path) -> Result<T, StoreError> {
        self.map_err(|source| StoreError::Io { path: path.to_owned(), source })
    }
}
