//! Suppresses repeated log lines, so that an operation that is retried for weeks does not flood the log.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Interval at which a persistent problem is logged again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(3600);

/// Time without a recurrence after which a repeated error counts as new and is logged again.
const QUIET_PERIOD: Duration = Duration::from_secs(600);

/// Maximum number of distinct messages logged per repeat interval, because an error text may differ on every attempt.
const LINES_MAX: usize = 16;

/// Remembers the messages recently logged about one operation, so that repeats can be suppressed.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<Vec<LoggedLine>>);

#[derive(Debug)]
struct LoggedLine {
    line: String,
    logged_at: Instant,
    /// The last time the message occurred, whether or not it was logged.
    last_seen: Instant,
}

impl LogThrottle {
    /// Returns whether `line` should be logged now, and if so records it as logged.
    pub fn should_log(&self, line: &str) -> bool {
        self.should_log_at(Instant::now(), line)
    }

    fn should_log_at(&self, now: Instant, line: &str) -> bool {
        let mut logged = self.0.lock();
        logged.retain(|known| now.duration_since(known.logged_at) < REPEAT_INTERVAL);
        if let Some(known) = logged.iter_mut().find(|known| known.line == line) {
            let had_stopped = now.duration_since(known.last_seen) >= QUIET_PERIOD;
            known.last_seen = now;
            known.logged_at = if had_stopped { now } else { known.logged_at };
            return had_stopped;
        }
        let has_capacity = logged.len() < LINES_MAX;
        if has_capacity {
            logged.push(LoggedLine { line: line.to_owned(), logged_at: now, last_seen: now });
        }
        has_capacity
    }

    /// Clears the history after a recovery, so that the next failure is logged immediately.
    pub fn reset(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_throttle_limits_lasting_error_despite_changing_text() {
        let (news, begin) = (LogThrottle::default(), Instant::now());
        let lines = |hour: u64, word: &dyn Fn(u64) -> String| {
            let at = |second| begin + Duration::from_secs(hour * 3600 + second);
            (0..3600).filter(|second| news.should_log_at(at(*second), &word(*second))).count()
        };
        assert_eq!(lines(0, &|second| format!("address {}", second % 2)), 2);
        assert_eq!(lines(1, &|second| format!("address {}", second % 2)), 2);
        assert_eq!(lines(2, &|second| format!("entry {second}")), LINES_MAX);
        news.reset();
        assert!(news.should_log_at(begin + 3 * REPEAT_INTERVAL, "address 0"));
    }

    #[test]
    fn log_throttle_logs_error_again_after_recovery() {
        let (news, begin) = (LogThrottle::default(), Instant::now());
        let minutes =
            [0, 1, 9, 18, 30, 31].map(|minute| news.should_log_at(begin + Duration::from_secs(minute * 60), "full"));
        assert_eq!(minutes, [true, false, false, false, true, false]);
    }
}
