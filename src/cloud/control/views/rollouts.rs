//! Builds the API's views of a rollout and of the rollout log.

use std::collections::{BTreeMap, BTreeSet};

use super::documents::{named_document, named_stack};
use super::problems::current_rejection;
use crate::rollouts::gate_monitor::measurements;
use crate::state::recent_changes::{Change, LogEntry};
use crate::state::rollout::{GatewayName, Revision, RolloutId, RolloutSpec, Stage, TargetDigest};
use crate::state::{ControlState, artifact, time, timestamp};
use tidegate_api::rollouts::{ChangeView, PlaceChange, RolloutLogEntryView, RolloutLogView, RolloutView, WaitingView};
use tidegate_config::layers::{Layer, Place};
use tidegate_fleet::artifact::ModelAssignment;

/// Maximum number of pending gateways listed by name in a rollout's view.
const WAITING_SHOWN: usize = 50;
/// Maximum number of changes of a rollout in the list of all rollouts.
const CHANGES_LISTED: usize = 3;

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
    let changes = changes_of(state, &created);
    let whole_fleet = created.revision.and_then(Revision::whole_fleet);
    let shown_documents = whole_fleet.filter(|_| shown > 0).into_iter().flatten();
    Some(RolloutView {
        id: id.to_string(),
        created_at: time(created.created_ms),
        document: named_document(state, created.revision.and_then(Revision::only_document)),
        is_revision: whole_fleet.is_some(),
        revision: shown_documents.map(|(place, document)| (place.clone(), artifact(*document))).collect(),
        has_staged_change: state.staged.running(&state.rollouts).is_some_and(|(it, _)| it.index == created.index),
        change_count: changes.len(),
        changes: changes.into_iter().take(shown.max(CHANGES_LISTED)).map(|change| change.view(state)).collect(),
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

/// The document that a rollout puts into a place, and the one that it replaces.
struct DocumentChange {
    place: Place,
    new: Option<TargetDigest>,
    old: Option<TargetDigest>,
}

impl DocumentChange {
    fn view(self, state: &ControlState) -> PlaceChange {
        let name = match &self.place {
            Place::Fleet => "fleet".to_owned(),
            Place::Group(group) => format!("group {group}"),
            Place::Gateway(gateway) => state.members.name_of(&GatewayName::from(&**gateway)).to_owned(),
        };
        let version = state.version_of(self.new);
        PlaceChange {
            place: self.place,
            name,
            sha256: self.new.map(artifact),
            version,
            previous: self.old.map(artifact),
        }
    }
}

/// Compares the documents of a rollout with those that the completed rollouts before it have left.
fn changes_of(state: &ControlState, rollout: &RolloutSpec<'_>) -> Vec<DocumentChange> {
    let Some(revision) = rollout.revision.filter(|revision| !revision.is_local()) else { return Vec::new() };
    let earlier = state.rollouts.ids().filter_map(|id| state.rollouts.created(id));
    let mut earlier = Vec::from_iter(earlier.filter(|it| it.index < rollout.index && *it.stage == Stage::Completed));
    earlier.retain(|it| it.revision.is_some_and(|revision| !revision.is_local()));
    earlier.sort_by_key(|it| it.index);
    let base = earlier.iter().rposition(RolloutSpec::is_whole_fleet).unwrap_or(0);
    let revisions = earlier[base..].iter().filter_map(|it| it.revision);
    let old = BTreeMap::from_iter(revisions.flat_map(|revision| documents_of(state, revision)));
    let new = BTreeMap::from_iter(documents_of(state, revision));

    let is_whole_fleet = revision.whole_fleet().is_some();
    let places = BTreeSet::from_iter(new.keys().chain(old.keys().filter(|_| is_whole_fleet)));
    let changes = places.into_iter().map(|place| DocumentChange {
        place: place.clone(),
        new: new.get(place).copied().flatten(),
        old: old.get(place).copied().flatten(),
    });
    changes.filter(|change| !is_whole_fleet || change.new != change.old).collect()
}

/// Returns the places that `revision` sets or empties. The removal of the gateway layer names none.
fn documents_of(state: &ControlState, revision: &Revision) -> Vec<(Place, Option<TargetDigest>)> {
    match revision {
        Revision::All(documents) => {
            documents.iter().map(|(place, document)| (place.clone(), Some(*document))).collect()
        }
        Revision::Layer(Layer::Gateway, document) => {
            let stored = document.and_then(|document| state.documents.get(artifact(document)));
            stored.into_iter().flat_map(|stored| Place::all_of(&stored.scope)).map(|place| (place, *document)).collect()
        }
        Revision::Layer(layer, document) => vec![(Place::of(layer, ""), *document)],
    }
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
        last_seen_at: None,
        refused: current_rejection(state, gateway).map(|rejected| rejected.reason.clone()),
        model: None,
        scored: None,
    };
    let Some(reported) = state.fleet.get(gateway) else { return view };
    view.present = reported.is_online(now_ms, present_ms);
    view.last_seen_at = Some(time(reported.last_seen_ms));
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
