//! `tidegate export --step`: writes the steps of each series from the cloud's history, as CSV or as a spreadsheet.

use std::cell::Cell;
use std::io::{self, Write};
use std::ops::Range;
use std::time::{Duration, Instant};

use super::zone::Zone;
use super::{ExportArgs, TimeRange, finish, save};
use crate::client::cloud::CloudClient;
use crate::terminal::error::CliError;
use crate::terminal::output::print_error;
use crate::terminal::progress::ProgressGuard;
use crate::terminal::text::pluralize;
use tidegate_api::alerts::EpisodeList;
use tidegate_api::exports::spreadsheet_text;
use tidegate_api::gateways::Names;
use tidegate_api::history::{Chart, DevicePage, DeviceView, SeriesView, StepLength};
use tidegate_api::routes::Operation;
use tidegate_cloud::record::{
    DeviceQuery, Limits, Record, Scope, Selection, Source, Step, StepReader, missing_in, steps_of,
};
use tidegate_common::event::Timestamp;

const COLUMNS: [&str; 14] = [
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
    "carried",
];
const MINUTE_MS: i64 = 60_000;
const DAY_MS: i64 = 86_400_000;
const STEP_MS_MAX: i64 = 366 * DAY_MS;
/// Time for which an export waits for a history that is behind, as after an import or a start.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// An export without rows ends with this error, which keeps an earlier file.
const NO_ROWS: io::ErrorKind = io::ErrorKind::UnexpectedEof;

struct RemoteHistory {
    cloud: CloudClient,
    progress: ProgressGuard,
    steps_read: Cell<usize>,
}

type Reader<'r> = StepReader<'r, RemoteHistory>;

#[derive(Default)]
struct Totals {
    rows: usize,
    approximate_steps: usize,
}

pub fn run(args: &ExportArgs, format: &str, step: StepLength, range: TimeRange, zone: &Zone) -> Result<(), CliError> {
    if !matches!(format, "csv" | "xlsx") {
        return Err(CliError::usage(format!("--step cannot write {format}; use xlsx or csv")));
    }
    if let StepLength::Millis(step_ms) = step
        && (!(MINUTE_MS..=STEP_MS_MAX).contains(&step_ms) || (DAY_MS % step_ms != 0 && step_ms % DAY_MS != 0))
    {
        return Err(CliError::usage(
            "--step is neither an even part of a day from 1min, nor whole days up to 366d; use 1h, 1d or 1mo",
        ));
    }
    let cloud = args.at.client()?;
    let history = RemoteHistory { cloud, progress: ProgressGuard::start("reading history"), steps_read: Cell::new(0) };
    wait_for_history(&history.cloud)?;
    let [devices, series] = [&args.device, &args.series].map(|pattern| pattern.as_deref().unwrap_or("*").to_owned());
    let scope = Scope { gateway: args.gateway.clone(), group: args.group.clone(), devices, series, step };
    let reader = StepReader::new(&history, &scope, &zone.calendar)?;
    let range_ms = choose_range(&reader, range)?;
    let mut missing = missing_in(&reader.progress);
    let mut totals = Totals::default();
    if format == "xlsx" {
        let record = Record::read(&reader, &range_ms, Limits::default())?;
        missing.extend_from_slice(record.missing_alarms());
        if !record.is_empty() {
            history.progress.set("writing the spreadsheet");
            let (mut file, rows) = record.write()?;
            save(args.out.as_deref(), |out| io::copy(&mut file, out).map(drop)).map_err(CliError::usage)?;
            // A record without values has the row of an alarm.
            totals = Totals { rows: rows.max(1) as usize, approximate_steps: record.approximate_steps };
        }
    } else if let Err(error) = save(args.out.as_deref(), |out| write_csv(&reader, &range_ms, out, &mut totals)) {
        match error.downcast::<CliError>() {
            Ok(error) => return Err(error),
            // The reader closed the pipe (`| head`).
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            Err(error) if error.kind() == NO_ROWS => {}
            Err(error) => return Err(CliError::usage(error)),
        }
    }
    drop(history);
    if totals.approximate_steps > 0 {
        print_error(&format!(
            "tidegate: warning: the file marks {} as approximate, whose events are too many to read, no longer \
             stored, or only in summaries; a longer step may be exact. A counter's step is also marked at a gap, \
             a jump, or a fall that may be no reset\n",
            pluralize(totals.approximate_steps, "step")
        ));
    }
    finish(args, totals.rows as u64, &missing)
}

/// An open range starts with the day or month of the first reading, and ends with the day of the last one.
fn choose_range(reader: &Reader<'_>, TimeRange { from, to }: TimeRange) -> Result<Range<i64>, CliError> {
    if from.zip(to).is_some_and(|(from, to)| from >= to) {
        return Err(CliError::usage("the time range is empty; let it start before its end"));
    }
    let mut first_ms = i64::MAX;
    let mut last_ms = i64::MIN;
    for device in &reader.devices {
        for series in reader.fetch(device, &(0..MINUTE_MS))? {
            first_ms = first_ms.min(series.first_ms);
            last_ms = last_ms.max(series.at_ms);
        }
    }
    if first_ms == i64::MAX {
        return Ok(0..0);
    }
    let days_back = match reader.scope.step {
        StepLength::Millis(_) => 0,
        StepLength::Month => i64::from(reader.calendar.local(first_ms)?.date().day()) - 1,
    };
    let from_ms = from.map_or_else(|| reader.calendar.midnight_ms(first_ms, -days_back), |from| Ok(from.unix_ms()))?;
    let to_ms = to.map_or_else(|| reader.calendar.midnight_ms(last_ms, 1), |to| Ok(to.unix_ms()))?;
    Ok(from_ms..to_ms)
}

