//! What gateways use, or may get with a rollback or by joining. `tidegate keys rotate` keeps all of it valid.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::time;
use crate::fleet::rollouts::operator_requests::RequestError;
use crate::fleet::state::artifact;
use crate::fleet::{Control, DOCUMENTS, LOG};
use tidegate_fleet::artifact::Sha256Digest;

/// Response of `GET /v1/in-use`.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct InUse {
    pub documents: Vec<DocumentInUse>,
    /// The owners of all device lists.
    pub device_lists: Vec<String>,
    /// The manifests of models and releases, including the newest of each.
    pub manifests: Vec<ManifestInUse>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DocumentInUse {
    pub sha256: Sha256Digest,
    pub origin: Origin,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ManifestInUse {
    /// The signed manifest, as one line of JSON.
    pub envelope: String,
    pub origin: Origin,
}

/// Who stored something, and when.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Origin {
    pub by: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    pub at: String,
}

impl Origin {
    pub(crate) fn new(by: &str, at_ms: u64) -> Self {
        Self { by: by.to_owned(), at: time(at_ms) }
    }
}

impl Control {
    /// Returns the documents and device lists. The catalog of models adds the manifests.
    pub(crate) fn in_use(&self) -> Result<InUse, RequestError> {
        self.require_read(LOG, "the rollout log")?;
        self.require_read(DOCUMENTS, "the documents topic")?;
        Ok(self.with(|state| {
            let of_rollouts = state.rollouts.ids().filter_map(|id| state.rollouts.created(id)?.target);
            let digests: BTreeSet<Sha256Digest> = state.gateway_documents().chain(of_rollouts).map(artifact).collect();
            let known = state.documents.newest_first().filter(|known| digests.contains(&known.sha256));
            let documents =
                known.map(|known| DocumentInUse { sha256: known.sha256, origin: Origin::new(&known.by, known.at_ms) });
            let device_lists = state.documents.device_lists().map(|(owner, _)| owner.to_string()).collect();
            InUse { documents: documents.collect(), device_lists, manifests: Vec::new() }
        }))
    }
}
