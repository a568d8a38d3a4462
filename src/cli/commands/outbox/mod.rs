//! `tidegate outbox`: inspects the events on the disk of a running or stopped gateway.

mod dead_letters;
mod import;
mod peek;
mod verify;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::gateway::gateway_status;
use crate::client::gateway_status::{GatewayStatus, Lane, LinkState, Wear};
use crate::client::local_process;
use crate::installation::data_dir::{DataDirArgs, no_outbox};
use crate::installation::installed::STATUS_CONFIG_HELP;
use crate::installation::service::act_as_service;
use crate::terminal::args::http_url;
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use crate::terminal::text::{escape_control, lasted, or_dash, rough_duration};
use tidegate_config::{EdgeConfig, RAW_LANE};
use tidegate_fleet::problem::ProblemCode;
use tidegate_ingest::http::paths;
use tidegate_storage::outbox::{Inspection, LaneStatus, inspect};

/// CloudEvents 1.0 extension attribute that records the lane of an exported event.
const LANE_ATTRIBUTE: &str = "tglane";

#[derive(Subcommand, Clone, Debug)]
pub enum OutboxCommand {
    /// Show the stored, confirmed and waiting events of each lane
    Status(StatusArgs),
    /// Check a stopped gateway's outbox for corruption
    #[command(after_long_help = verify::AFTER)]
    Verify(verify::VerifyArgs),
    /// Show the events in a stopped gateway's outbox
    #[command(after_long_help = peek::AFTER_PEEK)]
    Peek(peek::PeekArgs),
    /// Write a stopped gateway's backlog to standard output, for import elsewhere
    #[command(after_long_help = peek::AFTER_EXPORT)]
    Export(peek::ExportArgs),
    /// Import exported events into a stopped gateway's lanes
    #[command(after_long_help = import::AFTER)]
    Import(import::ImportArgs),
    /// List, retry or drop events that the broker permanently rejected
    #[command(subcommand)]
    DeadLetters(dead_letters::DeadLettersCommand),
}

#[derive(Args, Clone, Debug)]
#[command(mut_arg("config", |arg| arg.help(STATUS_CONFIG_HELP)))]
pub struct StatusArgs {
    #[command(flatten)]
    place: DataDirArgs,
    /// URL of a running gateway to query [default: read the disk, or query the address in the configuration]
    #[arg(long, value_name = "URL", value_parser = http_url, conflicts_with = "data_dir")]
    url: Option<String>,
    /// With --url: file with an operator's token
    #[arg(long, value_name = "FILE", requires = "url")]
    token_file: Option<PathBuf>,
    /// Print the status as JSON
    #[arg(long)]
    json: bool,
}

/// The parts of the command's JSON that its table shows.
#[derive(Default, Deserialize)]
#[serde(default)]
struct OutboxStatus {
    running: bool,
    /// Only a stopped gateway's status has it.
    data_dir: Option<String>,
    #[serde(flatten)]
    gateway: GatewayStatus,
}

pub fn run(command: &OutboxCommand) -> Result<(), CliError> {
    let args = match command {
        OutboxCommand::Status(args) => args,
        OutboxCommand::Verify(args) => return verify::run(args),
        OutboxCommand::Peek(args) => return peek::peek(args),
        OutboxCommand::Export(args) => return peek::export(args),
        OutboxCommand::Import(args) => return import::run(args),
        OutboxCommand::DeadLetters(command) => return dead_letters::run(command),
    };
    let status = match &args.url {
        Some(url) => remote_status(url, args)?,
        None => read_status(&args.place.config_for_status()?, args.place.data_dir.as_deref())?,
    };
    print(&if args.json { format!("{status:#}\n") } else { table(&status) });
    Ok(())
}

fn remote_status(url: &str, args: &StatusArgs) -> Result<Value, CliError> {
    let status = gateway_status(url.to_owned(), args.place.config.config.clone(), args.token_file.clone())?;
    if !GatewayStatus::deserialize(&status).is_ok_and(|status| status.incarnation.is_some()) {
        return Err(CliError::usage(format!("the program at {url} is not a Tidegate gateway; check --url")));
    }
    Ok(marked_as_running(status))
}

/// Returns the output of `tidegate outbox status` for `config`, or the error message.
pub fn render_status(config: &EdgeConfig) -> String {
    read_status(config, None).map_or_else(|e| format!("{e}\n"), |status| table(&status))
}

fn read_status(config: &EdgeConfig, data_dir: Option<&Path>) -> Result<Value, CliError> {
    let dir = data_dir.unwrap_or(&config.gateway.data_dir);
    let _service = act_as_service(dir)?;
    if matches!(dir.try_exists(), Ok(false)) {
        let dir = dir.display();
        let remedy = "a gateway creates it on its first start, so check --data-dir or --config";
        return Err(CliError::usage(format!("the data directory {dir} does not exist; {remedy}")));
    }
    match inspect(dir) {
        Ok(Inspection { incarnation: None, .. }) => Err(no_outbox(dir)),
        Ok(found) => Ok(offline_status(dir, &found)),
        // The outbox is probably locked. Query the running gateway, unless --data-dir may belong to another one.
        Err(e) if data_dir.is_none() => {
            fetch_status(config).map_err(|asked| CliError::temporary(format!("{e}\n{asked}")))
        }
        Err(e) => Err(CliError::temporary(e)),
    }
}

