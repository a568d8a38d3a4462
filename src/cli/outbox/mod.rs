//! `tidegate outbox`: inspects the events on the disk of a running or stopped gateway.

mod dead_letters;
mod import;
mod peek;
mod verify;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::shared::args::http_url;
use crate::shared::data_dir::{DataDirArgs, no_outbox};
use crate::shared::error::CliError;
use crate::shared::gateway_client::gateway_status;
use crate::shared::installed::STATUS_CONFIG_HELP;
use crate::shared::local_process;
use crate::shared::service::act_as_service;
use crate::shared::terminal::print;
use crate::shared::text::escape_control;
use tidegate_config::EdgeConfig;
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
    /// List, show, retry or drop events that Pulsar permanently rejected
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
    let mut status = gateway_status(url.to_owned(), args.place.config.config.clone(), args.token_file.clone())?;
    if !status["incarnation"].is_string() {
        return Err(CliError::usage(format!("the server at {url} is not a Tidegate gateway; check --url")));
    }
    status["running"] = json!(true);
    Ok(status)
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

fn offline_status(dir: &Path, found: &Inspection) -> Value {
    let lanes: Vec<Value> = found.lanes.iter().map(|l| lane(&l.status)).collect();
    json!({ "running": false, "data_dir": dir.display().to_string(), "incarnation": found.incarnation, "lanes": lanes, "wear": found.wear })
}

fn lane(s: &LaneStatus) -> Value {
    json!({
        "name": s.lane, "last_seq": s.last, "confirmed_seq": s.confirmed, "backlog_events": s.backlog_events,
        "backlog_bytes": s.backlog_bytes, "disk_bytes": s.disk_bytes, "oldest_accepted_unix_ms": s.oldest_ms,
        "largest_devices": s.largest_devices.iter().map(|(name, bytes)| json!({ "name": name, "disk_bytes": bytes })).collect::<Vec<_>>(),
        "dead_letters": s.dead_letters, "refusing": s.refusing,
        "lost": s.lost.iter().map(|(reason, events)| (reason.code(), *events)).collect::<BTreeMap<_, _>>(),
    })
}

/// Fetches the status from the running gateway.
fn fetch_status(config: &EdgeConfig) -> Result<Value, String> {
    let page = local_process::get(config.http.listen, "/v1/status")
        .map_err(|e| format!("cannot query the running gateway either: {e}"))?;
    let mut status: Value =
        serde_json::from_str(&page).map_err(|e| format!("the server at http.listen is not a Tidegate gateway: {e}"))?;
    status["running"] = json!(true);
    Ok(status)
}

fn table(status: &Value) -> String {
    let mut out = match status["running"].as_bool() {
        Some(true) => format!("running, incarnation {}\n", text(&status["incarnation"])),
        _ => format!("stopped, {}, incarnation {}\n", text(&status["data_dir"]), text(&status["incarnation"])),
    };
    out += &format!(
        "{:<16} {:>12} {:>12} {:>12} {:>12} {:>12}\n",
        "lane", "on disk", "confirmed", "waiting", "bytes", "disk bytes"
    );
    for lane in status["lanes"].as_array().map(Vec::as_slice).unwrap_or_default() {
        out += &format!(
            "{:<16} {:>12} {:>12} {:>12} {:>12} {:>12}\n",
            text(&lane["name"]),
            text(&lane["last_seq"]),
            text(&lane["confirmed_seq"]),
            text(&lane["backlog_events"]),
            text(&lane["backlog_bytes"]),
            text(&lane["disk_bytes"])
        );
        let devices = lane["largest_devices"].as_array().into_iter().flatten();
        let devices = devices.map(|device| format!("{} {}", text(&device["name"]), text(&device["disk_bytes"])));
        let devices = devices.collect::<Vec<_>>().join(", ");
        if !devices.is_empty() {
            out += &format!("  largest devices by disk bytes: {devices}\n");
        }
        if let Some(letters) = lane["dead_letters"].as_u64().filter(|n| *n > 0) {
            out += &format!("  {letters} dead letters: see `tidegate outbox dead-letters list`\n");
        }
        for (what, field) in [("rejecting events", &lane["refusing"]), ("last error", &lane["link"]["last_error"])] {
            if let Some(reason) = field.as_str() {
                out += &format!("  {what}: {}\n", escape_control(reason));
            }
        }
        let lost = lane["lost"].as_object().into_iter().flatten().map(|(reason, events)| format!("{events} {reason}"));
        let lost = lost.collect::<Vec<_>>().join(", ");
        if !lost.is_empty() {
            out += &format!("  lost events: {lost}\n");
        }
    }
    out + &wear(&status["wear"])
}

/// Formats the daily write volume and the write amplification, if they have been measured.
fn wear(wear: &Value) -> String {
    let mb = |key: &str| wear[key].as_f64().map(|bytes| format!("{:.1} MB", bytes / 1e6));
    let (Some(daily), Some(times)) = (mb("written_bytes_per_day"), wear["amplification"].as_f64()) else {
        return String::new();
    };
    let disk = mb("disk_written_bytes_per_day").map(|all| format!("; whole disk: {all}")).unwrap_or_default();
    format!("written per day since the last start: {daily}, {times} times the size of the events{disk}\n")
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(s) => escape_control(s),
        other => other.to_string(),
    }
}
