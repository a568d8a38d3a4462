//! Filters the list of gateways by the query parameters `group`, `name` and `state`. [pure]

use super::node_view::current_rejection;
use super::registry::ReportedState;
use super::rollout::NodeId;
use super::state::ControlState;
use tidegate_fleet::report::{ModelOutcome, Outcome};

/// Filter for the list of gateways. A gateway is listed only if it meets every condition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFilter {
    pub group: Option<String>,
    /// A lowercase substring of the node's name.
    pub name: Option<String>,
    pub state: Option<NodeStateFilter>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeStateFilter {
    /// The node has reported recently.
    Online,
    /// The node has stopped, has not reported recently, or has never reported.
    Offline,
    /// The node is trying out a new configuration that it has not committed yet.
    Trial,
    /// The gateway needs attention, for example because it reports a problem or its last update failed.
    ///
    /// Also covers a wrong signing key, a duplicate name, a clone, a missing approval and an unknown update number.
    Failing,
}

impl NodeStateFilter {
    /// All states with their names in the query string.
    pub const ALL: [(&str, Self); 4] =
        [("present", Self::Online), ("away", Self::Offline), ("trial", Self::Trial), ("trouble", Self::Failing)];
}

impl NodeFilter {
    /// Returns whether `node` passes the filter. `now_ms` and `present_ms` determine whether it is online.
    pub fn matches(&self, state: &ControlState, node: &NodeId, now_ms: u64, present_ms: u64) -> bool {
        let seen = state.fleet.get(node);
        let is_in = |group: &String| state.members.groups(node).contains(group);
        let is_called = |part: &String| node.as_str().to_lowercase().contains(part);
        let is_present = || seen.is_some_and(|seen| seen.is_present(now_ms, present_ms));
        self.name.as_ref().is_none_or(is_called)
            && self.group.as_ref().is_none_or(is_in)
            && self.state.is_none_or(|which| match which {
                NodeStateFilter::Online => is_present(),
                NodeStateFilter::Offline => !is_present(),
                NodeStateFilter::Trial => seen.is_some_and(|seen| seen.trial.is_some()),
                NodeStateFilter::Failing => {
                    seen.is_some_and(has_failed)
                        || !state.problems(node, now_ms, present_ms).is_empty()
                        || current_rejection(state, node).is_some()
                        || state
                            .members
                            .get(node)
                            .is_some_and(|gateway| gateway.needs_approval() || gateway.clones() > 0)
                        || state.keys.conflict(node).is_some()
                        || seen.is_some_and(|seen| seen.has_duplicate_identity(now_ms))
                        || state.is_ahead(node, now_ms)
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
