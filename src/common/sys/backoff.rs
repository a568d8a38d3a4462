//! Retry delays: capped exponential backoff with jitter, and purely random delays. [pure]

use std::time::Duration;

const FIRST_MS: u64 = 200;

/// Maximum retry delay, which bounds how long it takes to notice that a broker is back.
const LONGEST_MS: u64 = 10_000;

/// Exponential backoff based on the number of consecutive failures.
#[derive(Clone, Copy, Debug, Default)]
pub struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Records a failure and returns the retry delay. `random` picks a point between 50% and 100% of the nominal delay.
    pub fn after_failure(&mut self, random: u64) -> Duration {
        let nominal_ms = FIRST_MS.saturating_mul(1 << self.failures.min(20)).min(LONGEST_MS);
        self.failures = self.failures.saturating_add(1);
        Duration::from_millis(nominal_ms / 2 + random % (nominal_ms / 2 + 1))
    }

    /// Resets the delay to its initial value after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Generates random delays, so that a thousand gateways do not reconnect at the same moment.
#[derive(Clone, Copy, Debug)]
pub struct Jitter(u64);

impl Jitter {
    pub fn new(seed: u64) -> Self {
        Self(seed | 1)
    }

    /// Returns 64 pseudo-random bits (xorshift, which is good enough for delays).
    pub fn bits(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    /// Returns a random delay between `max / 8` and `max`.
    ///
    /// The delay does not grow, because attempts are cheap and the goal is to resume quickly once the link is back.
    pub fn up_to(&mut self, max: Duration) -> Duration {
        let share = (self.bits() % 1024) as f64 / 1024.0;
        max.mul_f64(0.125 + 0.875 * share)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn backoff_grows_to_its_cap_and_resets(random in any::<u64>(), failures in 1usize..200) {
            let mut backoff = Backoff::default();
            prop_assert!(backoff.after_failure(random) <= Duration::from_millis(FIRST_MS));
            let last = (0..failures).map(|_| backoff.after_failure(random)).last().unwrap();
            prop_assert!(last <= Duration::from_millis(LONGEST_MS));
            if failures > 10 {
                prop_assert!(last >= Duration::from_millis(LONGEST_MS / 2));
            }
            backoff.reset();
            prop_assert!(backoff.after_failure(random) <= Duration::from_millis(FIRST_MS));
        }
    }

    #[test]
    fn jittered_delays_vary_within_their_bounds() {
        let mut jitter = Jitter::new(7);
        let most = Duration::from_millis(800);
        let waits: Vec<_> = (0..1000).map(|_| jitter.up_to(most)).collect();
        assert!(waits.iter().all(|w| *w <= most && *w >= most / 8));
        assert!(waits.iter().any(|w| *w > most / 2) && waits.iter().any(|w| *w < most / 2));
    }
}
