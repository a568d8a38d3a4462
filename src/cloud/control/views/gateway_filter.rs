//! Filters the list of gateways by the query parameters `group`, `name` and `state`. `[pure]`

use super::problems::{current_rejection, problems};
use crate::state::ControlState;
use crate::state::reports::ReportedState;
use crate::state::rollout::GatewayName;
use tidegate_fleet::report::{ModelOutcome, Outcome};

/// Filter for the list of gateways. A gateway is listed only if it meets every condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayFilter {
    pub group: Option<String>,
    /// A lowercase substring of the gateway's name or ID.
    pub name: Option<String>,
    pub state: Option<GatewayStateFilter>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "kebab-case")]
pub enum GatewayStateFilter {
    /// The gateway has reported recently.
    #[strum(serialize = "present")]
    Online,
    /// The gateway has stopped, is disconnected, has not reported recently, or has never reported.
    #[strum(serialize = "away")]
    Offline,
    /// The gateway is trying out a new configuration that it has not committed yet.
    Trial,
    /// The gateway needs attention, for example because it reports a problem or its last update failed.
    ///
    /// Also covers a wrong signing key, a duplicate name, a clone, a missing approval and an unknown update number.
    #[strum(serialize = "trouble")]
    Failing,
}

impl GatewayFilter {
    /// Returns whether `gateway` passes the filter. `now_ms` and `present_ms` determine whether it is online.
    pub fn matches(&self, state: &ControlState, name: &GatewayName, now_ms: u64, present_ms: u64) -> bool {
        let texts = [name.as_str(), state.members.name_of(name)];
        if self.name.as_ref().is_some_and(|part| !texts.iter().any(|text| text.to_lowercase().contains(part))) {
            return false;
        }
        if self.group.as_ref().is_some_and(|group| !state.members.groups(name).contains(group)) {
            return false;
        }
        let reported = state.fleet.get(name);
        let is_online = reported.is_some_and(|reported| reported.is_online(now_ms, present_ms));
        match self.state {
            None => true,
            Some(GatewayStateFilter::Online) => is_online,
            Some(GatewayStateFilter::Offline) => !is_online,
            Some(GatewayStateFilter::Trial) => reported.is_some_and(|reported| reported.trial.is_some()),
            Some(GatewayStateFilter::Failing) => needs_attention(state, name, now_ms, present_ms),
        }
    }
}

fn needs_attention(state: &ControlState, name: &GatewayName, now_ms: u64, present_ms: u64) -> bool {
    state.fleet.get(name).is_some_and(|reported| has_failed(reported) || reported.has_duplicate_identity(now_ms))
        || state.members.get(name).is_some_and(|gateway| gateway.needs_approval() || gateway.clones() > 0)
        || !problems(state, name, now_ms, present_ms).is_empty()
        || current_rejection(state, name).is_some()
        || state.keys.conflict(name).is_some()
        || state.ahead().is_ahead(name, now_ms)
}

pub(super) fn has_failed(reported: &ReportedState) -> bool {
    let document = reported.decided.as_ref().map(|decided| decided.outcome);
    matches!(document, Some(Outcome::Reverted | Outcome::Refused | Outcome::Fallback))
        || reported
            .model_results
            .iter()
            .any(|result| matches!(result.outcome, ModelOutcome::Reverted | ModelOutcome::Refused))
}
