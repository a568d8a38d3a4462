//! Holds one node's assignment and previous targets, as derived from the rollout log. [pure]

use std::collections::BTreeMap;
use std::sync::Arc;

use super::UnixMs;
use super::course::Course;
use super::event::{Digest, ModelSaid, NodeReport, RolloutId, Verdict};
use tidegate_fleet::artefact::model::{MODELS_MAX, Name};
use tidegate_fleet::artefact::{Mode, ModelAssigned};

#[derive(Clone, Debug, Default)]
pub(super) struct Node {
    /// Number of the current assignment, or 0 if the node has never had one.
    pub number: u64,
    pub at_ms: UnixMs,
    /// The rollout that made or reverted the current assignment.
    pub origin: Option<RolloutId>,
    /// The rollout that assigned or reverted the current document.
    pub document_origin: Option<RolloutId>,
    /// The active rollout that the node is a member of.
    pub rollout: Option<RolloutId>,
    /// History of the node's document, which needs a new verdict under every assignment number.
    pub document: Course<Option<Digest>>,
    /// Assignment numbers at which a document was explicitly assigned, not just carried along with a model.
    document_given: Times<u64>,
    /// The node's models, with at most [`MODELS_MAX`] versions in total. Every assignment lists all of them.
    models: BTreeMap<Name, Model>,
}

#[derive(Clone, Debug, Default)]
struct Model {
    course: Course<Uses>,
    /// Assignment numbers at which the primary and the shadow slot last changed. They order the models in an
    /// assignment.
    put: [u64; 2],
    /// The same numbers, but excluding assignments that were reverted.
    given: Times<[u64; 2]>,
}

/// When a target was last assigned, with one level of undo. Used to check whether a node has something newer than a
/// rollout, ignoring reverted assignments.
#[derive(Clone, Copy, Debug, Default)]
struct Times<T> {
    last: T,
    before: T,
}

impl<T: Copy> Times<T> {
    fn give(&mut self, at: T) {
        (self.before, self.last) = (self.last, at);
    }

    fn take_back(&mut self) {
        self.last = self.before;
    }
}

/// The assigned versions of one model: an optional primary version and an optional shadow version.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Uses {
    /// The version in mode `active` or `off`.
    used: Option<Arc<ModelAssigned>>,
    beside: Option<Arc<ModelAssigned>>,
    /// Whether verdicts refer to the shadow version instead of the primary one.
    is_about_beside: bool,
}

/// A change to a node's assignment: a document, or the versions of one model.
#[derive(Clone, Debug)]
pub(super) enum Given {
    Document(Option<Digest>),
    Model(Name, Uses),
}

impl Uses {
    /// Returns the slots after assigning `model`. A new primary version clears the shadow slot.
    fn with(&self, model: &Arc<ModelAssigned>) -> Self {
        match model.mode {
            Mode::Active | Mode::Off => Self { used: Some(model.clone()), beside: None, is_about_beside: false },
            Mode::Shadow => {
                let used = self.used.clone().filter(|used| used.mode == Mode::Active);
                Self { used, beside: Some(model.clone()), is_about_beside: true }
            }
        }
    }

    /// Adjusts these slots so that they replace `now` on a node. Adds an explicit `off` where needed, because a node
    /// keeps any model that the assignment omits.
    fn in_place_of(self, now: &Self) -> Self {
        let is_used = now.used.as_ref().is_some_and(|used| used.mode == Mode::Active);
        if self.used.is_some() || (self.beside.is_some() && !is_used) {
            return self;
        }
        let Some(gone) = now.subject() else { return self };
        let off = ModelAssigned { mode: Mode::Off, ..ModelAssigned::clone(gone) };
        Self { used: Some(Arc::new(off)), is_about_beside: false, ..self }
    }

    /// Drops the shadow version if more than `room` versions are set. Other models may have been assigned in the
    /// meantime.
    fn within(mut self, room: usize) -> Self {
        if self.all().count() > room {
            (self.beside, self.is_about_beside) = (None, false);
        }
        self
    }

    fn subject(&self) -> Option<&Arc<ModelAssigned>> {
        if self.is_about_beside { self.beside.as_ref() } else { self.used.as_ref() }
    }

    fn is_concerned(&self, said: &ModelSaid) -> bool {
        self.subject().is_some_and(|subject| said.concerns(subject))
    }

    fn all(&self) -> impl Iterator<Item = &Arc<ModelAssigned>> {
        self.used.iter().chain(&self.beside)
    }
}

