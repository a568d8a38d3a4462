//! Tracks one target of a gateway (its document or a model), together with the last one that ran successfully. [pure]

use serde::{Deserialize, Serialize};

use super::event::{GatewayVerdict, Verdict};

/// A gateway's current configuration or model, plus earlier ones that it can be rolled back to.
///
/// Each is valid from the assignment that set it until the next one that changes it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TargetState<T> {
    pub target: T,
    /// Sequence number of the update that set the current configuration or model, or 0 if there was none.
    pub since: u64,
    /// The success or failure that the gateway reported for the current document or model, if any.
    pub verdict: Option<Verdict>,
    /// The last known good configuration or model, as (first sequence number, last sequence number, value).
    good: (u64, u64, T),
    /// An earlier configuration or model that the gateway never confirmed or rejected.
    ///
    /// The tuple has the same layout as `good`.
    unknown: Option<(u64, u64, T)>,
}

impl<T: Clone + Default> TargetState<T> {
    /// Returns the configuration or model to roll back to: the most recent earlier one that did not fail.
    pub fn fallback(&self) -> T {
        self.unknown.as_ref().unwrap_or(&self.good).2.clone()
    }

    pub fn last_good(&self, number: Option<u64>) -> Option<&T> {
        let (from, to, target) = &self.good;
        number.is_none_or(|number| (*from..=*to).contains(&number)).then_some(target)
    }

    /// Replaces the current configuration or model with `target`. The old one is kept for rollback unless it failed.
    ///
    /// `until` is the sequence number of the last update with the old value. `since` is that of the first update with
    /// `target`.
    pub fn switch_to(&mut self, until: u64, since: u64, target: T) {
        let before = std::mem::replace(&mut self.target, target);
        match self.verdict.take() {
            Some(Verdict::Success) => (self.good, self.unknown) = ((self.since, until, before), None),
            None if self.since != 0 => self.unknown = Some((self.since, until, before)),
            _ => {}
        }
        self.since = since;
    }

    pub fn is_changed_by(&self, now: u64, report: &GatewayVerdict, concerns: impl Fn(&T) -> bool) -> bool {
        match &self.unknown {
            Some((from, to, target)) if (*from..=*to).contains(&report.number) && concerns(target) => true,
            _ => self.is_current(now, report) && concerns(&self.target) && self.verdict < Some(report.verdict),
        }
    }

    /// Records the success or failure that the gateway reported for its current or previous document or model.
    pub fn record(&mut self, now: u64, report: &GatewayVerdict, concerns: impl Fn(&T) -> bool) {
        if self.is_current(now, report) {
            if concerns(&self.target) {
                self.verdict = self.verdict.max(Some(report.verdict));
            }
            return;
        }
        let is_of = |(from, to, target): &mut (u64, u64, T)| (*from..=*to).contains(&report.number) && concerns(target);
        if let Some(known) = self.unknown.take_if(is_of)
            && report.verdict == Verdict::Success
        {
            self.good = known;
        }
    }

    fn is_current(&self, now: u64, report: &GatewayVerdict) -> bool {
        (self.since..=now).contains(&report.number)
    }
}
