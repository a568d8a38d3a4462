//! Stores signed device lists, and sends each gateway those that its heartbeat lacks.
//!
//! A list has no rollout and no trial: a blocked device must be out at once, and must never come back with a revert.
//! Neither must it come back with a restore, so a gateway keeps a list that this cloud does not know until a new epoch.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use tokio_util::sync::CancellationToken;

use crate::fleet::rollouts::operator_requests::{RequestError, refused};
use crate::fleet::state::ControlState;
use crate::fleet::state::rollout::GatewayName;
use crate::fleet::{Control, DOCUMENTS};
use tidegate_fleet::artifact::device_list::{ListOwner, ListVersion};
use tidegate_fleet::artifact::{Action, DeviceList, Envelope, Rejection};

const TICK: Duration = Duration::from_millis(250);
/// Delay before the same lists are sent again. It doubles, because the gateway may keep rejecting them.
const RESEND_DELAY: Duration = Duration::from_secs(30);
const RESEND_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of gateways that are written to at the same time.
const WINDOW: usize = 32;

/// The owners whose lists apply to a gateway, and the versions of those lists that it lacks.
#[derive(Clone, PartialEq, Eq)]
struct Shortfall {
    owners: Vec<ListOwner>,
    lists: Vec<(ListOwner, ListVersion)>,
    /// Without the newest trust bundle, the gateway may reject a list that it accepts a moment later.
    lacks_bundle: bool,
}

struct Attempt {
    sent: Option<Shortfall>,
    again_at: Instant,
    delay: Duration,
}

impl Control {
    /// Verifies a signed device list and stores it.
    pub async fn upload_device_list(&self, bytes: &[u8], by: &str) -> Result<DeviceList, RequestError> {
        self.require_read(DOCUMENTS, "the documents topic")?;
        let unsigned = |e| RequestError::Invalid(format!("the request body is not a signed device list: {e}"));
        let envelope = Envelope::decode(bytes).map_err(unsigned)?;
        self.follow_bundle();
        let list = self.with(|state| state.documents.check_device_list(&envelope)).map_err(|why| match why {
            Rejection::DeviceListOlder { .. } => RequestError::Conflict(why.to_string()),
            _ => refused(why),
        })?;
        self.store_envelope(list.owner.to_string(), by, &envelope).await.map(|()| list)
    }

    /// Returns the newest signed list of `owner`.
    pub fn device_list(&self, owner: &ListOwner) -> Option<String> {
        self.with(|state| Some(state.documents.device_list(owner)?.envelope.encode()))
    }

    async fn send_device_lists(&self, gateway: GatewayName, Shortfall { owners, lists, .. }: Shortfall) {
        let mut lists: Vec<_> = lists.iter().map(|(owner, _)| self.device_list(owner)).collect();
        // A gateway that has only left a group needs the owners alone.
        lists.resize(lists.len().max(1), None);
        for list in lists {
            let action = Action::DeviceLists { owners: owners.clone(), list };
            if let Err(error) = self.send_request(gateway.as_str(), action, None, "the cloud").await {
                return tracing::warn!(%gateway, %error, "cannot send a gateway its device lists; retrying later");
            }
        }
    }
}

impl ControlState {
    /// Returns the owners whose lists apply to `gateway`.
    pub fn list_owners(&self, gateway: &GatewayName) -> Vec<ListOwner> {
        let groups = self.members.groups(gateway).iter().cloned().map(ListOwner::Group);
        groups.chain([ListOwner::Gateway(gateway.to_string())]).collect()
    }

    /// Returns whether the last heartbeat of `gateway` shows other device lists than it should have.
    pub fn lacks_device_lists(&self, gateway: &GatewayName) -> bool {
        self.shortfall(gateway).is_some() || !self.unknown_device_lists(gateway).is_empty()
    }

    /// Returns the owners for which `gateway` reports a list that this cloud has lost or never had.
    pub fn unknown_device_lists(&self, gateway: &GatewayName) -> Vec<ListOwner> {
        let Some(health) = self.fleet.get(gateway).and_then(|seen| seen.health.as_ref()) else { return Vec::new() };
        let is_unknown = |owner: &ListOwner| {
            let stored = self.documents.device_list(owner);
            health.device_lists.get(owner).is_some_and(|has| stored.is_none_or(|stored| stored.conflicts_with(*has)))
        };
        self.list_owners(gateway).into_iter().filter(is_unknown).collect()
    }

    fn shortfall(&self, gateway: &GatewayName) -> Option<Shortfall> {
        let seen = self.fleet.get(gateway)?;
        let (has, owners) = (&seen.health.as_ref()?.device_lists, self.list_owners(gateway));
        let newer = |owner: &ListOwner| {
            let stored = self.documents.device_list(owner)?;
            let is_due = has.get(owner).is_none_or(|has| *has != stored.version && !stored.conflicts_with(*has));
            is_due.then(|| (owner.clone(), stored.version))
        };
        let lists: Vec<_> = owners.iter().filter_map(newer).collect();
        if lists.is_empty() && has.keys().all(|owner| owners.contains(owner)) {
            return None;
        }
        Some(Shortfall { owners, lists, lacks_bundle: self.lacks_trust_bundle(seen) })
    }
}

/// Sends the missing lists to gateways that are online while this process is the leader, until `stop` is canceled.
pub async fn run(control: Control, stop: CancellationToken) {
    let mut attempts = BTreeMap::<GatewayName, Attempt>::new();
    while stop.run_until_cancelled(tokio::time::sleep(TICK)).await.is_some() {
        let (now, now_ms, present_ms, mut due) = (Instant::now(), control.now_ms(), control.present_ms(), Vec::new());
        {
            let mut shared = control.lock();
            let (is_leader, state) = (shared.is_leader, &mut shared.state);
            let changed = std::mem::take(&mut state.lists_to_check);
            for gateway in &changed {
                attempts.entry(gateway.clone()).or_insert(Attempt { sent: None, again_at: now, delay: RESEND_DELAY });
            }
            attempts.retain(|gateway, attempt| {
                if now < attempt.again_at && !changed.contains(gateway) {
                    return is_leader;
                }
                let is_present = state.fleet.get(gateway).is_some_and(|seen| seen.is_present(now_ms, present_ms));
                let Some(shortfall) = state.shortfall(gateway).filter(|_| is_leader && is_present) else {
                    return false;
                };
                let is_on_its_way = attempt.sent.as_ref().is_some_and(|sent| {
                    sent.owners == shortfall.owners
                        && sent.lacks_bundle == shortfall.lacks_bundle
                        && shortfall.lists.iter().all(|list| sent.lists.contains(list))
                });
                if !is_on_its_way || now >= attempt.again_at {
                    let delay = if is_on_its_way { (attempt.delay * 2).min(RESEND_DELAY_MAX) } else { RESEND_DELAY };
                    *attempt = Attempt { sent: Some(shortfall.clone()), again_at: now + delay, delay };
                    due.push((gateway.clone(), shortfall));
                }
                true
            });
        }
        let sends: Vec<_> =
            due.into_iter().map(|(gateway, lacking)| control.send_device_lists(gateway, lacking)).collect();
        stop.run_until_cancelled(futures_util::stream::iter(sends).buffer_unordered(WINDOW).count()).await;
    }
}
