//! Tracks the runs of one lane of one gateway. [pure]
//!
//! Each run names its predecessor. With copies of a disk the runs form a tree, and a run that has a successor may
//! still grow on another machine.

use super::balance::{self, Balance};
use super::losses::{self, Loss};
use super::run::{Acceptance, RunAudit};
use super::{AuditAction, RUNS_LISTED_MAX, RunSummary, Summary};
use tidegate_fleet::report::LaneProgress;
use tidegate_pulsar::names::RunStart;

/// Number of newest runs whose events are always recognized as duplicates. Older ones shrink to their totals once they
/// have ended and nothing of them is missing.
pub const RUNS_KEPT: usize = 256;

/// Maximum number of runs per stream, so that one gateway cannot crowd out the others.
pub const RUNS_MAX: usize = 1024;

/// Number of new runs between two attempts to shrink the old ones.
const RETIRE_EVERY: usize = 64;

/// Maximum length of a run's ID in bytes. A gateway's has 16.
const RUN_BYTES_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamAudit {
    pub name: Box<str>,
    /// In the order in which they became known.
    pub runs: Vec<RunAudit>,
    /// What the gateway's disk held at its latest report.
    pub disk: Option<DiskState>,
    /// Totals of the runs that are no longer tracked.
    pub retired: Balance,
    pub duplicates: u64,
    pub violations: u64,
    pub unchecked: u64,
    pub first_ms: i64,
    pub last_ms: i64,
    /// Whether an operator has closed the stream. A new event opens it again.
    pub closed: bool,
    pub changed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskState {
    /// ID of the run that accepted the newest event on the disk.
    pub run: Box<str>,
    /// Sequence number of that event.
    pub last: u64,
    /// Sequence number up to which Pulsar has confirmed all events.
    pub confirmed: u64,
}

impl StreamAudit {
    pub fn position(&self, id: &str) -> Option<usize> {
        self.runs.iter().rposition(|run| *run.id == *id)
    }

    /// Returns the run `id`. Adds it if `may_add` is set and the stream's limit allows it.
    pub fn run(&mut self, id: &str, may_add: bool) -> Option<&mut RunAudit> {
        if let Some(at) = self.position(id) {
            return self.runs.get_mut(at);
        }
        if !may_add || self.runs.len() >= RUNS_MAX || id.len() > RUN_BYTES_MAX {
            return None;
        }
        if self.runs.len() % RETIRE_EVERY == RETIRE_EVERY - 1 {
            self.retire();
        }
        self.runs.push(RunAudit { id: id.into(), ..RunAudit::default() });
        self.runs.last_mut()
    }

    /// Records where the run `id` starts, which is also how far its predecessor got.
    pub fn start(&mut self, id: &str, RunStart { first, after }: RunStart<'_>, may_add: bool) {
        let after = after.filter(|after| *after != id && after.len() <= RUN_BYTES_MAX);
        if let Some(before) = after.and_then(|after| self.run(after, may_add)) {
            before.succeeded_at = before.succeeded_at.max(first - 1);
        }
        // The lowest claim wins, because a higher one would hide gaps.
        if let Some(run) = self.run(id, may_add).filter(|run| run.first == 0 || first < run.first) {
            (run.first, run.after) = (first, after.map(Into::into));
        }
    }

    /// Records a gateway's report. The cloud reads old reports again at each start, so a report lowers no counter. It
    /// only replaces `disk`.
    pub fn report(&mut self, progress: &LaneProgress, may_add: bool) {
        self.retire();
        for reported in &progress.runs {
            self.start(&reported.id, RunStart { first: reported.first, after: reported.after.as_deref() }, may_add);
            let Some(run) = self.run(&reported.id, may_add) else {
                self.unchecked = self.unchecked.max(reported.last - reported.first + 1);
                continue;
            };
            let has_grown = reported.last > run.reported;
            (run.reported, run.closed) = (run.reported.max(reported.last), reported.closed || run.closed && !has_grown);
            self.closed &= !has_grown;
        }
        let newest = progress.runs.last();
        self.disk =
            newest.map(|run| DiskState { run: (*run.id).into(), last: run.last, confirmed: progress.confirmed });
        if let Some(at) = newest.and_then(|run| self.position(&run.id)).filter(|_| !progress.losses.is_empty()) {
            self.record_losses(at, losses::sorted(progress.losses.iter().map(Loss::from)));
        }
    }

    /// Records the cumulative `losses` of the run at `at`, which replace those that its predecessors reported.
    fn record_losses(&mut self, at: usize, losses: Vec<Loss>) {
        let sum = |losses: &[Loss]| losses.iter().fold(0_u64, |sum, loss| sum.saturating_add(loss.events));
        for (before, end) in self.lineage(at).into_iter().skip(1) {
            let known = &mut self.runs[before].losses;
            if known.iter().all(|loss| loss.last <= end) && sum(known) <= sum(&losses) {
                *known = Vec::new();
            }
        }
        if sum(&losses) > sum(&self.runs[at].losses) {
            self.runs[at].losses = losses;
        }
    }

    /// Returns the index `at` and those of its predecessors, newest first. Each comes with the sequence number after
    /// which its successor starts.
    pub fn lineage(&self, at: usize) -> Vec<(usize, u64)> {
        let before = |&(at, end): &(usize, u64)| {
            let run = &self.runs[at];
            // The numbers must fall, or forged runs could form a cycle.
            let id = run.after.as_ref().filter(|_| run.first <= end)?;
            let older = self.runs[..at].iter().rposition(|run| run.id == *id);
            Some((older.or_else(|| self.position(id))?, run.first - 1))
        };
        std::iter::successors(Some((at, u64::MAX)), before).collect()
    }

    /// Shrinks the old runs that have ended and are complete to their totals.
    fn retire(&mut self) {
        self.retire_beyond(RUNS_KEPT);
    }

    pub fn retire_beyond(&mut self, kept: usize) {
        let old = self.runs.len().saturating_sub(kept);
        if old > 0 {
            let has_ended = |run: &RunAudit| run.closed || run.succeeded_at > 0;
            self.retire_if(|at, run| at < old && has_ended(run) && run.losses.is_empty());
        }
    }

    fn retire_if(&mut self, is_finished: impl Fn(usize, &RunAudit) -> bool) {
        let mut balances = balance::of_runs(self).into_iter().enumerate();
        self.runs.retain(|run| {
            let retired = balances.next().filter(|(at, of)| is_finished(*at, run) && of.totals.is_settled());
            retired.inspect(|(_, of)| self.retired.add(&of.totals)).is_none()
        });
    }

    /// Carries out an operator's action, and returns the number of events that are no longer expected or unchecked.
    pub fn apply(&mut self, action: AuditAction) -> u64 {
        if action == AuditAction::CloseIfComplete {
            let Summary { missing, waiting, unchecked, .. } = self.summary();
            return if [missing, waiting, unchecked] == [0; 3] { self.apply(AuditAction::Close) } else { 0 };
        }
        if action == AuditAction::Close {
            (self.closed, self.disk) = (true, None);
        }
        let mut events = std::mem::take(&mut self.unchecked);
        let balances = balance::of_runs(self);
        for (run, of) in self.runs.iter_mut().zip(balances) {
            run.closed |= action == AuditAction::Close;
            if let Some(through) = of.last_missing {
                run.accepted = Acceptance { through: through.max(run.accepted.through), reported: run.reported };
                // After a forged high number, all later events would otherwise count as out of order.
                run.latest = (0, 0);
                events = events.saturating_add(of.totals.missing);
            }
        }
        if action == AuditAction::Close {
            // A reported run stays, because its reports are read again at the next start.
            self.retire_if(|_, run| run.reported == 0);
        }
        self.retire();
        events
    }

    pub fn summary(&self) -> Summary {
        let (balances, mut totals) = (balance::of_runs(self), self.retired);
        balances.iter().for_each(|of| totals.add(&of.totals));
        let runs = self.runs.iter().zip(balances).filter(|(run, of)| of.totals.missing > 0 || !run.closed);
        let mut runs: Vec<RunSummary> = runs
            .map(|(run, of)| RunSummary {
                run: run.id.clone(),
                first: of.first,
                last: run.last(),
                end_known: run.closed,
                missing: of.totals.missing,
                missing_ranges: of.missing_ranges,
            })
            .collect();
        let unknown_ends = runs.iter().filter(|run| !run.end_known).count();
        runs.sort_by_key(|run| (run.missing == 0, std::cmp::Reverse(run.first)));
        runs.truncate(RUNS_LISTED_MAX);
        runs.sort_by_key(|run| run.first);
        let received = || self.runs.iter().map(|run| &run.seen).filter(|seen| seen.count() > 0);
        Summary {
            first: received().map(|seen| seen.lowest()).min().unwrap_or(0),
            last: received().map(|seen| seen.highest()).max().unwrap_or(0),
            delivered: totals.delivered,
            acknowledged: totals.acknowledged(),
            lost: totals.lost,
            lost_reasons: losses::reasons(self.runs.iter().flat_map(|run| &run.losses), totals.lost),
            waiting: totals.waiting,
            accepted: totals.accepted,
            missing: totals.missing,
            runs,
            unknown_ends,
            closed: self.closed,
            duplicates_removed: self.duplicates,
            order_violations: self.violations,
            unchecked: self.unchecked,
            first_ms: self.first_ms,
            last_ms: self.last_ms,
        }
    }

    /// Returns the number of runs, and the number of ranges of sequence numbers that they hold.
    pub fn size(&self) -> (usize, usize) {
        (self.runs.len(), self.runs.iter().map(|run| run.seen.interval_count()).sum())
    }
}
