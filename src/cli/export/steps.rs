//! `tidegate export --step`: writes the steps of each series from the cloud's history, as CSV or as a spreadsheet.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::ops::Range;
use std::time::{Duration, Instant};

use rusqlite::types::Value;

use super::spreadsheet::{Cell, Column, Sheet, Spreadsheet};
use super::zone::Zone;
use super::{ExportArgs, TimeRange, ensure_complete, save};
use crate::shared::cloud_client::{CloudClient, encode};
use crate::shared::error::CliError;
use crate::shared::terminal::print_error;
use crate::shared::text::pluralize;
use tidegate_api::exports::spreadsheet_text;
use tidegate_api::history::{Chart, DevicePage, SeriesView, StepLength};
use tidegate_common::event::Timestamp;
use tidegate_common::event::pattern::matches;

const COLUMNS: [&str; 13] = [
    "start",
    "gateway",
    "device",
    "series",
    "min",
    "mean",
    "max",
    "count",
    "increase",
    "unit",
    "approximate",
    "uncertain_time",
    "summarized",
];
const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 86_400_000;
const STEP_MS_MAX: i64 = 366 * DAY_MS;
/// The cloud answers with at most 2,000 steps. This leaves room for a day of 25 hours.
const STEPS_PER_REQUEST: i64 = 1500;
/// A double has almost 16 digits, and sums lose the last ones.
const DIGITS: i32 = 13;
/// Time for which an export waits for a history that has just started, or has come back from the backup.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

struct StepExport<'a> {
    cloud: CloudClient,
    devices: BTreeSet<Device>,
    /// Describes what history lacked when the export began.
    missing: Vec<String>,
    /// The pattern that selects the series.
    series: &'a str,
    step: StepLength,
    zone: &'a Zone,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Device {
    gateway: String,
    name: String,
}

/// One step of one series. Its numbers are rounded.
struct Step {
    start_ms: i64,
    /// A step in a gap between a counter's readings has only an increase.
    min: Option<f64>,
    mean: Option<f64>,
    max: Option<f64>,
    count: i64,
    increase: Option<f64>,
    is_approximate: bool,
    has_uncertain_time: bool,
    is_summarized: bool,
}

#[derive(Default)]
struct Totals {
    rows: usize,
    approximate_steps: usize,
}

pub fn run(args: &ExportArgs, format: &str, step: StepLength, range: TimeRange, zone: &Zone) -> Result<(), CliError> {
    if !matches!(format, "csv" | "xlsx") {
        return Err(CliError::usage(format!("--step cannot write {format}; use xlsx or csv")));
    }
    let export = StepExport::new(args, step, zone)?;
    let range_ms = export.choose_range(range)?;
    let mut totals = Totals::default();
    if format == "xlsx" {
        let spreadsheet = export.to_spreadsheet(&range_ms, &mut totals)?;
        totals.rows = spreadsheet.save(args.out.as_deref()).map_err(CliError::usage)? as usize;
    } else if let Err(error) = save(args.out.as_deref(), |out| export.write_csv(&range_ms, out, &mut totals)) {
        return match error.downcast::<CliError>() {
            Ok(error) => Err(error),
            // The reader closed the pipe (`| head`).
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            Err(error) => Err(CliError::usage(error)),
        };
    }
    if totals.approximate_steps > 0 {
        print_error(&format!(
            "tidegate: warning: the file marks {} as approximate, whose events are too many to read, no longer \
             stored, or only in summaries; a longer step may be exact. A counter's step is also marked at a gap, \
             a jump, or a fall that may be no reset\n",
            pluralize(totals.approximate_steps, "step")
        ));
    }
    if totals.rows == 0 {
        print_error("tidegate: no series has numbers in this time; check the range, and the names in the console\n");
    } else if let Some(out) = &args.out {
        print_error(&format!("wrote {} to {}\n", pluralize(totals.rows, "row"), out.display()));
    }
    ensure_complete(&export.missing)
}

impl<'a> StepExport<'a> {
    fn new(args: &'a ExportArgs, step: StepLength, zone: &'a Zone) -> Result<Self, CliError> {
        if let StepLength::Millis(step_ms) = step
            && (!(MINUTE_MS..=STEP_MS_MAX).contains(&step_ms) || (DAY_MS % step_ms != 0 && step_ms % DAY_MS != 0))
        {
            return Err(CliError::usage(
                "--step is neither an even part of a day from 1min, nor whole days up to 366d; use 1h, 1d or 1mo",
            ));
        }
        let cloud = args.at.client()?;
        let missing = wait_for_history(&cloud)?;
        let devices = find_devices(&cloud, args.gateway.as_deref(), args.device.as_deref().unwrap_or("*"))?;
        Ok(Self { cloud, devices, missing, series: args.series.as_deref().unwrap_or("*"), step, zone })
    }

