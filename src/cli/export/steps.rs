//! `tidegate export --step`: writes one CSV row per series and step, from the cloud's history.

use std::io::{self, Write};
use std::ops::Range;
use std::time::Duration;

use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{ToSpan as _, ZonedDateTime};

use super::{ExportArgs, save};
use crate::shared::args::Bound;
use crate::shared::cloud_client::{CloudClient, encode};
use crate::shared::devices::gateway_of;
use crate::shared::error::CliError;
use crate::shared::terminal::print_error;
use crate::shared::text::pluralize;
use tidegate_api::exports::spreadsheet_text;
use tidegate_api::history::{Chart, SeriesView};
use tidegate_common::event::Timestamp;
use tidegate_common::event::pattern::matches;
use tidegate_common::sys::duration::signed_millis;

const COLUMNS: [&str; 12] = [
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
];
const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 86_400_000;
const STEP_MS_MAX: i64 = 366 * DAY_MS;
/// The cloud answers with at most 2,000 steps. This leaves room for a day of 25 hours.
const STEPS_PER_REQUEST: i64 = 1500;
/// A double has almost 16 digits, and sums lose the last ones.
const DIGITS: i32 = 13;

struct StepExport<'a> {
    cloud: CloudClient,
    gateway: String,
    device: &'a str,
    /// The pattern that selects the series.
    series: &'a str,
    step_ms: i64,
    zone_name: String,
    zone: TimeZone,
}

#[derive(Default)]
struct Totals {
    rows: usize,
    approximate_rows: usize,
}

pub fn run(args: &ExportArgs, step: Duration) -> Result<(), CliError> {
    let export = StepExport::new(args, signed_millis(step))?;
    let range_ms = export.choose_range(args)?;
    let mut totals = Totals::default();
    if let Err(error) = save(args.out.as_deref(), |out| export.write(&range_ms, out, &mut totals)) {
        return match error.downcast::<CliError>() {
            Ok(error) => Err(error),
            // The reader closed the pipe (`| head`).
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            Err(error) => Err(CliError::usage(error)),
        };
    }
    if totals.approximate_rows > 0 {
        print_error(&format!(
            "tidegate: warning: the column approximate marks {}, whose events are too many to read or no longer \
             stored; a longer step may be exact\n",
            pluralize(totals.approximate_rows, "row")
        ));
    }
    if totals.rows == 0 {
        print_error("tidegate: no series has numbers in this time; check the range, and the names in the console\n");
    } else if let Some(out) = &args.out {
        print_error(&format!("wrote {} to {}\n", pluralize(totals.rows, "row"), out.display()));
    }
    Ok(())
}

impl<'a> StepExport<'a> {
    fn new(args: &'a ExportArgs, step_ms: i64) -> Result<Self, CliError> {
        if !(MINUTE_MS..=STEP_MS_MAX).contains(&step_ms) || (DAY_MS % step_ms != 0 && step_ms % DAY_MS != 0) {
            return Err(CliError::usage(
                "--step is neither an even part of a day from 1min, nor whole days up to 366d; use 15min, 1h or 1d",
            ));
        }
        let zone_name = args.time_zone.clone().unwrap_or_else(machine_zone);
        let zone = TimeZone::get(&zone_name).map_err(|_| {
            CliError::usage(format!("unknown time zone {zone_name:?}; pass one such as --time-zone Europe/Berlin"))
        })?;
        let cloud = args.at.client()?;
        let device = args.device.as_deref().unwrap_or_default();
        let gateway = match &args.gateway {
            Some(gateway) => gateway.clone(),
            None => gateway_of(&cloud, device)?,
        };
        Ok(Self { cloud, gateway, device, series: args.series.as_deref().unwrap_or("*"), step_ms, zone_name, zone })
    }

    /// An open range starts with the day of the first reading, and ends with the day of the last one.
    fn choose_range(&self, args: &ExportArgs) -> Result<Range<i64>, CliError> {
        let from_ms = args.from.map(|bound| self.resolve(bound)).transpose()?;
        let to_ms = args.to.map(|bound| self.resolve(bound)).transpose()?;
        if from_ms.zip(to_ms).is_some_and(|(from_ms, to_ms)| from_ms >= to_ms) {
            return Err(CliError::usage("the time range is empty; let it start before its end"));
        }
        let known = self.fetch(&(0..MINUTE_MS))?;
        let Some(first_ms) = known.iter().map(|series| series.first_ms).min() else { return Ok(0..0) };
        let last_ms = known.iter().map(|series| series.at_ms).max().unwrap_or(first_ms);
        let from_ms = from_ms.map_or_else(|| self.midnight_ms(first_ms, 0), Ok)?;
        let to_ms = to_ms.map_or_else(|| self.midnight_ms(last_ms, 1), Ok)?;
        Ok(from_ms..to_ms)
    }

    fn resolve(&self, bound: Bound) -> Result<i64, CliError> {
        match bound {
            Bound::Exact(time) => Ok(time.unix_ms()),
            Bound::Civil(time) => {
                let time: DateTime = time.to_string().parse().map_err(CliError::usage)?;
                Ok(self.zone.to_timestamp(time).map_err(CliError::usage)?.as_millisecond())
            }
        }
    }

