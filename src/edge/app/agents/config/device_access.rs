//! Checks that a trial locks out no devices.
//!
//! Before a configuration is applied, `check_working_devices` judges it by what each device has done earlier. That
//! cannot foresee a quota or another program, so [`DeviceAccess`] also watches the trial itself.
//!
//! It watches if device events were accepted shortly before the switch, or if that is unknown because the process
//! restarted during the trial. One accepted event passes the check, unless it may have arrived before the switch and
//! waited for the disk. If no event is accepted, rejections decide: any rejection that the change can explain fails the
//! trial, and none means that the devices are idle.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use tidegate_config::EdgeConfig;
use tidegate_identity::{Authenticator, IdentityError, Lockouts, QUOTA};

/// Space for the names of locked-out devices in a report, whose detail is short.
const NAMES_BYTES_MAX: usize = 400;

/// Interval for polling the count of accepted events.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Time to wait after a configuration change before checking that devices can still send events.
///
/// Requests in flight may have been authorized under the old configuration. On a busy machine, they once hid a lockout.
/// Short checks wait a quarter of their time instead.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Minimum duration of a health check before rate-limited requests can make it fail.
///
/// The smallest quota is one event per second, and after a restart less than a second of the trial may remain.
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

/// The rejections that show a lockout, counted by reason.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("devices sent events before the change, but now all are rejected: {}", list_rejections(.0))]
pub struct LockoutError(BTreeMap<&'static str, u64>);

/// The reason why a configuration is not tried on the gateway's devices.
#[derive(Debug, thiserror::Error)]
pub(super) enum WorkingDevicesError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(
        "it would lock out working devices ({}); let them connect the new way first, or name them in document.lock_out",
        list_lockouts(.0)
    )]
    LockedOut(Lockouts),
}

/// Fails if `new` locks out a device that works with `running`. Blocks on disk I/O.
pub(super) fn check_working_devices(
    authenticator: &Authenticator,
    running: &EdgeConfig,
    new: &EdgeConfig,
) -> Result<(), WorkingDevicesError> {
    let Some(working_devices) = authenticator.working_devices() else { return Ok(()) };
    let lockouts = working_devices.lockouts(authenticator, running, new)?;
    for (reason, devices) in &lockouts {
        tracing::warn!(%reason, ?devices, "the new configuration would lock out working devices");
    }
    if lockouts.is_empty() { Ok(()) } else { Err(WorkingDevicesError::LockedOut(lockouts)) }
}

fn list_lockouts(lockouts: &Lockouts) -> String {
    let mut text = String::new();
    let mut omitted = 0;
    for (reason, devices) in lockouts {
        let mut lead = if text.is_empty() { format!("{reason}: ") } else { format!("; {reason}: ") };
        for device in devices {
            if text.len() + lead.len() + device.len() > NAMES_BYTES_MAX {
                omitted += 1;
                continue;
            }
            text += &lead;
            text += device;
            lead = ", ".to_owned();
        }
    }
    if omitted == 0 { text } else { format!("{text}, and {omitted} more in the gateway's log") }
}

/// A source of the gateway's current [`AccessCounts`]. Cheap to clone.
#[derive(Clone)]
pub struct DeviceAccess(Arc<dyn Fn() -> AccessCounts + Send + Sync>);

impl DeviceAccess {
    pub fn new(count: impl Fn() -> AccessCounts + Send + Sync + 'static) -> Self {
        Self(Arc::new(count))
    }

    /// Leaves out the rejections that the change from `old` to `new` cannot explain, with which a stranger could fail
    /// every trial. Returns `None` if it can explain none.
    pub(super) fn for_change(self, old: &EdgeConfig, new: &EdgeConfig) -> Option<Self> {
        let changes_access = old.identity != new.identity || old.http != new.http || old.mqtt != new.mqtt;
        if !changes_access {
            return None;
        }
        let changes_logins =
            old.identity.mode != new.identity.mode || old.identity.devices_file != new.identity.devices_file;
        let changes_hosts = old.http.allowed_hosts != new.http.allowed_hosts;
        let expects_lockout = !new.lock_out.is_empty();
        Some(Self::new(move || {
            let mut counts = self.count();
            counts.rejected.retain(|reason, _| match *reason {
                QUOTA | "too-many-connections" => true,
                "unknown-host" => changes_hosts,
                // `check_working_devices` has found that the other reasons hit only the devices in `lock_out`.
                _ if expects_lockout => false,
                "no-credential" | "bad-credential" | "credential-not-taken" | "disabled" | "locked-out" => {
                    changes_logins
                }
                "too-many-logins" | "other-site" => false,
                _ => true,
            });
            counts
        }))
    }

