//! Keeps the *recent* blocks: those that have not moved to the file of their period yet.
//!
//! A changed block stays in memory until the next commit, and then goes to the table `blocks`. The rows of that table
//! are in the order of time, so a commit writes few pages beside those that have news.
//!
//! A row ends with the CRC-32 of its key and its buckets, so that no chart shows damage that is newer than the last check
//! of the whole database.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use rusqlite::{Result, Row, params};

use super::blocks::{BlockMap, Side};
use super::periods::FileKey;
use super::{Database, checksum, select_all, select_one};
use crate::level::Level;

pub const CRC_BYTES: usize = 4;
/// The size of a row without its buckets, with its entry in the index.
const KEY_BYTES: usize = 36;
/// The memory that a block takes beside its buckets.
const BLOCK_OVERHEAD_BYTES: usize = 96;
/// The memory for changed blocks grows with the devices and series, between two limits. A series that has several
/// readings a minute needs about two thirds of its part.
const MEMORY_BYTES_PER_ENTRY: usize = 2048;
const MEMORY_BYTES_MIN: usize = 16 << 20;
const MEMORY_BYTES_MAX: usize = 512 << 20;

/// The blocks that have changed since the last commit.
#[derive(Default)]
pub(super) struct UnsavedBlocks {
    blocks: BTreeMap<BlockKey, Box<[u8]>>,
    memory_bytes: usize,
    /// The bytes by which they will let the table grow.
    pub growth_bytes: i64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BlockKey {
    level_id: u8,
    series_id: i64,
    number: i64,
}

/// The recent blocks of one series at one level.
pub(super) struct RecentBlocks<'d> {
    pub database: &'d Database,
    pub series_id: i64,
    pub level: Level,
}

