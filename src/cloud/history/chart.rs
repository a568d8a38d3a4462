//! Draws the series of one device over a range of time.
//!
//! A chart comes from the buckets in the database. If the range is so short that these give too few points, the chart
//! *zooms*: it reads the stored events again, and summarizes them in smaller steps.
//!
//! A *bucket* summarizes one step of time, and its *slot* is its start divided by the step's length. A *level* is one
//! of the step lengths that the database keeps. A point of the chart merges one or more buckets.

use std::collections::BTreeMap;
use std::ops::Range;

use super::batch::{Batch, TimeSpan};
use super::bucket::{Bucket, DAY_MS, Level, MINUTE_MS};
use super::database::Database;
use super::database::catalog::{DeviceRow, PageRequest, SeriesRow};
use super::part::Part;
use super::query::Selection;
use super::{History, HistoryError};
use tidegate_api::history::{Chart, DeviceView, SeriesView};

const SERIES_PER_PAGE: i64 = 12;
/// Maximum number of points in a series. This is enough to show a month by the hour.
const POINTS_MAX: i64 = 750;
/// A chart zooms if its range has fewer steps than this.
const POINTS_MIN: i64 = 50;
/// Maximum compressed size of the stored events that one query reads.
pub const READ_BYTES_MAX: u64 = 16 << 20;
/// Bounds for the length of the range that is shown if the query gives no start.
const DEFAULT_SPAN_MS_MIN: i64 = MINUTE_MS;
const DEFAULT_SPAN_MS_MAX: i64 = DAY_MS;

/// Buckets by their slot.
type Buckets = BTreeMap<i64, Bucket>;

impl History {
    /// Returns a page of a device's series, or `None` if the device is unknown.
    pub fn chart(&self, selection: &Selection) -> Result<Option<Chart>, HistoryError> {
        let chart = self.with_database(|database| self.chart_from_database(database, selection))?;
        let Some(mut chart) = chart else { return Ok(None) };
        let coarsest_step_ms = chart.device.series.iter().map(|series| series.step_ms).max().unwrap_or(0);
        let has_too_few_points = chart.to_ms - chart.from_ms < POINTS_MIN * coarsest_step_ms;
        if has_too_few_points {
            self.zoom(&mut chart, coarsest_step_ms)?;
        }
        Ok(Some(chart))
    }

    fn chart_from_database(&self, database: &Database, selection: &Selection) -> rusqlite::Result<Option<Chart>> {
        let catalog = database.catalog();
        let Some(device) = catalog.device(selection.gateway.as_deref(), &selection.device)? else { return Ok(None) };
        let range_ms = choose_range(selection, catalog.value_times(device.id)?, self.clock.unix_ms());
        let wanted_step_ms = divide_rounding_up(range_ms.end - range_ms.start, POINTS_MAX);

        let request = PageRequest { search: &selection.name, offset: selection.offset, limit: SERIES_PER_PAGE };
        let page = catalog.series(device.id, request)?;
        let mut drawn = Vec::new();
        for series in page.rows {
            let level = choose_level(database, series.id, range_ms.start, wanted_step_ms)?;
            let last_slot = level.slot_at(range_ms.end - 1);
            let slots = level.slot_at(range_ms.start)..last_slot + 1;
            let slots_per_point = divide_rounding_up(wanted_step_ms, level.step_ms).max(1);
            drawn.push(draw_series(database, series, level, slots, slots_per_point)?);
        }
        Ok(Some(Chart {
            device: device_view(device, page.total, drawn),
            page: SERIES_PER_PAGE,
            from_ms: range_ms.start,
            to_ms: range_ms.end,
            progress: self.progress(),
        }))
    }

    /// Draws the series again from the stored events, unless there are too many to read.
    fn zoom(&self, chart: &mut Chart, coarsest_step_ms: i64) -> Result<(), HistoryError> {
        // The range is widened to whole steps, so that it covers all values in the points from the database.
        let from_ms = round_down(chart.from_ms, coarsest_step_ms);
        let to_ms = round_up(chart.to_ms, coarsest_step_ms);
        let parts = self.parts(from_ms, to_ms)?;
        if parts.iter().map(Part::bytes).sum::<u64>() > READ_BYTES_MAX {
            return Ok(());
        }
        let step_ms = ((chart.to_ms - chart.from_ms) / POINTS_MAX).max(1);
        let zoomed = summarize_events(&parts, &chart.device, from_ms..to_ms, step_ms)?;

        for (series, mut buckets) in chart.device.series.iter_mut().zip(zoomed) {
            // If some of the events have been deleted, the rest would give a wrong picture.
            let found_values: i64 = buckets.values().map(|bucket| bucket.count).sum();
            if buckets.is_empty() || found_values < count_values(series) {
                continue;
            }
            buckets.retain(|slot, _| {
                let start_ms = slot * step_ms;
                start_ms + step_ms > chart.from_ms && start_ms < chart.to_ms
            });
            set_points(series, step_ms, buckets);
        }
        Ok(())
    }
}

/// `total` is the number of the device's series on all pages.
pub fn device_view(device: DeviceRow, total: i64, series: Vec<SeriesView>) -> DeviceView {
    let DeviceRow { name, gateway, seen_ms, clock_offset_ms, .. } = device;
    DeviceView { device: name, gateway, seen_ms, clock_offset_ms, total, series }
}

