//! `tidegate broker replay`: reads events that Pulsar still retains, and prints, counts or copies them.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::Value;

use crate::client::cloud::{CloudArgs, CloudClient, encode, to_json};
use crate::terminal::args::{condition, range_end, range_start};
use crate::terminal::error::CliError;
use crate::terminal::output::{data_output, print};
use crate::terminal::table::table;
use crate::terminal::text::{ago, json_line, or_dash};
use tidegate_api::List;
use tidegate_api::replays::{ReplayRequest, ReplayState, ReplayView};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const AFTER: &str = "\
The broker retains consumed events for the time set in [pulsar] retention (7 days by default). A replay reads them again
without disturbing live consumption, at no more than --rate events per second.

  tidegate broker replay read --from 2026-12-01T08:00:00Z --to 2026-12-01T09:00:00Z >hour.ndjson
  tidegate broker replay read --gateway press-7 --where '$.motor.state=on'
  tidegate broker replay count --lane alarms                     accepts the same filters
  tidegate broker replay copy --lane alarms --into tidegate/replays/alarms-again
  tidegate broker replay list
  tidegate broker replay stop 0123456789abcdef

Times refer to when the gateway sent an event to the broker, which is later than the event's own time if the gateway was
offline. Events are read one partition at a time, in order for each device. Duplicates are not removed: gateway,
run, lane and seq (in the broker: tg_stream and tg_seq) identify an event uniquely. A replay cannot be copied into a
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
    /// End at a time or after an entry ID [default: the current end of the topic]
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
    selection: SelectionArgs,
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
        ReplayCommand::Read(selection) => read(selection),
        ReplayCommand::Count(selection) => {
            let cloud = selection.at.client()?;
            let ended = wait(&cloud, start(&cloud, selection, "count")?)?;
            print(&format!("{} of {} events, {} bytes of data\n", ended.events, ended.read, ended.bytes));
            Ok(())
        }
        ReplayCommand::Copy(CopyArgs { into, detach, selection }) => {
            let cloud = selection.at.client()?;
            let replay = start(&cloud, selection, into)?;
            if *detach {
                print(&format!("{}\n", replay.id));
                return Ok(());
            }
            let ended = wait(&cloud, replay)?;
            print(&format!("copied {} of {} events to {into}\n", ended.events, ended.read));
            Ok(())
        }
        ReplayCommand::List(args) => list(args),
        ReplayCommand::Pause(replay) => act(replay, "pause"),
        ReplayCommand::Resume(replay) => act(replay, "resume"),
        ReplayCommand::Stop(ReplayIdArgs { id, at }) => {
            at.client()?.delete::<ReplayView>(&format!("/v1/replays/{}", encode(id)))?;
            Ok(())
        }
    }
}

impl SelectionArgs {
    fn request(&self, target: &str) -> ReplayRequest {
        ReplayRequest {
            lane: self.lane.clone(),
            topic: self.topic.clone(),
            partition: self.partition,
            // The cloud checks whatever is not a time, because it may be an entry ID.
            from: self.from.as_ref().map(|text| range_start(text).unwrap_or_else(|_| text.clone())),
            to: self.to.as_ref().map(|text| range_end(text).unwrap_or_else(|_| text.clone())),
            gateway: self.gateway.clone(),
            device: self.device.clone(),
            ty: self.ty.clone(),
            conditions: self.conditions.iter().cloned().collect(),
            target: Some(target.to_owned()),
            rate: self.rate,
        }
    }
}

/// Starts a replay. Never retries, because a repeated request would start a second replay.
fn start(cloud: &CloudClient, selection: &SelectionArgs, target: &str) -> Result<ReplayView, CliError> {
    cloud.post_once("/v1/replays", &selection.request(target))
}

fn read(selection: &SelectionArgs) -> Result<(), CliError> {
    let cloud = selection.at.client()?;
    let (location, events) = cloud.download("POST", "/v1/replays", &to_json(&selection.request("download"))?)?;
    let mut events = BufReader::with_capacity(64 << 10, events);
    let mut out = data_output();
    let broken = |error: io::Error| {
        let problem = cloud.get::<ReplayView>(&location).ok().and_then(|replay| replay.problem);
        let reason = problem.unwrap_or_else(|| error.to_string());
        CliError::temporary(format!("the replay was interrupted, so the output is incomplete: {reason}"))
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
fn wait(cloud: &CloudClient, mut replay: ReplayView) -> Result<ReplayView, CliError> {
    while matches!(replay.state, ReplayState::Running | ReplayState::Paused) {
        std::thread::sleep(POLL_INTERVAL);
        replay = cloud.get(&format!("/v1/replays/{}", replay.id))?;
    }
    if replay.state == ReplayState::Done {
        return Ok(replay);
    }
    let reason = replay.problem.as_deref().unwrap_or("requested by an operator");
    let position = replay.at.map(|at| format!("; it completed all entries up to {at}")).unwrap_or_default();
    Err(CliError::failed(format!("replay {} is {}: {reason}{position}", replay.id, replay.state.text())))
}

fn list(args: &ListArgs) -> Result<(), CliError> {
    let cloud = args.at.client()?;
    if args.json {
        print(&cloud.get::<List<Value>>("/v1/replays")?.items.iter().map(json_line).collect::<String>());
        return Ok(());
    }
    let replays = cloud.get::<List<ReplayView>>("/v1/replays")?.items;
    let row = |replay: &ReplayView| {
        let partition = replay.partition.map(|index| format!("partition {index} ")).unwrap_or_default();
        vec![
            replay.id.clone(),
            replay.state.text().to_owned(),
            replay.topic.clone(),
            format!("{partition}{}", or_dash(replay.at.as_ref())),
            replay.events.to_string(),
            replay.target.clone(),
            ago(Some(&replay.began)),
            or_dash(replay.problem.as_ref()),
        ]
    };
    let head = ["ID", "STATE", "TOPIC", "POSITION", "EVENTS", "TARGET", "STARTED", "PROBLEM"];
    print(&table(&head, &replays.iter().map(row).collect::<Vec<_>>()));
    Ok(())
}

fn act(ReplayIdArgs { id, at }: &ReplayIdArgs, action: &str) -> Result<(), CliError> {
    at.client()?.post_empty::<ReplayView>(&format!("/v1/replays/{}/{action}", encode(id)))?;
    Ok(())
}
