//! `tidegate export`: writes stored events to a file, as CSV, a spreadsheet, Parquet or NDJSON.

mod inputs;
mod output;
mod readings;
mod steps;
mod zone;

use std::io::{self, BufReader, IsTerminal as _, Read};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};

use self::output::{Draft, save, write_draft};
use crate::client::cloud::{CloudArgs, CloudClient};
use crate::terminal::args::{Bound, condition};
use crate::terminal::error::CliError;
use crate::terminal::output::print_error;
use crate::terminal::progress;
use crate::terminal::text::pluralize;
use tidegate_api::call::Call;
use tidegate_api::damage::REPAIR;
use tidegate_api::exports::Progress;
use tidegate_api::history::StepLength;
use tidegate_api::routes::Operation;
use tidegate_common::event::Timestamp;

/// The most that one system call writes to the file.
const BUFFER_BYTES: usize = 128 << 10;
const EMPTY_REMEDY: &str = "check the time range, the names in the console, the paths in its events, and whether a \
                            limit of the sink has deleted them";

pub const AFTER: &str = "\
Events are selected by their own time. A spreadsheet (.xlsx) has local times, and one column per series. CSV and Parquet
have one row per value, with the columns time (in UTC), gateway, device, series, value, text, unit, time_quality and
summary_s, which marks the mean of a summary with the length of its window. NDJSON has the whole events.
With --step, a spreadsheet is a record for an inspector, with names, a summary and the alarms.

  tidegate export --device 'freezer-*' --from 30d --step 1h --out freezers.xlsx
  tidegate export --group shops --from 2026-12-01 --to 2026-12-31 --step 1h --out record.xlsx
  tidegate export --device press-7 --from 24h --out press.csv
  tidegate export --series pressure --from 2026-12-22 --to 2026-12-22 --out tuesday.csv
  tidegate export --from 30d --where '$.temperature>=70' --out hot.parquet
  tidegate export --device meter --step 1mo --time-zone Europe/Berlin
  tidegate export --from 1h --format ndjson | jq .data
  tidegate export --device 'pump-*' --inputs inputs.json --labels faults.csv --out training.parquet

Dates and times without a zone are in that of --time-zone, and --to DATE includes that day. The console's page Devices
has the names of the series.

Exit codes: 0 success; 1 the export lacks damaged events, or nothing matches and the file is left as it was; 64
rejected; 75 the server is unreachable, its history stays behind, or the export broke off.";

#[derive(clap::Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("computed").args(["step", "inputs"])))]
pub struct ExportArgs {
    /// Only these devices, such as press-7 or 'freezer-*'
    #[arg(long)]
    device: Option<String>,
    /// Only these series, such as pressure or 'motor.*'
    #[arg(long, value_name = "NAME")]
    series: Option<String>,
    /// Start, such as 24h, 2026-12-22 or "2026-12-22 08:00" [default: the oldest event]
    #[arg(long, value_name = "TIME", value_parser = Bound::start)]
    from: Option<Bound>,
    /// End, in the same forms [default: the newest event]
    #[arg(long, value_name = "TIME", value_parser = Bound::end)]
    to: Option<Bound>,
    /// Steps such as 15min, 1h, 1d or 1mo (calendar months), with minimum, mean, maximum and a counter's increase
    #[arg(long, value_name = "DURATION", conflicts_with_all = ["ty", "conditions"])]
    step: Option<StepLength>,
    /// Time zone of --from, --to, steps and spreadsheets, such as Europe/Berlin [default: this machine's]
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
    /// Only events from this gateway
    #[arg(long)]
    gateway: Option<String>,
    /// With --step or --inputs, only the gateways of this group
    #[arg(long, requires = "computed")]
    group: Option<String>,
    /// Only events of this type
    #[arg(long = "type", value_name = "TYPE")]
    ty: Option<String>,
    /// Only events whose data meets this, such as '$.motor.state=on' or '$.temperature>=70'; can be repeated
    #[arg(long = "where", value_name = "CONDITION", value_parser = condition)]
    conditions: Vec<(String, String)>,
    /// Parquet with a model's inputs for each event, as a gateway computes them; the file of `model publish --inputs`
    #[arg(long, value_name = "FILE", requires = "out", conflicts_with_all = ["series", "step", "ty", "conditions"])]
    inputs: Option<PathBuf>,
    /// CSV with the columns device, start and end; the rows of --inputs in these spans get the label 1
    #[arg(long, value_name = "FILE", requires = "inputs")]
    labels: Option<PathBuf>,
    /// [default: the extension of --out, otherwise csv]
    #[arg(long, value_parser = FORMATS)]
    format: Option<String>,
    /// File to write, which appears once it is complete [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    at: CloudArgs,
}