/// Returns a series with the points that its buckets in `slots` give.
pub fn draw_series(
    database: &Database,
    series: SeriesRow,
    level: Level,
    slots: Range<i64>,
    slots_per_point: i64,
) -> rusqlite::Result<SeriesView> {
    let SeriesRow { id, name, unit, at_ms, text, number } = series;
    let mut merged = Buckets::new();
    for (slot, bucket) in database.blocks(id, level).read(slots)? {
        merged.entry(slot.div_euclid(slots_per_point)).or_default().merge(bucket);
    }
    let mut view = SeriesView { name, unit, at_ms, text, number, step_ms: 0, points: Vec::new(), states: Vec::new() };
    set_points(&mut view, level.step_ms * slots_per_point, merged);
    Ok(view)
}

/// Replaces the points and states of `series` with those of `buckets`, whose slots have the length `step_ms`.
fn set_points(series: &mut SeriesView, step_ms: i64, buckets: Buckets) {
    series.step_ms = step_ms;
    series.points.clear();
    series.states.clear();
    for (slot, bucket) in buckets {
        let start_ms = slot * step_ms;
        if bucket.count > 0 {
            series.points.push((start_ms, bucket.min, bucket.mean(), bucket.max, bucket.count));
        }
        if let Some(state) = bucket.state {
            let has_changed = series.states.last().is_none_or(|(_, previous)| *previous != state.text);
            if has_changed {
                series.states.push((start_ms, state.text));
            }
        }
    }
}

fn count_values(series: &SeriesView) -> i64 {
    series.points.iter().map(|(.., count)| count).sum()
}

/// Fills in the ends of the range that the query leaves open. `values` has the times of the device's values.
fn choose_range(selection: &Selection, values: Option<TimeSpan>, now_ms: i64) -> Range<i64> {
    let first_ms = values.map_or(now_ms, |values| values.min_ms);
    let last_ms = values.map_or(now_ms, |values| values.max_ms);
    // The chart of a device that has long been silent ends at its last value, so that it is not empty.
    let ends_now = selection.from_ms.is_some() || now_ms - last_ms < DEFAULT_SPAN_MS_MAX;
    let latest_shown_ms = if ends_now { now_ms.max(last_ms) } else { last_ms };

    // The end is exclusive.
    let to_ms = selection.to_ms.unwrap_or(latest_shown_ms + 1);
    let default_span_ms = (to_ms - first_ms).clamp(DEFAULT_SPAN_MS_MIN, DEFAULT_SPAN_MS_MAX);
    let from_ms = selection.from_ms.unwrap_or(to_ms - default_span_ms);
    from_ms..to_ms
}

/// Returns the coarsest level that is fine enough for `wanted_step_ms`. If that level no longer has the start of the
/// range, a coarser one is taken.
fn choose_level(database: &Database, series_id: i64, from_ms: i64, wanted_step_ms: i64) -> rusqlite::Result<Level> {
    // The range may start before the series does. A level then needs to reach back only into the series' first hour.
    let needed_ms = match database.blocks(series_id, Level::HOURS).oldest_ms()? {
        Some(first_hour_ms) => from_ms.max(first_hour_ms + Level::HOURS.step_ms - 1),
        None => from_ms,
    };
    for (level, coarser) in [(Level::MINUTES, Level::QUARTER_HOURS), (Level::QUARTER_HOURS, Level::HOURS)] {
        // A step of up to twice the wanted length still gives half of the wanted points.
        let is_coarser_fine_enough = coarser.step_ms <= 2 * wanted_step_ms;
        if is_coarser_fine_enough {
            continue;
        }
        let oldest_ms = database.blocks(series_id, level).oldest_ms()?;
        if oldest_ms.is_some_and(|oldest_ms| oldest_ms <= needed_ms) {
            return Ok(level);
        }
    }
    Ok(Level::HOURS)
}

/// Summarizes the device's events in `parts`. Returns the buckets of each of its listed series, in their order.
fn summarize_events(
    parts: &[Part],
    device: &DeviceView,
    range_ms: Range<i64>,
    step_ms: i64,
) -> std::io::Result<Vec<Buckets>> {
    let mut all_buckets = vec![Buckets::new(); device.series.len()];
    let mut summarize = |batch: Batch| {
        let gateway = batch.gateways.get(&device.gateway);
        let Some(readings) = gateway.and_then(|gateway| gateway.devices.get(&device.device)) else { return };
        for (series, buckets) in device.series.iter().zip(&mut all_buckets) {
            if let Some(samples) = readings.series.get(&series.name) {
                samples.summarize(step_ms, range_ms.start, buckets);
                buckets.retain(|slot, _| slot * step_ms < range_ms.end);
            }
        }
    };
    let mut batch = Batch::default();
    for part in parts {
        part.for_each_event_of(Some(&device.gateway), &device.device, |event, time, _| {
            batch.add(event, time, part.file.written_ms);
            if batch.is_full() {
                summarize(std::mem::take(&mut batch));
            }
        })?;
    }
    summarize(batch);
    Ok(all_buckets)
}

fn round_down(time_ms: i64, step_ms: i64) -> i64 {
    time_ms - time_ms.rem_euclid(step_ms)
}

fn round_up(time_ms: i64, step_ms: i64) -> i64 {
    round_down(time_ms + step_ms - 1, step_ms)
}

fn divide_rounding_up(dividend: i64, divisor: i64) -> i64 {
    (dividend + divisor - 1) / divisor
}
