//! `tidegate broker replay`: reads events that Pulsar still retains, and prints, counts or copies them.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::client::cloud::{CloudArgs, CloudClient, to_json};
use crate::terminal::args::{condition, range_end, range_start};
use crate::terminal::error::CliError;
use crate::terminal::output::{data_output, print};
use tidegate_api::replays::{ReplayRequest, ReplayState, ReplayView};
use tidegate_api::routes::Operation;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const AFTER: &str = "\
The broker retains consumed events for the time set in [pulsar] retention (7 days by default). A replay reads them again
without disturbing live consumption, at no more than --rate events per second.

  tidegate broker replay read --from 2026-12-01T08:00:00Z --to 2026-12-01T09:00:00Z >hour.ndjson
  tidegate broker replay read --gateway press-7 --where '$.motor.state=on'
  tidegate broker replay read --lane alarms --count
  tidegate broker replay read --lane alarms --into tidegate/replays/alarms-again
  tidegate broker replay stop 0123456789abcdef

Times refer to when the gateway sent an event to the broker, which is later than the event's own time if the gateway was
offline. Events are read one partition at a time, in order for each device. Duplicates are not removed: gateway,
run, lane and seq (in the broker: tg_stream and tg_seq) identify an event uniquely. A replay cannot be copied into a
lane, because the server would discard its events as duplicates.

Exit codes: 0 success; 1 the replay failed or was stopped; 64 rejected; 75 the server is unreachable, or the connection
was lost.";

#[derive(Subcommand, Clone, Debug)]
#[command(after_long_help = AFTER)]
pub enum ReplayCommand {
    /// Print events as one JSON object per line, count them, or copy them to another topic
    #[command(after_long_help = AFTER)]
    Read(Box<ReadArgs>),
    /// Stop a replay, and print how to continue it
    Stop(StopArgs),
}

/// Options that select the events to replay.
#[derive(Args, Clone, Debug)]
pub struct SelectionArgs {
    /// Lane to read; optional if there is only one
    #[arg(long, conflicts_with = "topic")]
    lane: Option<String>,
    /// Topic of the server's tenant to read instead of a lane: persistent://tenant/namespace/name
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
pub struct ReadArgs {
    /// Only count the events
    #[arg(long, conflicts_with_all = ["into", "detach"])]
    count: bool,
    /// Copy the events to this topic of the server's tenant: persistent://tenant/namespace/name
    #[arg(long, value_name = "TOPIC")]
    into: Option<String>,
    /// With --into: print the replay's ID and return without waiting for it to finish
    #[arg(long, requires = "into")]
    detach: bool,
    #[command(flatten)]
    selection: SelectionArgs,
}

#[derive(Args, Clone, Debug)]
pub struct StopArgs {
    /// ID of the replay, as `read --into` and `tidegate operators log` print it
    id: String,
    #[command(flatten)]
    at: CloudArgs,
}

pub fn run(command: &ReplayCommand) -> Result<(), CliError> {
    match command {
        ReplayCommand::Read(args) => match &args.into {
            Some(topic) => copy(args, topic),
            None if args.count => count(&args.selection),
            None => read(&args.selection),
        },
        ReplayCommand::Stop(args) => stop(args),
    }
}

fn count(selection: &SelectionArgs) -> Result<(), CliError> {
    let cloud = selection.at.client()?;
    let ended = wait_until_done(&cloud, start(&cloud, selection, "count")?)?;
    print(&format!("{} of {} events, {} bytes of data\n", ended.events, ended.read, ended.bytes));
    Ok(())
}

fn copy(args: &ReadArgs, topic: &str) -> Result<(), CliError> {
    let cloud = args.selection.at.client()?;
    let replay = start(&cloud, &args.selection, topic)?;
    if args.detach {
        print(&format!("{}\n", replay.id));
        return Ok(());
    }
    eprintln!("tidegate: the copy goes on after Ctrl-C; to stop it, run: tidegate broker replay stop {}", replay.id);
    let ended = wait_until_done(&cloud, replay)?;
    print(&format!("copied {} of {} events to {topic}\n", ended.events, ended.read));
    Ok(())
}

fn stop(StopArgs { id, at }: &StopArgs) -> Result<(), CliError> {
    let cloud = at.client()?;
    let replay = cloud.change(Operation::StopReplay.at(&[id]))?;
    print(&format!("{}\n", describe_end(&wait(&cloud, replay)?)));
    Ok(())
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
    cloud.post_once(Operation::CreateReplay, &selection.request(target))
}

fn read(selection: &SelectionArgs) -> Result<(), CliError> {
    let cloud = selection.at.client()?;
    let (location, events) =
        cloud.download(Operation::CreateReplay.into(), &to_json(&selection.request("download"))?)?;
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

/// Polls a replay until it has ended.
fn wait(cloud: &CloudClient, mut replay: ReplayView) -> Result<ReplayView, CliError> {
    while replay.state == ReplayState::Running {
        std::thread::sleep(POLL_INTERVAL);
        replay = cloud.get(Operation::GetReplay.at(&[&replay.id]))?;
    }
    Ok(replay)
}

/// Like [`wait`], but fails unless the replay has read its whole range.
fn wait_until_done(cloud: &CloudClient, replay: ReplayView) -> Result<ReplayView, CliError> {
    let ended = wait(cloud, replay)?;
    if ended.state != ReplayState::Done {
        return Err(CliError::failed(describe_end(&ended)));
    }
    Ok(ended)
}

/// Says how a replay has ended, and how to continue it.
fn describe_end(replay: &ReplayView) -> String {
    let problem = replay.problem.as_ref().map(|problem| format!(": {problem}")).unwrap_or_default();
    let outcome = format!("replay {} {}{problem}", replay.id, replay.state.text());
    if replay.state == ReplayState::Done {
        return outcome;
    }
    let from = replay.at.as_ref().map(|at| format!(" --from {at}")).unwrap_or_default();
    match replay.partition {
        Some(index) => {
            format!(
                "{outcome}; to continue, repeat it with --partition {index}{from}, and then for each later partition"
            )
        }
        None if from.is_empty() => outcome,
        None => format!("{outcome}; to continue, repeat it with{from}"),
    }
}