const FORMATS: [&str; 4] = ["csv", "xlsx", "parquet", "ndjson"];

/// An end that is not set is open.
#[derive(Clone, Copy)]
struct TimeRange {
    from: Option<Timestamp>,
    to: Option<Timestamp>,
}

pub fn run(args: &ExportArgs) -> Result<(), CliError> {
    if let Some(path) = &args.inputs {
        return inputs::run(args, path, args.labels.as_deref());
    }
    let format = args.format.as_deref().map_or_else(|| format_of(args.out.as_deref()), Ok)?;
    if matches!(format, "parquet" | "xlsx") && args.out.is_none() && io::stdout().is_terminal() {
        return Err(CliError::usage(format!("{format} is not text; pass --out FILE")));
    }
    if format == "xlsx" || args.step.is_some() || args.time_zone.is_some() {
        return run_in_zone(args, format);
    }
    copy_to_output(args, format, args.range(|bound| Ok(bound.in_local_zone()))?)
}

fn run_in_zone(args: &ExportArgs, format: &str) -> Result<(), CliError> {
    let zone = zone::Zone::named(args.time_zone.as_deref())?;
    let range = args.range(|bound| zone.resolve(bound))?;
    match args.step {
        Some(step) => steps::run(args, format, step, range, &zone),
        None if format == "xlsx" => readings::run(args, range, &zone),
        None => copy_to_output(args, format, range),
    }
}

impl ExportArgs {
    fn range(&self, resolve: impl Fn(Bound) -> Result<Timestamp, CliError>) -> Result<TimeRange, CliError> {
        Ok(TimeRange { from: self.from.map(&resolve).transpose()?, to: self.to.map(&resolve).transpose()? })
    }
}

fn copy_to_output(args: &ExportArgs, format: &str, range: TimeRange) -> Result<(), CliError> {
    let mut draft = Draft::Streamed;
    let copy = |bytes: &mut dyn Read| {
        draft = write_draft(args.out.as_deref(), |out| io::copy(bytes, out).map(drop))?;
        Ok(())
    };
    let Some(end) = download(args, format, range, copy)? else { return Ok(()) };
    if end.rows > 0 {
        draft.keep().map_err(CliError::usage)?;
    }
    finish(args, end.rows, &end.missing)
}

/// Reports the result. An empty export to a file fails, so that no script takes an earlier file for the new one.
fn finish(args: &ExportArgs, rows: u64, missing: &[String]) -> Result<(), CliError> {
    if rows > 0 {
        print_rows(args, rows);
        return ensure_complete(missing);
    }
    if let Some(out) = &args.out {
        print_error(&format!("{} was not written, because the export has no rows\n", out.display()));
    }
    ensure_complete(missing)?;
    let text = format!("nothing matches; {EMPTY_REMEDY}");
    if args.out.is_some() {
        return Err(CliError::failed(text));
    }
    eprintln!("tidegate: {text}");
    Ok(())
}

