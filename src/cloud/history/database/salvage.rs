//! Writes a damaged file of a period anew, with the row groups that are intact.
//!
//! Each lost hour in which the device was active becomes a stub. Charts mark it, and a repair fills it while its events
//! are stored. Lost minutes and quarter hours need nothing, because a drawing notices that they are missing.

use std::collections::BTreeMap;
use std::path::Path;

use rusqlite::Result;

use super::closing::{BandSeries, Closer, FileRow};
use super::erasure::stub_at;
use super::period_file::{PeriodFile, PeriodReader, is_lost};
use super::periods::{FileKey, to_database_error};
use super::select_one;
use crate::level::Level;
use tidegate_store::stored::FileError;

impl Closer<'_> {
    /// Does nothing if the database no longer lists `file`.
    pub fn salvage(&mut self, file: &PeriodFile) -> Result<()> {
        let query = "select * from files where name = ?";
        let row = select_one(&self.database.sql, query, [file.name()], |row| FileRow::read(row, &self.database.dir))?;
        let Some(FileRow { id, key, .. }) = row else { return Ok(()) };
        let mut reader = unless_lost(PeriodReader::open(&file.path), &file.path)?;
        for series in self.series_of(key)? {
            if let Some(reader) = &mut reader
                && unless_lost(reader.read(series.id, &key.numbers()), &file.path)?.is_some()
            {
                continue;
            }
            self.database.blocks(series.id, key.level()).closed.delete_from(id, &key.numbers())?;
            if key.level() == Level::HOURS {
                self.add_stubs(&series, key)?;
            }
        }
        self.close(key).map(drop)
    }

    fn add_stubs(&self, series: &BandSeries, key: FileKey) -> Result<()> {
        let from_ms = key.range_ms().start.max(series.first_ms).max(self.database.hours_kept_from_ms(&series.gateway)?);
        let to_ms = key.range_ms().end.min(series.last_ms + 1);
        let mut stubs = BTreeMap::new();
        for span in self.database.activity(series.device_id).read(from_ms..to_ms)?.spans() {
            let lost_ms = span.min_ms.max(from_ms)..to_ms.min(span.max_ms + 1);
            if lost_ms.is_empty() {
                continue;
            }
            for slot in Level::HOURS.slots_in(&lost_ms) {
                stubs.insert(slot, stub_at(Level::HOURS.range_ms(slot).start.max(lost_ms.start)));
            }
        }
        let hours = self.database.blocks(series.id, Level::HOURS);
        let slots = Level::HOURS.slots_in(&key.range_ms());
        for (slot, _) in hours.read(slots.clone())? {
            stubs.remove(&slot);
        }
        self.database.shares().count(&series.gateway, Level::HOURS, hours.replace(&Vec::from_iter(stubs))?)?;
        self.database.repairs().add(series.id, slots)
    }
}

/// Turns damage into `None`.
fn unless_lost<T>(result: std::io::Result<T>, path: &Path) -> Result<Option<T>> {
    match result.map_err(FileError::at(path)) {
        Err(error) if is_lost(&error) => Ok(None),
        result => result.map(Some).map_err(to_database_error),
    }
}
