//! Decides when a failed link is tried again. `[pure]`
//!
//! A short outage should end within a second, and a long one should cost little data. So the wait grows with the
//! outage, and never exceeds a tenth of it.
//!
//! Attempts start at multiples of the wait, and each wait is twice the one before. All links of a gateway therefore try
//! at the same moments, and can share one connection attempt. A random phase spreads the gateways of a fleet.

use std::time::{Duration, Instant};

/// The shortest wait, unless [`RetrySchedule::max`] is shorter.
const WAIT_MIN: Duration = Duration::from_millis(800);

/// Time for which the wait stays at [`WAIT_MIN`]. It covers the restart of a modem or a broker.
const SHORT_OUTAGE: Duration = Duration::from_secs(60);

/// Time for which the wait stays at [`WAIT_MIN`] after the network has changed. DNS may work only a moment later.
const HURRY: Duration = Duration::from_secs(5);

/// Number of network changes that shorten the wait at the start of an outage, and the time in which one more is earned.
/// Without this limit, containers that come and go would undo the backoff.
const HURRIES_FREE: u64 = 10;
const HURRY_EARNED_EVERY: Duration = Duration::from_secs(300);

/// The times at which a gateway's links may retry after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetrySchedule {
    /// Lower limit of the wait, unless the network has just changed. A large fleet needs it to spread its reconnects.
    pub min: Duration,
    /// Upper limit of the wait between two attempts.
    pub max: Duration,
    /// Attempts start when the time since `origin`, plus `phase`, is a multiple of the wait.
    pub origin: Instant,
    pub phase: Duration,
}

/// Why an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The server was not reached, or the connection broke.
    Unreachable,
    /// The server rejected the request. The wait grows from the start, because a fleet that keeps asking can prevent a
    /// cluster from starting.
    Refused,
}

/// The retry state of one link.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    schedule: RetrySchedule,
    since: Option<Instant>,
    hurries: u64,
    hurried_until: Option<Instant>,
}

impl Outage {
    pub fn new(schedule: RetrySchedule) -> Self {
        Self { schedule, since: None, hurries: 0, hurried_until: None }
    }

    /// Continues this outage on another schedule.
    pub fn with_schedule(self, schedule: RetrySchedule) -> Self {
        Self { schedule, ..self }
    }

    /// Records a failed attempt, and returns the time of the next one, which is after `now`.
    pub fn failed(&mut self, failure: Failure, now: Instant) -> Instant {
        let lasted = now.saturating_duration_since(*self.since.get_or_insert(now));
        let is_short = failure == Failure::Unreachable && (lasted < SHORT_OUTAGE || self.is_hurried(now));
        let doublings = if is_short { 0 } else { (lasted.as_millis() / 10 / WAIT_MIN.as_millis()).max(1).ilog2() };
        let min = if is_short && self.is_hurried(now) { Duration::ZERO } else { self.schedule.min };
        let wait = WAIT_MIN.saturating_mul(1 << doublings.min(31)).max(min).min(self.schedule.max);
        let position = now.saturating_duration_since(self.schedule.origin) + self.schedule.phase;
        now + wait - Duration::from_nanos((position.as_nanos() % wait.as_nanos().max(1)) as u64)
    }

    /// Records that the network or the configuration has changed. Returns `true` if the link should try now.
    pub fn hurry(&mut self, now: Instant) -> bool {
        let lasted = self.lasted(now);
        if !self.is_hurried(now) && self.hurries < HURRIES_FREE + lasted.as_secs() / HURRY_EARNED_EVERY.as_secs() {
            self.hurries += 1;
            self.hurried_until = Some(now + HURRY);
        }
        self.is_hurried(now)
    }

