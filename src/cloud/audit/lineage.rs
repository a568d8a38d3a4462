//! Finds the runs that lie on one disk. `[pure]`
//!
//! Each run names its predecessor. With copies of a disk the runs form a tree, and a run that has a successor may
//! still grow on another machine.

use std::collections::HashMap;

use super::run::{RunAudit, RunKey};
use super::stream::StreamAudit;

/// The place at which a run starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// Sequence number of the run's first event, at least 1.
    pub first: u64,
    /// The run that holds the event before it.
    pub after: Option<RunKey>,
}

/// Returns where `run` starts. If that is unknown, the run is assumed to follow the nearest run below it.
///
/// Such a run stands in for all runs in between, which the cloud has not heard of because the gateway was offline.
pub fn origin(stream: &StreamAudit, run: &RunAudit) -> Origin {
    let lowest = run.lowest().max(1);
    if run.first > 0 {
        let first = if run.seen.count() == 0 { run.first } else { run.first.min(lowest) };
        return Origin { first, after: run.after };
    }
    let tracked = stream.runs.iter().map(|other| (other.last(), other.key));
    let known = tracked.chain(stream.retired.nearest_below(lowest)).map(|(last, key)| (last, Some(key)));
    let ends = known.chain([(stream.retired.forgotten_through, None)]);
    let (last, after) = ends.filter(|(last, _)| *last < lowest).max().unwrap_or_default();
    Origin { first: last + 1, after }
}

/// Returns each tracked run's last sequence number on the disk whose newest run is `newest`. Runs of other disks get 0.
pub fn ends(stream: &StreamAudit, newest: RunKey) -> Vec<u64> {
    let positions: HashMap<RunKey, usize> = stream.runs.iter().enumerate().map(|(at, run)| (run.key, at)).collect();
    let mut ends = vec![0; stream.runs.len()];
    let mut next = Some(newest);
    let mut end = u64::MAX;
    while let Some(key) = next {
        let start = if let Some(&at) = positions.get(&key) {
            ends[at] = end;
            origin(stream, &stream.runs[at])
        } else if let Some(retired) = stream.retired.get(key) {
            retired.origin
        } else {
            break;
        };
        // The numbers must fall, or forged runs could form a cycle.
        if start.first > end {
            break;
        }
        next = start.after;
        end = start.first - 1;
    }
    ends
}
