//! Reference model of model assignments. It keeps each gateway's full history, oldest first.

use std::collections::BTreeMap;

use crate::state::rollout::{GatewayName, GatewayVerdict, Verdict, VerdictModel};
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{Mode, ModelAssignment};

#[derive(Clone)]
struct Had {
    /// First assignment number for which this entry applies. It applies until `to`, or until now.
    from: u64,
    to: u64,
    uses: BTreeMap<Mode, ModelAssignment>,
    /// The model version that this entry assigned.
    about: Option<ModelAssignment>,
    said: Option<Verdict>,
}

#[derive(Default)]
pub struct ModelsHad(BTreeMap<GatewayName, BTreeMap<ModelName, Vec<Had>>>);

/// Returns the newest entry before the last that has not failed.
fn base(had: &[Had]) -> (BTreeMap<Mode, ModelAssignment>, Option<ModelAssignment>) {
    let found = had.iter().rev().skip(1).find(|had| had.said != Some(Verdict::Failure));
    found.map_or_else(Default::default, |had| (had.uses.clone(), had.about.clone()))
}

fn push(
    had: &mut Vec<Had>,
    (until, number): (u64, u64),
    (uses, about): (BTreeMap<Mode, ModelAssignment>, Option<ModelAssignment>),
) {
    if let Some(last) = had.last_mut() {
        last.to = until;
    }
    // Only the newest unreported entry is kept.
    if had.last().is_some_and(|last| last.said.is_none()) {
        let last = had.len() - 1;
        let mut i = 0;
        had.retain(|had| (i == last || had.said.is_some(), i += 1).0);
    }
    had.push(Had { from: number, to: u64::MAX, uses, about, said: None });
}

impl ModelsHad {
    pub fn forget(&mut self, gateway: &GatewayName) {
        self.0.remove(gateway);
    }

    /// Records a model assignment. `at` holds the gateway's previous and new assignment numbers.
    pub fn given(&mut self, gateway: &GatewayName, model: &ModelAssignment, at: (u64, u64)) {
        let had = self.0.entry(gateway.clone()).or_default().entry(model.name.clone()).or_default();
        let mut uses = match had.last() {
            Some(last) if last.said == Some(Verdict::Failure) => base(had).0,
            last => last.map(|last| last.uses.clone()).unwrap_or_default(),
        };
        match model.mode {
            Mode::Shadow => _ = uses.remove(&Mode::Off),
            _ => uses.clear(),
        }
        uses.insert(model.mode, model.clone());
        push(had, at, (uses, Some(model.clone())));
    }

    /// Reverts the model after its rollout is aborted.
    pub fn taken_back(&mut self, gateway: &GatewayName, name: &ModelName, at: (u64, u64)) {
        let had = self.0.get_mut(gateway).and_then(|models| models.get_mut(name)).expect("it was exposed");
        let last = had.last_mut().unwrap();
        last.said = Some(Verdict::Failure);
        let was_used = last.uses.contains_key(&Mode::Active);
        let gone = last.about.clone();
        let (mut uses, mut about) = base(had);
        let is_used = uses.contains_key(&Mode::Active) || uses.contains_key(&Mode::Off);
        if (!is_used && (was_used || uses.is_empty()))
            && let Some(gone) = gone
        {
            let off = ModelAssignment { mode: Mode::Off, ..gone };
            uses.insert(Mode::Off, off.clone());
            about = Some(off);
        }
        push(had, at, (uses, about));
    }

    /// Reverts failed models when the gateway gets a new number for another reason, so that they are not retried.
    pub fn others_failed(&mut self, gateway: &GatewayName, at: (u64, u64)) {
        for had in self.0.get_mut(gateway).into_iter().flat_map(BTreeMap::values_mut) {
            if had.last().is_some_and(|last| last.said == Some(Verdict::Failure)) {
                let base = base(had);
                push(had, at, base);
            }
        }
    }

    pub fn said(&mut self, gateway: &GatewayName, now: u64, report: &GatewayVerdict, said: &VerdictModel) {
        let Some(had) = self.0.get_mut(gateway).and_then(|models| models.get_mut(&said.name)) else { return };
        let newest = had.len().saturating_sub(1);
        let is_of = |had: &Had| (had.from..=had.to.min(now)).contains(&report.number);
        let Some((i, had)) = had.iter_mut().enumerate().find(|(_, had)| is_of(had)) else { return };
        let concerns = had
            .about
            .as_ref()
            .is_some_and(|about| about.version == said.version && said.mode.is_none_or(|mode| mode == about.mode));
        if concerns && (i == newest || had.said.is_none()) {
            had.said = had.said.max(Some(report.verdict));
        }
    }

    /// Returns the models in each gateway's assignment.
    pub fn all(&self) -> impl Iterator<Item = (&GatewayName, Vec<&ModelAssignment>)> {
        self.0.iter().map(|(gateway, models)| {
            let last = models.values().filter_map(|had| had.last());
            (gateway, last.flat_map(|had| had.uses.values()).collect())
        })
    }
}
