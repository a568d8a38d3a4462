//! Builds the API's JSON response for one gateway.

use super::documents::{layer_view, named_document, named_stack};
use super::problems::{current_rejection, problems};
use crate::state::membership::record::token_id;
use crate::state::membership::{Gateway, Machine};
use crate::state::reports::{ReportedModel, ReportedState};
use crate::state::rollout::{Assignment, GatewayName};
use crate::state::{ControlState, target, time};
use tidegate_api::ages::Dated;
use tidegate_api::gateways::{
    AssignmentResultView, AssignmentView, GatewayView, KeyConflictView, MachineView, ModelResultView, ModelsView,
    RejectionView, RunningView,
};
use tidegate_fleet::health::Health;
use tidegate_fleet::report::RunningConfig;

fn machine_views(state: &ControlState, gateway: Option<&Gateway>, now_ms: u64) -> Vec<MachineView> {
    let Some(registration) = gateway.and_then(|gateway| gateway.registration.as_ref()) else { return Vec::new() };
    let view = |machine: &Machine| MachineView {
        hardware: machine.hardware.clone(),
        first_seen_at: time(machine.first_seen_ms),
        new_id: state.members.move_of(registration, &machine.hardware, now_ms).map(|(to, _)| to.to_string()),
    };
    registration.machines.iter().map(view).collect()
}

fn models_view(assigned: Option<&Assignment>, reported: Option<&ReportedState>) -> ModelsView {
    let result_view = |result: &ReportedModel| ModelResultView {
        name: result.name.clone(),
        version: result.version,
        number: result.number().n,
        outcome: result.outcome,
        reason: result.reason.clone(),
        at: time(result.received_ms),
    };
    let results: Vec<_> =
        reported.map(|reported| reported.model_results.iter().map(result_view).collect()).unwrap_or_default();
    ModelsView {
        assigned: assigned.map(|assigned| assigned.models.clone()).unwrap_or_default(),
        present: reported.map(|reported| reported.models.clone()).unwrap_or_default(),
        reported: results,
    }
}

/// Returns the last heartbeat's health, with the alerts and stamps that heartbeats leave out while they are unchanged.
fn health_view(reported: &ReportedState) -> Option<Box<Health>> {
    let mut health = reported.health.clone()?;
    health.alerts = reported.alerts.as_ref().map(|alerts| alerts.status.clone());
    if let Some(status) = &mut health.alerts {
        status.local_rules = None;
    }
    health.parts = Some(reported.parts.clone());
    Some(health)
}

fn running_view(state: &ControlState, gateway: &GatewayName, running: &RunningConfig) -> RunningView {
    let digest = running.sha256.map(target);
    // A gateway reports one digest for all its layers. Its recent assignments tell which documents that stands for.
    let known = state.recent.changes(gateway).map(|change| &change.target).find(|stack| stack.digest() == digest);
    let document = match known {
        Some(stack) => named_stack(state, stack),
        None => named_document(state, digest),
    };
    RunningView { number: running.number, document }
}

fn key_conflict_view(state: &ControlState, gateway: &GatewayName) -> Option<KeyConflictView> {
    let conflict = state.keys.conflict(gateway)?;
    let key = conflict.key.id().to_string();
    Some(KeyConflictView { key, reports: conflict.reports, at: time(conflict.last_seen_ms) })
}

fn backlog_view(reported: &ReportedState, is_online: bool) -> Dated<u64> {
    let value = reported.lanes.iter().fold(0_u64, |sum, lane| sum.saturating_add(lane.events));
    Dated { value, at: time(reported.present_ms), is_current: is_online }
}

/// Returns whether a lockout has discarded the gateway's reports, or a restore has lost them.
fn has_lost_reports(state: &ControlState, name: &GatewayName) -> bool {
    let is_locked_out = |gateway: &Gateway| gateway.has_joined() && gateway.registration.is_none();
    state.members.get(name).is_some_and(is_locked_out) || state.members.unheard().contains_key(name)
}

