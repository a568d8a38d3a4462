//! Slows down password guessing with an exponential lockout per client address. [pure]
//!
//! IPv6 addresses are grouped by /64 prefix, because a single host or home network controls an entire /64.

use core::net::{IpAddr, Ipv6Addr};
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

/// Maximum number of tracked addresses, about 6 MB at 100 bytes each. Beyond that, the oldest entry is evicted.
pub const ADDRESSES_MAX: usize = 65_536;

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

#[derive(Clone, Copy, Debug)]
struct FailureRecord {
    failures: u32,
    /// The account that the failed logins were for, or `None` if they were for several accounts.
    identity: Option<u64>,
    until: Duration,
    /// Time of the last failure, plus a counter that makes the value unique as a sort key.
    age: (Duration, u64),
}

/// Tracks failed logins per address. Times are durations since an arbitrary fixed instant.
#[derive(Debug)]
pub struct LoginThrottle {
    after: u32,
    wait_max: Duration,
    capacity: usize,
    records: HashMap<IpAddr, FailureRecord>,
    /// The tracked addresses ordered by last failure, oldest first.
    order: BTreeMap<(Duration, u64), IpAddr>,
    next: u64,
}

impl LoginThrottle {
    /// Creates a throttle that locks an address out for one second after `after` failures. Each further failure doubles
    /// the lockout, up to `wait_max`.
    pub fn new(after: u32, wait_max: Duration) -> Self {
        Self::bounded(after, wait_max, ADDRESSES_MAX)
    }

    fn bounded(after: u32, wait_max: Duration, capacity: usize) -> Self {
        let (records, order) = (HashMap::new(), BTreeMap::new());
        Self { after: after.max(1), wait_max, capacity, records, order, next: 0 }
    }

    /// Returns the remaining lockout of `address`, or `None` if it may attempt a login.
    pub fn wait(&self, address: IpAddr, now: Duration) -> Option<Duration> {
        let left = self.records.get(&source(address))?.until.saturating_sub(now);
        (!left.is_zero()).then_some(left)
    }

    /// Records a failed login for `claimed_identity` and returns the resulting lockout, if any.
    pub fn failed(&mut self, address: IpAddr, claimed_identity: u64, now: Duration) -> Option<Duration> {
        let source = source(address);
        let earlier = self.remove(source);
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
        let identity =
            earlier.map_or(Some(claimed_identity), |r| r.identity.filter(|other| *other == claimed_identity));
        self.records.insert(source, FailureRecord { failures, identity, until, age });
        self.order.insert(age, source);
        self.wait(address, now)
    }

    /// Clears the failures of `address` after a successful login, but only if all of them were for the same identity.
    ///
    /// Otherwise an attacker could use one valid password to reset the counter while guessing another.
    pub fn succeeded(&mut self, address: IpAddr, identity: u64) {
        let source = source(address);
        if self.records.get(&source).is_some_and(|record| record.identity == Some(identity)) {
            self.remove(source);
        }
    }

    /// Returns the number of addresses with recorded failures.
    pub fn addresses(&self) -> usize {
        self.records.len()
    }

