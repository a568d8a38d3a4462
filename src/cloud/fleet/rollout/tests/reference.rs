//! Reference model of rollouts. It derives sets of nodes and their assignments from the events alone.

use std::collections::{BTreeMap, BTreeSet};

use super::reference_assignments::ModelsHad;
use crate::fleet::rollout::{
    ALL_PPM, Assignment, Author, Event, EventKind, EventRejection, NodeId, NodeVerdict, RolloutId, Rollouts, Stage,
    TargetDigest, Verdict,
};
use tidegate_fleet::artifact::ModelAssignment;

struct Had {
    number: u64,
    target: Option<TargetDigest>,
    said: Option<Verdict>,
}

/// The document and models that an assignment number stands for.
type Meaning = (Option<TargetDigest>, Vec<ModelAssignment>);

#[derive(Default)]
pub struct Model {
    /// Each node's assignments and verdicts, oldest first. Only the newest unreported assignment is kept.
    has: BTreeMap<NodeId, Vec<Had>>,
    meaning: BTreeMap<(NodeId, u64), Meaning>,
    /// The exposed nodes of each rollout.
    exposed: BTreeMap<RolloutId, BTreeSet<NodeId>>,
    pub members: BTreeMap<RolloutId, BTreeSet<NodeId>>,
    waves: BTreeMap<RolloutId, usize>,
    /// Each node's assignment history per model.
    models: ModelsHad,
    lead: (u64, String),
}

impl Model {
    /// Asserts that an assignment sent by any controller matches the log at that position.
    pub fn sent(&self, node: &NodeId, sent: &Assignment) {
        let meaning = (sent.target, sent.models.clone());
        assert_eq!(self.meaning.get(&(node.clone(), sent.number)), Some(&meaning), "{node} {}", sent.number);
    }

    /// Checks the `result` and `state` that `event` produced. The state's index is the event's position in the log.
    pub fn check(&mut self, event: &Event, result: &Result<Vec<NodeId>, EventRejection>, state: &Rollouts) {
        let needs_lead = matches!(
            event.what,
            EventKind::Advanced { .. }
                | EventKind::Completed { .. }
                | EventKind::Absent { .. }
                | EventKind::Aborted { .. }
                | EventKind::Paused { .. }
        );
        if let Author::Controller { epoch, name } = &event.by {
            let is_lead = self.lead == (*epoch, name.clone());
            assert!(
                is_lead || !needs_lead || matches!(result, Err(EventRejection::Fenced { .. })),
                "{event:?} {result:?}"
            );
            if matches!(event.what, EventKind::Claimed) {
                assert_eq!(result.is_ok(), *epoch > self.lead.0);
                if result.is_ok() {
                    self.lead = (*epoch, name.clone());
                }
            }
        }
        let Ok(changed) = result else { return };
        match &event.what {
            EventKind::Enrolled { rollout, nodes } => self.enrolled(rollout, nodes, changed, state),
            EventKind::Started { rollout } => self.exposes(rollout, 0, changed, state),
            EventKind::Advanced { rollout, wave } => {
                assert_eq!(self.waves.get(rollout).map(|w| w + 1), Some(*wave), "waves come one after the other");
                self.exposes(rollout, *wave, changed, state);
            }
            EventKind::Resumed { rollout } => {
                let wave = self.waves.get(rollout).copied().unwrap_or(0);
                self.exposes(rollout, wave, changed, state);
            }
            EventKind::Aborted { rollout, .. } => self.aborted(rollout, changed, state),
            EventKind::Completed { rollout } => {
                assert!(changed.is_empty());
                self.exposed.remove(rollout);
                self.members.remove(rollout);
            }
            EventKind::Assigned { nodes, target } => {
                let free: Vec<_> = nodes.iter().filter(|n| !self.members.values().any(|m| m.contains(n))).collect();
                assert!(changed.iter().eq(free));
                changed.iter().for_each(|node| self.gets(node, target.digest(), state));
            }
            EventKind::ModelAssigned { nodes, model, .. } => {
                let free: Vec<_> = nodes.iter().filter(|n| !self.members.values().any(|m| m.contains(n))).collect();
                assert!(changed.iter().eq(free));
                changed.iter().for_each(|node| self.given(node, Some(model), None, state));
            }
            EventKind::Departed { nodes } => {
                nodes.iter().for_each(|node| self.models.forget(node));
                for node in nodes {
                    self.has.remove(node);
                    self.members.values_mut().for_each(|m| m.retain(|n| n != node));
                    self.exposed.values_mut().for_each(|e| e.retain(|n| n != node));
                }
            }
            // A resent assignment keeps its content.
            EventKind::Reported { reports } => reports.iter().for_each(|report| self.said(report)),
            _ => assert!(changed.is_empty(), "{event:?} changes {changed:?}"),
        }
        self.models_stay(state);
    }

    /// Assigns `model` to a node, or the document if there is no model. The current document stays unless it has
    /// failed.
    fn given(
        &mut self,
        node: &NodeId,
        model: Option<&ModelAssignment>,
        target: Option<TargetDigest>,
        state: &Rollouts,
    ) {
        let from = self.has.get(node).and_then(|had| had.last()).map_or(0, |had| had.number);
        let target = match model {
            Some(model) => {
                self.models.given(node, model, (from, state.index()));
                self.document_stays(node)
            }
            None => target,
        };
        self.gets(node, target, state);
    }

    fn document_stays(&self, node: &NodeId) -> Option<TargetDigest> {
        match self.has.get(node).and_then(|had| had.last()) {
            Some(had) if had.said == Some(Verdict::Failure) => self.base(node),
            last => last.and_then(|had| had.target),
        }
    }

