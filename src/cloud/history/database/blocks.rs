//! Reads and writes the table `blocks`, which holds the buckets of every series at every level.
//!
//! A *bucket* summarizes one step of time, and its *slot* is the number of that step. The *level* sets the step's
//! length. One row is a *block*: the buckets of [`SLOTS_PER_BLOCK`] consecutive slots.

use std::collections::BTreeMap;
use std::ops::Range;

use rusqlite::{Connection, Result, Row, params};

use super::block_format::{self, SLOTS_PER_BLOCK, block_of};
use super::{select_all, select_one};
use crate::history::bucket::{Bucket, Level};

/// The buckets of one series at one level. The keys of all maps are slots.
pub struct Blocks<'d> {
    pub(super) sql: &'d Connection,
    pub(super) series_id: i64,
    pub(super) level: Level,
}

impl Blocks<'_> {
    pub fn read(&self, slots: Range<i64>) -> Result<BTreeMap<i64, Bucket>> {
        let query = "select number, buckets from blocks where series = ? and level = ? and number between ? and ?";
        let values = params![self.series_id, self.level.id, block_of(slots.start), block_of(slots.end - 1)];
        let blocks = select_all(self.sql, query, values, decode_row)?;
        Ok(blocks.into_iter().flatten().filter(|(slot, _)| slots.contains(slot)).collect())
    }

    /// Returns the start of the oldest bucket, in Unix milliseconds.
    pub fn oldest_ms(&self) -> Result<Option<i64>> {
        let query = "select number, buckets from blocks where series = ? and level = ? order by number limit 1";
        let oldest_block = select_one(self.sql, query, params![self.series_id, self.level.id], decode_row)?;
        let oldest_slot = oldest_block.and_then(|buckets| buckets.into_keys().next());
        Ok(oldest_slot.map(|slot| slot * self.level.step_ms))
    }

    /// Merges `added` into the stored buckets. Rewrites each affected block once, starting with the newest.
    pub(super) fn merge(&self, mut added: BTreeMap<i64, Bucket>) -> Result<()> {
        while let Some((&newest_slot, _)) = added.last_key_value() {
            let block_number = block_of(newest_slot);
            let first_slot = block_number * SLOTS_PER_BLOCK;
            let mut buckets = self.read(first_slot..first_slot + SLOTS_PER_BLOCK)?;
            for (slot, bucket) in added.split_off(&first_slot) {
                buckets.entry(slot).or_default().merge(bucket);
            }
            self.write(block_number, &buckets)?;
        }
        Ok(())
    }

    /// Deletes the blocks that end before `slot`.
    pub(super) fn delete_before(&self, slot: i64) -> Result<()> {
        let mut delete = self.sql.prepare_cached("delete from blocks where series = ? and level = ? and number < ?")?;
        delete.execute(params![self.series_id, self.level.id, block_of(slot)])?;
        Ok(())
    }

    fn write(&self, block_number: i64, buckets: &BTreeMap<i64, Bucket>) -> Result<()> {
        let mut insert = self.sql.prepare_cached("insert or replace into blocks values (?, ?, ?, ?)")?;
        insert.execute(params![self.series_id, self.level.id, block_number, block_format::encode(buckets)])?;
        Ok(())
    }
}

fn decode_row(row: &Row<'_>) -> Result<BTreeMap<i64, Bucket>> {
    let block_number = row.get(0)?;
    let bytes: Vec<u8> = row.get(1)?;
    Ok(block_format::decode(block_number, &bytes))
}
