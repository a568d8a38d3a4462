//! Draws the series of one device, or one series of several devices, over a range of time.
//!
//! A chart comes from the buckets in the database. Where these are too coarse or not exact, it reads the stored events
//! again.

use std::ops::Range;

use super::axis::Axis;
use super::context::FleetContext;
use super::database::catalog::{DeviceRow, SeriesRow};
use super::drawing::Drawing;
use super::level::{DAY_MS, MINUTE_MS};
use super::paces::DeadlineFinder;
use super::query::Selection;
use super::reread::{self, Request};
use super::visibility::{PageRequest, series_page};
use super::windows::Unsummarized;
use super::{History, HistoryError, device, freshness};
use tidegate_api::history::{Chart, Comparison, DeviceView, SeriesView, StepLength};
use tidegate_readings::steps::TimeSpan;

const SERIES_PER_PAGE: i64 = 12;
/// Maximum compressed size of the stored events that one query reads. A device's day takes 1 to 10 MB in any fleet.
pub const READ_BYTES_MAX: u64 = 64 << 20;
/// Bounds for the length of the range that is shown if the query gives no start.
const DEFAULT_SPAN_MS_MIN: i64 = MINUTE_MS;
const DEFAULT_SPAN_MS_MAX: i64 = DAY_MS;

impl History {
    /// Returns a page of a device's series, or `None` if the device is unknown.
    pub fn chart(&self, selection: &Selection, fleet: &FleetContext) -> Result<Option<Chart>, HistoryError> {
        let before = self.progress();
        let gateway = selection.gateway.as_deref();
        let device = self.with_database(|database| database.catalog().device(gateway, &selection.device))?;
        let Some(device) = device else { return Ok(None) };
        let request = PageRequest {
            search: &selection.name,
            includes_hidden: selection.includes_hidden,
            offset: selection.offset,
            limit: SERIES_PER_PAGE,
        };
        let now_ms = self.clock.unix_ms();
        let (page, value_times, window_ms) = self.with_database(|database| {
            let catalog = database.catalog();
            let window_ms = freshness::window_ms(database, device.id)?;
            Ok((series_page(database, fleet, &device, request)?, catalog.value_times(device.id)?, window_ms))
        })?;
        let range_ms = choose_range(selection, value_times, window_ms, now_ms);
        let zone = selection.time_zone.as_deref().unwrap_or("UTC");
        let axis = match selection.step {
            Some(StepLength::Millis(step_ms)) => Axis::local(&range_ms, step_ms, zone)?,
            Some(StepLength::Month) => Axis::months(&range_ms, zone)?,
            None => Axis::automatic(&range_ms),
        };
        let series = self.draw(page.rows.iter().map(|series| (&device, series)), &axis, fleet, now_ms)?;
        let series = series.into_iter().flatten().collect();
        let view = self.with_database(|database| device::view(database, fleet, &device, series, now_ms))?;
        Ok(Some(Chart {
            device: DeviceView { total: page.total, hidden: page.hidden, ..view },
            page: SERIES_PER_PAGE,
            from_ms: range_ms.start,
            to_ms: range_ms.end,
            has_all_episodes: false,
            progress: self.progress_since(before),
        }))
    }

    /// Draws the series with the selection's `name` for those of `devices` that have it. Each is a gateway and a name.
    pub fn compare(
        &self,
        selection: &Selection,
        devices: &[[String; 2]],
        fleet: &FleetContext,
    ) -> Result<Comparison, HistoryError> {
        let now_ms = self.clock.unix_ms();
        let before = self.progress();
        let mut found = Vec::new();
        let mut value_times = TimeSpan::EMPTY;
        let mut window_ms = None;
        self.with_database(|database| {
            for [gateway, name] in devices {
                let Some(device) = database.catalog().device(Some(gateway), name)? else { continue };
                let Some(series) = database.catalog().series_named(device.id, &selection.name)? else { continue };
                value_times.include(TimeSpan { min_ms: series.first_ms, max_ms: series.last.at_ms });
                window_ms = window_ms.max(freshness::window_ms(database, device.id)?);
                found.push((device, series));
            }
            Ok(())
        })?;
        let range_ms = choose_range(selection, (!found.is_empty()).then_some(value_times), window_ms, now_ms);
        let axis = Axis::for_comparison(&range_ms);
        let drawn = self.draw(found.iter().map(|(device, series)| (device, series)), &axis, fleet, now_ms)?;
        let mut items = Vec::new();
        for ((device, _), series) in found.iter().zip(drawn) {
            let view = self.with_database(|database| device::view(database, fleet, device, series, now_ms))?;
            items.push(DeviceView { total: 1, ..view });
        }
        let progress = self.progress_since(before);
        Ok(Comparison { items, from_ms: range_ms.start, to_ms: range_ms.end, has_all_episodes: false, progress })
    }

