//! `tidegate export`: writes stored events to a file, as CSV, Parquet or NDJSON.

#[cfg(feature = "cloud")]
mod steps;

use std::fs::{self, File};
use std::io::{self, BufReader, IsTerminal as _, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use crate::shared::args::{Bound, condition};
use crate::shared::cloud_client::{CloudArgs, CloudClient, encode};
use crate::shared::error::CliError;
use crate::shared::terminal::{data_output, print_error};
use crate::shared::text::pluralize;
use tidegate_api::exports::Progress;
use tidegate_config::units::parse_duration;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The most that one system call writes to the file.
const BUFFER_BYTES: usize = 128 << 10;

pub const AFTER: &str = "\
Events are selected by their own time. CSV and Parquet have one row per value, with the columns time (in UTC), gateway,
device, series, value, text, unit and time_quality. NDJSON has the whole events.

  tidegate export --device press-7 --from 24h --out press.csv
  tidegate export --series pressure --from 2026-12-22 --to 2026-12-22 --out tuesday.csv
  tidegate export --from 30d --where '$.temperature>=70' --out hot.parquet
  tidegate export --device meter --step 1d --time-zone Europe/Berlin
  tidegate export --from 1h --format ndjson | jq .data

Dates and times without a zone are in this machine's, and --to DATE includes that day. The console's page Devices has
the names of the series.

Exit codes: 0 success; 64 rejected; 75 the cloud is unreachable, or the export broke off.";

#[derive(clap::Args, Clone, Debug)]
pub struct ExportArgs {
    /// Only this device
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
    /// One CSV row per series and step, such as 15min, 1h or 1d, with minimum, mean, maximum and a counter's increase
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[arg(requires = "device", conflicts_with_all = ["ty", "conditions"])]
    step: Option<Duration>,
    /// With --step: time zone of the steps, and of --from and --to, such as Europe/Berlin [default: this machine's]
    #[arg(long, value_name = "ZONE", requires = "step")]
    time_zone: Option<String>,
    /// Only events from this gateway
    #[arg(long)]
    gateway: Option<String>,
    /// Only events of this type
    #[arg(long = "type", value_name = "TYPE")]
    ty: Option<String>,
    /// Only events whose data meets this, such as '$.motor.state=on' or '$.temperature>=70'; can be repeated
    #[arg(long = "where", value_name = "CONDITION", value_parser = condition)]
    conditions: Vec<(String, String)>,
    /// [default: the extension of --out, otherwise csv]
    #[arg(long, value_parser = FORMATS)]
    format: Option<String>,
    /// File to write, which appears once it is complete [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    at: CloudArgs,
}

const FORMATS: [&str; 3] = ["csv", "parquet", "ndjson"];

pub fn run(args: &ExportArgs) -> Result<(), CliError> {
    let format = args.format.as_deref().map_or_else(|| format_of(args.out.as_deref()), Ok)?;
    if let Some(step) = args.step {
        if format != "csv" {
            return Err(CliError::usage(format!("--step cannot write {format}; use csv")));
        }
        return export_steps(args, step);
    }
    if format == "parquet" && args.out.is_none() && io::stdout().is_terminal() {
        return Err(CliError::usage("Parquet is not text; pass --out FILE"));
    }
    let in_rfc_3339 = |bound: Bound| bound.in_local_zone().map(|time| time.to_string()).map_err(CliError::usage);
    let from = args.from.map(in_rfc_3339).transpose()?;
    let to = args.to.map(in_rfc_3339).transpose()?;
    let named = [
        ("device", &args.device),
        ("series", &args.series),
        ("from", &from),
        ("to", &to),
        ("gateway", &args.gateway),
        ("type", &args.ty),
    ];
    let named = named.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?)));
    let all =
        named.chain(args.conditions.iter().map(|(before, after)| (&**before, &**after))).chain([("format", format)]);
    let query: Vec<String> = all.map(|(name, value)| format!("{}={}", encode(name), encode(value))).collect();
    let cloud = args.at.client()?;
    let (location, bytes) = cloud.download("GET", &format!("/v1/export?{}", query.join("&")), "")?;
    let mut bytes = BufReader::with_capacity(BUFFER_BYTES, bytes);
    let copied = std::thread::scope(|scope| {
        let (running, ended) = mpsc::channel::<()>();
        let copy = scope.spawn(move || {
            let _running = running;
            save(args.out.as_deref(), |out| io::copy(&mut bytes, out).map(drop))
        });
        while ended.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            progress(&cloud, &location).iter().for_each(print_progress);
        }
        copy.join().unwrap_or_else(|_| Err(io::Error::other("the download has failed")))
    });
    let end = progress(&cloud, &location);
    match copied {
        // The reader closed the pipe (`| head`).
        Err(e) if e.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
        Err(e) if is_local(&e) => return Err(CliError::usage(e)),
        Err(e) => {
            let reason = end.and_then(|end| end.error).unwrap_or_else(|| e.to_string());
            return Err(CliError::temporary(format!("the export is incomplete: {reason}")));
        }
        Ok(()) => {}
    }
    let Some(end) = end else { return Ok(()) };
    if let Some(note) = &end.note {
        print_error(&format!("tidegate: warning: {note}\n"));
    }
    if end.rows == 0 {
        print_error(
            "tidegate: nothing matches; check the time range, the names in the console, the paths in its events, and \
             whether a limit of the sink has deleted them\n",
        );
    } else if let Some(out) = &args.out {
        print_error(&format!("wrote {} to {}\n", pluralize(end.rows as usize, "row"), out.display()));
    }
    Ok(())
}

