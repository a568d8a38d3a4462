//! Decides whether a device is silent at present, and whether the last value of a series still holds.
//!
//! The deadlines are those of a chart. But a reading is not missed while it may still come in a summary or an upload.

use std::cell::Cell;
use std::sync::Arc;

use rusqlite::Result;

use super::database::Database;
use super::database::catalog::{DeviceOutline, DeviceRow, SeriesOutline};
use super::database::known_paces::KnownPace;
use super::level::{Level, MINUTE_MS};
use super::paces::{self, DeadlineFinder, HeldValues};
use tidegate_readings::pace::OVERDUE_AFTER_MS_MIN;
use tidegate_readings::series::{SeriesKey, SeriesTable, SeriesTables};
use tidegate_readings::steps;
use tidegate_readings::summaries::WINDOW_MS_MAX;

/// A summary is expected within this time after the end of its window.
const SUMMARY_DELAY_MS: i64 = 2 * MINUTE_MS;
/// Number of series that tell whether a device's readings come in summaries.
const CHECKED_SERIES: i64 = 8;
/// Maximum number of paces that one pass over the devices reads from the buckets, because history waits meanwhile. Later
/// passes read the others. Until then, a series has its earlier pace, or else the shortest deadline.
const READ_PACES_MAX: usize = 5000;

pub struct Freshness<'d> {
    pub database: &'d Database,
    pub now_ms: i64,
    tables: Arc<SeriesTables>,
    read_paces: Cell<usize>,
}

impl<'d> Freshness<'d> {
    pub fn new(database: &'d Database, now_ms: i64) -> Self {
        Self { database, now_ms, tables: database.tables(), read_paces: Cell::new(0) }
    }

    /// Returns whether the device is dead or silent. A table's `silent_after` replaces the paces of its series.
    pub fn is_overdue(&self, device: &DeviceOutline<'_>) -> Result<bool> {
        if device.is_dead {
            return Ok(true);
        }
        if self.is_recent(device.reading_ms) {
            return Ok(false);
        }
        let silent_ms = match self.declared_silence_ms(device)? {
            Some(silent_after_ms) => device.reading_ms + silent_after_ms,
            None => self.silent_ms(device)?,
        };
        self.has_passed(device, silent_ms)
    }

    /// Returns whether the last value of a series is overdue, or has ended with a silence of its device.
    pub fn has_ended(
        &self,
        row: &DeviceRow,
        device: &DeviceOutline<'_>,
        name: &str,
        series: SeriesOutline,
    ) -> Result<bool> {
        if self.is_recent(series.last_ms.min(device.reading_ms)) {
            return Ok(false);
        }
        let definition = self.tables.definition(row.key(name));
        let mut end_ms = device.reading_ms + definition.silent_after_ms;
        if !definition.has_silent_after {
            if !self.is_recent(device.reading_ms) {
                end_ms = self.silent_ms(device)?;
            }
            if let Some(overdue_ms) = self.overdue_ms(device, &series)? {
                return self.has_passed(device, overdue_ms.min(end_ms));
            }
        }
        if self.has_passed(device, end_ms)? {
            return Ok(true);
        }

        // The device may have come back from a long silence without repeating the value.
        let activity = self.database.activity(device.id).read(series.last_ms..device.reading_ms)?;
        let last_span = activity.spans().last();
        let Some(back_ms) = last_span.map(|span| span.min_ms).filter(|back_ms| *back_ms > series.last_ms) else {
            return Ok(false);
        };
        let gap_ms = series.last_ms..back_ms + 1;
        let values = HeldValues {
            device: row,
            series,
            definition: &definition,
            activity: &activity,
            gaps_ms: vec![gap_ms.clone()],
            shown_from_ms: back_ms,
        };
        let deadlines = DeadlineFinder::default().find(self.database, values)?;
        Ok(!deadlines.held_ms(gap_ms.start, gap_ms.end).any(|held_ms| held_ms.contains(&back_ms)))
    }

    /// Returns whether no deadline can have passed since `reading_ms`.
    fn is_recent(&self, reading_ms: i64) -> bool {
        self.now_ms.saturating_sub(reading_ms) <= OVERDUE_AFTER_MS_MIN
    }

