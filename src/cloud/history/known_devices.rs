//! Gives the coverage of alerts the devices and series in the catalog. No gateway is asked.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::database::catalog::{DeviceRow, SeriesRow};
use super::listing::DEVICES_PER_PAGE;
use super::{History, HistoryError};
use tidegate_common::sys::clock::Clock;
use tidegate_control::coverage::{CoverageInputs, KnownDevice, KnownSeries};
use tidegate_readings::series::Value;

/// The limits of one reading of the catalog. The first page is read in any case.
const TIME_MAX: Duration = Duration::from_secs(3);
const SERIES_MAX: usize = 200_000;

/// Sets the devices of `inputs`, and the reason if some are missing.
pub fn add_known_devices(history: &History, inputs: &mut CoverageInputs) {
    let mut devices = Vec::new();
    inputs.unknown = match read_known_devices(history, &mut devices) {
        Ok(true) => None,
        Ok(false) => Some(format!("only the first {} devices of history were read", devices.len())),
        Err(error) => Some(error.to_string()),
    };
    inputs.devices = Arc::new(devices);
    inputs.read_ms = Clock::system().unix_ms();
}

/// Reads a single device, at a cost that does not depend on the size of the fleet.
pub fn known_device(history: &History, gateway: &str, name: &str) -> Result<Option<KnownDevice>, HistoryError> {
    let row = history.with_database(|database| database.catalog().device(Some(gateway), name))?;
    row.map(|row| with_series(history, row)).transpose()
}

/// Returns whether it has read all. The follower can use the database between two devices.
fn read_known_devices(history: &History, devices: &mut Vec<KnownDevice>) -> Result<bool, HistoryError> {
    let started = Instant::now();
    let mut series_count = 0;
    let mut last_id = i64::MIN;
    loop {
        let page = history.with_database(|database| database.catalog().devices_after(last_id, DEVICES_PER_PAGE))?;
        if page.is_empty() {
            return Ok(true);
        }
        if !devices.is_empty() && (series_count >= SERIES_MAX || started.elapsed() >= TIME_MAX) {
            return Ok(false);
        }
        for row in page {
            last_id = row.id;
            let device = with_series(history, row)?;
            series_count += device.series.len();
            devices.push(device);
        }
    }
}

fn with_series(history: &History, row: DeviceRow) -> Result<KnownDevice, HistoryError> {
    let DeviceRow { id, gateway, name, seen_ms, .. } = row;
    let (rows, live_ms) = history
        .with_database(|database| Ok((database.catalog().series_as_sent(id)?, database.arrivals().live_ms(id))))?;
    let seen_ms = live_ms.unwrap_or(seen_ms);
    Ok(KnownDevice { gateway, name, seen_ms, series: rows.into_iter().map(to_known).collect() })
}

fn to_known(SeriesRow { name, last, .. }: SeriesRow) -> KnownSeries {
    let text = if last.value() == Value::Missing { "null".to_owned() } else { last.text };
    KnownSeries { name, at_ms: last.at_ms, text, number: last.number }
}
