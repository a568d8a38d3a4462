//! The signed items that gateways use, or may get with a rollback or by joining: `/v1/in-use`. `[pure]`

use serde::{Deserialize, Serialize};

use tidegate_fleet::artifact::Sha256Digest;

/// Response of `GET /v1/in-use`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct InUse {
    pub documents: Vec<DocumentInUse>,
    /// The owners of all device lists.
    pub device_lists: Vec<String>,
    /// The manifests of models and releases, including the newest of each.
    pub manifests: Vec<ManifestInUse>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct DocumentInUse {
    pub sha256: Sha256Digest,
    pub origin: Origin,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ManifestInUse {
    /// The signed manifest, as one line of JSON.
    pub envelope: String,
    pub origin: Origin,
}

/// Who stored something, and when.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Origin {
    pub by: String,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
}
