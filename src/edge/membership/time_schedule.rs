//! Decides when the gateway asks its server for the time, besides the contacts that renew the credentials. `[pure]`
//!
//! A question costs a TLS handshake, so a gateway whose clock agrees with a trusted one never asks. A gateway whose
//! clock differs from the server's keeps asking, because the wrong clock may be the server's, and may be corrected.

use std::time::{Duration, Instant};

/// An answer of this age also serves the next lane that connects.
const ANSWER_FRESH: Duration = Duration::from_secs(5);

/// The age of an answer from which a new connection asks whether the server has become synchronized.
const UNTRUSTED_PAUSE: Duration = Duration::from_secs(600);

/// The pause between two questions is half of the time for which the doubt has lasted, but at least this.
const PAUSE_MIN: Duration = Duration::from_secs(60);
/// With a check every minute, the gateway notices a corrected server within five minutes.
const PAUSE_MAX: Duration = Duration::from_secs(180);
/// The limit on a metered link, and while the server has never answered.
const RELAXED_PAUSE_MAX: Duration = Duration::from_secs(6 * 3600);

/// The reason to consider a question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    Connected,
    /// The check that a connected gateway makes every minute.
    Check,
    /// The fate of a signed message depends on the time.
    Message,
}

/// What the gateway knows about its clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confidence {
    /// The clock is synchronized, or agrees with a trusted time.
    Right,
    /// Nothing speaks for the clock, or against it.
    Untrusted,
    /// The clock has a fault, or differs from the server's.
    Doubtful,
}

#[derive(Debug, Default)]
pub struct TimeSchedule {
    asked_at: Option<Instant>,
    answered_at: Option<Instant>,
    doubt_since: Option<Instant>,
}

impl TimeSchedule {
    /// Records the end of a question, or of a contact.
    pub fn asked(&mut self, is_answered: bool, now: Instant) {
        self.asked_at = Some(now);
        if is_answered {
            self.answered_at = Some(now);
        }
    }

    /// Returns whether to ask now.
    pub fn check(&mut self, occasion: Occasion, confidence: Confidence, is_metered: bool, now: Instant) -> bool {
        let is_older = |time: Option<Instant>, age| time.is_none_or(|time| now >= time + age);
        let has_doubt = match confidence {
            Confidence::Right => false,
            Confidence::Untrusted => self.answered_at.is_none(),
            Confidence::Doubtful => true,
        };
        self.doubt_since = has_doubt.then(|| self.doubt_since.unwrap_or(now));
        match (occasion, self.doubt_since) {
            // Messages must not wait again and again for a server that does not answer.
            (Occasion::Message, _) => self.asked_at == self.answered_at || is_older(self.asked_at, PAUSE_MIN),
            (Occasion::Connected, Some(_)) => is_older(self.answered_at, ANSWER_FRESH),
            (Occasion::Connected, None) => {
                confidence == Confidence::Untrusted && is_older(self.asked_at, UNTRUSTED_PAUSE)
            }
            (Occasion::Check, Some(since)) => {
                let is_relaxed = is_metered || self.answered_at.is_none();
                let pause_max = if is_relaxed { RELAXED_PAUSE_MAX } else { PAUSE_MAX };
                is_older(self.asked_at, ((now - since) / 2).clamp(PAUSE_MIN, pause_max))
            }
            (Occasion::Check, None) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the questions on the second day after a contact, with `occasion` in every minute.
    fn questions(occasion: Occasion, confidence: Confidence, is_metered: bool) -> usize {
        let start = Instant::now();
        let mut schedule = TimeSchedule::default();
        schedule.asked(true, start);
        let mut count = 0;
        for minute in 1..=2 * 1440 {
            let now = start + Duration::from_secs(60 * minute);
            if schedule.check(occasion, confidence, is_metered, now) {
                schedule.asked(true, now);
                count += usize::from(minute > 1440);
            }
        }
        count
    }

    #[test]
    fn only_a_doubt_causes_regular_questions() {
        assert_eq!(questions(Occasion::Check, Confidence::Right, false), 0);
        assert_eq!(questions(Occasion::Check, Confidence::Untrusted, false), 0);
        assert_eq!(questions(Occasion::Check, Confidence::Doubtful, false), 480);
        assert_eq!(questions(Occasion::Check, Confidence::Doubtful, true), 4);
    }

    #[test]
    fn connection_causes_a_question_unless_the_clock_is_right() {
        assert_eq!(questions(Occasion::Connected, Confidence::Right, true), 0);
        assert_eq!(questions(Occasion::Connected, Confidence::Untrusted, true), 144);
        assert_eq!(questions(Occasion::Connected, Confidence::Doubtful, true), 1440);
    }

    #[test]
    fn messages_wait_for_a_silent_server_once_a_minute() {
        let start = Instant::now();
        let mut schedule = TimeSchedule::default();
        schedule.asked(true, start);
        assert!(schedule.check(Occasion::Message, Confidence::Right, false, start));
        schedule.asked(false, start + ANSWER_FRESH);
        assert!(!schedule.check(Occasion::Message, Confidence::Right, false, start + PAUSE_MIN));
        assert!(schedule.check(Occasion::Message, Confidence::Right, false, start + 2 * PAUSE_MIN));
    }
}
