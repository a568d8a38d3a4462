//! Enforces device quotas, with token buckets for events and bytes and a count of connections. `[pure]`

use std::time::Duration;

use tidegate_common::observe::limit;
use tidegate_common::sys::token_bucket::TokenBucket;

/// Rate limits for one device or for all devices together. Zero means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    /// Maximum number of events per second.
    pub events: u64,
    /// Maximum number of payload bytes per second.
    pub bytes: u64,
}

impl Rates {
    pub fn is_limited(self) -> bool {
        self.events > 0 || self.bytes > 0
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The device's own limit on events per second.
    Events,
    /// The device's own limit on bytes per second.
    Bytes,
    /// The gateway-wide limit on events per second.
    TotalEvents,
    /// The gateway-wide limit on bytes per second.
    TotalBytes,
}

impl std::fmt::Display for Limit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Events => "this device's events per second",
            Self::Bytes => "this device's bytes per second",
            Self::TotalEvents => "all devices' events per second",
            Self::TotalBytes => "all devices' bytes per second",
        })
    }
}

impl From<Limit> for limit::Limit {
    fn from(quota: Limit) -> Self {
        match quota {
            Limit::Events => Self::DeviceEvents,
            Limit::Bytes => Self::DeviceBytes,
            Limit::TotalEvents => Self::TotalEvents,
            Limit::TotalBytes => Self::TotalBytes,
        }
    }
}

/// Error returned when a client exceeds a rate limit. Includes how long to wait before retrying.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the quota of {limit} is exceeded; try again in {} ms", time.as_millis())]
pub struct QuotaExceeded {
    /// Delay after which the same request would fit the quota.
    pub time: Duration,
    pub limit: Limit,
}

/// The remaining quota and the connection count of one device, or of all devices together.
#[derive(Clone, Copy, Debug)]
pub struct DeviceQuota {
    events: TokenBucket,
    bytes: TokenBucket,
    connections: usize,
}

impl DeviceQuota {
    pub fn new(rates: Rates, now: Duration) -> Self {
        Self { events: TokenBucket::new(rates.events, now), bytes: TokenBucket::new(rates.bytes, now), connections: 0 }
    }

    /// Changes the rate limits. If they differ from the current ones, the buckets start full.
    pub fn set(&mut self, rates: Rates, now: Duration) {
        if (self.events.rate(), self.bytes.rate()) != (rates.events, rates.bytes) {
            let connections = self.connections;
            *self = Self { connections, ..Self::new(rates, now) };
        }
    }

    fn refill(&mut self, now: Duration) {
        self.events.refill(now);
        self.bytes.refill(now);
    }

    fn take(&mut self, events: u64, bytes: u64) {
        self.events.take(events);
        self.bytes.take(bytes);
    }

    /// Takes `events` even if the quota is used up. The debt delays later events.
    pub fn charge(&mut self, events: u64, now: Duration) {
        self.refill(now);
        self.take(events, 0);
    }

    /// Returns `true` if the device has no connections and its token buckets are full, so that its rate-limiting state
    /// can be discarded.
    pub fn is_idle(&mut self, now: Duration) -> bool {
        self.refill(now);
        self.connections == 0 && self.events.is_full() && self.bytes.is_full()
    }

    /// Counts a new connection and returns `true`, unless `max` connections are already open.
    pub fn open_connection(&mut self, max: usize) -> bool {
        let free = self.connections < max;
        self.connections += usize::from(free);
        free
    }

    pub fn close_connection(&mut self) {
        self.connections = self.connections.saturating_sub(1);
    }
}

