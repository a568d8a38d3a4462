//! Persistent state machine for the models assigned to a gateway and the progress of each. `[pure]`
//!
//! ```text
//! assigned ─► Fetch ──► Trial ──► Done          active, shadowing, off
//!               │         └─────► Reverting ──► Over   reverted: the previous version is active again
//!               └───────────────────────────► Over     rejected
//! ```
//! Each step is written to disk, together with its report, before anything acts on it. After a crash the step is
//! repeated, but only a limited number of times, because it may be the cause of the crash
//! ([`DesiredModels::record_startup`]). An assignment that arrives during a trial waits until the trial ends, so no
//! version is left undecided.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::store::Version;
use tidegate_common::sys::state_file::{FormatError, StateFormat};
use tidegate_common::sys::text;
use tidegate_downlink::trial::STARTS_MAX;
use tidegate_fleet::artifact::model::MODELS_MAX;
use tidegate_fleet::artifact::{Mode, ModelAssignment, Sha256Digest};
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::release;
use tidegate_fleet::report::{ModelOutcome, ReportBody, UNNUMBERED};

/// Maximum size in bytes of a serialized [`DesiredModels`]. Fits two lists of [`VERSIONS_MAX`] model versions plus all
/// pending status reports.
pub const RECORD_BYTES_MAX: usize = 512 * 1024;

const FORMAT: StateFormat = StateFormat::new("assigned-models", 1, RECORD_BYTES_MAX as u64);

/// Maximum number of model versions that the gateway tracks.
///
/// This includes installed models that the cloud no longer assigns.
pub const VERSIONS_MAX: usize = 4 * MODELS_MAX;

/// Maximum number of model status reports kept until the cloud acknowledges them. Beyond this, the oldest is dropped.
/// Each model version produces two reports.
pub const REPORTS_MAX: usize = 4 * MODELS_MAX;

/// Maximum length in bytes of a saved failure reason or error message. Leaves room for file paths and addresses.
const TEXT_BYTES_MAX: usize = 1024;

/// Deployment stage of a model version that the cloud has assigned to this gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Step {
    /// The model version still has to be downloaded and switched to the requested mode (active, shadow or off).
    Fetch,
    /// The model version is downloaded and active, but is rolled back if it fails its checks.
    Trial,
    /// The version failed, and the previous version is being restored.
    Reverting {
        /// Machine-readable reason code.
        reason: String,
        /// Human-readable explanation.
        detail: String,
    },
    /// Deployment succeeded. The model version is in the requested mode: active, shadow or off.
    Done,
    /// The version was rejected or reverted.
    Over,
}

/// A model version that the cloud has told this gateway to deploy, and the stage that its deployment has reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredVersion {
    pub assigned: ModelAssignment,
    /// Sequence number of the message in which the cloud requested this model version.
    pub number: AssignmentNumber,
    pub step: Step,
    /// Number of process restarts during the current deployment step, used to detect crash loops.
    pub starts: u8,
}

impl DesiredVersion {
    pub fn version(&self) -> Version {
        (self.assigned.name.clone(), self.assigned.version)
    }

    /// Returns `true` if deploying this model version appears to have put the gateway in a crash loop.
    pub fn is_stuck(&self) -> bool {
        self.starts > STARTS_MAX
    }

    fn report(&self, seq: u64, outcome: ModelOutcome, reason: &str, detail: &str) -> PendingReport {
        let ModelAssignment { name, version, digest, .. } = self.assigned.clone();
        let reason = truncate(reason);
        let detail = truncate(detail);
        PendingReport { seq, number: self.number, name, version, digest, outcome, reason, detail }
    }

    fn is_undecided(&self) -> bool {
        matches!(self.step, Step::Trial | Step::Reverting { .. })
    }
}

/// A status report about a model deployment that the cloud has not acknowledged yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingReport {
    /// Sequence number of the report, which increases with every report.
    pub seq: u64,
    /// Sequence number of the cloud's deployment request that this report answers.
    pub number: AssignmentNumber,
    pub name: ModelName,
    pub version: u64,
    pub digest: Sha256Digest,
    pub outcome: ModelOutcome,
    /// Machine-readable reason code, as in [`ReportBody::Model`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Human-readable explanation, as in [`ReportBody::Model`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

