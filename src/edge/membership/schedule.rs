//! Decides when the gateway contacts its cloud next. `[pure]`
//!
//! A *contact* is one attempt to join or to renew the credentials. Each answer names the time of the next one, and a
//! failure of a lane can move it forward.
//!
//! A contact costs a TLS handshake, so a lasting problem may cause only a few contacts per day. The exception is an
//! unreachable cloud while events wait for credentials. A data limit that is used up holds contacts back, until one is
//! *overdue*.

use std::time::{Duration, Instant};

use super::state::Outcome;
use tidegate_common::net::{Failure, Outage, RetrySchedule};
use tidegate_common::observe::status::BrokerFailure;

/// The limits for a time that the cloud names. A stolen server must not keep the gateway from asking the address in its
/// trust bundle, where the owner's new server answers. The longest wait leaves an hour of the day for that contact.
const WAIT_MIN: Duration = Duration::from_millis(500);
const WAIT_MAX: Duration = Duration::from_secs(23 * 3600);

/// Time after an answer from which a data limit no longer holds a contact back. The daily contact comes later.
const OVERDUE_AFTER: Duration = Duration::from_secs(20 * 3600);

/// The shortest time between two contacts beyond a data limit, and from the start to the first. Neither a dead server
/// nor a crash loop can therefore cost much.
const OVERDUE_PAUSE: Duration = Duration::from_secs(50 * 60);

/// Time for batches with the old tag secret to reach the broker. The next contact lets the cloud retire that secret.
const LAST_BATCHES_WAIT: Duration = Duration::from_secs(5);

/// Time for the cloud to start after its broker.
const CLOUD_START_WAIT: Duration = Duration::from_secs(30);

/// The longest wait after a failed renewal while the broker still accepts the old token. It also limits `Retry-After`.
const RELAXED_MAX: Duration = Duration::from_secs(3600);

/// The first wait after the cloud has refused the gateway.
const REFUSED_FIRST: Duration = Duration::from_secs(60);
/// The first wait between two contacts because the broker denies a lane access.
const DENIED_FIRST: Duration = Duration::from_secs(2);
/// The first wait between two contacts because a lane has a long outage.
const OUTAGE_FIRST: Duration = Duration::from_secs(600);
/// The first wait between two contacts because a lane has connected after a failed contact.
const RECONNECTED_FIRST: Duration = Duration::from_secs(600);
/// Each of these four waits doubles up to this limit.
const DOUBLED_MAX: Duration = Duration::from_secs(6 * 3600);

/// Time from a lane's connection after which a denial means that a good token has expired, so that a new one helps.
const TOKEN_WORKED: Duration = Duration::from_secs(10);

/// Time without a failure of a lane after which the next one counts as new. Lanes retry at least once an hour.
const QUIET: Duration = Duration::from_secs(2 * 3600);

#[derive(Debug)]
pub struct Schedule {
    /// `None` if the gateway has neither joined nor a token.
    pub due: Option<Instant>,
    /// The backoff while the cloud does not answer.
    backoff: Outage,
    /// The server's `Retry-After`.
    not_before: Instant,
    /// The time from which a contact may exceed a data limit.
    overdue_at: Instant,
    /// Whether events wait for the next contact.
    is_urgent: bool,
    /// The wait after the next refusal.
    refused_wait: Duration,
    /// The limits on contacts for [`BrokerFailure::Denied`] and for [`BrokerFailure::LongOutage`].
    denied_pace: Pace,
    long_outage_pace: Pace,
    /// The time of the first connection of a lane since the last denial.
    accepted_at: Option<Instant>,
    /// Whether the last contact got no answer.
    has_failed: bool,
    /// The limit on contacts because a lane has connected since.
    reconnected_pace: Pace,
}

/// What the lanes do while the cloud does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// Events wait for the first credentials.
    AwaitsCredentials,
    /// At least one lane cannot deliver.
    Down,
    Working,
}

