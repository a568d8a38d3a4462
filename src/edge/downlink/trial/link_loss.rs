//! Handles a committed document that has lost Pulsar for a long time: tries earlier settings, and falls back to them if
//! they reach the cloud. `[pure]`
//!
//! A trial only proves that a configuration worked at that moment. Later, an address may be retired, a token may
//! expire, or a CA certificate may be replaced. The time without a connection is therefore counted while a committed
//! document runs, across restarts. After [`TrialPolicy::lost_after_ms`], only the control link
//! ([`Action::TryFallbackLink`]) tries the settings of the previous document and then of the local configuration, each
//! for the trial timeout. Everything else keeps running unchanged. A cluster counts as reached only if its inbox has an
//! assignment at least as new as the last decided one. If none is reached, the next attempt follows after twice the
//! time, up to [`FALLBACK_DELAY_MS_MAX`].
//!
//! **After a fallback.** The configuration that reached the cloud is committed under its old number, and
//! [`Outcome::Fallback`] is reported. Events flow again immediately, and the gateway does not return on its own to
//! settings that failed for an hour or more. The replaced document can be assigned again, and becomes a fallback
//! candidate if the link is lost again. A newer assignment in the inbox that was reached goes on trial as usual.
//!
//! [`TrialPolicy::lost_after_ms`]: super::TrialPolicy::lost_after_ms
//! [`Action::TryFallbackLink`]: super::Action::TryFallbackLink

use super::machine::{Machine, Phase, doubled};
use super::record::{Config, ConfigFailureReason, ConfigSource, Failure, Outcome, TrialRecord};
use super::{Action, AssignmentNumber, Millis};

/// Maximum delay between attempts to reconnect with older Pulsar settings during a long outage.
pub const FALLBACK_DELAY_MS_MAX: Millis = 24 * 3_600_000;

/// Maximum offline time counted between two clock readings. A longer gap counts as this much.
///
/// The cap keeps a system suspend from counting as a Pulsar outage.
const STEP_MS_MAX: Millis = 60_000;

/// An in-progress attempt to reconnect to Pulsar with fallback settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FallbackLink {
    pub generation: u64,
    pub config: Config,
    until: Millis,
}

/// Tracks how long the gateway has been unable to reach Pulsar with its current configuration, to decide when to try an
/// earlier one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LinkLoss {
    counted_until: Millis,
    saved_ms: Millis,
    pub fallback: Option<FallbackLink>,
}

impl LinkLoss {
    pub fn new(record: &TrialRecord) -> Self {
        Self { saved_ms: record.offline_ms, ..Self::default() }
    }
}

impl Machine {
    fn can_fall_back(&self) -> bool {
        matches!(self.phase, Phase::Idle | Phase::Waiting { .. })
            && self.record.committed.source != ConfigSource::Local
            && self.running.source == self.record.committed.source
            && self.running.proof.applied
            && !self.running.candidate
    }

    /// Returns how long the gateway must be offline before it tries an earlier configuration's settings. The delay
    /// doubles with each attempt.
    fn fallback_delay(&self) -> Millis {
        doubled(
            self.policy.lost_after_ms,
            u32::from(self.record.fallback_attempts),
            FALLBACK_DELAY_MS_MAX.max(self.policy.lost_after_ms),
        )
    }

    /// Updates the time spent without a Pulsar connection, and periodically saves it to disk so that it survives a
    /// restart.
    ///
    /// It is saved whenever it has grown by a quarter of [`Machine::fallback_delay`].
    pub(super) fn count_offline_time(&mut self, now: Millis) {
        let step = now.saturating_sub(self.link_loss.counted_until).min(STEP_MS_MAX);
        self.link_loss.counted_until = now.max(self.link_loss.counted_until);
        if !self.can_fall_back() || self.running.proof.connected || self.link_loss.fallback.is_some() {
            return;
        }
        self.record.offline_ms = self.record.offline_ms.saturating_add(step);
        if self.record.offline_ms.saturating_sub(self.link_loss.saved_ms) >= self.fallback_delay() / 4 {
            self.link_loss.saved_ms = self.record.offline_ms;
            self.mark_changed();
        }
    }

