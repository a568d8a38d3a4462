//! Limits the rate of requests to join or renew. `[pure]`
//!
//! Many gateways share a carrier's address with strangers. A request is therefore charged by what it proves, and each
//! kind has its own buckets.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use tidegate_common::security::login_throttle;
use tidegate_common::sys::token_bucket::TokenBucket;
use tidegate_fleet::artifact::KeyId;

/// Number of buckets per kind. Clients are hashed into them, so the tables need no cleanup.
const BUCKETS: usize = 4096;

struct Rate {
    per_second: u64,
    burst: u64,
}

const RENEWALS: Rate = Rate { per_second: 2, burst: 20 };
const JOINS: Rate = Rate { per_second: 20, burst: 500 };
const REFUSALS: Rate = Rate { per_second: 1, burst: 20 };

/// The sender of a request, by what it has proved.
#[derive(Clone, Copy, Debug)]
pub enum Client {
    Registered(KeyId),
    /// A new key with a valid join token, or with the receipt of an earlier registration.
    Invited(IpAddr),
    Stranger(IpAddr),
}

pub struct RateLimits {
    renewals: Vec<TokenBucket>,
    joins: Vec<TokenBucket>,
    refusals: Vec<TokenBucket>,
    hashes: RandomState,
}

impl RateLimits {
    pub fn new(hashes: RandomState) -> Self {
        let table = |rate: Rate| vec![TokenBucket::with_burst(rate.per_second, rate.burst, Duration::ZERO); BUCKETS];
        Self { renewals: table(RENEWALS), joins: table(JOINS), refusals: table(REFUSALS), hashes }
    }

    /// Counts a request, or returns how long the client must wait. `now` is the time since a fixed instant.
    pub fn charge(&mut self, client: Client, now: Duration) -> Result<(), Duration> {
        let bucket = match client {
            Client::Registered(key) => &mut self.renewals[slot(&self.hashes, key)],
            Client::Invited(from) => &mut self.joins[slot(&self.hashes, login_throttle::source(from))],
            Client::Stranger(from) => &mut self.refusals[slot(&self.hashes, login_throttle::source(from))],
        };
        bucket.refill(now);
        let wait = bucket.wait(1);
        if !wait.is_zero() {
            return Err(wait);
        }
        bucket.take(1);
        Ok(())
    }
}

fn slot(hashes: &RandomState, client: impl Hash) -> usize {
    (hashes.hash_one(client) % BUCKETS as u64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_do_not_slow_down_gateways_at_their_address() {
        let mut limits = RateLimits::new(RandomState::new());
        let from = IpAddr::from([192, 0, 2, 1]);
        let mut admitted =
            |client, s| (0..1000).filter(|_| limits.charge(client, Duration::from_secs(s)).is_ok()).count();
        assert_eq!((admitted(Client::Stranger(from), 0), admitted(Client::Stranger(from), 1)), (20, 1));
        assert_eq!(admitted(Client::Invited(from), 1), 500);
        assert_eq!(admitted(Client::Registered(KeyId::parse("0123456789abcdef").unwrap()), 1), 20);
    }
}
