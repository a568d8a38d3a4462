//! Builds the API's JSON response for one gateway.

use std::collections::BTreeMap;

use super::{layer_view, named_document, named_stack, time};
use crate::fleet::Control;
use crate::fleet::state::membership::record::token_id;
use crate::fleet::state::membership::{Gateway, Machine, Standing};
use crate::fleet::state::reports::{RejectedMessage, ReportedModel, ReportedState};
use crate::fleet::state::rollout::{Assignment, GatewayName};
use crate::fleet::state::{ControlState, target};
use tidegate_api::gateways::{
    AssignmentResultView, AssignmentView, GatewayView, KeyConflictView, MachineView, ModelResultView, ModelsView,
    RejectionView, RunningView,
};
use tidegate_fleet::health::{Problem, Severity};
use tidegate_fleet::report::RunningConfig;

/// Difference between the clocks of gateway and cloud from which it is a problem, in milliseconds.
const CLOCK_OFFSET_MS_MAX: u64 = 300_000;

fn machine_views(state: &ControlState, gateway: Option<&Gateway>, now_ms: u64) -> Vec<MachineView> {
    let Some(registration) = gateway.and_then(|gateway| gateway.registration.as_ref()) else { return Vec::new() };
    let view = |machine: &Machine| MachineView {
        hardware: machine.hardware.clone(),
        first_seen_at: time(machine.first_seen_ms),
        new_name: state.members.rename_of(registration, &machine.hardware, now_ms).map(|(to, _)| to.to_string()),
    };
    registration.machines.iter().map(view).collect()
}

fn models_view(assigned: Option<&Assignment>, seen: Option<&ReportedState>) -> ModelsView {
    let result_view = |told: &ReportedModel| ModelResultView {
        name: told.name.clone(),
        version: told.version,
        number: told.at.0.n,
        outcome: told.outcome,
        reason: told.reason.clone(),
        at: time(told.received_ms),
    };
    let reported: Vec<_> = seen.map(|seen| seen.model_results.iter().map(result_view).collect()).unwrap_or_default();
    ModelsView {
        assigned: assigned.map(|assigned| assigned.models.clone()).unwrap_or_default(),
        present: seen.map(|seen| seen.models.clone()).unwrap_or_default(),
        reported,
    }
}

fn running_view(state: &ControlState, gateway: &GatewayName, running: &RunningConfig) -> RunningView {
    let digest = running.sha256.map(target);
    let known = state.recent.changes(gateway).map(|change| &change.target).find(|stack| stack.digest() == digest);
    let document = known.map_or_else(|| named_document(state, digest), |stack| named_stack(state, stack));
    RunningView { number: running.number, document }
}

pub(crate) fn gateway_view(state: &ControlState, name: &GatewayName, now_ms: u64, present_ms: u64) -> GatewayView {
    let (seen, gateway) = (state.fleet.get(name), state.members.get(name));
    let assigned = state.rollouts.assignment(name);
    let running = |running: &RunningConfig| running_view(state, name, running);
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
    GatewayView {
        gateway: name.as_str().to_owned(),
        present: seen.is_some_and(|seen| seen.is_present(now_ms, present_ms)),
        standing: gateway.map(|gateway| gateway.standing).unwrap_or_default(),
        groups: state.members.groups(name).to_vec(),
        labels: gateway.map(|gateway| gateway.profile.labels.clone()).unwrap_or_default(),
        join_token: gateway.and_then(|gateway| gateway.token.as_ref()).map(token_id),
        machines: machine_views(state, gateway, now_ms),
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
        models: models_view(assigned.as_ref(), seen),
        assignment: assigned.map(|assigned| AssignmentView {
            number: assigned.number,
            document: named_stack(state, &assigned.stack),
            at: time(assigned.at_ms),
            rollout: assigned.rollout.map(String::from),
            document_rollout: assigned.document_rollout.map(String::from),
            // After an epoch increase, the gateway must accept the assignment again.
            outstanding: state.rollouts.is_outstanding(name) || is_past,
        }),
        rollout: state.rollouts.rollout_of(name).cloned().map(String::from),
        previous: state.recent.previous(name).iter().map(|(layer, target)| layer_view(state, layer, *target)).collect(),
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
