//! Remembers recent events, so that a sender who repeats one gets the original reply. [pure]
//!
//! The window is limited by time and by [`ENTRIES_MAX`]. When it is full, it shrinks first for the senders with the
//! most entries. One sender therefore cannot push out the events of others.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::time::Duration;

use super::Seq;
use tidegate_common::event::content::Content;
use tidegate_common::sys::clock::MIN_PLAUSIBLE_MS;
use tidegate_common::sys::duration::signed_millis;

/// Maximum number of events remembered per lane. At about 80 bytes each, that is about 10 MB.
///
/// It covers 218 events with IDs per second in the default window of 10 minutes. An event stored before the last start
/// takes two entries.
pub const ENTRIES_MAX: usize = 131_072;

/// Divisor that limits each sender to a quarter of the deduplication table when it is full.
///
/// Senders above that limit lose entries first.
const SHARES: usize = 4;

/// A hash of a sender's name, used to count deduplication entries per sender. The default value means that the sender
/// is unspecified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Sender(u32);

/// A 128-bit hash of an event's ID or content, used to detect duplicates.
///
/// It also records the event's sender, which is ignored in comparisons.
#[derive(Clone, Copy, Debug)]
pub struct Fingerprint {
    hash: [u64; 2],
    sender: Sender,
}

impl PartialEq for Fingerprint {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash
    }
}

impl Eq for Fingerprint {}

impl Hash for Fingerprint {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.hash.hash(state);
    }
}

impl Fingerprint {
    #[must_use]
    pub fn by(self, sender: Sender) -> Self {
        Self { sender, ..self }
    }
}

/// Computes event fingerprints with random keys, so that senders cannot craft collisions. Fingerprints are therefore
/// never stored, but recomputed from the stored events.
#[derive(Clone, Debug, Default)]
pub struct Fingerprints([RandomState; 2]);

impl Fingerprints {
    /// Hashes an event for duplicate detection. The hash includes the event's key, so that a sender cannot suppress
    /// another device's events by reusing their source and ID.
    pub fn of_event(&self, content: &Content<'_>) -> Fingerprint {
        let [mut whole, mut name] = self.0.each_ref().map(BuildHasher::build_hasher);
        content.feed(|part| whole.write(part));
        // Only one half covers the data, which may be megabytes. Among events with the same ID, 64 bits are enough.
        name.write_u64(whole.finish());
        content.name().iter().for_each(|text| name.write(text.as_bytes()));
        Fingerprint { hash: [whole.finish(), name.finish()], sender: Sender::default() }
    }

    /// Returns the fingerprint of an event's source and ID.
    pub fn of(&self, source: &str, id: &str) -> Fingerprint {
        let half = |state: &RandomState| {
            let mut hasher = state.build_hasher();
            for part in [source, id] {
                hasher.write_usize(part.len()); // so that ("ab", "c") is not ("a", "bc")
                hasher.write(part.as_bytes());
            }
            hasher.finish()
        };
        Fingerprint { hash: [half(&self.0[0]), half(&self.0[1])], sender: Sender::default() }
    }

    pub fn sender(&self, name: &str) -> Sender {
        #[allow(clippy::cast_possible_truncation)] // truncating a hash is fine
        Sender(self.0[0].hash_one(name) as u32)
    }
}

/// The IDs of the last events stored before the restart, used to recognize redelivered MQTT QoS 2 messages.
///
/// Event keys are not included, because the ID is all that is known of a repeated QoS 2 message. Such an ID starts with
/// a random number that clients never see, so one client cannot block another's.
#[derive(Debug, Default)]
pub struct RecoveredIds {
    fingerprints: Fingerprints,
    ids: HashSet<Fingerprint>,
}

impl RecoveredIds {
    pub fn new(fingerprints: Fingerprints, names: impl IntoIterator<Item = Fingerprint>) -> Self {
        Self { fingerprints, ids: names.into_iter().collect() }
    }