impl std::convert::From<&PendingReport> for ReportBody {
    fn from(report: &PendingReport) -> Self {
        Self::Model {
            seq: report.seq,
            epoch: report.number.epoch,
            number: report.number.n,
            name: report.name.clone(),
            version: report.version,
            digest: report.digest,
            outcome: report.outcome,
            reason: report.reason.clone(),
            detail: report.detail.clone(),
        }
    }
}

/// A list of models to deploy, postponed until the current deployment has passed its checks or been rolled back.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct QueuedAssignment {
    at: AssignmentNumber,
    models: Vec<ModelAssignment>,
}

/// Persistent record of the models that this gateway should run, and of status reports awaiting acknowledgment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredModels {
    /// Sequence number of the last deployment request applied, used to ignore outdated or duplicate requests from the
    /// cloud.
    at: AssignmentNumber,
    next: Option<QueuedAssignment>,
    last_report: u64,
    wanted: Vec<DesiredVersion>,
    reports: VecDeque<PendingReport>,
}

impl DesiredModels {
    /// Applies a list of model versions that the cloud wants deployed. Ignores the list unless its sequence number `at`
    /// is higher than that of the previous list.
    ///
    /// Models that are not listed stay unchanged. `used` returns whether a model is already in its assigned version and
    /// mode.
    pub fn assign(
        &mut self,
        at: AssignmentNumber,
        models: &[ModelAssignment],
        used: impl Fn(&ModelAssignment) -> bool,
    ) {
        if at <= self.next.as_ref().map_or(self.at, |next| next.at) {
            return;
        }
        let before = self.next.take().map(|next| next.models).unwrap_or_default();
        let is_listed = |name: &ModelName| models.iter().any(|model| model.name == *name);
        let kept = before.into_iter().filter(|model| !is_listed(&model.name));
        let models: Vec<ModelAssignment> = models.iter().cloned().chain(kept).take(VERSIONS_MAX).collect();
        self.next = Some(QueuedAssignment { at, models });
        self.advance(used);
    }

    /// Starts deploying the queued list of models, unless an earlier deployment is still being checked or rolled back.
    pub fn advance(&mut self, used: impl Fn(&ModelAssignment) -> bool) {
        if self.wanted.iter().any(DesiredVersion::is_undecided) {
            return;
        }
        let Some(QueuedAssignment { at, models }) = self.next.take() else { return };
        self.at = at;
        let is_listed = |wanted: &DesiredVersion| models.iter().any(|model| model.name == wanted.assigned.name);
        let (replaced, kept) = std::mem::take(&mut self.wanted).into_iter().partition::<Vec<_>, _>(is_listed);
        self.wanted = kept;
        for assigned in models {
            let same = |wanted: &&DesiredVersion| wanted.assigned == assigned && wanted.step == Step::Done;
            let stays = replaced.iter().any(|wanted| same(&wanted)) && used(&assigned);
            let mode = assigned.mode;
            let step = if stays { Step::Done } else { Step::Fetch };
            let desired = DesiredVersion { assigned, number: at, step, starts: 0 };
            if stays {
                self.report(&desired, success_outcome(mode), "", "");
            }
            self.wanted.push(desired);
        }
        let excess = self.wanted.len().saturating_sub(VERSIONS_MAX);
        self.wanted.drain(..excess);
    }

    /// Counts a process start against each unfinished model deployment, to detect crash loops.
    ///
    /// A version on trial may have crashed the previous process, so it is reverted after too many starts. `is_shadow`
    /// returns whether a version is running as the shadow.
    pub fn record_startup(&mut self, is_shadow: impl Fn(&Version) -> bool) {
        // The installed program counts the starts of a release.
        for desired in self.wanted.iter_mut().filter(|desired| desired.assigned.name.as_str() != release::NAME) {
            let is_tried = match (&desired.step, desired.assigned.mode) {
                (Step::Trial, _) => true,
                (Step::Fetch, Mode::Shadow) if is_shadow(&desired.version()) => true,
                (Step::Reverting { .. }, _) | (Step::Fetch, Mode::Off) => false,
                _ => continue,
            };
            desired.starts = desired.starts.saturating_add(1);
            if is_tried && desired.starts > STARTS_MAX {
                let detail = format!("the process started more than {STARTS_MAX} times during the trial");
                desired.step = Step::Reverting { reason: "too-many-starts".to_owned(), detail };
                desired.starts = 0;
            }
        }
    }

