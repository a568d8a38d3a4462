//! Lists devices, and finds the last events of a device.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::axis::Axis;
use super::chart::{self, READ_BYTES_MAX};
use super::database::Database;
use super::database::catalog::{DeviceRow, PageRequest};
use super::drawing::Drawing;
use super::level::MINUTE_MS;
use super::part::Part;
use super::{History, HistoryError};
use tidegate_api::history::{DevicePage, DeviceView, EventPage, SkewedDevice};
use tidegate_common::event::Timestamp;
use tidegate_readings::series::{SeriesTable, SeriesTables};

const DEVICES_PER_PAGE: i64 = 50;
const EVENTS_PER_PAGE: usize = 20;
/// Larger events are not listed.
const EVENT_BYTES_MAX: usize = 16 << 10;

/// The list of devices shows a few series of each, with a small line for the hour up to the last value.
const TRENDS_PER_DEVICE: i64 = 3;
const TREND_MS: i64 = 60 * MINUTE_MS;
const TREND_STEP_MS: i64 = 2 * MINUTE_MS;

/// The parameters of a query. Each query uses only some of them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Selection {
    pub gateway: Option<String>,
    pub device: String,
    /// Text that the names of the listed devices or series must contain.
    pub name: String,
    /// The gateways and names of the devices that the keeper has found by their labels.
    #[serde(skip)]
    pub also_found: Vec<[String; 2]>,
    /// Number of devices or series to skip.
    pub offset: u32,
    pub from_ms: Option<i64>,
    /// Exclusive.
    pub to_ms: Option<i64>,
    /// The length of a chart's steps, if the caller chooses it.
    pub step_ms: Option<i64>,
    /// The IANA name of the time zone at whose midnight those steps start.
    pub time_zone: Option<String>,
}

struct FoundEvent {
    time: Timestamp,
    line: Vec<u8>,
}

impl History {
    pub fn devices(&self, selection: &Selection) -> Result<DevicePage, HistoryError> {
        let request = PageRequest { search: &selection.name, offset: selection.offset, limit: DEVICES_PER_PAGE };
        let now_ms = self.clock.unix_ms();
        self.with_database(|database| {
            let devices = database.catalog().devices(selection.gateway.as_deref(), request, &selection.also_found)?;
            let mut items = Vec::new();
            for device in devices.rows {
                items.push(view_with_trends(database, device, now_ms)?);
            }
            let crowded = database.catalog().crowded_gateways(now_ms)?;
            let wrong_clocks = database.catalog().devices_with_wrong_clocks(selection.gateway.as_deref())?;
            let wrong_clocks = wrong_clocks.into_iter().filter_map(skewed_device).collect();
            Ok(DevicePage {
                total: devices.total,
                page: DEVICES_PER_PAGE,
                items,
                crowded,
                wrong_clocks,
                progress: self.progress(),
            })
        })
    }

    /// Returns whether the patterns of `table` match a series.
    pub fn has_series_of(&self, table: &SeriesTable) -> Result<bool, HistoryError> {
        self.with_database(|database| database.catalog().has_series_of(table))
    }

    /// Returns a page of the devices that follow the one with `id`.
    pub fn devices_after(&self, id: i64) -> Result<Vec<DeviceRow>, HistoryError> {
        self.with_database(|database| database.catalog().devices_after(id, DEVICES_PER_PAGE))
    }

    pub fn series_names(&self, device_id: i64) -> Result<Vec<String>, HistoryError> {
        self.with_database(|database| database.catalog().series_names(device_id))
    }

    /// Returns whether charts are drawn with `tables` by now.
    pub fn applies(&self, tables: &SeriesTables) -> bool {
        self.with_database(|database| Ok(database.tables())).is_ok_and(|applied| *applied == *tables)
    }

    /// Returns the last events of a device in a range of time. The search starts with the files that were written last,
    /// and gives up after [`READ_BYTES_MAX`].
    pub fn events(&self, selection: &Selection) -> Result<EventPage, HistoryError> {
        let range_ms = selection.from_ms.unwrap_or(i64::MIN)..selection.to_ms.unwrap_or(i64::MAX);
        let mut parts = self.parts(range_ms.start, range_ms.end)?;
        parts.sort_by_key(|part| part.file.written_ms);

        let mut found = Vec::new();
        let mut read_bytes = 0;
        for part in parts.iter().rev() {
            read_bytes += part.bytes();
            if found.len() >= EVENTS_PER_PAGE || read_bytes > READ_BYTES_MAX {
                break;
            }
            found.extend(last_events_in(part, selection, &range_ms)?);
        }
        found.sort_by_key(|event| Reverse(event.time));
        found.truncate(EVENTS_PER_PAGE);
        let items = found.iter().filter_map(|event| serde_json::from_slice(&event.line).ok()).collect();
        Ok(EventPage { items })
    }
}

fn view_with_trends(database: &Database, device: DeviceRow, now_ms: i64) -> rusqlite::Result<DeviceView> {
    let request = PageRequest { search: "", offset: 0, limit: TRENDS_PER_DEVICE };
    let page = database.catalog().series(device.id, request)?;
    let tables = database.tables();
    let mut trends = Vec::new();
    for series in &page.rows {
        let to_ms = (series.last.at_ms.div_euclid(TREND_STEP_MS) + 1) * TREND_STEP_MS;
        let axis = Axis::every(&(to_ms - TREND_MS..to_ms), TREND_STEP_MS);
        let mut drawing = Drawing::load(database, &device, series, &tables, axis)?;
        drawing.widen_steps();
        trends.push(drawing.finish(now_ms));
    }
    Ok(chart::device_view(device, page.total, trends))
}

fn skewed_device(device: DeviceRow) -> Option<SkewedDevice> {
    Some(SkewedDevice { clock_offset_ms: device.clock_offset_ms?, device: device.name, gateway: device.gateway })
}

/// Returns up to a page of the selected device's events from the end of `part`, the last one first.
fn last_events_in(part: &Part, selection: &Selection, range_ms: &Range<i64>) -> std::io::Result<VecDeque<FoundEvent>> {
    let mut last = VecDeque::new();
    part.for_each_event_of(selection.gateway.as_deref(), &selection.device, |event, time, line| {
        let time = event.view(time).placed_time();
        if range_ms.contains(&time.unix_ms()) && line.len() <= EVENT_BYTES_MAX {
            last.truncate(EVENTS_PER_PAGE - 1);
            last.push_front(FoundEvent { time, line: line.to_vec() });
        }
    })?;
    Ok(last)
}
