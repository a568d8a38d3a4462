//! Chooses which events to evict when the disk budget is exhausted. `[pure]`
//!
//! Lanes with a lower priority are evicted first, and only if their `on_full` allows it. "drop-oldest" deletes the
//! oldest segment. "thin" removes every second event of each device from a segment in the older half, so that data
//! twice as old has half the detail. An outage thus costs detail first, most of all at its start. A segment that was
//! thinned [`THIN_COUNT_MAX`] times is eventually deleted. That happens once the outage has produced about eight times
//! the budget.
//!
//! Both policies evict only from the lane's largest devices, if those fill enough of a segment for that to help. A
//! quiet device keeps its events however much a noisy one sends. If all devices use about the same space, all lose
//! events.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use super::Seq;
use tidegate_config::edge::{Lane, OnFull};

/// Maximum number of times that a segment is shrunk by dropping every second event. After that, one event in sixteen
/// remains, and the segment's fixed overhead is as large as its data.
pub const THIN_COUNT_MAX: u8 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionPolicy {
    pub on_full: OnFull,
    /// The lane's priority, where 1 is the highest.
    pub priority: u32,
    /// The lane's own disk limit (`max_bytes`), if any.
    pub bytes_max: Option<u64>,
}

impl Default for EvictionPolicy {
    /// Returns the policy of a lane that is being opened. Its events are never evicted.
    fn default() -> Self {
        Self { on_full: OnFull::Refuse, ..Self::from(&Lane::default()) }
    }
}

impl From<&Lane> for EvictionPolicy {
    fn from(lane: &Lane) -> Self {
        Self { on_full: lane.on_full, priority: lane.priority, bytes_max: lane.max_bytes }
    }
}

impl EvictionPolicy {
    /// Returns whether this lane's events may be deleted to make space for a lane with the policy `other`.
    pub fn yields_to(&self, other: &Self) -> bool {
        // At equal priority, yield only to lanes that also allow eviction.
        let is_lower = self.priority > other.priority;
        self.on_full != OnFull::Refuse
            && (is_lower || (self.priority == other.priority && other.on_full != OnFull::Refuse))
    }
}

/// A full segment that is not being read and can be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionCandidate {
    /// The segment's first sequence number, which identifies it.
    pub first: Seq,
    pub disk: u64,
    pub thin_count: u8,
    /// Bytes of this segment that belong to the devices with the highest disk usage in the lane.
    pub largest: u64,
}

/// One way to free disk space by dropping events from a segment. Each variant holds the segment's first sequence
/// number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionStep {
    /// Removes every second event of each device.
    Thin(Seq),
    /// Removes every second event from the devices that use the most disk space, and keeps the events of all other
    /// devices.
    ThinLargest(Seq),
    Drop(Seq),
    /// Removes all events of the devices that use the most disk space.
    DropLargest(Seq),
}

impl EvictionStep {
    pub fn segment(self) -> Seq {
        let (Self::Thin(first) | Self::ThinLargest(first) | Self::Drop(first) | Self::DropLargest(first)) = self;
        first
    }

    /// Returns whether the step keeps every second event instead of removing all.
    pub fn thins(self) -> bool {
        matches!(self, Self::Thin(_) | Self::ThinLargest(_))
    }

    /// Returns whether the step affects only the devices that use the most disk space.
    pub fn targets_largest(self) -> bool {
        matches!(self, Self::ThinLargest(_) | Self::DropLargest(_))
    }
}

/// Picks the lane to delete events from when the disk is full, and returns its index. The lowest priority goes first,
/// then the lane with the most evictable bytes.
pub fn choose_lane(lanes: &[(EvictionPolicy, Vec<EvictionCandidate>)]) -> Option<usize> {
    let weight = |(policy, candidates): &(EvictionPolicy, Vec<EvictionCandidate>)| {
        (policy.priority, candidates.iter().map(|o| o.disk).sum::<u64>())
    };
    let willing = lanes.iter().enumerate().filter(|(_, (_, candidates))| !candidates.is_empty());
    willing.max_by_key(|(_, lane)| weight(lane)).map(|(at, _)| at)
}