pub fn gateway_view(state: &ControlState, name: &GatewayName, now_ms: u64, present_ms: u64) -> GatewayView {
    let reported = state.fleet.get(name);
    let gateway = state.members.get(name);
    let assigned = state.rollouts.assignment(name);
    let running = |running: &RunningConfig| running_view(state, name, running);
    let accepted = reported.and_then(|reported| reported.accepted).map(|(accepted, _)| accepted);
    let is_of_earlier_epoch = accepted.is_some_and(|accepted| accepted.epoch < state.documents.trust().epoch());

    let with_heartbeat = reported.filter(|reported| reported.present_ms > 0);
    let present = reported.is_some_and(|reported| reported.is_online(now_ms, present_ms));
    let stopped = reported.is_some_and(|reported| reported.stopped);
    let duplicate_identity = reported.is_some_and(|reported| reported.has_duplicate_identity(now_ms));
    GatewayView {
        gateway: name.as_str().to_owned(),
        name: state.members.name_of(name).to_owned(),
        present,
        standing: gateway.map(|gateway| gateway.standing).unwrap_or_default(),
        groups: state.members.groups(name).to_vec(),
        labels: gateway.map(|gateway| gateway.profile.labels.clone()).unwrap_or_default(),
        join_token: gateway.and_then(|gateway| gateway.token.as_ref()).map(token_id),
        machines: machine_views(state, gateway, now_ms),
        claimed_by: gateway.and_then(|gateway| Some(gateway.claim.as_ref()?.join.key.id().to_string())),
        software: reported.map(|reported| reported.software.clone()),
        incarnation: reported.map(|reported| reported.incarnation.clone()),
        heartbeat_at: with_heartbeat.map(|reported| time(reported.present_ms)),
        uptime_s: with_heartbeat.map(|reported| reported.uptime_s),
        heartbeat_interval_s: reported.map(|reported| reported.next_s).filter(|seconds| *seconds > 0),
        lanes: reported.map(|reported| reported.lanes.clone()).unwrap_or_default(),
        backlog: with_heartbeat.map(|reported| backlog_view(reported, present)),
        problems: problems(state, name, now_ms, present_ms),
        health: reported.and_then(health_view),
        link_usage: reported.and_then(|reported| reported.link_usage.view()),
        clock_offset_ms: reported.and_then(|reported| reported.clock_offset_ms),
        parts: state.parts(name).states(),
        lacks_trust_bundle: reported.is_some_and(|reported| reported.lacks_bundle(state.documents.trust())),
        committed: reported.map(|reported| running(&reported.committed)),
        trial: reported.and_then(|reported| reported.trial.as_ref()).map(running),
        models: models_view(assigned.as_ref(), reported),
        assignment: assigned.map(|assigned| AssignmentView {
            number: assigned.number,
            document: named_stack(state, &assigned.stack),
            at: time(assigned.at_ms),
            rollout: assigned.rollout.map(String::from),
            document_rollout: assigned.document_rollout.map(String::from),
            // After an epoch increase, the gateway must accept the assignment again.
            outstanding: state.rollouts.is_outstanding(name) || is_of_earlier_epoch,
        }),
        rollout: state.rollouts.rollout_of(name).cloned().map(String::from),
        previous: state.recent.previous(name).iter().map(|(layer, target)| layer_view(state, layer, *target)).collect(),
        decided: reported.and_then(|reported| reported.decided.as_ref()).map(|decided| AssignmentResultView {
            number: decided.number,
            outcome: decided.outcome,
            reason: decided.reason.clone(),
            at: time(decided.received_ms),
        }),
        refused: current_rejection(state, name)
            .map(|rejected| RejectionView { reason: rejected.reason.clone(), at: time(rejected.received_ms) }),
        key: state.members.key(name).map(|key| key.id().to_string()),
        last_seen_at: reported.map(|reported| time(reported.last_seen_ms)),
        is_last_seen_unknown: reported.is_none() && has_lost_reports(state, name),
        stopped,
        disconnected_at: reported.and_then(|reported| reported.disconnected_ms).map(time),
        duplicate_identity,
        key_conflict: key_conflict_view(state, name),
        accepted,
        ahead: state.ahead().is_ahead(name, now_ms),
        needs_epoch: state.ahead().needs_epoch(name, now_ms),
    }
}
