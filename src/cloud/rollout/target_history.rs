//! Tracks one target of a node (its document or a model), together with the last one that ran successfully. [pure]

use super::event::{NodeVerdict, Verdict};

/// The configuration document or model currently assigned to a gateway, together with earlier ones that it can be
/// rolled back to.
///
/// Each is valid from the assignment that set it until the next one that changes it.
#[derive(Clone, Debug, Default)]
pub(super) struct TargetHistory<T> {
    pub target: T,
    /// Sequence number of the update that set the current configuration or model, or 0 if there was none.
    pub since: u64,
    /// The success or failure that the node reported for the current document or model, if any.
    pub verdict: Option<Verdict>,
    /// The last known good configuration or model, preceded by the first and last sequence number at which it was
    /// assigned.
    good: (u64, u64, T),
    /// An earlier configuration or model for which the gateway never reported a result, preceded by the first and last
    /// sequence number at which it was assigned.
    unknown: Option<(u64, u64, T)>,
}

impl<T: Clone + Default> TargetHistory<T> {
    /// Returns the document or model to roll back to: the most recent earlier one that succeeded or has no reported
    /// result, never one that failed.
    pub fn fallback(&self) -> T {
        self.unknown.as_ref().unwrap_or(&self.good).2.clone()
    }

    /// Returns the last known good configuration or model. If `number` is given, returns it only if it was assigned at
    /// that sequence number.
    pub fn last_good(&self, number: Option<u64>) -> Option<&T> {
        let (from, to, target) = &self.good;
        number.is_none_or(|number| (*from..=*to).contains(&number)).then_some(target)
    }

    /// Replaces the current configuration or model with `target`, and keeps the old one for rollback unless it failed.
    ///
    /// `until` is the number of the last assignment that included the old one, and `since` that of the first to include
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

    /// Returns whether `report` contains a success or failure that is not recorded yet. `now` is the sequence number of
    /// the gateway's latest update.
    pub fn is_changed_by(&self, now: u64, report: &NodeVerdict, concerns: impl Fn(&T) -> bool) -> bool {
        match &self.unknown {
            Some((from, to, target)) if (*from..=*to).contains(&report.number) && concerns(target) => true,
            _ => self.is_current(now, report) && concerns(&self.target) && self.verdict < Some(report.verdict),
        }
    }

    /// Records the success or failure that the node reported for its current or previous document or model.
    pub fn record(&mut self, now: u64, report: &NodeVerdict, concerns: impl Fn(&T) -> bool) {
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

    fn is_current(&self, now: u64, report: &NodeVerdict) -> bool {
        (self.since..=now).contains(&report.number)
    }
}