    /// Resets the offline duration after the gateway has reconnected to Pulsar with its current configuration.
    pub(super) fn reset_offline_time(&mut self) {
        if self.running.candidate || (self.record.offline_ms == 0 && self.record.fallback_attempts == 0) {
            return;
        }
        let is_saved = self.link_loss.saved_ms > 0 || self.record.fallback_attempts > 0;
        self.record.offline_ms = 0;
        self.record.fallback_attempts = 0;
        self.link_loss.saved_ms = 0;
        if is_saved {
            self.mark_changed();
        }
    }

    /// Tries to connect with an earlier configuration's settings once the gateway has been offline long enough. Tries
    /// the next configuration if an attempt times out.
    pub(super) fn advance_fallback(&mut self, now: Millis) {
        match self.link_loss.fallback {
            Some(fallback) if fallback.until <= now => self.try_next_fallback(now, Some(fallback.config.source)),
            Some(_) => {}
            None if self.can_fall_back()
                && !self.running.proof.connected
                && self.record.offline_ms >= self.fallback_delay() =>
            {
                self.record.offline_ms = 0;
                self.link_loss.saved_ms = 0;
                self.record.fallback_attempts = self.record.fallback_attempts.saturating_add(1);
                self.mark_changed();
                self.try_next_fallback(now, None);
            }
            None => {}
        }
    }

    /// Skips a fallback configuration whose Pulsar settings are unusable, and tries the next one.
    pub(super) fn skip_fallback(&mut self, now: Millis, generation: u64) {
        if let Some(fallback) = self.link_loss.fallback.filter(|fallback| fallback.generation == generation) {
            self.try_next_fallback(now, Some(fallback.config.source));
        }
    }

    fn try_next_fallback(&mut self, now: Millis, before: Option<ConfigSource>) {
        let local = Config { number: AssignmentNumber::default(), source: ConfigSource::Local };
        let candidates = self.record.previous.into_iter().chain([local]);
        let mut candidates = candidates.filter(|config| config.source != self.record.committed.source);
        let next = match before {
            None => candidates.next(),
            Some(ConfigSource::Local) => None,
            Some(ConfigSource::Slot { .. }) => candidates.find(|config| config.source == ConfigSource::Local),
        };
        let generation = self.next_id();
        self.link_loss.fallback = next.map(|config| {
            let until = now.saturating_add(self.timeout_ms());
            FallbackLink { generation, config, until }
        });
        if next.is_none() {
            // No configuration is left to try, so the link returns to its normal settings.
            self.running.generation = generation;
        }
        let source = next.map_or(self.running.source, |config| config.source);
        self.actions.push(Action::TryFallbackLink { generation, source });
    }

    /// Switches permanently to a fallback configuration after it has restored the connection to the cloud.
    pub(super) fn commit_fallback(&mut self, generation: u64) {
        let Some(fallback) = self.link_loss.fallback.filter(|fallback| fallback.generation == generation) else {
            return;
        };
        let is_held = fallback.config.source == ConfigSource::Local || self.record.previous == Some(fallback.config);
        if !self.can_fall_back() || !is_held {
            return;
        }
        let dead = std::mem::replace(&mut self.record.committed, fallback.config);
        self.record.previous = Some(dead);
        self.record.offline_ms = 0;
        self.record.fallback_attempts = 0;
        self.link_loss.saved_ms = 0;
        let last_detail = self.running.proof.last_detail();
        let instead = match fallback.config.source {
            ConfigSource::Local => "running the local configuration instead".to_owned(),
            ConfigSource::Slot { .. } => {
                format!("running the document of assignment {} instead", fallback.config.number)
            }
        };
        let failure = Failure::new(ConfigFailureReason::LinkLost, format!("{instead}; {last_detail}"));
        self.record.report(dead.number, Outcome::Fallback, Some(failure));
        if fallback.config.number > dead.number {
            // This configuration was itself replaced by an earlier fallback, so report it as committed again.
            self.record.report(fallback.config.number, Outcome::Committed, None);
        }
        self.mark_changed();
        self.apply_committed();
    }

    pub(super) fn fallback_deadline(&self) -> Option<Millis> {
        if let Some(fallback) = self.link_loss.fallback {
            return Some(fallback.until);
        }
        if !self.can_fall_back() {
            return None;
        }
        let left = self.fallback_delay().saturating_sub(self.record.offline_ms);
        (!self.running.proof.connected).then(|| self.link_loss.counted_until.saturating_add(left.clamp(1, STEP_MS_MAX)))
    }
}
