//! Describes one device, and decides whether its readings are overdue.

use rusqlite::Result;

use super::context::{FleetContext, GatewayContext};
use super::database::Database;
use super::database::catalog::{DeviceOutline, DeviceRow};
use super::level::{DAY_MS, Level, MINUTE_MS};
use tidegate_api::history::{DeviceState, DeviceView};
use tidegate_readings::series::{SILENT_AFTER_MS_DEFAULT, SILENT_AFTER_MS_MIN, SeriesKey, SeriesTable, SeriesTables};
use tidegate_readings::summaries::WINDOW_MS_MAX;

/// Time for which a device's page names a part of its events that gave no readings.
const OMISSION_SHOWN_MS: i64 = DAY_MS;
/// A device that has not paused for this long is expected to go on. It is a whole day, so that a door which is quiet
/// at night does not count.
const STEADY_MS: i64 = DAY_MS;
/// A summary is expected within this time after the end of its window.
const SUMMARY_DELAY_MS: i64 = 2 * MINUTE_MS;
/// Number of series that tell whether a device's readings come in summaries.
const CHECKED_SERIES: i64 = 8;

pub struct Condition {
    pub state: DeviceState,
    /// It can be set beside a worse state.
    pub is_stale: bool,
}

/// Returns the view of a device without its series and alerts.
pub fn view(database: &Database, fleet: &FleetContext, row: &DeviceRow, now_ms: i64) -> Result<DeviceView> {
    let last_span = database.activity(row.id).last()?;
    let reading_ms = last_span.map_or(row.seen_ms, |span| span.max_ms.min(row.seen_ms));
    let is_dead = database.deaths(row.id).is_dead()?;
    let outline = DeviceOutline {
        id: row.id,
        name: &row.name,
        gateway: &row.gateway,
        reading_ms,
        last: None,
        is_dead,
        may_be_removed: true,
    };
    let gateway = fleet.gateway(&row.gateway);
    let Condition { state, is_stale } = condition(database, &database.tables(), gateway, &outline, now_ms)?;
    let is_omission_recent = row.omission_ms.is_some_and(|at_ms| (row.seen_ms - at_ms).abs() < OMISSION_SHOWN_MS);
    Ok(DeviceView {
        device: row.name.clone(),
        gateway: row.gateway.clone(),
        labels: fleet.device_labels(&row.gateway, &row.name).clone(),
        state,
        is_stale,
        is_gateway_offline: gateway.is_offline,
        alerts: Vec::new(),
        seen_ms: row.seen_ms,
        reading_ms,
        clock_offset_ms: row.clock_offset_ms,
        omission: row.omission.clone().filter(|_| is_omission_recent),
        total: 0,
        hidden: 0,
        series: Vec::new(),
    })
}

pub fn condition(
    database: &Database,
    tables: &SeriesTables,
    gateway: &GatewayContext,
    device: &DeviceOutline<'_>,
    now_ms: i64,
) -> Result<Condition> {
    let is_removed = device.may_be_removed && database.deaths(device.id).is_removed(device.reading_ms, now_ms)?;
    let is_stale =
        !is_removed && (gateway.is_offline || gateway.has_failed || is_overdue(database, tables, device, now_ms)?);
    let state = match DeviceState::of(gateway.worst_alert(device.name), is_stale) {
        DeviceState::Ok if is_removed => DeviceState::Removed,
        state => state,
    };
    Ok(Condition { state, is_stale })
}

/// Returns whether the device is dead or silent, or has paused for an hour after a day without such a pause. A table's
/// `silent_after` replaces that guess. Readings that come in summaries may be later by one window.
pub fn is_overdue(database: &Database, tables: &SeriesTables, device: &DeviceOutline<'_>, now_ms: i64) -> Result<bool> {
    if device.is_dead {
        return Ok(true);
    }
    let age_ms = now_ms.saturating_sub(device.reading_ms);
    if age_ms <= SILENT_AFTER_MS_MIN {
        return Ok(false);
    }
    let wait_ms_max = WINDOW_MS_MAX + SUMMARY_DELAY_MS;
    let silent_after_ms = match declared_silence_ms(database, tables, device)? {
        Some(silent_after_ms) => silent_after_ms,
        None if age_ms > SILENT_AFTER_MS_DEFAULT + wait_ms_max => return Ok(true),
        None if is_steady(database, device.id)? => SILENT_AFTER_MS_MIN,
        None => SILENT_AFTER_MS_DEFAULT,
    };
    let late_ms = age_ms - silent_after_ms;
    if late_ms <= 0 || late_ms > wait_ms_max {
        return Ok(late_ms > 0);
    }
    Ok(window_ms(database, device.id)?.is_none_or(|window_ms| late_ms > window_ms + SUMMARY_DELAY_MS))
}

/// Returns the length of the windows, if the device's latest readings came in summaries.
pub fn window_ms(database: &Database, device_id: i64) -> Result<Option<i64>> {
    for series_id in database.catalog().newest_series(device_id, CHECKED_SERIES)? {
        if let Some((_, bucket)) = database.blocks(series_id, Level::HOURS).last_before(i64::MAX, |_| true)?
            && bucket.window_ms > 0
        {
            return Ok(Some(bucket.window_ms));
        }
    }
    Ok(None)
}

fn is_steady(database: &Database, device_id: i64) -> Result<bool> {
    Ok(database.activity(device_id).last()?.is_some_and(|span| span.max_ms - span.min_ms >= STEADY_MS))
}

/// Returns the shortest `silent_after` that a table sets for a series of the device.
fn declared_silence_ms(database: &Database, tables: &SeriesTables, device: &DeviceOutline<'_>) -> Result<Option<i64>> {
    let key = SeriesKey { gateway: device.gateway, device: device.name, series: "" };
    // A pattern matches itself, so this compares only gateway and device.
    let is_about_device = |table: &&SeriesTable| table.matches(SeriesKey { series: &table.series, ..key });
    let declaring: Vec<&SeriesTable> =
        tables.0.iter().filter(|table| table.silent_after_ms.is_some()).filter(is_about_device).collect();
    let Some(last) = declaring.last() else { return Ok(None) };
    if last.series == "*" {
        return Ok(last.silent_after_ms);
    }
    let names = database.catalog().series_names(device.id)?;
    let of_series = |name: &String| {
        declaring.iter().rfind(|table| table.matches(SeriesKey { series: name, ..key }))?.silent_after_ms
    };
    Ok(names.iter().filter_map(of_series).min())
}
