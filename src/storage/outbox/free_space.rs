//! Caches the file system's free space, and queries it again only when the result could matter. `[pure]`
//!
//! A result, minus our reservations since, is valid for [`CACHE_TTL`], and only while it exceeds the need by
//! [`MARGIN_BYTES`]. Closer to the limit, every reservation queries. The minimum free space is therefore kept unless
//! other programs write the whole margin within that time. In that case the write fails and nothing is acknowledged.

use std::time::{Duration, Instant};

/// How long the file system's free space is cached. This allows about a hundred queries per second, a negligible cost.
const CACHE_TTL: Duration = Duration::from_millis(10);

/// Minimum spare disk space, in bytes, for using the cached free space instead of querying the file system.
///
/// The margin allows other programs to write 25 GB/s during [`CACHE_TTL`], which is faster than memory. It also covers
/// space reserved before a query and written after it, about 20 MB per lane (one commit plus one request body).
const MARGIN_BYTES: u64 = 256 << 20;

#[derive(Debug, Default)]
pub struct FreeSpaceCache(Option<FreeSpaceSample>);

#[derive(Debug)]
struct FreeSpaceSample {
    at: Instant,
    /// Free bytes at the time of the query, minus the reservations since.
    left: u64,
}

impl FreeSpaceCache {
    /// Reserves `bytes` of disk space if at least `keep` bytes stay free. The error holds the number of free bytes.
    ///
    /// Succeeds if the free space cannot be queried, because the write then detects a full disk.
    pub fn reserve(
        &mut self,
        bytes: u64,
        keep: u64,
        now: Instant,
        query: impl FnOnce() -> Option<u64>,
    ) -> Result<(), u64> {
        let floor = keep.saturating_add(bytes);
        let far = floor.saturating_add(MARGIN_BYTES);
        let known =
            |sample: &FreeSpaceSample| sample.left >= far && now.saturating_duration_since(sample.at) < CACHE_TTL;
        if !self.0.as_ref().is_some_and(known) {
            self.0 = query().map(|left| FreeSpaceSample { at: now, left });
        }
        match &mut self.0 {
            Some(sample) if sample.left < floor => Err(sample.left),
            Some(sample) => {
                sample.left -= bytes;
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Returns the free bytes at the last query, minus the reservations since.
    pub fn left(&self) -> Option<u64> {
        self.0.as_ref().map(|sample| sample.left)
    }

    /// Subtracts bytes that were written without a reservation.
    pub fn spend(&mut self, bytes: u64) {
        if let Some(sample) = &mut self.0 {
            sample.left = sample.left.saturating_sub(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEEP: u64 = 16 << 20;

    #[test]
    fn outbox_caches_free_disk_space_only_while_far_from_full() {
        let start = Instant::now();
        let mut room = FreeSpaceCache::default();
        let mut asked = 0;
        let mut take = |free: u64, bytes: u64, ms: u64| {
            let ask = || {
                asked += 1;
                Some(free)
            };
            let taken = room.reserve(bytes, KEEP, start + Duration::from_millis(ms), ask);
            (taken, asked)
        };
        let far = KEEP + MARGIN_BYTES;
        assert_eq!(take(far + 100, 50, 0), (Ok(()), 1));
        assert_eq!(take(far + 100, 50, 9), (Ok(()), 1), "known");
        assert_eq!(take(far + 100, 1, 9), (Ok(()), 2), "what was taken since counts");
        assert_eq!(take(far + 100, 1, 18), (Ok(()), 2));
        assert_eq!(take(far + 100, 1, 19), (Ok(()), 3), "too old");
        assert_eq!(take(far, 1, 20), (Ok(()), 3));
        assert_eq!(take(far, 1, 40), (Ok(()), 4));
        assert_eq!(take(far, 1, 40), (Ok(()), 5), "near");
        assert_eq!(take(KEEP, 1, 40), (Err(KEEP), 6), "near");
        assert_eq!(take(KEEP + 1, 1, 40), (Ok(()), 7), "as soon as there is room");
        assert_eq!(take(u64::MAX, u64::MAX, 40), (Ok(()), 8), "no overflow");
    }

    #[test]
    fn outbox_allows_write_when_free_disk_space_query_fails() {
        let now = Instant::now();
        let mut room = FreeSpaceCache::default();
        assert_eq!(room.reserve(1, KEEP, now, || None), Ok(()));
        room.spend(1);
        assert_eq!(room.reserve(1, KEEP, now, || Some(KEEP)), Err(KEEP));
    }

    #[test]
    fn outbox_subtracts_unreserved_writes_from_its_free_disk_space_estimate() {
        let now = Instant::now();
        let mut room = FreeSpaceCache::default();
        assert_eq!(room.reserve(10, KEEP, now, || Some(KEEP + MARGIN_BYTES + 100)), Ok(()));
        room.spend(90);
        assert_eq!(room.reserve(1, KEEP, now, || Some(KEEP)), Err(KEEP), "asked again");
    }

    /// A file system event: the outbox writes with or without a reservation, or another program writes or frees space.
    #[derive(Clone, Debug)]
    enum Step {
        Take(u64),
        Spend(u64),
        Others(u64),
        Freed(u64),
    }

    fn step() -> impl Strategy<Value = (u64, Step)> {
        let size = || prop_oneof![1..5_000_u64, 1..(20_u64 << 20), 1..(200_u64 << 20)];
        let what = prop_oneof![
            8 => size().prop_map(Step::Take),
            1 => size().prop_map(Step::Spend),
            2 => size().prop_map(Step::Others),
            1 => size().prop_map(Step::Freed),
        ];
        (0..4_000_u64, what)
    }

    proptest! {
        #![proptest_config(tidegate_common::cases!(256))]

        /// The free-space watermark holds as long as other programs write no more than the margin per cache interval.
        #[test]
        fn outbox_space_reservations_always_leave_the_minimum_free_disk_space(
            free in (0..(1_u64 << 30)),
            steps in prop::collection::vec(step(), 1..300),
        ) {
            let (mut room, mut free, mut now) = (FreeSpaceCache::default(), free, Instant::now());
            let mut others: Vec<(Instant, u64)> = Vec::new();
            for (micros, step) in steps {
                now += Duration::from_micros(micros);
                match step {
                    Step::Take(bytes) => match room.reserve(bytes, KEEP, now, || Some(free)) {
                        Ok(()) => {
                            prop_assert!(free >= KEEP + bytes, "{bytes} granted of {free}");
                            free -= bytes;
                        }
                        Err(said) => prop_assert!(said == free && free < KEEP + bytes, "{bytes} refused of {free}"),
                    },
                    Step::Spend(bytes) => {
                        free = free.saturating_sub(bytes);
                        room.spend(bytes);
                    }
                    Step::Others(bytes) => {
                        others.retain(|(at, _)| now - *at < CACHE_TTL);
                        let allowed = MARGIN_BYTES - others.iter().map(|(_, n)| n).sum::<u64>();
                        let bytes = bytes.min(allowed);
                        others.push((now, bytes));
                        free = free.saturating_sub(bytes);
                    }
                    Step::Freed(bytes) => free += bytes,
                }
            }
        }
    }
}