impl Node {
    /// Creates assignment `number` with the new target `given`. Other targets carry over, except that failed ones fall
    /// back instead of being retried.
    ///
    /// `since` is the log index that the target dates from: its rollout's creation, or now. `None` means that this
    /// reverts to an earlier target.
    pub fn assign(&mut self, number: u64, at_ms: UnixMs, given: Given, since: Option<u64>) {
        let until = self.number;
        let document = match &given {
            Given::Document(document) => *document,
            Given::Model(..) if self.document.verdict == Some(Verdict::Failure) => self.document.base(),
            Given::Model(..) => self.document.target,
        };
        self.document.begin(until, number, document);
        match given {
            Given::Document(_) if since.is_none() => self.document_given.take_back(),
            Given::Document(_) => self.document_given.give(number),
            Given::Model(name, uses) => {
                let model = self.models.entry(name).or_default();
                // A shadow version leaves the primary slot unchanged. A primary version also ends older shadow
                // versions.
                let with = |before: [u64; 2]| match uses.is_about_beside {
                    true => [before[0], number],
                    false => [number, since.unwrap_or(number)],
                };
                model.put = with(model.put);
                match since {
                    Some(_) => model.given.give(with(model.given.last)),
                    None => model.given.take_back(),
                }
                model.course.begin(until, number, uses);
            }
        }
        self.leave_what_failed(until, number);
        (self.number, self.at_ms) = (number, at_ms);
    }

    fn leave_what_failed(&mut self, until: u64, number: u64) {
        let mut uses: usize = self.models.values().map(|model| model.course.target.all().count()).sum();
        for Model { course, .. } in self.models.values_mut().filter(|m| m.course.verdict == Some(Verdict::Failure)) {
            uses -= course.target.all().count();
            let base = course.base().within(MODELS_MAX.saturating_sub(uses));
            uses += base.all().count();
            course.begin(until, number, base);
        }
    }

    /// Moves an assignment that has no verdict yet to a new number.
    pub fn renumber(&mut self, number: u64, at_ms: UnixMs) {
        (self.number, self.at_ms) = (number, at_ms);
        self.document.since = number;
    }

    /// Returns the target that adds this model version, or `None` if the node would exceed its model limit.
    pub fn with(&self, model: &Arc<ModelAssigned>) -> Option<Given> {
        let had = match self.models.get(&model.name).map(|had| &had.course) {
            Some(course) if course.verdict == Some(Verdict::Failure) => course.base(),
            Some(course) => course.target.clone(),
            None => Uses::default(),
        };
        let uses = had.with(model);
        (self.others(&model.name) + uses.all().count() <= MODELS_MAX).then(|| Given::Model(model.name.clone(), uses))
    }

    fn others(&self, name: &Name) -> usize {
        let others = self.models.iter().filter(|(other, _)| *other != name);
        others.map(|(_, model)| model.course.target.all().count()).sum()
    }

    /// Marks the current document as failed, whatever its verdict, and returns the fallback target.
    pub fn without_document(&mut self) -> Given {
        self.document.verdict = Some(Verdict::Failure);
        Given::Document(self.document.base())
    }

    /// Marks a model's current version as failed and returns the fallback target, or `None` if the node lacks that
    /// model.
    pub fn without_model(&mut self, name: &Name) -> Option<Given> {
        let room = MODELS_MAX.saturating_sub(self.others(name));
        let course = &mut self.models.get_mut(name)?.course;
        course.verdict = Some(Verdict::Failure);
        Some(Given::Model(name.clone(), course.base().in_place_of(&course.target).within(room)))
    }

    /// Returns when a target of the same kind (`None` for documents) was last assigned, or 0 if never.
    pub fn given(&self, model: Option<&ModelAssigned>) -> u64 {
        match model {
            None => self.document_given.last,
            Some(model) => {
                let of = self.models.get(&model.name).map_or([0; 2], |had| had.given.last);
                of[usize::from(model.mode == Mode::Shadow)]
            }
        }
    }

    /// Returns all of the node's model versions, in the order in which they were assigned.
    pub fn models(&self) -> Vec<ModelAssigned> {
        let of = |model: &Model| {
            let [used, beside] = model.put;
            let Uses { used: is_used, beside: is_beside, .. } = &model.course.target;
            let used = is_used.clone().map(|is_used| (used, is_used));
            used.into_iter().chain(is_beside.clone().map(|is_beside| (beside, is_beside)))
        };
        let mut all: Vec<(u64, Arc<ModelAssigned>)> = self.models.values().flat_map(of).collect();
        all.sort_by_key(|(given, _)| *given);
        all.into_iter().map(|(_, model)| ModelAssigned::clone(&model)).collect()
    }

    /// Returns whether `report` would change the node's recorded verdicts.
    pub fn is_news(&self, report: &NodeReport) -> bool {
        match &report.model {
            None => self.document.is_news(self.number, report, |_| true),
            Some(said) => self
                .models
                .get(&said.name)
                .is_some_and(|model| model.course.is_news(self.number, report, |uses| uses.is_concerned(said))),
        }
    }

    /// Records a verdict on the current or an earlier assignment.
    pub fn hear(&mut self, report: &NodeReport) {
        match &report.model {
            None => self.document.hear(self.number, report, |_| true),
            Some(said) => {
                if let Some(model) = self.models.get_mut(&said.name) {
                    model.course.hear(self.number, report, |uses| uses.is_concerned(said));
                }
            }
        }
    }
}
