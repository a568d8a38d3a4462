//! Decides what a record says about each step of each series.
//!
//! A chart lets a value hold until it is overdue. A record is evidence, so a step shows a number only if one was measured in it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;

use super::lists::{Lists, Total};
use super::steps::{places_for, round_to_places};
use super::{Cell, Column, Limits, RecordError, Shade, Sheet, Source, Spreadsheet, Step, StepReader, Value, steps_of};
use tidegate_api::history::{DeviceView, SeriesView};
use tidegate_readings::series::SILENT_AFTER_MS_DEFAULT;

/// Many devices measure with 32 bits, and send 4.1 as 4.099999904632568.
const READING_DIGITS: i32 = 7;
const READING_PLACES_MIN: usize = 3;
const MEAN_PLACES_MIN: usize = 2;
const HOUR_MS: f64 = 3_600_000.0;
const REPEATED: &str = "no reading, last value repeated";
const CARRIED: &str = "mean includes an older value";

pub struct Record<'r> {
    spreadsheet: Spreadsheet<'r>,
    lists: Lists<'r>,
    pub approximate_steps: usize,
}

/// The content of one step of one series.
struct Entry {
    /// For the sheet `Values`.
    value: Value,
    /// Set if the step's numbers count.
    numbers: Option<Step>,
    remarks: Vec<String>,
}

impl<'r> Record<'r> {
    pub fn read<S: Source>(
        reader: &'r StepReader<'r, S>,
        range_ms: &Range<i64>,
        limits: Limits,
    ) -> Result<Self, S::Error> {
        let mut record = Self {
            spreadsheet: Spreadsheet::new(reader.calendar, Sheet::Values, limits)?,
            lists: Lists::new(reader, range_ms)?,
            approximate_steps: 0,
        };
        for part_ms in reader.divide(range_ms)? {
            let steps_ms = reader.calendar.steps_ms(&part_ms, reader.scope.step)?;
            record.lists.steps += steps_ms.partition_point(|step_ms| step_ms.start <= record.lists.known_ms);
            for device in &reader.devices {
                let all = reader.fetch(device, &part_ms)?;
                let silent_ms = silent_steps_ms(&all, &steps_ms, record.lists.known_ms);
                for units in all.chunk_by(|one, other| one.name == other.name) {
                    record.add_series(device, units, &steps_ms, &silent_ms)?;
                }
            }
        }
        Ok(record)
    }

    /// Returns whether it has neither a value nor an alarm.
    pub fn is_empty(&self) -> bool {
        !self.spreadsheet.has_values() && self.lists.episodes.items.is_empty()
    }

    /// Describes the alarms that damage or a limit has left out.
    pub fn missing_alarms(&self) -> &[String] {
        &self.lists.episodes.missing
    }

    /// Returns a temporary file, and the number of rows in the sheet `Values`.
    pub fn write(&self) -> Result<(File, u32), RecordError> {
        self.spreadsheet.write_after(&self.lists.title(), |workbook| self.lists.write(workbook))
    }

