//! Checks that devices can still send events during a trial. A configuration that locks out all devices fails, even if
//! it reaches Pulsar.
//!
//! The check runs if device events were accepted shortly before the switch, or if that is unknown because the process
//! restarted during the trial. One accepted event passes the check, unless it may have arrived before the switch and
//! waited for the disk. If no event is accepted, rejections decide: any rejection fails the trial, and none means that
//! the devices are idle. A site without devices skips the check, and so does a change to `[log]` alone.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::ConfigAgent;
use super::gateway::Reconfigurable;
use tidegate_config::EdgeConfig;
use tidegate_identity::QUOTA;

/// Interval for polling the count of accepted events.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time to wait after a configuration change before checking that devices can still send events.
///
/// Requests in flight may have been authorized under the old configuration. On a busy machine, they once hid a lockout.
/// Short checks wait a quarter of their time instead.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Minimum duration of a health check before rate-limited requests can make it fail.
///
/// The smallest quota is one event per second, and after a restart less than a second of the test may remain.
const QUOTA_OBSERVATION_MIN: Duration = Duration::from_secs(2);

/// Number of device activity samples taken per `downlink.trial_timeout`.
const SAMPLES: u32 = 4;

/// Cumulative counts of accepted events and rejected requests from devices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessCounts {
    pub accepted: u64,
    /// Number of rejections by reason (authentication, permissions or quota).
    pub rejected: BTreeMap<&'static str, u64>,
}

#[derive(Clone)]
pub struct DeviceAccess(Arc<dyn Fn() -> AccessCounts + Send + Sync>);

impl DeviceAccess {
    pub fn new(count: impl Fn() -> AccessCounts + Send + Sync + 'static) -> Self {
        Self(Arc::new(count))
    }

    fn count(&self) -> AccessCounts {
        (self.0)()
    }

    /// Checks that a new configuration does not lock devices out.
    ///
    /// Succeeds as soon as an event is accepted, or after `within` if no device was rejected since `before`.
    pub(super) async fn check(self, before: AccessCounts, within: Duration) -> Result<(), String> {
        let until = Instant::now() + within;
        let settle = SETTLE_TIME.min(within / 4);
        sleep(settle).await;
        let settled = self.count().accepted.max(before.accepted);
        loop {
            let now = self.count();
            if now.accepted > settled {
                return Ok(());
            }
            if Instant::now() >= until {
                return check_rejections(&before, &now, within - settle);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn check_rejections(before: &AccessCounts, now: &AccessCounts, watched: Duration) -> Result<(), String> {
    let since = |(reason, n): (&&'static str, &u64)| {
        let more = n.saturating_sub(before.rejected.get(*reason).copied().unwrap_or(0));
        (more > 0).then(|| format!("{more} x {reason}"))
    };
    let is_conclusive = |(reason, _): &(&&'static str, &u64)| **reason != QUOTA || watched >= QUOTA_OBSERVATION_MIN;
    let refused: Vec<String> = now.rejected.iter().filter(is_conclusive).filter_map(since).collect();
    if refused.is_empty() {
        return Ok(());
    }
    Err(format!("devices sent events before the change, but now all are rejected: {}", refused.join(", ")))
}

/// Recent readings of the total number of accepted events, oldest first. They show whether devices were active before a
/// configuration change.
#[derive(Debug, Default)]
pub(super) struct ActivitySamples(VecDeque<(Instant, u64)>);

impl<G: Reconfigurable> ConfigAgent<G> {
    pub(super) fn next_sample(&self) -> Instant {
        let every = self.local.config().downlink.trial_timeout / SAMPLES;
        self.recent_activity.0.back().map_or_else(Instant::now, |(at, _)| *at + every)
    }

    /// Records the current accepted-event count and drops the oldest sample.
    pub(super) fn sample(&mut self) {
        let now = (Instant::now(), self.edge.device_access().count().accepted);
        while self.recent_activity.0.len() > SAMPLES as usize {
            self.recent_activity.0.pop_front();
        }
        self.recent_activity.0.push_back(now);
    }

    /// Returns whether devices have sent any events recently, within about the last `downlink.trial_timeout`.
    pub(super) fn was_busy(&self) -> bool {
        let now = self.edge.device_access().count().accepted;
        self.recent_activity.0.front().is_some_and(|(_, then)| now > *then)
    }

    /// Returns whether `config` equals the committed configuration outside `[log]`.
    pub(super) async fn changes_only_logging(&self, config: &EdgeConfig) -> bool {
        let committed = self.load(self.local.clone(), self.machine.record().committed.source).await;
        committed.is_ok_and(|(committed, _)| EdgeConfig { log: config.log.clone(), ..committed } == *config)
    }

    /// Saves the current request counts as a baseline for detecting locked-out devices.
    ///
    /// Skipped if devices were idle, unless `at_start` is set.
    pub(super) fn set_access_baseline(&mut self, at_start: bool) {
        let busy = at_start || self.was_busy();
        self.running.access_baseline = busy.then(|| self.edge.device_access().count());
    }

    /// Checks that devices can still send events under the new configuration. Uses three quarters of the remaining
    /// trial time, so that a failure is reported before the timeout.
    pub(super) fn check_device_access(&self) -> impl Future<Output = Result<(), String>> + Send + 'static {
        let left = self.machine.left_ms(self.now()).map(|ms| Duration::from_millis(ms) * 3 / 4);
        let pending = self
            .running
            .access_baseline
            .clone()
            .zip(left)
            .map(|(baseline, left)| self.edge.device_access().check(baseline, left));
        async move {
            match pending {
                Some(pending) => pending.await,
                None => Ok(()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn config_trial_check_fails_when_new_configuration_rejects_all_device_traffic() {
        let accepted = Arc::new(AtomicU64::new(7));
        let refused = Arc::new(AtomicU64::new(3));
        let come = Arc::new(AtomicU64::new(0));
        let (a, r, c) = (accepted.clone(), refused.clone(), come.clone());
        let doors = DeviceAccess::new(move || AccessCounts {
            accepted: a.fetch_add(c.load(Ordering::Relaxed), Ordering::Relaxed),
            rejected: [("quota", 1), ("no-credential", r.load(Ordering::Relaxed))].into(),
        });
        let before = doors.count();
        let open = || doors.clone().check(before.clone(), Duration::from_secs(60));
        assert_eq!(open().await, Ok(()), "quiet");
        refused.store(31, Ordering::Relaxed);
        let shut = open().await.unwrap_err();
        assert!(shut.ends_with("all are rejected: 28 x no-credential"), "{shut}");
        // An event received before the switch and stored after it does not count as accepted by the new configuration.
        accepted.store(8, Ordering::Relaxed);
        assert!(open().await.is_err());
        come.store(1, Ordering::Relaxed);
        assert_eq!(open().await, Ok(()));
    }

    #[test]
    fn config_trial_check_passes_when_devices_exceed_their_quota_only_briefly() {
        let refused = |reason| AccessCounts { accepted: 7, rejected: [(reason, 8)].into() };
        let judged = |reason, watched| check_rejections(&AccessCounts::default(), &refused(reason), watched);
        assert_eq!(judged(QUOTA, Duration::from_millis(900)), Ok(()));
        assert!(judged(QUOTA, Duration::from_secs(3)).is_err(), "it is narrower than any event");
        assert!(judged("no-credential", Duration::from_millis(900)).is_err());
    }
}
