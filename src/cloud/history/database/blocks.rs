//! Reads and changes the buckets of a series, wherever they lie.
//!
//! A *bucket* summarizes one step of time, and its *slot* is the number of that step. The *level* sets the step's
//! length. A *block* has the buckets of some consecutive slots. A block further left hides one with the same number:
//!
//! ```text
//! memory ── commit ─► the table `blocks` ── closing ─► the file of its period
//! └───────────── recent ───────────────┘               └────── closed ──────┘
//! ```

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use rusqlite::Result;

use super::Database;
use super::block_format::Block;
use super::periods::ClosedBlocks;
use super::recent::RecentBlocks;
use crate::level::{Buckets, Level};
use tidegate_readings::steps::Summary;

/// Maximum number of blocks in which a search looks. They hold at least a year of hours.
const SEARCHED_BLOCKS_MAX: usize = 800;

/// Encoded buckets, by the number of their block.
pub(super) type BlockMap = BTreeMap<i64, Bytes>;

/// The effects of [`Blocks::merge`].
pub(super) struct Merged {
    /// The bytes by which the database has grown.
    pub added_bytes: i64,
    /// The range of the slots that have become approximate.
    pub approximate_slots: Option<Range<i64>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Before,
    After,
}

/// The buckets of one series at one level.
pub struct Blocks<'d> {
    pub(super) recent: RecentBlocks<'d>,
    pub(super) closed: ClosedBlocks<'d>,
    level: Level,
}

impl Side {
    /// Returns the one of two numbers on this side that a search meets first.
    pub(super) fn nearer(self, one: Option<i64>, other: Option<i64>) -> Option<i64> {
        let both = one.into_iter().chain(other);
        match self {
            Self::Before => both.max(),
            Self::After => both.min(),
        }
    }
}

impl<'d> Blocks<'d> {
    pub(super) fn new(database: &'d Database, series_id: i64, level: Level) -> Self {
        Self {
            recent: RecentBlocks { database, series_id, level },
            closed: ClosedBlocks { database, series_id, level },
            level,
        }
    }

    pub fn read(&self, slots: Range<i64>) -> Result<Buckets> {
        let blocks = self.load(&(self.level.block_of(slots.start)..self.level.block_of(slots.end - 1) + 1))?;
        // Growing the list would copy it.
        let mut buckets = Buckets::with_capacity(blocks.len() * self.level.slots_per_block as usize);
        for (number, bytes) in blocks {
            buckets.extend(Block { level: self.level, number, bytes: &bytes }.decode(&slots));
        }
        Ok(buckets)
    }

    /// Returns the last bucket before `slot` that `is_wanted`.
    pub fn last_before(&self, slot: i64, is_wanted: impl Fn(&Summary) -> bool) -> Result<Option<(i64, Summary)>> {
        Ok(self.search(Side::Before, slot, 1, &is_wanted)?.pop())
    }

    /// Returns the slots of up to `count` buckets with numbers on one `side` of `slot`, the nearest first.
    pub fn slots_with_numbers(&self, side: Side, slot: i64, count: usize) -> Result<Vec<i64>> {
        let found = self.search(side, slot, count, &|bucket| bucket.numbers.is_some())?;
        Ok(found.into_iter().map(|(slot, _)| slot).collect())
    }

    pub(super) fn load(&self, numbers: &Range<i64>) -> Result<BlockMap> {
        let mut blocks = self.closed.read(numbers)?;
        blocks.extend(self.recent.read(numbers)?);
        Ok(blocks)
    }

    /// Merges `added` into the stored buckets.
    pub(super) fn merge(&self, added: &[(i64, Summary)]) -> Result<Merged> {
        let mut approximate: Vec<i64> =
            added.iter().filter(|(_, bucket)| bucket.is_approximate).map(|(slot, _)| *slot).collect();
        let added_bytes = self.update(added, |slot, mut bucket, added| {
            bucket.merge(added);
            if bucket.is_approximate {
                approximate.push(slot);
            }
            bucket
        })?;
        let approximate_slots = approximate.iter().min().zip(approximate.iter().max()).map(|(min, max)| *min..max + 1);
        Ok(Merged { added_bytes, approximate_slots })
    }

    /// Returns the bytes by which the database has grown.
    pub(super) fn replace(&self, buckets: &[(i64, Summary)]) -> Result<i64> {
        self.update(buckets, |_, _, bucket| bucket.clone())
    }

