//! Writes history to SQLite, and keeps it within its limits. Every function blocks on disk I/O.
//!
//! One transaction stays open for minutes, and queries use the same connection. A page is therefore written once for
//! many readings, which spares an SD card, and what a crash loses is read again from the stored events.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, ErrorCode, OptionalExtension as _, Result, params};

use super::HistoryError;
use super::batch::{Batch, Bucket, DeviceBatch, SeriesBatch};
use super::block::{self, SLOTS};
use tidegate_common::sys::files;
use tidegate_common::sys::quarantine::{self, QuarantineError};
use tidegate_config::history::History as Settings;

const FILE: &str = "history.db";
/// A database with another version stays as it is, and history stops.
pub const VERSION: i64 = 2;
const DAY_MS: i64 = 86_400_000;

/// The step of each resolution and how long it is kept at most, in milliseconds.
pub const LEVELS: [(i64, i64); 3] = [(60_000, 2 * DAY_MS), (900_000, 31 * DAY_MS), (3_600_000, i64::MAX)];

/// The share of `history.max_bytes` that allows one more series or device.
const BYTES_PER_SERIES: u64 = 2048;
/// Time without a value after which a series gives way to a new one, if its gateway has used its share.
const REPLACEABLE_MS: i64 = 7 * DAY_MS;
/// Number of series that one step of maintenance trims.
const TRIM_STEP: i64 = 500;
/// How often a gateway's times can be halved. Five years become four hours.
const HALVINGS_MAX: i64 = 13;

const SCHEMA: &str = "
create table gateways (name text primary key, entries integer not null, halvings integer not null,
  refused_ms integer) without rowid;
create table devices (id integer primary key, name text not null, gateway text not null, seen_ms integer not null,
  clock_offset_ms integer, unique (name, gateway));
create index devices_of_gateway on devices (gateway, name);
create table series (id integer primary key, device integer not null, name text not null, unit text,
  first_ms integer not null, at_ms integer not null, text text not null, number real, unique (device, name));
create table blocks (series integer, level integer, number integer, buckets blob not null,
  primary key (series, level, number)) without rowid;
create table extents (file text, start integer, end integer not null, min_ms integer not null, max_ms integer not null,
  primary key (file, start)) without rowid;";

/// Whole frames of a stored file that history has read, and the range of their events' times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    pub start: u64,
    pub end: u64,
    pub min_ms: i64,
    pub max_ms: i64,
}

pub struct Database {
    pub(super) sql: Connection,
    dir: PathBuf,
    settings: Settings,
    /// Number of devices and series, and of gateways.
    entries: i64,
    gateways: i64,
    /// The last series that the current round of maintenance has trimmed.
    trimmed: i64,
    committed_changes: u64,
}

/// A gateway's row.
struct Share {
    entries: i64,
    halvings: i64,
    refused_ms: Option<i64>,
}

pub fn is_damage(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase))
}

/// Moves a damaged database away, so that the next one is derived from the stored events. It may be the only copy of
/// what they no longer hold.
pub fn quarantine(dir: &Path, damage: &rusqlite::Error) -> Result<(), QuarantineError> {
    quarantine::try_keep(&dir.join(FILE), &["-wal"], damage)
}

impl Database {
    pub fn open(dir: &Path, settings: &Settings) -> Result<Self, HistoryError> {
        // SQLite takes a truncated file for a new database, and deletes its log.
        if dir.join(FILE).metadata().is_ok_and(|file| file.len() == 0) {
            quarantine::try_keep(&dir.join(FILE), &["-wal"], "it is empty")?;
        }
        let sql = Connection::open(dir.join(FILE))?;
        sql.set_prepared_statement_cache_capacity(32);
        // An exclusive lock needs no shared memory, which a network file system lacks.
        sql.execute_batch("pragma locking_mode = exclusive")?;
        let version: i64 = sql.query_row("pragma user_version", [], |row| row.get(0))?;
        let is_new = version == 0 && sql.query_row("select count(*) = 0 from sqlite_schema", [], |row| row.get(0))?;
        if !is_new && version != VERSION {
            return Err(HistoryError::Version { path: dir.join(FILE), version });
        }
        sql.execute_batch(
            "pragma journal_mode = wal; pragma synchronous = normal; pragma cache_size = -32768; \
             pragma journal_size_limit = 4194304; pragma temp_store = memory; begin",
        )?;
        if is_new {
            sql.execute_batch(&format!("{SCHEMA} pragma user_version = {VERSION}"))?;
        }
        let (entries, gateways) =
            sql.query_row("select coalesce(sum(entries), 0), count(*) from gateways", [], |row| row.try_into())?;
        Ok(Self {
            sql,
            dir: dir.to_owned(),
            settings: settings.clone(),
            entries,
            gateways,
            trimmed: 0,
            committed_changes: 0,
        })
    }

