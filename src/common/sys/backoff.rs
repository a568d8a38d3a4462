//! Retry delays: capped exponential backoff with jitter. A gateway's links use `net::Outage` instead. `[pure]`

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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(crate::cases!(256))]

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
}
