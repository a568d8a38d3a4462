//! Slows down password guessing with an exponential lockout per client address and user name. `[pure]`
//!
//! IPv6 addresses are grouped by /64 prefix, because a single host or home network controls an entire /64.

use core::net::{IpAddr, Ipv6Addr};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// Maximum number of tracked pairs of address and name, a few hundred bytes each. Beyond that, the oldest is evicted.
const RECORDS_MAX: usize = 65_536;

/// Duration of the first lockout, which doubles with each further failure.
const WAIT_MIN: Duration = Duration::from_secs(1);

/// Returns the address under which a client is tracked: the IPv4 address, or the /64 prefix for IPv6.
pub fn source(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(v6) => {
            let mut octets = v6.octets();
            octets[8..].fill(0);
            IpAddr::V6(Ipv6Addr::from(octets))
        }
        v4 @ IpAddr::V4(_) => v4,
    }
}

/// A client's [`source`], and a hash of the name that it claims.
type Key = (IpAddr, u64);

#[derive(Clone, Copy, Debug)]
struct FailureRecord {
    failures: u32,
    until: Duration,
    /// Time of the last failure, plus a counter that makes the value unique as a sort key.
    age: (Duration, u64),
}

/// Tracks failed logins per address and name, so that one wrong client does not lock out others at its address.
///
/// Names are hashes. Times are durations since an arbitrary fixed instant.
#[derive(Debug)]
pub struct LoginThrottle {
    after: u32,
    wait_max: Duration,
    capacity: usize,
    records: HashMap<Key, FailureRecord>,
    /// The keys ordered by last failure, oldest first.
    order: BTreeMap<(Duration, u64), Key>,
    next: u64,
}

impl LoginThrottle {
    /// Creates a throttle that locks a client out for one second after `after` failures. Each further failure doubles
    /// the lockout, up to `wait_max`.
    pub fn new(after: u32, wait_max: Duration) -> Self {
        Self::bounded(after, wait_max, RECORDS_MAX)
    }

    fn bounded(after: u32, wait_max: Duration, capacity: usize) -> Self {
        let records = HashMap::new();
        let order = BTreeMap::new();
        Self { after: after.max(1), wait_max, capacity, records, order, next: 0 }
    }

    /// Returns the remaining lockout of `name` at `address`, or `None` if it may attempt a login.
    pub fn wait(&self, address: IpAddr, name: u64, now: Duration) -> Option<Duration> {
        let left = self.records.get(&(source(address), name))?.until.saturating_sub(now);
        (!left.is_zero()).then_some(left)
    }

    /// Records a failed login and returns the resulting lockout, if any.
    pub fn failed(&mut self, address: IpAddr, name: u64, now: Duration) -> Option<Duration> {
        let key = (source(address), name);
        let earlier = self.remove(key);
        // Reset the count after a quiet period as long as the longest lockout, so that old typos do not add up.
        let earlier = earlier.filter(|r| now.saturating_sub(r.until.max(r.age.0)) < self.wait_max);
        let failures = earlier.map_or(1, |r| r.failures.saturating_add(1));
        let wait = match failures.checked_sub(self.after) {
            None => Duration::ZERO,
            Some(more) => WAIT_MIN.saturating_mul(1_u32.checked_shl(more).unwrap_or(u32::MAX)).min(self.wait_max),
        };
        let until = earlier.map_or(Duration::ZERO, |r| r.until).max(now.saturating_add(wait));
        if self.records.len() >= self.capacity
            && let Some((_, oldest)) = self.order.pop_first()
        {
            self.records.remove(&oldest);
        }
        self.next += 1;
        let age = (now, self.next);
        self.records.insert(key, FailureRecord { failures, until, age });
        self.order.insert(age, key);
        self.wait(address, name, now)
    }

    /// Clears the failures of `name` at `address` after a successful login.
    pub fn succeeded(&mut self, address: IpAddr, name: u64) {
        self.remove((source(address), name));
    }

    /// Returns the number of pairs of address and name with recorded failures.
    #[cfg(test)]
    fn tracked(&self) -> usize {
        self.records.len()
    }

