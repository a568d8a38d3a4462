//! Limits the log lines of each call site, so that no client can cause one line per packet. `[pure]`
//!
//! The newest line above the limit waits for its turn and reports how many were dropped. The end of a flood is
//! therefore always logged.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use super::line::Line;
use crate::sys::token_bucket::TokenBucket;

/// Refill rate of the token buckets. One token stands for one millisecond.
const MS_PER_SECOND: u64 = 1000;

/// Returns how many lines a call site may write at once, and the milliseconds per line after that.
fn limit(level: &str) -> (u64, u64) {
    match level {
        "ERROR" | "WARN" => (20, 10_000),
        "INFO" => (100, 1000),
        _ => (1000, 10),
    }
}

struct CallSite {
    bucket: TokenBucket,
    line_ms: u64,
    waiting: Option<Line>,
}

impl CallSite {
    fn take_if_due(&mut self, now: Duration) -> Option<Line> {
        self.bucket.refill(now);
        let line = self.waiting.take_if(|_| self.bucket.wait(self.line_ms).is_zero())?;
        self.bucket.take(self.line_ms);
        Some(line)
    }
}

/// One rate limiter per log statement. The map is bounded by the number of log statements in the program.
pub struct RateLimit<Id>(HashMap<Id, CallSite>);

impl<Id: Hash + Eq> RateLimit<Id> {
    pub fn new() -> Self {
        Self(HashMap::new())
    }

    /// Returns `line` if its call site is within the rate limit. Otherwise holds it back, and drops the line held
    /// before.
    pub fn admit(&mut self, id: Id, mut line: Line, now: Duration) -> Option<Line> {
        let site = self.0.entry(id).or_insert_with(|| {
            let (burst, line_ms) = limit(line.level);
            CallSite { bucket: TokenBucket::with_burst(MS_PER_SECOND, burst * line_ms, now), line_ms, waiting: None }
        });
        line.left_out = site.waiting.as_ref().map_or(0, |dropped| dropped.left_out + 1);
        site.waiting = Some(line);
        site.take_if_due(now)
    }

    /// Removes and returns the waiting lines that may be written now.
    pub fn take_due(&mut self, now: Duration) -> Vec<Line> {
        self.0.values_mut().filter_map(|site| site.take_if_due(now)).collect()
    }

    pub fn has_waiting(&self) -> bool {
        self.0.values().any(|site| site.waiting.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(number: u64) -> Line {
        Line { time: number.to_string(), level: "WARN", target: "edge", fields: Vec::new(), left_out: 0 }
    }

    #[test]
    fn log_rate_limit_summarizes_flood_and_spares_other_call_sites() {
        let mut limit = RateLimit::new();
        assert_eq!((0..1000).filter_map(|n| limit.admit("flood", line(n), Duration::ZERO)).count(), 20);
        assert!(limit.admit("other", line(0), Duration::ZERO).is_some());
        assert!(limit.take_due(Duration::from_secs(9)).is_empty() && limit.has_waiting());
        let due = limit.take_due(Duration::from_secs(10));
        assert_eq!((due.len(), due[0].time.as_str(), due[0].left_out), (1, "999", 979));
        assert!(!limit.has_waiting());
    }

    #[test]
    fn lasting_log_flood_emits_one_counted_line_every_ten_seconds() {
        let mut limit = RateLimit::new();
        let lines: Vec<Line> = (0..=3600).filter_map(|n| limit.admit((), line(n), Duration::from_secs(n))).collect();
        assert_eq!(lines.len(), 20 + 360);
        assert_eq!(lines.iter().map(|line| line.left_out + 1).sum::<u64>(), 3601);
    }
}
