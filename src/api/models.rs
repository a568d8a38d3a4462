//! Model versions, and how they get to gateways: `/v1/models`. A release is a model too. `[pure]`

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::rollouts::RolloutRequest;
use tidegate_fleet::artifact::{Mode, ModelAssignment, Sha256Digest};
use tidegate_fleet::hash::Hash;
use tidegate_fleet::manifest::{Format, ModelName};
use tidegate_fleet::plan::RolloutPlan;

/// One model in the response of `GET /v1/models`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct ModelSummary {
    #[serde(flatten)]
    pub newest: VersionView,
    /// Number of its versions.
    pub versions: usize,
}

/// Response of `GET /v1/models/{model}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Model"))]
pub struct ModelView {
    pub name: ModelName,
    /// The highest version that was ever published.
    pub highest: u64,
    /// The version that this process is publishing.
    pub publishing: Option<PublishProgress>,
    pub versions: Vec<VersionView>,
}

/// How many of the messages of a version are written.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct PublishProgress {
    pub version: u64,
    pub messages: u32,
    pub of: u32,
}

/// A published version of a model.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "ModelVersion"))]
pub struct VersionView {
    pub name: ModelName,
    pub version: u64,
    pub format: Format,
    /// Size of the file, in bytes.
    pub size: u64,
    pub blake3: Hash,
    /// SHA-256 of the model's manifest. It identifies this version when the model is assigned to gateways.
    pub sha256: Sha256Digest,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub self_test_rows: Option<usize>,
    /// ID of the key that has signed the manifest.
    pub signer: String,
    /// Whether the signing key is revoked, so that gateways reject this version.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub revoked: bool,
    pub by: String,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
    pub pack: PackView,
}

/// The compressed form in which the broker stores a version.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Pack"))]
pub struct PackView {
    pub messages: u32,
    pub bytes: u64,
    pub chunks: u32,
}

/// Request body of `POST /v1/models/{name}/assign`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AssignRequest {
    /// The published model version to deploy. May be omitted when the request turns the model off.
    #[serde(default)]
    pub version: Option<u64>,
    #[serde(default = "active")]
    pub mode: Mode,
    #[serde(default)]
    pub gateways: Vec<String>,
    /// Selects the currently known gateways of these groups.
    #[serde(default)]
    pub groups: Vec<String>,
    /// Selects all currently known gateways.
    #[serde(default)]
    pub all: bool,
    #[serde(default)]
    pub reason: String,
}

/// Response of `POST /v1/models/{name}/assign`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct AssignResult {
    pub name: String,
    pub version: u64,
    pub mode: Mode,
    /// Number of gateways to which the version is now assigned.
    pub gateways: usize,
    /// The names of the first 100 of them.
    pub named: Vec<String>,
    pub warnings: Vec<String>,
}

/// Request body of `POST /v1/models/{name}/rollouts`. See `RolloutRequest` for the shared fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ModelRolloutRequest {
    /// The published model version to roll out. May be omitted when the request turns the model off.
    #[serde(default)]
    pub version: Option<u64>,
    #[serde(default = "active")]
    pub mode: Mode,
    pub id: String,
    #[serde(default)]
    pub gateways: Vec<String>,
    #[serde(default)]
    pub groups: Vec<String>,
    #[serde(default)]
    pub all: bool,
    #[serde(default)]
    pub plan: RolloutPlan,
    #[serde(default)]
    pub reason: String,
    #[serde(default)]
    pub start: bool,
    #[serde(default)]
    pub rollback: bool,
    #[serde(default)]
    pub skip_busy: bool,
}

impl ModelRolloutRequest {
    /// Returns the general request, once the server has resolved `version` and `mode` to `model`.
    pub fn into_request(self, model: ModelAssignment) -> RolloutRequest {
        let Self { id, gateways, groups, all, plan, reason, start, rollback, skip_busy, .. } = self;
        RolloutRequest {
            id,
            document: None,
            layer: None,
            revision: BTreeMap::new(),
            based_on: None,
            profiles: BTreeMap::new(),
            descriptions: None,
            model: Some(model),
            gateways,
            groups,
            all,
            plan,
            reason,
            start,
            rollback,
            skip_busy,
        }
    }
}

fn active() -> Mode {
    Mode::Active
}
