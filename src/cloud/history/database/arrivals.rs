//! Keeps what is known about readings that did not arrive live: the table `uploads` has each series' last upload.
//!
//! The table is created when it is first needed. A database of 0.3.0 lacks it, and that release ignores it.

use rusqlite::{Connection, Result};

use super::checksum::UnsavedSum;
use super::{Database, select_all, select_one};
use crate::upload::Upload;

const SCHEMA: &str = "
create table if not exists uploads (
  series integer primary key,
  first_ms integer not null,
  last_ms integer not null,
  delay_ms integer not null
);";

/// The part that stays in memory, so that a live reading costs no query.
#[derive(Default)]
pub(super) struct ArrivalState {
    has_tables: bool,
}

pub struct Arrivals<'d> {
    pub(super) sql: &'d Connection,
    pub(super) state: &'d ArrivalState,
}

impl ArrivalState {
    pub(super) fn load(sql: &Connection) -> Result<Self> {
        let query = "select count(*) = 1 from sqlite_schema where name in ('uploads')";
        Ok(Self { has_tables: sql.query_row(query, [], |row| row.get(0))? })
    }
}

impl Arrivals<'_> {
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

impl Database {
    pub(super) fn add_upload(&mut self, series_id: i64, added: Upload) -> Result<()> {
        let known = self.arrivals().upload(series_id)?;
        let upload = known.map_or(added, |known| known.merge(added));
        if known != Some(upload) {
            self.create_arrival_tables()?;
            let mut insert = self.sql.prepare_cached("insert or replace into uploads values (?, ?, ?, ?)")?;
            insert.execute([series_id, upload.first_ms, upload.last_ms, upload.delay_ms])?;
        }
        Ok(())
    }

    pub(super) fn delete_upload(&self, series_id: i64) -> Result<()> {
        if self.arrival_state.has_tables {
            self.sql.execute("delete from uploads where series = ?", [series_id])?;
        }
        Ok(())
    }

    fn create_arrival_tables(&mut self) -> Result<()> {
        if self.arrival_state.has_tables {
            return Ok(());
        }
        self.sql.execute_batch(SCHEMA)?;
        // The checksum follows only the tables that existed when it began.
        self.unsaved_sum.save(&self.sql)?;
        let query = "select name from sqlite_temp_schema where type = 'trigger'";
        for trigger in select_all(&self.sql, query, [], |row| row.get::<_, String>(0))? {
            self.sql.execute_batch(&format!("drop trigger temp.{trigger}"))?;
        }
        self.unsaved_sum = UnsavedSum::follow(&self.sql)?;
        self.arrival_state.has_tables = true;
        Ok(())
    }
}
