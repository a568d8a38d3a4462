//! The state of a gateway: `/v1/gateways`. `[pure]`

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ages::Dated;
use crate::documents::{LayerView, NamedDocument};
use crate::members::Standing;
use tidegate_fleet::artifact::ModelAssignment;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::health::Health;
use tidegate_fleet::parts::Part;
use tidegate_fleet::problem::Problem;
use tidegate_fleet::report::{LaneBacklog, ModelOutcome, ModelStatus, Outcome};

/// One gateway in the response of `/v1/gateways`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Gateway"))]
pub struct GatewayView {
    /// The gateway's ID.
    pub gateway: String,
    /// The name that people see and type. It equals the ID until the gateway is renamed.
    pub name: String,
    /// Whether the gateway is online.
    pub present: bool,
    /// Time of the last report, or null if none is known.
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub last_seen_at: Option<String>,
    /// Whether `last_seen_at` is null although it may have reported. Locking a gateway out discards its reports, and a
    /// restore loses them.
    #[serde(default)]
    pub is_last_seen_unknown: bool,
    /// Whether its last report said that it stops.
    pub stopped: bool,
    /// When it lost its connection, unless it is back. Only a server with the embedded broker knows that.
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub disconnected_at: Option<String>,
    pub standing: Standing,
    pub groups: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// ID of the join token with which the gateway's machine came into the fleet.
    pub join_token: Option<String>,
    /// The machines that have used the key of a joined gateway. All but the first are clones.
    pub machines: Vec<MachineView>,
    /// ID of another key that has shown a receipt for this name. Approval gives it the name.
    pub claimed_by: Option<String>,
    /// The version of Tidegate that it runs.
    pub software: Option<String>,
    pub incarnation: Option<String>,
    /// Time of the last heartbeat, from which `uptime_s`, `lanes` and `health` are. Other reports can be later.
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub heartbeat_at: Option<String>,
    /// Time since its start, in seconds, as of its last heartbeat.
    pub uptime_s: Option<u64>,
    /// Maximum time between the gateway's heartbeats, in seconds. It counts as online for at least twice as long.
    pub heartbeat_interval_s: Option<u64>,
    pub lanes: Vec<LaneBacklog>,
    /// The events that wait in all `lanes`. Null if no heartbeat is known.
    pub backlog: Option<Dated<u64>>,
    /// What is wrong with a gateway that is online, errors first.
    pub problems: Vec<Problem>,
    /// The gateway's own figures and problems, as of its last heartbeat.
    pub health: Option<Box<Health>>,
    /// The bytes on its link, as of its last heartbeat.
    pub link_usage: Option<LinkUsageView>,
    /// The gateway's clock minus the cloud's, in milliseconds. Null if its clock is not set, or if this process has
    /// not seen the last heartbeat arrive.
    pub clock_offset_ms: Option<i64>,
    /// The state of its alert rules, its devices' configurations and each device list, by the name of the part.
    #[cfg_attr(feature = "testing", schemars(with = "BTreeMap<String, PartState>"))]
    pub parts: BTreeMap<Part, PartState>,
    /// Whether the gateway last reported another trust bundle than the cloud has.
    pub lacks_trust_bundle: bool,
    /// The configuration that the gateway has adopted permanently, as opposed to one that it is still testing.
    pub committed: Option<RunningView>,
    /// The configuration that it is testing, or will test again if `health.trial_waits` is set.
    pub trial: Option<RunningView>,
    /// The gateway's desired state.
    pub assignment: Option<AssignmentView>,
    /// The active rollout that includes the gateway.
    pub rollout: Option<String>,
    /// For each layer, the last document that the gateway ran successfully before the current one. The layer that has
    /// changed last comes first.
    pub previous: Vec<LayerView>,
    /// The result of the last assignment that it has reported on.
    pub decided: Option<AssignmentResultView>,
    /// The last cloud message that the gateway rejected. Cleared when it is assigned or accepts a new configuration.
    pub refused: Option<RejectionView>,
    /// ID of the key with which the gateway signs its status reports.
    pub key: Option<String>,
    /// Whether a second gateway is trying to deliver events under the same identity, for example from a cloned disk.
    pub duplicate_identity: bool,
    /// Set if status reports with this gateway's name were rejected because they were not signed with its registered
    /// key.
    pub key_conflict: Option<KeyConflictView>,
    /// Sequence number of the last configuration assignment that the gateway accepted, if the gateway reports it.
    pub accepted: Option<AssignmentNumber>,
    /// Whether the gateway reports an assignment or a part that this cloud does not know, as after a restore.
    pub ahead: bool,
    /// Whether a gateway that is ahead rejects this cloud's changes until a new epoch begins.
    pub needs_epoch: bool,
    /// The gateway's assigned models, installed models and reported results.
    #[serde(default, skip_serializing_if = "ModelsView::is_empty")]
    pub models: ModelsView,
}