    /// Returns the views of each `wanted` series. It has several if its unit has changed.
    fn draw<'r>(
        &self,
        wanted: impl Iterator<Item = (&'r DeviceRow, &'r SeriesRow)>,
        axis: &Axis,
        fleet: &FleetContext,
        now_ms: i64,
    ) -> Result<Vec<Vec<SeriesView>>, HistoryError> {
        let tables = self.with_database(|database| Ok(database.tables()))?;
        let load = |(device, series): (&'r DeviceRow, &'r SeriesRow), axis: Axis| {
            self.with_database(|database| Drawing::load(database, device, series, &tables, axis))
        };
        let wanted = Vec::from_iter(wanted);
        let mut drawings = wanted.iter().map(|rows| load(*rows, axis.clone())).collect::<Result<Vec<_>, _>>()?;
        self.add_stored_readings(drawings.iter_mut().collect());

        // Only the stored events show which summaries have no fetched readings, and so need longer steps.
        let mut widened = Vec::new();
        for (drawing, rows) in drawings.iter_mut().zip(&wanted) {
            if let Some(axis) = drawing.axis_of_windows() {
                *drawing = load(*rows, axis)?;
                widened.push(drawing);
            }
        }
        self.add_stored_readings(widened);

        let mut finder = DeadlineFinder::default();
        let mut drawn = Vec::new();
        for (mut drawing, (device, series)) in drawings.into_iter().zip(wanted) {
            let limits = fleet.limits(device.key(&series.name));
            drawing.widen_steps();
            let known_ms = fleet.gateway(&device.gateway).known_until_ms(device.seen_ms.max(series.last.at_ms), now_ms);
            let deadlines = self.with_database(|database| drawing.deadlines(database, &mut finder, known_ms))?;
            let mut views = drawing.finish(&deadlines, known_ms);
            views[0].limits = limits;
            drawn.push(views);
        }
        Ok(drawn)
    }

    /// Gives the drawings the stored readings that they need, unless there are too many to read.
    fn add_stored_readings(&self, drawings: Vec<&mut Drawing<'_>>) {
        let requests: Vec<Request<'_>> = drawings.iter().map(|drawing| drawing.request()).collect();
        // A damaged file must not cost the whole chart, which marks the steps that are not exact.
        let found = reread::read_samples(&self.stored, &requests, READ_BYTES_MAX, Unsummarized::Include, &|_| true);
        let Ok(Some(found)) = found else { return };
        for ((drawing, request), found) in drawings.into_iter().zip(&requests).zip(found) {
            for range_ms in &request.ranges_ms {
                drawing.replace(range_ms, &found);
            }
        }
    }
}

/// Fills in the ends of the range that the query leaves open. `values` has the times of the device's values, and
/// `window_ms` is set if they come in summaries.
fn choose_range(selection: &Selection, values: Option<TimeSpan>, window_ms: Option<i64>, now_ms: i64) -> Range<i64> {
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
    let mut from_ms = selection.from_ms.unwrap_or((to_ms - default_span_ms).div_euclid(MINUTE_MS) * MINUTE_MS);
    let is_live = selection.to_ms.is_none() && selection.step.is_none();
    if let Some(window_ms) = window_ms.filter(|_| is_live || selection.from_ms.is_none()) {
        // A start within a window would make the first step approximate.
        from_ms -= from_ms.rem_euclid(window_ms);
    }
    from_ms..to_ms.max(from_ms + 1)
}