    /// Readings that come in summaries may be later by one window.
    fn has_passed(&self, device: &DeviceOutline<'_>, deadline_ms: i64) -> Result<bool> {
        let late_ms = self.now_ms.saturating_sub(deadline_ms);
        if late_ms <= 0 || late_ms > WINDOW_MS_MAX + SUMMARY_DELAY_MS {
            return Ok(late_ms > 0);
        }
        Ok(window_ms(self.database, device.id)?.is_none_or(|window_ms| late_ms > window_ms + SUMMARY_DELAY_MS))
    }

    /// Returns when the device is silent by the paces of its series.
    fn silent_ms(&self, device: &DeviceOutline<'_>) -> Result<i64> {
        let mut overdue_ms = Vec::new();
        for series in paces::deciding_series(self.database, device.id, key_of(device))? {
            overdue_ms.extend(self.overdue_ms(device, &series)?);
        }
        Ok(steps::device_silent_ms(device.reading_ms, &overdue_ms))
    }

    /// Returns when the next reading of `series` is missed, or `None` if it has no pace.
    fn overdue_ms(&self, device: &DeviceOutline<'_>, series: &SeriesOutline) -> Result<Option<i64>> {
        // A later reading was imported, or has its time from a wrong clock.
        let reading_ms = series.last_ms.min(device.reading_ms);
        let Some(after_ms) = self.overdue_after_ms(series, reading_ms)? else { return Ok(None) };
        let overdue_ms = reading_ms + after_ms;
        let upload = self.database.arrivals().upload(series.id)?;
        Ok(Some(upload.map_or(overdue_ms, |upload| upload.postpone(reading_ms, overdue_ms))))
    }

    fn overdue_after_ms(&self, series: &SeriesOutline, reading_ms: i64) -> Result<Option<i64>> {
        if series.first_ms >= reading_ms {
            return Ok(None);
        }
        let known = self.database.known_paces().get(series.id);
        if let Some(known) = known.filter(|known| known.reading_ms == reading_ms && !known.is_outdated) {
            return Ok(known.overdue_after_ms);
        }
        if self.read_paces.get() >= READ_PACES_MAX {
            return Ok(known.map_or(Some(OVERDUE_AFTER_MS_MIN), |known| known.overdue_after_ms));
        }
        self.read_paces.set(self.read_paces.get() + 1);
        let pace = paces::paces_at(self.database, series, &[reading_ms])?.pop().unwrap_or_default();
        let overdue_after_ms = pace.overdue_after_ms();
        self.database.known_paces().set(series.id, KnownPace { reading_ms, overdue_after_ms, is_outdated: false });
        Ok(overdue_after_ms)
    }

    /// Returns the shortest `silent_after` that a table sets for a series of the device.
    fn declared_silence_ms(&self, device: &DeviceOutline<'_>) -> Result<Option<i64>> {
        let key = key_of(device);
        // A pattern matches itself, so this compares only gateway and device.
        let is_about_device = |table: &&SeriesTable| table.matches(SeriesKey { series: &table.series, ..key });
        let declaring: Vec<&SeriesTable> =
            self.tables.0.iter().filter(|table| table.silent_after_ms.is_some()).filter(is_about_device).collect();
        let Some(last) = declaring.last() else { return Ok(None) };
        if last.series == "*" {
            return Ok(last.silent_after_ms);
        }
        let names = self.database.catalog().series_names(device.id)?;
        let of_series = |name: &String| {
            declaring.iter().rfind(|table| table.matches(SeriesKey { series: name, ..key }))?.silent_after_ms
        };
        Ok(names.iter().filter_map(of_series).min())
    }
}

/// Returns the length of the windows, if the device's latest readings came in summaries.
pub fn window_ms(database: &Database, device_id: i64) -> Result<Option<i64>> {
    for (_, series) in database.catalog().newest_series(device_id, CHECKED_SERIES)? {
        if let Some((_, bucket)) = database.blocks(series.id, Level::HOURS).last_before(i64::MAX, |_| true)?
            && bucket.window_ms > 0
        {
            return Ok(Some(bucket.window_ms));
        }
    }
    Ok(None)
}

fn key_of<'n>(device: &DeviceOutline<'n>) -> SeriesKey<'n> {
    SeriesKey { gateway: device.gateway, device: device.name, series: "" }
}
