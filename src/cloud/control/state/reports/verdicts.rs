//! Derives a gateway's verdicts on its assignment from what it reports that it runs. `[pure]`
//!
//! After a restore, a gateway may have got the same documents, model or release under another number, or other ones
//! under the same number. So the content decides whether a report counts: see [`credited_number`].
//!
//! Only the trust bundle's epoch counts. Numbers of other epochs come from another log or a stolen key.

use super::{AssignmentResult, ReportedModel, ReportedState, verdict};
use crate::state::artifact;
use crate::state::rollout::{Assignment, GatewayName, GatewayVerdict, Verdict, VerdictModel};
use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::assignment_number::AssignmentNumber;
use tidegate_fleet::reason::ConfigFailureReason;
use tidegate_fleet::report::{ModelOutcome, Outcome};

impl ReportedState {
    /// Returns the verdicts on documents. A gateway that runs them has succeeded, even if its result was missed.
    pub fn verdicts(
        &self,
        gateway: &GatewayName,
        epoch: u64,
        assigned: Option<&Assignment>,
    ) -> impl Iterator<Item = GatewayVerdict> + use<> {
        let report = |number, verdict, code, reason| GatewayVerdict {
            gateway: gateway.clone(),
            number,
            model: None,
            verdict,
            code,
            reason,
        };
        let success = |number| report(number, Verdict::Success, String::new(), String::new());
        let mut verdicts = Vec::new();
        let mut failed_number = None;
        if let Some(decided) = self.decided.as_ref().filter(|decided| decided.epoch == epoch) {
            match verdict(decided.outcome) {
                Some(Verdict::Success) => {
                    let is_same =
                        |assigned: &Assignment| !self.has_other_document(decided.at(), assigned.target.map(artifact));
                    verdicts.extend(credited_number(decided.number, assigned, is_same).map(success));
                }
                Some(Verdict::Failure) => {
                    failed_number = Some(decided.number);
                    verdicts.push(report(
                        decided.number,
                        Verdict::Failure,
                        decided.code.clone(),
                        decided.reason.clone(),
                    ));
                }
                None => {}
            }
        }
        let running = self.committed;
        if running.number > 0 && running.epoch == epoch && failed_number != Some(running.number) {
            let is_same = |assigned: &Assignment| running.sha256 == assigned.target.map(artifact);
            verdicts.extend(credited_number(running.number, assigned, is_same).map(success));
        }
        verdicts.into_iter()
    }

    /// Returns the verdicts on models and releases.
    pub fn model_verdicts(
        &self,
        gateway: &GatewayName,
        epoch: u64,
        assigned: Option<&Assignment>,
    ) -> impl Iterator<Item = GatewayVerdict> {
        let of_epoch = self.model_results.iter().filter(move |result| result.number().epoch == epoch);
        of_epoch.filter(|result| result.outcome != ModelOutcome::Fetched).filter_map(move |result| {
            let number = credited_number(result.number().n, assigned, |assigned| result.is_among(&assigned.models))?;
            let mode = result.mode();
            let verdict = if mode.is_some() { Verdict::Success } else { Verdict::Failure };
            let model = Some(VerdictModel { name: result.name.clone(), version: result.version, mode });
            Some(GatewayVerdict {
                gateway: gateway.clone(),
                number,
                model,
                verdict,
                code: result.code.clone(),
                reason: result.reason.clone(),
            })
        })
    }

    /// Returns the failure after which the gateway runs only its local configuration.
    pub fn failure_without_document(&self) -> Option<&AssignmentResult> {
        let failure = self.decided.as_ref().filter(|decided| verdict(decided.outcome) == Some(Verdict::Failure))?;
        (self.committed.sha256.is_none() || failure.is_temporary()).then_some(failure)
    }

    /// Returns whether the gateway's committed assignment has the content of `assigned`, whatever its number.
    pub fn has_content_of(&self, assigned: &Assignment) -> bool {
        let number = self.committed.assignment_number();
        let is_reported = |model: &ModelAssignment| {
            self.model_results.iter().any(|result| result.number() == number && result.concerns(model))
        };
        self.committed.sha256 == assigned.target.map(artifact) && assigned.models.iter().all(is_reported)
    }
}

impl AssignmentResult {
    pub fn at(&self) -> AssignmentNumber {
        AssignmentNumber::new(self.epoch, self.number)
    }

    /// Returns whether this is a fallback after which the gateway tries the same documents again by itself.
    pub fn is_temporary(&self) -> bool {
        self.outcome == Outcome::Fallback && self.code != ConfigFailureReason::LinkLost.code()
    }

    /// Returns whether this result takes the place of `earlier`.
    ///
    /// Repeated reports arrive in any order. For the same number, the later epoch wins, and then a failure. Only a
    /// temporary one yields to a later report.
    pub(super) fn replaces(&self, earlier: &Self) -> bool {
        if self.number != earlier.number {
            return true;
        }
        if self.epoch != earlier.epoch {
            return self.epoch > earlier.epoch;
        }
        verdict(self.outcome) >= verdict(earlier.outcome) || (earlier.is_temporary() && self.seq > earlier.seq)
    }
}

impl ReportedModel {
    /// Returns the mode that the version has reached, or `None` if it is undecided or has failed.
    pub fn mode(&self) -> Option<Mode> {
        match self.outcome {
            ModelOutcome::Active => Some(Mode::Active),
            ModelOutcome::Shadowing => Some(Mode::Shadow),
            ModelOutcome::Off => Some(Mode::Off),
            ModelOutcome::Fetched | ModelOutcome::Reverted | ModelOutcome::Refused => None,
        }
    }

    pub fn concerns(&self, model: &ModelAssignment) -> bool {
        let is_version = self.name == model.name && self.version == model.version && self.digest == model.digest;
        is_version && self.mode().is_none_or(|mode| mode == model.mode)
    }

    pub fn is_among(&self, models: &[ModelAssignment]) -> bool {
        models.iter().any(|model| self.concerns(model))
    }
}

/// Returns the number of the assignment for which a report under `number` counts.
///
/// A gateway that has reached the assignment's number will not accept it any more. Its report then counts for that
/// assignment if the content `is_same`, and otherwise for none.
fn credited_number(
    number: u64,
    assigned: Option<&Assignment>,
    is_same: impl FnOnce(&Assignment) -> bool,
) -> Option<u64> {
    match assigned {
        Some(assigned) if number >= assigned.number => is_same(assigned).then_some(assigned.number),
        _ => Some(number),
    }
}
