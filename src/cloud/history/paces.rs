//! Reads the paces of series from their hourly buckets, and from these the times at which values stop holding.

use std::collections::BTreeMap;
use std::ops::Range;

use rusqlite::Result;

use super::database::Database;
use super::database::catalog::{DeviceRow, SeriesOutline};
use super::level::{DAY_MS, Level};
use tidegate_readings::pace::{OVERDUE_AFTER_MS_MAX, OVERDUE_AFTER_MS_MIN, Pace};
use tidegate_readings::series::{Definition, SeriesKey};
use tidegate_readings::steps::{self, Activity, Deadlines, Summary};

/// Number of series, the newest first, whose paces decide whether their device is silent.
const DECIDING_SERIES_MAX: i64 = 32;
/// The hours of this time before a reading usually show its pace. Otherwise the time grows by a factor.
const USUAL_PAST_MS: i64 = 9 * DAY_MS;
const PAST_GROWTH: i64 = 4;

/// Finds the deadlines for one answer. It remembers the silences of devices, which their series share.
#[derive(Default)]
pub struct DeadlineFinder {
    /// By the device's ID, and then by the start of the pause.
    silent_ms: BTreeMap<i64, BTreeMap<i64, i64>>,
}

/// The values of one series whose deadlines are needed.
pub struct HeldValues<'h> {
    pub device: &'h DeviceRow,
    pub series: SeriesOutline,
    pub definition: &'h Definition<'h>,
    pub activity: &'h Activity,
    /// The time from each reading to the next one, or to the end of what is shown. They are in order.
    pub gaps_ms: Vec<Range<i64>>,
    /// Before this time, it only matters whether a value has ended for good.
    pub shown_from_ms: i64,
}

impl DeadlineFinder {
    pub fn find(&mut self, database: &Database, values: HeldValues<'_>) -> Result<Deadlines> {
        let HeldValues { device, series, definition, activity, mut gaps_ms, shown_from_ms } = values;
        if definition.has_silent_after {
            return Ok(Deadlines::without_pace(activity, definition));
        }
        gaps_ms.retain(|gap_ms| gap_ms.end - gap_ms.start > OVERDUE_AFTER_MS_MIN);
        let readings_ms = Vec::from_iter(gaps_ms.iter().map(|gap_ms| gap_ms.start));
        let mut overdue_ms = BTreeMap::new();
        // The device is not silent before a value with a short deadline is overdue.
        let mut lasting_ms = Vec::new();
        for (gap_ms, pace) in gaps_ms.into_iter().zip(paces_at(database, &series, &readings_ms)?) {
            let after_ms = pace.overdue_after_ms();
            overdue_ms.extend(after_ms.map(|after_ms| (gap_ms.start, gap_ms.start + after_ms)));
            if after_ms.is_none_or(|after_ms| after_ms > OVERDUE_AFTER_MS_MAX) {
                lasting_ms.push(gap_ms);
            }
        }

        let can_interrupt = |pause_ms: &Range<i64>| {
            let index = lasting_ms.partition_point(|gap_ms| gap_ms.end <= pause_ms.start + OVERDUE_AFTER_MS_MIN);
            let is_long = pause_ms.end.saturating_sub(pause_ms.start) > OVERDUE_AFTER_MS_MAX;
            lasting_ms.get(index).is_some_and(|gap_ms| gap_ms.start <= pause_ms.start)
                && (is_long || pause_ms.end > shown_from_ms)
        };
        let silent_ms = self.silent_ms.entry(device.id).or_default();
        let starts_ms = activity.pauses_ms().filter(can_interrupt).map(|pause_ms| pause_ms.start);
        let new_ms = Vec::from_iter(starts_ms.filter(|start_ms| !silent_ms.contains_key(start_ms)));
        silent_ms.extend(silences_after(database, device, &new_ms)?);
        Ok(Deadlines::new(activity, definition, overdue_ms, silent_ms))
    }
}

/// Returns the pace of `series` at each of the ascending `times_ms`.
pub fn paces_at(database: &Database, series: &SeriesOutline, times_ms: &[i64]) -> Result<Vec<Pace>> {
    let mut paces = Vec::with_capacity(times_ms.len());
    for near_ms in times_ms.chunk_by(|one, next| next - one < USUAL_PAST_MS) {
        let hours = read_hours(database, series, near_ms[0], near_ms[near_ms.len() - 1])?;
        paces.extend(steps::paces_at(&hours, near_ms));
    }
    Ok(paces)
}

/// Returns the series whose paces decide whether a device is silent. `device` is a key without a series.
pub fn deciding_series(database: &Database, device_id: i64, device: SeriesKey<'_>) -> Result<Vec<SeriesOutline>> {
    let tables = database.tables();
    let newest = database.catalog().newest_series(device_id, DECIDING_SERIES_MAX)?.into_iter();
    let is_learned = |name: &str| !tables.definition(SeriesKey { series: name, ..device }).has_silent_after;
    Ok(newest.filter(|(name, _)| is_learned(name)).map(|(_, series)| series).collect())
}

/// Returns the ascending starts of some pauses of `device`, each with the time at which that makes it silent.
fn silences_after(database: &Database, device: &DeviceRow, starts_ms: &[i64]) -> Result<Vec<(i64, i64)>> {
    if starts_ms.is_empty() {
        return Ok(Vec::new());
    }
    let mut overdue_ms = vec![Vec::new(); starts_ms.len()];
    for series in deciding_series(database, device.id, device.key(""))? {
        for (of_pause, pace) in overdue_ms.iter_mut().zip(paces_at(database, &series, starts_ms)?) {
            of_pause.extend(pace.last_ms().zip(pace.overdue_after_ms()).map(|(last_ms, after_ms)| last_ms + after_ms));
        }
    }
    let pauses = starts_ms.iter().zip(overdue_ms);
    Ok(pauses.map(|(start_ms, overdue_ms)| (*start_ms, steps::device_silent_ms(*start_ms, &overdue_ms))).collect())
}

/// Returns the hours that decide the pace from `first_ms` to `last_ms`.
fn read_hours(database: &Database, series: &SeriesOutline, first_ms: i64, last_ms: i64) -> Result<Vec<Summary>> {
    let blocks = database.blocks(series.id, Level::HOURS);
    let mut hours = Vec::new();
    let mut end_slot = Level::HOURS.slot_at(last_ms) + 1;
    let mut past_ms = USUAL_PAST_MS;
    while end_slot > Level::HOURS.slot_at(series.first_ms) && !steps::has_enough_hours(&hours, first_ms) {
        let first_slot = Level::HOURS.slot_at(first_ms.saturating_sub(past_ms).max(series.first_ms));
        hours.splice(..0, blocks.read(first_slot..end_slot)?.into_iter().map(|(_, hour)| hour));
        end_slot = first_slot;
        past_ms = past_ms.saturating_mul(PAST_GROWTH);
    }
    Ok(hours)
}
