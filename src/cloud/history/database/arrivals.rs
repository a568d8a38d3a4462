//! Keeps what is known about readings that did not arrive live. The table `uploads` has each series' last upload, and
//! `imports` the devices whose newest reading was imported.
//!
//! Both are created when one is first needed. A database of 0.3.0 lacks them, and that release ignores them.

use std::collections::BTreeMap;

use rusqlite::{Connection, Result, params};

use super::checksum::UnsavedSum;
use super::{Database, select_all, select_one};
use crate::batch::DeviceBatch;
use crate::upload::Upload;

const SCHEMA: &str = "
create table if not exists uploads (
  series integer primary key,
  first_ms integer not null,
  last_ms integer not null,
  delay_ms integer not null
);
create table if not exists imports (
  device integer primary key,
  imported_ms integer not null,
  live_ms integer
);";

/// The part that stays in memory, so that a live reading costs no query.
#[derive(Default)]
pub(super) struct ArrivalState {
    has_tables: bool,
    /// By the ID of the device.
    imports: BTreeMap<i64, Import>,
}

/// The times of a device's newest readings, in Unix milliseconds.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Import {
    imported_ms: i64,
    /// `None` if all of them were imported.
    live_ms: Option<i64>,
}

pub struct Arrivals<'d> {
    pub(super) sql: &'d Connection,
    pub(super) state: &'d ArrivalState,
}

pub(super) struct ArrivalWriter<'d> {
    pub database: &'d mut Database,
}

impl ArrivalState {
    pub(super) fn load(sql: &Connection) -> Result<Self> {
        let query = "select count(*) = 2 from sqlite_schema where name in ('uploads', 'imports')";
        if !sql.query_row(query, [], |row| row.get::<_, bool>(0))? {
            return Ok(Self::default());
        }
        let imports = select_all(sql, "select device, imported_ms, live_ms from imports", [], |row| {
            Ok((row.get(0)?, Import { imported_ms: row.get(1)?, live_ms: row.get(2)? }))
        })?;
        Ok(Self { has_tables: true, imports: imports.into_iter().collect() })
    }
}

impl Arrivals<'_> {
    /// Returns the time of the newest reading that the device has sent itself, if a later one was imported.
    pub fn live_ms(&self, device_id: i64) -> Option<i64> {
        self.state.imports.get(&device_id)?.live_ms
    }

    pub fn upload(&self, series_id: i64) -> Result<Option<Upload>> {
        if !self.state.has_tables {
            return Ok(None);
        }
        let query = "select first_ms, last_ms, delay_ms from uploads where series = ?";
        select_one(self.sql, query, [series_id], |row| {
            Ok(Upload { first_ms: row.get(0)?, last_ms: row.get(1)?, delay_ms: row.get(2)? })
        })
    }
}

impl ArrivalWriter<'_> {
    pub fn add_upload(&mut self, series_id: i64, added: Upload) -> Result<()> {
        let known = self.database.arrivals().upload(series_id)?;
        let upload = known.map_or(added, |known| known.merge(added));
        if known != Some(upload) {
            self.create_tables()?;
            let mut insert = self.database.sql.prepare_cached("insert or replace into uploads values (?, ?, ?, ?)")?;
            insert.execute([series_id, upload.first_ms, upload.last_ms, upload.delay_ms])?;
        }
        Ok(())
    }

    pub fn delete_upload(&self, series_id: i64) -> Result<()> {
        if self.database.arrival_state.has_tables {
            self.database.sql.execute("delete from uploads where series = ?", [series_id])?;
        }
        Ok(())
    }

    /// Notes whether the newest reading of a device is imported. Its series must not have the `added` readings yet.
    pub fn note_imports(&mut self, device_id: i64, added: &DeviceBatch<'_>) -> Result<()> {
        let known = self.database.arrival_state.imports.get(&device_id).copied();
        let Some(imported_ms) = added.imported_ms.max(known.map(|known| known.imported_ms)) else { return Ok(()) };
        let known_live_ms = match known {
            Some(known) => known.live_ms,
            None => self.database.catalog().value_times(device_id)?.map(|values| values.max_ms),
        };
        let import = Import { imported_ms, live_ms: known_live_ms.max(added.live_ms) };
        if import.live_ms >= Some(imported_ms) {
            return self.delete_import(device_id);
        }
        if known != Some(import) {
            self.create_tables()?;
            let values = params![device_id, import.imported_ms, import.live_ms];
            self.database.sql.prepare_cached("insert or replace into imports values (?, ?, ?)")?.execute(values)?;
            self.database.arrival_state.imports.insert(device_id, import);
        }
        Ok(())
    }

    /// Afterward, the newest reading of the device counts as its own.
    pub fn delete_import(&mut self, device_id: i64) -> Result<()> {
        if self.database.arrival_state.imports.remove(&device_id).is_some() {
            self.database.sql.execute("delete from imports where device = ?", [device_id])?;
        }
        Ok(())
    }

    fn create_tables(&mut self) -> Result<()> {
        if self.database.arrival_state.has_tables {
            return Ok(());
        }
        self.database.sql.execute_batch(SCHEMA)?;
        // The checksum follows only the tables that existed when it began.
        self.database.unsaved_sum.save(&self.database.sql)?;
        let query = "select name from sqlite_temp_schema where type = 'trigger'";
        for trigger in select_all(&self.database.sql, query, [], |row| row.get::<_, String>(0))? {
            self.database.sql.execute_batch(&format!("drop trigger temp.{trigger}"))?;
        }
        self.database.unsaved_sum = UnsavedSum::follow(&self.database.sql)?;
        self.database.arrival_state.has_tables = true;
        Ok(())
    }
}
