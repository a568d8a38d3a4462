//! Filters the list of gateways by the query parameters `group`, `name` and `state`. [pure]

use super::fleet::Seen;
use super::state::State;
use super::views::refusing;
use crate::rollout::NodeId;
use tidegate_fleet::report::{ModelOutcome, Outcome};

/// Conditions that a node must all meet to be listed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    pub group: Option<String>,
    /// A lowercase substring of the node's name.
    pub name: Option<String>,
    pub state: Option<Which>,
}

/// Values of the `state` query parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Which {
    /// The node has reported recently.
    Present,
    /// The node has stopped, has not reported recently, or has never reported.
    Away,
    /// The node has a configuration on trial.
    Trial,
    /// The node's last assignment failed or was rejected, or it has a key, identity or number conflict.
    Trouble,
}

impl Which {
    /// All states with their names in the query string.
    pub const ALL: [(&str, Self); 4] =
        [("present", Self::Present), ("away", Self::Away), ("trial", Self::Trial), ("trouble", Self::Trouble)];
}

impl Wanted {
    /// Returns whether `node` passes the filter. `now_ms` and `present_ms` determine whether it is online.
    pub fn fits(&self, state: &State, node: &NodeId, now_ms: u64, present_ms: u64) -> bool {
        let seen = state.fleet.get(node);
        let is_in = |group: &String| seen.is_some_and(|seen| seen.groups.contains(group));
        let is_called = |part: &String| node.as_str().to_lowercase().contains(part);
        let is_present = || seen.is_some_and(|seen| seen.is_present(now_ms, present_ms));
        self.name.as_ref().is_none_or(is_called)
            && self.group.as_ref().is_none_or(is_in)
            && self.state.is_none_or(|which| match which {
                Which::Present => is_present(),
                Which::Away => !is_present(),
                Which::Trial => seen.is_some_and(|seen| seen.trial.is_some()),
                Which::Trouble => {
                    seen.is_some_and(failed)
                        || refusing(state, node).is_some()
                        || state.keys.stranger(node).is_some()
                        || seen.is_some_and(Seen::has_twin)
                        || state.ahead(node, now_ms).is_some()
                }
            })
    }
}

fn failed(seen: &Seen) -> bool {
    let document = seen.decided.as_ref().map(|decided| decided.outcome);
    matches!(document, Some(Outcome::Reverted | Outcome::Refused | Outcome::Fallback))
        || seen.told.iter().any(|told| matches!(told.outcome, ModelOutcome::Reverted | ModelOutcome::Refused))
}