/// Charges `events` and `bytes` to both the device's quota and the total quota, or to neither if one is exceeded.
pub fn admit(
    device: &mut DeviceQuota,
    total: Option<&mut DeviceQuota>,
    now: Duration,
    events: u64,
    bytes: u64,
) -> Result<(), QuotaExceeded> {
    device.refill(now);
    let no_wait = (Duration::ZERO, Limit::TotalEvents);
    let mut waits =
        [(device.events.wait(events), Limit::Events), (device.bytes.wait(bytes), Limit::Bytes), no_wait, no_wait];
    let mut total = total;
    if let Some(total) = total.as_deref_mut() {
        total.refill(now);
        waits[2] = (total.events.wait(events), Limit::TotalEvents);
        waits[3] = (total.bytes.wait(bytes), Limit::TotalBytes);
    }
    if let Some((time, limit)) = waits.into_iter().filter(|(time, _)| !time.is_zero()).max_by_key(|(time, _)| *time) {
        return Err(QuotaExceeded { time, limit });
    }
    device.take(events, bytes);
    if let Some(total) = total {
        total.take(events, bytes);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn device_quota_admits_its_rate_per_second() {
        let mut meter = DeviceQuota::new(Rates { events: 10, bytes: 0 }, Duration::ZERO);
        for _ in 0..10 {
            admit(&mut meter, None, Duration::ZERO, 1, 1 << 40).unwrap();
        }
        let wait = admit(&mut meter, None, Duration::ZERO, 1, 0).unwrap_err();
        assert_eq!(wait, QuotaExceeded { time: SECOND / 10, limit: Limit::Events });
        admit(&mut meter, None, wait.time, 1, 0).unwrap();
    }

    #[test]
    fn batch_above_device_quota_is_admitted_but_delays_later_events() {
        let mut meter = DeviceQuota::new(Rates { events: 100, bytes: 0 }, Duration::ZERO);
        admit(&mut meter, None, Duration::ZERO, 1000, 0).unwrap();
        let wait = admit(&mut meter, None, Duration::ZERO, 1, 0).unwrap_err();
        assert_eq!(wait.time, Duration::from_millis(9010));
    }

    #[test]
    fn event_rejected_by_gateway_wide_quota_does_not_consume_device_quota() {
        let mut device = DeviceQuota::new(Rates { events: 10, bytes: 0 }, Duration::ZERO);
        let mut total = DeviceQuota::new(Rates { events: 1, bytes: 0 }, Duration::ZERO);
        admit(&mut device, Some(&mut total), Duration::ZERO, 1, 0).unwrap();
        let wait = admit(&mut device, Some(&mut total), Duration::ZERO, 1, 0).unwrap_err();
        assert_eq!(wait.limit, Limit::TotalEvents);
        admit(&mut device, None, Duration::ZERO, 9, 0).unwrap();
    }

    #[test]
    fn device_quota_counts_open_connections() {
        let mut meter = DeviceQuota::new(Rates::default(), Duration::ZERO);
        assert!(
            meter.open_connection(2) && meter.open_connection(2) && !meter.open_connection(2) && !meter.is_idle(SECOND)
        );
        meter.close_connection();
        assert!(meter.open_connection(2));
        meter.close_connection();
        meter.close_connection();
        assert!(meter.is_idle(SECOND));
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(2048))]

        /// Any interval admits at most the rate plus one bucket and one batch of debt. A client that waits the
        /// indicated time is admitted.
        #[test]
        fn device_quota_holds_its_rate_over_any_interval(
            rate in 1_u64..1000,
            steps in proptest::collection::vec((0_u64..3_000_000_000, 1_u64..2000), 1..60),
        ) {
            let mut meter = DeviceQuota::new(Rates { events: rate, bytes: 0 }, Duration::ZERO);
            let (mut now, mut taken, mut largest) = (Duration::ZERO, 0_u128, 0);
            for (pause, events) in steps {
                now += Duration::from_nanos(pause);
                if let Err(wait) = admit(&mut meter, None, now, events, 0) {
                    prop_assert!(wait.time > Duration::ZERO);
                    now += wait.time;
                    prop_assert!(admit(&mut meter, None, now, events, 0).is_ok(), "waited as told");
                }
                taken += u128::from(events);
                largest = largest.max(events.saturating_sub(rate));
                let most = u128::from(rate) * now.as_nanos() / 1_000_000_000 + u128::from(rate) + u128::from(largest) + 1;
                prop_assert!(taken <= most, "{} of at most {}", taken, most);
            }
        }

        /// A clock that goes backward adds no tokens.
        #[test]
        fn device_quota_gains_no_tokens_from_backward_clock(
            times in proptest::collection::vec(0_u64..1_000_000_000, 1..50)
        ) {
            let mut meter = DeviceQuota::new(Rates { events: 5, bytes: 0 }, SECOND);
            let taken = times.iter().filter(|t| admit(&mut meter, None, Duration::from_nanos(**t), 1, 0).is_ok()).count();
            prop_assert!(taken <= 5);
        }
    }
}