    /// An open range starts with the day or month of the first reading, and ends with the day of the last one.
    fn choose_range(&self, TimeRange { from, to }: TimeRange) -> Result<Range<i64>, CliError> {
        if from.zip(to).is_some_and(|(from, to)| from >= to) {
            return Err(CliError::usage("the time range is empty; let it start before its end"));
        }
        let mut first_ms = i64::MAX;
        let mut last_ms = i64::MIN;
        for device in &self.devices {
            for series in self.fetch(device, &(0..MINUTE_MS))? {
                first_ms = first_ms.min(series.first_ms);
                last_ms = last_ms.max(series.at_ms);
            }
        }
        if first_ms == i64::MAX {
            return Ok(0..0);
        }
        let days_back = match self.step {
            StepLength::Millis(_) => 0,
            StepLength::Month => i64::from(self.zone.local(first_ms)?.date().day()) - 1,
        };
        let from_ms = from.map_or_else(|| self.zone.midnight_ms(first_ms, -days_back), |from| Ok(from.unix_ms()))?;
        let to_ms = to.map_or_else(|| self.zone.midnight_ms(last_ms, 1), |to| Ok(to.unix_ms()))?;
        Ok(from_ms..to_ms)
    }

    /// Divides `range_ms` among requests. Each ends at a midnight at which a step ends too.
    fn divide(&self, range_ms: &Range<i64>) -> Result<Vec<Range<i64>>, CliError> {
        let StepLength::Millis(step_ms) = self.step else {
            // One request has room for the months of more than a century.
            return Ok(Vec::from_iter((!range_ms.is_empty()).then(|| range_ms.clone())));
        };
        let days_per_request = STEPS_PER_REQUEST * step_ms / DAY_MS;
        let mut parts = Vec::new();
        let mut from_ms = range_ms.start;
        while from_ms < range_ms.end {
            let to_ms = self.zone.midnight_ms(from_ms, days_per_request)?.min(range_ms.end);
            parts.push(from_ms..to_ms);
            from_ms = to_ms;
        }
        Ok(parts)
    }

    /// A [`CliError`] is wrapped in the error.
    fn write_csv(&self, range_ms: &Range<i64>, out: &mut dyn Write, totals: &mut Totals) -> io::Result<()> {
        out.write_all(format!("{}\n", COLUMNS.join(",")).as_bytes())?;
        for part_ms in self.divide(range_ms).map_err(io::Error::other)? {
            for device in &self.devices {
                let mut csv = csv::Writer::from_writer(Vec::new());
                for series in self.fetch(device, &part_ms).map_err(io::Error::other)? {
                    for step in steps_of(&series) {
                        csv.write_record(self.csv_row(device, &series, &step).map_err(io::Error::other)?)?;
                        totals.rows += 1;
                        totals.approximate_steps += usize::from(step.is_approximate);
                    }
                }
                csv.flush()?;
                out.write_all(csv.get_ref())?;
            }
        }
        Ok(())
    }

    fn csv_row(&self, device: &Device, series: &SeriesView, step: &Step) -> Result<[String; COLUMNS.len()], CliError> {
        // `{:?}` writes 21 as 21.0, as the other exports do.
        let text = |number: Option<f64>| number.map(|number| format!("{number:?}")).unwrap_or_default();
        Ok([
            self.zone.local(step.start_ms)?.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string(),
            spreadsheet_text(&device.gateway).into_owned(),
            spreadsheet_text(&device.name).into_owned(),
            spreadsheet_text(&series.name).into_owned(),
            text(step.min),
            text(step.mean),
            text(step.max),
            step.count.to_string(),
            text(step.increase),
            spreadsheet_text(series.unit.as_deref().unwrap_or_default()).into_owned(),
            step.is_approximate.to_string(),
            step.has_uncertain_time.to_string(),
            step.is_summarized.to_string(),
        ])
    }

    fn to_spreadsheet(&self, range_ms: &Range<i64>, totals: &mut Totals) -> Result<Spreadsheet<'a>, CliError> {
        let mut spreadsheet = Spreadsheet::new(self.zone, Sheet::Mean).map_err(CliError::usage)?;
        for part_ms in self.divide(range_ms)? {
            for device in &self.devices {
                for series in self.fetch(device, &part_ms)? {
                    let column = Column {
                        gateway: device.gateway.clone(),
                        device: device.name.clone(),
                        series: series.name.clone(),
                        unit: series.unit.clone().unwrap_or_default(),
                    };
                    for step in steps_of(&series) {
                        step.add_to(&mut spreadsheet, &column)?;
                        totals.approximate_steps += usize::from(step.is_approximate);
                    }
                }
            }
        }
        Ok(spreadsheet)
    }

    /// Returns the selected series from all pages.
    fn fetch(&self, device: &Device, range_ms: &Range<i64>) -> Result<Vec<SeriesView>, CliError> {
        let query = format!(
            "gateway={}&device={}&name={}&from={}&to={}&step={}&time_zone={}",
            encode(&device.gateway),
            encode(&device.name),
            encode(longest_text(self.series)),
            Timestamp::from_unix_ms(range_ms.start),
            Timestamp::from_unix_ms(range_ms.end),
            self.step,
            encode(&self.zone.name),
        );
        let mut all = Vec::new();
        let mut offset = 0;
        loop {
            let chart: Chart = self.cloud.get(&format!("/v1/series?{query}&offset={offset}"))?;
            all.extend(chart.device.series.into_iter().filter(|series| matches(self.series, &series.name)));
            offset += chart.page;
            if offset >= chart.device.total {
                return Ok(all);
            }
        }
    }
}

