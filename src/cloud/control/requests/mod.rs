//! Sends commands, requests, parts and trust bundles to single gateways, and asks them for missing events.

pub(super) mod bundles;
pub mod commands;
pub(super) mod device_lists;
pub(super) mod missing_events;
pub(super) mod parts;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Delay before the same message is sent again. It doubles, as the gateway may keep rejecting it.
const RESEND_DELAY: Duration = Duration::from_secs(30);
const RESEND_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

/// Maximum number of gateways that get a bundle or parts at the same time.
const WINDOW: usize = 32;

/// The times at which a message is sent, for as long as its `cause` stays the same.
struct Schedule<C> {
    cause: C,
    due: Instant,
    /// The wait that follows the next send.
    delay: Duration,
}

impl<C: PartialEq> Schedule<C> {
    fn new(cause: C, due: Instant) -> Self {
        Self { cause, due, delay: RESEND_DELAY }
    }

    fn note_sent(&mut self, now: Instant) {
        self.due = now + self.delay;
        self.delay = RESEND_DELAY_MAX.min(2 * self.delay);
    }

    /// Returns those of `causes` whose message is due, which then counts as sent. A new cause is due at once, and a
    /// schedule without a cause is dropped.
    fn take_due<K: Ord + Clone>(
        schedules: &mut BTreeMap<K, Self>,
        causes: impl Iterator<Item = (K, C)>,
        now: Instant,
    ) -> Vec<K> {
        let mut earlier = std::mem::take(schedules);
        let mut due = Vec::new();
        for (key, cause) in causes {
            let unchanged = earlier.remove(&key).filter(|schedule| schedule.cause == cause);
            let mut schedule = unchanged.unwrap_or_else(|| Self::new(cause, now));
            if schedule.due <= now {
                schedule.note_sent(now);
                due.push(key.clone());
            }
            schedules.insert(key, schedule);
        }
        due
    }
}
