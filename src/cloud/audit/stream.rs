//! Tracks the runs of one lane of one gateway, and retires those that are settled. `[pure]`

use super::balance::{self, RunBalance};
use super::lineage;
use super::losses::{self, Loss};
use super::retired::{Delivery, RETIRED_MAX, RetiredRun, RetiredRuns};
use super::run::{Acceptance, RunAudit, RunKey};
use super::{AuditAction, RUNS_LISTED_MAX, RunSummary, Summary};
use tidegate_fleet::report::LaneProgress;
use tidegate_pulsar::names::RunStart;

/// Number of newest runs that stay tracked. A report names at most as many.
pub const RUNS_KEPT: usize = 32;

/// Number of settled runs with gaps that stay tracked. Late events of older ones count as unchecked.
pub const PARTIAL_RUNS_KEPT: usize = 256;

/// Number of settled runs that stay tracked if the stream is closed, or its lane is short of memory.
const RUNS_FAIR: usize = 6;

/// Maximum number of tracked runs per stream, so that one gateway cannot crowd out the others.
pub const RUNS_MAX: usize = 1024;

/// Number of new runs between two attempts to retire the old ones.
const RETIRE_EVERY: usize = 64;

/// Maximum length of a run's ID in bytes. A gateway's has 16.
const RUN_BYTES_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamAudit {
    pub name: Box<str>,
    /// The tracked runs, in the order in which they became known.
    pub runs: Vec<RunAudit>,
    /// What the gateway's disk held at its latest report.
    pub disk: Option<DiskState>,
    pub retired: RetiredRuns,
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
    /// The run that accepted the newest event on the disk.
    pub run: RunKey,
    /// Sequence number of that event.
    pub last: u64,
    /// Sequence number up to which Pulsar has confirmed all events.
    pub confirmed: u64,
}

/// The items of a stream that count toward the limits of its lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub runs: usize,
    pub retired: usize,
    /// Number of ranges of sequence numbers that the tracked runs hold.
    pub intervals: usize,
}

impl StreamAudit {
    pub fn position(&self, key: RunKey) -> Option<usize> {
        self.runs.iter().rposition(|run| run.key == key)
    }

    /// Returns whether the event `seq` of the run `key` belongs to a retired run, or may belong to a forgotten one.
    pub fn is_retired(&self, key: RunKey, seq: u64) -> bool {
        self.position(key).is_none() && self.retired.covers(key, seq)
    }

    /// Returns the position of the run `id`. Adds it if `may_add` is set and the stream's limit allows it.
    ///
    /// A retired run is tracked again if it was complete. For any other retired run, the result is `None`.
    pub fn track(&mut self, id: &str, may_add: bool) -> Option<usize> {
        let key = RunKey::of(id);
        if let Some(at) = self.position(key) {
            return Some(at);
        }
        if !may_add || self.runs.len() >= RUNS_MAX || id.len() > RUN_BYTES_MAX {
            return None;
        }
        if self.runs.len() % RETIRE_EVERY == RETIRE_EVERY - 1 {
            self.retire();
        }
        if self.retired.get(key).is_some() {
            let retired = self.retired.take_complete(key)?;
            self.runs.insert(0, RunAudit::from_retired(id, &retired));
            return Some(0);
        }
        self.runs.push(RunAudit::new(id));
        Some(self.runs.len() - 1)
    }

    /// Records where the run `id` starts, which is also how far its predecessor got.
    pub fn start(&mut self, id: &str, RunStart { first, after }: RunStart<'_>, may_add: bool) {
        let after = after.filter(|after| *after != id && after.len() <= RUN_BYTES_MAX);
        if let Some(before) = after
            && !self.is_retired(RunKey::of(before), first - 1)
            && let Some(at) = self.track(before, may_add)
        {
            self.runs[at].succeeded_at = self.runs[at].succeeded_at.max(first - 1);
        }
        if self.is_retired(RunKey::of(id), first) {
            return;
        }
        let Some(at) = self.track(id, may_add) else { return };
        let run = &mut self.runs[at];
        // The lowest claim wins, because a higher one would hide gaps.
        if run.first == 0 || first < run.first {
            run.first = first;
            run.after = after.map(RunKey::of);
        }
    }

    /// Records a gateway's report. The cloud reads old reports again at each start, so a report lowers no counter. It
    /// only replaces `disk`.
    pub fn report(&mut self, progress: &LaneProgress, may_add: bool) {
        self.retire();
        for reported in &progress.runs {
            self.start(&reported.id, RunStart { first: reported.first, after: reported.after.as_deref() }, may_add);
            let key = RunKey::of(&reported.id);
            if self.is_retired(key, reported.last) {
                if reported.closed {
                    self.retired.close(key, reported.last);
                }
                continue;
            }
            let Some(at) = self.track(&reported.id, may_add) else {
                self.unchecked = self.unchecked.max(reported.last - reported.first + 1);
                continue;
            };
            let run = &mut self.runs[at];
            let has_grown = reported.last > run.reported;
            run.reported = run.reported.max(reported.last);
            run.closed = reported.closed || run.closed && !has_grown;
            self.closed &= !has_grown;
        }
        let Some(newest) = progress.runs.last() else {
            self.disk = None;
            return;
        };
        let key = RunKey::of(&newest.id);
        self.disk = Some(DiskState { run: key, last: newest.last, confirmed: progress.confirmed });
        let is_known = self.position(key).is_some() || self.retired.get(key).is_some();
        if is_known
            && !progress.losses.is_empty()
            && let Some(at) = self.track(&newest.id, may_add)
        {
            self.record_losses(at, losses::sorted(progress.losses.iter().map(Loss::from)));
        }
    }