    /// `units` has the views of one series, which are several if its unit has changed.
    fn add_series(
        &mut self,
        device: &DeviceView,
        units: &[SeriesView],
        steps_ms: &[Range<i64>],
        silent_ms: &BTreeSet<i64>,
    ) -> Result<(), RecordError> {
        let shown = units.iter().find(|series| series.readings > 0).unwrap_or(&units[0]);
        if shown.first_ms >= self.lists.range_ms.end || self.lists.leave_out_if_hidden(device, shown) {
            return Ok(());
        }
        let alarms_ms = self.lists.alarms_ms(device, &shown.name);
        let mut filled_ms = BTreeSet::new();
        for series in units {
            let column = self.lists.column(device, series);
            for (step_ms, mut entry) in entries_of(series, steps_ms) {
                // A chart does not end the last state at the present.
                if step_ms.start > self.lists.known_ms.max(series.at_ms) {
                    break;
                }
                let overlaps = |alarm_ms: &Range<i64>| alarm_ms.start < step_ms.end && step_ms.start < alarm_ms.end;
                let mut shade = alarms_ms.iter().any(overlaps).then_some(Shade::Alarm);
                if shade.is_some() {
                    entry.remarks.push("alarm".to_owned());
                }
                let is_state = column.is_boolean || matches!(entry.value, Value::Text(_));
                if is_state && silent_ms.contains(&step_ms.start) {
                    match &mut entry.value {
                        Value::Text(state) => state.insert_str(0, "was "),
                        _ => entry.remarks.push(REPEATED.to_owned()),
                    }
                    shade = shade.or(Some(Shade::Gap));
                    self.lists.total(&column, series).gaps += 1;
                }
                if let Some(numbers) = &entry.numbers {
                    self.lists.total(&column, series).add(numbers, step_ms.end - step_ms.start);
                }
                self.add_entry(&column, step_ms.start, entry, shade)?;
                filled_ms.insert(step_ms.start);
            }
            if series.readings > 0 {
                self.lists.total(&column, series).readings += series.readings;
            }
        }

        let column = self.lists.column(device, shown);
        let known_ms = self.lists.known_ms;
        let is_gap = |step_ms: &&Range<i64>| step_ms.end <= known_ms && !filled_ms.contains(&step_ms.start);
        let mut gaps_ms: Vec<&Range<i64>> = steps_ms.iter().filter(is_gap).collect();
        if !gaps_ms.is_empty() || units.len() == 1 {
            self.lists.total(&column, shown).gaps += gaps_ms.len();
        }
        // Only the summary has the time before a series began, and a series that ended earlier. They would fill the
        // remarks of every row.
        gaps_ms.retain(|gap_ms| shown.first_ms < gap_ms.end);
        if shown.at_ms >= self.lists.range_ms.start || !filled_ms.is_empty() {
            self.add_gaps(&column, shown, &gaps_ms)?;
        }
        Ok(())
    }

    fn add_gaps(&mut self, column: &Column, series: &SeriesView, gaps_ms: &[&Range<i64>]) -> Result<(), RecordError> {
        let has_extremes = !is_boolean(series) && (series.number.is_some() || !series.points.is_empty());
        for gap_ms in gaps_ms {
            let cell =
                Cell { time_ms: gap_ms.start, value: Value::Null, remarks: &["no reading"], shade: Some(Shade::Gap) };
            self.spreadsheet.add(Sheet::Values, column, &cell)?;
            if has_extremes {
                self.spreadsheet.add(Sheet::Minimum, column, &cell)?;
                self.spreadsheet.add(Sheet::Maximum, column, &cell)?;
            }
        }
        Ok(())
    }

    fn add_entry(
        &mut self,
        column: &Column,
        time_ms: i64,
        entry: Entry,
        shade: Option<Shade>,
    ) -> Result<(), RecordError> {
        let remarks: Vec<&str> = entry.remarks.iter().map(String::as_str).collect();
        let cell = |value| Cell { time_ms, value, remarks: &remarks, shade };
        self.spreadsheet.add(Sheet::Values, column, &cell(entry.value))?;
        let Some(step) = entry.numbers else { return Ok(()) };
        self.approximate_steps += usize::from(step.is_approximate);
        if let Some((min, max)) = step.min.zip(step.max) {
            self.spreadsheet.add(Sheet::Minimum, column, &cell(Value::Real(round_reading(min))))?;
            self.spreadsheet.add(Sheet::Maximum, column, &cell(Value::Real(round_reading(max))))?;
        }
        Ok(())
    }
}

impl Total {
    fn add(&mut self, step: &Step, length_ms: i64) {
        self.min = self.min.into_iter().chain(step.min).reduce(f64::min);
        self.max = self.max.into_iter().chain(step.max).reduce(f64::max);
        self.gaps += usize::from(step.count == 0 && !step.is_summarized);
        if let Some(increase) = step.increase {
            *self.increase.get_or_insert(0.0) += increase;
        } else if let Some(mean) = step.mean {
            self.measured_ms += length_ms;
            let share = length_ms as f64 / self.measured_ms as f64;
            self.mean = Some(self.mean.unwrap_or(0.0) * (1.0 - share) + mean * share);
        }
    }
}