/// A filter that lets fewer and fewer of a series of failures through. Each one that gets through causes a contact.
#[derive(Debug)]
struct Pace {
    first: Duration,
    /// The pause after the next failure that gets through. It starts at `first`, and doubles.
    wait: Duration,
    /// The time from which a failure gets through again.
    next: Instant,
    /// The time of the last failure.
    seen: Instant,
}

impl Schedule {
    /// Creates a schedule whose first contact is due at once.
    pub fn new(retry: RetrySchedule, now: Instant) -> Self {
        let pace = |first| Pace { first, wait: first, next: now, seen: now };
        Self {
            due: Some(now),
            backoff: Outage::new(retry),
            not_before: now,
            overdue_at: now + OVERDUE_PAUSE,
            is_urgent: false,
            refused_wait: REFUSED_FIRST,
            denied_pace: pace(DENIED_FIRST),
            long_outage_pace: pace(OUTAGE_FIRST),
            accepted_at: None,
            has_failed: false,
            reconnected_pace: pace(RECONNECTED_FIRST),
        }
    }

    /// Records the cloud's answer. `random` shortens the wait by up to a tenth, which spreads a fleet.
    pub fn answered(&mut self, outcome: &Outcome, now: Instant, random: u64) {
        let wait = match outcome {
            Outcome::Granted(wait) | Outcome::Pending(wait) => {
                self.refused_wait = REFUSED_FIRST;
                (*wait).clamp(WAIT_MIN, WAIT_MAX)
            }
            Outcome::Refused(_) => {
                let wait = self.refused_wait;
                self.refused_wait = (2 * wait).min(DOUBLED_MAX);
                wait
            }
        };
        self.backoff.end();
        self.has_failed = false;
        self.overdue_at = now + OVERDUE_AFTER;
        let jitter_max = wait / 10;
        let thousandths = (random % 1000) as u32;
        let jitter = jitter_max / 1000 * thousandths;
        self.due = Some(now + wait - jitter);
        self.is_urgent = false;
    }

    /// Records an attempt without an answer. `retry` is the schedule of the lanes.
    pub fn failed(&mut self, retry: RetrySchedule, delivery: Delivery, retry_after: Duration, now: Instant) {
        self.has_failed = true;
        self.is_urgent = match delivery {
            Delivery::AwaitsCredentials => true,
            // A lane that is down does not make the contact urgent. A denial does, in `broker_failed`.
            Delivery::Down => self.is_urgent,
            Delivery::Working => false,
        };
        let max = if self.is_urgent { retry.max.max(WAIT_MIN) } else { RELAXED_MAX };
        self.backoff = self.backoff.with_schedule(RetrySchedule { max, ..retry });
        self.not_before = now + retry_after.min(RELAXED_MAX);
        self.due = Some(self.backoff.failed(Failure::Refused, self.not_before));
    }

    /// Records a failure of a lane that new credentials may end, and moves the contact forward if its pace allows.
    pub fn broker_failed(&mut self, failure: BrokerFailure, now: Instant) {
        self.is_urgent |= failure == BrokerFailure::Denied;
        let is_due = match failure {
            BrokerFailure::Denied => {
                let has_expired = self.accepted_at.take().is_some_and(|at| now >= at + TOKEN_WORKED);
                has_expired || self.denied_pace.lets_through(now)
            }
            BrokerFailure::LongOutage => self.long_outage_pace.lets_through(now),
            BrokerFailure::Rewound => true,
        };
        if is_due {
            self.advance(now);
        }
    }

    /// Records that a lane has connected. The outage that made the last contact fail is then probably over.
    pub fn lane_connected(&mut self, now: Instant) {
        self.accepted_at.get_or_insert(now);
        if self.has_failed && self.reconnected_pace.lets_through(now) {
            self.advance(now + CLOUD_START_WAIT);
        }
    }

    /// Returns whether a contact takes place although a data limit is used up, and counts it. A stolen server can use
    /// up any limit.
    pub fn overrides_data_limit(&mut self, now: Instant) -> bool {
        if now < self.overdue_at {
            return false;
        }
        self.overdue_at = now + OVERDUE_PAUSE;
        true
    }