    /// Deletes the blocks that have no time in `kept_ms`. Returns the bytes that this has freed.
    pub(super) fn keep_only(&self, kept_ms: &Range<i64>) -> Result<i64> {
        let slots = self.level.slots_in(kept_ms);
        let earlier_bytes = self.delete(i64::MIN..self.level.block_of(slots.start))?;
        if kept_ms.end == i64::MAX {
            return Ok(earlier_bytes);
        }
        let later_bytes = self.delete(self.level.block_of(slots.end - 1) + 1..i64::MAX)?;
        Ok(earlier_bytes + later_bytes)
    }

    /// Deletes the blocks with these `numbers`. Returns the bytes that this has freed at once, without those in files.
    pub(super) fn delete(&self, numbers: Range<i64>) -> Result<i64> {
        self.closed.delete(&numbers)?;
        self.recent.delete(&numbers)
    }

    /// Like [`Self::delete`], but leaves the files alone that lie before the series' first block or after its last.
    pub(super) fn delete_all(&self) -> Result<i64> {
        let all = i64::MIN..i64::MAX;
        let closed = self.closed.read(&all)?;
        if let Some((first, last)) = closed.keys().next().zip(closed.keys().next_back()) {
            self.closed.delete(&(*first..last + 1))?;
        }
        self.recent.delete(&all)
    }

    /// Rewrites each block that has slots of `buckets` once. If a slot has a stored bucket, `combine` gets the slot, that
    /// bucket and the new one. Returns the bytes by which the database has grown.
    fn update(
        &self,
        mut buckets: &[(i64, Summary)],
        mut combine: impl FnMut(i64, Summary, &Summary) -> Summary,
    ) -> Result<i64> {
        if self.level.id == Level::HOURS.id {
            self.recent.database.known_paces.outdate(self.recent.series_id);
        }
        let mut added_bytes = 0;
        while let Some((first_slot, _)) = buckets.first() {
            let number = self.level.block_of(*first_slot);
            let end_slot = (number + 1) * self.level.slots_per_block;
            let (in_block, later) = buckets.split_at(buckets.iter().take_while(|(slot, _)| *slot < end_slot).count());
            buckets = later;

            added_bytes += self.recent.change(number, |recent| {
                let mut closed = None;
                if recent.is_none() {
                    closed = self.closed.read(&(number..number + 1))?.remove(&number);
                }
                let old = recent.or(closed.as_deref()).unwrap_or_default();
                Ok(Block { level: self.level, number, bytes: old }.update(in_block, &mut combine))
            })?;
        }
        Ok(added_bytes)
    }

    /// Returns up to `count` buckets on one `side` of `slot`, the nearest first. It reads one period at a time.
    fn search(&self, side: Side, slot: i64, count: usize, is_wanted: &dyn Fn(&Summary) -> bool) -> Result<Buckets> {
        let slots = match side {
            Side::Before => i64::MIN..slot,
            Side::After => slot + 1..i64::MAX,
        };
        let mut found = Buckets::new();
        let mut next_number = self.level.block_of(slot);
        let mut searched_blocks = 0;
        while searched_blocks < SEARCHED_BLOCKS_MAX
            && let Some(period) = self.nearest_period(side, next_number)?
        {
            let numbers = self.level.blocks_of(period);
            let mut blocks = self.load(&numbers)?;
            searched_blocks += blocks.len();
            while let Some((number, bytes)) = if side == Side::Before { blocks.pop_last() } else { blocks.pop_first() }
            {
                let mut buckets: Buckets = Block { level: self.level, number, bytes: &bytes }.decode(&slots).collect();
                if side == Side::Before {
                    buckets.reverse();
                }
                found.extend(buckets.into_iter().filter(|(_, bucket)| is_wanted(bucket)));
                if found.len() >= count {
                    found.truncate(count);
                    return Ok(found);
                }
            }
            next_number = if side == Side::Before { numbers.start - 1 } else { numbers.end };
        }
        Ok(found)
    }

    fn nearest_period(&self, side: Side, number: i64) -> Result<Option<i64>> {
        let recent = self.recent.nearest(side, number)?.map(|number| self.level.period_of(number));
        Ok(side.nearer(recent, self.closed.nearest_period(side, number)?))
    }
}
