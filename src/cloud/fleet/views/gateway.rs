//! Builds the API's JSON response for one gateway.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{LayerView, NamedDocument, time};
use crate::fleet::Control;
use crate::fleet::state::membership::record::token_id;
use crate::fleet::state::membership::{Gateway, Machine, Standing};
use crate::fleet::state::reports::{RejectedMessage, ReportedModel, ReportedState};
use crate::fleet::state::rollout::{Assignment, GatewayName};
use crate::fleet::state::{ControlState, target};
use tidegate_fleet::artifact::ModelAssignment;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::health::{Health, Problem, Severity};
use tidegate_fleet::report::{LaneBacklog, ModelOutcome, ModelStatus, Outcome, RunningConfig};

/// Difference between the clocks of gateway and cloud from which it is a problem, in milliseconds.
const CLOCK_OFFSET_MS_MAX: u64 = 300_000;

/// One gateway in the response of `/v1/gateways`.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Gateway"))]
pub struct GatewayView {
    gateway: String,
    present: bool,
    /// Time of the last report, or null if the gateway has never reported.
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    last_seen_at: Option<String>,
    stopped: bool,
    standing: Standing,
    groups: Vec<String>,
    labels: BTreeMap<String, String>,
    /// ID of the join token with which the gateway's machine came into the fleet.
    join_token: Option<String>,
    /// The machines that have used the key of a joined gateway. All but the first are clones.
    machines: Vec<MachineView>,
    /// ID of another key that has shown a receipt for this name. Approval gives it the name.
    claimed_by: Option<String>,
    software: Option<String>,
    incarnation: Option<String>,
    uptime_s: Option<u64>,
    /// Maximum time between the gateway's heartbeats, in seconds. It counts as online for at least twice as long.
    heartbeat_interval_s: Option<u64>,
    lanes: Vec<LaneBacklog>,
    /// What is wrong with a gateway that is online, errors first.
    problems: Vec<Problem>,
    /// The gateway's own figures and problems, as of its last heartbeat.
    health: Option<Box<Health>>,
    /// The gateway's clock minus the cloud's, in milliseconds. Null while the gateway does not trust its clock.
    clock_offset_ms: Option<i64>,
    /// Whether the gateway has not confirmed the newest device lists yet.
    lacks_device_lists: bool,
    /// The owners of the gateway's device lists that this cloud does not know. It replaces them only in a new epoch.
    unknown_device_lists: Vec<String>,
    /// Whether the gateway last reported another trust bundle than the cloud has.
    lacks_trust_bundle: bool,
    /// The configuration that the gateway has adopted permanently, as opposed to one that it is still testing.
    committed: Option<RunningView>,
    trial: Option<RunningView>,
    /// The gateway's desired state.
    assignment: Option<AssignmentView>,
    /// The active rollout that includes the gateway.
    rollout: Option<String>,
    /// For each layer, the last document that the gateway ran successfully before the current one. The layer that has
    /// changed last comes first.
    previous: Vec<LayerView>,
    decided: Option<AssignmentResultView>,
    /// The last cloud message that the gateway rejected. Cleared when the gateway is assigned a new configuration.
    refused: Option<RejectionView>,
    /// ID of the key with which the gateway signs its status reports.
    key: Option<String>,
    /// Whether a second gateway is trying to deliver events under the same identity, for example from a cloned disk.
    duplicate_identity: bool,
    /// Set if status reports with this gateway's name were rejected because they were not signed with its registered
    /// key.
    key_conflict: Option<KeyConflictView>,
    /// Sequence number of the last configuration assignment that the gateway accepted, if the gateway reports it.
    accepted: Option<AssignmentNumber>,
    /// Whether the gateway reports an assignment or a device list that this cloud does not know, as after a restore.
    ahead: bool,
    /// Whether a gateway that is ahead rejects this cloud's changes until a new epoch begins.
    needs_epoch: bool,
    /// The gateway's assigned models, installed models and reported results.
    #[serde(skip_serializing_if = "ModelsView::is_empty")]
    models: ModelsView,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Machine"))]
struct MachineView {
    hardware: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    first_seen_at: String,
    /// The name that it takes at its next contact.
    new_name: Option<String>,
}

impl MachineView {
    fn all(state: &ControlState, gateway: Option<&Gateway>, now_ms: u64) -> Vec<Self> {
        let Some(registration) = gateway.and_then(|gateway| gateway.registration.as_ref()) else { return Vec::new() };
        let view = |machine: &Machine| Self {
            hardware: machine.hardware.clone(),
            first_seen_at: time(machine.first_seen_ms),
            new_name: state.members.rename_of(registration, &machine.hardware, now_ms).map(|(to, _)| to.to_string()),
        };
        registration.machines.iter().map(view).collect()
    }
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "GatewayModels"))]
struct ModelsView {
    assigned: Vec<ModelAssignment>,
    present: Vec<ModelStatus>,
    reported: Vec<ModelResultView>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ModelResult"))]
struct ModelResultView {
    name: ModelName,
    version: u64,
    number: u64,
    outcome: ModelOutcome,
    reason: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
}

impl ModelsView {
    fn of(assigned: Option<&Assignment>, seen: Option<&ReportedState>) -> Self {
        let result_view = |told: &ReportedModel| ModelResultView {
            name: told.name.clone(),
            version: told.version,
            number: told.at.0.n,
            outcome: told.outcome,
            reason: told.reason.clone(),
            at: time(told.received_ms),
        };
        let reported: Vec<_> =
            seen.map(|seen| seen.model_results.iter().map(result_view).collect()).unwrap_or_default();
        Self {
            assigned: assigned.map(|assigned| assigned.models.clone()).unwrap_or_default(),
            present: seen.map(|seen| seen.models.clone()).unwrap_or_default(),
            reported,
        }
    }

