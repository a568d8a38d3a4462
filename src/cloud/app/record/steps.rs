//! Reads the steps of many devices over a long time, from the pages of their charts.

use std::collections::BTreeMap;
use std::ops::Range;

use super::calendar::DAY_MS;
use super::{Calendar, DeviceQuery, RecordError, Scope, Selection, Source};
use tidegate_api::history::{DeviceView, Progress, SeriesView, StepLength};
use tidegate_common::event::pattern::matches;

/// The cloud answers with at most 2,000 steps. This leaves room for a day of 25 hours.
const STEPS_PER_REQUEST: i64 = 1500;
/// A double has almost 16 digits, and sums lose the last ones.
const DIGITS: i32 = 13;

pub struct StepReader<'r, S> {
    pub source: &'r S,
    pub scope: &'r Scope,
    pub calendar: &'r Calendar,
    /// Sorted by gateway and ID, and without their series.
    pub devices: Vec<DeviceView>,
    /// The state of history before the first step was read.
    pub progress: Progress,
}

/// One step of one series. Its numbers are rounded.
pub struct Step {
    pub start_ms: i64,
    /// A step without a reading has no extremes. In a gap between a counter's readings, it has only an increase.
    pub min: Option<f64>,
    pub mean: Option<f64>,
    pub max: Option<f64>,
    pub count: i64,
    pub increase: Option<f64>,
    pub is_approximate: bool,
    pub has_uncertain_time: bool,
    pub is_summarized: bool,
    pub is_carried: bool,
}

impl<'r, S: Source> StepReader<'r, S> {
    /// Fails if history has no device in `scope`.
    pub fn new(source: &'r S, scope: &'r Scope, calendar: &'r Calendar) -> Result<Self, S::Error> {
        let mut query = DeviceQuery {
            gateway: scope.gateway.clone(),
            group: scope.group.clone(),
            name: longest_text(&scope.devices).to_owned(),
            includes_removed: true,
            ..DeviceQuery::default()
        };
        let mut devices = BTreeMap::new();
        let progress = loop {
            let page = source.devices(&query)?;
            for view in page.items.into_iter().filter(|view| matches(&scope.devices, &view.device)) {
                devices.insert((view.gateway.clone(), view.device.clone()), DeviceView { series: Vec::new(), ..view });
            }
            query.offset += page.page as u32;
            if i64::from(query.offset) >= page.total {
                break page.progress;
            }
        };
        if devices.is_empty() {
            let place = scope.group.as_ref().map(|group| format!(" in the group {group:?}")).unwrap_or_default();
            return Err(RecordError::NoDevice(format!("{:?}{place}", scope.devices)).into());
        }
        Ok(Self { source, scope, calendar, devices: devices.into_values().collect(), progress })
    }

    /// Splits `range_ms` into one range per request. It cuts only at midnight, and never within a step.
    pub fn divide(&self, range_ms: &Range<i64>) -> Result<Vec<Range<i64>>, RecordError> {
        let StepLength::Millis(step_ms) = self.scope.step else {
            // One request has room for the months of more than a century.
            return Ok(Vec::from_iter((!range_ms.is_empty()).then(|| range_ms.clone())));
        };
        let days_per_request = STEPS_PER_REQUEST * step_ms / DAY_MS;
        let mut parts = Vec::new();
        let mut from_ms = range_ms.start;
        while from_ms < range_ms.end {
            let to_ms = self.calendar.midnight_ms(from_ms, days_per_request)?.min(range_ms.end);
            parts.push(from_ms..to_ms);
            from_ms = to_ms;
        }
        Ok(parts)
    }

    /// Returns the selected series from all pages.
    pub fn fetch(&self, device: &DeviceView, range_ms: &Range<i64>) -> Result<Vec<SeriesView>, S::Error> {
        let mut selection = Selection {
            gateway: Some(device.gateway.clone()),
            device: device.device.clone(),
            name: longest_text(&self.scope.series).to_owned(),
            from_ms: Some(range_ms.start),
            to_ms: Some(range_ms.end),
            step: Some(self.scope.step),
            time_zone: Some(self.calendar.name.clone()),
            offset: 0,
            includes_hidden: true,
        };
        let mut all = Vec::new();
        loop {
            let chart = self.source.chart(&selection)?;
            all.extend(chart.device.series.into_iter().filter(|series| matches(&self.scope.series, &series.name)));
            selection.offset += chart.page as u32;
            if i64::from(selection.offset) >= chart.device.total {
                return Ok(all);
            }
        }
    }
}