    pub fn is_reverting(&self, name: &ModelName, version: u64) -> bool {
        let is = |wanted: &DesiredVersion| (&wanted.assigned.name, wanted.assigned.version) == (name, version);
        self.wanted.iter().any(|wanted| is(wanted) && matches!(wanted.step, Step::Reverting { .. }))
    }

    /// Returns the model version that is provisionally active or being reverted, if any.
    pub fn undecided(&self) -> Option<&DesiredVersion> {
        self.wanted.iter().find(|wanted| wanted.is_undecided())
    }

    /// Returns the version of the model `name` that is provisionally active or being reverted, if any.
    pub fn on_trial(&self, name: &ModelName) -> Option<&DesiredVersion> {
        self.wanted.iter().find(|wanted| wanted.assigned.name == *name && wanted.is_undecided())
    }

    /// Returns whether a waiting assignment names another version or mode of the same model.
    pub fn is_superseded(&self, desired: &DesiredVersion) -> bool {
        let mut waiting = self.next.iter().flat_map(|next| &next.models);
        waiting.any(|model| model.name == desired.assigned.name && *model != desired.assigned)
    }

    pub fn contains(&self, desired: &DesiredVersion) -> bool {
        self.wanted.contains(desired)
    }

    pub fn versions(&self) -> &[DesiredVersion] {
        &self.wanted
    }

    /// Returns the versions that must not be evicted to free disk space.
    pub fn pinned(&self) -> BTreeSet<Version> {
        let uses = self.wanted.iter().filter(|w| w.assigned.mode != Mode::Off && w.step != Step::Over);
        uses.map(DesiredVersion::version).collect()
    }

    pub fn has_shadow(&self, name: &ModelName) -> bool {
        self.wanted.iter().any(|w| w.assigned.name == *name && w.assigned.mode == Mode::Shadow && w.step != Step::Over)
    }

    /// Marks a model version as downloaded, and queues a status report for the cloud.
    ///
    /// A version assigned in active mode moves on to [`Step::Trial`].
    pub fn fetched(&mut self, desired: &DesiredVersion) {
        let step = if desired.assigned.mode == Mode::Active { Step::Trial } else { Step::Fetch };
        if self.set(desired, step) {
            self.report(desired, ModelOutcome::Fetched, "", "");
        }
    }

    /// Marks a model version as successfully deployed, and queues a status report for the cloud.
    pub fn done(&mut self, desired: &DesiredVersion) {
        if self.set(desired, Step::Done) {
            self.report(desired, success_outcome(desired.assigned.mode), "", "");
        }
    }

    pub fn start_revert(&mut self, desired: &DesiredVersion, reason: &str, detail: &str) {
        let step = Step::Reverting { reason: truncate(reason), detail: truncate(detail) };
        self.set(desired, step);
    }

    /// Records that a failed model version has been rolled back, and queues a status report for the cloud.
    pub fn reverted(&mut self, desired: &DesiredVersion) {
        if let Step::Reverting { reason, detail } = &desired.step
            && self.set(desired, Step::Over)
        {
            self.report(desired, ModelOutcome::Reverted, reason, detail);
        }
    }

    pub fn rejected(&mut self, desired: &DesiredVersion, reason: &str, detail: &str) {
        if self.set(desired, Step::Over) {
            self.report(desired, ModelOutcome::Refused, reason, detail);
        }
    }

    /// Schedules a new download of a model version whose file is corrupt, and queues a report for the cloud.
    ///
    /// The caller has already deactivated the version.
    pub fn damaged(&mut self, name: &ModelName, version: u64) {
        let is = |wanted: &&mut DesiredVersion| (&wanted.assigned.name, wanted.assigned.version) == (name, version);
        let done = self.wanted.iter_mut().filter(is).filter(|w| w.step == Step::Done && w.assigned.mode != Mode::Off);
        let damaged = done.map(|wanted| {
            let again = DesiredVersion { step: Step::Fetch, ..wanted.clone() };
            std::mem::replace(wanted, again)
        });
        let damaged: Vec<DesiredVersion> = damaged.collect();
        let detail = "the model file on this gateway's disk was damaged and is being fetched again; check the disk";
        for of in damaged {
            self.report(&of, ModelOutcome::Reverted, "damaged", detail);
        }
    }

