//! Extends the time limits of a connection by what its link needs. `[pure]`
//!
//! The fixed limits suit an ordinary link, where they find a dead connection quickly. A mobile network can take seconds
//! for each round trip, and TCP then needs several of them to repair one loss. No answer can come either while the
//! request still waits for a slow line. So each wait for the other end gets the [`Grace`] of its connection.

use std::time::{Duration, Instant};

/// TCP doubles its timeout at each loss, so this many of them cover two losses in a row and the answer.
const TIMEOUTS_ALLOWED: u32 = 4;

/// The delay that the fixed limits already allow for.
const ORDINARY_DELAY: Duration = Duration::from_secs(2);

const SLACK_MAX: Duration = Duration::from_secs(120);

/// The longest wait behind a backlog. An event of 1 MiB needs 20 minutes with a round trip of 8 s and 5% loss.
const BACKLOG_WAIT_MAX: Duration = Duration::from_secs(3600);

/// The additional time that a link needs. The default adds none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Grace {
    /// Time for the link's delay and losses. It is zero on an ordinary link.
    pub slack: Duration,
    /// The time until which the link is known to be busy with bytes that were written earlier.
    pub busy_until: Option<Instant>,
}

impl Grace {
    /// Returns the slack for TCP's smoothed round trip and its variation (RFC 6298, section 2).
    pub(super) fn slack_for(round_trip: Duration, variation: Duration) -> Duration {
        let retransmission_timeout = round_trip + 4 * variation;
        (TIMEOUTS_ALLOWED * retransmission_timeout).saturating_sub(ORDINARY_DELAY).min(SLACK_MAX)
    }

    /// Returns the time until which to wait for an answer that an ordinary link would have brought by `due`.
    pub fn extend(&self, due: Instant) -> Instant {
        let sent = self.busy_until.map_or(due, |until| until.clamp(due, due + BACKLOG_WAIT_MAX));
        sent + self.slack
    }

    /// Returns the grace that is enough for both connections.
    pub fn union(self, other: Self) -> Self {
        Self { slack: self.slack.max(other.slack), busy_until: self.busy_until.max(other.busy_until) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_link_gets_slack() {
        let slack = |round_trip_ms, variation_ms| {
            Grace::slack_for(Duration::from_millis(round_trip_ms), Duration::from_millis(variation_ms))
        };
        assert_eq!(slack(150, 75), Duration::ZERO);
        assert_eq!(slack(8000, 250), Duration::from_secs(34));
        assert_eq!(slack(600_000, 0), SLACK_MAX);
    }

    #[test]
    fn backlog_extends_a_wait_up_to_a_limit() {
        let start = Instant::now();
        let due = start + Duration::from_secs(10);
        let slack = Duration::from_secs(3);
        let extended = |busy_s| Grace { slack, busy_until: Some(start + Duration::from_secs(busy_s)) }.extend(due);
        assert_eq!(Grace::default().extend(due), due);
        assert_eq!(extended(1), due + slack);
        assert_eq!(extended(60), start + Duration::from_secs(63));
        assert_eq!(extended(86_400), due + BACKLOG_WAIT_MAX + slack);
    }
}