/// Returns the starts of the steps in which a device that measures has sent no number and no change. Its door may have
/// moved then.
fn silent_steps_ms(all: &[SeriesView], steps_ms: &[Range<i64>], known_ms: i64) -> BTreeSet<i64> {
    let is_measured = |series: &SeriesView| !series.is_hidden && !series.points.is_empty() && !is_boolean(series);
    if !all.iter().any(is_measured) {
        return BTreeSet::new();
    }
    let mut heard_ms = BTreeSet::new();
    for series in all {
        heard_ms.extend(series.points.iter().filter(|(.., count)| *count > 0).map(|(start_ms, ..)| *start_ms));
        heard_ms.extend(series.states.iter().filter(|(_, state)| state.is_some()).map(|(at_ms, _)| *at_ms));
    }
    let is_silent =
        |step_ms: &&Range<i64>| step_ms.end <= known_ms && heard_ms.range(step_ms.start..step_ms.end).next().is_none();
    steps_ms.iter().filter(is_silent).map(|step_ms| step_ms.start).collect()
}

/// Returns an entry for each step about which something is known.
fn entries_of<'s>(series: &SeriesView, steps_ms: &'s [Range<i64>]) -> Vec<(&'s Range<i64>, Entry)> {
    let mut numbers: BTreeMap<i64, Step> = steps_of(series).into_iter().map(|step| (step.start_ms, step)).collect();
    let mut entries = Vec::new();
    // A mean lies between two readings all the time. That needs a remark only if the record lacks the older one.
    let mut follows_number = false;
    // The latest time that the series' last reading can have.
    let mut read_ms = steps_ms.first().map_or(series.at_ms, |first_ms| first_ms.start.min(series.at_ms));
    for step_ms in steps_ms {
        let step = numbers.remove(&step_ms.start);
        if step.as_ref().is_some_and(|step| step.count > 0) {
            read_ms = step_ms.end;
        }
        let step = step.filter(|step| is_known(series, step, read_ms));
        let has_number = step.is_some();
        let states = states_in(series, step_ms);
        let mut entry = match step {
            Some(step) if is_boolean(series) => Some(entry_of_boolean(series, step)),
            Some(step) => {
                Some(entry_of_numbers(Step { is_carried: step.is_carried && !follows_number, ..step }, &states))
            }
            None => (!states.is_empty()).then(|| entry_of_text(states)),
        };
        for (starts_ms, remark) in [(&series.approximate, "approximate"), (&series.uncertain, "time uncertain")] {
            if let Some(entry) = entry.as_mut().filter(|_| starts_ms.binary_search(&step_ms.start).is_ok()) {
                entry.remarks.push(remark.to_owned());
            }
        }
        entries.extend(entry.map(|entry| (step_ms, entry)));
        follows_number = has_number;
    }
    entries
}

/// Returns `false` if the step's number only repeats an earlier reading, and nothing says that it still held.
fn is_known(series: &SeriesView, step: &Step, read_ms: i64) -> bool {
    let is_within_summary = step.is_summarized && step.is_approximate;
    let is_between_counts = series.is_counter && step.start_ms < series.at_ms;
    // A contact reports only its changes. A table's `silent_after` says how long a number holds.
    let is_declared = series.silent_after_ms != SILENT_AFTER_MS_DEFAULT;
    let holds = is_boolean(series) || (is_declared && step.start_ms - read_ms < series.silent_after_ms);
    step.count > 0 || is_within_summary || is_between_counts || holds
}

pub fn is_boolean(series: &SeriesView) -> bool {
    matches!(series.text.as_str(), "true" | "false")
        && !series.is_counter
        && series.true_ms.len() == series.points.len()
}

/// Returns the hours for which the series was true, such as the running hours of a pump. They add up like an increase.
fn entry_of_boolean(series: &SeriesView, step: Step) -> Entry {
    let found = series.true_ms.binary_search_by_key(&step.start_ms, |(start_ms, _)| *start_ms);
    let hours = found.map_or(0.0, |index| series.true_ms[index].1 as f64 / HOUR_MS);
    let remarks = match step.count {
        0 if hours > 0.0 => vec![REPEATED.to_owned()],
        // A leak of no duration must not look like none.
        1.. if hours == 0.0 && step.max == Some(1.0) => vec!["true for a moment".to_owned()],
        _ => Vec::new(),
    };
    // A contact reports only its changes, so a step without one is no gap.
    let numbers = Step { min: None, mean: None, max: None, count: step.count.max(1), increase: Some(hours), ..step };
    Entry { value: Value::Real(round_increase(hours)), numbers: Some(numbers), remarks }
}

fn entry_of_text(text: String) -> Entry {
    Entry { value: Value::Text(text), numbers: None, remarks: Vec::new() }
}

