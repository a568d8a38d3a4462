//! What gateways use, or may get with a rollback or by joining. `tidegate keys rotate` keeps all of it valid.

use std::collections::BTreeSet;

use super::time;
use crate::fleet::rollouts::operator_requests::RequestError;
use crate::fleet::state::artifact;
use crate::fleet::{Control, DOCUMENTS, LOG};
use tidegate_api::in_use::{DocumentInUse, InUse, Origin};
use tidegate_fleet::artifact::Sha256Digest;

pub(crate) fn origin(by: &str, at_ms: u64) -> Origin {
    Origin { by: by.to_owned(), at: time(at_ms) }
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
                known.map(|known| DocumentInUse { sha256: known.sha256, origin: origin(&known.by, known.at_ms) });
            let device_lists = state.documents.device_lists().map(|(owner, _)| owner.to_string()).collect();
            InUse { documents: documents.collect(), device_lists, manifests: Vec::new() }
        }))
    }
}