    /// Records a local rollback by an operator. The model is left unchanged until it is assigned again.
    pub fn rolled_back_locally(&mut self, name: &ModelName) {
        let is = |wanted: &&mut DesiredVersion| wanted.assigned.name == *name && wanted.assigned.mode == Mode::Active;
        self.wanted.iter_mut().filter(is).filter(|w| w.step == Step::Done).for_each(|wanted| wanted.step = Step::Over);
    }

    /// Returns the reports that the cloud has not acknowledged, oldest first.
    pub fn reports(&self) -> impl Iterator<Item = &PendingReport> {
        self.reports.iter()
    }

    /// Returns where the newest versions stand, for a cloud that has lost the reports that it had acknowledged.
    ///
    /// `used` is as for [`Self::assign`].
    pub fn restatements(&self, used: impl Fn(&ModelAssignment) -> bool) -> Vec<PendingReport> {
        let is_acknowledged = |wanted: &&DesiredVersion| {
            let ModelAssignment { name, version, .. } = &wanted.assigned;
            !self.reports.iter().any(|report| report.name == *name && report.version == *version)
        };
        let restate = |wanted: &DesiredVersion| match wanted.step {
            Step::Fetch | Step::Reverting { .. } => None,
            Step::Trial => Some(wanted.report(UNNUMBERED, ModelOutcome::Fetched, "", "")),
            // A committed release stays in use when it is turned off.
            Step::Done if wanted.assigned.mode == Mode::Off || used(&wanted.assigned) => {
                Some(wanted.report(UNNUMBERED, success_outcome(wanted.assigned.mode), "", ""))
            }
            Step::Done | Step::Over => {
                let detail = "the version was rejected or rolled back earlier; see the gateway's log";
                Some(wanted.report(UNNUMBERED, ModelOutcome::Reverted, "not-in-use", detail))
            }
        };
        self.wanted.iter().rev().take(MODELS_MAX).filter(is_acknowledged).filter_map(restate).collect()
    }

    /// Removes report `seq` after the cloud has acknowledged it.
    pub fn acknowledged(&mut self, seq: u64) {
        self.reports.retain(|report| report.seq != seq);
    }

    pub fn encode(&self) -> Vec<u8> {
        FORMAT.encode_json(self)
    }

    pub fn decode(file: &[u8]) -> Result<Self, FormatError> {
        FORMAT.decode_json(file)
    }

    fn set(&mut self, desired: &DesiredVersion, step: Step) -> bool {
        let found = self.wanted.iter_mut().find(|wanted| *wanted == desired);
        found.map(|wanted| (wanted.step, wanted.starts) = (step, 0)).is_some()
    }

    fn report(&mut self, desired: &DesiredVersion, outcome: ModelOutcome, reason: &str, detail: &str) {
        self.last_report += 1;
        if self.reports.len() >= REPORTS_MAX {
            self.reports.pop_front();
        }
        self.reports.push_back(desired.report(self.last_report, outcome, reason, detail));
    }
}

fn success_outcome(mode: Mode) -> ModelOutcome {
    match mode {
        Mode::Active => ModelOutcome::Active,
        Mode::Shadow => ModelOutcome::Shadowing,
        Mode::Off => ModelOutcome::Off,
    }
}