fn entry_of_numbers(step: Step, states: &str) -> Entry {
    let mean = step.mean.unwrap_or_default();
    let [min, max] = [step.min, step.max].map(|extreme| extreme.unwrap_or(mean));
    let mut remarks = Vec::new();
    if step.is_summarized {
        remarks.push("from summaries".to_owned());
    } else if step.count == 0 && step.increase.is_some() {
        remarks.push("no reading, increase estimated".to_owned());
    } else if step.count == 0 {
        remarks.push(REPEATED.to_owned());
    }
    if step.is_carried && step.increase.is_none() && (min < mean || mean < max) {
        remarks.push(CARRIED.to_owned());
    }
    if !states.is_empty() {
        remarks.push(format!("also {states:?}"));
    }
    let number = step.increase.map_or_else(|| round_mean(mean, min, max), round_increase);
    Entry { value: Value::Real(number), numbers: Some(step), remarks }
}

/// Lists the states of a step, such as "closed, open, closed": the first time of each, and the last one.
fn states_in(series: &SeriesView, step_ms: &Range<i64>) -> String {
    let first = series.states.partition_point(|(at_ms, _)| *at_ms <= step_ms.start).saturating_sub(1);
    let changes = series.states[first..].iter().take_while(|(at_ms, _)| *at_ms < step_ms.end);
    Vec::from_iter(changes.filter_map(|(_, state)| state.as_deref())).join(", ")
}

pub fn round_reading(number: f64) -> f64 {
    round_to_places(number, places_for(number, READING_DIGITS).max(READING_PLACES_MIN))
}

/// Keeps two decimals, or more if the extremes differ only after those. Rounding moves no mean beyond the extremes.
pub fn round_mean(mean: f64, min: f64, max: f64) -> f64 {
    // The factor keeps a difference such as 4.11 - 4.1 from falling just below 0.01.
    let places = places_for((max - min) * 1.001, 1).max(places_for(min.abs().max(max.abs()), 2)).max(MEAN_PLACES_MIN);
    let rounded = round_to_places(mean, places);
    let is_beyond_extremes = rounded != round_to_places(mean.max(min).min(max), places);
    if is_beyond_extremes { rounded } else { rounded.max(round_reading(min)).min(round_reading(max)) }
}

pub fn round_increase(increase: f64) -> f64 {
    round_to_places(increase, places_for(increase, 3).max(READING_PLACES_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_rounds_noise_but_keeps_small_numbers() {
        assert_eq!(round_mean(4.133_333_333_33, 4.1, 4.2), 4.13);
        assert_eq!(round_mean(0.000_123_456, 0.0001, 0.0002), 0.000_12);
        assert_eq!(round_mean(52.520_04, 52.52, 52.520_09), 52.520_04);
        assert_eq!(round_mean(1.234, 1.234, 1.234), 1.234);
        assert_eq!(round_mean(1.233_99, 1.234, 1.234), 1.234);
        assert_eq!(round_mean(333.333, 2000.0, 2000.0), 333.33);
        assert_eq!(round_mean(0.0, f64::MIN, f64::MAX), 0.0);
        assert_eq!(round_reading(f64::from(4.1_f32)), 4.1);
        assert_eq!(round_increase(0.001_668_33), 0.001_67);
    }

    #[test]
    fn record_repeats_a_number_only_if_a_table_lets_it_hold() {
        let remarks = |silent_after_ms| {
            let points = vec![(0, 4.1, 4.1, 4.1, 1), (10, 4.1, 4.1, 4.1, 0), (20, 9.0, 6.0, 9.0, 1)];
            let series =
                SeriesView { points, carried: vec![10, 20], silent_after_ms, step_ms: 10, ..SeriesView::default() };
            let steps_ms = [0..10, 10..20, 20..30];
            let entries = entries_of(&series, &steps_ms);
            Vec::from_iter(
                entries.iter().map(|(step_ms, entry)| format!("{} {}", step_ms.start, entry.remarks.concat())),
            )
        };
        assert_eq!(remarks(SILENT_AFTER_MS_DEFAULT), ["0 ", "20 mean includes an older value"]);
        assert_eq!(remarks(0), remarks(SILENT_AFTER_MS_DEFAULT));
        assert_eq!(remarks(7_200_000), ["0 ", "10 no reading, last value repeated", "20 "]);
    }
}
