//! Reads and writes the table `activity`, which says when each device sent readings. A row is a span without silence.

use std::ops::Range;

use rusqlite::{Connection, Result, Row};

use super::{select_all, select_one};
use tidegate_readings::series::SILENT_AFTER_MS_MIN;
use tidegate_readings::steps::{Activity, TimeSpan};

/// The bytes that a span takes in the database.
pub const SPAN_BYTES: i64 = 24;

/// The spans of one device.
pub struct DeviceActivity<'d> {
    pub(super) sql: &'d Connection,
    pub(super) device_id: i64,
}

impl DeviceActivity<'_> {
    /// Returns the spans in `range_ms`, and the one before it.
    pub fn read(&self, range_ms: Range<i64>) -> Result<Activity> {
        let from_ms = self.last_starting_by(range_ms.start)?.map_or(range_ms.start, |span| span.min_ms);
        let query = "select min_ms, max_ms from activity where device = ? and min_ms between ? and ? order by min_ms";
        Ok(select_all(self.sql, query, [self.device_id, from_ms, range_ms.end], read_span)?.into_iter().collect())
    }

    pub fn last(&self) -> Result<Option<TimeSpan>> {
        self.last_starting_by(i64::MAX)
    }

    /// Adds a span, and joins it with those that it comes near to. Returns the bytes by which the database has grown.
    pub(super) fn add(&self, mut added: TimeSpan) -> Result<i64> {
        let mut added_bytes = SPAN_BYTES;
        while let Some(span) = self.last_starting_by(added.max_ms + SILENT_AFTER_MS_MIN)?
            && span.max_ms + SILENT_AFTER_MS_MIN >= added.min_ms
        {
            added.include(span);
            added_bytes -= SPAN_BYTES;
            if span.min_ms == added.min_ms {
                // The row is replaced, and no earlier span is near to it.
                break;
            }
            let mut delete = self.sql.prepare_cached("delete from activity where device = ? and min_ms = ?")?;
            delete.execute([self.device_id, span.min_ms])?;
        }
        let mut insert = self.sql.prepare_cached("insert or replace into activity values (?, ?, ?)")?;
        insert.execute([self.device_id, added.min_ms, added.max_ms])?;
        Ok(added_bytes)
    }

    /// Deletes the spans that have no time in `kept_ms`. Returns the bytes that this has freed.
    pub(super) fn keep_only(&self, kept_ms: &Range<i64>) -> Result<i64> {
        let mut earlier =
            self.sql.prepare_cached("delete from activity where device = ?1 and min_ms < ?2 and max_ms < ?2")?;
        let earlier_spans = earlier.execute([self.device_id, kept_ms.start])?;
        let mut later = self.sql.prepare_cached("delete from activity where device = ? and min_ms >= ?")?;
        let later_spans = later.execute([self.device_id, kept_ms.end])?;
        Ok((earlier_spans + later_spans) as i64 * SPAN_BYTES)
    }

    fn last_starting_by(&self, time_ms: i64) -> Result<Option<TimeSpan>> {
        let query = "select min_ms, max_ms from activity where device = ? and min_ms <= ? order by min_ms desc limit 1";
        select_one(self.sql, query, [self.device_id, time_ms], read_span)
    }
}

fn read_span(row: &Row<'_>) -> Result<TimeSpan> {
    Ok(TimeSpan { min_ms: row.get(0)?, max_ms: row.get(1)? })
}
