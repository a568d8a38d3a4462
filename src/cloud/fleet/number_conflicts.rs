//! Detects gateways whose accepted assignment number is ahead of the rollout log. Such a gateway rejects new
//! assignments as outdated. [pure]
//!
//! This happens when the log was lost, trimmed or recreated, when the gateway comes from another cloud, or when a
//! controller key was stolen. Reports can be forged, so numbers are never raised automatically. The operator is warned
//! and decides.

use serde::Serialize;

use super::rollout::{NodeId, RAISED_MAX};
use super::state::{ControlState, artifact};
use tidegate_fleet::assignment_number::AssignmentNumber;

/// Time to wait before flagging a gateway that reports an unknown update.
///
/// Reports and updates are read from separate topics, so a report can arrive first.
const CONFLICT_GRACE_MS: u64 = 3_000;

/// Why a gateway rejects this cloud's updates as outdated. Updates carry increasing serial numbers, and the gateway has
/// already accepted a higher one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum NumberConflict {
    /// The gateway has seen a higher update number than this cloud has issued, for example because the rollout log was
    /// lost.
    ///
    /// `tidegate rollout raise-numbers` fixes this.
    Log,
    /// The gateway has seen an implausibly large update number. This suggests a stolen key or a forged report.
    ///
    /// To recover, sign a trust bundle with a higher epoch, which invalidates all earlier numbers.
    AnyLog,
    /// The gateway has accepted an update of a higher epoch than this cloud's trust bundle has.
    Epoch,
}

/// Summary of the gateways that reject this cloud's updates as outdated for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct ConflictGroup {
    pub how: NumberConflict,
    pub nodes: usize,
    /// The highest serial number of an update that any of the affected gateways has accepted.
    pub highest: AssignmentNumber,
    /// The gateway that reported the highest serial number in this group.
    pub node: NodeId,
}

impl ControlState {
    /// Checks whether the gateway has accepted an update with a serial number that this cloud never issued. If so,
    /// returns the kind of conflict and that number.
    pub fn number_conflict(&self, node: &NodeId, now_ms: u64) -> Option<(NumberConflict, AssignmentNumber)> {
        let seen = self.fleet.get(node)?;
        // Without a reported number, what the gateway runs or decided on is a lower bound for what it accepted.
        let (taken, since) = seen.accepted.unwrap_or_else(|| (seen.number(), seen.last_seen_ms));
        let (epoch, index) = (self.documents.trust().epoch(), self.rollouts.index());
        if taken.epoch < epoch || now_ms.saturating_sub(since) < CONFLICT_GRACE_MS {
            return None;
        }
        if taken.epoch > epoch {
            return Some((NumberConflict::Epoch, taken));
        }
        let refuses = || {
            let assigned = self.rollouts.assignment(node).filter(|_| self.rollouts.is_outstanding(node));
            assigned.is_some_and(|assigned| {
                let number = AssignmentNumber::new(epoch, assigned.number);
                taken > number || seen.has_other_document(number, assigned.target.map(artifact))
            })
        };
        let how = if taken.n > RAISED_MAX { NumberConflict::AnyLog } else { NumberConflict::Log };
        (taken.n > index || refuses()).then_some((how, taken))
    }

    /// Returns the gateways that reject this cloud's updates because they have already accepted a higher serial number,
    /// grouped by cause.
    pub fn number_conflicts(&self, now_ms: u64) -> Vec<ConflictGroup> {
        self.groups(self.fleet.after(None).map(|(node, _)| node), now_ms)
    }