    /// Returns `true` if an event with this source and ID was stored shortly before the restart. `false` does not prove
    /// that it was never stored.
    pub fn has(&self, source: &str, id: &str) -> bool {
        self.ids.contains(&self.fingerprints.of(source, id))
    }
}

/// Maps the fingerprints of recent events to their sequence numbers. Times can come from any monotonic millisecond
/// counter.
#[derive(Debug, Default)]
pub struct DedupWindow {
    span_ms: i64,
    entries_max: usize,
    seen: HashMap<Fingerprint, Seq>,
    /// Each entry's time and fingerprint, keyed by insertion index.
    order: BTreeMap<u64, (i64, Fingerprint)>,
    count: u64,
    /// The insertion indexes of each sender's entries, oldest first.
    by_sender: HashMap<Sender, VecDeque<u64>>,
    /// Senders that hold more than a quarter of the deduplication entries. Their entries are evicted first.
    over_share: Vec<Sender>,
}

impl DedupWindow {
    /// Creates an empty window. A `span` of zero disables deduplication.
    pub fn new(span: Duration, entries_max: usize) -> Self {
        let span_ms = signed_millis(span);
        Self { span_ms, entries_max, ..Self::default() }
    }

    /// Returns the sequence number under which `event` was stored, if it is in the window.
    pub fn get(&self, event: Fingerprint) -> Option<Seq> {
        self.seen.get(&event).copied()
    }

    /// Records that `event` was stored as `seq` at `now_ms`. An existing entry is kept.
    pub fn insert(&mut self, event: Fingerprint, seq: Seq, now_ms: i64) {
        if self.span_ms == 0 || self.seen.contains_key(&event) {
            return;
        }
        while self.seen.len() >= self.entries_max {
            self.evict_one();
        }
        self.seen.insert(event, seq);
        self.order.insert(self.count, (now_ms, event));
        let held = self.by_sender.entry(event.sender).or_default();
        held.push_back(self.count);
        if held.len() == self.entries_max / SHARES + 1 {
            self.over_share.push(event.sender);
        }
        self.count += 1;
    }

    /// Removes the entries that are older than the window.
    pub fn expire(&mut self, now_ms: i64) {
        while let Some((_, &(then, event))) = self.order.first_key_value()
            && now_ms.saturating_sub(then) >= self.span_ms
        {
            self.forget_oldest_of(event.sender);
        }
    }

    /// Removes the oldest entry of the sender that most exceeds its quota.
    ///
    /// If no sender exceeds its quota, removes the oldest entry overall.
    fn evict_one(&mut self) {
        let largest = self.over_share.iter().max_by_key(|sender| self.by_sender.get(*sender).map_or(0, VecDeque::len));
        let oldest = || self.order.first_key_value().map(|(_, (_, event))| event.sender);
        if let Some(sender) = largest.copied().or_else(oldest) {
            self.forget_oldest_of(sender);
        }
    }

    fn forget_oldest_of(&mut self, sender: Sender) {
        let Some(held) = self.by_sender.get_mut(&sender) else { return };
        if let Some((_, event)) = held.pop_front().and_then(|index| self.order.remove(&index)) {
            self.seen.remove(&event);
        }
        if held.len() == self.entries_max / SHARES {
            self.over_share.retain(|greedy| *greedy != sender);
        }
        if held.is_empty() {
            self.by_sender.remove(&sender);
        }
    }
}