/// Chooses which of a lane's segments to delete or downsample next to free disk space. `candidates` must be sorted
/// oldest first.
pub fn choose_step(on_full: OnFull, candidates: &[EvictionCandidate]) -> Option<EvictionStep> {
    // Rewriting a segment is not worthwhile if the largest devices fill less than half of it.
    let of_largest: Vec<EvictionCandidate> =
        candidates.iter().filter(|o| o.largest >= o.disk.div_ceil(2)).copied().collect();
    let spares_others = !of_largest.is_empty();
    let candidates = if spares_others { &of_largest[..] } else { candidates };
    let oldest = candidates.first()?;
    let newest = candidates.last()?;
    let all: u64 = candidates.iter().map(|candidate| candidate.disk).sum();
    let mut before = 0;
    let older = candidates.iter().take_while(|candidate| {
        before += candidate.disk;
        (before - candidate.disk) * 2 < all
    });
    // Ranks segments by how much more detail they have than their age allows. The oldest wins a tie.
    let excess = |candidate: &&EvictionCandidate| {
        (
            u128::from(newest.first - candidate.first + 1) << THIN_COUNT_MAX >> candidate.thin_count,
            Reverse(candidate.first),
        )
    };
    let fullest = older.filter(|candidate| candidate.thin_count < THIN_COUNT_MAX).max_by_key(excess);
    match (on_full, fullest) {
        (OnFull::Refuse, _) => None,
        (OnFull::Thin, Some(offer)) if spares_others => Some(EvictionStep::ThinLargest(offer.first)),
        (OnFull::Thin, Some(offer)) => Some(EvictionStep::Thin(offer.first)),
        _ if spares_others => Some(EvictionStep::DropLargest(oldest.first)),
        (OnFull::Thin, None) | (OnFull::DropOldest, _) => Some(EvictionStep::Drop(oldest.first)),
    }
}

/// Downsamples a stream of events to save disk space, by keeping the first, third, fifth and so on from each device.
#[derive(Debug, Default)]
pub struct Thinner {
    hasher: RandomState,
    /// Hashes of the devices whose last event was kept, so that their next event is dropped.
    odd: HashSet<u64>,
}