/// Describes a stopped gateway's outbox in the form of `/v1/status`.
fn offline_status(dir: &Path, found: &Inspection) -> Value {
    json!({
        "running": false,
        "data_dir": dir.display().to_string(),
        "incarnation": found.incarnation,
        "lanes": found.lanes.iter().map(|lane| offline_lane(&lane.status)).collect::<Value>(),
        "wear": found.wear,
    })
}

fn offline_lane(status: &LaneStatus) -> Value {
    let devices = status.largest_devices.iter().map(|(name, bytes)| json!({ "name": name, "disk_bytes": bytes }));
    let lost: BTreeMap<_, _> = status.lost.iter().map(|(reason, events)| (reason.code(), *events)).collect();
    json!({
        "name": status.lane,
        "last_seq": status.last,
        "confirmed_seq": status.confirmed,
        "backlog_events": status.backlog_events,
        "backlog_bytes": status.backlog_bytes,
        "disk_bytes": status.disk_bytes,
        "oldest_accepted_unix_ms": status.oldest_ms,
        "largest_devices": devices.collect::<Value>(),
        "dead_letters": status.dead_letters,
        "refusing": status.refusing,
        "lost": lost,
    })
}

/// Fetches the status from the running gateway.
fn fetch_status(config: &EdgeConfig) -> Result<Value, CliError> {
    let page = local_process::get(config.http.listen, paths::STATUS)
        .map_err(|e| CliError::temporary(format!("cannot query the running gateway either: {e}")))?;
    let status = serde_json::from_str(&page)
        .map_err(|e| CliError::temporary(format!("the program at http.listen is not a Tidegate gateway: {e}")))?;
    Ok(marked_as_running(status))
}

fn marked_as_running(mut status: Value) -> Value {
    if let Some(fields) = status.as_object_mut() {
        fields.insert("running".to_owned(), true.into());
    }
    status
}

fn table(status: &Value) -> String {
    let OutboxStatus { running, data_dir, gateway } = OutboxStatus::deserialize(status).unwrap_or_default();
    let incarnation = escape_control(&or_dash(gateway.incarnation.as_ref()));
    let mut out = if running {
        format!("running, incarnation {incarnation}\n")
    } else {
        format!("stopped, {}, incarnation {incarnation}\n", escape_control(&or_dash(data_dir)))
    };
    out += &format!(
        "{:<16} {:>12} {:>12} {:>12} {:>12} {:>12}\n",
        "lane", "on disk", "confirmed", "waiting", "bytes", "disk bytes"
    );
    out.extend(gateway.lanes.iter().flatten().map(|lane| lane_lines(&gateway, lane)));
    out.extend(gateway.describe_raw().map(|text| text + "\n"));
    out.extend(gateway.wear.as_ref().and_then(wear_line));
    out
}

fn lane_lines(gateway: &GatewayStatus, lane: &Lane) -> String {
    let duration_of = |code| lasted(gateway.lasted_s(code, Some(&lane.name)));
    let Lane { last_seq, confirmed_seq, backlog_events, backlog_bytes, disk_bytes, dead_letters, .. } = lane;
    let mut out = format!(
        "{:<16} {last_seq:>12} {confirmed_seq:>12} {backlog_events:>12} {backlog_bytes:>12} {disk_bytes:>12}\n",
        escape_control(&lane.name)
    );
    if lane.name == RAW_LANE {
        out += "  raw events wait for no delivery, and are confirmed once they have a summary\n";
    }
    if !lane.largest_devices.is_empty() {
        let devices = lane.largest_devices.iter().map(|device| format!("{} {}", device.name, device.disk_bytes));
        let devices = escape_control(&devices.collect::<Vec<_>>().join(", "));
        out += &format!("  largest devices by disk bytes, roughly estimated from samples: {devices}\n");
    }
    if *dead_letters > 0 {
        out += &format!("  {dead_letters} dead letters: see `tidegate outbox dead-letters list`\n");
    }
    if let Some(reason) = &lane.refusing {
        out += &format!("  rejecting events: {}{}\n", escape_control(reason), duration_of(&ProblemCode::EventsRefused));
    }
    if let (LinkState::Down | LinkState::Connecting, Some(error)) = (lane.link.state, &lane.link.last_error) {
        out += &format!("  last error: {}{}\n", escape_control(error), duration_of(&ProblemCode::UplinkDown));
    } else if let Some(problem) = gateway.problem(&ProblemCode::UplinkDown, Some(&lane.name)) {
        out += &format!("  not delivering: {}{}\n", escape_control(&problem.detail), lasted(problem.lasted_s));
    }
    if !lane.lost.is_empty() {
        let lost: Vec<String> = lane.lost.iter().map(|(reason, events)| format!("{events} {reason}")).collect();
        out += &format!("  lost events: {}\n", lost.join(", "));
    }
    out
}

/// Formats the daily write volume and the write amplification, if they have been measured.
fn wear_line(wear: &Wear) -> Option<String> {
    let megabytes = |bytes: u64| format!("{:.1} MB", bytes as f64 / 1e6);
    let daily = megabytes(wear.written_bytes_per_day?);
    let share = wear.own_written_bytes_per_day.zip(wear.amplification).map(|(bytes, times)| {
        format!("; to the gateway's files: {}, {times} times the size of the events", megabytes(bytes))
    });
    let measured = rough_duration(wear.seconds);
    let share = share.unwrap_or_default();
    Some(format!(
        "written to the disk per day, if it goes on as in the {measured} after the last start: {daily}{share}\n"
    ))
}
