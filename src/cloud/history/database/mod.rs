//! Keeps history in an SQLite database, and its closed periods in Parquet files. Every function blocks on disk I/O.
//!
//! One transaction stays open for minutes, and queries use the same connection. SQLite therefore writes a page once for
//! many readings, which spares an SD card. After a crash, `history::follower` reads the lost readings again from the
//! stored events.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, OptionalExtension as _, Params, Result, Row};

use self::activity::DeviceActivity;
use self::arrivals::{ArrivalState, ArrivalWriter, Arrivals};
use self::blocks::Blocks;
use self::bookmarks::Bookmarks;
use self::catalog::Catalog;
use self::checksum::UnsavedSum;
use self::closing::{Closer, WaitingBlocks};
use self::deaths::DeviceDeaths;
use self::file::FILE;
use self::known_paces::KnownPaces;
use self::period_file::PeriodFile;
use self::periods::{DamagedFiles, FileKey, Readers};
use self::quota::Quota;
use self::recent::BlockCache;
use self::repairs::Repairs;
use self::series::SeriesRows;
use self::shares::Shares;
use super::level::Level;
use super::{History, HistoryError, safekeeping};
use tidegate_cloud_config::history::History as Settings;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::files;
use tidegate_common::sys::retention_clock::RetentionClock;
use tidegate_readings::series::SeriesTables;

pub mod activity;
mod arrivals;
mod block_format;
pub mod blocks;
pub mod bookmarks;
pub mod catalog;
pub mod checksum;
mod closing;
mod deaths;
pub mod erasure;
pub mod file;
mod insert;
pub mod known_paces;
pub mod period_file;
pub mod periods;
mod quota;
pub mod recent;
pub mod repairs;
pub mod retention;
mod salvage;
mod series;
pub mod shares;
mod tables;
mod units;

/// The version of the schema. A database of another version is left untouched, and history stops. Without
/// raising it, a later release can add tables and indexes, but no columns.
pub const VERSION: i64 = 8;
/// Number of series that [`Database::change_tables`] looks at in one call. Queries can run between two calls.
const SERIES_PER_CHANGE: i64 = 100;
/// Enough for every statement in this module.
const CACHED_STATEMENTS: usize = 100;

/// The columns are explained at [`shares::GatewayShare`], [`catalog::DeviceRow`], [`catalog::SeriesRow`], in
/// [`block_format`] and [`periods`], and at [`repairs::QueuedSeries`].
const SCHEMA: &str = "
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

create table devices (
  id integer primary key,
  name text not null,
  gateway text not null,
  seen_ms integer not null,
  clock_offset_ms integer,
  omission text,
  omission_ms integer,
  unique (name, gateway)
);
create index devices_of_gateway on devices (gateway, name);

create table series (
  id integer primary key,
  device integer not null,
  name text not null,
  unit text,
  first_ms integer not null,
  at_ms integer not null,
  text text not null,
  number real,
  unit_ms integer,
  is_state integer not null,
  unit_periods text,
  unique (device, name)
);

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
);

create table activity (
  device integer,
  min_ms integer,
  max_ms integer not null,
  primary key (device, min_ms)
) without rowid;

create table deaths (
  device integer,
  at_ms integer,
  prefix text,
  notice text,
  primary key (device, at_ms, prefix)
) without rowid;

create table repairs (
  position integer primary key,
  series integer not null unique,
  first_slot integer not null,
  end_slot integer not null
);

create table erasures (
  id text primary key
) without rowid;

create table tables (
  id integer primary key,
  json text not null
);

create table bookmarks (
  lane text primary key,
  json text not null
) without rowid;

create table checksum (
  version integer not null,
  sum integer not null
);";

/// The cache has 64 MiB, which holds the last values of about 400,000 series.
const PRAGMAS: &str = "
pragma journal_mode = wal;
pragma synchronous = normal;
pragma cache_size = -65536;
pragma temp_store = memory";

pub struct Database {
    sql: Connection,
    dir: PathBuf,
    settings: Settings,
    clock: Clock,
    retention_clock: RetentionClock,
    /// The tables whose markers for "no value" the buckets reflect.
    tables: Arc<SeriesTables>,
    quota: Quota,
    /// The ID of the last series whose expired values [`Self::trim_next`] has deleted, or 0 at the start of a round.
    last_trimmed_id: i64,
    /// SQLite's count of changed rows at the last commit.
    committed_changes: u64,
    unsaved_sum: UnsavedSum,
    was_frozen: bool,
    /// Set after a change that is large, or that a restart could not repeat from the stored events.
    needs_commit: Cell<bool>,
    /// Whether the changed blocks have reached their limit since the last commit.
    has_filled_memory: Cell<bool>,
    cache: RefCell<BlockCache>,
    known_paces: KnownPaces,
    arrival_state: ArrivalState,
    waiting: RefCell<BTreeMap<FileKey, WaitingBlocks>>,
    /// The files for which the disk had no room, with the running time of their next attempt.
    postponed: BTreeMap<FileKey, i64>,
    readers: RefCell<Readers>,
    damaged_files: DamagedFiles,
    /// The files that are no longer listed. They are deleted after the next commit.
    replaced_files: Vec<PeriodFile>,
    /// The size of all listed files.
    file_bytes: i64,
    /// The most that history has used at any commit, within its limit.
    peak_bytes: u64,
}

