//! Stores signed device lists, and sends each gateway those that its heartbeat lacks.
//!
//! A list has no rollout and no trial: a blocked device must be out at once, and must never come back with a revert.
//! It must not come back with a restore either. A gateway therefore keeps a list that this cloud does not know, until a
//! new epoch begins.
//!
//! A list's *owner* is the gateway or group that it is signed for. A *shortfall* is what one gateway lacks.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::commands::GatewayRequests;
use super::resender::{self, GatewayCopy};
use crate::state::ControlState;
use crate::state::device_lists::Shortfall;
use crate::state::rollout::GatewayName;
use crate::topics::{ControlTopics, DocumentsTopic, Replica, RequestError, Topic, Trust};
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_fleet::artifact::{Action, DeviceList, Envelope, Rejection};

/// The service that stores and sends device lists.
pub struct DeviceLists {
    replica: Arc<Replica>,
    trust: Arc<Trust>,
    documents: Arc<DocumentsTopic>,
    requests: Arc<GatewayRequests>,
}

impl DeviceLists {
    pub fn new(topics: &ControlTopics, requests: Arc<GatewayRequests>) -> Self {
        Self {
            replica: topics.replica.clone(),
            trust: topics.trust.clone(),
            documents: topics.documents.clone(),
            requests,
        }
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

    /// Sends the missing lists to gateways that are online while this process is the leader, until `stop` is canceled.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        resender::run(&*self, &self.replica, stop).await;
    }
}

impl GatewayCopy for DeviceLists {
    type Shortfall = Shortfall;

    const TOPIC: Topic = Topic::Documents;

    fn to_check(state: &mut ControlState) -> &mut BTreeSet<GatewayName> {
        &mut state.lists_to_check
    }

    fn shortfall(state: &ControlState, gateway: &GatewayName) -> Option<Shortfall> {
        state.device_lists().shortfall(gateway)
    }

    fn covers(sent: &Shortfall, later: &Shortfall) -> bool {
        sent.covers(later)
    }

    async fn send(&self, gateway: GatewayName, shortfall: Shortfall) {
        let mut lists: Vec<_> = shortfall.lists.iter().map(|(owner, _)| self.get(owner)).collect();
        if lists.is_empty() {
            // A gateway that has only left a group needs the owners alone.
            lists.push(None);
        }
        for list in lists {
            let action = Action::DeviceLists { owners: shortfall.owners.clone(), list };
            if let Err(error) = self.requests.send_request(gateway.as_str(), action, None, "the cloud").await {
                tracing::warn!(%gateway, %error, "cannot send a gateway its device lists; retrying later");
                return;
            }
        }
    }
}
