//! Filters the list of gateways by the query parameters `group`, `name` and `state`. [pure]

use super::gateway::current_rejection;
use crate::fleet::state::ControlState;
use crate::fleet::state::reports::ReportedState;
use crate::fleet::state::rollout::GatewayName;
use tidegate_fleet::report::{ModelOutcome, Outcome};

/// Filter for the list of gateways. A gateway is listed only if it meets every condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayFilter {
    pub group: Option<String>,
    /// A lowercase substring of the gateway's name.
    pub name: Option<String>,
    pub state: Option<GatewayStateFilter>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GatewayStateFilter {
    /// The gateway has reported recently.
    Online,
    /// The gateway has stopped, has not reported recently, or has never reported.
    Offline,
    /// The gateway is trying out a new configuration that it has not committed yet.
    Trial,
    /// The gateway needs attention, for example because it reports a problem or its last update failed.
    ///
    /// Also covers a wrong signing key, a duplicate name, a clone, a missing approval and an unknown update number.
    Failing,
}

impl GatewayStateFilter {
    /// All states with their names in the query string.
    pub const ALL: [(&str, Self); 4] =
        [("present", Self::Online), ("away", Self::Offline), ("trial", Self::Trial), ("trouble", Self::Failing)];
}

impl GatewayFilter {
    /// Returns whether `gateway` passes the filter. `now_ms` and `present_ms` determine whether it is online.
    pub fn matches(&self, state: &ControlState, name: &GatewayName, now_ms: u64, present_ms: u64) -> bool {
        let seen = state.fleet.get(name);
        let is_in = |group: &String| state.members.groups(name).contains(group);
        let is_called = |part: &String| name.as_str().to_lowercase().contains(part);
        let is_present = || seen.is_some_and(|seen| seen.is_present(now_ms, present_ms));
        self.name.as_ref().is_none_or(is_called)
            && self.group.as_ref().is_none_or(is_in)
            && self.state.is_none_or(|which| match which {
                GatewayStateFilter::Online => is_present(),
                GatewayStateFilter::Offline => !is_present(),
                GatewayStateFilter::Trial => seen.is_some_and(|seen| seen.trial.is_some()),
                GatewayStateFilter::Failing => {
                    seen.is_some_and(has_failed)
                        || !state.problems(name, now_ms, present_ms).is_empty()
                        || current_rejection(state, name).is_some()
                        || state
                            .members
                            .get(name)
                            .is_some_and(|gateway| gateway.needs_approval() || gateway.clones() > 0)
                        || state.keys.conflict(name).is_some()
                        || seen.is_some_and(|seen| seen.has_duplicate_identity(now_ms))
                        || state.is_ahead(name, now_ms)
                }
            })
    }
}

fn has_failed(seen: &ReportedState) -> bool {
    let document = seen.decided.as_ref().map(|decided| decided.outcome);
    matches!(document, Some(Outcome::Reverted | Outcome::Refused | Outcome::Fallback))
        || seen
            .model_results
            .iter()
            .any(|result| matches!(result.outcome, ModelOutcome::Reverted | ModelOutcome::Refused))
}
