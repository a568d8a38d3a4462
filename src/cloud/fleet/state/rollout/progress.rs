//! Defines the progress summary of a rollout that operators see. [pure]

use serde::{Deserialize, Serialize};

use super::event::{GatewayName, TargetDigest};
use tidegate_config::layers::Layer;
use tidegate_fleet::artifact::ModelAssignment;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "RolloutStage"))]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// The rollout has not started. Gateways can be added to it, but none has received the update.
    Draft,
    /// The rollout advances through its waves, unless it is paused.
    Running,
    /// All waves have succeeded, and the gateways keep the update.
    Completed,
    /// The rollout was stopped, and the gateways that it had updated are reverted.
    Aborted { reason: String },
}

impl Stage {
    /// Returns whether the rollout is neither completed nor aborted.
    pub fn is_active(&self) -> bool {
        matches!(self, Self::Draft | Self::Running)
    }
}

/// Progress counters of a rollout. They stop changing once the rollout has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Progress {
    pub stage: Stage,
    /// Hash of the document being rolled out.
    pub target: Option<TargetDigest>,
    /// The layer that the rollout changes: `fleet`, `group:NAME` or `gateway`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schemars(with = "Option<String>"))]
    pub layer: Option<Layer>,
    /// The model version being rolled out, if this is a model rollout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<ModelAssignment>,
    /// The reason for the pause, if the rollout is paused.
    pub paused: Option<String>,
    /// Zero-based index of the current wave.
    pub wave: usize,
    pub waves: usize,
    /// Number of gateways included in the rollout, whether or not they have received the update yet.
    pub members: usize,
    /// Number of gateways left out of this rollout, for example because they are already in another one.
    ///
    /// Also counts gateways that were left out because a limit was reached.
    pub held: usize,
    /// Number of gateways to which the rollout has assigned its document or model so far.
    pub exposed: usize,
    /// Number of gateways that report running the new document or model.
    pub succeeded: usize,
    /// Number of gateways that rejected or reverted the new document or model.
    pub failed: usize,
    /// Number of gateways that were assigned the update but have been offline for a long time.
    pub absent: usize,
    /// Number of gateways that must report success before the rollout can move past the current wave.
    pub needed: usize,
    /// Time at which the waiting period before the next rollout wave ends, on the leader's clock.
    ///
    /// Zero if no wait remains, and `None` if the wait has not started.
    pub soaks_until_ms: Option<u64>,
    /// Whether the next wave is waiting for an operator's approval.
    pub waits_for_approval: bool,
    /// The first few gateways that failed to apply the update, each with the reason that it reported.
    pub failures: Vec<(GatewayName, String)>,
}
