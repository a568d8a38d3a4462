//! Stores signed device lists, and sends each gateway those that its heartbeat lacks.
//!
//! A list has no rollout and no trial: a blocked device must be out at once, and must never come back with a revert.
//! It must not come back with a restore either. A gateway therefore keeps a list that this cloud does not know, until a
//! new epoch begins.
//!
//! A list's *owner* is the gateway or group that it is signed for. A *shortfall* is what one gateway lacks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use tokio_util::sync::CancellationToken;

use super::commands::GatewayRequests;
use super::{RESEND_DELAY, RESEND_DELAY_MAX, WINDOW};
use crate::fleet::state::device_lists::Shortfall;
use crate::fleet::state::rollout::GatewayName;
use crate::fleet::topics::{ControlTopics, DocumentsTopic, Replica, RequestError, Topic, Trust};
use tidegate_fleet::artifact::device_list::ListOwner;
use tidegate_fleet::artifact::{Action, DeviceList, Envelope, Rejection};

const TICK: Duration = Duration::from_millis(250);

/// The schedule for a gateway that may lack lists.
struct Attempt {
    /// The last shortfall that was sent, or `None` before the first send.
    sent: Option<Shortfall>,
    again_at: Instant,
    /// The time between the last send and `again_at`.
    delay: Duration,
}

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
        let mut attempts = BTreeMap::new();
        while stop.run_until_cancelled(tokio::time::sleep(TICK)).await.is_some() {
            let due = self.take_due(&mut attempts);
            let sends: Vec<_> = due.into_iter().map(|(gateway, shortfall)| self.send(gateway, shortfall)).collect();
            stop.run_until_cancelled(futures_util::stream::iter(sends).buffer_unordered(WINDOW).count()).await;
        }
    }

    /// Returns what to send now. Looks at the gateways that have reported, and at those whose delay has passed.
    fn take_due(&self, attempts: &mut BTreeMap<GatewayName, Attempt>) -> Vec<(GatewayName, Shortfall)> {
        let now = Instant::now();
        let now_ms = self.replica.now_ms();
        let mut shared = self.replica.lock();
        let changed = std::mem::take(&mut shared.state.lists_to_check);
        if !shared.is_leader {
            attempts.clear();
            return Vec::new();
        }
        for gateway in &changed {
            attempts.entry(gateway.clone()).or_insert(Attempt { sent: None, again_at: now, delay: RESEND_DELAY });
        }
        let state = &shared.state;
        let mut due = Vec::new();
        // A gateway leaves `attempts` once it is offline or lacks nothing. Its next report brings it back.
        attempts.retain(|gateway, attempt| {
            if now < attempt.again_at && !changed.contains(gateway) {
                return true;
            }
            if !state.fleet.get(gateway).is_some_and(|reported| reported.is_present(now_ms, self.replica.present_ms)) {
                return false;
            }
            let Some(shortfall) = state.device_lists().shortfall(gateway) else { return false };
            let is_in_flight = attempt.sent.as_ref().is_some_and(|sent| sent.covers(&shortfall));
            if !is_in_flight || now >= attempt.again_at {
                let delay = if is_in_flight { (attempt.delay * 2).min(RESEND_DELAY_MAX) } else { RESEND_DELAY };
                *attempt = Attempt { sent: Some(shortfall.clone()), again_at: now + delay, delay };
                due.push((gateway.clone(), shortfall));
            }
            true
        });
        due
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