    /// Returns the time since the first failed attempt.
    pub fn lasted(&self, now: Instant) -> Duration {
        self.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    /// Records that the link has worked. A connection that opens and fails again does not count.
    pub fn end(&mut self) {
        *self = Self::new(self.schedule);
    }

    fn is_hurried(&self, now: Instant) -> bool {
        self.hurried_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAX: Duration = Duration::from_secs(300);
    const HOUR: Duration = Duration::from_secs(3600);

    fn schedule(phase_ms: u64) -> RetrySchedule {
        RetrySchedule { min: WAIT_MIN, max: MAX, origin: Instant::now(), phase: Duration::from_millis(phase_ms) }
    }

    /// Returns the times of the attempts during an outage that starts at `from` and lasts for `length`.
    fn attempts(outage: &mut Outage, failure: Failure, from: Instant, length: Duration) -> Vec<Instant> {
        std::iter::successors(Some(from), |at| Some(outage.failed(failure, *at)).filter(|at| *at < from + length))
            .collect()
    }

    proptest! {
        #![proptest_config(crate::cases!(256))]

        #[test]
        fn retry_waits_under_a_second_or_a_tenth_of_the_outage_up_to_the_cap(phase in 0u64..10_000_000) {
            for failure in [Failure::Unreachable, Failure::Refused] {
                let schedule = schedule(phase);
                let times = attempts(&mut Outage::new(schedule), failure, schedule.origin, 24 * HOUR);
                for pair in times.windows(2) {
                    let (lasted, wait) = (pair[0] - schedule.origin, pair[1] - pair[0]);
                    let is_short = failure == Failure::Unreachable && lasted < Duration::from_secs(60);
                    let limit = if is_short { WAIT_MIN } else { (lasted / 10).clamp(WAIT_MIN, MAX) };
                    prop_assert!(!wait.is_zero() && wait <= limit, "{wait:?} after {lasted:?}");
                }
                prop_assert!(times.len() < 450, "{} attempts in a day", times.len());
            }
        }

        #[test]
        fn links_of_one_gateway_retry_at_the_same_times(phase in 0u64..10_000_000, later in 0u64..300_000) {
            let schedule = schedule(phase);
            let from = schedule.origin + Duration::from_millis(later);
            let older = attempts(&mut Outage::new(schedule), Failure::Refused, schedule.origin, HOUR / 3);
            let newer = attempts(&mut Outage::new(schedule), Failure::Unreachable, from, HOUR / 2);
            prop_assert!(older.iter().filter(|at| **at > from).all(|at| newer.contains(at)));
        }
    }

    #[test]
    fn refusing_server_gets_fewer_attempts_than_unreachable_one() {
        let (schedule, minute) = (schedule(0), Duration::from_secs(60));
        let count = |failure| attempts(&mut Outage::new(schedule), failure, schedule.origin, minute).len();
        assert_eq!((count(Failure::Unreachable), count(Failure::Refused)), (75, 39));
    }

    #[test]
    fn retry_wait_is_short_again_after_network_change_or_recovery() {
        let schedule = schedule(0);
        let (mut outage, now) = (Outage::new(schedule), schedule.origin + HOUR);
        outage.failed(Failure::Unreachable, schedule.origin);
        assert_eq!(outage.failed(Failure::Unreachable, now) - now, Duration::from_millis(86_400));
        assert!(outage.hurry(now));
        assert_eq!(outage.failed(Failure::Unreachable, now) - now, WAIT_MIN);
        assert!(outage.failed(Failure::Unreachable, now + HURRY) > now + 2 * HURRY);
        outage.end();
        assert_eq!(outage.failed(Failure::Unreachable, now + HOUR), now + HOUR + WAIT_MIN);
    }

    #[test]
    fn constantly_changing_network_does_not_undo_the_backoff() {
        let schedule = schedule(0);
        let mut outage = Outage::new(schedule);
        outage.failed(Failure::Unreachable, schedule.origin);
        let changes = (0..360).map(|n| schedule.origin + n * Duration::from_secs(10));
        assert_eq!(changes.filter(|at| outage.hurry(*at)).count(), 10 + 11);
    }

    #[test]
    fn large_fleet_spreads_its_first_attempts_unless_the_network_has_changed() {
        let (now, mut per_second) = (Instant::now(), [0; 21]);
        for gateway in 0..20_000 {
            let schedule = RetrySchedule { min: Duration::from_secs(20), origin: now, ..schedule(gateway * 7919) };
            let mut outage = Outage::new(schedule);
            per_second[(outage.failed(Failure::Unreachable, now) - now).as_secs() as usize] += 1;
            assert!(outage.hurry(now) && outage.failed(Failure::Unreachable, now) <= now + WAIT_MIN);
        }
        assert_eq!(per_second.iter().max(), Some(&1000));
    }
}
