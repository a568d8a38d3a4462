//! Reads and writes the table `blocks`, which holds the buckets of every series at every level.
//!
//! A *bucket* summarizes one step of time, and its *slot* is the number of that step. The *level* sets the step's
//! length. One row is a *block*: the buckets of up to 32 consecutive slots.

use std::ops::Range;

use rusqlite::{Connection, Result, params};

use super::block_format::{Block, block_of};
use super::select_one;
use crate::history::level::{Buckets, Level};
use tidegate_readings::steps::Summary;

/// Maximum number of blocks in which [`Blocks::last_before`] searches.
const SEARCHED_BLOCKS_MAX: i64 = 64;

/// The buckets of one series at one level.
pub struct Blocks<'d> {
    pub(super) sql: &'d Connection,
    pub(super) series_id: i64,
    pub(super) level: Level,
}

impl Blocks<'_> {
    pub fn read(&self, slots: Range<i64>) -> Result<Buckets> {
        let query = "select number, buckets from blocks
                     where series = ? and level = ? and number between ? and ? order by number";
        let mut statement = self.sql.prepare_cached(query)?;
        let mut rows =
            statement.query(params![self.series_id, self.level.id, block_of(slots.start), block_of(slots.end - 1)])?;
        let mut buckets = Buckets::new();
        while let Some(row) = rows.next()? {
            let block = Block { level: self.level, number: row.get(0)?, bytes: row.get_ref(1)?.as_blob()? };
            buckets.extend(block.decode(&slots));
        }
        Ok(buckets)
    }

    /// Returns the last bucket before `slot` that `is_wanted`.
    pub fn last_before(&self, slot: i64, is_wanted: impl Fn(&Summary) -> bool) -> Result<Option<(i64, Summary)>> {
        let query = "select number, buckets from blocks
                     where series = ? and level = ? and number <= ? order by number desc limit ?";
        let mut statement = self.sql.prepare_cached(query)?;
        let mut rows = statement.query(params![self.series_id, self.level.id, block_of(slot), SEARCHED_BLOCKS_MAX])?;
        while let Some(row) = rows.next()? {
            let block = Block { level: self.level, number: row.get(0)?, bytes: row.get_ref(1)?.as_blob()? };
            if let Some(found) = block.decode(&(i64::MIN..slot)).into_iter().rfind(|(_, bucket)| is_wanted(bucket)) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Merges `added` into the stored buckets. Returns the range of the slots that this has made approximate.
    pub(super) fn merge(&self, added: &[(i64, Summary)]) -> Result<Option<Range<i64>>> {
        let mut approximate: Option<Range<i64>> = None;
        self.update(added, |slot, stored, added| {
            let Some(mut bucket) = stored else { return added.clone() };
            bucket.merge(added);
            if bucket.is_approximate {
                approximate.get_or_insert(slot..slot).end = slot + 1;
            }
            bucket
        })?;
        Ok(approximate)
    }

    pub(super) fn replace(&self, buckets: &[(i64, Summary)]) -> Result<()> {
        self.update(buckets, |_, _, bucket| bucket.clone())
    }

    /// Deletes the blocks that have no time in `kept_ms`.
    pub(super) fn keep_only(&self, kept_ms: &Range<i64>) -> Result<()> {
        let slots = self.level.slots_in(kept_ms);
        let mut earlier =
            self.sql.prepare_cached("delete from blocks where series = ? and level = ? and number < ?")?;
        earlier.execute(params![self.series_id, self.level.id, block_of(slots.start)])?;
        let mut later = self.sql.prepare_cached("delete from blocks where series = ? and level = ? and number > ?")?;
        later.execute(params![self.series_id, self.level.id, block_of(slots.end - 1)])?;
        Ok(())
    }

    /// Rewrites each block that has slots of `buckets` once. `combine` gets a slot, its stored bucket and its new one.
    fn update(
        &self,
        buckets: &[(i64, Summary)],
        mut combine: impl FnMut(i64, Option<Summary>, &Summary) -> Summary,
    ) -> Result<()> {
        for buckets in buckets.chunk_by(|(one, _), (next, _)| block_of(*one) == block_of(*next)) {
            let number = block_of(buckets[0].0);
            let query = "select buckets from blocks where series = ? and level = ? and number = ?";
            let key = params![self.series_id, self.level.id, number];
            let stored: Option<Vec<u8>> = select_one(self.sql, query, key, |row| row.get(0))?;
            let block = Block { level: self.level, number, bytes: stored.as_deref().unwrap_or_default() };
            let bytes = block.update(buckets, &mut combine);
            let write = match stored {
                Some(_) => "update blocks set buckets = ?4 where series = ?1 and level = ?2 and number = ?3",
                None => "insert into blocks values (?1, ?2, ?3, ?4)",
            };
            self.sql.prepare_cached(write)?.execute(params![self.series_id, self.level.id, number, bytes])?;
        }
        Ok(())
    }
}
