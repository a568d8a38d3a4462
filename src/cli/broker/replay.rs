//! `tidegate broker replay`: reads events that Pulsar still retains, and prints, counts or copies them.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};

use crate::shared::args::{condition, range_end, range_start};
use crate::shared::cloud_client::{CloudArgs, CloudClient, encode};
use crate::shared::error::{CliError, EXIT_FAILED};
use crate::shared::table::table;
use crate::shared::terminal::{data_output, print};
use crate::shared::text::ago;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const AFTER: &str = "\
Pulsar retains consumed events for the time set in [pulsar] retention (7 days by default). A replay reads them again
without disturbing live consumption, at no more than --rate events per second.

  tidegate broker replay read --from 2026-12-01T08:00:00Z --to 2026-12-01T09:00:00Z >hour.ndjson
  tidegate broker replay read --gateway press-7 --where '$.motor.state=on'
  tidegate broker replay count --lane alarms                     accepts the same filters
  tidegate broker replay copy --lane alarms --into tidegate/replays/alarms-again
  tidegate broker replay list
  tidegate broker replay stop 0123456789abcdef

Times refer to when the gateway sent an event to Pulsar, which is later than the event's own time if the gateway was
offline. Events are read one partition at a time, in order for each device. Duplicates are not removed: gateway,
run, lane and seq (in Pulsar: tg_stream and tg_seq) identify an event uniquely. A replay cannot be copied into a
lane, because the cloud would discard its events as duplicates.

Exit codes: 0 success; 1 the replay failed or was stopped; 64 rejected; 75 the cloud is unreachable, or the connection
was lost.";

#[derive(Subcommand, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub enum ReplayCommand {
    /// Print events as one JSON object per line, in the format of the cloud's files
    Read(SelectionArgs),
    /// Count the events that match the filters
    Count(SelectionArgs),
    /// Copy events to another topic
    Copy(CopyArgs),
    /// List the replays of the cloud process, newest first
    List(ListArgs),
    /// Pause a running replay
    Pause(ReplayIdArgs),
    /// Resume a paused replay
    Resume(ReplayIdArgs),
    /// Stop a replay permanently
    Stop(ReplayIdArgs),
}