impl Database {
    /// Verifies a file of up to `verified_bytes_max` first.
    pub fn open(history: &History, verified_bytes_max: u64) -> Result<Self, HistoryError> {
        let History { dir, settings, clock, damaged_files, .. } = history;
        let sql = file::connect(dir, verified_bytes_max)?;
        sql.set_prepared_statement_cache_capacity(CACHED_STATEMENTS);
        // SQLite 3.55 otherwise compiles a statement such as `number >= ?` again for each value.
        sql.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
        let is_new = !file::has_tables(&sql)?;
        if is_new {
            // This must come before anything is written.
            sql.execute_batch("pragma auto_vacuum = incremental")?;
        }
        sql.execute_batch(PRAGMAS)?;
        if is_new {
            sql.execute_batch(&format!(
                "begin; {SCHEMA} insert into checksum values ({VERSION}, 0); pragma user_version = {VERSION}; commit"
            ))?;
        }
        if !file::is_expected(dir) {
            sql.execute_batch("pragma wal_checkpoint(truncate)")?;
            file::mark_as_expected(dir)?;
        }
        let unsaved_sum = UnsavedSum::follow(&sql)?;
        sql.execute_batch("begin")?;
        let committed_changes = sql.total_changes();
        let quota = load_quota(&sql)?;
        let tables = Arc::new(tables::load(&sql)?);
        let arrival_state = ArrivalState::load(&sql)?;
        let waiting = RefCell::new(closing::find_waiting(&sql)?);
        let file_bytes = sql.query_row("select coalesce(sum(bytes), 0) from files", [], |row| row.get(0))?;
        let peak_bytes: Option<i64> = select_one(&sql, "select peak_bytes from room", [], |row| row.get(0))?;
        Ok(Self {
            sql,
            dir: dir.to_owned(),
            settings: settings.clone(),
            clock: clock.clone(),
            retention_clock: RetentionClock::open(dir, clock.clone()),
            tables,
            quota,
            last_trimmed_id: 0,
            committed_changes,
            unsaved_sum,
            was_frozen: false,
            needs_commit: Cell::new(false),
            has_filled_memory: Cell::new(false),
            cache: RefCell::default(),
            known_paces: KnownPaces::default(),
            arrival_state,
            waiting,
            postponed: BTreeMap::new(),
            readers: RefCell::default(),
            damaged_files: damaged_files.clone(),
            replaced_files: Vec::new(),
            file_bytes,
            peak_bytes: peak_bytes.unwrap_or(0).cast_unsigned(),
        })
    }

    /// Commits, and begins the next transaction.
    ///
    /// The caller must first save how far it has read each lane (the bookmarks). Otherwise a restart would count some
    /// readings twice.
    pub fn commit(&mut self) -> Result<()> {
        self.cache.borrow_mut().save(self)?;
        self.readers.get_mut().clear();
        self.settle_size()?;
        self.unsaved_sum.save(&self.sql)?;
        self.committed_changes = self.sql.total_changes();
        self.needs_commit.set(false);
        self.has_filled_memory.set(false);
        if self.was_frozen {
            return self.sql.execute_batch("commit; begin");
        }
        // The checkpoint makes the commit durable before any file is deleted, and gives the space of the log back.
        self.sql.execute_batch("commit; pragma wal_checkpoint(truncate); begin")?;
        // The backup's copy may still list these files.
        if !safekeeping::is_copy_arriving(&self.dir) {
            for file in self.replaced_files.drain(..) {
                files::remove_if_exists(&file.path).map_err(closing::failed_at(&file.path))?;
            }
        }
        self.delete_unlisted_files()
    }

