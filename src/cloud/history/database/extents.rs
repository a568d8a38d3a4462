//! Reads and writes the table `extents`, which records how much of each stored file history has read.
//!
//! A stored file is a sequence of zstd frames, and an *extent* is a run of them.
//!
//! The table is also an index by time: a query reads only the extents whose events can be in its range.

use std::collections::BTreeSet;

use rusqlite::{Connection, Result, Row, params};

use super::select_all;
use tidegate_readings::steps::TimeSpan;

/// Consecutive frames of a stored file that history has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Offsets in the file. The end is exclusive.
    pub start: u64,
    pub end: u64,
    /// The times of the events in these frames.
    pub times: TimeSpan,
}

impl Extent {
    pub fn empty_at(offset: u64) -> Self {
        Self { start: offset, end: offset, times: TimeSpan::EMPTY }
    }

    pub fn bytes(&self) -> u64 {
        self.end - self.start
    }

    fn from_row(row: &Row<'_>) -> Result<Self> {
        let start: i64 = row.get("start")?;
        let end: i64 = row.get("end")?;
        let times = TimeSpan { min_ms: row.get("min_ms")?, max_ms: row.get("max_ms")? };
        Ok(Self { start: start.cast_unsigned(), end: end.cast_unsigned(), times })
    }
}

/// The extents of all files. A file is named by its key, `LANE/NAME`.
pub struct Extents<'d> {
    pub(super) sql: &'d Connection,
}

impl Extents<'_> {
    /// Returns the extents of `file` in order.
    pub fn of_file(&self, file: &str) -> Result<Vec<Extent>> {
        let query = "select start, end, min_ms, max_ms from extents where file = ? order by start";
        select_all(self.sql, query, [file], Extent::from_row)
    }

    /// Adds `extent`, or replaces the one with the same start.
    pub fn save(&self, file: &str, extent: Extent) -> Result<()> {
        let Extent { start, end, times } = extent;
        let mut insert = self.sql.prepare_cached("insert or replace into extents values (?, ?, ?, ?, ?)")?;
        insert.execute(params![file, start.cast_signed(), end.cast_signed(), times.min_ms, times.max_ms])?;
        Ok(())
    }

    pub fn forget_file(&self, file: &str) -> Result<()> {
        self.sql.execute("delete from extents where file = ?", [file])?;
        Ok(())
    }

    pub fn forget_all_except(&self, existing_files: &BTreeSet<String>) -> Result<()> {
        let known_files: Vec<String> = select_all(self.sql, "select distinct file from extents", [], |row| row.get(0))?;
        for file in known_files {
            if !existing_files.contains(&file) {
                self.forget_file(&file)?;
            }
        }
        Ok(())
    }
}
