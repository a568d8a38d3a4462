//! One alert with what each receiver knows of it, and the time at which the next notification is due. `[pure]`
//!
//! An alert *flaps* if it fires again soon after it was resolved. It is then still the same alert. That it fires is
//! never held back, but its end is sent only once it has stayed away.

use std::collections::BTreeMap;

use super::Now;
use super::unjudged::is_routed_to;
use tidegate_api::alerts::{Alert, State};
use tidegate_config::receivers::{NotifyFormat, Receiver};
use tidegate_readings::rules::When;

const MINUTE_MS: i64 = 60_000;
/// An alert that returns within this time flaps.
pub const FLAP_WINDOW_MS: i64 = 15 * MINUTE_MS;
/// A flapping alert must stay away for this many times its longest pause, within the two limits.
const HOLD_PER_PAUSE: i64 = 3;
const HOLD_MS_MIN: i64 = 30_000;
const REPEAT_MS_DEFAULT: i64 = 240 * MINUTE_MS;
/// Alertmanager forgets its alerts at a restart, and does the repeating for people itself.
const REFRESH_MS: i64 = MINUTE_MS;

#[derive(Debug)]
pub struct Record {
    /// Rises with each new record.
    pub number: u64,
    pub alert: Alert,
    pub cause: Cause,
    /// The elapsed time before which nobody is notified, so that alerts which begin together are sent together.
    pub ripe_ms: i64,
    /// The elapsed time of the last start or end.
    pub changed_ms: i64,
    /// The longest time between two of its episodes.
    pub(super) longest_pause_ms: i64,
    /// By the destination's name.
    pub deliveries: BTreeMap<String, Delivery>,
}

#[derive(Debug)]
pub enum Cause {
    /// The cloud has checked a rule.
    Condition(When),
    Episode(EpisodeSource),
    /// A limit of the gateway's table has dropped something.
    Limit,
}

/// The origin of an alert's last episode.
#[derive(Debug)]
pub struct EpisodeSource {
    pub id: u64,
    pub is_local: bool,
    /// A status knows of the episode if its `last_seq` is at least this.
    pub seq: u64,
    /// The outbox in which `seq` counts. Empty if that is not known yet.
    pub incarnation: String,
    /// The lowest and the highest of the worst values of all its episodes.
    pub worst: Option<[f64; 2]>,
    /// The elapsed time since which the gateway's status lacks the episode.
    pub missing_since_ms: Option<i64>,
}

#[derive(Debug, Default)]
pub struct Delivery {
    pub last: Option<SentState>,
    /// Number of times that the receiver has rejected the next notification alone.
    pub rejections: u32,
    /// The elapsed time before which it is not tried again.
    pub retry_ms: i64,
}

/// The last word that a receiver has had about an alert.
#[derive(Clone, Copy, Debug)]
pub struct SentState {
    pub state: State,
    pub episodes: u32,
    pub elapsed_ms: i64,
}

impl Record {
    pub fn new(number: u64, alert: Alert, cause: Cause, wait_ms: i64, now: Now) -> Self {
        let ripe_ms = now.elapsed_ms + wait_ms;
        let deliveries = BTreeMap::new();
        Self { number, alert, cause, ripe_ms, changed_ms: now.elapsed_ms, longest_pause_ms: 0, deliveries }
    }

    pub fn is_firing(&self) -> bool {
        self.alert.state == State::Firing
    }

    /// Returns whether `next`, which has just begun, is this alert flapping.
    pub fn is_continued_by(&self, next: &Alert) -> bool {
        let Alert { key, severity, state, until_ms, .. } = &self.alert;
        *state == State::Resolved
            && !self.alert.is_late()
            && !next.is_late()
            && self.alert.is_unjudged() == next.is_unjudged()
            && *key == next.key
            && *severity == next.severity
            && until_ms.is_some_and(|until_ms| (next.since_ms - until_ms).abs() <= FLAP_WINDOW_MS)
    }