/// Options that select the events to replay.
#[derive(Args, Clone, Debug)]
pub struct SelectionArgs {
    /// Lane to read; optional if there is only one
    #[arg(long, conflicts_with = "topic")]
    lane: Option<String>,
    /// Topic of the cloud's tenant to read instead of a lane: persistent://tenant/namespace/name
    #[arg(long)]
    topic: Option<String>,
    /// Read only this partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Start at a time (24h, 2026-12-01, 2026-12-01T08:00:00Z) or, with --partition, after a Pulsar entry ID (1042:17)
    /// [default: the oldest event]
    #[arg(long, value_name = "TIME")]
    from: Option<String>,
    /// End at a time or after a Pulsar entry ID [default: the current end of the topic]
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
    /// Only events from this gateway
    #[arg(long)]
    gateway: Option<String>,
    /// Only events from this device (the event's subject)
    #[arg(long)]
    device: Option<String>,
    /// Only events of this type
    #[arg(long = "type", value_name = "TYPE")]
    ty: Option<String>,
    /// Only events whose data meets this, such as '$.motor.state=on' or '$.temperature>=70'; can be repeated
    #[arg(long = "where", value_name = "CONDITION", value_parser = condition)]
    conditions: Vec<(String, String)>,
    /// Maximum number of events to read per second [default: 10000]
    #[arg(long, value_name = "N")]
    rate: Option<u32>,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct CopyArgs {
    /// Destination topic in the cloud's tenant: persistent://tenant/namespace/name
    #[arg(long, value_name = "TOPIC")]
    into: String,
    /// Print the replay's ID and return without waiting for it to finish
    #[arg(long)]
    detach: bool,
    #[command(flatten)]
    what: SelectionArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ListArgs {
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ReplayIdArgs {
    /// ID of the replay, as shown by `tidegate broker replay list`
    id: String,
    #[command(flatten)]
    at: CloudArgs,
}

pub fn run(command: &ReplayCommand) -> Result<(), CliError> {
    match command {
        ReplayCommand::Read(what) => read(what),
        ReplayCommand::Count(what) => {
            let cloud = what.at.client()?;
            let ended = wait(&cloud, start(&cloud, what, "count")?)?;
            print(&format!("{} of {} events, {} bytes of data\n", ended["events"], ended["read"], ended["bytes"]));
            Ok(())
        }
        ReplayCommand::Copy(CopyArgs { into, detach, what }) => {
            let cloud = what.at.client()?;
            let replay = start(&cloud, what, into)?;
            if *detach {
                print(&format!("{}\n", replay["id"].as_str().unwrap_or_default()));
                return Ok(());
            }
            let ended = wait(&cloud, replay)?;
            print(&format!("copied {} of {} events to {into}\n", ended["events"], ended["read"]));
            Ok(())
        }
        ReplayCommand::List(args) => list(args),
        ReplayCommand::Pause(one) => act(one, "/pause"),
        ReplayCommand::Resume(one) => act(one, "/resume"),
        ReplayCommand::Stop(ReplayIdArgs { id, at }) => {
            at.client()?.delete(&format!("/v1/replays/{}", encode(id)))?;
            Ok(())
        }
    }
}

impl SelectionArgs {
    /// Builds the JSON request body, omitting options that are not set.
    fn request_body(&self, target: &str) -> String {
        let conditions: Map<String, Value> =
            self.conditions.iter().map(|(path, value)| (path.clone(), value.as_str().into())).collect();
        // The cloud checks whatever is not a time, because it may be an entry ID.
        let from = self.from.as_ref().map(|text| range_start(text).unwrap_or_else(|_| text.clone()));
        let to = self.to.as_ref().map(|text| range_end(text).unwrap_or_else(|_| text.clone()));
        let mut body = json!({
            "lane": self.lane, "topic": self.topic, "partition": self.partition, "from": from, "to": to,
            "gateway": self.gateway, "device": self.device, "type": self.ty, "rate": self.rate,
            "where": conditions, "target": target,
        });
        if let Value::Object(parts) = &mut body {
            parts.retain(|_, value| !value.is_null());
        }
        body.to_string()
    }
}

/// Starts a replay. Never retries, because a repeated request would start a second replay.
fn start(cloud: &CloudClient, what: &SelectionArgs, target: &str) -> Result<Value, CliError> {
    cloud.post_once("/v1/replays", &what.request_body(target))
}

fn read(what: &SelectionArgs) -> Result<(), CliError> {
    let cloud = what.at.client()?;
    let (location, events) = cloud.download("POST", "/v1/replays", &what.request_body("download"))?;
    let (mut events, mut out) = (BufReader::with_capacity(64 << 10, events), data_output());
    let broken = |e: io::Error| {
        let replay = cloud.get(&location).unwrap_or_default();
        let why = replay["problem"].as_str().map_or_else(|| e.to_string(), str::to_owned);
        CliError::temporary(format!("the replay was interrupted, so the output is incomplete: {why}"))
    };
    loop {
        let piece = events.fill_buf().map_err(broken)?;
        if piece.is_empty() {
            return out.flush().map_err(CliError::internal);
        }
        match out.write_all(piece) {
            Ok(()) => {}
            // The reader closed the pipe (`| head`).
            Err(e) if e.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            Err(e) => return Err(CliError::internal(format!("cannot write to standard output: {e}"))),
        }
        let n = piece.len();
        events.consume(n);
    }
}

/// Polls a replay until it finishes. Fails unless it completed successfully.
fn wait(cloud: &CloudClient, replay: Value) -> Result<Value, CliError> {
    let id = replay["id"].as_str().unwrap_or_default().to_owned();
    let mut now = replay;
    loop {
        match now["state"].as_str() {
            Some("running" | "paused") => {}
            Some("done") => return Ok(now),
            state => {
                let (state, why) =
                    (state.unwrap_or("gone"), now["problem"].as_str().unwrap_or("requested by an operator"));
                let at =
                    now["at"].as_str().map(|at| format!("; it completed all entries up to {at}")).unwrap_or_default();
                return Err(CliError { code: EXIT_FAILED, message: format!("replay {id} is {state}: {why}{at}") });
            }
        }
        std::thread::sleep(POLL_INTERVAL);
        now = cloud.get(&format!("/v1/replays/{id}"))?;
    }
}

fn list(args: &ListArgs) -> Result<(), CliError> {
    let answer = args.at.client()?.get("/v1/replays")?;
    let replays = answer["items"].as_array().map(Vec::as_slice).unwrap_or_default();
    if args.json {
        print(&replays.iter().map(|replay| format!("{replay}\n")).collect::<String>());
        return Ok(());
    }
    let row = |replay: &Value| {
        let word = |key: &str| replay[key].as_str().unwrap_or("-").to_owned();
        let part = replay["partition"].as_u64().map(|n| format!("partition {n} ")).unwrap_or_default();
        let at = format!("{part}{}", word("at"));
        let events = replay["events"].to_string();
        vec![
            word("id"),
            word("state"),
            word("topic"),
            at,
            events,
            word("target"),
            ago(&replay["began"]),
            word("problem"),
        ]
    };
    let head = ["ID", "STATE", "TOPIC", "POSITION", "EVENTS", "TARGET", "STARTED", "PROBLEM"];
    print(&table(&head, &replays.iter().map(row).collect::<Vec<_>>()));
    Ok(())
}

fn act(one: &ReplayIdArgs, action: &str) -> Result<(), CliError> {
    one.at.client()?.post(&format!("/v1/replays/{}{action}", encode(&one.id)), "{}")?;
    Ok(())
}