    /// Asserts that each node keeps its assigned models, except those that failed on it.
    fn models_stay(&self, state: &Rollouts) {
        for (node, models) in self.models.all() {
            let found = state.assignment(node).unwrap().models;
            let sorted: BTreeSet<_> = found.iter().map(|m| (&m.name, m.mode, m.version)).collect();
            let expected = models.iter().map(|m| (&m.name, m.mode, m.version)).collect();
            assert!(sorted == expected && found.len() == models.len(), "{node}: {found:?} {models:?}");
        }
    }

    fn gets(&mut self, node: &NodeId, target: Option<TargetDigest>, state: &Rollouts) {
        let assignment = state.assignment(node).unwrap();
        assert_eq!((assignment.number, assignment.target), (state.index(), target), "{node}");
        let from = self.has.get(node).and_then(|had| had.last()).map_or(0, |had| had.number);
        self.models.others_failed(node, (from, assignment.number));
        let newest = self.meaning.keys().filter(|(n, _)| n == node).map(|(_, number)| *number).max();
        assert!(newest.is_none_or(|n| n < assignment.number), "the numbers of {node} grow");
        self.meaning.insert((node.clone(), assignment.number), (target, assignment.models));
        let had = self.has.entry(node.clone()).or_default();
        if had.last().is_some_and(|last| last.said.is_none()) {
            let last = had.len() - 1;
            let mut i = 0;
            had.retain(|had| (i == last || had.said.is_some(), i += 1).0);
        }
        had.push(Had { number: assignment.number, target, said: None });
    }

    /// Records a report. For the newest assignment a failure overrides a success; for older ones the first report wins.
    fn said(&mut self, report: &NodeVerdict) {
        if let Some(said) = &report.model {
            let now = self.has.get(&report.node).and_then(|had| had.last()).map_or(0, |had| had.number);
            self.models.said(&report.node, now, report, said);
            return;
        }
        let Some(had) = self.has.get_mut(&report.node) else { return };
        let newest = had.len().saturating_sub(1);
        let Some((i, had)) = had.iter_mut().enumerate().find(|(_, had)| had.number == report.number) else { return };
        if i == newest || had.said.is_none() {
            had.said = had.said.max(Some(report.verdict));
        }
    }

    /// Returns a node's revert target: the newest earlier assignment that has not failed.
    fn base(&self, node: &NodeId) -> Option<TargetDigest> {
        let before = self.has.get(node).into_iter().flat_map(|had| had.iter().rev().skip(1));
        before.filter(|had| had.said != Some(Verdict::Failure)).map(|had| had.target).next().flatten()
    }

    fn enrolled(&mut self, id: &RolloutId, nodes: &[NodeId], changed: &[NodeId], state: &Rollouts) {
        let progress = state.progress(id).unwrap();
        if progress.stage == Stage::Completed {
            changed.iter().for_each(|node| self.given(node, progress.model.as_ref(), progress.target, state));
            return;
        }
        for node in nodes {
            if !self.members.values().any(|m| m.contains(node)) {
                self.members.entry(id.clone()).or_default().insert(node.clone());
            }
        }
        let wave = self.waves.get(id).copied().unwrap_or(0);
        self.exposes(id, wave, changed, state);
    }

    fn exposes(&mut self, id: &RolloutId, wave: usize, changed: &[NodeId], state: &Rollouts) {
        let progress = state.progress(id).unwrap();
        if changed.is_empty() && progress.stage == Stage::Draft {
            return;
        }
        self.waves.insert(id.clone(), wave);
        assert!(changed.is_empty() || progress.paused.is_none(), "a paused rollout exposes nobody");
        for node in changed {
            assert!(self.members.get(id).is_some_and(|m| m.contains(node)));
            let is_new = self.exposed.entry(id.clone()).or_default().insert(node.clone());
            assert!(is_new, "{node} is exposed twice");
            self.given(node, progress.model.as_ref(), progress.target, state);
        }
        let members = self.members.get(id).map_or(0, BTreeSet::len);
        let exposed = self.exposed.get(id).map_or(0, BTreeSet::len);
        let share = u64::from(state.plan_of(id).waves[wave].share_ppm) as f64 / f64::from(ALL_PPM);
        let most = ((members as f64 * share).ceil() as usize).max(1);
        assert!(
            changed.is_empty() || exposed <= most,
            "{exposed} of {members} are exposed in wave {wave}: at most {most}"
        );
        assert_eq!(progress.members, members);
    }

    fn aborted(&mut self, id: &RolloutId, changed: &[NodeId], state: &Rollouts) {
        let exposed = self.exposed.remove(id).unwrap_or_default();
        let put_back: BTreeSet<_> = changed.iter().collect();
        assert!(exposed.iter().collect::<BTreeSet<_>>() == put_back, "every exposed node is put back, and no other");
        let brought = state.progress(id).unwrap().model;
        for node in exposed {
            if let Some(model) = &brought {
                let from = self.has.get(&node).and_then(|had| had.last()).map_or(0, |had| had.number);
                self.models.taken_back(&node, &model.name, (from, state.index()));
                let stays = self.document_stays(&node);
                self.gets(&node, stays, state);
                continue;
            }
            let base = self.base(&node);
            if let Some(taken_back) = self.has.get_mut(&node).and_then(|had| had.last_mut()) {
                taken_back.said = Some(Verdict::Failure);
            }
            self.gets(&node, base, state);
        }
        self.members.remove(id);
    }

    /// Returns the number of nodes that an unfinished rollout has exposed.
    pub fn exposed(&self, id: &RolloutId) -> usize {
        self.exposed.get(id).map_or(0, BTreeSet::len)
    }

    /// Returns the nodes that have an assignment.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeId> {
        self.has.keys()
    }
}
