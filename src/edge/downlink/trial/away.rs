//! Handles a committed document that has lost Pulsar for a long time: tries earlier settings, and falls back to them if
//! they reach the cloud. [pure]
//!
//! A trial only proves that a configuration worked at that moment. Later, an address may be retired, a token may
//! expire, or a CA certificate may be replaced. The time without a connection is therefore counted while a committed
//! document runs, across restarts. After [`TrialPolicy::lost_after_ms`], only the control link
//! ([`Action::TryFallbackLink`]) tries the settings of the previous document and then of the local configuration, each
//! for the trial timeout. Everything else keeps running unchanged. A cluster counts as reached only if its inbox has an
//! assignment at least as new as the last decided one. If none is reached, the next attempt follows after twice the
//! time, up to [`AWAY_MS_MAX`].
//!
//! **After a fallback.** The configuration that reached the cloud is committed under its old number, and
//! [`Outcome::Fallback`] is reported. Events flow again immediately, and the gateway does not return on its own to
//! settings that failed for an hour or more. The replaced document can be assigned again, and becomes a fallback
//! candidate if the link is lost again. A newer assignment in the inbox that was reached goes on trial as usual.
//!
//! [`TrialPolicy::lost_after_ms`]: super::TrialPolicy::lost_after_ms
//! [`Action::TryFallbackLink`]: super::Action::TryFallbackLink

use super::machine::{Machine, Phase, doubled};
use super::record::{Config, Failure, Outcome, Place, Reason, Record};
use super::{Action, Millis, Number};

/// Maximum interval between two attempts with fallback settings.
pub const AWAY_MS_MAX: Millis = 24 * 3_600_000;

/// Maximum time that one step adds to the offline time, because nothing could connect while the machine was suspended.
const STEP_MS_MAX: Millis = 60_000;

/// A running attempt to reach the cloud with the settings of another configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Look {
    pub generation: u64,
    pub config: Config,
    until: Millis,
}

/// Tracks how long the committed configuration has been without a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Away {
    /// Time up to which the record includes the offline time.
    stepped: Millis,
    /// The offline time that was last written to disk.
    saved_ms: Millis,
    pub look: Option<Look>,
}

impl Away {
    pub fn new(record: &Record) -> Self {
        Self { saved_ms: record.away_ms, ..Self::default() }
    }
}

impl Machine {
    /// Returns whether the running configuration is a committed document, which a lost link could replace with a
    /// fallback.
    fn could_be_away(&self) -> bool {
        matches!(self.phase, Phase::Idle | Phase::Waiting { .. })
            && self.record.committed.place != Place::Local
            && self.running.place == self.record.committed.place
            && self.running.proof.applied
            && !self.running.candidate
    }

    /// Returns the offline time after which the next fallback attempt starts.
    fn away_max(&self) -> Millis {
        doubled(self.policy.away_ms, u32::from(self.record.looks), AWAY_MS_MAX.max(self.policy.away_ms))
    }

    /// Adds up the offline time, and saves it four times per fallback delay.
    pub(super) fn count_away(&mut self, now: Millis) {
        let step = now.saturating_sub(self.away.stepped).min(STEP_MS_MAX);
        self.away.stepped = now.max(self.away.stepped);
        if !self.could_be_away() || self.running.proof.connected || self.away.look.is_some() {
            return;
        }
        self.record.away_ms = self.record.away_ms.saturating_add(step);
        if self.record.away_ms.saturating_sub(self.away.saved_ms) >= self.away_max() / 4 {
            self.away.saved_ms = self.record.away_ms;
            self.changed();
        }
    }

    /// Resets the offline time, because the committed configuration is connected again.
    pub(super) fn is_back(&mut self) {
        if self.running.candidate || (self.record.away_ms, self.record.looks) == (0, 0) {
            return;
        }
        let is_saved = self.away.saved_ms > 0 || self.record.looks > 0;
        (self.record.away_ms, self.record.looks, self.away.saved_ms) = (0, 0, 0);
        if is_saved {
            self.changed();
        }
    }

    /// Starts a fallback attempt when one is due, and moves on to the next configuration when an attempt times out.
    pub(super) fn look_elsewhere(&mut self, now: Millis) {
        match self.away.look {
            Some(look) if look.until <= now => self.look_at_next(now, Some(look.config.place)),
            Some(_) => {}
            None if self.could_be_away() && !self.running.proof.connected && self.record.away_ms >= self.away_max() => {
                (self.record.away_ms, self.away.saved_ms) = (0, 0);
                self.record.looks = self.record.looks.saturating_add(1);
                self.changed();
                self.look_at_next(now, None);
            }
            None => {}
        }
    }

    /// Moves on to the next configuration, because the current fallback settings are unusable.
    pub(super) fn not_there(&mut self, now: Millis, generation: u64) {
        if let Some(look) = self.away.look.filter(|look| look.generation == generation) {
            self.look_at_next(now, Some(look.config.place));
        }
    }

    fn look_at_next(&mut self, now: Millis, before: Option<Place>) {
        let local = Config { number: Number::default(), place: Place::Local };
        let places = self.record.previous.into_iter().chain([local]);
        let mut places = places.filter(|config| config.place != self.record.committed.place);
        let next = match before {
            None => places.next(),
            Some(Place::Local) => None,
            Some(Place::Slot { .. }) => places.find(|config| config.place == Place::Local),
        };
        let generation = self.number();
        self.away.look = next.map(|config| {
            let until = now.saturating_add(self.policy.confirm_ms);
            Look { generation, config, until }
        });
        if next.is_none() {
            // No configuration is left to try, so the link returns to its normal settings.
            self.running.generation = generation;
        }
        let place = next.map_or(self.running.place, |config| config.place);
        self.actions.push(Action::Look { generation, place });
    }

    /// Commits the fallback configuration whose settings reached the cloud.
    pub(super) fn reached(&mut self, generation: u64) {
        let Some(look) = self.away.look.filter(|look| look.generation == generation) else { return };
        let is_held = look.config.place == Place::Local || self.record.previous == Some(look.config);
        if !self.could_be_away() || !is_held {
            return;
        }
        let dead = std::mem::replace(&mut self.record.committed, look.config);
        self.record.previous = Some(dead);
        (self.record.away_ms, self.record.looks, self.away.saved_ms) = (0, 0, 0);
        let known = self.running.proof.last_detail();
        let instead = match look.config.place {
            Place::Local => "running the local configuration instead".to_owned(),
            Place::Slot { .. } => format!("running the document of assignment {} instead", look.config.number),
        };
        let failure = Failure::new(Reason::LinkLost, format!("{instead}; {known}"));
        self.record.report(dead.number, Outcome::Fallback, Some(failure));
        if look.config.number > dead.number {
            // This configuration was itself replaced by an earlier fallback, so report it as committed again.
            self.record.report(look.config.number, Outcome::Committed, None);
        }
        self.changed();
        self.apply_committed();
    }

    /// Returns the next time at which [`Machine::advance_fallback`] must run or the offline time must be updated.
    pub(super) fn away_deadline(&self) -> Option<Millis> {
        if let Some(look) = self.away.look {
            return Some(look.until);
        }
        if !self.could_be_away() {
            return None;
        }
        let left = self.away_max().saturating_sub(self.record.away_ms);
        (!self.running.proof.connected).then(|| self.away.stepped.saturating_add(left.clamp(1, STEP_MS_MAX)))
    }
}