impl Thinner {
    /// Returns whether the next event of the device `key` is kept.
    pub fn keeps(&mut self, key: &str) -> bool {
        let key = self.hasher.hash_one(key);
        let keeps = self.odd.insert(key);
        if !keeps {
            self.odd.remove(&key);
        }
        keeps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(on_full: OnFull, priority: u32) -> EvictionPolicy {
        EvictionPolicy { on_full, priority, bytes_max: None }
    }

    fn offer(first: Seq, thin_count: u8) -> EvictionCandidate {
        EvictionCandidate { first, disk: 100, thin_count, largest: 0 }
    }

    #[test]
    fn lane_is_evicted_for_another_only_if_policy_and_priority_allow() {
        let [refuse, drop, thin] = [OnFull::Refuse, OnFull::DropOldest, OnFull::Thin];
        for (of, by, yields) in [
            (policy(refuse, 9), policy(refuse, 1), false),
            (policy(drop, 5), policy(refuse, 1), true),
            (policy(drop, 5), policy(refuse, 5), false),
            (policy(drop, 5), policy(thin, 5), true),
            (policy(thin, 1), policy(drop, 5), false),
        ] {
            assert_eq!(of.yields_to(&by), yields, "{of:?} for {by:?}");
        }
        assert!(!EvictionPolicy::default().yields_to(&policy(refuse, 1)));
    }

    #[test]
    fn eviction_picks_largest_lane_of_lowest_priority() {
        let lane_of = |priority, stores| (policy(OnFull::DropOldest, priority), vec![offer(1, 0); stores]);
        assert_eq!(choose_lane(&[lane_of(1, 9), lane_of(5, 1), lane_of(5, 2), lane_of(9, 0)]), Some(2));
        assert_eq!(choose_lane(&[lane_of(9, 0)]), None);
    }

    #[test]
    fn eviction_thins_older_half_of_lane_before_dropping_oldest_segment() {
        let thin = |halvings: &[u8]| {
            let offers: Vec<EvictionCandidate> =
                halvings.iter().zip(1..).map(|(halvings, first)| offer(first, *halvings)).collect();
            choose_step(OnFull::Thin, &offers)
        };
        assert_eq!(thin(&[0, 0, 0, 0]), Some(EvictionStep::Thin(1)));
        assert_eq!(thin(&[1, 0, 0, 0]), Some(EvictionStep::Thin(2)));
        assert_eq!(thin(&[2, 2, 0, 0]), Some(EvictionStep::Thin(1)), "the newer half stays as it is");
        assert_eq!(thin(&[4, 4, 0, 0]), Some(EvictionStep::Drop(1)));
        assert_eq!(thin(&[0]), Some(EvictionStep::Thin(1)));
        assert_eq!(thin(&[]), None);
        assert_eq!(choose_step(OnFull::DropOldest, &[offer(7, 0), offer(9, 0)]), Some(EvictionStep::Drop(7)));
    }

    #[test]
    fn eviction_prefers_segments_of_the_largest_devices() {
        let of = |largest: &[u64]| -> Vec<EvictionCandidate> {
            largest
                .iter()
                .zip(1..)
                .map(|(largest, first)| EvictionCandidate { largest: *largest, ..offer(first, 0) })
                .collect()
        };
        assert_eq!(choose_step(OnFull::DropOldest, &of(&[0, 49, 50, 100])), Some(EvictionStep::DropLargest(3)));
        assert_eq!(choose_step(OnFull::DropOldest, &of(&[0, 49])), Some(EvictionStep::Drop(1)), "that would not help");
        assert_eq!(choose_step(OnFull::Thin, &of(&[0, 49, 50, 100])), Some(EvictionStep::ThinLargest(3)));
        assert_eq!(choose_step(OnFull::Thin, &of(&[0, 49])), Some(EvictionStep::Thin(1)));
        let thinned = [offer(1, 0), EvictionCandidate { largest: 60, ..offer(2, THIN_COUNT_MAX) }];
        assert_eq!(
            choose_step(OnFull::Thin, &thinned),
            Some(EvictionStep::DropLargest(2)),
            "before others lose detail"
        );
        assert_eq!(choose_step(OnFull::Refuse, &of(&[100])), None);
    }

    /// Writes `outage` segments of 1,000 KB to a lane that holds `room` of them. Returns how often each segment was
    /// thinned.
    fn outlast(room: u64, outage: u64) -> Vec<(Seq, u8)> {
        let mut stores: Vec<EvictionCandidate> = Vec::new();
        for first in 1..=outage {
            while stores.iter().map(|store| store.disk).sum::<u64>() + 1000 > room * 1000 {
                match choose_step(OnFull::Thin, &stores).unwrap() {
                    EvictionStep::Drop(first) | EvictionStep::DropLargest(first) => {
                        stores.retain(|store| store.first != first)
                    }
                    EvictionStep::Thin(first) | EvictionStep::ThinLargest(first) => {
                        let store = stores.iter_mut().find(|store| store.first == first).unwrap();
                        (store.disk, store.thin_count) = (store.disk / 2, store.thin_count + 1);
                    }
                }
            }
            stores.push(EvictionCandidate { first, disk: 1000, thin_count: 0, largest: 0 });
        }
        stores.iter().map(|store| (store.first, store.thin_count)).collect()
    }

    #[test]
    fn long_outage_thins_oldest_events_most_before_dropping_any() {
        for (room, times) in [(7, 2), (7, 4), (50, 2), (50, 7)] {
            let left = outlast(room, room * times);
            assert_eq!(left.len() as u64, room * times, "nothing has gone whole");
            assert!(left.is_sorted_by(|older, newer| older.1 >= newer.1), "{left:?}");
            assert_eq!(left.last().unwrap().1, 0);
        }
        let left = outlast(50, 1000);
        assert!((350..450).contains(&left.len()), "{} of 1,000 stores in the room of 50", left.len());
    }

    #[test]
    fn thinning_keeps_every_second_event_of_each_device() {
        let mut halver = Thinner::default();
        let kept: Vec<bool> = ["a", "a", "b", "a", "b", "c", "a"].into_iter().map(|key| halver.keeps(key)).collect();
        assert_eq!(kept, [true, false, true, true, false, true, false]);
    }
}
