//! Rollouts and their log: `/v1/rollouts`. The log and its snapshots also store [`Audience`], [`Stage`] and
//! [`Verdict`]. `[pure]`

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::descriptions::DescriptionsChange;
use crate::documents::NamedDocument;
use crate::members::ProfileChanges;
use tidegate_config::layers::{Layer, Place};
use tidegate_fleet::artifact::{ModelAssignment, Sha256Digest};
use tidegate_fleet::plan::RolloutPlan;
use tidegate_fleet::report::ModelOutcome;

/// Valid values of `{action}` in `POST /v1/rollouts/{id}/{action}`.
pub const ACTIONS: [&str; 7] = ["start", "pause", "resume", "abort", "approve", "pass", "retire"];

/// Request body of `POST /v1/rollouts`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RolloutRequest {
    /// Name of the rollout, which also serves as the idempotency key.
    pub id: String,
    /// SHA-256 of the document, which names its layer. Null removes a layer.
    pub document: Option<Sha256Digest>,
    /// The layer to remove: `fleet`, `group:NAME` or `gateway`. Without it, a null document removes all layers.
    #[serde(default)]
    #[cfg_attr(feature = "testing", schemars(with = "Option<String>"))]
    pub layer: Option<Layer>,
    /// SHA-256 of every document that the fleet should have, by `fleet`, `group:NAME` or `gateway:ID`. It takes the
    /// place of `document` and `layer`, and needs `all`.
    ///
    /// Each gateway changes to all of its new layers in one trial. Only those whose result changes take part.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(feature = "testing", schemars(with = "BTreeMap<String, Sha256Digest>"))]
    pub revision: BTreeMap<Place, Sha256Digest>,
    /// The `number` of the newest completed revision when this one was planned, or 0. The request is refused if there is
    /// a newer one. With it, an empty `revision` is one that removes all layers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub based_on: Option<u64>,
    /// The changes of names, groups and labels that belong to `revision`, by the ID of the gateway. They decide its new
    /// layers, and are stored when the rollout is completed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub profiles: ProfileChanges,
    /// The change of rules, receivers and tables that belongs to `revision`. A gateway gets its share once it runs its
    /// new layers. The change is stored when the rollout is completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub descriptions: Option<DescriptionsChange>,
    /// The model version to roll out instead of a configuration document.
    ///
    /// Set only by the `/v1/models` routes, which validate the version first.
    #[serde(skip)]
    pub model: Option<ModelAssignment>,
    #[serde(default)]
    pub gateways: Vec<String>,
    /// Selects the gateways of these groups, including gateways that first appear after the rollout has started.
    #[serde(default)]
    pub groups: Vec<String>,
    /// Selects all gateways, including gateways that first appear after the rollout has started.
    #[serde(default)]
    pub all: bool,
    /// Wave sizes and failure thresholds.
    #[serde(default)]
    pub plan: RolloutPlan,
    #[serde(default)]
    pub reason: String,
    /// Whether to start the rollout immediately.
    #[serde(default)]
    pub start: bool,
    /// Whether this rollout is a rollback. Rollbacks are exempt from the limit on concurrent rollouts.
    #[serde(default)]
    pub rollback: bool,
    /// Whether to skip named gateways that are in another rollout, and gateways that are ahead, instead of rejecting
    /// the request.
    #[serde(default)]
    pub skip_busy: bool,
}

impl RolloutRequest {
    pub fn is_revision(&self) -> bool {
        !self.revision.is_empty() || self.based_on.is_some()
    }

    pub fn audience(&self) -> Audience {
        Audience { all: self.all, groups: self.groups.clone() }
    }
}

/// Response to the creation of a rollout.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct CreatedRollout {
    pub rollout: Option<RolloutView>,
    pub warnings: Vec<String>,
}

/// Request body of `POST /v1/rollouts/{id}/{action}`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct RolloutActionRequest {
    pub reason: String,
    /// Zero-based wave to approve or promote. Defaults to the next wave for approval, and to the current one for
    /// promotion.
    pub wave: Option<usize>,
    /// For `resume`: the number of failures that the operator has seen. The request is refused if there are more.
    pub failed: Option<usize>,
    /// For the `close` action: the groups whose future members should not receive the rollout. Empty means all
    /// gateways.
    pub groups: Vec<String>,
}

/// Response of `POST /v1/rollouts/{id}/{action}`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct RolloutActionResult {
    pub rollout: Option<RolloutView>,
}

