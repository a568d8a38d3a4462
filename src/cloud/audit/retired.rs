//! Remembers the settled runs of a stream in a few bytes each. `[pure]`
//!
//! An old report that is read again, or an old image of the gateway's disk, can name a run years after its end. The
//! audit must then know that it has counted this run.

use std::collections::BTreeMap;

use super::balance::Balance;
use super::lineage::Origin;
use super::run::RunKey;

/// Maximum number of retired runs per stream. That is 44 years of daily power cuts, and 213 KB in a checkpoint.
pub const RETIRED_MAX: usize = 16_384;

/// A run that expects no more events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetiredRun {
    pub origin: Origin,
    /// Highest sequence number of the run, not below its first.
    pub last: u64,
    pub closed: bool,
    pub delivery: Delivery,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Every event from the first to the last has arrived.
    Complete,
    /// Some events were lost or accepted as missing, and the audit no longer knows which.
    Partial { lost: u64 },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RetiredRuns {
    /// The runs in the order of their last sequence numbers.
    runs: BTreeMap<(u64, RunKey), RetiredRun>,
    lasts: BTreeMap<RunKey, u64>,
    /// Totals of all runs that were retired, including the forgotten ones.
    pub totals: Balance,
    /// Highest sequence number of the runs that were forgotten at a limit, or 0. Up to this number, an unknown run may
    /// be one of them.
    pub forgotten_through: u64,
}

impl RetiredRuns {
    pub fn count(&self) -> usize {
        self.runs.len()
    }

    pub fn get(&self, key: RunKey) -> Option<&RetiredRun> {
        self.runs.get(&(*self.lasts.get(&key)?, key))
    }

    /// Returns the runs in the order of their last sequence numbers.
    pub fn iter(&self) -> impl Iterator<Item = (RunKey, &RetiredRun)> {
        self.runs.iter().map(|((_, key), run)| (*key, run))
    }

    /// Adds or replaces a run. The caller adds its events to [`Self::totals`].
    pub fn insert(&mut self, key: RunKey, run: RetiredRun) {
        if let Some(last) = self.lasts.insert(key, run.last) {
            self.runs.remove(&(last, key));
        }
        self.runs.insert((run.last, key), run);
    }

    /// Takes a complete run and its events out, so that it can be tracked again. Returns `None` for any other run.
    pub fn take_complete(&mut self, key: RunKey) -> Option<RetiredRun> {
        let run = *self.get(key).filter(|run| run.delivery == Delivery::Complete)?;
        self.runs.remove(&(run.last, key));
        self.lasts.remove(&key);
        self.totals.delivered = self.totals.delivered.saturating_sub(run.last - run.origin.first + 1);
        Some(run)
    }

    /// Returns whether the event `seq` of the run `key` is part of [`Self::totals`], or may be.
    pub fn covers(&self, key: RunKey, seq: u64) -> bool {
        match self.get(key) {
            Some(run) => (run.origin.first..=run.last).contains(&seq),
            None => seq <= self.forgotten_through,
        }
    }

    /// Returns whether the event `seq` of the run `key` is known to have arrived.
    pub fn has_delivered(&self, key: RunKey, seq: u64) -> bool {
        self.get(key).is_some_and(|run| run.delivery == Delivery::Complete) && self.covers(key, seq)
    }

    /// Returns the last sequence number and the key of the run that ends nearest below `seq`.
    pub fn nearest_below(&self, seq: u64) -> Option<(u64, RunKey)> {
        self.runs.range(..(seq, RunKey(0))).next_back().map(|(end, _)| *end)
    }

    /// Records that the run `key` stopped cleanly after the event `last`.
    pub fn close(&mut self, key: RunKey, last: u64) {
        if let Some(run) = self.runs.get_mut(&(last, key)) {
            run.closed = true;
        }
    }

    pub fn close_all(&mut self) {
        for run in self.runs.values_mut() {
            run.closed = true;
        }
    }

    /// Forgets the runs with the lowest sequence numbers, until at most `kept` are left.
    pub fn forget_beyond(&mut self, kept: usize) {
        while self.runs.len() > kept
            && let Some(((last, key), _)) = self.runs.pop_first()
        {
            self.lasts.remove(&key);
            self.forgotten_through = self.forgotten_through.max(last);
        }
    }
}