#[cfg(feature = "cloud")]
fn export_steps(args: &ExportArgs, step: Duration) -> Result<(), CliError> {
    steps::run(args, step)
}

/// The time zones would make the program for gateways larger.
#[cfg(not(feature = "cloud"))]
fn export_steps(args: &ExportArgs, _step: Duration) -> Result<(), CliError> {
    let option = if args.time_zone.is_some() { "--time-zone" } else { "--step" };
    Err(CliError::usage(format!("the program for gateways has no time zones for {option}; use the full program")))
}

fn format_of(out: Option<&Path>) -> Result<&'static str, CliError> {
    match out.and_then(Path::extension).map(|end| end.to_string_lossy().to_lowercase()).as_deref() {
        None | Some("csv") => Ok("csv"),
        Some("parquet") => Ok("parquet"),
        Some("ndjson" | "jsonl") => Ok("ndjson"),
        Some(other) => Err(CliError::usage(format!(
            "cannot write .{other} files; use .csv, which spreadsheets open, .parquet or .ndjson, or pass --format"
        ))),
    }
}

/// Returns whether `error` is about the output file. The cloud then only sees a client that has gone.
fn is_local(error: &io::Error) -> bool {
    use io::ErrorKind::{IsADirectory, NotFound, PermissionDenied, ReadOnlyFilesystem, StorageFull};
    matches!(error.kind(), NotFound | PermissionDenied | StorageFull | ReadOnlyFilesystem | IsADirectory)
}

fn save(out: Option<&Path>, write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    let Some(out) = out else {
        let mut out = data_output();
        return write(&mut out).and_then(|()| out.flush());
    };
    let named = |e: io::Error| io::Error::new(e.kind(), format!("cannot write {}: {e}", out.display()));
    // A rename would replace a device or a pipe, such as /dev/stdout.
    if fs::metadata(out).is_ok_and(|found| !found.is_file()) {
        return write(&mut File::create(out).map_err(named)?);
    }
    let partial = out.with_file_name(format!(".tidegate-{}.partial", tidegate_common::sys::random::hex16()));
    let saved = write(&mut File::create_new(&partial).map_err(named)?).and_then(|()| fs::rename(&partial, out));
    saved.inspect_err(|_| drop(fs::remove_file(&partial)))
}

/// Returns `None` if a load balancer has chosen another process.
fn progress(cloud: &CloudClient, location: &str) -> Option<Progress> {
    cloud.find(location).ok().flatten()
}

fn print_progress(progress: &Progress) {
    let percent = (100 * progress.read_bytes).checked_div(progress.total_bytes);
    let share = percent.map(|percent| format!("{percent}% read, ")).unwrap_or_default();
    print_error(&format!("{share}{}\n", pluralize(progress.rows as usize, "row")));
}
