//! Remembers the IDs of a gateway's last episodes, so that none is notified twice. `[pure]`
//!
//! After a crash, a gateway repeats only its last transitions, but it may do so a month later. An ID is therefore
//! pushed out by newer ones, and never expires.

use std::collections::{BTreeSet, VecDeque};

/// More than the episodes that a gateway can end at once.
const IDS_MAX: usize = 4096;
/// Number of IDs that are kept from before the last day with episodes.
const OLD_IDS_MAX: usize = 256;
const DAY_MS: i64 = 86_400_000;

#[derive(Debug, Default)]
pub struct EpisodeIds {
    /// Oldest first.
    pub(super) order: VecDeque<u64>,
    /// The day of elapsed time on which the last ID was added, and the number of IDs from that day.
    pub(super) last_day: i64,
    pub(super) added_that_day: usize,
    /// The same IDs. Filled at the first use after a restart.
    pub(super) index: BTreeSet<u64>,
}

impl EpisodeIds {
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub fn contains(&mut self, id: u64) -> bool {
        if self.index.is_empty() {
            self.index.extend(&self.order);
        }
        self.index.contains(&id)
    }

    pub fn insert(&mut self, id: u64, elapsed_ms: i64) {
        if self.contains(id) {
            return;
        }
        if self.last_day != elapsed_ms / DAY_MS {
            self.keep_newest(OLD_IDS_MAX + self.added_that_day);
            self.last_day = elapsed_ms / DAY_MS;
            self.added_that_day = 0;
        }
        self.order.push_back(id);
        self.index.insert(id);
        self.added_that_day += 1;
        self.keep_newest(IDS_MAX);
    }

    fn keep_newest(&mut self, count: usize) {
        for id in self.order.drain(..self.order.len().saturating_sub(count)) {
            self.index.remove(&id);
        }
    }
}