/// Returns the milliseconds from `then_ms` to `now_ms`, or 0 if the wall clock was not set at either time.
///
/// Underestimating an event's age is the safer error for deduplication. It only repeats a reply, whereas overestimating
/// stores a duplicate.
pub fn age_ms(then_ms: i64, now_ms: i64) -> i64 {
    if then_ms < MIN_PLAUSIBLE_MS || now_ms < MIN_PLAUSIBLE_MS { 0 } else { now_ms.saturating_sub(then_ms).max(0) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SPAN: Duration = Duration::from_millis(100);

    #[test]
    fn deduplication_hash_differs_when_characters_move_between_event_source_and_id() {
        let f = Fingerprints::default();
        assert_eq!(f.of("a", "bc"), f.of("a", "bc"));
        assert_ne!(f.of("a", "bc"), f.of("ab", "c"));
        assert_ne!(Fingerprints::default().of("a", "b"), f.of("a", "b"), "keyed at random");
    }

    #[test]
    fn unset_clock_does_not_age_deduplication_entries() {
        let now = MIN_PLAUSIBLE_MS + 1_000_000;
        assert_eq!(age_ms(5_000, now), 0);
        assert_eq!(age_ms(now, 5_000), 0);
        assert_eq!(age_ms(now, now - 1), 0);
        assert_eq!(age_ms(now - 7, now), 7);
    }

    #[test]
    fn zero_length_deduplication_window_remembers_nothing() {
        let f = Fingerprints::default();
        let mut w = DedupWindow::new(Duration::ZERO, 10);
        w.insert(f.of("s", "1"), 1, 0);
        assert!(w.order.is_empty());
    }

    #[test]
    fn flooding_sender_does_not_evict_others_from_deduplication_window() {
        let f = Fingerprints::default();
        let mut window = DedupWindow::new(SPAN, 1000);
        let event = |sender: &str, n: u64| f.of(sender, &n.to_string()).by(f.sender(sender));
        let good: Vec<String> = (0..50).map(|n| format!("good-{n}")).collect();
        for n in 0..10 {
            good.iter().for_each(|sender| window.insert(event(sender, n), n, 0));
            (n * 5000..(n + 1) * 5000).for_each(|n| window.insert(event("bad", n), n, 0));
        }
        for sender in &good {
            assert!((0..10).all(|n| window.get(event(sender, n)) == Some(n)), "{sender}");
        }
        assert_eq!(window.seen.len(), 1000);
        assert!((49_500..50_000).all(|n| window.get(event("bad", n)) == Some(n)), "he has what is left");
        // The flood's entries expire first, and the rest at the end of their window.
        window.expire(99);
        assert_eq!(window.seen.len(), 1000);
        window.expire(100);
        assert!(window.seen.is_empty() && window.by_sender.is_empty() && window.over_share.is_empty());
    }

    #[test]
    fn deduplication_window_keeps_newest_events_of_equally_busy_senders() {
        let f = Fingerprints::default();
        let mut window = DedupWindow::new(SPAN, 1000);
        // Picks senders from a fixed pseudorandom sequence (Knuth's MMIX generator).
        let senders = std::iter::successors(Some(0_u64), |x| {
            Some(x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407))
        });
        let events: Vec<Fingerprint> = (0..5000)
            .zip(senders)
            .map(|(n, x)| f.of("s", &n.to_string()).by(f.sender(&(x >> 62).to_string())))
            .collect();
        for (n, event) in events.iter().enumerate() {
            window.insert(*event, n as Seq, 0);
            let newest = &events[n.saturating_sub(100)..=n];
            assert!(newest.iter().all(|event| window.get(*event).is_some()), "{n}");
        }
    }

    proptest! {
        /// Compares the window with a plain list of all past events.
        #[test]
        fn deduplication_window_recognizes_same_repeats_as_a_linear_search(
            steps in proptest::collection::vec((0..40i64, 0..12u8), 0..200),
            max in 1..20usize
        ) {
            let f = Fingerprints::default();
            let mut window = DedupWindow::new(SPAN, max);
            let mut model: Vec<(i64, u8, Seq)> = Vec::new();
            let mut now = 0;
            for (seq, (wait, id)) in (1..).zip(steps) {
                now += wait;
                window.expire(now);
                model.retain(|(then, ..)| now - then < 100);
                let event = f.of("s", &id.to_string());
                let expected = model.iter().find(|(_, known, _)| *known == id).map(|(.., seq)| *seq);
                prop_assert_eq!(window.get(event), expected);
                window.insert(event, seq, now);
                if expected.is_none() {
                    model.push((now, id, seq));
                    if model.len() > max {
                        model.remove(0);
                    }
                }
                prop_assert_eq!(window.order.len(), model.len());
                prop_assert!(window.order.len() <= max);
            }
        }
    }
}