/// Describes the events that history lacks because of damage.
pub fn missing_in(progress: &Progress) -> Vec<String> {
    // The state of alerts is quarantined in the same directory.
    let files = progress
        .quarantined
        .iter()
        .filter(|file| [".db.quarantined-", ".parquet.quarantined-"].iter().any(|mark| file.contains(mark)));
    let lost = files.map(|file| format!("expired events, whose values were in {file}"));
    progress.missing.iter().cloned().chain(lost).collect()
}

/// Returns what the cloud is asked for, because it searches for a text and not for a pattern.
fn longest_text(pattern: &str) -> &str {
    pattern.split('*').max_by_key(|text| text.len()).unwrap_or_default()
}

pub fn steps_of(series: &SeriesView) -> Vec<Step> {
    let mut steps = Vec::new();
    let starts_ms: Vec<i64> = if series.is_counter {
        series.increases.iter().map(|(start_ms, _)| *start_ms).collect()
    } else {
        series.points.iter().map(|(start_ms, ..)| *start_ms).collect()
    };
    let mut points = series.points.iter().copied().peekable();
    // A sum or a difference has the rounding error of the numbers in it, however small it is itself.
    let mut size = series.number.unwrap_or(0.0);
    for (index, &start_ms) in starts_ms.iter().enumerate() {
        let point = points.next_if(|(point_ms, ..)| *point_ms == start_ms);
        size = point.map_or(size, |(_, min, _, max, _)| min.abs().max(max.abs()));
        let measured = point.filter(|(.., count)| *count > 0);
        steps.push(Step {
            start_ms,
            min: measured.map(|(_, min, ..)| round(min, min)),
            mean: point.map(|(_, _, mean, ..)| round(mean, size)),
            max: measured.map(|(.., max, _)| round(max, max)),
            count: point.map_or(0, |(.., count)| count),
            increase: series.increases.get(index).map(|(_, increase)| round(*increase, size)),
            is_approximate: series.approximate.binary_search(&start_ms).is_ok(),
            has_uncertain_time: series.uncertain.binary_search(&start_ms).is_ok(),
            is_summarized: is_summarized(series, start_ms, starts_ms.get(index + 1).copied()),
            is_carried: series.carried.binary_search(&start_ms).is_ok(),
        });
    }
    steps
}

/// Returns whether the step at `start_ms` has time that is drawn from summaries. The next row starts at `next_ms`.
fn is_summarized(series: &SeriesView, start_ms: i64, next_ms: Option<i64>) -> bool {
    // A local day can be an hour longer or shorter than a step. A point that is further away follows a gap.
    let end_ms = next_ms.filter(|next_ms| next_ms - start_ms < series.step_ms * 3 / 2);
    let first = series.summarized.partition_point(|(_, to_ms, _)| *to_ms <= start_ms);
    series.summarized.get(first).is_some_and(|(from_ms, ..)| *from_ms < end_ms.unwrap_or(start_ms + series.step_ms))
}

/// Rounds `number` to the decimal places that leave a number of `size` its [`DIGITS`].
fn round(number: f64, size: f64) -> f64 {
    round_to_places(number, places_for(size.abs().max(number.abs()), DIGITS))
}

/// Returns the decimal places with which a number of `size` has this many `digits`.
pub fn places_for(size: f64, digits: i32) -> usize {
    let whole_digits = if size.is_normal() { size.abs().log10().floor() as i32 + 1 } else { 0 };
    (digits - whole_digits).max(0) as usize
}

pub fn round_to_places(number: f64, places: usize) -> f64 {
    let rounded: f64 = format!("{number:.places$}").parse().unwrap_or(number);
    // Adding zero turns -0 into 0.
    rounded + 0.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_steps_have_no_rounding_noise() {
        let format_number = |number, size| format!("{:?}", round(number, size));
        assert_eq!(format_number(0.1 + 0.2, 0.3), "0.3");
        assert_eq!(format_number(1_234_567.891 - 1_234_567.89, 1_234_567.891), "0.001");
        assert_eq!(format_number(0.3 - 0.1 - 0.2, 0.3), "0.0");
        assert_eq!(format_number(123_456_789_012_345.0, 0.0), "123456789012345.0");
        assert_eq!(format_number(1.5e-20, 0.0), "1.5e-20");
    }
}
