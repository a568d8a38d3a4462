//! Remembers recent events, so that a sender who repeats one gets the original reply. `[pure]`
//!
//! The window is limited by time and by [`ENTRIES_MAX`]. When it is full, it shrinks first for the senders with the
//! most entries. One sender therefore cannot push out the events of others.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::num::NonZeroU32;
use std::time::Duration;

use super::Seq;
use tidegate_common::event::content::Content;
use tidegate_common::sys::clock::MIN_PLAUSIBLE_MS;
use tidegate_common::sys::duration::signed_millis;

/// Maximum number of events remembered per lane. At 44 bytes each, that is 5.8 MB.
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
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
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
    /// Sorted. A hash set would take three times the memory.
    ids: Box<[[u64; 2]]>,
}

impl RecoveredIds {
    pub fn new(fingerprints: Fingerprints, names: impl IntoIterator<Item = Fingerprint>) -> Self {
        let mut ids: Box<[_]> = names.into_iter().map(|name| name.hash).collect();
        ids.sort_unstable();
        Self { fingerprints, ids }
    }

    /// Returns `true` if an event with this source and ID was stored shortly before the restart. `false` does not prove
    /// that it was never stored.
    pub fn has(&self, source: &str, id: &str) -> bool {
        self.ids.binary_search(&self.fingerprints.of(source, id).hash).is_ok()
    }
}

/// Maps the fingerprints of recent events to their sequence numbers. Times can come from any monotonic millisecond
/// counter.
///
/// The entries lie in one vector and are linked by their positions. With the standard library's maps, a full window
/// took four times the memory, and was the largest part of a busy gateway.
#[derive(Debug, Default)]
pub struct DedupWindow {
    span_ms: i64,
    entries_max: usize,
    entries: Vec<Entry>,
    len: usize,
    /// The first unused entry. The others follow through `next_in_bucket`.
    unused: Option<Slot>,
    /// The first entry of each bucket. Fingerprints are keyed at random, so no sender can fill one bucket.
    buckets: Vec<Option<Slot>>,
    by_sender: HashMap<Sender, SenderEntries>,
    /// The time and the sequence number of each sender's oldest entry.
    oldest: BTreeSet<(i64, Seq, Sender)>,
    /// Senders that hold more than a quarter of the deduplication entries. Their entries are evicted first.
    over_share: Vec<Sender>,
}

/// A position in [`DedupWindow::entries`], counted from 1 so that an `Option` of it takes no more space.
type Slot = NonZeroU32;

#[derive(Clone, Copy, Debug)]
struct Entry {
    hash: [u64; 2],
    seq: Seq,
    stored_ms: i64,
    next_in_bucket: Option<Slot>,
    next_of_sender: Option<Slot>,
}

#[derive(Clone, Copy, Debug)]
struct SenderEntries {
    oldest: Slot,
    newest: Slot,
    len: usize,
}

impl DedupWindow {
    /// Creates an empty window. A `span` of zero disables deduplication.
    pub fn new(span: Duration, entries_max: usize) -> Self {
        // The pages of the buckets take no memory until they are written.
        Self { span_ms: signed_millis(span), entries_max, buckets: vec![None; entries_max], ..Self::default() }
    }

    /// Returns the sequence number under which `event` was stored, if it is in the window.
    pub fn get(&self, event: Fingerprint) -> Option<Seq> {
        let slot = self.bucket_slots(event.hash).find(|slot| self.entries[index(*slot)].hash == event.hash)?;
        Some(self.entries[index(slot)].seq)
    }

    /// Records that `event` was stored as `seq` at `now_ms`. An existing entry is kept.
    pub fn insert(&mut self, event: Fingerprint, seq: Seq, now_ms: i64) {
        if self.span_ms == 0 || self.get(event).is_some() {
            return;
        }
        while self.len >= self.entries_max {
            self.evict_one();
        }
        let slot = self.add_entry(event.hash, seq, now_ms);
        let held = self.by_sender.entry(event.sender).or_insert(SenderEntries { oldest: slot, newest: slot, len: 0 });
        if held.len == 0 {
            self.oldest.insert((now_ms, seq, event.sender));
        } else {
            self.entries[index(held.newest)].next_of_sender = Some(slot);
        }
        held.newest = slot;
        held.len += 1;
        if held.len == self.entries_max / SHARES + 1 {
            self.over_share.push(event.sender);
        }
    }