impl Step {
    fn add_to(&self, spreadsheet: &mut Spreadsheet<'_>, column: &Column) -> Result<(), CliError> {
        let mut remarks = Vec::new();
        if self.count == 0 && self.mean.is_some() {
            remarks.push("no new reading of a series; its last value is repeated");
        }
        if self.is_approximate {
            remarks.push("approximate");
        }
        if self.has_uncertain_time {
            remarks.push("time uncertain");
        }
        if self.is_summarized {
            remarks.push("from summaries");
        }
        let numbers = [
            (Sheet::Mean, self.mean),
            (Sheet::Minimum, self.min),
            (Sheet::Maximum, self.max),
            (Sheet::Increase, self.increase),
        ];
        for (sheet, number) in numbers {
            let Some(number) = number else { continue };
            let cell = Cell { time_ms: self.start_ms, value: Value::Real(number), remarks: &remarks };
            spreadsheet.add(sheet, column, &cell).map_err(CliError::usage)?;
        }
        Ok(())
    }
}

/// Returns the devices in history whose names match `pattern`. Fails if there is none.
fn find_devices(cloud: &CloudClient, gateway: Option<&str>, pattern: &str) -> Result<BTreeSet<Device>, CliError> {
    let of_gateway = gateway.map(|gateway| format!("&gateway={}", encode(gateway))).unwrap_or_default();
    let path = format!("/v1/devices?name={}{of_gateway}", encode(longest_text(pattern)));
    let mut devices = BTreeSet::new();
    let mut offset = 0;
    loop {
        let page: DevicePage = cloud.get(&format!("{path}&offset={offset}"))?;
        let matching = page.items.into_iter().filter(|found| matches(pattern, &found.device));
        devices.extend(matching.map(|found| Device { gateway: found.gateway, name: found.device }));
        offset += page.page;
        if offset >= page.total {
            break;
        }
    }
    if devices.is_empty() {
        return Err(CliError::usage(format!("history has no device {pattern:?}; check the names in the console")));
    }
    Ok(devices)
}

/// Waits until history has caught up once, and returns what it lacks.
fn wait_for_history(cloud: &CloudClient) -> Result<Vec<String>, CliError> {
    let started = Instant::now();
    loop {
        let mut progress = cloud.get::<DevicePage>("/v1/devices")?.progress;
        if progress.complete_ms.is_some() {
            // The state of alerts is quarantined in the same directory.
            let lost = progress.quarantined.iter().filter(|file| file.contains(".db.quarantined-"));
            progress.missing.extend(lost.map(|file| format!("expired events, whose values were in {file}")));
            return Ok(progress.missing);
        }
        if started.elapsed() > CATCH_UP_TIMEOUT {
            return Err(CliError::temporary("history is still reading the stored events; try again later"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns what the cloud is asked for, because it searches for a text and not for a pattern.
fn longest_text(pattern: &str) -> &str {
    pattern.split('*').max_by_key(|text| text.len()).unwrap_or_default()
}

fn steps_of(series: &SeriesView) -> Vec<Step> {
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
        steps.push(Step {
            start_ms,
            min: point.map(|(_, min, ..)| round(min, min)),
            mean: point.map(|(_, _, mean, ..)| round(mean, size)),
            max: point.map(|(.., max, _)| round(max, max)),
            count: point.map_or(0, |(.., count)| count),
            increase: series.increases.get(index).map(|(_, increase)| round(*increase, size)),
            is_approximate: series.approximate.binary_search(&start_ms).is_ok(),
            has_uncertain_time: series.uncertain.binary_search(&start_ms).is_ok(),
            is_summarized: is_summarized(series, start_ms, starts_ms.get(index + 1).copied()),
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
    let size = size.abs().max(number.abs());
    let whole_digits = if size > 0.0 { size.log10().floor() as i32 + 1 } else { 0 };
    let places = (DIGITS - whole_digits).max(0) as usize;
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