    /// Explains to the operator why some of `nodes` reject updates as outdated. Returns one message per cause.
    pub fn explain_all<'n>(&self, nodes: impl Iterator<Item = &'n NodeId>, now_ms: u64) -> Vec<String> {
        self.groups(nodes, now_ms).iter().map(|group| self.explain(group)).collect()
    }

    fn groups<'n>(&self, nodes: impl Iterator<Item = &'n NodeId>, now_ms: u64) -> Vec<ConflictGroup> {
        let mut groups: Vec<ConflictGroup> = Vec::new();
        for node in nodes {
            let Some((how, taken)) = self.number_conflict(node, now_ms) else { continue };
            match groups.iter_mut().find(|group| group.how == how) {
                Some(group) => {
                    group.nodes += 1;
                    if taken > group.highest {
                        (group.highest, group.node) = (taken, node.clone());
                    }
                }
                None => groups.push(ConflictGroup { how, nodes: 1, highest: taken, node: node.clone() }),
            }
        }
        groups.sort_by_key(|group| group.how);
        groups
    }

    /// Builds the message that tells the operator why these gateways reject new assignments as outdated, and how to fix
    /// it.
    pub fn explain(&self, group: &ConflictGroup) -> String {
        let ConflictGroup { how, nodes, highest, node } = group;
        let (epoch, index) = (self.documents.trust().epoch(), self.rollouts.index());
        let who = match nodes {
            1 => format!("gateway {node} reports having"),
            more => format!("{more} gateways, such as {node}, report having"),
        };
        match how {
            NumberConflict::Log => format!(
                "{who} accepted assignments up to {highest}, but the rollout log is at {index}, so lower numbers are \
                 rejected as outdated. The log was lost, trimmed or recreated, or the gateways come from another \
                 cloud; if so, run: tidegate rollout raise-numbers --to {}",
                highest.n
            ),
            NumberConflict::AnyLog => format!(
                "{who} accepted assignment {highest}, which no rollout log can reach. Either the report is forged or \
                 a controller key was stolen, and raising numbers does not help; if the gateway's status page shows \
                 that number, replace the controller key and run: tidegate keys bundle --epoch {}",
                epoch.saturating_add(1)
            ),
            NumberConflict::Epoch => format!(
                "{who} accepted assignment {highest}, but this cloud's trust bundle has epoch {epoch}, so its \
                 assignments are rejected; if the server was restored, run: tidegate keys bundle --epoch {}",
                highest.epoch
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::registry::LogContext;
    use crate::fleet::rollout::{Author, Event, EventKind, TargetDigest};
    use tidegate_fleet::artifact::TrustBundle;

    struct Site(ControlState);

    impl Site {
        fn new() -> Self {
            Self(ControlState::default())
        }

        fn event(&mut self, what: EventKind) {
            let event = Event { at_ms: 1, by: Author::Operator { name: "ada".into() }, what };
            self.0.apply_event(Some(&serde_json::to_vec(&event).unwrap())).result.unwrap();
        }

        fn says(&mut self, node: &str, accepted: &str, committed: u64) {
            let text = format!(
                r#"{{"node":"{node}","incarnation":"0","software":"1","committed":{{"number":{committed}}},{accepted}"what":"leaving"}}"#
            );
            self.0.fleet.apply(serde_json::from_str(&text).unwrap(), 0, LogContext::default()).unwrap();
        }

        fn bundle(&mut self, version: u64, epoch: u64) {
            self.0.documents.set_bundle(&TrustBundle { version, epoch, ..TrustBundle::example() });
        }

        fn found(&self) -> Vec<(NumberConflict, usize, u64, String)> {
            let groups = self.0.number_conflicts(CONFLICT_GRACE_MS).into_iter();
            groups.map(|g| (g.how, g.nodes, g.highest.n, g.node.to_string())).collect()
        }
    }

    #[test]
    fn cloud_detects_gateways_whose_assignment_numbers_conflict_with_its_own() {
        let mut site = Site::new();
        let node = |name: &str| NodeId::from(name);
        site.event(EventKind::Assigned { nodes: vec![node("a")], target: None.into() });
        site.says("a", r#""accepted":{"number":1},"#, 1);
        site.says("b", r#""accepted":{"number":7},"#, 0);
        site.says("c", "", 6);
        assert!(
            site.0.number_conflicts(CONFLICT_GRACE_MS - 1).is_empty(),
            "it may have been read before the event that it speaks of"
        );
        assert_eq!(site.found(), [(NumberConflict::Log, 2, 7, "b".to_owned())]);
        let text = site.0.explain(&site.0.number_conflicts(CONFLICT_GRACE_MS)[0]);
        assert!(
            text.contains("2 gateways, such as b") && text.contains("tidegate rollout raise-numbers --to 7"),
            "{text}"
        );
        site.event(EventKind::Raised { index: 7 });
        assert_eq!(site.found(), []);

        // The log has passed the number, the gateway's assignment has not.
        let mut site = Site::new();
        site.event(EventKind::Assigned { nodes: vec![node("b")], target: None.into() });
        (0..9).for_each(|_| site.event(EventKind::Raised { index: 0 }));
        site.says("b", r#""accepted":{"number":7},"#, 0);
        assert_eq!(site.found(), [(NumberConflict::Log, 1, 7, "b".to_owned())]);
        site.event(EventKind::Raised { index: 7 });
        assert_eq!(site.found(), []);

        // The gateway already accepted the same number for a different assignment.
        let mut site = Site::new();
        site.event(EventKind::Assigned { nodes: vec![node("b")], target: Some(TargetDigest([7; 32])).into() });
        site.says("b", r#""accepted":{"number":1},"#, 1);
        assert_eq!(site.found(), [(NumberConflict::Log, 1, 1, "b".to_owned())]);
        site.event(EventKind::Raised { index: 1 });
        assert_eq!(site.found(), []);

        // No raise is suggested for a number that the log can never reach.
        site.says("d", r#""accepted":{"number":9007199254740991},"#, 0);
        assert_eq!(site.found(), [(NumberConflict::AnyLog, 1, 9_007_199_254_740_991, "d".to_owned())]);
        let text = site.0.explain(&site.0.number_conflicts(CONFLICT_GRACE_MS)[0]);
        assert!(text.contains("--epoch 1") && !text.contains("rollout raise-numbers"), "{text}");
        site.bundle(1, 1);
        assert_eq!(site.found(), []);

        // The reverse case: the server was restored with an older bundle.
        site.says("e", r#""accepted":{"epoch":2,"number":1},"#, 0);
        assert_eq!(site.found(), [(NumberConflict::Epoch, 1, 1, "e".to_owned())]);
        site.bundle(2, 2);
        assert_eq!(site.found(), []);
    }
}
