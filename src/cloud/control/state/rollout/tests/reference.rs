//! Reference model of rollouts. It derives sets of gateways and their assignments from the events alone.

use std::collections::{BTreeMap, BTreeSet};

use super::reference_assignments::ModelsHad;
use crate::state::rollout::{
    ALL_PPM, Assignment, Author, Event, EventKind, EventRejection, GatewayName, GatewayVerdict, RolloutId, Rollouts,
    Stage, TargetDigest, Verdict,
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
    /// Each gateway's assignments and verdicts, oldest first. Only the newest unreported assignment is kept.
    has: BTreeMap<GatewayName, Vec<Had>>,
    meaning: BTreeMap<(GatewayName, u64), Meaning>,
    /// The exposed gateways of each rollout.
    exposed: BTreeMap<RolloutId, BTreeSet<GatewayName>>,
    pub members: BTreeMap<RolloutId, BTreeSet<GatewayName>>,
    waves: BTreeMap<RolloutId, usize>,
    /// Each gateway's assignment history per model.
    models: ModelsHad,
    lead: (u64, String),
}

impl Model {
    /// Asserts that an assignment sent by any controller matches the log at that position.
    pub fn sent(&self, gateway: &GatewayName, sent: &Assignment) {
        let meaning = (sent.target, sent.models.clone());
        assert_eq!(self.meaning.get(&(gateway.clone(), sent.number)), Some(&meaning), "{gateway} {}", sent.number);
    }

    /// Checks the `result` and `state` that `event` produced. The state's index is the event's position in the log.
    pub fn check(&mut self, event: &Event, result: &Result<Vec<GatewayName>, EventRejection>, state: &Rollouts) {
        let needs_lead = matches!(
            event.what,
            EventKind::Advanced { .. }
                | EventKind::Completed { .. }
                | EventKind::Absent { .. }
                | EventKind::Aborted { .. }
                | EventKind::Paused { .. }
        );
        if let Author::Controller { term, name } = &event.by {
            let is_lead = self.lead == (*term, name.clone());
            assert!(
                is_lead || !needs_lead || matches!(result, Err(EventRejection::Fenced { .. })),
                "{event:?} {result:?}"
            );
            if matches!(event.what, EventKind::Claimed) {
                assert_eq!(result.is_ok(), *term > self.lead.0);
                if result.is_ok() {
                    self.lead = (*term, name.clone());
                }
            }
        }
        let Ok(changed) = result else { return };
        match &event.what {
            EventKind::Enrolled { rollout, gateways } => self.enrolled(rollout, gateways, changed, state),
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
            EventKind::Assigned { gateways, target } => {
                let free: Vec<_> = gateways.iter().filter(|n| !self.members.values().any(|m| m.contains(n))).collect();
                assert!(changed.iter().eq(free));
                changed.iter().for_each(|gateway| self.gets(gateway, target.digest(), state));
            }
            EventKind::ModelAssigned { gateways, model, .. } => {
                let free: Vec<_> = gateways.iter().filter(|n| !self.members.values().any(|m| m.contains(n))).collect();
                assert!(changed.iter().eq(free));
                changed.iter().for_each(|gateway| self.given(gateway, Some(model), None, state));
            }
            EventKind::Departed { gateways } => {
                gateways.iter().for_each(|gateway| self.models.forget(gateway));
                for gateway in gateways {
                    self.has.remove(gateway);
                    self.members.values_mut().for_each(|m| m.retain(|n| n != gateway));
                    self.exposed.values_mut().for_each(|e| e.retain(|n| n != gateway));
                }
            }
            // A resent assignment keeps its content.
            EventKind::Reported { reports } => reports.iter().for_each(|report| self.said(report)),
            _ => assert!(changed.is_empty(), "{event:?} changes {changed:?}"),
        }
        self.models_stay(state);
    }

    /// Assigns `model` to a gateway, or the document if there is no model. The current document stays unless it has
    /// failed.
    fn given(
        &mut self,
        gateway: &GatewayName,
        model: Option<&ModelAssignment>,
        target: Option<TargetDigest>,
        state: &Rollouts,
    ) {
        let from = self.has.get(gateway).and_then(|had| had.last()).map_or(0, |had| had.number);
        let target = match model {
            Some(model) => {
                self.models.given(gateway, model, (from, state.index()));
                self.document_stays(gateway)
            }
            None => target,
        };
        self.gets(gateway, target, state);
    }

    fn document_stays(&self, gateway: &GatewayName) -> Option<TargetDigest> {
        match self.has.get(gateway).and_then(|had| had.last()) {
            Some(had) if had.said == Some(Verdict::Failure) => self.base(gateway),
            last => last.and_then(|had| had.target),
        }
    }

    /// Asserts that each gateway keeps its assigned models, except those that failed on it.
    fn models_stay(&self, state: &Rollouts) {
        for (gateway, models) in self.models.all() {
            let found = state.assignment(gateway).unwrap().models;
            let sorted: BTreeSet<_> = found.iter().map(|m| (&m.name, m.mode, m.version)).collect();
            let expected = models.iter().map(|m| (&m.name, m.mode, m.version)).collect();
            assert!(sorted == expected && found.len() == models.len(), "{gateway}: {found:?} {models:?}");
        }
    }