fn truncate(text: &str) -> String {
    text::shorten(text, TEXT_BYTES_MAX).into_owned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::scheduler::ModelScheduler;
    use tidegate_common::formats::{Sample, Unknown};

    /// Returns the next work item, assuming none is in backoff.
    fn work(desired: &DesiredModels) -> Option<DesiredVersion> {
        ModelScheduler::default().next(desired, 0, true).cloned()
    }

    fn model(name: u8, version: u64, mode: u8) -> ModelAssignment {
        let mode = [Mode::Active, Mode::Shadow, Mode::Off][usize::from(mode % 3)];
        let name = ModelName::parse(&format!("m{name}")).unwrap();
        ModelAssignment { name, version, digest: Sha256Digest::of(&version.to_le_bytes()), mode }
    }

    #[derive(Clone, Debug)]
    enum Op {
        Assign(u64, Vec<(u8, u64, u8)>),
        /// Performs work. The flags are whether it succeeds and whether the process is killed before the result is
        /// saved.
        Work(bool, bool),
        Acknowledge,
    }

    fn ops() -> impl Strategy<Value = Vec<Op>> {
        let models = prop::collection::btree_map(0_u8..4, (1_u64..4, 0_u8..3), 0..3);
        let models =
            models.prop_map(|all| all.into_iter().map(|(name, (version, mode))| (name, version, mode)).collect());
        let op = prop_oneof![
            2 => (1_u64..12, models).prop_map(|(n, models)| Op::Assign(n, models)),
            5 => (any::<bool>(), prop::bool::weighted(0.2)).prop_map(|(well, killed)| Op::Work(well, killed)),
            1 => Just(Op::Acknowledge),
        ];
        prop::collection::vec(op, 0..60)
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(250))]

        #[test]
        fn assigned_model_version_on_trial_is_never_forgotten_before_its_outcome(ops in ops()) {
            let (mut desired, mut newest, mut told) = (DesiredModels::default(), 0, 0);
            // Activated versions whose health is not known yet.
            let mut on_trial: BTreeSet<ModelName> = BTreeSet::new();
            for op in ops {
                let before = desired.clone();
                match op {
                    Op::Assign(n, models) => {
                        let models: Vec<_> = models.into_iter().map(|(n, v, m)| model(n, v, m)).collect();
                        desired.assign(n.into(), &models, |_| true);
                        if n <= newest {
                            prop_assert_eq!(&desired, &before);
                        }
                        newest = newest.max(n);
                    }
                    Op::Work(well, killed) => {
                        let Some(work) = work(&desired) else { continue };
                        match (&work.step, work.assigned.mode, well) {
                            (Step::Fetch, Mode::Active, true) => desired.fetched(&work),
                            (Step::Fetch, _, true) | (Step::Trial, _, true) => desired.done(&work),
                            (Step::Fetch, _, false) => desired.rejected(&work, "code", "words"),
                            (Step::Trial, _, false) => desired.start_revert(&work, "code", "words"),
                            (Step::Reverting { .. }, _, _) => desired.reverted(&work),
                            (Step::Done | Step::Over, _, _) => prop_assert!(false, "{work:?} is no work"),
                        }
                        desired.advance(|_| true);
                        if killed {
                            desired = before.clone();
                        }
                    }
                    Op::Acknowledge => {
                        let seq = desired.reports().next().map(|told| told.seq);
                        seq.into_iter().for_each(|seq| desired.acknowledged(seq));
                    }
                }
                prop_assert_eq!(DesiredModels::decode(&desired.encode()), Ok(desired.clone()));
                prop_assert!(desired.encode().len() <= RECORD_BYTES_MAX);
                prop_assert!(desired.last_report >= told && desired.reports().all(|r| r.seq <= desired.last_report));
                told = desired.last_report;
                for wanted in desired.versions().iter().filter(|wanted| wanted.is_undecided()) {
                    on_trial.insert(wanted.assigned.name.clone());
                }
                // A model on trial either stays on trial or has its outcome recorded under that assignment.
                on_trial.retain(|name| {
                    let of: Vec<_> = desired.versions().iter().filter(|w| w.assigned.name == *name).collect();
                    assert!(!of.is_empty(), "{name} was forgotten on trial");
                    of.iter().any(|w| w.is_undecided())
                });
                prop_assert!(desired.versions().iter().filter(|w| w.is_undecided()).count() <= 1);
            }
            // All work eventually finishes.
            for _ in 0..200 {
                let Some(work) = work(&desired) else { break };
                match (&work.step, work.assigned.mode) {
                    (Step::Fetch, Mode::Active) => desired.fetched(&work),
                    (Step::Reverting { .. }, _) => desired.reverted(&work),
                    _ => desired.done(&work),
                }
                desired.advance(|_| true);
            }
            prop_assert!(work(&desired).is_none() && desired.next.is_none());
            prop_assert_eq!(desired.at, newest.into());
        }

        #[test]
        fn saved_list_of_assigned_models_is_rejected_when_corrupted(
            at in any::<prop::sample::Index>(),
            flip in 1_u8..
        ) {
            let mut desired = DesiredModels::default();
            desired.assign(3.into(), &[model(1, 2, 0)], |_| true);
            let mut bytes = desired.encode();
            *at.get_mut(&mut bytes) ^= flip;
            prop_assert_eq!(DesiredModels::decode(&bytes), Err(FormatError::Damaged));
        }
    }

    #[test]
    fn crashing_model_version_is_reverted_and_newer_assignment_proceeds() {
        for mode in [0, 1] {
            let mut desired = DesiredModels::default();
            desired.assign(1.into(), &[model(1, 1, mode)], |_| false);
            for _ in 0..10 {
                desired.record_startup(|_| false);
            }
            let fetched = work(&desired).unwrap();
            assert_eq!(fetched.step, Step::Fetch, "a start costs a fetch nothing");
            if fetched.assigned.mode == Mode::Active {
                desired.fetched(&fetched);
                desired.assign(2.into(), &[model(1, 1, 2)], |_| false);
            }
            let step = work(&desired).unwrap().step;
            for _ in 0..STARTS_MAX {
                desired.record_startup(|_| true);
                desired = DesiredModels::decode(&desired.encode()).unwrap();
                assert_eq!(work(&desired).unwrap().step, step);
            }
            desired.record_startup(|_| true);
            let going = work(&desired).unwrap();
            assert!(desired.is_reverting(&going.assigned.name, 1), "{going:?}");
            desired.reverted(&going);
            let told = desired.reports().last().unwrap();
            assert_eq!((told.outcome, told.reason.as_str()), (ModelOutcome::Reverted, "too-many-starts"));
            desired.advance(|_| false);
            assert_eq!(work(&desired).map(|next| next.assigned.mode), (mode == 0).then_some(Mode::Off));
        }
    }

    #[test]
    fn new_assignment_keeps_installed_models_that_it_does_not_list() {
        let mut desired = DesiredModels::default();
        desired.assign(1.into(), &[model(1, 1, 0), model(2, 5, 0)], |_| false);
        for _ in 0..4 {
            let work = work(&desired).unwrap();
            if work.step == Step::Fetch { desired.fetched(&work) } else { desired.done(&work) }
        }
        assert!(work(&desired).is_none() && desired.reports().count() == 4);
        desired.assign(2.into(), &[model(1, 1, 0)], |_| true);
        let last = desired.reports().last().unwrap();
        assert_eq!((last.number, last.outcome, last.version), (2.into(), ModelOutcome::Active, 1));
        assert!(work(&desired).is_none() && desired.pinned().len() == 2);
        // A corrupt version is reported and downloaded again.
        desired.damaged(&model(2, 5, 0).name, 5);
        let last = desired.reports().last().unwrap();
        assert_eq!((last.outcome, last.reason.as_str(), last.version), (ModelOutcome::Reverted, "damaged", 5));
        let again = work(&desired).unwrap();
        assert_eq!((again.version(), &again.step), ((model(2, 5, 0).name, 5), &Step::Fetch));
        desired.fetched(&again);
        desired.done(&work(&desired).unwrap());
        // A newer assignment reactivates a version that was rolled back locally.
        desired.rolled_back_locally(&model(1, 1, 0).name);
        desired.assign(3.into(), &[model(1, 1, 0)], |_| false);
        assert_eq!(work(&desired).unwrap().step, Step::Fetch);
    }

    #[test]
    fn only_a_version_that_passed_its_trial_and_runs_is_restated_as_active() {
        let restated = |desired: &DesiredModels, is_used: bool| {
            desired.restatements(|_| is_used).pop().map(|report| report.outcome)
        };
        let mut desired = DesiredModels::default();
        desired.assign(1.into(), &[model(1, 1, 0)], |_| false);
        assert_eq!(restated(&desired, false), None);
        desired.fetched(&work(&desired).unwrap());
        desired.acknowledged(1);
        assert_eq!(restated(&desired, true), Some(ModelOutcome::Fetched));
        desired.done(&work(&desired).unwrap());
        assert_eq!(restated(&desired, true), None, "its own report is in flight");
        desired.acknowledged(2);
        assert_eq!(restated(&desired, true), Some(ModelOutcome::Active));
        assert_eq!(restated(&desired, false), Some(ModelOutcome::Reverted));
    }

    #[test]
    fn assigned_models_file_keeps_its_format() {
        Sample::named("assigned-models.json")
            .except(&["ModelAssignment refuses unknown fields"])
            .check_state_file::<DesiredModels>(FORMAT, Unknown::FieldsIgnored);
    }
}
