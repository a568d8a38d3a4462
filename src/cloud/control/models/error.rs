//! Defines the errors of publishing a model version.

use std::io;

use super::catalog::CatalogRejection;
use super::format::FormatError;
use super::resume::ResumeError;
use tidegate_fleet::delta::DeltaError;
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{ManifestError, ModelName};
use tidegate_topics::{TopicError, WriteError};

#[derive(Debug, thiserror::Error)]
pub enum PublishError {
    /// The model's manifest or its signature is invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error(
        "the manifest is for model {manifest} but was uploaded as {requested}; send it to \
         /v1/models/{manifest}/versions"
    )]
    OtherName {
        /// The model name in the manifest.
        manifest: ModelName,
        /// The model name in the request path.
        requested: String,
    },
    #[error(transparent)]
    Rejected(#[from] CatalogRejection),
    /// The version was uploaded again with a new signature, but a published version keeps its original one.
    #[error(
        "version {version} of model {name} was published with the revoked key {signer}, so gateways reject it; sign \
         the same file with a higher version and publish it again (no data is transferred twice)"
    )]
    SignedBefore {
        name: ModelName,
        version: u64,
        /// ID of the revoked key.
        signer: String,
    },
    #[error("the model is {size} bytes, but the limit is {max}; make it smaller, or raise models.max_bytes")]
    TooLarge { size: u64, max: u64 },
    #[error(
        "the model file is {found} bytes, but its manifest specifies {size}; upload the complete file that was signed"
    )]
    Size { found: u64, size: u64 },
    #[error("the model file's BLAKE3 hash {found} does not match its manifest; upload the file that was signed")]
    Digest { found: Hash },
    #[error(transparent)]
    Format(FormatError),
    #[error(
        "an earlier publication of version {version} of model {name} was interrupted and cannot be resumed: \
         {mismatch}; sign the model again with a higher version"
    )]
    CannotResume { name: ModelName, version: u64, mismatch: ResumeError },
    #[error(
        "a message with model data is {bytes} bytes, but the broker's limit is {max}; raise the broker's \
         maxMessageSize"
    )]
    Message { bytes: usize, max: usize },
    #[error("another process is publishing this model version; check again later")]
    Busy,
    #[error("cannot store the model in cloud.data_dir for verification: {0}; check the disk and upload it again")]
    Disk(io::Error),
    #[error("the model catalog is unavailable: the server is still starting; upload the model again later")]
    Starting,
    #[error("the model catalog is unavailable: it cannot be read: {problem}; upload the model again later")]
    CatalogUnreadable { problem: String },
    #[error("{}", CatalogRejection::Newer)]
    NewerCatalog,
    /// Reading or writing the topic that holds the model file failed.
    #[error("{0}; upload the model again to resume publishing")]
    Pulsar(#[from] TopicError),
    /// Writing to the catalog topic failed.
    #[error("{0}; upload the model again to resume publishing")]
    Write(#[from] WriteError),
    #[error(
        "the model version is stored and will be published, but reading it back from the broker timed out; check again \
         later"
    )]
    NotReadBack,
}

impl PublishError {
    /// Returns a machine-readable reason code, also used as a metric label.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Manifest(ManifestError::Unsigned) => "unsigned",
            Self::Manifest(ManifestError::UnknownKey { .. }) => "unknown-key",
            Self::Manifest(ManifestError::RevokedKey { .. }) | Self::SignedBefore { .. } => "revoked-key",
            Self::Manifest(ManifestError::BadSignature { .. }) => "bad-signature",
            Self::Manifest(_) => "malformed-manifest",
            Self::OtherName { .. } => "other-name",
            Self::Rejected(CatalogRejection::NotHigher { .. }) => "version-not-higher",
            Self::Rejected(_) => "too-many-models",
            Self::TooLarge { .. } => "too-large",
            Self::Size { .. } => "wrong-size",
            Self::Digest { .. } => "wrong-digest",
            Self::Format(_) => "wrong-format",
            Self::CannotResume { .. } => "version-begun",
            Self::Message { .. } => "message-too-large",
            Self::Busy => "busy",
            Self::Disk(_) => "disk",
            Self::Starting | Self::CatalogUnreadable { .. } | Self::NewerCatalog => "catalogue",
            Self::Pulsar(_) | Self::Write(_) | Self::NotReadBack => "pulsar",
        }
    }

    /// Returns whether the same upload may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Busy
                | Self::Disk(_)
                | Self::Starting
                | Self::CatalogUnreadable { .. }
                | Self::NewerCatalog
                | Self::Pulsar(_)
                | Self::Write(_)
                | Self::NotReadBack
                | Self::Message { .. }
        )
    }
}

impl From<io::Error> for PublishError {
    fn from(e: io::Error) -> Self {
        Self::Disk(e)
    }
}

impl From<FormatError> for PublishError {
    fn from(e: FormatError) -> Self {
        match e {
            FormatError::Io(e) => Self::Disk(e),
            wrong @ FormatError::NotOnnx(_) => Self::Format(wrong),
        }
    }
}

impl From<DeltaError> for PublishError {
    fn from(e: DeltaError) -> Self {
        match e {
            DeltaError::FileMismatch { hash, .. } => Self::Digest { found: hash },
            DeltaError::ChunkTooLong(_) => Self::Disk(io::Error::other(e)),
        }
    }
}
