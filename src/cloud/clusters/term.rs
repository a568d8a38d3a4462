//! Chooses the cluster that a cloud process works with. `[pure]`

use serde::{Deserialize, Serialize};

/// The time during which one cluster has the control plane. A message of the topic `rollouts/terms`, as JSON.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Term {
    /// Starts at 0, and increases with every move.
    pub number: u64,
    pub cluster: String,
}

/// What is known about one cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holding {
    /// The terms cannot be read, for this reason.
    Unreachable(String),
    /// The cluster has no complete copy of the fleet's topics.
    Nothing,
    /// The newest term that the cluster has.
    Term(Term),
}

#[derive(Clone, Debug)]
pub struct ClusterView {
    pub name: String,
    pub holding: Holding,
    /// Whether gateways deliver to it. Only looked up while the control cluster is unreachable.
    pub has_gateways: bool,
}

/// Where a process works, and whether it may change the fleet there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub cluster: String,
    pub term: Term,
    pub is_writable: bool,
}

impl Holding {
    pub fn term(&self) -> Option<&Term> {
        match self {
            Self::Term(term) => Some(term),
            Self::Unreachable(_) | Self::Nothing => None,
        }
    }
}

/// Returns the newest of the terms that the clusters hold, and of the one that this process has seen before.
pub fn newest<'t>(views: &'t [ClusterView], remembered: Option<&'t Term>) -> Option<&'t Term> {
    views.iter().filter_map(|view| view.holding.term()).chain(remembered).max()
}

/// Returns whether every cluster answers, and none has a term: all are new.
pub fn are_all_empty(views: &[ClusterView]) -> bool {
    views.iter().all(|view| view.holding == Holding::Nothing)
}

/// Returns the placement for a process that now works with `current`. `views` starts with the cluster of
/// `pulsar.service`, which gets the first term.
pub fn choose(views: &[ClusterView], remembered: Option<&Term>, current: Option<&str>) -> Placement {
    let first = &views[0].name;
    let first_term = |number| {
        let term = Term { number, cluster: first.clone() };
        Placement { cluster: first.clone(), term, is_writable: true }
    };
    let Some(term) = newest(views, remembered).cloned() else { return first_term(0) };
    if are_all_empty(views) {
        return first_term(term.number + 1);
    }
    let control = views.iter().find(|view| view.name == term.cluster);
    if control.is_some_and(|control| control.holding.term() == Some(&term)) {
        return Placement { cluster: term.cluster.clone(), term, is_writable: true };
    }

    // After a change of cluster, every sink reads the retained events again. So a short outage is sat out.
    let may_return = control.is_some_and(|control| matches!(control.holding, Holding::Unreachable(_)));
    let is_current = |view: &ClusterView| current == Some(&view.name);
    let is_useful = |view: &&ClusterView| !may_return || view.has_gateways || is_current(view);
    let copies = views.iter().filter(|view| view.holding.term().is_some()).filter(is_useful);
    let best = copies.max_by_key(|view| (is_current(view), view.holding.term()));
    let cluster = best.map(|view| view.name.as_str()).or(current).or(control.map(|view| view.name.as_str()));
    Placement { cluster: cluster.unwrap_or(first).to_owned(), term, is_writable: false }
}

impl Placement {
    /// Returns why the fleet cannot be changed, and the remedy.
    pub fn refusal(&self, views: &[ClusterView]) -> Option<String> {
        if self.is_writable {
            return None;
        }
        let control = &self.term.cluster;
        let state = match views.iter().find(|view| view.name == *control).map(|view| &view.holding) {
            Some(Holding::Term(held)) if *held < self.term => {
                return Some(format!(
                    "the fleet cannot be changed, because the move to cluster {control} is not finished; run \"tidegate \
                     broker promote {control}\" on the server"
                ));
            }
            Some(Holding::Unreachable(_)) => "cannot be reached",
            Some(Holding::Nothing | Holding::Term(_)) => "does not have the fleet's state",
            None => "has no [[cluster]] in cloud.toml",
        };
        let copies = views.iter().filter(|view| view.name != *control && view.holding.term().is_some());
        let remedy = match copies.max_by_key(|view| view.holding.term()) {
            Some(copy) => format!("run \"tidegate broker promote {}\" on the server", copy.name),
            None => "bring back a cluster that has it".to_owned(),
        };
        Some(format!("the fleet cannot be changed, because its control cluster {control} {state}; {remedy}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn term(number: u64, cluster: &str) -> Term {
        Term { number, cluster: cluster.to_owned() }
    }

    fn holds(number: u64, cluster: &str) -> Holding {
        Holding::Term(term(number, cluster))
    }

    fn down() -> Holding {
        Holding::Unreachable("refused".to_owned())
    }

    fn views(east: Holding, west: Holding, has_gateways: bool) -> Vec<ClusterView> {
        let view = |name: &str, holding| ClusterView { name: name.to_owned(), holding, has_gateways };
        vec![view("east", east), view("west", west)]
    }

    fn summary(placement: Placement) -> String {
        let access = if placement.is_writable { "writes" } else { "reads" };
        format!("{access} {} in term {}", placement.cluster, placement.term.number)
    }

    #[test]
    fn process_changes_the_fleet_only_in_the_cluster_that_holds_the_newest_term() {
        for (east, west, remembered, expected) in [
            (Holding::Nothing, down(), None, "writes east in term 0"),
            (holds(0, "east"), down(), None, "writes east in term 0"),
            // The lost cluster has returned.
            (holds(0, "east"), holds(1, "west"), None, "writes west in term 1"),
            (holds(0, "east"), down(), Some(term(1, "west")), "reads east in term 1"),
            // It was built again, and nobody has moved the control plane.
            (Holding::Nothing, holds(0, "east"), None, "reads west in term 0"),
            (Holding::Nothing, down(), Some(term(0, "east")), "reads east in term 0"),
            // A planned move has begun.
            (holds(1, "west"), holds(0, "east"), None, "reads east in term 1"),
            (Holding::Nothing, Holding::Nothing, Some(term(4, "west")), "writes east in term 5"),
        ] {
            let views = views(east, west, true);
            assert_eq!(summary(choose(&views, remembered.as_ref(), None)), expected, "{views:?}");
        }
    }

    #[test]
    fn process_leaves_an_unreachable_cluster_only_to_follow_gateways() {
        let choice = |has_gateways, current| {
            summary(choose(&views(down(), holds(0, "east"), has_gateways), None, Some(current)))
        };
        assert_eq!(choice(false, "east"), "reads east in term 0");
        assert_eq!(choice(true, "east"), "reads west in term 0");
        assert_eq!(choice(false, "west"), "reads west in term 0");
    }

    #[test]
    fn refusal_names_the_cluster_to_promote() {
        let views = views(down(), holds(0, "east"), false);
        let refusal = choose(&views, None, None).refusal(&views).unwrap();
        assert!(refusal.contains("east cannot be reached; run \"tidegate broker promote west\""), "{refusal}");
    }
}