    fn is_empty(&self) -> bool {
        self.assigned.is_empty() && self.present.is_empty() && self.reported.is_empty()
    }
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "KeyConflict"))]
struct KeyConflictView {
    key: String,
    reports: u64,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "RunningConfig"))]
struct RunningView {
    number: u64,
    #[serde(flatten)]
    document: NamedDocument,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Assignment"))]
struct AssignmentView {
    number: u64,
    #[serde(flatten)]
    document: NamedDocument,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
    rollout: Option<String>,
    /// The rollout that installed this configuration document, either as an update or by rolling back to it.
    document_rollout: Option<String>,
    /// Whether the gateway has not yet reported success or failure for this configuration.
    outstanding: bool,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "AssignmentResult"))]
struct AssignmentResultView {
    number: u64,
    outcome: Outcome,
    reason: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Rejection"))]
struct RejectionView {
    reason: String,
    #[cfg_attr(test, schemars(extend("format" = "date-time")))]
    at: String,
}

impl RunningView {
    fn of(state: &ControlState, gateway: &GatewayName, running: &RunningConfig) -> Self {
        let digest = running.sha256.map(target);
        let known = state.recent.changes(gateway).map(|change| &change.target).find(|stack| stack.digest() == digest);
        let document =
            known.map_or_else(|| NamedDocument::of(state, digest), |stack| NamedDocument::of_stack(state, stack));
        Self { number: running.number, document }
    }
}

impl GatewayView {
    pub(crate) fn of(state: &ControlState, name: &GatewayName, now_ms: u64, present_ms: u64) -> Self {
        let (seen, gateway) = (state.fleet.get(name), state.members.get(name));
        let assigned = state.rollouts.assignment(name);
        let running = |running: &RunningConfig| RunningView::of(state, name, running);
        let accepted = seen.and_then(|seen| seen.accepted).map(|(accepted, _)| accepted);
        let is_past = accepted.is_some_and(|accepted| accepted.epoch < state.documents.trust().epoch());
        let text = |of: fn(&ReportedState) -> &String| seen.map(|seen| of(seen).clone());
        let last_seen_at = seen.map(|seen| time(seen.last_seen_ms));
        let stopped = seen.is_some_and(|seen| seen.stopped);
        let duplicate_identity = seen.is_some_and(|seen| seen.has_duplicate_identity(now_ms));
        let key_conflict = state.keys.conflict(name).map(|s| KeyConflictView {
            key: s.key.id().to_string(),
            reports: s.reports,
            at: time(s.last_seen_ms),
        });
        Self {
            gateway: name.as_str().to_owned(),
            present: seen.is_some_and(|seen| seen.is_present(now_ms, present_ms)),
            standing: gateway.map(|gateway| gateway.standing).unwrap_or_default(),
            groups: state.members.groups(name).to_vec(),
            labels: gateway.map(|gateway| gateway.profile.labels.clone()).unwrap_or_default(),
            join_token: gateway.and_then(|gateway| gateway.token.as_ref()).map(token_id),
            machines: MachineView::all(state, gateway, now_ms),
            claimed_by: gateway.and_then(|gateway| Some(gateway.claim.as_ref()?.join.key.id().to_string())),
            software: text(|seen| &seen.software),
            incarnation: text(|seen| &seen.incarnation),
            uptime_s: seen.map(|seen| seen.uptime_s),
            heartbeat_interval_s: seen.map(|seen| seen.next_s).filter(|seconds| *seconds > 0),
            lanes: seen.map(|seen| seen.lanes.clone()).unwrap_or_default(),
            problems: state.problems(name, now_ms, present_ms),
            health: seen.and_then(|seen| seen.health.clone()),
            clock_offset_ms: seen.and_then(|seen| seen.clock_offset_ms),
            lacks_device_lists: state.lacks_device_lists(name),
            unknown_device_lists: state.unknown_device_lists(name).iter().map(ToString::to_string).collect(),
            lacks_trust_bundle: seen.is_some_and(|seen| state.lacks_trust_bundle(seen)),
            committed: seen.map(|seen| running(&seen.committed)),
            trial: seen.and_then(|seen| seen.trial.as_ref()).map(running),
            models: ModelsView::of(assigned.as_ref(), seen),
            assignment: assigned.map(|assigned| AssignmentView {
                number: assigned.number,
                document: NamedDocument::of_stack(state, &assigned.stack),
                at: time(assigned.at_ms),
                rollout: assigned.rollout.map(String::from),
                document_rollout: assigned.document_rollout.map(String::from),
                // After an epoch increase, the gateway must accept the assignment again.
                outstanding: state.rollouts.is_outstanding(name) || is_past,
            }),
            rollout: state.rollouts.rollout_of(name).cloned().map(String::from),
            previous: state
                .recent
                .previous(name)
                .iter()
                .map(|(layer, target)| LayerView::of(state, layer, *target))
                .collect(),
            decided: seen.and_then(|seen| seen.decided.as_ref()).map(|d| AssignmentResultView {
                number: d.number,
                outcome: d.outcome,
                reason: d.reason.clone(),
                at: time(d.received_ms),
            }),
            refused: current_rejection(state, name)
                .map(|r| RejectionView { reason: r.reason.clone(), at: time(r.received_ms) }),
            key: state.members.key(name).map(|key| key.id().to_string()),
            last_seen_at,
            stopped,
            duplicate_identity,
            key_conflict,
            accepted,
            ahead: state.is_ahead(name, now_ms),
            needs_epoch: state.needs_epoch(name, now_ms),
        }
    }
}

/// Returns the last message that the gateway rejected, unless the gateway has been assigned a new configuration since
/// then.
pub(crate) fn current_rejection<'s>(state: &'s ControlState, gateway: &GatewayName) -> Option<&'s RejectedMessage> {
    let since = state.rollouts.assignment(gateway).map_or(0, |assigned| assigned.at_ms);
    state.fleet.get(gateway)?.rejected.as_ref().filter(|refused| refused.received_ms >= since)
}

