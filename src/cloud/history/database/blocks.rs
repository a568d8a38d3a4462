//! Reads and writes the table `blocks`, which holds the buckets of every series at every level.
//!
//! A *bucket* summarizes one step of time, and its *slot* is the number of that step. The *level* sets the step's
//! length. One row is a *block*: the buckets of some consecutive slots. It ends with the CRC-32 of its key and its
//! buckets, so that no chart shows damage that is newer than the last check of the whole database.

use std::ops::Range;

use rusqlite::{Connection, Result, Row, params};

use super::block_format::Block;
use super::{checksum, select_all, select_one};
use crate::level::{Buckets, Level};
use tidegate_readings::steps::Summary;

/// Maximum number of blocks in which [`Blocks::last_before`] searches.
const SEARCHED_BLOCKS_MAX: i64 = 64;
/// Maximum number of blocks in which [`Blocks::slots_with_numbers`] searches. They hold at least a year of hours.
const COUNTER_BLOCKS_MAX: i64 = 400;
/// The size of a row without its buckets.
const KEY_BYTES: usize = 14;
const CRC_BYTES: usize = 4;
/// SQLite's sizes of a page, of the longest row that a table holds whole, and of the least that it holds of a longer one.
const PAGE_BYTES: usize = 4096;
const ROW_BYTES_MAX: usize = 1002;
const LONG_ROW_START_BYTES: usize = 489;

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

