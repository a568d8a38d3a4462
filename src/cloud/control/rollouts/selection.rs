//! Selects the gateways of a new rollout. `[pure]`

use std::collections::BTreeSet;

use crate::state::ControlState;
use crate::state::rollout::{GatewayName, Revision, RolloutId, Stage};
use crate::topics::RequestError;
use tidegate_api::rollouts::RolloutRequest;
use tidegate_config::syntax::suggest::closest;

/// Maximum number of gateways named in the message about gateways that are busy with another rollout.
const BUSY_SHOWN: usize = 5;

#[derive(Default)]
pub struct Selection {
    /// The selected gateways that can take part, because no other active rollout keeps them.
    pub gateways: Vec<GatewayName>,
    /// The rollouts that must be aborted first. They have some of these gateways, but have reached none.
    pub replaced: Vec<RolloutId>,
    pub warnings: Vec<String>,
}

/// The times that decide whether a gateway is online, in milliseconds.
#[derive(Clone, Copy)]
pub struct Presence {
    pub now_ms: u64,
    /// Time after its last report for which a gateway counts as online.
    pub present_ms: u64,
}

impl Presence {
    fn is_online(self, state: &ControlState, gateway: &GatewayName) -> bool {
        state.fleet.get(gateway).is_some_and(|reported| reported.is_online(self.now_ms, self.present_ms))
    }
}

pub fn select_gateways(
    state: &ControlState,
    request: &RolloutRequest,
    revision: &Revision,
    presence: Presence,
) -> Result<Selection, RequestError> {
    let selection = if request.is_revision() {
        select_affected(state, request, revision, presence)?
    } else {
        select_targets(state, request)?
    };
    let progress = state.rollouts.progress(&RolloutId::from(request.id.as_str()));
    // The log decides. This only keeps a hopeless request from aborting the rollouts that it would replace.
    if request.is_revision() && progress.is_none() {
        let based_on = request.based_on.unwrap_or_else(|| state.rollouts.last_revision());
        state.rollouts.check_new_revision(based_on, &selection.replaced)?;
    }
    if request.start && selection.replaced.is_empty() && progress.is_none_or(|progress| progress.stage == Stage::Draft)
    {
        state.rollouts.check_capacity(request.rollback)?;
    }
    Ok(selection)
}

/// Selects the gateways whose layers a revision of the whole fleet would change.
///
/// None may be skipped for being busy, because it would get the revision afterward, without a wave.
fn select_affected(
    state: &ControlState,
    request: &RolloutRequest,
    revision: &Revision,
    presence: Presence,
) -> Result<Selection, RequestError> {
    let mut selection = Selection::default();
    let mut busy = Vec::new();
    for gateway in state.audience(&request.audience()) {
        let is_affected = state.layers().is_affected(gateway, revision, &request.profiles);
        // One that is offline in the rollout of a model follows when it returns.
        if is_affected && state.rollouts.model_of(gateway).is_none() {
            selection.gateways.push(gateway.clone());
        }
        let Some(other) = state.rollouts.rollout_of(gateway).filter(|other| other.as_str() != request.id) else {
            continue;
        };
        let Some(spec) = state.rollouts.created(other) else { continue };
        let is_in_the_way = match spec.model {
            Some(_) => is_affected && presence.is_online(state, gateway),
            // What such a rollout has assigned so far is not proven, even if the revision has the same.
            None => is_affected || !spec.audience.is_empty(),
        };
        if !is_in_the_way || selection.replaced.contains(other) {
            continue;
        }
        if busy.is_empty() && has_reached_nobody(state, other, presence.present_ms) {
            selection.replaced.push(other.clone());
        } else {
            busy.push(gateway.clone());
        }
    }
    if busy.is_empty() {
        return Ok(selection);
    }
    Err(RequestError::Conflict(format!(
        "some gateways are in active rollouts: {}; wait for those, or abort them (\"tidegate rollout abort\")",
        describe_busy(state, &busy)
    )))
}