impl ControlState {
    /// Returns the problems that `gateway` reports while it is online, and those that only the cloud can see.
    pub(crate) fn problems(&self, gateway: &GatewayName, now_ms: u64, present_ms: u64) -> Vec<Problem> {
        let Some(seen) = self.fleet.get(gateway).filter(|seen| seen.is_present(now_ms, present_ms)) else {
            return Vec::new();
        };
        let mut problems = seen.health.as_ref().map(|health| health.problems.clone()).unwrap_or_default();
        if let Some(offset_ms) = seen.clock_offset_ms.filter(|offset| offset.unsigned_abs() > CLOCK_OFFSET_MS_MAX) {
            let detail = format!("It differs from the cloud's by {} s. Check its time server.", offset_ms / 1000);
            problems.push(Problem::warning("clock-wrong", "The clock is wrong", detail));
        }
        if let Err(why) = self.layer_change(gateway) {
            problems.push(Problem::warning(
                "layer-blocked",
                "Its configuration cannot follow its groups and labels",
                why,
            ));
        }
        if let Some(former) = self.abandoned_name(gateway, now_ms, present_ms) {
            let detail = format!(
                "It has lost the key of {former}. If nobody has rewritten its card, its data directory does not \
                 survive a reboot. Otherwise run \"tidegate gateways replace {former} --with {gateway}\", or remove \
                 {former}."
            );
            problems.push(Problem::warning(
                "joined-again",
                format!("This machine has joined before, as {former}"),
                detail,
            ));
        }
        problems
    }