    fn remove(&mut self, key: Key) -> Option<FailureRecord> {
        let record = self.records.remove(&key)?;
        self.order.remove(&record.age);
        Some(record)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Identity for tests in which the identity does not matter.
    const ME: u64 = 7;

    fn v4(n: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, n])
    }

    const fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn login_delay_doubles_up_to_cap_and_resets_on_success() {
        let mut t = LoginThrottle::new(3, s(10));
        assert_eq!((t.failed(v4(1), ME, s(0)), t.failed(v4(1), ME, s(0)), t.wait(v4(1), ME, s(0))), (None, None, None));
        let mut now = s(0);
        for expected in [1, 2, 4, 8, 10, 10] {
            assert_eq!(t.failed(v4(1), ME, now), Some(s(expected)));
            assert_eq!(t.wait(v4(2), ME, now), None, "only the one");
            now += s(expected);
            assert_eq!(t.wait(v4(1), ME, now), None);
        }
        t.succeeded(v4(1), ME);
        assert_eq!((t.failed(v4(1), ME, now), t.tracked()), (None, 1));
    }

    #[test]
    fn successful_login_does_not_reset_failures_of_another_name() {
        let mut t = LoginThrottle::new(3, s(10));
        t.failed(v4(1), 1, s(0));
        t.succeeded(v4(1), 2);
        t.failed(v4(1), 1, s(0));
        t.succeeded(v4(1), 2);
        assert_eq!(t.failed(v4(1), 1, s(0)), Some(s(1)));
        t.succeeded(v4(1), 1);
        assert_eq!(t.tracked(), 0, "its own forgives");
    }

    #[test]
    fn login_lockout_spares_other_names_at_same_address() {
        let mut t = LoginThrottle::new(1, s(10));
        assert_eq!(t.failed(v4(1), 1, s(0)), Some(s(1)));
        assert_eq!(t.wait(v4(1), 2, s(0)), None);
    }

    #[test]
    fn old_login_failures_expire() {
        let mut t = LoginThrottle::new(2, s(10));
        t.failed(v4(1), ME, s(0));
        assert_eq!(t.failed(v4(1), ME, s(10)), None);
        assert_eq!(t.failed(v4(1), ME, s(11)), Some(s(1)));
    }

    #[test]
    fn login_throttle_groups_ipv6_networks_and_unmaps_ipv4_addresses() {
        let at = |text: &str| source(text.parse().unwrap());
        assert_eq!(at("2001:db8:1:2::1"), at("2001:db8:1:2:ffff::9"));
        assert_ne!(at("2001:db8:1:2::1"), at("2001:db8:1:3::1"));
        assert_eq!(at("::ffff:10.0.0.1"), v4(1));
    }

    #[test]
    fn login_throttle_table_is_bounded_and_evicts_oldest() {
        let mut t = LoginThrottle::bounded(1, s(300), 2);
        for n in 1..=3 {
            t.failed(v4(n), ME, s(u64::from(n)));
        }
        assert_eq!(t.tracked(), 2);
        assert_eq!(t.wait(v4(1), ME, s(3)), None);
        assert!(t.wait(v4(3), ME, s(3)).is_some());
    }

    proptest! {
        #![proptest_config(crate::cases!(2048))]

        /// For any call sequence, the throttle stays bounded and consistent, and allows no more attempts than its
        /// delays permit.
        #[test]
        fn login_throttle_bounds_attempts_for_any_call_sequence(
            steps in proptest::collection::vec((0_u8..4, 0_u64..4, any::<bool>(), 0_u64..3), 1..200),
        ) {
            let (after, most) = (3, s(16));
            let mut t = LoginThrottle::bounded(after, most, 9);
            let mut now = Duration::ZERO;
            // Each pair of address and name has its own model: (failures, until, last).
            let mut model: HashMap<(u8, u64), (u32, Duration, Duration)> = HashMap::new();
            for (who, pause, good, name) in steps {
                now += s(pause);
                let who = who % 3;
                let expected = model.get(&(who, name)).map(|m| m.1.saturating_sub(now)).filter(|w| !w.is_zero());
                prop_assert_eq!(t.wait(v4(who), name, now), expected);
                if good {
                    t.succeeded(v4(who), name);
                    model.remove(&(who, name));
                } else {
                    let old = model.get(&(who, name)).copied().filter(|m| now.saturating_sub(m.1.max(m.2)) < most);
                    let failures = old.as_ref().map_or(1, |m| m.0 + 1);
                    let wait = if failures < after { s(0) } else { s(1 << (failures - after).min(20)).min(most) };
                    let until = old.as_ref().map_or(s(0), |m| m.1).max(now + wait);
                    t.failed(v4(who), name, now);
                    model.insert((who, name), (failures, until, now));
                }
                prop_assert!(t.tracked() <= 9 && t.tracked() == t.order.len());
            }
        }
    }
}
