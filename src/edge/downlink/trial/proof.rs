//! Collects the evidence that a running configuration works, and schedules the checks that are still missing. `[pure]`

use super::record::{ConfigFailureReason, Failure};
use super::{Action, HEALTH_RETRY_MS, Millis, PROBE_RETRY_MS};

/// The checks that the running configuration has passed since it was applied.
#[derive(Clone, Debug, Default)]
pub(super) struct Evidence {
    pub applied: bool,
    pub connected: bool,
    /// Whether Pulsar has acknowledged a test message (probe) sent with this configuration.
    pub acknowledged: bool,
    /// Whether the configured health check command has succeeded with this configuration.
    pub healthy: bool,
    /// Whether a health check has failed, as opposed to none having ended.
    has_failed_check: bool,
    /// ID of the first test message sent with this configuration. Results for lower IDs belong to an earlier
    /// configuration and are ignored.
    first_probe: u64,
    probe_due: Option<Millis>,
    check: Option<u64>,
    check_due: Millis,
    last: Option<Failure>,
}

impl Evidence {
    pub fn new(next_probe: u64) -> Self {
        Self { first_probe: next_probe, ..Self::default() }
    }

    pub fn connected(&mut self) {
        self.connected = true;
        self.probe_due = None;
    }

    pub fn disconnected(&mut self, detail: String) {
        self.connected = false;
        self.last = Some(Failure::new(ConfigFailureReason::NotConnected, detail));
    }

    pub fn probe_acknowledged(&mut self, probe: u64) {
        self.acknowledged |= self.applied && probe >= self.first_probe;
    }

    pub fn probe_refused(&mut self, probe: u64, detail: String) {
        if probe >= self.first_probe {
            self.last = Some(Failure::new(ConfigFailureReason::NotAcknowledged, detail));
        }
    }

    pub fn health(&mut self, now: Millis, check: u64, failure: Option<String>) {
        if self.check != Some(check) {
            return;
        }
        self.check = None;
        self.check_due = now.saturating_add(HEALTH_RETRY_MS);
        match failure {
            None => self.healthy = true,
            Some(detail) => {
                self.has_failed_check = true;
                self.last = Some(Failure::new(ConfigFailureReason::Unhealthy, detail));
            }
        }
    }

    /// Returns the error message of the most recent failure, or a placeholder if there was none.
    pub fn last_detail(&self) -> &str {
        self.last.as_ref().map_or("no further details", |failure| &failure.detail)
    }

    /// Returns the next check to start (a test message to Pulsar, then the health command), if one is due. `number` is
    /// the ID for that check.
    pub fn next_check(&mut self, now: Millis, health: bool, number: u64) -> Option<Action> {
        if self.applied && self.connected && !self.acknowledged && self.probe_due.is_none_or(|due| due <= now) {
            self.probe_due = Some(now.saturating_add(PROBE_RETRY_MS));
            return Some(Action::Probe { probe: number });
        }
        if self.acknowledged && health && !self.healthy && self.check.is_none() && self.check_due <= now {
            self.check = Some(number);
            return Some(Action::CheckHealth { check: number });
        }
        None
    }

    /// Returns the time at which the next check is due, or `None` if no check can start yet.
    pub fn deadline(&self, health: bool) -> Option<Millis> {
        if self.applied && self.connected && !self.acknowledged {
            return Some(self.probe_due.unwrap_or(0));
        }
        (self.acknowledged && health && !self.healthy && self.check.is_none()).then_some(self.check_due)
    }

    /// Returns why a new configuration failed its checks, and whether a network outage can be ruled out.
    ///
    /// An outage is ruled out if the configuration could not be applied, which needs no network, or if a health check
    /// has failed. A check that has not ended proves nothing, because a late link may have left it no time.
    pub fn verdict(&self, confirm_ms: Millis) -> (Failure, bool) {
        let reason = match self {
            Self { applied: false, .. } => ConfigFailureReason::NotApplied,
            Self { acknowledged: true, .. } => ConfigFailureReason::Unhealthy,
            Self { connected: true, .. } => ConfigFailureReason::NotAcknowledged,
            _ => ConfigFailureReason::NotConnected,
        };
        let detail = match &self.last {
            Some(failure) if failure.reason == reason => failure.detail.as_str(),
            _ if self.acknowledged && !self.has_failed_check => "the health check did not end",
            _ => "no further details",
        };
        let failure = Failure::new(reason, format!("within {} s: {detail}", confirm_ms / 1000));
        (failure, !self.applied || self.has_failed_check)
    }
}