/// A [`CliError`] is wrapped in the error.
fn write_csv(reader: &Reader<'_>, range_ms: &Range<i64>, out: &mut dyn Write, totals: &mut Totals) -> io::Result<()> {
    out.write_all(format!("{}\n", COLUMNS.join(",")).as_bytes())?;
    for part_ms in reader.divide(range_ms).map_err(io::Error::other)? {
        for device in &reader.devices {
            let mut csv = csv::Writer::from_writer(Vec::new());
            for series in reader.fetch(device, &part_ms).map_err(io::Error::other)? {
                for step in steps_of(&series) {
                    csv.write_record(csv_row(reader, device, &series, &step).map_err(io::Error::other)?)?;
                    totals.rows += 1;
                    totals.approximate_steps += usize::from(step.is_approximate);
                }
            }
            csv.flush()?;
            out.write_all(csv.get_ref())?;
        }
    }
    if totals.rows == 0 { Err(NO_ROWS.into()) } else { Ok(()) }
}

fn csv_row(
    reader: &Reader<'_>,
    device: &DeviceView,
    series: &SeriesView,
    step: &Step,
) -> Result<[String; COLUMNS.len()], CliError> {
    // `{:?}` writes 21 as 21.0, as the other exports do.
    let text = |number: Option<f64>| number.map(|number| format!("{number:?}")).unwrap_or_default();
    Ok([
        reader.calendar.local(step.start_ms)?.strftime("%Y-%m-%dT%H:%M:%S%:z").to_string(),
        spreadsheet_text(&device.gateway).into_owned(),
        spreadsheet_text(&device.device).into_owned(),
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
        step.is_carried.to_string(),
    ])
}

/// Waits until history has all events that are stored by now.
fn wait_for_history(cloud: &CloudClient) -> Result<(), CliError> {
    let started = Instant::now();
    let complete_ms = || -> Result<Option<i64>, CliError> {
        Ok(cloud.get::<DevicePage>(Operation::ListDevices)?.progress.complete_ms)
    };
    // The two machines' clocks may differ, so this counts history's rounds. The first may have begun too early.
    let mut rounds = 0;
    let mut last_ms = complete_ms()?;
    while rounds < 2 {
        if started.elapsed() > CATCH_UP_TIMEOUT {
            return Err(CliError::temporary("history is still reading the stored events; try again later"));
        }
        std::thread::sleep(POLL_INTERVAL);
        let next_ms = complete_ms()?;
        rounds += usize::from(next_ms.is_some() && next_ms != last_ms);
        last_ms = next_ms;
    }
    Ok(())
}

impl Source for RemoteHistory {
    type Error = CliError;

    fn names(&self) -> Result<Names, CliError> {
        self.cloud.get(Operation::GetNames)
    }

    fn devices(&self, query: &DeviceQuery) -> Result<DevicePage, CliError> {
        let filters = [("gateway", &query.gateway), ("group", &query.group)];
        self.cloud.get(
            Operation::ListDevices
                .with("name", &query.name)
                .with("offset", &query.offset.to_string())
                .with("removed", &query.includes_removed.to_string())
                .with_given(&filters),
        )
    }

    fn chart(&self, selection: &Selection) -> Result<Chart, CliError> {
        let Selection { device, name, offset, .. } = selection;
        let time = |at_ms| Timestamp::from_unix_ms(at_ms).to_string();
        let others = [
            ("gateway", &selection.gateway),
            ("from", &selection.from_ms.map(time)),
            ("to", &selection.to_ms.map(time)),
            ("step", &selection.step.map(|step| step.to_string())),
            ("time_zone", &selection.time_zone),
        ];
        let call = Operation::GetSeries
            .with("device", device)
            .with("name", name)
            .with("offset", &offset.to_string())
            .with("hidden", "true")
            .with_given(&others);
        let chart: Chart = self.cloud.get(&call)?;
        let steps: usize = chart.device.series.iter().map(|series| series.points.len()).sum();
        self.steps_read.set(self.steps_read.get() + steps);
        self.progress.set(format!("{} read, now at {device}", pluralize(self.steps_read.get(), "step")));
        Ok(chart)
    }

    fn episodes(&self, scope: &Scope, range_ms: &Range<i64>) -> Result<EpisodeList, CliError> {
        let [from, to] = [range_ms.start, range_ms.end].map(Timestamp::from_unix_ms);
        let filters = [("gateway", &scope.gateway), ("group", &scope.group)];
        self.cloud.get(
            Operation::ListEpisodes
                .with("device", &scope.devices)
                .with("from", &from.to_string())
                .with("to", &to.to_string())
                .with_given(&filters),
        )
    }
}
