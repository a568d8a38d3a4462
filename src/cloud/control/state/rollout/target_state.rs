//! Tracks one target of a gateway (its document or a model), together with the last one that ran successfully. `[pure]`

use super::event::{GatewayVerdict, Verdict};

/// A gateway's current configuration or model, plus earlier ones that it can be rolled back to.
///
/// Each is valid from the assignment that set it until the next one that changes it.
#[derive(Clone, Debug, Default)]
pub(super) struct TargetState<T> {
    pub target: T,
    /// Sequence number of the update that set the current configuration or model, or 0 if there was none.
    pub since: u64,
    /// The success or failure that the gateway reported for the current document or model, if any.
    pub verdict: Option<Verdict>,
    /// The last target that has succeeded.
    pub good: Earlier<T>,
    /// A target after `good` that was replaced before the gateway gave a verdict. A late success makes it `good`.
    pub unknown: Option<Earlier<T>>,
}

/// An earlier target, which the assignments with the numbers `first..=last` had.
#[derive(Clone, Debug, Default)]
pub(super) struct Earlier<T> {
    pub first: u64,
    pub last: u64,
    pub target: T,
}

impl<T> Earlier<T> {
    fn was_assigned_in(&self, number: u64) -> bool {
        (self.first..=self.last).contains(&number)
    }
}

impl<T: Clone + Default> TargetState<T> {
    /// Returns the configuration or model to roll back to: the most recent earlier one that did not fail.
    pub fn fallback(&self) -> T {
        self.unknown.as_ref().unwrap_or(&self.good).target.clone()
    }

    /// Returns the last target that has succeeded. With a `number`, it must be the target of that assignment.
    pub fn last_good(&self, number: Option<u64>) -> Option<&T> {
        number.is_none_or(|number| self.good.was_assigned_in(number)).then_some(&self.good.target)
    }

    /// Replaces the current configuration or model with `target`. The old one is kept for rollback unless it failed.
    ///
    /// `until` is the sequence number of the last update with the old value. `since` is that of the first update with
    /// `target`.
    pub fn switch_to(&mut self, until: u64, since: u64, target: T) {
        let before = std::mem::replace(&mut self.target, target);
        match self.verdict.take() {
            Some(Verdict::Success) => {
                self.good = Earlier { first: self.since, last: until, target: before };
                self.unknown = None;
            }
            // Before the first assignment, there is no target to keep.
            None if self.since != 0 => self.unknown = Some(Earlier { first: self.since, last: until, target: before }),
            _ => {}
        }
        self.since = since;
    }

    /// Returns whether [`Self::record`] would change anything.
    pub fn is_changed_by(&self, latest: u64, report: &GatewayVerdict, concerns: impl Fn(&T) -> bool) -> bool {
        match &self.unknown {
            Some(earlier) if earlier.was_assigned_in(report.number) && concerns(&earlier.target) => true,
            _ => self.is_current(latest, report) && concerns(&self.target) && self.verdict < Some(report.verdict),
        }
    }

    /// Records the success or failure that the gateway reported for its current or previous document or model.
    ///
    /// `latest` is the number of its newest assignment, and `concerns` says whether the report is about a target.
    pub fn record(&mut self, latest: u64, report: &GatewayVerdict, concerns: impl Fn(&T) -> bool) {
        if self.is_current(latest, report) {
            if concerns(&self.target) {
                self.verdict = self.verdict.max(Some(report.verdict));
            }
            return;
        }
        let is_meant = |earlier: &mut Earlier<T>| earlier.was_assigned_in(report.number) && concerns(&earlier.target);
        if let Some(known) = self.unknown.take_if(is_meant)
            && report.verdict == Verdict::Success
        {
            self.good = known;
        }
    }

    /// Returns whether `report` is about one of the assignments that had the current target.
    fn is_current(&self, latest: u64, report: &GatewayVerdict) -> bool {
        (self.since..=latest).contains(&report.number)
    }
}