    /// Removes the entries that are older than the window.
    pub fn expire(&mut self, now_ms: i64) {
        while let Some(&(stored_ms, _, sender)) = self.oldest.first()
            && now_ms.saturating_sub(stored_ms) >= self.span_ms
        {
            self.forget_oldest_of(sender);
        }
    }

    /// Removes the oldest entry of the sender that most exceeds its quota.
    ///
    /// If no sender exceeds its quota, removes the oldest entry overall.
    fn evict_one(&mut self) {
        let largest = self.over_share.iter().max_by_key(|sender| self.by_sender.get(*sender).map(|held| held.len));
        let oldest = || self.oldest.first().map(|(_, _, sender)| *sender);
        if let Some(sender) = largest.copied().or_else(oldest) {
            self.forget_oldest_of(sender);
        }
    }

    fn forget_oldest_of(&mut self, sender: Sender) {
        let Some(held) = self.by_sender.get_mut(&sender) else { return };
        let slot = held.oldest;
        let entry = self.entries[index(slot)];
        self.oldest.remove(&(entry.stored_ms, entry.seq, sender));
        held.len -= 1;
        if held.len == self.entries_max / SHARES {
            self.over_share.retain(|greedy| *greedy != sender);
        }
        if let Some(next) = entry.next_of_sender {
            held.oldest = next;
            let Entry { stored_ms, seq, .. } = self.entries[index(next)];
            self.oldest.insert((stored_ms, seq, sender));
        } else {
            self.by_sender.remove(&sender);
        }
        self.remove_entry(slot);
    }

    fn add_entry(&mut self, hash: [u64; 2], seq: Seq, stored_ms: i64) -> Slot {
        let bucket = self.bucket(hash);
        let entry = Entry { hash, seq, stored_ms, next_in_bucket: self.buckets[bucket], next_of_sender: None };
        let slot = if let Some(slot) = self.unused {
            self.unused = std::mem::replace(&mut self.entries[index(slot)], entry).next_in_bucket;
            slot
        } else {
            let slot = Slot::MIN.saturating_add(u32::try_from(self.entries.len()).unwrap_or(u32::MAX));
            self.entries.push(entry);
            slot
        };
        self.buckets[bucket] = Some(slot);
        self.len += 1;
        slot
    }

    fn remove_entry(&mut self, slot: Slot) {
        let Entry { hash, next_in_bucket, .. } = self.entries[index(slot)];
        let bucket = self.bucket(hash);
        match self.bucket_slots(hash).take_while(|earlier| *earlier != slot).last() {
            Some(previous) => self.entries[index(previous)].next_in_bucket = next_in_bucket,
            None => self.buckets[bucket] = next_in_bucket,
        }
        self.entries[index(slot)].next_in_bucket = self.unused.replace(slot);
        self.len -= 1;
    }

    fn bucket_slots(&self, hash: [u64; 2]) -> impl Iterator<Item = Slot> {
        let first = self.buckets.get(self.bucket(hash)).copied().flatten();
        std::iter::successors(first, |slot| self.entries[index(*slot)].next_in_bucket)
    }

    #[allow(clippy::cast_possible_truncation)] // truncating a hash is fine
    fn bucket(&self, hash: [u64; 2]) -> usize {
        hash[0] as usize % self.entries_max.max(1)
    }
}

fn index(slot: Slot) -> usize {
    slot.get() as usize - 1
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
        assert_eq!((w.len, w.get(f.of("s", "1"))), (0, None));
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
        assert_eq!(window.len, 1000);
        assert!((49_500..50_000).all(|n| window.get(event("bad", n)) == Some(n)), "he has what is left");
        // The flood's entries expire first, and the rest at the end of their window.
        window.expire(99);
        assert_eq!(window.len, 1000);
        window.expire(100);
        assert!(
            window.len == 0 && window.oldest.is_empty() && window.by_sender.is_empty() && window.over_share.is_empty()
        );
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

    #[test]
    fn full_deduplication_window_takes_less_than_six_megabytes() {
        let f = Fingerprints::default();
        let mut window = DedupWindow::new(SPAN, ENTRIES_MAX);
        for n in 0..2 * ENTRIES_MAX as Seq {
            window.insert(f.of("s", &n.to_string()), n, 0);
        }
        assert_eq!(window.len, ENTRIES_MAX);
        assert!(window.entries.capacity() * size_of::<Entry>() + size_of_val(&window.buckets[..]) < 6_000_000);
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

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
                prop_assert_eq!(window.len, model.len());
                prop_assert!(window.len <= max);
            }
        }
    }
}