/// Response body of `/v1/rollouts/{id}`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Rollout"))]
pub struct RolloutView {
    pub id: String,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub created_at: String,
    pub document: NamedDocument,
    /// Whether it delivers a revision of the whole fleet.
    pub is_revision: bool,
    /// The documents of that revision, by `fleet`, `group:NAME` or `gateway:ID`. Empty in the list of all rollouts.
    #[cfg_attr(feature = "testing", schemars(with = "BTreeMap<String, Sha256Digest>"))]
    pub revision: BTreeMap<Place, Sha256Digest>,
    /// Whether names, groups, labels, rules, receivers or tables change too, and wait for its completion.
    pub has_staged_change: bool,
    /// The places whose documents it changes. The list of all rollouts has only the first few.
    pub changes: Vec<PlaceChange>,
    pub change_count: usize,
    pub reason: String,
    pub audience: Audience,
    /// Gateway groups whose new members are no longer added to this rollout automatically.
    pub retired: Audience,
    pub rollback: bool,
    pub plan: RolloutPlan,
    /// Log index of the event that created the rollout.
    pub number: u64,
    #[serde(flatten)]
    pub progress: Progress,
    /// The first few gateways that were sent the update but have not reported success or failure.
    pub waiting: Vec<WaitingView>,
    /// Total number of gateways that were sent the update but have not reported success or failure.
    pub waiting_for: usize,
    /// Explanations of why gateways cannot accept this rollout or its rollback, each with a suggested fix.
    pub problems: Vec<String>,
    /// The effects of an abort that an operator should confirm, such as a model that it would turn off.
    pub abort_warnings: Vec<String>,
}

/// A new, changed or removed document in one place.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct PlaceChange {
    /// `fleet`, `group:NAME` or `gateway:ID`.
    #[cfg_attr(feature = "testing", schemars(with = "String"))]
    pub place: Place,
    /// The place as people know it, such as `group plant-7`, or a gateway's name.
    pub name: String,
    /// Null if the layer is removed.
    pub sha256: Option<Sha256Digest>,
    pub version: Option<u64>,
    /// The document that earlier rollouts had put there, as far as the server still has those.
    pub previous: Option<Sha256Digest>,
}

/// The groups of gateways that a rollout targets, or all gateways.
///
/// Matching gateways that appear later are added to the rollout automatically. Gateways can also be listed by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Audience {
    /// Whether all gateways are included.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub all: bool,
    /// Groups whose gateways are included.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
}

impl Audience {
    pub fn is_empty(&self) -> bool {
        !self.all && self.groups.is_empty()
    }

    /// Returns whether this selection covers a gateway that is a member of `groups`.
    pub fn includes(&self, groups: &[String]) -> bool {
        self.all || self.groups.iter().any(|group| groups.contains(group))
    }
}

/// Progress counters of a rollout. They stop changing once the rollout has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Progress {
    pub stage: Stage,
    /// Hash of the document being rolled out.
    pub target: Option<Sha256Digest>,
    /// The layer that the rollout changes: `fleet`, `group:NAME` or `gateway`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "testing", schemars(with = "Option<String>"))]
    pub layer: Option<Layer>,
    /// The model version being rolled out, if this is a model rollout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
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
    /// Also counts gateways that were left out because a limit was reached, or because they run a newer release.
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
    /// The names of the first few gateways that failed to apply the update, each with the reason that it reported.
    pub failures: Vec<(String, String)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "RolloutStage"))]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// The rollout has not started. Gateways can be added to it, but none has received the update.
    #[default]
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

/// A gateway that was sent a rollout's update but has not reported success or failure.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "PendingGateway"))]
pub struct WaitingView {
    pub gateway: String,
    pub name: String,
    pub present: bool,
    /// Time of the last report, or null if none is known.
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub last_seen_at: Option<String>,
    /// The reason why the gateway rejected a message from the cloud, if it has done so since the update was sent.
    pub refused: Option<String>,
    /// The latest outcome that the gateway reported for the model being rolled out.
    pub model: Option<ModelOutcome>,
    /// Number of events that the new model has scored on this gateway. Only set if the rollout has quality checks for
    /// the model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scored: Option<u64>,
}

/// Response body of `/v1/rollout-log`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "RolloutLog"))]
pub struct RolloutLogView {
    pub lines: Vec<RolloutLogEntryView>,
    /// Whether older entries exist only in the rollout log.
    pub truncated: bool,
    /// The gateway's recent assignments, if the request has a `gateway` parameter.
    pub assignments: Vec<ChangeView>,
}

/// One entry in the response of `/v1/rollout-log`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "RolloutLogEntry"))]
pub struct RolloutLogEntryView {
    /// Index of the event in the rollout log.
    pub number: u64,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
    pub by: String,
    /// Whether the server has taken this step by itself.
    pub is_automatic: bool,
    /// The kind of the event, as one word.
    pub what: String,
    pub rollout: Option<String>,
    pub document: Option<NamedDocument>,
    /// Zero-based index of the wave.
    pub wave: Option<usize>,
    pub reason: String,
    /// Number of gateways that the event names.
    pub gateways: usize,
    /// The reason why the event had no effect, if it was rejected.
    pub rejected: Option<String>,
}

/// An assignment of one gateway, and its result.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "AssignmentChange"))]
pub struct ChangeView {
    pub number: u64,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
    pub document: NamedDocument,
    pub rollout: Option<String>,
    pub outcome: Option<Verdict>,
    pub reason: Option<String>,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub outcome_at: Option<String>,
}

/// Whether a gateway succeeded or failed in applying the configuration or model assigned to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Verdict {
    /// The gateway is running the configuration or model assigned to it.
    Success,
    /// The gateway rejected the update or rolled it back. This overrides a success reported for the same update,
    /// regardless of which report arrives first.
    Failure,
}

impl Verdict {
    /// Returns its name in the API.
    pub fn text(self) -> &'static str {
        self.into()
    }
}
