//! Recognizes the events that were judged while the disk did not take them, so that none is judged twice. `[pure]`

use std::collections::{HashSet, VecDeque};

use tidegate_common::event::record::{self, EventRef, TimeOrigin};
use tidegate_readings::series::{SET_CLOCK_MS_MIN, for_each_reading, with_view};
use tidegate_storage::outbox::FollowedEvent;

/// Number of unstored events that are remembered. It is more than can wait behind a commit that hangs.
const REMEMBERED_MAX: usize = 20_000;
/// Running time after the last unstored event at which all are forgotten, so that stored events cost no hash.
const FORGET_AFTER_MS: i64 = 86_400_000;

type EventDigest = [u8; 12];

#[derive(Default)]
pub struct Retries {
    judged: HashSet<EventDigest>,
    /// Oldest first.
    order: VecDeque<EventDigest>,
    forget_at_ms: i64,
}

impl Retries {
    /// Returns whether `event` was judged before. Remembers it unless it is stored.
    pub fn is_repeated(&mut self, event: &FollowedEvent, running_ms: i64) -> bool {
        if event.is_stored && (self.judged.is_empty() || running_ms > self.forget_at_ms) {
            if !self.order.is_empty() {
                *self = Self::default();
            }
            return false;
        }
        let Some(digest) = digest(&event.record) else { return false };
        if event.is_stored {
            return self.judged.remove(&digest);
        }
        self.forget_at_ms = running_ms + FORGET_AFTER_MS;
        if !self.judged.insert(digest) {
            return true;
        }
        self.order.push_back(digest);
        if self.order.len() > REMEMBERED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.judged.remove(&oldest);
        }
        false
    }
}

/// Hashes the parts of an event that a retry keeps.
///
/// Without an ID or a time from its sender, a retry looks like a new reading. The gateway's ID then tells them apart.
fn digest(encoded: &[u8]) -> Option<EventDigest> {
    let (event, _) = record::decode(encoded).ok()?;
    let (time, origin) = record::peek_time(encoded)?;
    let has_sender_time = origin == TimeOrigin::Sender && time.unix_ms() >= SET_CLOCK_MS_MIN;
    let time_ms = if has_sender_time { time.unix_ms() } else { 0 };
    let is_told_by_time = event.id_is_ours && (has_sender_time || has_times_in_data(&event));
    let id = if is_told_by_time { "" } else { event.id };
    let topic = event.extensions().find(|(name, _)| *name == "mqtttopic").map_or("", |(_, topic)| topic);
    let mut hasher = blake3::Hasher::new();
    for text in [id, event.source, event.ty, event.key(), topic] {
        hasher.update(text.as_bytes()).update(&[0]);
    }
    hasher.update(&time_ms.to_le_bytes()).update(event.data);
    hasher.finalize().as_bytes().first_chunk().copied()
}

/// Returns whether the event has readings, and its data gives each of them a time.
fn has_times_in_data(event: &EventRef<'_>) -> bool {
    let mut readings = 0;
    let mut timed = 0;
    with_view(event, |view| {
        for_each_reading(view, &mut |reading| {
            readings += 1;
            timed += usize::from(reading.time_quality.is_none() && reading.time != view.time);
        });
    });
    timed > 0 && timed == readings
}
