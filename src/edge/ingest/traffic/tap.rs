//! Records the messages of all protocols while an operator listens, and remembers announcements at all times.
//!
//! Architecture invariant: while nobody listens, a message costs one atomic load and a look at the end of its topic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use tidegate_common::event::Event;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::text::truncate;
use tidegate_decode::preview;
use tidegate_fleet::traffic::{Announcement, Fate, PAYLOAD_BYTES_MAX, SampledMessage, Sender, SenderProtocol};
use tidegate_identity::Identity;

/// Maximum number of operators who listen at the same time.
pub(super) const RECORDINGS_MAX: usize = 4;
/// The memory of one recording. A sender's first messages may use as much again, so that a flood hides nobody.
const RECORDING_BYTES_MAX: usize = 1 << 20;
const FIRST_MESSAGES: usize = 20;
/// The memory of the announcements, which is enough for about 600 Zigbee devices.
const ANNOUNCEMENT_BYTES_MAX: usize = 3 << 20;
/// The memory of a message or an announcement besides its texts.
const ENTRY_BYTES: usize = 256;
const TOPIC_BYTES_MAX: usize = 256;
/// Maximum number of series that a sample names for one message.
const SERIES_MAX: usize = 6;

/// Cheap to clone.
#[derive(Clone, Default)]
pub struct TrafficTap(Arc<Shared>);

/// What has become of a message.
#[derive(Clone, Copy)]
pub(crate) enum Outcome<'a> {
    /// `now_ms` is the present, in Unix milliseconds.
    Stored {
        events: &'a [Event],
        now_ms: i64,
    },
    Local,
    /// Another broker has sent a retained message again.
    Replayed,
    Refused(&'a str),
}

/// Records until it is dropped.
pub(super) struct RecordingGuard {
    tap: TrafficTap,
    pub recording: Arc<Mutex<Recording>>,
}

#[derive(Default)]
pub(super) struct Recording {
    /// In lower case.
    matching: String,
    /// By protocol, device and topic. Some clients have a new ID for each message.
    pub messages: BTreeMap<(SenderProtocol, String, String), SampledMessage>,
    /// The number of each sender's messages.
    pub counts: BTreeMap<Sender, usize>,
    pub left_out: u64,
    bytes: usize,
}

#[derive(Default)]
struct Shared {
    is_recording: AtomicBool,
    recordings: Mutex<Vec<Arc<Mutex<Recording>>>>,
    announcements: Mutex<Announcements>,
}

/// The last announcement on each topic. A device sends them when it connects, long before anybody listens. The broker
/// keeps only those that are retained, permitted, and not bridged.
#[derive(Default)]
struct Announcements {
    by_topic: BTreeMap<String, Vec<Announcement>>,
    bytes: usize,
    left_out: u64,
}

impl TrafficTap {
    /// Returns whether a message on `topic` must be passed to [`Self::record`].
    #[inline]
    pub(crate) fn wants(&self, topic: &str) -> bool {
        self.0.is_recording.load(Ordering::Relaxed) || Announcement::is_topic(topic)
    }

    #[cold]
    pub(crate) fn record(&self, sender: Sender, topic: &str, payload: &[u8], outcome: Outcome<'_>) {
        if let Some(announced) = Announcement::parse(&sender, topic, payload) {
            self.0.announcements.lock().replace(topic, announced);
            return;
        }
        if payload.is_empty() && Announcement::is_topic(topic) {
            self.0.announcements.lock().replace(topic, Vec::new());
        }
        let recordings = self.0.recordings.lock().clone();
        for recording in recordings {
            recording.lock().add(&sender, topic, payload, outcome);
        }
    }

    /// Records the events of an HTTP request, if somebody listens.
    #[inline]
    pub(crate) fn record_post(&self, identity: &Identity, events: &[Event], clock: &Clock) {
        if !self.0.is_recording.load(Ordering::Relaxed) {
            return;
        }
        let client = identity.peer().to_string();
        let sender = Sender { protocol: SenderProtocol::Http, device: identity.name().to_owned(), client };
        for event in events {
            let outcome = Outcome::Stored { events: std::slice::from_ref(event), now_ms: clock.unix_ms() };
            self.record(sender.clone(), event.key(), &event.data, outcome);
        }
    }

    /// Starts to record the messages that have the lower-case text `matching`. Returns `None` if too many listen.
    pub(super) fn start(&self, matching: &str) -> Option<RecordingGuard> {
        let mut recordings = self.0.recordings.lock();
        if recordings.len() >= RECORDINGS_MAX {
            return None;
        }
        let recording = Arc::new(Mutex::new(Recording { matching: matching.to_owned(), ..Recording::default() }));
        recordings.push(recording.clone());
        self.0.is_recording.store(true, Ordering::Relaxed);
        Some(RecordingGuard { tap: self.clone(), recording })
    }