    /// Records the cumulative `losses` of the run at `at`, which replace those that its predecessors reported.
    fn record_losses(&mut self, at: usize, losses: Vec<Loss>) {
        let sum = |losses: &[Loss]| losses.iter().fold(0_u64, |sum, loss| sum.saturating_add(loss.events));
        let ends = lineage::ends(self, self.runs[at].key);
        for (before, end) in ends.into_iter().enumerate().filter(|(before, _)| *before != at) {
            let known = &mut self.runs[before].losses;
            if known.iter().all(|loss| loss.last <= end) && sum(known) <= sum(&losses) {
                *known = Vec::new();
            }
        }
        if sum(&losses) > sum(&self.runs[at].losses) {
            self.runs[at].losses = losses;
        }
    }

    fn retire(&mut self) {
        self.retire_beyond(RUNS_KEPT, PARTIAL_RUNS_KEPT);
    }

    /// Retires as many runs as it can, to make room for other streams.
    pub fn retire_early(&mut self) {
        self.retire_beyond(RUNS_FAIR, RUNS_FAIR);
    }

    /// Retires the settled runs, except those among the newest `kept` runs, and the newest `partial_kept` with gaps.
    fn retire_beyond(&mut self, kept: usize, partial_kept: usize) {
        let old = self.runs.len().saturating_sub(kept);
        if old == 0 {
            return;
        }
        let mut partial = 0;
        self.retire_if(|at, run, delivery| {
            partial += usize::from(delivery != Delivery::Complete);
            at < old && (delivery == Delivery::Complete || run.has_ended() && partial > partial_kept)
        });
    }

    /// Offers the settled runs to `is_chosen`, newest first, and retires those that it chooses.
    fn retire_if(&mut self, mut is_chosen: impl FnMut(usize, &RunAudit, Delivery) -> bool) {
        let newest = self.disk.as_ref().map(|disk| disk.run);
        for (at, of) in balance::of_runs(self).into_iter().enumerate().rev() {
            let RunBalance { origin, totals, is_on_disk, .. } = of;
            let run = &self.runs[at];
            if !totals.is_settled() || is_on_disk || !run.losses.is_empty() || newest == Some(run.key) {
                continue;
            }
            let is_complete = run.is_complete_from(origin.first);
            let delivery = if is_complete { Delivery::Complete } else { Delivery::Partial { lost: totals.lost } };
            if !is_chosen(at, run, delivery) {
                continue;
            }
            if origin.first <= run.last() {
                self.retired.insert(run.key, RetiredRun { origin, last: run.last(), closed: run.closed, delivery });
            }
            self.retired.totals.add(&totals);
            self.runs.remove(at);
        }
        self.retired.forget_beyond(RETIRED_MAX);
    }

    /// Carries out an operator's action, and returns the number of events that are no longer expected or unchecked.
    pub fn apply(&mut self, action: AuditAction) -> u64 {
        if action == AuditAction::CloseIfComplete {
            let Summary { missing, waiting, unchecked, .. } = self.summary();
            return if [missing, waiting, unchecked] == [0; 3] { self.apply(AuditAction::Close) } else { 0 };
        }
        // Checking resumes behind the gateway's newest event, also if it has gone back to a forgotten run.
        let newest = self.disk.as_ref().map_or(0, |disk| disk.last);
        self.retired.forgotten_through = self.retired.forgotten_through.min(newest);
        if action == AuditAction::Close {
            self.closed = true;
            self.disk = None;
            self.retired.close_all();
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
            self.retire_if(|_, _, delivery| delivery == Delivery::Complete);
            self.retire_early();
        }
        self.retire();
        events
    }

    pub fn summary(&self) -> Summary {
        let balances = balance::of_runs(self);
        let mut totals = self.retired.totals;
        balances.iter().for_each(|of| totals.add(&of.totals));
        let runs = self.runs.iter().zip(balances).filter(|(run, of)| of.totals.missing > 0 || !run.closed);
        let mut runs: Vec<RunSummary> = runs
            .map(|(run, of)| RunSummary {
                run: run.id.clone(),
                first: of.origin.first,
                last: run.last(),
                end_known: run.closed,
                missing: of.totals.missing,
                missing_ranges: of.missing_ranges,
            })
            .collect();
        let retired = || self.retired.iter().map(|(_, run)| run);
        let unknown_ends =
            runs.iter().filter(|run| !run.end_known).count() + retired().filter(|run| !run.closed).count();
        runs.sort_by_key(|run| (run.missing == 0, std::cmp::Reverse(run.first)));
        runs.truncate(RUNS_LISTED_MAX);
        runs.sort_by_key(|run| run.first);
        let received = || {
            let tracked = self.runs.iter().map(|run| &run.seen).filter(|seen| seen.count() > 0);
            let complete = retired().filter(|run| run.delivery == Delivery::Complete);
            let tracked = tracked.map(|seen| (seen.lowest(), seen.highest()));
            tracked.chain(complete.map(|run| (run.origin.first, run.last)))
        };
        Summary {
            first: received().map(|(first, _)| first).min().unwrap_or(0),
            last: received().map(|(_, last)| last).max().unwrap_or(0),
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

    pub fn size(&self) -> Size {
        let intervals = self.runs.iter().map(|run| run.seen.interval_count()).sum();
        Size { runs: self.runs.len(), retired: self.retired.count(), intervals }
    }
}