impl GatewayView {
    /// Returns a text such as "Harbor store (ID press-7)".
    pub fn name_and_id(&self) -> String {
        name_and_id(&self.name, &self.gateway)
    }
}

/// The IP bytes that a gateway has sent and received in its recent running time, across restarts.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "LinkUsage"))]
pub struct LinkUsageView {
    pub bytes: u64,
    /// The running time in which `bytes` were counted, in seconds. It grows to between 15 and 30 days.
    pub observed_s: u64,
    /// The bytes in 30 days of running at that rate. Null until an hour was observed.
    pub bytes_per_month: Option<u64>,
}

/// Response of `GET /v1/names`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
pub struct Names {
    /// The names of the gateways that were renamed.
    pub by_id: BTreeMap<String, String>,
}

impl Names {
    pub fn name_of(&self, id: &str) -> String {
        self.by_id.get(id).map_or(id, String::as_str).to_owned()
    }

    /// Returns the ID for a name, and any other text as it is.
    pub fn id_of(&self, text: &str) -> String {
        self.by_id.iter().find(|(_, name)| *name == text).map_or(text, |(id, _)| id.as_str()).to_owned()
    }

    pub fn name_and_id(&self, id: &str) -> String {
        name_and_id(&self.name_of(id), id)
    }
}

fn name_and_id(name: &str, id: &str) -> String {
    if name == id { id.to_owned() } else { format!("{name} (ID {id})") }
}

/// A machine that has used a gateway's key.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Machine"))]
pub struct MachineView {
    pub hardware: String,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub first_seen_at: String,
    /// The ID that it takes at its next contact.
    pub new_id: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "GatewayModels"))]
pub struct ModelsView {
    pub assigned: Vec<ModelAssignment>,
    pub present: Vec<ModelStatus>,
    pub reported: Vec<ModelResultView>,
}

impl ModelsView {
    pub fn is_empty(&self) -> bool {
        self.assigned.is_empty() && self.present.is_empty() && self.reported.is_empty()
    }
}

/// A gateway's report on a model version.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "ModelResult"))]
pub struct ModelResultView {
    pub name: ModelName,
    pub version: u64,
    /// Number of the assignment.
    pub number: u64,
    pub outcome: ModelOutcome,
    pub reason: String,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
}

/// Reports under a gateway's name that another key has signed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "KeyConflict"))]
pub struct KeyConflictView {
    pub key: String,
    pub reports: u64,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
}

/// A configuration that a gateway runs.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "RunningConfig"))]
pub struct RunningView {
    /// Number of the assignment.
    pub number: u64,
    #[serde(flatten)]
    pub document: NamedDocument,
}

/// The configuration that a gateway should run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Assignment"))]
pub struct AssignmentView {
    /// Number of the assignment.
    pub number: u64,
    #[serde(flatten)]
    pub document: NamedDocument,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
    pub rollout: Option<String>,
    /// The rollout that installed this configuration document, either as an update or by rolling back to it.
    pub document_rollout: Option<String>,
    /// Whether the gateway has not yet reported success or failure for this configuration.
    pub outstanding: bool,
}

/// A gateway's report on a configuration.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "AssignmentResult"))]
pub struct AssignmentResultView {
    /// Number of the assignment.
    pub number: u64,
    pub outcome: Outcome,
    pub reason: String,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
}

/// A message of the cloud that a gateway has rejected.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema), schemars(rename = "Rejection"))]
pub struct RejectionView {
    pub reason: String,
    #[cfg_attr(feature = "testing", schemars(extend("format" = "date-time")))]
    pub at: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "testing", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum PartState {
    Current,
    /// The gateway has not confirmed the newest content.
    Behind,
    /// The gateway has changes that this cloud does not know. They are replaced only in a new epoch.
    Ahead,
}