    /// Must be called only when the extents cover all that was added.
    pub fn commit(&mut self) -> Result<()> {
        self.committed_changes = self.sql.total_changes();
        self.sql.execute_batch("commit; begin")
    }

    pub fn uncommitted_rows(&self) -> u64 {
        self.sql.total_changes() - self.committed_changes
    }

    pub fn add(&mut self, batch: &Batch, now_ms: i64) -> Result<()> {
        for (gateway, devices) in &batch.devices {
            let known =
                self.rows("select entries, halvings, refused_ms from gateways where name = ?", [gateway])?.pop();
            self.gateways += i64::from(known.is_none());
            let (entries, halvings, refused_ms) = known.unwrap_or_default();
            let mut share = Share { entries, halvings, refused_ms };
            for (name, device) in devices {
                self.add_device((gateway, name), device, &mut share, now_ms)?;
            }
            if known.is_none() && share.entries == 0 {
                self.gateways -= 1;
            } else if known != Some((share.entries, share.halvings, share.refused_ms)) {
                let row = params![gateway, share.entries, share.halvings, share.refused_ms];
                self.sql.prepare_cached("insert or replace into gateways values (?, ?, ?, ?)")?.execute(row)?;
            }
        }
        Ok(())
    }

    /// Counts a new device or series, if there is room. Half of the room is shared equally between the gateways.
    fn admit(&mut self, share: &mut Share, now_ms: i64) -> bool {
        let max = (self.settings.max_bytes / BYTES_PER_SERIES).cast_signed();
        let has_room = self.entries < max / 2 || self.entries < max && share.entries < max / 2 / self.gateways.max(1);
        (self.entries, share.entries) = (self.entries + i64::from(has_room), share.entries + i64::from(has_room));
        share.refused_ms = if has_room { share.refused_ms } else { Some(now_ms) };
        has_room
    }

    fn add_device(
        &mut self,
        (gateway, name): (&str, &str),
        device: &DeviceBatch,
        share: &mut Share,
        now_ms: i64,
    ) -> Result<()> {
        let row = params![name, gateway, device.seen_ms, device.clock_offset_ms];
        let update = "update devices set seen_ms = max(seen_ms, ?3), clock_offset_ms = ?4 where name = ?1 and gateway = ?2 returning id";
        let insert = "insert into devices values (null, ?, ?, ?, ?) returning id";
        let id = match self.id(update, row)? {
            None if self.admit(share, now_ms) => self.id(insert, row)?,
            known => known,
        };
        let Some(id) = id else { return Ok(()) };
        for (name, series) in &device.series {
            let Some((newest, text)) = series.newest() else { continue };
            let first_ms = series.samples.iter().map(|sample| sample.at_ms).min();
            let row = params![id, name, series.unit, first_ms, newest.at_ms, text, newest.number];
            let update = "update series set unit = coalesce(?3, unit), first_ms = min(first_ms, ?4), at_ms = max(at_ms, ?5), \
                text = iif(?5 >= at_ms, ?6, text), number = iif(?5 >= at_ms, ?7, number) \
                where device = ?1 and name = ?2 returning id";
            let insert = "insert into series values (null, ?, ?, ?, ?, ?, ?, ?) returning id";
            let id = match self.id(update, row)? {
                None if self.admit(share, now_ms) => self.id(insert, row)?,
                known => known,
            };
            id.map_or(Ok(()), |id| self.add_buckets(id, series, share.halvings, now_ms))?;
        }
        Ok(())
    }

