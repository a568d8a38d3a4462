//! Detects duplicates, in bounded memory, for streams that exceed the checkpoint's limits. `[pure]`
//!
//! Anyone with write access to a topic can invent any number of streams, so the cache is a segmented LRU. A new stream
//! starts on probation. After enough events it becomes protected, and new streams can no longer evict it.

use std::collections::{BTreeMap, HashMap};

use super::intervals::{Intervals, Outcome};

/// Maximum number of streams in each LRU segment, equal to the fleet size we design for. Both segments together take at
/// most about 30 MB.
const STREAMS_MAX: usize = 10_000;

/// Number of distinct events that promote a stream to the protected segment of the LRU cache.
///
/// Real gateways reach this count within minutes. An attacker would need a million events to evict all protected
/// streams.
const PROTECTED_FROM: u64 = 100;

/// Maximum number of sequence number ranges remembered per stream for duplicate detection. Two or three are typical.
const INTERVALS_MAX: usize = 16;

/// Segmented LRU cache of the sequence numbers seen in each stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DedupCache {
    probation: Lru,
    protected: Lru,
}

impl DedupCache {
    /// Records sequence number `seq` of `stream`, and returns whether it is a known duplicate.
    pub fn observe(&mut self, stream: &str, seq: u64) -> bool {
        let mut seen = self.protected.take(stream).or_else(|| self.probation.take(stream)).unwrap_or_default();
        let is_known = seen.insert(seq) == Outcome::Known;
        seen.shrink_to(INTERVALS_MAX);
        if seen.count() < PROTECTED_FROM {
            self.probation.put(stream.into(), seen);
        } else if let Some((oldest, seen)) = self.protected.put(stream.into(), seen) {
            self.probation.put(oldest, seen);
        }
        is_known
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Lru {
    streams: HashMap<Box<str>, (u64, Intervals)>,
    by_use: BTreeMap<u64, Box<str>>,
    uses: u64,
}

impl Lru {
    fn take(&mut self, stream: &str) -> Option<Intervals> {
        let (used, seen) = self.streams.remove(stream)?;
        self.by_use.remove(&used);
        Some(seen)
    }

    /// Inserts `stream`, which must not be present, and returns the stream evicted for it, if any.
    fn put(&mut self, stream: Box<str>, seen: Intervals) -> Option<(Box<str>, Intervals)> {
        self.uses += 1;
        self.by_use.insert(self.uses, stream.clone());
        self.streams.insert(stream, (self.uses, seen));
        if self.streams.len() <= STREAMS_MAX {
            return None;
        }
        let (_, oldest) = self.by_use.pop_first()?;
        let (_, seen) = self.streams.remove(&oldest)?;
        Some((oldest, seen))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invent(recent: &mut DedupCache, name: &str, streams: usize, events: u64) {
        for stream in 0..streams {
            for seq in 1..=events {
                assert!(!recent.observe(&format!("{name}{stream}.b.c"), seq));
            }
        }
    }

    #[test]
    fn deduplication_cache_keeps_busy_stream_despite_flood_of_new_streams() {
        let mut recent = DedupCache::default();
        invent(&mut recent, "good", 1, PROTECTED_FROM);
        invent(&mut recent, "odd", 2 * STREAMS_MAX, 1);
        assert!(recent.observe("good0.b.c", 1));
        for part in [&recent.probation, &recent.protected] {
            assert_eq!(part.streams.len(), part.by_use.len());
        }
        assert_eq!((recent.probation.streams.len(), recent.protected.streams.len()), (STREAMS_MAX, 1));
    }

    #[test]
    fn deduplication_cache_keeps_new_stream_while_it_receives_events() {
        let mut recent = DedupCache::default();
        for seq in 1..=4 {
            invent(&mut recent, &format!("odd{seq}."), STREAMS_MAX / 2, 1);
            assert!(!recent.observe("good.b.c", seq));
        }
        assert!(recent.observe("good.b.c", 1));
    }

    #[test]
    fn deduplication_cache_still_detects_duplicates_of_stream_displaced_by_busier_ones() {
        let mut recent = DedupCache::default();
        invent(&mut recent, "good", 1, PROTECTED_FROM);
        let many = recent.protected.streams["good0.b.c"].1.clone();
        for stream in 1..STREAMS_MAX {
            assert_eq!(recent.protected.put(format!("busy{stream}.b.c").into(), many.clone()), None);
        }
        invent(&mut recent, "last", 1, PROTECTED_FROM);
        assert_eq!((recent.probation.streams.len(), recent.protected.streams.len()), (1, STREAMS_MAX));
        assert!(recent.observe("good0.b.c", 1));
    }

    #[test]
    fn dedup_cache_memory_is_bounded_despite_many_gaps() {
        let mut recent = DedupCache::default();
        (1..1000).for_each(|n| assert!(!recent.observe("odd.b.c", 2 * n)));
        assert!(recent.protected.streams.values().all(|(_, seen)| seen.interval_count() <= INTERVALS_MAX));
        assert!(!recent.observe("odd.b.c", 2), "forgotten is not known");
    }
}
