//! Stores signed device lists. Each reaches its gateways as a part.
//!
//! A list has no rollout and no trial: a blocked device must be out at once, and must never come back with a revert.

use std::sync::Arc;

use crate::topics::{ControlTopics, DocumentsTopic, Replica, RequestError, Topic, Trust};
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_fleet::artifact::{DeviceList, Envelope, Rejection};

/// The service that stores device lists.
pub struct DeviceLists {
    replica: Arc<Replica>,
    trust: Arc<Trust>,
    documents: Arc<DocumentsTopic>,
}

impl DeviceLists {
    pub fn new(topics: &ControlTopics) -> Self {
        Self { replica: topics.replica.clone(), trust: topics.trust.clone(), documents: topics.documents.clone() }
    }

    /// Verifies a signed device list and stores it.
    pub async fn upload(&self, bytes: &[u8], by: &str) -> Result<DeviceList, RequestError> {
        self.replica.require_read(Topic::Documents)?;
        let envelope = Envelope::decode(bytes)
            .map_err(|e| RequestError::Invalid(format!("the request body is not a signed device list: {e}")))?;
        self.trust.follow_bundle();
        let list = match self.replica.with(|state| state.documents.check_device_list(&envelope)) {
            Ok(list) => list,
            Err(older @ Rejection::DeviceListOlder { .. }) => return Err(RequestError::conflict(older)),
            Err(rejection) => return Err(rejection.into()),
        };
        self.documents.store(list.owner.to_string(), by, &envelope).await?;
        Ok(list)
    }

    /// Returns the newest signed list of `owner`.
    pub fn get(&self, owner: &ListOwner) -> Option<String> {
        self.replica.with(|state| Some(state.documents.device_list(owner)?.envelope.encode()))
    }
}
