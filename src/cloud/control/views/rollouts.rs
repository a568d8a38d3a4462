//! Builds the API's views of a rollout and of the rollout log.

use super::documents::{named_document, named_stack};
use super::problems::current_rejection;
use crate::rollouts::gate_monitor::measurements;
use crate::state::recent_changes::{Change, LogEntry};
use crate::state::rollout::{GatewayName, RolloutId};
use crate::state::{ControlState, time, timestamp};
use tidegate_api::rollouts::{ChangeView, RolloutLogEntryView, RolloutLogView, RolloutView, WaitingView};
use tidegate_fleet::artifact::ModelAssignment;

/// Maximum number of pending gateways listed by name in a rollout's view.
const WAITING_SHOWN: usize = 50;

/// Returns a rollout with at most `shown` of the gateways that it waits for.
///
/// If `shown` is 0, as in the list of all rollouts, the view also leaves out the problems and warnings.
pub fn rollout_view(
    state: &ControlState,
    id: &RolloutId,
    shown: usize,
    now_ms: u64,
    present_ms: u64,
) -> Option<RolloutView> {
    let created = state.rollouts.created(id)?;
    let waiting: Vec<&GatewayName> = state.rollouts.pending_gateways(id).take(shown.min(WAITING_SHOWN)).collect();
    let mut problems = Vec::new();
    if shown > 0 {
        problems.extend(state.ahead().problem(waiting.iter().copied(), now_ms));
        problems.extend(state.trust_check().rejected_in_rollout(id, timestamp(now_ms)));
    }
    let mut progress = state.rollouts.progress(id)?;
    for (gateway, _) in &mut progress.failures {
        let failed = GatewayName::from(gateway.as_str());
        state.members.name_of(&failed).clone_into(gateway);
    }
    Some(RolloutView {
        id: id.to_string(),
        document: named_document(state, created.target),
        reason: created.reason.to_owned(),
        audience: created.audience.clone(),
        retired: created.retired.clone(),
        rollback: created.rollback,
        plan: created.plan.clone(),
        number: created.index,
        progress,
        waiting: waiting
            .iter()
            .map(|gateway| waiting_view(state, gateway, created.model, now_ms, present_ms))
            .collect(),
        waiting_for: state.rollouts.pending_gateways(id).count(),
        problems,
        abort_warnings: if shown > 0 { abort_warnings(state, id, created.model) } else { Vec::new() },
    })
}

/// Returns what an abort would do beyond going back to an earlier version.
fn abort_warnings(state: &ControlState, id: &RolloutId, model: Option<&ModelAssignment>) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(ModelAssignment { name, .. }) = model {
        let may_run_it = |gateway: &&GatewayName| {
            let heard = state.fleet.get(gateway).filter(|reported| reported.health.is_some());
            heard.is_none_or(|reported| reported.models.iter().any(|it| it.name == *name && it.version.is_some()))
        };
        let turned_off =
            state.rollouts.exposed_gateways(id).filter(|gateway| state.rollouts.reverts_to_off(gateway, name));
        if let Some(gateways) = first_and_count(state, turned_off.filter(may_run_it)) {
            warnings.push(format!("An abort turns the model {name} off on {gateways}: no earlier version is known."));
        }
    }
    let ahead = state.rollouts.exposed_gateways(id).filter(|gateway| state.ahead().runs_forgotten_change(gateway));
    if let Some(gateways) = first_and_count(state, ahead) {
        warnings.push(format!("An abort can also undo later changes on {gateways}, which this server does not know."));
    }
    warnings
}

fn first_and_count<'n>(state: &ControlState, mut gateways: impl Iterator<Item = &'n GatewayName>) -> Option<String> {
    let first = state.members.name_of(gateways.next()?);
    Some(match gateways.count() {
        0 => first.to_owned(),
        others => format!("{first} and {others} more gateways"),
    })
}

fn waiting_view(
    state: &ControlState,
    gateway: &GatewayName,
    model: Option<&ModelAssignment>,
    now_ms: u64,
    present_ms: u64,
) -> WaitingView {
    let mut view = WaitingView {
        gateway: gateway.to_string(),
        name: state.members.name_of(gateway).to_owned(),
        present: false,
        refused: current_rejection(state, gateway).map(|rejected| rejected.reason.clone()),
        model: None,
        scored: None,
    };
    let Some(reported) = state.fleet.get(gateway) else { return view };
    view.present = reported.is_online(now_ms, present_ms);
    if let Some(model) = model {
        let result = reported.model_results.iter().find(|result| result.concerns(model));
        view.model = result.map(|result| result.outcome);
    }
    if let Some((model, _)) = state.rollouts.gates_of(gateway) {
        view.scored = Some(measurements(reported, model).scored);
    }
    view
}

pub fn log_view(state: &ControlState, gateway: Option<&GatewayName>, limit: usize) -> RolloutLogView {
    let changes = gateway.into_iter().flat_map(|gateway| state.recent.changes(gateway));
    RolloutLogView {
        lines: state.recent.lines(gateway).take(limit).map(|entry| entry_view(state, entry)).collect(),
        truncated: state.recent.is_truncated(),
        assignments: changes.map(|change| change_view(state, change)).collect(),
    }
}

fn entry_view(state: &ControlState, entry: &LogEntry) -> RolloutLogEntryView {
    RolloutLogEntryView {
        number: entry.index,
        at: time(entry.at_ms),
        by: entry.by.clone(),
        is_automatic: entry.is_automatic,
        what: entry.what.to_string(),
        rollout: entry.rollout.clone().map(String::from),
        document: entry.target.map(|target| named_document(state, Some(target))),
        wave: entry.wave,
        reason: entry.reason.clone(),
        gateways: entry.gateways,
        rejected: entry.rejection.clone(),
    }
}

fn change_view(state: &ControlState, change: &Change) -> ChangeView {
    let outcome = change.outcome.as_ref();
    ChangeView {
        number: change.number,
        at: time(change.at_ms),
        document: named_stack(state, &change.target),
        rollout: change.rollout.clone().map(String::from),
        outcome: outcome.map(|(verdict, ..)| *verdict),
        reason: outcome.map(|(_, reason, _)| reason.clone()),
        outcome_at: outcome.map(|(.., at)| time(*at)),
    }
}
