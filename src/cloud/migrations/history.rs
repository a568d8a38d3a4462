//! Converts history's database from schema 7, that of data format 1, to schema 8. Every function blocks on disk I/O.
//!
//! Schema 8 has shorter blocks with another key, and tables for the files of closed periods. The buckets themselves stay
//! byte for byte. All blocks arrive in the table `blocks`, and history then closes their periods as it does with a backlog.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use prost::encoding::{decode_varint, encode_varint};
use rusqlite::{Connection, Result, params};

/// The schemas that history can open. [`convert`] turns the first into the last.
pub const SCHEMAS: RangeInclusive<i64> = 7..=8;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const CRC_BYTES: usize = 4;

/// The slots in one block, by the level's ID.
const OLD_SLOTS: [i64; 3] = [32, 24, 24];
const NEW_SLOTS: [i64; 3] = [15, 8, 12];

/// History compares the text of each definition with its own, so these have its spelling.
const CREATE_TABLES: &str = "
alter table gateways rename to old_gateways;
alter table blocks rename to old_blocks;

create table gateways (
  name text primary key,
  entries integer not null,
  halvings integer not null,
  refused_ms integer,
  first_ms integer,
  minute_bytes integer not null,
  quarter_hour_bytes integer not null,
  hour_bytes integer not null,
  closed_minute_bytes integer not null,
  closed_quarter_hour_bytes integer not null,
  closed_hour_bytes integer not null
) without rowid;

create table blocks (
  level integer not null,
  series integer not null,
  number integer not null,
  buckets blob not null,
  unique (level, series, number)
);

create table files (
  id integer primary key,
  level integer not null,
  band integer not null,
  period integer not null,
  name text not null,
  bytes integer not null,
  crc integer not null,
  row_bytes integer not null,
  unique (level, band, period)
);

create table file_shares (
  file integer,
  gateway text,
  bytes integer not null,
  first_number integer not null,
  last_number integer not null,
  primary key (file, gateway)
) without rowid;

create table deletions (
  file integer,
  series integer,
  first_number integer,
  end_number integer,
  primary key (file, series, first_number, end_number)
) without rowid;

create table room (
  id integer primary key,
  peak_bytes integer not null
);";

/// Counts each gateway's bytes as schema 8 does. A block counts with 32 bytes more and a quarter on top, a span of
/// activity with 24, and a death with 32 and its prefix. Spans and deaths belong to the hours.
const FINISH_TABLES: &str = "
with parts (device, level, bytes) as (
  select device, level, sum((length(buckets) + 32) * 5 / 4) from blocks join series on id = series group by level, series
  union all select device, 2, 24 * count(*) from activity group by device
  union all select device, 2, sum(32 + length(cast(prefix as blob))) from deaths group by device
), shares (gateway, minute_bytes, quarter_hour_bytes, hour_bytes) as (
  select gateway, sum(bytes * (level = 0)), sum(bytes * (level = 1)), sum(bytes * (level = 2))
  from parts join devices on id = device group by gateway
)
insert into gateways
select name, entries, halvings, refused_ms, first_ms, coalesce(shares.minute_bytes, 0),
  coalesce(shares.quarter_hour_bytes, 0), coalesce(shares.hour_bytes, 0), 0, 0, 0
from old_gateways left join shares on gateway = name;

drop table old_gateways;
drop table old_blocks;
insert into room select 1, (page_count - freelist_count) * page_size
from pragma_page_count, pragma_freelist_count, pragma_page_size;
update checksum set version = 8;
pragma user_version = 8;";

/// Converts a database that was verified. The caller holds a transaction, and saves the new checksum in it.
///
/// The old file stays whole until that commits. Meanwhile, SQLite's log needs about twice the file's size.
pub fn convert(sql: &Connection) -> Result<()> {
    let mut listing = sql.prepare("select id from series order by id")?;
    let series_ids = listing.query_map([], |row| row.get(0))?.collect::<Result<Vec<i64>>>()?;
    tracing::info!(series = series_ids.len(), "converting history to this release's format; charts wait for that");
    sql.execute_batch(CREATE_TABLES)?;
    let mut reported_at = Instant::now();
    for (done, &series_id) in series_ids.iter().enumerate() {
        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            tracing::info!(percent = 100 * done / series_ids.len(), "converting history");
            reported_at = Instant::now();
        }
        for level_id in 0..3 {
            move_blocks(sql, series_id, level_id)?;
        }
    }
    sql.execute_batch(FINISH_TABLES)
}

/// Deletes the old blocks at once, so that the new ones can have their pages.
fn move_blocks(sql: &Connection, series_id: i64, level_id: u8) -> Result<()> {
    let key = params![series_id, level_id];
    let mut blocks = BTreeMap::new();
    let mut select =
        sql.prepare_cached("select number, buckets from old_blocks where series = ? and level = ? order by number")?;
    let mut rows = select.query(key)?;
    while let Some(row) = rows.next()? {
        let stored = row.get_ref(1)?.as_blob()?;
        regroup(level_id, row.get(0)?, &stored[..stored.len().saturating_sub(CRC_BYTES)], &mut blocks);
    }
    sql.prepare_cached("delete from old_blocks where series = ? and level = ?")?.execute(key)?;

    let mut insert = sql.prepare_cached("insert into blocks values (?, ?, ?, ?)")?;
    for (number, mut buckets) in blocks {
        let mut crc = crc32fast::Hasher::new();
        for part in [&[level_id][..], &series_id.to_le_bytes(), &i64::to_le_bytes(number), &buckets] {
            crc.update(part);
        }
        buckets.extend(crc.finalize().to_le_bytes());
        insert.execute(params![level_id, series_id, number, buckets])?;
    }
    Ok(())
}

/// Appends each bucket of an old block to its new one. A bucket is its position in the block, its length, and its fields.
fn regroup(level_id: u8, old_number: i64, mut buckets: &[u8], blocks: &mut BTreeMap<i64, Vec<u8>>) {
    let old_slots = OLD_SLOTS[usize::from(level_id)];
    let new_slots = NEW_SLOTS[usize::from(level_id)];
    while let Ok(position) = decode_varint(&mut buckets)
        && let Ok(length) = decode_varint(&mut buckets)
        && let Some(fields) = usize::try_from(length).ok().and_then(|length| buckets.split_off(..length))
    {
        let slot = old_number * old_slots + position.cast_signed().rem_euclid(old_slots);
        let block = blocks.entry(slot.div_euclid(new_slots)).or_default();
        encode_varint(slot.rem_euclid(new_slots).cast_unsigned(), block);
        encode_varint(length, block);
        block.extend_from_slice(fields);
    }
}