    /// Records that the lanes have taken a new tag secret. The next contact says so, and gets the token for it.
    pub fn tag_secret_replaced(&mut self, now: Instant) {
        self.advance(now + LAST_BATCHES_WAIT);
    }

    /// Returns whether a new address or route is a reason to try again early.
    pub fn awaits_network(&self) -> bool {
        self.is_urgent
    }

    pub fn network_changed(&mut self, now: Instant) {
        if self.backoff.hurry(now)
            && let Some(due) = self.due
        {
            // The network may work only a moment later, so the waits start short again.
            let retry_at = self.backoff.failed(Failure::Unreachable, self.not_before.max(now));
            self.due = Some(due.min(retry_at));
        }
    }

    /// Moves the next contact forward to `at`, but not before the server's `Retry-After`.
    fn advance(&mut self, at: Instant) {
        self.due = self.due.map(|due| due.min(self.not_before.max(at)));
    }
}

impl Pace {
    /// Records a failure, and returns whether it causes a contact.
    fn lets_through(&mut self, now: Instant) -> bool {
        let is_new_series = now > self.seen + QUIET;
        self.seen = now;
        if is_new_series {
            self.wait = self.first;
            self.next = now;
        }
        let is_due = now >= self.next;
        if is_due {
            self.next = now + self.wait;
            self.wait = (2 * self.wait).min(DOUBLED_MAX);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);
    const DAY: Duration = Duration::from_secs(86_400);

    fn retry(origin: Instant) -> RetrySchedule {
        RetrySchedule { min: Duration::ZERO, max: 5 * MINUTE, origin, phase: Duration::ZERO }
    }

    /// Counts the contacts on the second day, while a lane reports `failure` every five minutes.
    fn contacts(failure: Option<BrokerFailure>, answer: Option<Outcome>) -> usize {
        let start = Instant::now();
        let delivery = if failure.is_some() { Delivery::Down } else { Delivery::Working };
        let (mut schedule, mut count) = (Schedule::new(retry(start), start), 0);
        for minute in 0..2 * 1440 {
            let now = start + minute * MINUTE;
            failure.into_iter().filter(|_| minute % 5 == 0).for_each(|failure| schedule.broker_failed(failure, now));
            if schedule.due.unwrap() <= now {
                count += usize::from(minute >= 1440);
                match &answer {
                    Some(outcome) => schedule.answered(outcome, now, 0),
                    None => schedule.failed(retry(start), delivery, Duration::ZERO, now),
                }
            }
        }
        count
    }

    #[test]
    fn lasting_failures_cause_few_contacts_with_the_cloud() {
        let granted = Some(Outcome::Granted(10 * DAY));
        assert_eq!(contacts(None, granted.clone()), 1);
        assert_eq!(contacts(None, Some(Outcome::Refused(String::new()))), 4);
        assert_eq!(contacts(Some(BrokerFailure::Denied), granted.clone()), 4);
        assert_eq!(contacts(Some(BrokerFailure::LongOutage), granted), 4);
        assert_eq!(contacts(None, None), 24);
    }

    #[test]
    fn failed_renewal_is_repeated_when_a_lane_connects_but_not_each_time() {
        let start = Instant::now();
        let mut schedule = Schedule::new(retry(start), start);
        schedule.answered(&Outcome::Granted(DAY), start, 0);
        schedule.lane_connected(start);
        assert_eq!(schedule.due, Some(start + WAIT_MAX));

        // The broker's link flaps, and the cloud never answers.
        let back = start + 3 * DAY;
        schedule.failed(retry(start), Delivery::Down, Duration::ZERO, start + DAY);
        schedule.failed(retry(start), Delivery::Down, Duration::ZERO, back);
        let mut contacts = Vec::new();
        for now in (0..1440).map(|minute| back + minute * MINUTE) {
            schedule.lane_connected(now);
            if schedule.due.unwrap() <= now {
                contacts.push(now);
                schedule.failed(retry(start), Delivery::Working, Duration::ZERO, now);
            }
        }
        assert_eq!(contacts[0], back + MINUTE);
        assert!(contacts.len() <= 24 + 9, "{}", contacts.len());
    }

    #[test]
    fn no_answer_delays_the_next_contact_beyond_a_day() {
        let now = Instant::now();
        let mut schedule = Schedule::new(retry(now), now);
        let refusals = std::iter::repeat_n(Outcome::Refused(String::new()), 40);
        for outcome in [Outcome::Granted(Duration::MAX), Outcome::Pending(Duration::MAX)].into_iter().chain(refusals) {
            schedule.answered(&outcome, now, 0);
            assert!(schedule.due.unwrap() <= now + DAY, "{outcome:?}");
            schedule.failed(retry(now), Delivery::Working, Duration::MAX, now);
            assert!(schedule.due.unwrap() <= now + DAY);
        }
    }

    #[test]
    fn used_up_data_limit_lets_one_contact_through_every_day() {
        let start = Instant::now();
        let mut schedule = Schedule::new(retry(start), start);
        let mut answers = vec![start];
        while let Some(now) = schedule.due.filter(|due| *due < start + 10 * DAY) {
            if schedule.overrides_data_limit(now) {
                schedule.answered(&Outcome::Granted(MINUTE), now, 0);
                answers.push(now);
            } else {
                schedule.failed(retry(start), Delivery::Working, Duration::ZERO, now);
            }
        }
        assert!((11..=13).contains(&answers.len()), "{}", answers.len());
        assert!(answers[1] > start + 30 * MINUTE && answers.windows(2).all(|pair| pair[1] - pair[0] < DAY));
    }

    #[test]
    fn gateway_with_a_denied_token_retries_as_often_as_its_lanes() {
        assert!((288..=292).contains(&contacts(Some(BrokerFailure::Denied), None)));
    }

    #[test]
    fn gateway_that_delivers_again_after_a_denial_retries_only_hourly() {
        let start = Instant::now();
        let mut schedule = Schedule::new(retry(start), start);
        schedule.broker_failed(BrokerFailure::Denied, start);
        let mut second_day = 0;
        while let Some(now) = schedule.due.filter(|due| *due < start + 2 * DAY) {
            second_day += usize::from(now >= start + DAY);
            schedule.failed(retry(start), Delivery::Working, Duration::ZERO, now + MINUTE);
        }
        assert_eq!((second_day, schedule.awaits_network()), (24, false));
    }

    #[test]
    fn token_that_expires_earlier_than_the_cloud_said_is_always_renewed_at_once() {
        let start = Instant::now();
        let mut schedule = Schedule::new(retry(start), start);
        for minute in 0..1440 {
            let renewed = start + minute * MINUTE;
            schedule.answered(&Outcome::Granted(DAY), renewed, 0);
            schedule.lane_connected(renewed);
            schedule.broker_failed(BrokerFailure::Denied, renewed + MINUTE);
            assert_eq!(schedule.due, Some(renewed + MINUTE));
        }
    }

    #[test]
    fn lane_that_is_denied_beside_a_working_one_causes_few_contacts() {
        let start = Instant::now();
        let mut schedule = Schedule::new(retry(start), start);
        let mut contacts = 0;
        for now in (0..1440).map(|minute| start + minute * MINUTE) {
            schedule.lane_connected(now);
            schedule.broker_failed(BrokerFailure::Denied, now);
            if schedule.due.unwrap() <= now {
                contacts += 1;
                schedule.answered(&Outcome::Granted(DAY), now, 0);
            }
        }
        assert!(contacts <= 20, "{contacts}");
    }

    #[test]
    fn denial_renews_at_once_but_not_before_retry_after() {
        let now = Instant::now();
        let mut schedule = Schedule::new(retry(now), now);
        schedule.answered(&Outcome::Granted(Duration::MAX), now, 999);
        schedule.broker_failed(BrokerFailure::Denied, now);
        assert_eq!(schedule.due, Some(now));
        schedule.failed(retry(now), Delivery::Down, 2 * MINUTE, now);
        schedule.broker_failed(BrokerFailure::Denied, now + MINUTE);
        assert_eq!(schedule.due, Some(now + 2 * MINUTE));
    }
}
