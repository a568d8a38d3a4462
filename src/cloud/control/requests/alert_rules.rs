//! Sends each gateway its part of the fleet's alert rules, whenever it reports another.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::commands::GatewayRequests;
use super::resender::{self, GatewayCopy};
use crate::state::ControlState;
use crate::state::rollout::GatewayName;
use crate::topics::{ControlTopics, Replica, Topic};
use tidegate_fleet::artifact::Action;

pub struct RuleSender {
    replica: Arc<Replica>,
    requests: Arc<GatewayRequests>,
}

#[derive(Clone, PartialEq)]
pub(super) struct Shortfall {
    digest: u32,
    /// Without the newest trust bundle, the gateway may reject a request that it accepts a moment later.
    lacks_bundle: bool,
}

impl RuleSender {
    pub fn new(topics: &ControlTopics, requests: Arc<GatewayRequests>) -> Self {
        Self { replica: topics.replica.clone(), requests }
    }

    /// Runs until `stop` is canceled.
    pub async fn run(self, stop: CancellationToken) {
        resender::run(&self, &self.replica, stop).await;
    }
}

impl GatewayCopy for RuleSender {
    type Shortfall = Shortfall;

    const TOPIC: Topic = Topic::Descriptions;

    fn to_check(state: &mut ControlState) -> &mut BTreeSet<GatewayName> {
        &mut state.rules_to_check
    }

    fn shortfall(state: &ControlState, gateway: &GatewayName) -> Option<Shortfall> {
        if state.descriptions.has_unknown_format {
            return None;
        }
        let lacks_bundle = state.fleet.get(gateway)?.lacks_bundle(state.documents.trust());
        Some(Shortfall { digest: state.alert_rules().shortfall(gateway)?, lacks_bundle })
    }

    fn covers(sent: &Shortfall, later: &Shortfall) -> bool {
        sent == later
    }

    async fn send(&self, gateway: GatewayName, _: Shortfall) {
        // The state may have changed, or been emptied, since the shortfall was found.
        let action = self.replica.with(|state| {
            let version = state.descriptions.rules_version(Self::shortfall(state, &gateway)?.digest);
            Some(Action::AlertRules { version, rules: state.alert_rules().selection(&gateway)? })
        });
        let Some(action) = action else { return };
        if let Err(error) = self.requests.send_request(gateway.as_str(), action, None, "the cloud").await {
            tracing::warn!(%gateway, %error, "cannot send a gateway its alert rules; retrying later");
        }
    }
}