struct StoredBlock {
    number: i64,
    bytes: Vec<u8>,
}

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
        let mut rows = statement.query(params![
            self.series_id,
            self.level.id,
            self.level.block_of(slots.start),
            self.level.block_of(slots.end - 1)
        ])?;
        let mut buckets = Buckets::new();
        while let Some(row) = rows.next()? {
            let block = self.verified(row)?;
            buckets.extend(block.decode(&slots));
        }
        Ok(buckets)
    }

    /// Returns the last bucket before `slot` that `is_wanted`.
    pub fn last_before(&self, slot: i64, is_wanted: impl Fn(&Summary) -> bool) -> Result<Option<(i64, Summary)>> {
        let query = "select number, buckets from blocks
                     where series = ? and level = ? and number <= ? order by number desc limit ?";
        let mut statement = self.sql.prepare_cached(query)?;
        let mut rows =
            statement.query(params![self.series_id, self.level.id, self.level.block_of(slot), SEARCHED_BLOCKS_MAX])?;
        while let Some(row) = rows.next()? {
            let block = self.verified(row)?;
            if let Some(found) = block.decode(&(i64::MIN..slot)).into_iter().rfind(|(_, bucket)| is_wanted(bucket)) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the slots of up to `count` buckets with numbers on one `side` of `slot`, the nearest first.
    pub fn slots_with_numbers(&self, side: Side, slot: i64, count: usize) -> Result<Vec<i64>> {
        let (order, searched) = match side {
            Side::Before => ("number <= ? order by number desc", i64::MIN..slot),
            Side::After => ("number >= ? order by number", slot + 1..i64::MAX),
        };
        let query = format!("select number, buckets from blocks where series = ? and level = ? and {order} limit ?");
        let mut statement = self.sql.prepare_cached(&query)?;
        let mut rows =
            statement.query(params![self.series_id, self.level.id, self.level.block_of(slot), COUNTER_BLOCKS_MAX])?;
        let mut slots = Vec::new();
        while slots.len() < count
            && let Some(row) = rows.next()?
        {
            let block = self.verified(row)?;
            let mut buckets = block.decode(&searched);
            if side == Side::Before {
                buckets.reverse();
            }
            slots.extend(buckets.iter().filter(|(_, bucket)| bucket.numbers.is_some()).map(|(slot, _)| *slot));
        }
        slots.truncate(count);
        Ok(slots)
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
        let later_bytes = self.delete(self.level.block_of(slots.end - 1) + 1..i64::MAX)?;
        Ok(earlier_bytes + later_bytes)
    }

    /// Deletes the blocks with these `numbers`. Returns the bytes that this has freed.
    pub(super) fn delete(&self, numbers: Range<i64>) -> Result<i64> {
        let values = params![self.series_id, self.level.id, numbers.start, numbers.end];
        let query = "select length(buckets) from blocks where series = ? and level = ? and number >= ? and number < ?";
        let lengths: Vec<u32> = select_all(self.sql, query, values, |row| row.get(0))?;
        if !lengths.is_empty() {
            let delete = "delete from blocks where series = ? and level = ? and number >= ? and number < ?";
            self.sql.prepare_cached(delete)?.execute(values)?;
        }
        Ok(lengths.into_iter().map(|length| stored_bytes(length as usize)).sum())
    }

    /// Rewrites each block that has slots of `buckets` once. If a slot has a stored bucket, `combine` gets the slot, that
    /// bucket and the new one. Returns the bytes by which the database has grown.
    fn update(
        &self,
        mut buckets: &[(i64, Summary)],
        mut combine: impl FnMut(i64, Summary, &Summary) -> Summary,
    ) -> Result<i64> {
        let Some((first_slot, _)) = buckets.first() else { return Ok(0) };
        let mut next_stored = self.first_from(self.level.block_of(*first_slot))?;
        let mut insert = self.sql.prepare_cached("insert into blocks values (?, ?, ?, ?)")?;
        let mut added_bytes = 0;
        while let Some((first_slot, _)) = buckets.first() {
            let number = self.level.block_of(*first_slot);
            let end_slot = (number + 1) * self.level.slots_per_block;
            let (in_block, later) = buckets.split_at(buckets.iter().take_while(|(slot, _)| *slot < end_slot).count());
            buckets = later;

            // A backlog has many new blocks in a row, and needs no search for each of them.
            if next_stored.as_ref().is_some_and(|stored| stored.number < number) {
                next_stored = self.first_from(number)?;
            }
            let stored = next_stored.as_ref().filter(|stored| stored.number == number).map(|stored| &*stored.bytes);
            let block = Block { level: self.level, number, bytes: stored.unwrap_or_default() };
            let mut bytes = block.update(in_block, &mut combine);
            bytes.extend(self.crc(number, &bytes));
            let values = params![self.series_id, self.level.id, number, bytes];
            added_bytes += stored_bytes(bytes.len());
            if let Some(stored) = stored {
                added_bytes -= stored_bytes(stored.len() + CRC_BYTES);
                let update = "update blocks set buckets = ?4 where series = ?1 and level = ?2 and number = ?3";
                self.sql.prepare_cached(update)?.execute(values)?;
            } else {
                insert.execute(values)?;
            }
        }
        Ok(added_bytes)
    }

    /// Returns the first block with `number` or a higher one.
    fn first_from(&self, number: i64) -> Result<Option<StoredBlock>> {
        let query = "select number, buckets from blocks
                     where series = ? and level = ? and number >= ? order by number limit 1";
        let key = params![self.series_id, self.level.id, number];
        select_one(self.sql, query, key, |row| {
            let block = self.verified(row)?;
            Ok(StoredBlock { number: block.number, bytes: block.bytes.to_vec() })
        })
    }

    /// Reads a row with the columns `number` and `buckets`.
    fn verified<'r>(&self, row: &'r Row<'_>) -> Result<Block<'r>> {
        if let Ok(number) = row.get(0)
            && let Ok(stored) = row.get_ref(1)?.as_blob()
            && let Some((bytes, crc)) = stored.split_last_chunk::<CRC_BYTES>()
            && *crc == self.crc(number, bytes)
        {
            return Ok(Block { level: self.level, number, bytes });
        }
        Err(checksum::damage("a block has a wrong checksum"))
    }

    fn crc(&self, number: i64, buckets: &[u8]) -> [u8; CRC_BYTES] {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.series_id.to_le_bytes());
        hasher.update(&self.level.step_ms.to_le_bytes());
        hasher.update(&number.to_le_bytes());
        hasher.update(buckets);
        hasher.finalize().to_le_bytes()
    }
}

/// Returns the bytes that a block of `length` bytes takes in the database.
///
/// SQLite keeps the start of a long row in its table, and the rest in pages of their own. See "Cell Payload Overflow" in
/// its file format.
pub fn stored_bytes(length: usize) -> i64 {
    let row_bytes = length + KEY_BYTES;
    if row_bytes <= ROW_BYTES_MAX {
        return row_bytes as i64;
    }
    let pages = (row_bytes - ROW_BYTES_MAX).div_ceil(PAGE_BYTES);
    row_bytes.max(LONG_ROW_START_BYTES + pages * PAGE_BYTES) as i64
}
