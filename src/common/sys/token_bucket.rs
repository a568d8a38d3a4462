//! Token bucket rate limiter. `[pure]`
//!
//! A request for more tokens than the capacity waits until the bucket is full and then takes the level below zero. This
//! allows large batches while preserving the average rate.

use std::time::Duration;

/// Fixed-point scale: tokens are counted in billionths, so that the refill for any number of nanoseconds is an exact
/// integer.
const PARTS: i128 = 1_000_000_000;

/// A token bucket rate limiter. Times are durations since an arbitrary fixed instant.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    /// Refill rate in tokens per second; 0 means unlimited.
    rate: u64,
    /// Capacity in tokens, including reserved tokens.
    burst: u64,
    reserved: u64,
    /// Available tokens, in billionths of a token. Negative if a request took more tokens than were available.
    level: i128,
    refilled_at: Duration,
}

impl TokenBucket {
    /// Creates a full bucket whose capacity is one second of `rate`.
    pub fn new(rate: u64, now: Duration) -> Self {
        Self::with_burst(rate, rate, now)
    }

    /// Creates a full bucket with a capacity of `burst` tokens.
    pub fn with_burst(rate: u64, burst: u64, now: Duration) -> Self {
        Self { rate, burst, reserved: 0, level: i128::from(burst) * PARTS, refilled_at: now }
    }

    fn level_max(&self) -> i128 {
        i128::from(self.burst.saturating_sub(self.reserved)) * PARTS
    }

    pub fn refill(&mut self, now: Duration) {
        // If time stands still or goes backward, the level stays unchanged.
        let elapsed_ns = now.saturating_sub(self.refilled_at).as_nanos();
        let gained = i128::try_from(elapsed_ns).unwrap_or(i128::MAX).saturating_mul(i128::from(self.rate));
        self.level = self.level.saturating_add(gained).min(self.level_max());
        self.refilled_at = self.refilled_at.max(now);
    }

    /// Returns the time until `tokens` can be taken, or zero if they are available. Call [`Self::refill`] first.
    pub fn wait(&self, tokens: u64) -> Duration {
        if self.rate == 0 {
            return Duration::ZERO;
        }
        let missing = i128::from(tokens.min(self.burst)) * PARTS - self.level;
        let nanos = (missing.max(0) + i128::from(self.rate) - 1) / i128::from(self.rate);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Takes `tokens` unconditionally, even if the level becomes negative.
    pub fn take(&mut self, tokens: u64) {
        if self.rate > 0 {
            self.level -= i128::from(tokens) * PARTS;
        }
    }

    /// Reserves `tokens` for a message whose size is not known yet. [`Self::finish_reservation`] ends the reservation.
    pub fn reserve(&mut self, tokens: u64) {
        self.take(tokens);
        self.reserved += tokens;
    }

    /// Ends a reservation of `reserved` tokens and charges `used` tokens instead, which may be more.
    pub fn finish_reservation(&mut self, reserved: u64, used: u64) {
        self.reserved = self.reserved.saturating_sub(reserved);
        self.level = (self.level + (i128::from(reserved) - i128::from(used)) * PARTS).min(self.level_max());
    }

    pub fn reserved(&self) -> u64 {
        self.reserved
    }

    pub fn burst(&self) -> u64 {
        self.burst
    }

    pub fn is_full(&self) -> bool {
        self.level >= self.level_max()
    }

    /// Returns the refill rate in tokens per second; 0 means unlimited.
    pub fn rate(&self) -> u64 {
        self.rate
    }
}
