//! Reads and writes the table `repairs`, which is the queue of the series that have approximate buckets.

use std::ops::Range;

use rusqlite::{Connection, Result, Row};

use super::catalog::SeriesNames;
use super::select_all;

pub struct Repairs<'d> {
    pub(super) sql: &'d Connection,
}

pub struct QueuedSeries {
    pub id: i64,
    pub names: SeriesNames,
    /// The hours among which the approximate ones are.
    pub slots: Range<i64>,
}

impl Repairs<'_> {
    /// Returns the series that have waited longest.
    pub fn first(&self, limit: i64) -> Result<Vec<QueuedSeries>> {
        let query = "select series.id, first_slot, end_slot, gateway, devices.name as device, series.name as series
                     from repairs
                     join series on series.id = repairs.series
                     join devices on devices.id = series.device
                     order by position limit ?";
        select_all(self.sql, query, [limit], QueuedSeries::from_row)
    }

    /// Queues the hours in `slots`. A series that already waits keeps its position.
    pub(super) fn add(&self, series_id: i64, slots: Range<i64>) -> Result<()> {
        let upsert = "insert into repairs values (null, ?1, ?2, ?3)
                      on conflict (series) do update set first_slot = min(first_slot, ?2), end_slot = max(end_slot, ?3)";
        self.sql.prepare_cached(upsert)?.execute([series_id, slots.start, slots.end])?;
        Ok(())
    }

    /// Takes the hours from `done_from_slot` on out of the queue. The series goes to its end if it has earlier ones.
    pub fn finish(&self, series: &QueuedSeries, done_from_slot: i64) -> Result<()> {
        self.remove(series.id)?;
        if done_from_slot > series.slots.start {
            self.add(series.id, series.slots.start..done_from_slot)?;
        }
        Ok(())
    }

    pub(super) fn remove(&self, series_id: i64) -> Result<()> {
        self.sql.prepare_cached("delete from repairs where series = ?")?.execute([series_id])?;
        Ok(())
    }
}

impl QueuedSeries {
    fn from_row(row: &Row<'_>) -> Result<Self> {
        let slots = row.get("first_slot")?..row.get("end_slot")?;
        Ok(Self { id: row.get("id")?, names: SeriesNames::from_row(row)?, slots })
    }
}
