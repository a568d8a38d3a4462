//! Limits the number of events per commit after a commit has failed. `[pure]`
//!
//! A server can refuse a batch although it takes each event of it: the batch needs too many locks or partitions, too
//! much memory or time, or is too large for a proxy. Such errors differ by server and version, so every failure lowers
//! the limit. Each smaller commit has its own checkpoint. After an outage, the limit rises again with the backlog.

/// Each failure divides the number of events by this, so that the largest batch is split within ten attempts.
const PARTS: u64 = 4;

/// Number of full commits after which the limit doubles.
const COMMITS_PER_STEP: u32 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitLimit {
    events_max: u64,
    full_commits: u32,
}

impl Default for CommitLimit {
    fn default() -> Self {
        Self { events_max: u64::MAX, full_commits: 0 }
    }
}

impl CommitLimit {
    pub fn is_reached(&self, events: u64) -> bool {
        events >= self.events_max
    }

    pub fn record_failure(&mut self, events: u64) {
        if events > 0 {
            *self = Self { events_max: events.div_ceil(PARTS), full_commits: 0 };
        }
    }

    pub fn record_success(&mut self, events: u64) {
        if self.is_reached(events) {
            self.full_commits += 1;
        }
        if self.full_commits >= COMMITS_PER_STEP {
            *self = Self { events_max: self.events_max.saturating_mul(2), full_commits: 0 };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_falls_to_one_event_and_rises_with_the_backlog() {
        let mut limit = CommitLimit::default();
        limit.record_failure(0);
        assert!(!limit.is_reached(1_000_000), "a commit without events cannot be split");
        for _ in 0..10 {
            limit.record_failure(limit.events_max.min(1_000_000));
        }
        assert!(limit.is_reached(1) && !limit.is_reached(0));
        for _ in 0..13 * COMMITS_PER_STEP {
            limit.record_success(limit.events_max);
        }
        assert_eq!(limit.events_max, 8192);
        for _ in 0..1000 {
            limit.record_success(5000);
        }
        assert_eq!(limit.events_max, 8192);
    }
}
