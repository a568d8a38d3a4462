//! Explains the events of a stream that have not arrived: lost, waiting, accepted, or else missing. `[pure]`
//!
//! A gateway evicts events that it cannot keep, including some that the broker had already stored when the link failed.
//! So an event counts as lost only if it was reported *and* did not arrive.

use super::RANGES_MAX;
use super::lineage::{self, Origin};
use super::losses::{self, Region};
use super::retired::{Delivery, RetiredRuns};
use super::run::RunAudit;
use super::stream::StreamAudit;

/// Counts of acknowledged events by their fate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Balance {
    pub delivered: u64,
    pub lost: u64,
    pub waiting: u64,
    pub accepted: u64,
    pub missing: u64,
}

#[derive(Clone, Debug)]
pub struct RunBalance {
    pub origin: Origin,
    pub totals: Balance,
    /// Whether the gateway may still deliver some of its events. They can count as lost meanwhile, because a thinned
    /// range does not say which of its events are gone.
    pub is_on_disk: bool,
    /// The first [`RANGES_MAX`] ranges that hold missing events.
    pub missing_ranges: Vec<(u64, u64)>,
    /// An upper bound for the numbers of the missing events, if there are any.
    pub last_missing: Option<u64>,
}

/// The fate of an absent event that was not reported as lost. Reported losses are counted in this order, because a
/// thinned range does not say which of its events are gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Missing,
    Accepted,
    Waiting,
}

/// A range of one run in which all absent events have the same fate.
struct Span {
    fate: Fate,
    first: u64,
    last: u64,
    run: usize,
    absent: u64,
    lost: u64,
    /// The ranges in which every absent event was reported as lost.
    explained: Vec<(u64, u64)>,
}

impl Balance {
    pub fn add(&mut self, other: &Self) {
        self.delivered = self.delivered.saturating_add(other.delivered);
        self.lost = self.lost.saturating_add(other.lost);
        self.waiting = self.waiting.saturating_add(other.waiting);
        self.accepted = self.accepted.saturating_add(other.accepted);
        self.missing = self.missing.saturating_add(other.missing);
    }

    pub fn acknowledged(&self) -> u64 {
        [self.lost, self.waiting, self.accepted, self.missing].into_iter().fold(self.delivered, u64::saturating_add)
    }

    /// Returns whether no more events are expected.
    pub fn is_settled(&self) -> bool {
        self.missing == 0 && self.waiting == 0
    }
}

/// Returns the balance of each run of `stream`, in the same order.
pub fn of_runs(stream: &StreamAudit) -> Vec<RunBalance> {
    let start = |run: &RunAudit| RunBalance {
        origin: lineage::origin(stream, run),
        totals: Balance { delivered: run.seen.count(), ..Balance::default() },
        is_on_disk: false,
        missing_ranges: Vec::new(),
        last_missing: None,
    };
    let mut balances: Vec<RunBalance> = stream.runs.iter().map(start).collect();
    let mut spans = spans(stream, &balances);
    if spans.is_empty() {
        return balances;
    }
    spans.sort_by_key(|span| (span.fate, span.first));
    for reporter in (0..stream.runs.len()).filter(|at| !stream.runs[*at].losses.is_empty()) {
        count_losses(stream, reporter, &balances, &mut spans);
    }
    for span in spans {
        let of = &mut balances[span.run];
        let left = span.absent - span.lost;
        of.totals.lost += span.lost;
        match span.fate {
            Fate::Accepted => of.totals.accepted += left,
            Fate::Waiting => {
                of.totals.waiting += left;
                of.is_on_disk = true;
            }
            Fate::Missing if left == 0 => {}
            Fate::Missing => {
                of.totals.missing += left;
                of.last_missing = Some(span.last);
                let gaps = stream.runs[span.run].seen.gaps(span.first, span.last);
                let gaps = gaps.flat_map(|gap| losses::without(gap, &span.explained));
                of.missing_ranges.extend(gaps.take(RANGES_MAX - of.missing_ranges.len()));
            }
        }
    }
    balances
}

/// Returns the ranges that have absent events. Usually there are none.
fn spans(stream: &StreamAudit, balances: &[RunBalance]) -> Vec<Span> {
    let disk = stream.disk.as_ref().filter(|disk| disk.confirmed < disk.last);
    let on_disk = disk.map(|disk| (disk, lineage::ends(stream, disk.run)));
    let mut spans = Vec::new();
    for (at, (run, of)) in stream.runs.iter().zip(balances).enumerate() {
        // Each cut is the last number before the fate can change.
        let waiting = on_disk
            .as_ref()
            .map_or((0, 0), |(disk, ends)| (disk.confirmed.max(run.seen.highest()), ends[at].min(disk.last)));
        let rechecked = (run.accepted.reported, run.reported);
        let start = of.origin.first;
        let mut cuts = [start - 1, waiting.0, waiting.1, rechecked.0, rechecked.1, run.accepted.through, run.last()];
        cuts.sort_unstable();
        for (first, last) in cuts.windows(2).map(|cut| (cut[0].saturating_add(1), cut[1])) {
            let absent = if start <= first && last <= run.last() { run.seen.absent(start, first, last) } else { 0 };
            let is_within = |(before, end)| before < first && last <= end;
            let fate = match () {
                () if absent == 0 => continue,
                () if last <= run.accepted.through && !is_within(rechecked) => Fate::Accepted,
                () if is_within(waiting) => Fate::Waiting,
                () => Fate::Missing,
            };
            spans.push(Span { fate, first, last, run: at, absent, lost: 0, explained: Vec::new() });
        }
    }
    spans
}

/// Counts the events in `spans` that the run with the index `reporter` has reported as lost.
///
/// Two copies of a disk both report the losses from before the copy. A span therefore keeps the highest count of any
/// one run, not their sum.
fn count_losses(stream: &StreamAudit, reporter: usize, balances: &[RunBalance], spans: &mut [Span]) {
    let ends = lineage::ends(stream, stream.runs[reporter].key);
    let mut regions = losses::regions(&stream.runs[reporter].losses);
    deduct_retired(&stream.retired, &mut regions);
    for span in spans {
        let mut lost = 0;
        let mut explained = Vec::new();
        for region in &mut regions {
            let first = region.first.max(span.first);
            let last = region.last.min(span.last).min(ends[span.run]);
            let absent = stream.runs[span.run].seen.absent(balances[span.run].origin.first, first, last);
            let counts = absent.min(region.events).min(span.absent - lost);
            region.events -= counts;
            lost += counts;
            explained.extend((absent > 0 && counts == absent).then_some((first, last)));
        }
        if lost > span.lost {
            span.lost = lost;
            span.explained = explained;
        }
    }
}

/// Deducts the losses that retired runs have counted from the sorted `regions`, so that they explain no other gap.
fn deduct_retired(retired: &RetiredRuns, regions: &mut [Region]) {
    for (_, run) in retired.iter() {
        let Delivery::Partial { mut lost } = run.delivery else { continue };
        let skipped = regions.partition_point(|region| region.last < run.origin.first);
        for region in regions[skipped..].iter_mut().take_while(|region| region.first <= run.last) {
            let overlap = region.last.min(run.last) - region.first.max(run.origin.first) + 1;
            let counted = lost.min(overlap).min(region.events);
            region.events -= counted;
            lost -= counted;
        }
    }
}