/// Selects the gateways that `request` names, and those of its audience.
fn select_targets(state: &ControlState, request: &RolloutRequest) -> Result<Selection, RequestError> {
    let id = RolloutId::from(request.id.as_str());
    let named: BTreeSet<GatewayName> = request.gateways.iter().map(|name| GatewayName::from(name.as_str())).collect();
    let selected: BTreeSet<GatewayName> = state.audience(&request.audience()).chain(&named).cloned().collect();
    let is_busy = |gateway: &GatewayName| state.rollouts.rollout_of(gateway).is_some_and(|other| *other != id);
    let (busy, gateways): (Vec<GatewayName>, Vec<GatewayName>) = selected.into_iter().partition(is_busy);

    let busy_named: Vec<GatewayName> = busy.iter().filter(|gateway| named.contains(*gateway)).cloned().collect();
    if !busy_named.is_empty() && !request.skip_busy {
        return Err(RequestError::Conflict(format!(
            "some gateways are in active rollouts: {}; abort those rollouts (\"tidegate rollout abort\"), wait for \
             them, or skip these gateways with --skip-busy",
            describe_busy(state, &busy_named)
        )));
    }
    let mut warnings = Vec::new();
    let never_reported = named.iter().filter(|gateway| state.fleet.get(gateway).is_none()).count();
    if never_reported > 0 {
        warnings.push(format!(
            "{never_reported} of the named gateways have never reported; check whether they are \
             installed"
        ));
    }
    if !busy.is_empty() {
        let busy = describe_busy(state, &busy);
        warnings.push(format!("skipped gateways that are in active rollouts: {busy}; push to them later"));
    }
    if request.start && gateways.is_empty() {
        let none = format!("the rollout has no gateways, because {}", explain_no_gateways(state, &request.groups));
        return Err(RequestError::Conflict(if busy.is_empty() { none } else { warnings.join("\n") }));
    }
    Ok(Selection { gateways, warnings, ..Selection::default() })
}

/// Leaves out the gateways that are offline, which could hold up a wave. They follow when they return.
///
/// If all are offline, all stay. The revision would otherwise be completed although no gateway has tried it.
pub fn online_first(state: &ControlState, gateways: Vec<GatewayName>, presence: Presence) -> Vec<GatewayName> {
    let (online, offline): (Vec<_>, Vec<_>) = gateways.into_iter().partition(|it| presence.is_online(state, it));
    if online.is_empty() { offline } else { online }
}

/// Returns whether a rollout of documents has sent them only to gateways that were offline then, and still are.
fn has_reached_nobody(state: &ControlState, rollout: &RolloutId, present_ms: u64) -> bool {
    let is_away = |gateway: &GatewayName| {
        let (Some(reported), Some(assigned)) = (state.fleet.get(gateway), state.rollouts.assignment(gateway)) else {
            return false;
        };
        reported.is_offline_since(assigned.at_ms, present_ms)
    };
    let progress = state.rollouts.progress(rollout);
    progress.is_some_and(|progress| progress.stage == Stage::Running && progress.model.is_none())
        && state.rollouts.exposed_gateways(rollout).all(is_away)
}

/// Returns why a rollout to `groups` selects no gateway, with the remedy.
fn explain_no_gateways(state: &ControlState, groups: &[String]) -> String {
    let members = &state.members;
    let known: BTreeSet<&str> =
        members.after(None).flat_map(|(id, _)| members.groups(id)).map(|group| &**group).collect();
    let Some(unknown) = groups.iter().find(|group| !known.contains(group.as_str())) else {
        return "none of the selected ones has reported yet; \"tidegate gateways list\" lists the known ones"
            .to_owned();
    };
    match closest(unknown, known) {
        Some(near) => format!("there is no group {unknown}; did you mean {near}?"),
        None => format!("there is no group {unknown}; \"tidegate gateways list\" shows the groups"),
    }
}

/// Fails if the rollout would undo what a gateway runs and this cloud has forgotten. Only that gateway's word says so,
/// and `skip_busy` lets the others go on without it.
pub fn spare_ahead(
    state: &ControlState,
    request: &RolloutRequest,
    revision: &Revision,
    mut selected: Selection,
) -> Result<Selection, RequestError> {
    let model = request.model.as_ref();
    // Whoever removes all layers does not rely on knowing them.
    if revision.is_local() && model.is_none() {
        return Ok(selected);
    }
    let revision = model.is_none().then_some(revision);
    let Some(obstacle) = state.ahead().obstacle(&selected.gateways, revision, model) else { return Ok(selected) };
    selected.gateways.retain(|gateway| state.ahead().obstacle([gateway], revision, model).is_none());
    if selected.gateways.is_empty() {
        return Err(RequestError::Conflict(obstacle));
    }
    if !request.skip_busy {
        return Err(RequestError::Conflict(format!("{obstacle}; or change only the other gateways with --skip-busy")));
    }
    selected.warnings.push(format!("skipped gateways that are ahead: {obstacle}"));
    Ok(selected)
}

/// Lists the first gateways with the rollouts that they are in.
fn describe_busy(state: &ControlState, gateways: &[GatewayName]) -> String {
    let describe = |gateway| Some(format!("{gateway} in {}", state.rollouts.rollout_of(gateway)?));
    let shown: Vec<String> = gateways.iter().take(BUSY_SHOWN).filter_map(describe).collect();
    match gateways.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}