    /// Returns the name under which the machine of `gateway` had joined before, if that has been offline ever since.
    /// One machine may also run two gateways side by side.
    ///
    /// Only the later gateway gets a problem, because anybody with a join token can claim any hardware ID.
    fn abandoned_name(&self, gateway: &GatewayName, now_ms: u64, present_ms: u64) -> Option<&GatewayName> {
        let registration = self.members.get(gateway)?.registration.as_ref()?;
        let (name, former) = self.members.former_gateway(registration)?;
        let is_abandoned = match self.fleet.get(name) {
            Some(seen) => !seen.is_present(now_ms, present_ms) && seen.last_seen_ms <= registration.joined_ms,
            None => now_ms.saturating_sub(former.joined_ms) > present_ms,
        };
        is_abandoned.then_some(name)
    }
}

/// What alerts need to know about a gateway.
#[derive(Clone, Debug)]
pub struct GatewayCondition {
    pub is_online: bool,
    /// Whether it is online, and has neither an error nor a backlog.
    pub is_delivering: bool,
    /// `None` for a gateway that is locked out, and so is not expected to report.
    pub last_seen_ms: Option<i64>,
    pub problems: Vec<Problem>,
}

impl Control {
    /// Returns the condition of each gateway that has reported, or `None` while this process does not get all reports.
    pub fn conditions(&self) -> Option<BTreeMap<String, GatewayCondition>> {
        /// Fewer waiting events may just be in flight.
        const BACKLOG_MIN: u64 = 64;
        let (now_ms, present_ms) = (self.now_ms(), self.present_ms());
        let shared = self.lock();
        shared.topics.iter().all(|topic| topic.is_read && topic.problem.is_none()).then_some(())?;
        let condition = |(name, seen): (&GatewayName, &ReportedState)| {
            let (is_online, problems) =
                (seen.is_present(now_ms, present_ms), shared.state.problems(name, now_ms, present_ms));
            let is_delivering = is_online
                && problems.iter().all(|problem| problem.severity != Severity::Error)
                && seen.lanes.iter().all(|lane| lane.events < BACKLOG_MIN);
            let is_locked_out = shared
                .state
                .members
                .get(name)
                .is_some_and(|gateway| matches!(gateway.standing, Standing::Revoked | Standing::Reserved));
            let last_seen_ms = i64::try_from(seen.last_seen_ms).ok().filter(|_| !is_locked_out);
            (name.to_string(), GatewayCondition { is_online, is_delivering, last_seen_ms, problems })
        };
        Some(shared.state.fleet.after(None).map(condition).collect())
    }
}