    fn remove(&mut self, source: IpAddr) -> Option<FailureRecord> {
        let record = self.records.remove(&source)?;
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
    fn waits_double_up_to_the_longest_and_success_forgives() {
        let mut t = LoginThrottle::new(3, s(10));
        assert_eq!((t.failed(v4(1), ME, s(0)), t.failed(v4(1), ME, s(0)), t.wait(v4(1), s(0))), (None, None, None));
        let mut now = s(0);
        for expected in [1, 2, 4, 8, 10, 10] {
            assert_eq!(t.failed(v4(1), ME, now), Some(s(expected)));
            assert_eq!(t.wait(v4(2), now), None, "only the one");
            now += s(expected);
            assert_eq!(t.wait(v4(1), now), None);
        }
        t.succeeded(v4(1), ME);
        assert_eq!((t.failed(v4(1), ME, now), t.addresses()), (None, 1));
    }

    #[test]
    fn one_right_password_does_not_help_to_guess_another() {
        let mut t = LoginThrottle::new(3, s(10));
        t.failed(v4(1), 1, s(0));
        t.succeeded(v4(1), 2);
        t.failed(v4(1), 1, s(0));
        t.succeeded(v4(1), 2);
        assert_eq!(t.failed(v4(1), 1, s(0)), Some(s(1)));
        t.succeeded(v4(1), 1);
        assert_eq!(t.addresses(), 0, "its own forgives");
        t.failed(v4(1), 1, s(0));
        t.failed(v4(1), 2, s(0));
        t.succeeded(v4(1), 2);
        t.succeeded(v4(1), 1);
        assert_eq!(t.failed(v4(1), 3, s(0)), Some(s(1)), "different names: nobody's own");
    }

    #[test]
    fn old_failures_are_forgotten() {
        let mut t = LoginThrottle::new(2, s(10));
        t.failed(v4(1), ME, s(0));
        assert_eq!(t.failed(v4(1), ME, s(10)), None);
        assert_eq!(t.failed(v4(1), ME, s(11)), Some(s(1)));
    }

    #[test]
    fn an_ipv6_network_is_one_source_and_a_mapped_ipv4_address_is_ipv4() {
        let at = |text: &str| source(text.parse().unwrap());
        assert_eq!(at("2001:db8:1:2::1"), at("2001:db8:1:2:ffff::9"));
        assert_ne!(at("2001:db8:1:2::1"), at("2001:db8:1:3::1"));
        assert_eq!(at("::ffff:10.0.0.1"), v4(1));
    }

    #[test]
    fn the_table_is_bounded_and_loses_the_oldest() {
        let mut t = LoginThrottle::bounded(1, s(300), 2);
        for n in 1..=3 {
            t.failed(v4(n), ME, s(u64::from(n)));
        }
        assert_eq!(t.addresses(), 2);
        assert_eq!(t.wait(v4(1), s(3)), None);
        assert!(t.wait(v4(3), s(3)).is_some());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2048))]

        /// For any call sequence, the throttle stays bounded and consistent, and allows no more attempts than its
        /// delays permit.
        #[test]
        fn guesses_are_few(
            steps in proptest::collection::vec((0_u8..4, 0_u64..4, any::<bool>(), 0_u64..3), 1..200),
        ) {
            let (after, most) = (3, s(16));
            let mut t = LoginThrottle::bounded(after, most, 3);
            let mut now = Duration::ZERO;
            // Only the newest entries are kept, so each address is compared with its own model: (failures, until, last,
            // names).
            type Model = (u32, Duration, Duration, Vec<u64>);
            let mut model: HashMap<u8, Model> = HashMap::new();
            for (who, pause, good, name) in steps {
                now += s(pause);
                let who = who % 3;
                let expected = model.get(&who).map(|m| m.1.saturating_sub(now)).filter(|w| !w.is_zero());
                prop_assert_eq!(t.wait(v4(who), now), expected);
                if good {
                    t.succeeded(v4(who), name);
                    if model.get(&who).is_some_and(|m| m.3.iter().all(|n| *n == name)) {
                        model.remove(&who);
                    }
                } else {
                    let old = model.get(&who).cloned().filter(|m| now.saturating_sub(m.1.max(m.2)) < most);
                    let failures = old.as_ref().map_or(1, |m| m.0 + 1);
                    let wait = if failures < after { s(0) } else { s(1 << (failures - after).min(20)).min(most) };
                    let until = old.as_ref().map_or(s(0), |m| m.1).max(now + wait);
                    t.failed(v4(who), name, now);
                    let mut names = old.map_or(Vec::new(), |m| m.3);
                    names.push(name);
                    model.insert(who, (failures, until, now, names));
                }
                prop_assert!(t.addresses() <= 3 && t.addresses() == t.order.len());
            }
        }
    }
}