    pub(super) fn count(&self) -> AccessCounts {
        (self.0)()
    }

    /// Checks that a new configuration does not lock devices out.
    ///
    /// Succeeds as soon as an event is accepted, or after `within` if no device was rejected since `before`.
    pub(super) async fn check(self, before: AccessCounts, within: Duration) -> Result<(), LockoutError> {
        let until = Instant::now() + within;
        let settle = SETTLE_TIME.min(within / 4);
        sleep(settle).await;
        let accepted_before = self.count().accepted.max(before.accepted);
        loop {
            let now = self.count();
            if now.accepted > accepted_before {
                return Ok(());
            }
            if Instant::now() >= until {
                return check_rejections(&before, &now, within - settle);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Fails if devices were rejected between `before` and `now`, which are `watched` apart.
fn check_rejections(before: &AccessCounts, now: &AccessCounts, watched: Duration) -> Result<(), LockoutError> {
    let mut new_rejections = BTreeMap::new();
    for (&reason, &total) in &now.rejected {
        if reason == QUOTA && watched < QUOTA_OBSERVATION_MIN {
            continue;
        }
        let earlier = before.rejected.get(reason).copied().unwrap_or(0);
        if total > earlier {
            new_rejections.insert(reason, total - earlier);
        }
    }
    if new_rejections.is_empty() { Ok(()) } else { Err(LockoutError(new_rejections)) }
}

fn list_rejections(rejections: &BTreeMap<&'static str, u64>) -> String {
    let items: Vec<String> = rejections.iter().map(|(reason, count)| format!("{count} x {reason}")).collect();
    items.join(", ")
}

/// Samples of the number of accepted events, oldest first. They cover about one `downlink.trial_timeout`.
#[derive(Debug, Default)]
pub(super) struct ActivitySamples(VecDeque<Sample>);

#[derive(Debug)]
struct Sample {
    at: Instant,
    accepted: u64,
}

impl ActivitySamples {
    pub fn next_sample(&self, trial_timeout: Duration) -> Instant {
        match self.0.back() {
            Some(last) => last.at + trial_timeout / SAMPLES,
            None => Instant::now(),
        }
    }

    pub fn sample(&mut self, access: &DeviceAccess) {
        while self.0.len() > SAMPLES as usize {
            self.0.pop_front();
        }
        self.0.push_back(Sample { at: Instant::now(), accepted: access.count().accepted });
    }

    /// Returns whether the process has just started, so that earlier activity is unknown.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether an event was accepted since the oldest sample.
    pub fn was_busy(&self, access: &DeviceAccess) -> bool {
        self.0.front().is_some_and(|oldest| access.count().accepted > oldest.accepted)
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
        let arriving = Arc::new(AtomicU64::new(0));
        let counters = [accepted.clone(), refused.clone(), arriving.clone()];
        let access = DeviceAccess::new(move || {
            let [accepted, refused, arriving] = &counters;
            AccessCounts {
                accepted: accepted.fetch_add(arriving.load(Ordering::Relaxed), Ordering::Relaxed),
                rejected: [("quota", 1), ("no-credential", refused.load(Ordering::Relaxed))].into(),
            }
        });
        let before = access.count();
        let check = || access.clone().check(before.clone(), Duration::from_secs(60));
        assert_eq!(check().await, Ok(()), "quiet");
        refused.store(31, Ordering::Relaxed);
        let lockout = check().await.unwrap_err().to_string();
        assert!(lockout.ends_with("all are rejected: 28 x no-credential"), "{lockout}");
        // An event received before the switch and stored after it does not count as accepted by the new configuration.
        accepted.store(8, Ordering::Relaxed);
        assert!(check().await.is_err());
        arriving.store(1, Ordering::Relaxed);
        assert_eq!(check().await, Ok(()));
    }

    #[test]
    fn trial_watches_quotas_but_neither_strangers_nor_intended_lockouts() {
        let access =
            DeviceAccess::new(|| AccessCounts { accepted: 7, rejected: [("no-credential", 8), (QUOTA, 1)].into() });
        let old = EdgeConfig::default();
        let mut new = old.clone();
        new.identity.max_events_per_second = 5;
        let watched = |new: &EdgeConfig| access.clone().for_change(&old, new).unwrap().count().rejected;
        assert_eq!(watched(&new), BTreeMap::from([(QUOTA, 1)]));
        new.identity.mode = Some(tidegate_config::edge::IdentityMode::Required);
        assert_eq!(watched(&new).len(), 2);
        new.lock_out.push("old-meter".to_owned());
        assert_eq!(watched(&new), BTreeMap::from([(QUOTA, 1)]));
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
