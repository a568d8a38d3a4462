//! Sends each gateway the configurations of its devices, whenever it reports others. After a restore, recovers those
//! that only the gateway still has.

use std::collections::BTreeSet;
use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::commands::GatewayRequests;
use super::resender::{self, GatewayCopy};
use crate::joining::JoinSecrets;
use crate::state::ControlState;
use crate::state::device_configs::ConfigsChange;
use crate::state::rollout::GatewayName;
use crate::topics::{ControlTopics, DeviceConfigsTopic, Replica, RequestError, Topic};
use tidegate_fleet::artifact::Action;
use tidegate_fleet::artifact::request::{ANSWER_BYTES_MAX, AnswerPart};
use tidegate_fleet::device_configs::{ConfigSet, SetVersion};

const SENDER: &str = "the cloud";
/// The author of a recovered configuration. The name of its operator was lost with the change.
const RECOVERED_BY: &str = "(recovered from the gateway)";

pub struct ConfigSender {
    replica: Arc<Replica>,
    topic: Arc<DeviceConfigsTopic>,
    requests: Arc<GatewayRequests>,
    secrets: Arc<JoinSecrets>,
}

#[derive(Clone, PartialEq)]
pub(super) struct Shortfall {
    reported: SetVersion,
    wanted_digest: u32,
    step: Step,
    /// Without the newest trust bundle, the gateway may reject a request that it accepts a moment later.
    lacks_bundle: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Step {
    Send,
    /// The reported set is from a change that this cloud has lost.
    Ask,
    /// The gateway has answered with that set.
    Recover,
}

impl ConfigSender {
    pub fn new(topics: &ControlTopics, requests: Arc<GatewayRequests>, secrets: Arc<JoinSecrets>) -> Self {
        Self { replica: topics.replica.clone(), topic: topics.device_configs.clone(), requests, secrets }
    }

    /// Runs until `stop` is canceled.
    pub async fn run(self, stop: CancellationToken) {
        resender::run(&self, &self.replica, stop).await;
    }

    async fn deliver(&self, gateway: &GatewayName) -> Result<(), RequestError> {
        let name = gateway.as_str();
        // The state may have changed, or been emptied, since the shortfall was found.
        self.replica.require_read(Topic::Descriptions)?;
        let due = self.replica.with(|state| {
            Some((Self::shortfall(state, gateway)?, state.device_configs.version(name), state.device_configs.of(name)))
        });
        let Some((shortfall, version, assigned)) = due else { return Ok(()) };
        let id = question_id(shortfall.reported);
        match shortfall.step {
            Step::Send => {}
            Step::Ask => {
                return self
                    .requests
                    .send_request_with_id(id, name, Action::DeviceConfigs, None, SENDER)
                    .await
                    .map(drop);
            }
            Step::Recover => {
                if let Some(set) = self.answered_set(name, &id).filter(|set| set.version == shortfall.reported) {
                    self.topic.change(ConfigsChange::Recover { gateway: name.to_owned(), set }, RECOVERED_BY).await?;
                    tracing::info!(%gateway, "recovered the configurations of a gateway's devices from the gateway");
                    return Ok(());
                }
                tracing::warn!(%gateway, "a gateway's devices have configurations from another cloud; replacing them");
            }
        }
        let groups = assigned.groups();
        let seal = self.secrets.seal.of_device_configs(name, version, &groups);
        let action =
            Action::SetDeviceConfigs { replaces: shortfall.reported, set: ConfigSet { version, groups, seal } };
        self.requests.send_request(name, action, None, SENDER).await.map(drop)
    }

    /// Returns the set that `gateway` has, unless its seal is wrong. So neither a stolen gateway nor the thief of an
    /// earlier server can plant one.
    fn answered_set(&self, gateway: &str, id: &str) -> Option<ConfigSet> {
        let parts = self.requests.answer_parts(gateway, id, 0);
        let json: Vec<u8> = parts.iter().filter_map(AnswerPart::content).flatten().take(ANSWER_BYTES_MAX).collect();
        let set = tidegate_common::json::from_slice::<ConfigSet>(&json).ok();
        set.filter(|set| set.seal == self.secrets.seal.of_device_configs(gateway, set.version, &set.groups))
    }
}

impl GatewayCopy for ConfigSender {
    type Shortfall = Shortfall;

    const TOPIC: Topic = Topic::Descriptions;

    fn to_check(state: &mut ControlState) -> &mut BTreeSet<GatewayName> {
        &mut state.configs_to_check
    }

    fn shortfall(state: &ControlState, gateway: &GatewayName) -> Option<Shortfall> {
        let known = state.fleet.get(gateway)?;
        let reported = known.health.as_ref()?.device_configs.as_ref().map(|status| status.version).unwrap_or_default();
        let wanted_digest = state.device_configs.version(gateway.as_str()).digest;
        if reported.digest == wanted_digest || state.descriptions.has_unknown_format {
            return None;
        }
        let is_complete = |part: &&AnswerPart| part.is_last && part.error.is_none();
        let step = if state.device_configs.knows(gateway.as_str(), reported) {
            Step::Send
        } else if state.answers.get(gateway, &question_id(reported)).last().is_some_and(is_complete) {
            Step::Recover
        } else {
            Step::Ask
        };
        Some(Shortfall { reported, wanted_digest, step, lacks_bundle: known.lacks_bundle(state.documents.trust()) })
    }

    fn covers(sent: &Shortfall, later: &Shortfall) -> bool {
        sent == later
    }

    async fn send(&self, gateway: GatewayName, _: Shortfall) {
        if let Err(error) = self.deliver(&gateway).await {
            tracing::warn!(%gateway, %error, "cannot send a gateway the configurations of its devices; retrying later");
        }
    }
}

/// Returns the ID of the request for a set. It follows from the version, so no process has to remember it.
fn question_id(SetVersion { changed_ms, digest }: SetVersion) -> String {
    format!("device-configs.{changed_ms}.{digest}")
}
