//! Lists devices, and finds the last events of a device.

use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::axis::Axis;
use super::chart::{self, READ_BYTES_MAX};
use super::database::Database;
use super::database::catalog::{DeviceRow, PageRequest};
use super::drawing::Drawing;
use super::events::{EventOrder, NewestEvents};
use super::level::{DAY_MS, MINUTE_MS};
use super::{History, HistoryError};
use crate::store::stored::scan::{self, Scan};
use tidegate_api::history::{DevicePage, DeviceView, EventPage, SkewedDevice};
use tidegate_readings::series::{SeriesTable, SeriesTables};

const DEVICES_PER_PAGE: i64 = 50;
/// The search for a device's last events looks this far back from its last value, and then this many times as far.
const FIRST_WINDOW_MS: i64 = 60 * MINUTE_MS;
const WINDOW_GROWTH: i64 = 8;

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

    /// Returns the last events of a device in a range of time. The search goes back in growing windows, and gives up at
    /// one that has more than [`READ_BYTES_MAX`].
    pub fn events(&self, selection: &Selection) -> Result<EventPage, HistoryError> {
        let (last_ms, latest_ms) = self.with_database(|database| {
            let device = database.catalog().device(selection.gateway.as_deref(), &selection.device)?;
            let Some(device) = device else { return Ok((self.clock.unix_ms(), i64::MAX)) };
            let last_ms = database.catalog().value_times(device.id)?.map_or(device.seen_ms, |values| values.max_ms);
            Ok((last_ms, last_ms.max(device.seen_ms).saturating_add(DAY_MS)))
        })?;
        let from_ms = selection.from_ms.unwrap_or(i64::MIN);
        let to_ms = selection.to_ms.unwrap_or(i64::MAX);

        let mut found = NewestEvents::default();
        let mut end_ms = to_ms;
        let mut window_ms = FIRST_WINDOW_MS;
        let mut start_ms = last_ms.min(to_ms);
        while !found.is_full() && end_ms > from_ms {
            start_ms = start_ms.saturating_sub(window_ms).max(from_ms);
            match self.add_last_events(&mut found, selection, start_ms..end_ms, latest_ms) {
                Err(error) if error.kind() == io::ErrorKind::QuotaExceeded => {
                    return Ok(EventPage { is_cut_short: true, ..found.into_page() });
                }
                result => result?,
            }
            end_ms = start_ms;
            window_ms = window_ms.saturating_mul(WINDOW_GROWTH);
        }
        Ok(found.into_page())
    }

    /// Adds the selected device's events in `range_ms` to `found`. History knows of none after `latest_ms`, so
    /// only the logs are searched for those.
    fn add_last_events(
        &self,
        found: &mut NewestEvents,
        selection: &Selection,
        range_ms: Range<i64>,
        latest_ms: i64,
    ) -> io::Result<()> {
        let gateway = selection.gateway.as_deref();
        let known_ms = range_ms.start..range_ms.end.min(latest_ms);
        let scanned = scan::Selection {
            gateways: gateway.as_ref().map(std::slice::from_ref),
            devices: Some(&[&selection.device]),
            ranges_ms: Some(std::slice::from_ref(&known_ms)),
        };
        self.stored.scan(Scan { bytes_max: READ_BYTES_MAX, ..Scan::new(scanned) }, |stored| {
            let time = stored.event.view(stored.time).placed_time();
            if range_ms.contains(&time.unix_ms()) {
                found.add(
                    EventOrder { time, stored_in: stored.stored_in, seq: stored.event.seq() },
                    &stored.event.line(),
                );
            }
            Ok(())
        })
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