    fn gets(&mut self, gateway: &GatewayName, target: Option<TargetDigest>, state: &Rollouts) {
        let assignment = state.assignment(gateway).unwrap();
        assert_eq!((assignment.number, assignment.target), (state.index(), target), "{gateway}");
        let from = self.has.get(gateway).and_then(|had| had.last()).map_or(0, |had| had.number);
        self.models.others_failed(gateway, (from, assignment.number));
        let newest = self.meaning.keys().filter(|(n, _)| n == gateway).map(|(_, number)| *number).max();
        assert!(newest.is_none_or(|n| n < assignment.number), "the numbers of {gateway} grow");
        self.meaning.insert((gateway.clone(), assignment.number), (target, assignment.models));
        let had = self.has.entry(gateway.clone()).or_default();
        if had.last().is_some_and(|last| last.said.is_none()) {
            let last = had.len() - 1;
            let mut i = 0;
            had.retain(|had| (i == last || had.said.is_some(), i += 1).0);
        }
        had.push(Had { number: assignment.number, target, said: None });
    }

    /// Records a report. For the newest assignment a failure overrides a success; for older ones the first report wins.
    fn said(&mut self, report: &GatewayVerdict) {
        if let Some(said) = &report.model {
            let now = self.has.get(&report.gateway).and_then(|had| had.last()).map_or(0, |had| had.number);
            self.models.said(&report.gateway, now, report, said);
            return;
        }
        let Some(had) = self.has.get_mut(&report.gateway) else { return };
        let newest = had.len().saturating_sub(1);
        let Some((i, had)) = had.iter_mut().enumerate().find(|(_, had)| had.number == report.number) else { return };
        if i == newest || had.said.is_none() {
            had.said = had.said.max(Some(report.verdict));
        }
    }

    /// Returns a gateway's revert target: the newest earlier assignment that has not failed.
    fn base(&self, gateway: &GatewayName) -> Option<TargetDigest> {
        let before = self.has.get(gateway).into_iter().flat_map(|had| had.iter().rev().skip(1));
        before.filter(|had| had.said != Some(Verdict::Failure)).map(|had| had.target).next().flatten()
    }

    fn enrolled(&mut self, id: &RolloutId, gateways: &[GatewayName], changed: &[GatewayName], state: &Rollouts) {
        let progress = state.progress(id).unwrap();
        if progress.stage == Stage::Completed {
            changed.iter().for_each(|gateway| {
                self.given(
                    gateway,
                    progress.model.as_ref(),
                    progress.target.map(|digest| TargetDigest(digest.bytes())),
                    state,
                )
            });
            return;
        }
        for gateway in gateways {
            if !self.members.values().any(|m| m.contains(gateway)) {
                self.members.entry(id.clone()).or_default().insert(gateway.clone());
            }
        }
        let wave = self.waves.get(id).copied().unwrap_or(0);
        self.exposes(id, wave, changed, state);
    }

    fn exposes(&mut self, id: &RolloutId, wave: usize, changed: &[GatewayName], state: &Rollouts) {
        let progress = state.progress(id).unwrap();
        if changed.is_empty() && progress.stage == Stage::Draft {
            return;
        }
        self.waves.insert(id.clone(), wave);
        assert!(changed.is_empty() || progress.paused.is_none(), "a paused rollout exposes nobody");
        for gateway in changed {
            assert!(self.members.get(id).is_some_and(|m| m.contains(gateway)));
            let is_new = self.exposed.entry(id.clone()).or_default().insert(gateway.clone());
            assert!(is_new, "{gateway} is exposed twice");
            self.given(
                gateway,
                progress.model.as_ref(),
                progress.target.map(|digest| TargetDigest(digest.bytes())),
                state,
            );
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

    fn aborted(&mut self, id: &RolloutId, changed: &[GatewayName], state: &Rollouts) {
        let exposed = self.exposed.remove(id).unwrap_or_default();
        let put_back: BTreeSet<_> = changed.iter().collect();
        assert!(exposed.iter().collect::<BTreeSet<_>>() == put_back, "every exposed gateway is put back, and no other");
        let brought = state.progress(id).unwrap().model;
        for gateway in exposed {
            if let Some(model) = &brought {
                let from = self.has.get(&gateway).and_then(|had| had.last()).map_or(0, |had| had.number);
                self.models.taken_back(&gateway, &model.name, (from, state.index()));
                let stays = self.document_stays(&gateway);
                self.gets(&gateway, stays, state);
                continue;
            }
            let base = self.base(&gateway);
            if let Some(taken_back) = self.has.get_mut(&gateway).and_then(|had| had.last_mut()) {
                taken_back.said = Some(Verdict::Failure);
            }
            self.gets(&gateway, base, state);
        }
        self.members.remove(id);
    }

    /// Returns the number of gateways that an unfinished rollout has exposed.
    pub fn exposed(&self, id: &RolloutId) -> usize {
        self.exposed.get(id).map_or(0, BTreeSet::len)
    }

    /// Returns the gateways that have an assignment.
    pub fn gateways(&self) -> impl Iterator<Item = &GatewayName> {
        self.has.keys()
    }
}
