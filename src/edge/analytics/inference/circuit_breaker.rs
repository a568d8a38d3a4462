//! Circuit breaker that skips a slow model for a while, so that events do not wait for scores that will be late.
//! `[pure]`

use std::time::{Duration, Instant};

/// Number of consecutive inference timeouts after which the circuit breaker opens.
const LATE_MAX: u32 = 3;

/// Initial time for which the circuit breaker stays open before it allows a probe request. It doubles after each failed
/// probe, up to [`COOLDOWN_MAX`].
const COOLDOWN_MIN: Duration = Duration::from_secs(1);
const COOLDOWN_MAX: Duration = Duration::from_secs(30);

/// Circuit breaker for one model version. The instants passed to it must be monotonic.
#[derive(Debug)]
pub struct CircuitBreaker {
    /// Incremented whenever the circuit opens or a probe starts, so that results of earlier requests are ignored.
    generation: u64,
    consecutive_late: u32,
    cooldown: Duration,
    open_until: Option<Instant>,
}

/// Permission for one request to the model. Pass it to [`CircuitBreaker::record`] with the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BreakerTicket(u64);

impl Default for CircuitBreaker {
    fn default() -> Self {
        Self { generation: 0, consecutive_late: 0, cooldown: COOLDOWN_MIN, open_until: None }
    }
}

impl CircuitBreaker {
    /// Returns a ticket if the model may be called now, or `None` while the circuit is open.
    pub fn try_acquire(&mut self, now: Instant) -> Option<BreakerTicket> {
        if let Some(until) = self.open_until {
            if now < until {
                return None;
            }
            // This request is the probe. Keep the circuit open for others, but only for one more cooldown.
            self.open_until = Some(now + self.cooldown);
            self.generation += 1;
        }
        Some(BreakerTicket(self.generation))
    }

    /// Records whether a request finished in time. Returns `true` if this result opens the circuit.
    pub fn record(&mut self, ticket: BreakerTicket, in_time: bool, now: Instant) -> bool {
        if ticket.0 != self.generation {
            return false;
        }
        if in_time {
            self.consecutive_late = 0;
            self.cooldown = COOLDOWN_MIN;
            self.open_until = None;
            return false;
        }
        self.consecutive_late += 1;
        if self.open_until.is_none() && self.consecutive_late < LATE_MAX {
            return false;
        }
        // After a failed probe, the cooldown counts from the probe's request, not from its late result.
        self.open_until.get_or_insert(now + self.cooldown);
        self.consecutive_late = 0;
        self.cooldown = (self.cooldown * 2).min(COOLDOWN_MAX);
        self.generation += 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn circuit_breaker_opens_after_three_timeouts_and_closes_on_success() {
        let mut breaker = CircuitBreaker::default();
        let mut now = Instant::now();
        let many: Vec<BreakerTicket> = (0..9).map(|_| breaker.try_acquire(now).unwrap()).collect();
        assert_eq!(
            many.iter().filter(|asked| breaker.record(**asked, false, now)).count(),
            1,
            "one rest for all of them"
        );
        assert_eq!(breaker.try_acquire(now), None);
        now += COOLDOWN_MIN;
        let first = breaker.try_acquire(now).unwrap();
        assert_eq!(breaker.try_acquire(now), None, "one is enough to find out");
        assert!(breaker.record(first, false, now));
        assert_eq!(breaker.try_acquire(now + COOLDOWN_MIN), None, "the next rest is longer");
        now += COOLDOWN_MIN * 2;
        let second = breaker.try_acquire(now).unwrap();
        assert!(!breaker.record(second, true, now));
        assert!(breaker.try_acquire(now).is_some() && breaker.try_acquire(now).is_some());
    }

    #[test]
    fn circuit_breaker_tolerates_isolated_timeouts() {
        let mut breaker = CircuitBreaker::default();
        let now = Instant::now();
        for _ in 0..100 {
            for in_time in [false, false, true] {
                let asked = breaker.try_acquire(now).unwrap();
                assert!(!breaker.record(asked, in_time, now));
            }
        }
    }

    #[test]
    fn model_circuit_breaker_retries_within_maximum_cooldown_despite_late_results() {
        let mut breaker = CircuitBreaker::default();
        let mut now = Instant::now();
        let first: Vec<BreakerTicket> = (0..LATE_MAX).map(|_| breaker.try_acquire(now).unwrap()).collect();
        assert!(first.into_iter().any(|asked| breaker.record(asked, false, now)));
        for _ in 0..10 {
            now += COOLDOWN_MAX;
            let asked = breaker.try_acquire(now).unwrap();
            breaker.record(asked, false, now + COOLDOWN_MIN / 2);
        }
        assert!(breaker.try_acquire(now + COOLDOWN_MAX).is_some());
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(2_000))]

        /// A model is always retried within the maximum backoff, and at most once per second while it stays too slow.
        #[test]
        fn circuit_breaker_always_retries_within_maximum_cooldown(
            steps in prop::collection::vec((0_u64..40_000, any::<bool>(), any::<bool>()), 1..60),
        ) {
            let mut breaker = CircuitBreaker::default();
            let mut now = Instant::now();
            let mut waiting = Vec::new();
            let mut refused_since: Option<Instant> = None;
            for (pause, tells, in_time) in steps {
                now += Duration::from_millis(pause);
                match breaker.try_acquire(now) {
                    Some(asked) => {
                        refused_since = None;
                        waiting.push(asked);
                    }
                    None => {
                        let since = *refused_since.get_or_insert(now);
                        prop_assert!(now - since < COOLDOWN_MAX);
                    }
                }
                if tells && !waiting.is_empty() {
                    let asked = waiting.remove(0);
                    breaker.record(asked, in_time, now);
                }
            }
        }
    }
}
