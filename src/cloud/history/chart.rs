//! Draws the series of one device over a range of time.
//!
//! A chart comes from the buckets in the database. Where these are too coarse or not exact, it reads the stored events
//! again.

use std::ops::Range;

use super::axis::Axis;
use super::database::catalog::{DeviceRow, PageRequest};
use super::drawing::Drawing;
use super::level::{DAY_MS, MINUTE_MS};
use super::query::Selection;
use super::reread::{self, Request};
use super::{History, HistoryError};
use tidegate_api::history::{Chart, DeviceView, SeriesView};
use tidegate_readings::steps::TimeSpan;

const SERIES_PER_PAGE: i64 = 12;
/// Maximum compressed size of the stored events that one query reads. A device's day takes 1 to 10 MB in any fleet.
pub const READ_BYTES_MAX: u64 = 64 << 20;
/// Bounds for the length of the range that is shown if the query gives no start.
const DEFAULT_SPAN_MS_MIN: i64 = MINUTE_MS;
const DEFAULT_SPAN_MS_MAX: i64 = DAY_MS;
/// Time for which a device's page names a part of its events that gave no readings.
const OMISSION_SHOWN_MS: i64 = DAY_MS;

impl History {
    /// Returns a page of a device's series, or `None` if the device is unknown.
    pub fn chart(&self, selection: &Selection) -> Result<Option<Chart>, HistoryError> {
        let gateway = selection.gateway.as_deref();
        let device = self.with_database(|database| database.catalog().device(gateway, &selection.device))?;
        let Some(device) = device else { return Ok(None) };
        let request = PageRequest { search: &selection.name, offset: selection.offset, limit: SERIES_PER_PAGE };
        let (page, value_times, tables) = self.with_database(|database| {
            let catalog = database.catalog();
            Ok((catalog.series(device.id, request)?, catalog.value_times(device.id)?, database.tables()))
        })?;
        let now_ms = self.clock.unix_ms();
        let range_ms = choose_range(selection, value_times, now_ms);
        let axis = match selection.step_ms {
            Some(step_ms) => Axis::local(&range_ms, step_ms, selection.time_zone.as_deref().unwrap_or("UTC"))?,
            None => Axis::automatic(&range_ms),
        };

        let mut drawings = Vec::new();
        for series in &page.rows {
            drawings
                .push(self.with_database(|database| Drawing::load(database, &device, series, &tables, axis.clone()))?);
        }
        self.add_stored_readings(&mut drawings);
        let mut drawn = Vec::new();
        for mut drawing in drawings {
            drawing.widen_steps();
            drawn.push(drawing.finish(now_ms));
        }
        Ok(Some(Chart {
            device: device_view(device, page.total, drawn),
            page: SERIES_PER_PAGE,
            from_ms: range_ms.start,
            to_ms: range_ms.end,
            progress: self.progress(),
        }))
    }

    /// Gives the drawings the stored readings that they need, unless there are too many to read.
    fn add_stored_readings(&self, drawings: &mut [Drawing<'_>]) {
        let requests: Vec<Request<'_>> = drawings.iter().map(Drawing::request).collect();
        // A damaged file must not cost the whole chart, which marks the steps that are not exact.
        let Ok(Some(found)) = reread::read_samples(&self.stored, &requests, READ_BYTES_MAX, &|_| true) else { return };
        for ((drawing, request), samples) in drawings.iter_mut().zip(&requests).zip(found) {
            for range_ms in &request.ranges_ms {
                drawing.replace(range_ms, &samples);
            }
        }
    }
}

/// `total` is the number of the device's series on all pages.
pub fn device_view(device: DeviceRow, total: i64, series: Vec<SeriesView>) -> DeviceView {
    let DeviceRow { name, gateway, seen_ms, clock_offset_ms, omission, omission_ms, .. } = device;
    let omission = omission.filter(|_| omission_ms.is_some_and(|at_ms| (seen_ms - at_ms).abs() < OMISSION_SHOWN_MS));
    // The keeper adds the labels.
    DeviceView { device: name, gateway, labels: Default::default(), seen_ms, clock_offset_ms, omission, total, series }
}

/// Fills in the ends of the range that the query leaves open. `values` has the times of the device's values.
fn choose_range(selection: &Selection, values: Option<TimeSpan>, now_ms: i64) -> Range<i64> {
    let first_ms = values.map_or(now_ms, |values| values.min_ms);
    let last_ms = values.map_or(now_ms, |values| values.max_ms);
    // The chart of a device whose last value is far from now ends at that value, so that it is not empty.
    let is_recent = (now_ms - last_ms).abs() < DEFAULT_SPAN_MS_MAX;
    let latest_shown_ms = match selection.from_ms {
        _ if is_recent => now_ms.max(last_ms),
        Some(_) => now_ms,
        None => last_ms,
    };

    // The end is exclusive.
    let to_ms = selection.to_ms.unwrap_or(latest_shown_ms + 1);
    let default_span_ms = (to_ms - first_ms).clamp(DEFAULT_SPAN_MS_MIN, DEFAULT_SPAN_MS_MAX);
    // A start on a full minute needs no stored events.
    let from_ms = selection.from_ms.unwrap_or((to_ms - default_span_ms).div_euclid(MINUTE_MS) * MINUTE_MS);
    from_ms..to_ms.max(from_ms + 1)
}