fn ensure_complete(missing: &[String]) -> Result<(), CliError> {
    if missing.is_empty() {
        return Ok(());
    }
    let missing = missing.join("\n  ");
    Err(CliError::failed(format!("the export lacks whatever it selects of these events; {REPAIR}\n  {missing}")))
}

/// Passes the cloud's export to `store`, and prints its progress. Returns its end, unless the reader has left.
fn download(
    args: &ExportArgs,
    format: &str,
    range: TimeRange,
    store: impl FnOnce(&mut dyn Read) -> io::Result<()> + Send,
) -> Result<Option<Progress>, CliError> {
    let from = range.from.map(|time| time.to_string());
    let to = range.to.map(|time| time.to_string());
    let named = [
        ("device", &args.device),
        ("series", &args.series),
        ("from", &from),
        ("to", &to),
        ("gateway", &args.gateway),
        ("type", &args.ty),
    ];
    let mut call = Operation::ExportEvents.with("partial", "true").with("format", format).with_given(&named);
    for (before, after) in &args.conditions {
        call = call.with(before, after);
    }
    let cloud = args.at.client()?;
    let (location, bytes) = cloud.download(call, "")?;
    let mut bytes = BufReader::with_capacity(BUFFER_BYTES, bytes);
    let copied = std::thread::scope(|scope| {
        let (running, ended) = mpsc::channel::<()>();
        let copy = scope.spawn(move || {
            let _running = running;
            store(&mut bytes)
        });
        while ended.recv_timeout(progress::INTERVAL) == Err(RecvTimeoutError::Timeout) {
            progress(&cloud, &location).iter().for_each(print_progress);
        }
        copy.join().unwrap_or_else(|_| Err(io::Error::other("the download has failed")))
    });
    let end = progress(&cloud, &location);
    match copied {
        // The reader closed the pipe (`| head`).
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => return Ok(None),
        Err(e) if is_local(&e) => return Err(CliError::usage(e)),
        Err(e) => {
            let reason = end.and_then(|end| end.error).unwrap_or_else(|| e.to_string());
            return Err(CliError::temporary(format!("the export is incomplete: {reason}")));
        }
        Ok(()) => {}
    }
    let end = end.ok_or_else(|| CliError::temporary("the server has not confirmed that the export is complete"))?;
    if let Some(note) = &end.note {
        print_error(&format!("tidegate: warning: {note}\n"));
    }
    Ok(Some(end))
}

fn print_rows(args: &ExportArgs, rows: u64) {
    if let Some(out) = &args.out {
        print_error(&format!("wrote {} to {}\n", pluralize(rows as usize, "row"), out.display()));
    }
}

fn format_of(out: Option<&Path>) -> Result<&'static str, CliError> {
    match out.and_then(Path::extension).map(|end| end.to_string_lossy().to_lowercase()).as_deref() {
        None | Some("csv") => Ok("csv"),
        Some("xlsx") => Ok("xlsx"),
        Some("parquet") => Ok("parquet"),
        Some("ndjson" | "jsonl") => Ok("ndjson"),
        Some(other) => Err(CliError::usage(format!(
            "cannot write .{other} files; use .xlsx, .csv, .parquet or .ndjson, or pass --format"
        ))),
    }
}

/// Returns whether `error` is about the output file. The cloud then only sees a client that has gone.
fn is_local(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, IsADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), NotFound | PermissionDenied | StorageFull | ReadOnlyFilesystem | IsADirectory | FileTooLarge)
}

/// Returns `None` if the cloud no longer knows the export.
fn progress(cloud: &CloudClient, location: &Call) -> Option<Progress> {
    cloud.find(location).ok().flatten()
}

fn print_progress(progress: &Progress) {
    let percent = (100 * progress.read_bytes).checked_div(progress.total_bytes);
    let share = percent.map(|percent| format!("{percent}% read, ")).unwrap_or_default();
    print_error(&format!("{share}{}\n", pluralize(progress.rows as usize, "row")));
}