    fn id(&self, statement: &str, row: impl rusqlite::Params) -> Result<Option<i64>> {
        self.sql.prepare_cached(statement)?.query_row(row, |row| row.get(0)).optional()
    }

    fn add_buckets(&self, id: i64, series: &SeriesBatch, halvings: i64, now_ms: i64) -> Result<()> {
        let mut save = self.sql.prepare_cached("insert or replace into blocks values (?, ?, ?, ?)")?;
        for (level, (step_ms, _)) in (0..).zip(LEVELS) {
            let mut added = BTreeMap::new();
            series.summarize(step_ms, self.first_slot(level, halvings, now_ms) * step_ms, &mut added);
            while let Some(number) = added.keys().next_back().map(|slot| slot.div_euclid(SLOTS)) {
                let mut all = self.buckets(id, level, number * SLOTS..(number + 1) * SLOTS, 1)?;
                for (slot, bucket) in added.split_off(&(number * SLOTS)) {
                    all.entry(slot).or_default().merge(bucket);
                }
                save.execute(params![id, level, number, block::encode(&all)])?;
            }
        }
        Ok(())
    }

    /// Returns the buckets in `slots`, with each `group` of them merged.
    pub fn buckets(&self, series: i64, level: u8, slots: Range<i64>, group: i64) -> Result<BTreeMap<i64, Bucket>> {
        let query = "select number, buckets from blocks where series = ? and level = ? and number between ? and ?";
        let [first, last] = [slots.start, slots.end - 1].map(|slot| slot.div_euclid(SLOTS));
        let mut merged = BTreeMap::<i64, Bucket>::new();
        for (number, bytes) in self.rows::<(i64, Vec<u8>)>(query, params![series, level, first, last])? {
            for (slot, bucket) in block::decode(number, &bytes).filter(|(slot, _)| slots.contains(slot)) {
                merged.entry(slot.div_euclid(group)).or_default().merge(bucket);
            }
        }
        Ok(merged)
    }

    /// Returns the start of the oldest bucket, in Unix milliseconds.
    pub fn oldest_ms(&self, series: i64, level: u8) -> Result<Option<i64>> {
        let query = "select number, buckets from blocks where series = ? and level = ? order by number limit 1";
        let first = self.rows::<(i64, Vec<u8>)>(query, params![series, level])?.pop();
        Ok(first
            .and_then(|(number, bytes)| Some(block::decode(number, &bytes).next()?.0 * LEVELS[usize::from(level)].0)))
    }

    /// Returns the time of a series' last value.
    pub fn newest_ms(&self, [gateway, device, series]: [&str; 3]) -> Option<i64> {
        let query = "select at_ms from series s join devices d on d.id = s.device \
            where d.gateway = ? and d.name = ? and s.name = ?";
        self.id(query, [gateway, device, series]).ok()?
    }

    /// Returns the oldest bucket of `level` that is kept.
    fn first_slot(&self, level: u8, halvings: i64, now_ms: i64) -> i64 {
        let (step_ms, kept_ms) = LEVELS[usize::from(level)];
        (now_ms - (kept_ms.min(self.keep_ms()) >> halvings)).div_euclid(step_ms)
    }

    fn keep_ms(&self) -> i64 {
        self.settings.keep_for.as_millis().try_into().unwrap_or(i64::MAX)
    }