    /// Returns the announcements by their topic, and the number of those that had no room.
    pub(super) fn announcements(&self) -> (BTreeMap<String, Vec<Announcement>>, u64) {
        let announcements = self.0.announcements.lock();
        (announcements.by_topic.clone(), announcements.left_out)
    }
}

impl Drop for RecordingGuard {
    fn drop(&mut self) {
        let mut recordings = self.tap.0.recordings.lock();
        recordings.retain(|other| !Arc::ptr_eq(other, &self.recording));
        self.tap.0.is_recording.store(!recordings.is_empty(), Ordering::Relaxed);
    }
}

impl Recording {
    /// Returns whether one of `texts` has the text that the operator has asked for.
    pub fn selects(&self, texts: &[&str]) -> bool {
        self.matching.is_empty() || texts.iter().any(|text| text.to_lowercase().contains(&self.matching))
    }

    pub fn add(&mut self, sender: &Sender, topic: &str, payload: &[u8], outcome: Outcome<'_>) {
        let stored_as = match outcome {
            Outcome::Stored { events: [first, ..], .. } => first.key(),
            _ => "",
        };
        if !self.selects(&[topic, &sender.device, &sender.client, stored_as]) {
            return;
        }
        let topic = truncate(topic, TOPIC_BYTES_MAX);
        let count = u64::from(!matches!(outcome, Outcome::Replayed));
        let key = (sender.protocol, sender.device.clone(), topic.to_owned());
        if let Some(message) = self.messages.get_mut(&key) {
            message.count += count;
            return;
        }
        let is_among_first = self.counts.get(sender).is_none_or(|count| *count < FIRST_MESSAGES);
        if self.bytes >= RECORDING_BYTES_MAX * (1 + usize::from(is_among_first)) {
            self.left_out += 1;
            return;
        }
        let text = std::str::from_utf8(payload).ok().filter(|text| text.len() <= PAYLOAD_BYTES_MAX);
        let message = SampledMessage {
            sender: sender.clone(),
            topic: topic.to_owned(),
            count,
            bytes: payload.len(),
            payload: text.filter(|_| !matches!(outcome, Outcome::Local)).map(str::to_owned),
            fate: outcome.to_fate(),
        };
        self.bytes += 2 * (ENTRY_BYTES + topic.len() + sender.client.len()) + text.map_or(0, str::len);
        *self.counts.entry(sender.clone()).or_default() += 1;
        self.messages.insert(key, message);
    }
}

impl Outcome<'_> {
    fn to_fate(self) -> Fate {
        match self {
            Self::Stored { events: [event, ..], now_ms } => {
                let mut series = Vec::new();
                preview::for_each_reading(event, &mut |reading| {
                    if series.len() < SERIES_MAX && series.iter().all(|known| known != reading.series) {
                        series.push(reading.series.to_owned());
                    }
                });
                Fate::Stored { device: event.key().to_owned(), series, problem: preview::problem(event, now_ms) }
            }
            Self::Stored { .. } | Self::Local => Fate::Local,
            Self::Replayed => Fate::Retained,
            Self::Refused(cause) => Fate::Refused { cause: cause.to_owned() },
        }
    }
}

impl Announcements {
    fn replace(&mut self, topic: &str, announced: Vec<Announcement>) {
        self.bytes -= self.by_topic.remove(topic).map_or(0, |old| memory_of(&old));
        let bytes = memory_of(&announced);
        if self.bytes + bytes > ANNOUNCEMENT_BYTES_MAX {
            self.left_out += announced.len() as u64;
        } else if !announced.is_empty() {
            self.bytes += bytes;
            self.by_topic.insert(topic.to_owned(), announced);
        }
    }
}

fn memory_of(announced: &[Announcement]) -> usize {
    let of_one = |one: &Announcement| ENTRY_BYTES + one.sender.client.len() + one.texts().map(str::len).sum::<usize>();
    announced.iter().map(of_one).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sender_that_comes_after_a_flood_is_recorded() {
        let sender = |device: &str| Sender { device: device.to_owned(), ..Sender::default() };
        let mut recording = Recording::default();
        for number in 0..10_000 {
            recording.add(&sender("flood"), &format!("flood/{number}"), b"1", Outcome::Local);
        }
        let left_out = recording.left_out;
        assert!(left_out > 0, "the flood must fill the recording");

        recording.add(&sender("pump"), "pump/bar", b"2.4", Outcome::Local);

        assert!(recording.messages.values().any(|message| message.topic == "pump/bar"));
        assert_eq!(recording.left_out, left_out);
    }
}