impl RecentBlocks<'_> {
    pub fn get(&self, number: i64) -> Result<Option<Bytes>> {
        if let Some(buckets) = self.database.unsaved.borrow().blocks.get(&self.key(number)) {
            return Ok(Some(Bytes::copy_from_slice(buckets)));
        }
        Ok(self.read_rows(&(number..number + 1))?.remove(&number))
    }

    pub fn read(&self, numbers: &Range<i64>) -> Result<BlockMap> {
        let mut blocks = self.read_rows(numbers)?;
        for (key, buckets) in self.database.unsaved.borrow().blocks.range(self.keys(numbers)) {
            blocks.insert(key.number, Bytes::copy_from_slice(buckets));
        }
        Ok(blocks)
    }

    /// Returns the number of the nearest block on one `side` of `number`, which counts too.
    pub fn nearest(&self, side: Side, number: i64) -> Result<Option<i64>> {
        let unsaved = &self.database.unsaved.borrow().blocks;
        let (query, in_memory) = match side {
            Side::Before => (
                "select max(number) from blocks where level = ? and series = ? and number <= ?",
                unsaved.range(self.key(i64::MIN)..=self.key(number)).next_back(),
            ),
            Side::After => (
                "select min(number) from blocks where level = ? and series = ? and number >= ?",
                unsaved.range(self.key(number)..=self.key(i64::MAX)).next(),
            ),
        };
        let in_table =
            select_one(&self.database.sql, query, params![self.level.id, self.series_id, number], |row| row.get(0))?;
        Ok(side.nearer(in_table.flatten(), in_memory.map(|(key, _)| key.number)))
    }

    /// Sets a block, for which [`Self::get`] has returned `old`. Returns the bytes by which history has grown.
    pub fn set(&self, number: i64, old: Option<&[u8]>, buckets: &[u8]) -> Result<i64> {
        let added_bytes = stored_bytes(buckets.len()) - old.map_or(0, |old| stored_bytes(old.len()));
        if old.is_none() {
            let key = FileKey::of(self.level, self.series_id, number);
            self.database.waiting.borrow_mut().entry(key).or_default().bytes += added_bytes;
        }
        let mut unsaved = self.database.unsaved.borrow_mut();
        unsaved.growth_bytes += added_bytes;
        unsaved.memory_bytes += memory_bytes(buckets);
        if let Some(replaced) = unsaved.blocks.insert(self.key(number), buckets.into()) {
            unsaved.memory_bytes -= memory_bytes(&replaced);
        }
        if unsaved.memory_bytes > memory_bytes_max(self.database) {
            unsaved.save(self.database)?;
            self.database.has_filled_memory.set(true);
        }
        Ok(added_bytes)
    }

    /// Returns the bytes that this has freed.
    pub fn delete(&self, numbers: &Range<i64>) -> Result<i64> {
        let sql = &self.database.sql;
        let values = params![self.level.id, self.series_id, numbers.start, numbers.end];
        let query =
            "select number, length(buckets) from blocks where level = ? and series = ? and number >= ? and number < ?";
        let mut row_bytes = BTreeMap::<i64, i64>::new();
        for (number, length) in select_all(sql, query, values, |row| Ok((row.get(0)?, row.get::<_, u32>(1)?)))? {
            row_bytes.insert(number, stored_bytes((length as usize).saturating_sub(CRC_BYTES)));
        }
        if !row_bytes.is_empty() {
            let delete = "delete from blocks where level = ? and series = ? and number >= ? and number < ?";
            sql.prepare_cached(delete)?.execute(values)?;
        }
        let unsaved = &mut *self.database.unsaved.borrow_mut();
        for (key, buckets) in unsaved.blocks.extract_if(self.keys(numbers), |_, _| true) {
            let bytes = stored_bytes(buckets.len());
            let saved_bytes = row_bytes.insert(key.number, bytes).unwrap_or(0);
            unsaved.growth_bytes -= bytes - saved_bytes;
            unsaved.memory_bytes -= memory_bytes(&buckets);
        }
        Ok(row_bytes.values().sum())
    }

    fn read_rows(&self, numbers: &Range<i64>) -> Result<BlockMap> {
        let query = "select number, buckets from blocks where level = ? and series = ? and number >= ? and number < ?";
        let values = params![self.level.id, self.series_id, numbers.start, numbers.end];
        self.database.sql.prepare_cached(query)?.query_map(values, |row| self.verified(row))?.collect()
    }

    fn verified(&self, row: &Row<'_>) -> Result<(i64, Bytes)> {
        if let Ok(number) = row.get(0)
            && let Ok(stored) = row.get_ref(1)?.as_blob()
            && let Some((buckets, crc)) = stored.split_last_chunk::<CRC_BYTES>()
            && *crc == self.key(number).crc(buckets)
        {
            return Ok((number, Bytes::copy_from_slice(buckets)));
        }
        Err(checksum::damage("a block has a wrong checksum"))
    }

    fn key(&self, number: i64) -> BlockKey {
        BlockKey { level_id: self.level.id, series_id: self.series_id, number }
    }

    fn keys(&self, numbers: &Range<i64>) -> Range<BlockKey> {
        self.key(numbers.start)..self.key(numbers.end.max(numbers.start))
    }
}

impl UnsavedBlocks {
    /// Moves all blocks to the table.
    pub fn save(&mut self, database: &Database) -> Result<()> {
        let mut blocks = Vec::from_iter(&self.blocks);
        blocks.sort_by_key(|(key, _)| (key.level_id, key.number));
        let upsert = "insert into blocks values (?, ?, ?, ?4) on conflict do update set buckets = ?4";
        let mut upsert = database.sql.prepare_cached(upsert)?;
        for (key, buckets) in blocks {
            let stored = [&buckets[..], &key.crc(buckets)].concat();
            upsert.execute(params![key.level_id, key.series_id, key.number, stored])?;
        }
        *self = Self::default();
        Ok(())
    }
}

impl BlockKey {
    fn crc(self, buckets: &[u8]) -> [u8; CRC_BYTES] {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&[self.level_id]);
        hasher.update(&self.series_id.to_le_bytes());
        hasher.update(&self.number.to_le_bytes());
        hasher.update(buckets);
        hasher.finalize().to_le_bytes()
    }
}

/// Estimates the bytes that a block of `length` bytes takes in the database, with the gaps in its pages.
pub fn stored_bytes(length: usize) -> i64 {
    (length + KEY_BYTES) as i64 * 5 / 4
}

fn memory_bytes(buckets: &[u8]) -> usize {
    buckets.len() + BLOCK_OVERHEAD_BYTES
}

fn memory_bytes_max(database: &Database) -> usize {
    database.entries().saturating_mul(MEMORY_BYTES_PER_ENTRY).clamp(MEMORY_BYTES_MIN, MEMORY_BYTES_MAX)
}