    /// Deletes the expired values of the next few series. Returns `false` when a round over all of them has ended.
    pub fn trim(&mut self, now_ms: i64) -> Result<bool> {
        let next = "select s.id, s.at_ms, g.name, g.halvings, g.refused_ms from series s join devices d on d.id = s.device \
            join gateways g on g.name = d.gateway where s.id > ? order by s.id limit ?";
        let next: Vec<(i64, i64, String, i64, Option<i64>)> = self.rows(next, [self.trimmed, TRIM_STEP])?;
        self.trimmed = next.last().map_or(0, |(id, ..)| *id);
        for (id, at_ms, gateway, halvings, refused_ms) in &next {
            let is_crowded = refused_ms.is_some_and(|ms| now_ms - ms < DAY_MS);
            let is_over = now_ms - at_ms > if is_crowded { REPLACEABLE_MS } else { self.keep_ms() };
            for level in 0..LEVELS.len() as u8 {
                let first = if is_over { i64::MAX } else { self.first_slot(level, *halvings, now_ms) };
                self.sql
                    .prepare_cached("delete from blocks where series = ? and level = ? and number < ?")?
                    .execute(params![id, level, first.div_euclid(SLOTS)])?;
            }
            if is_over {
                self.sql.execute("delete from series where id = ?", [id])?;
                self.release(gateway)?;
            }
        }
        if next.is_empty() {
            let unused = "delete from devices where seen_ms < ? and not exists (select 1 from series where device = devices.id) \
                returning gateway";
            for (gateway,) in self.rows::<(String,)>(unused, [now_ms - REPLACEABLE_MS])? {
                self.release(&gateway)?;
            }
            self.gateways -= self.sql.execute("delete from gateways where entries <= 0", [])? as i64;
        }
        Ok(!next.is_empty())
    }

    fn release(&mut self, gateway: &str) -> Result<()> {
        self.entries -= 1;
        self.sql.execute("update gateways set entries = entries - 1 where name = ?", [gateway]).map(drop)
    }

    /// Returns the bytes in use as a share of those that history may use.
    pub fn fill(&self) -> Result<f64> {
        let pages = "select (page_count - freelist_count) * page_size from pragma_page_count, pragma_freelist_count, pragma_page_size";
        let used: i64 = self.sql.query_row(pages, [], |row| row.get(0))?;
        // The file does not shrink, so its pages stay usable on a disk that others have filled.
        let own = fs::metadata(self.dir.join(FILE)).map_or(0, |file| file.len());
        let of_disk = own.max((own + files::free_bytes(&self.dir).unwrap_or(u64::MAX / 2)) / 4).max(1 << 20);
        Ok(used as f64 / self.settings.max_bytes.min(of_disk) as f64)
    }

    /// Halves the times for which the gateways with the most values keep them. Returns `false` if none can be halved.
    pub fn shorten(&mut self) -> Result<bool> {
        let most = "update gateways set halvings = halvings + 1 where halvings < ?1 and 2.0 * entries / (1 << halvings) > \
            (select max(1.0 * entries / (1 << halvings)) from gateways where halvings < ?1)";
        self.trimmed = 0;
        Ok(self.sql.execute(most, [HALVINGS_MAX])? > 0)
    }

    /// Takes one halving back.
    pub fn lengthen(&self) -> Result<()> {
        self.sql.execute("update gateways set halvings = halvings - 1 where halvings > 0", []).map(drop)
    }

    pub fn extents(&self, file: &str) -> Result<Vec<Extent>> {
        let rows = self.rows("select start, end, min_ms, max_ms from extents where file = ? order by start", [file])?;
        let extent = |(start, end, min_ms, max_ms): (i64, i64, _, _)| Extent {
            start: start.cast_unsigned(),
            end: end.cast_unsigned(),
            min_ms,
            max_ms,
        };
        Ok(rows.into_iter().map(extent).collect())
    }

    pub fn set_extent(&self, file: &str, Extent { start, end, min_ms, max_ms }: Extent) -> Result<()> {
        let row = params![file, start.cast_signed(), end.cast_signed(), min_ms, max_ms];
        self.sql.prepare_cached("insert or replace into extents values (?, ?, ?, ?, ?)")?.execute(row).map(drop)
    }

    pub fn forget_file(&self, file: &str) -> Result<()> {
        self.sql.execute("delete from extents where file = ?", [file]).map(drop)
    }

    pub fn keep_files(&self, files: &BTreeSet<String>) -> Result<()> {
        let known: Vec<(String,)> = self.rows("select distinct file from extents", [])?;
        known.iter().filter(|(file,)| !files.contains(file)).try_for_each(|(file,)| self.forget_file(file))
    }

    pub(super) fn rows<T>(&self, query: &str, values: impl rusqlite::Params) -> Result<Vec<T>>
    where
        T: for<'r> TryFrom<&'r rusqlite::Row<'r>, Error = rusqlite::Error>,
    {
        self.sql.prepare_cached(query)?.query_map(values, |row| row.try_into())?.collect()
    }
}