    pub fn fire_again(&mut self, next: Alert, mut cause: Cause, now: Now) {
        if let (Cause::Episode(former), Cause::Episode(source)) = (&self.cause, &mut cause) {
            source.worst = former.worst;
        }
        self.cause = cause;
        let pause_ms = next.since_ms - self.alert.until_ms.take().unwrap_or(next.since_ms);
        self.longest_pause_ms = self.longest_pause_ms.max(pause_ms);
        // The operator who has acknowledged it believes that it is over.
        if self.deliveries.values().filter_map(|delivery| delivery.last).any(|last| last.state != State::Firing) {
            self.alert.acknowledged_by = None;
        }
        self.alert.state = State::Firing;
        self.alert.facts = next.facts;
        self.alert.episodes = self.alert.episodes.saturating_add(1);
        self.changed_ms = now.elapsed_ms;
    }

    pub fn end(&mut self, state: State, until_ms: i64, now: Now) {
        self.alert.state = state;
        self.alert.until_ms = Some(until_ms);
        self.alert.stale_since_ms = None;
        self.changed_ms = now.elapsed_ms;
    }

    /// Ends an alert of which nobody knows whether its condition is over.
    pub fn end_unwatched(&mut self, reason: &str, now: Now) {
        self.alert.unwatched_because = Some(reason.to_owned());
        self.end(State::Unwatched, now.unix_ms, now);
    }

    pub fn last_sent(&self, receiver: &str) -> Option<SentState> {
        self.deliveries.get(receiver)?.last
    }

    /// Returns whether the last word to `receiver` was that the alert fires.
    pub fn is_known_to_fire(&self, receiver: &str) -> bool {
        self.last_sent(receiver).is_some_and(|last| last.state == State::Firing)
    }

    /// Returns the elapsed time from which `receiver` should get a notification, if it needs one at all.
    pub fn due_ms(&self, receiver: &Receiver) -> Option<i64> {
        let last = self.last_sent(&receiver.name);
        let is_end_of_known_alert = !self.is_firing() && self.is_known_to_fire(&receiver.name);
        if !is_end_of_known_alert && !is_routed_to(&self.alert, receiver) {
            return None;
        }
        let is_warning = self.alert.is_unjudged();
        if is_warning && !self.is_firing() && !is_end_of_known_alert {
            // The series has a value again, so nobody has anything to do.
            return None;
        }
        let due_ms = match (self.alert.state, last) {
            (_, None) => self.ripe_ms,
            (State::Firing, Some(last)) if last.state == State::Firing => last.elapsed_ms + self.repeat_ms(receiver)?,
            (State::Firing, Some(_)) => self.changed_ms,
            (_, Some(last)) if last.state == State::Firing => self.changed_ms + self.hold_ms(),
            (_, Some(last)) if last.episodes == self.alert.episodes => return None,
            // Further episodes have begun and ended between two notifications.
            (_, Some(last)) if last.episodes == 1 => self.changed_ms,
            (_, Some(last)) => last.elapsed_ms + FLAP_WINDOW_MS,
        };
        let due_ms = if is_warning { due_ms.max(self.ripe_ms) } else { due_ms };
        Some(due_ms.max(self.deliveries.get(&receiver.name).map_or(0, |delivery| delivery.retry_ms)))
    }

    /// Keeps an alert that has ended from those `receivers` that do not wait for its end.
    pub fn skip_unless_told_firing(&mut self, receivers: &[Receiver], now: Now) {
        let last = SentState { state: self.alert.state, episodes: self.alert.episodes, elapsed_ms: now.elapsed_ms };
        for receiver in receivers {
            if !self.is_known_to_fire(&receiver.name) {
                self.deliveries.insert(receiver.name.clone(), Delivery { last: Some(last), ..Delivery::default() });
            }
        }
    }

    fn repeat_ms(&self, receiver: &Receiver) -> Option<i64> {
        if receiver.format == NotifyFormat::Alertmanager {
            return Some(receiver.repeat_ms.map_or(REFRESH_MS, |repeat_ms| repeat_ms.min(REFRESH_MS)));
        }
        if self.alert.acknowledged_by.is_some() {
            return None;
        }
        Some(receiver.repeat_ms.unwrap_or(REPEAT_MS_DEFAULT).min(i64::MAX / 2))
    }

    /// Returns how long the end is held back.
    fn hold_ms(&self) -> i64 {
        if self.alert.episodes == 1 || self.alert.state == State::Unwatched {
            return 0;
        }
        (self.longest_pause_ms * HOLD_PER_PAUSE).clamp(HOLD_MS_MIN, FLAP_WINDOW_MS)
    }
}