    /// Commits, and moves the log into the file. This connection then writes only the log, also when it is closed.
    pub fn freeze(&mut self) -> Result<()> {
        self.commit()?;
        self.was_frozen = true;
        self.sql.execute_batch("commit; pragma wal_checkpoint(truncate); pragma wal_autocheckpoint = 0; begin")?;
        self.sql.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).map(drop)
    }

    pub fn was_frozen(&self) -> bool {
        self.was_frozen
    }

    pub fn needs_commit(&self) -> bool {
        self.needs_commit.get() || self.has_filled_memory()
    }

    pub fn has_filled_memory(&self) -> bool {
        self.has_filled_memory.get()
    }

    /// Returns the number of devices and series, as the quota counts them.
    pub fn entries(&self) -> usize {
        usize::try_from(self.quota.entries).unwrap_or(0)
    }

    pub fn uncommitted_rows(&self) -> u64 {
        self.sql.total_changes() - self.committed_changes
    }

    /// Deletes the files that no database lists. Everything must be committed.
    pub fn delete_unlisted_files(&self) -> Result<()> {
        let listed: BTreeSet<_> = self.period_files()?.into_iter().map(|file| file.path).collect();
        let entries = fs::read_dir(self.dir.join(periods::FOLDER)).into_iter().flatten().flatten();
        let mut unlisted: Vec<_> = entries.map(|entry| entry.path()).collect();
        unlisted
            .retain(|path| path.extension().is_some_and(|extension| extension == "parquet") && !listed.contains(path));
        // This comes after the listing, because the files of the backup's copy can arrive at any time.
        if unlisted.is_empty() || safekeeping::may_need_unlisted_files(&self.dir) {
            return Ok(());
        }
        // The commits of a frozen database were not synced.
        self.sql.execute_batch("commit; pragma wal_checkpoint(truncate); begin")?;
        unlisted.iter().try_for_each(|path| files::remove_if_exists(path).map_err(closing::failed_at(path)))
    }

    pub fn period_files(&self) -> Result<Vec<PeriodFile>> {
        periods::listed(&self.sql, &self.dir)
    }

    pub fn closer(&mut self) -> Closer<'_> {
        Closer { database: self }
    }

    pub fn catalog(&self) -> Catalog<'_> {
        Catalog { sql: &self.sql, arrivals: self.arrivals() }
    }

    pub fn blocks(&self, series_id: i64, level: Level) -> Blocks<'_> {
        Blocks::new(self, series_id, level)
    }

    pub fn activity(&self, device_id: i64) -> DeviceActivity<'_> {
        DeviceActivity { sql: &self.sql, device_id }
    }

    pub fn arrivals(&self) -> Arrivals<'_> {
        Arrivals { sql: &self.sql, state: &self.arrival_state }
    }

    fn arrival_writer(&mut self) -> ArrivalWriter<'_> {
        ArrivalWriter { database: self }
    }

    pub fn known_paces(&self) -> &KnownPaces {
        &self.known_paces
    }

    fn series_rows(&self) -> SeriesRows<'_> {
        SeriesRows { sql: &self.sql, unsaved_sum: &self.unsaved_sum }
    }

    pub fn deaths(&self, device_id: i64) -> DeviceDeaths<'_> {
        DeviceDeaths { sql: &self.sql, device_id }
    }

    /// Removes the devices that match `pattern`. The follower commits that in its next round.
    pub fn note_removal(&mut self, gateway: &str, pattern: &str, at_ms: i64) -> Result<()> {
        for device_id in self.catalog().devices_matching(gateway, pattern)? {
            self.shares().count(gateway, Level::HOURS, self.deaths(device_id).add_removal(at_ms)?)?;
            // A device that only has imports must not come back with the next one either.
            if self.arrivals().live_ms(device_id).is_none() {
                self.arrival_writer().delete_import(device_id)?;
            }
            self.needs_commit.set(true);
        }
        Ok(())
    }

    pub fn repairs(&self) -> Repairs<'_> {
        Repairs { sql: &self.sql }
    }

    pub fn shares(&self) -> Shares<'_> {
        Shares { sql: &self.sql }
    }

    pub fn tables(&self) -> Arc<SeriesTables> {
        self.tables.clone()
    }

    /// Prepares the buckets of the series after `last_id` for the tables `new`, a few at a time. Returns the last ID, or
    /// `None` once all are prepared and the new tables apply.
    pub fn change_tables(&mut self, new: &Arc<SeriesTables>, last_id: i64) -> Result<Option<i64>> {
        let next = self.catalog().series_after(last_id, SERIES_PER_CHANGE)?;
        for (id, names) in &next {
            let [old_markers, new_markers] = [&self.tables, new].map(|tables| tables.definition(names.key()).no_value);
            if old_markers != new_markers {
                tables::change_markers(self, *id, names.key().gateway, old_markers, new_markers)?;
                return Ok(Some(*id));
            }
        }
        if let Some((id, _)) = next.last() {
            return Ok(Some(*id));
        }
        tables::save(&self.sql, new)?;
        self.tables = new.clone();
        Ok(None)
    }

    pub fn bookmarks(&self) -> Bookmarks<'_> {
        Bookmarks::new(&self.sql)
    }
}

fn load_quota(sql: &Connection) -> Result<Quota> {
    let mut quota = Quota::default();
    quota.entries = sql.query_row("select coalesce(sum(entries), 0) from gateways", [], |row| row.get(0))?;
    quota.gateways = sql.query_row("select count(*) from gateways", [], |row| row.get(0))?;
    Ok(quota)
}

/// Runs `query`, and converts each row with `read`.
fn select_all<T>(
    sql: &Connection,
    query: &str,
    values: impl Params,
    read: impl FnMut(&Row<'_>) -> Result<T>,
) -> Result<Vec<T>> {
    sql.prepare_cached(query)?.query_map(values, read)?.collect()
}

/// Runs `query`, and converts the first row with `read`.
fn select_one<T>(
    sql: &Connection,
    query: &str,
    values: impl Params,
    read: impl FnOnce(&Row<'_>) -> Result<T>,
) -> Result<Option<T>> {
    sql.prepare_cached(query)?.query_row(values, read).optional()
}