    /// Returns the start of the local day that is `days_later` days after that of `at_ms`.
    fn midnight_ms(&self, at_ms: i64, days_later: i64) -> Result<i64, CliError> {
        let day: Date = self.local(at_ms)?.date().checked_add(days_later.days()).map_err(CliError::usage)?;
        Ok(self.zone.to_timestamp(day.into()).map_err(CliError::usage)?.as_millisecond())
    }

    fn local(&self, at_ms: i64) -> Result<ZonedDateTime, CliError> {
        Ok(jiff::Timestamp::from_millisecond(at_ms).map_err(CliError::usage)?.to_zoned_datetime(self.zone.clone()))
    }

    /// A [`CliError`] is wrapped in the error.
    fn write(&self, range_ms: &Range<i64>, out: &mut dyn Write, totals: &mut Totals) -> io::Result<()> {
        out.write_all(format!("{}\n", COLUMNS.join(",")).as_bytes())?;
        // Each request ends at a midnight at which a step ends too.
        let days_per_request = STEPS_PER_REQUEST * self.step_ms / DAY_MS;
        let mut from_ms = range_ms.start;
        while from_ms < range_ms.end {
            let to_ms = self.midnight_ms(from_ms, days_per_request).map_err(io::Error::other)?.min(range_ms.end);
            let mut csv = csv::Writer::from_writer(Vec::new());
            for series in self.fetch(&(from_ms..to_ms)).map_err(io::Error::other)? {
                for row in self.rows(&series, totals).map_err(io::Error::other)? {
                    csv.write_record(row)?;
                }
            }
            csv.flush()?;
            out.write_all(csv.get_ref())?;
            from_ms = to_ms;
        }
        Ok(())
    }

    /// Returns the selected series from all pages.
    fn fetch(&self, range_ms: &Range<i64>) -> Result<Vec<SeriesView>, CliError> {
        // The cloud searches for a text, not for a pattern.
        let longest_text = self.series.split('*').max_by_key(|text| text.len()).unwrap_or_default();
        let query = format!(
            "gateway={}&device={}&name={}&from={}&to={}&step={}ms&time_zone={}",
            encode(&self.gateway),
            encode(self.device),
            encode(longest_text),
            Timestamp::from_unix_ms(range_ms.start),
            Timestamp::from_unix_ms(range_ms.end),
            self.step_ms,
            encode(&self.zone_name),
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

    fn rows(&self, series: &SeriesView, totals: &mut Totals) -> Result<Vec<[String; COLUMNS.len()]>, CliError> {
        let mut rows = Vec::new();
        for (index, &(start_ms, min, mean, max, count)) in series.points.iter().enumerate() {
            let is_approximate = series.approximate.binary_search(&start_ms).is_ok();
            // A sum or a difference has the rounding error of the numbers in it, however small it is itself.
            let size = min.abs().max(max.abs());
            let increase = series.increases.get(index).map(|(_, increase)| format_number(*increase, size));
            rows.push([
                self.local(start_ms)?.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string(),
                spreadsheet_text(&self.gateway).into_owned(),
                spreadsheet_text(self.device).into_owned(),
                spreadsheet_text(&series.name).into_owned(),
                format_number(min, min),
                format_number(mean, size),
                format_number(max, max),
                count.to_string(),
                increase.unwrap_or_default(),
                spreadsheet_text(series.unit.as_deref().unwrap_or_default()).into_owned(),
                is_approximate.to_string(),
                series.uncertain.binary_search(&start_ms).is_ok().to_string(),
            ]);
            totals.rows += 1;
            totals.approximate_rows += usize::from(is_approximate);
        }
        Ok(rows)
    }
}

/// Returns the name in `TZ`, or else that of the system's zone. A machine without one has UTC.
fn machine_zone() -> String {
    match std::env::var("TZ") {
        Ok(name) if !name.is_empty() && !name.ends_with("/localtime") => name.trim_start_matches(':').to_owned(),
        _ => iana_time_zone::get_timezone().unwrap_or_else(|_| "UTC".to_owned()),
    }
}

/// Rounds `number` to the decimal places that leave a number of `size` its [`DIGITS`].
fn format_number(number: f64, size: f64) -> String {
    let size = size.abs().max(number.abs());
    let whole_digits = if size > 0.0 { size.log10().floor() as i32 + 1 } else { 0 };
    let places = (DIGITS - whole_digits).max(0) as usize;
    let rounded: f64 = format!("{number:.places$}").parse().unwrap_or(number);
    // Adding zero turns -0 into 0. `{:?}` writes 21 as 21.0, as the other exports do.
    format!("{:?}", rounded + 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_steps_have_no_rounding_noise() {
        assert_eq!(format_number(0.1 + 0.2, 0.3), "0.3");
        assert_eq!(format_number(1_234_567.891 - 1_234_567.89, 1_234_567.891), "0.001");
        assert_eq!(format_number(0.3 - 0.1 - 0.2, 0.3), "0.0");
        assert_eq!(format_number(123_456_789_012_345.0, 0.0), "123456789012345.0");
        assert_eq!(format_number(1.5e-20, 0.0), "1.5e-20");
    }
}
