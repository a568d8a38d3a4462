//! `tidegate gateways logs`: reads the log that a gateway keeps, through the cloud.

use std::time::{Duration, Instant};

use crate::client::cloud::CloudClient;
use crate::client::remote::{RemoteArgs, Request, note_if_offline};
use crate::terminal::args::{ConfigArgs, age};
use crate::terminal::error::CliError;
use crate::terminal::output::print;
use tidegate_fleet::artifact::Action;
use tidegate_fleet::artifact::request::WAIT_S_MAX;

pub const AFTER: &str = "\
A gateway keeps about the last megabyte of its log, also across crashes and upgrades. An answer has at most the last
512 KiB, and no secrets. For more detail, push a document with log.level = \"debug\".

  tidegate gateways logs press-7 --from 15min
  tidegate gateways logs press-7 --follow
  tidegate gateways logs --group plant-7 | grep -E 'WARN|ERROR'

Exit codes: 0 success; 1 a gateway refused; 64 unknown gateway, or no permission; 75 no answer in time.";

/// Time without the end of an answer after which `--follow` asks again, because the gateway may have restarted.
const FOLLOW_AGAIN_AFTER: Duration = Duration::from_secs(WAIT_S_MAX as u64 + 15);

#[derive(clap::Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("gateways").required(true).multiple(true).args(["gateway", "group"])))]
#[command(mut_arg("gateway", |arg| arg.long(None)))]
pub struct LogsArgs {
    /// Start with the lines of this time, such as 15min (ago) or "2026-12-22 08:00"
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = age)]
    from: Duration,
    /// Keep printing new lines of one gateway, until Ctrl-C
    #[arg(short, long, conflicts_with_all = ["group", "request"])]
    follow: bool,
    #[command(flatten)]
    remote: RemoteArgs,
    #[command(flatten)]
    config: ConfigArgs,
}

pub fn run(args: &LogsArgs) -> Result<(), CliError> {
    let cloud = args.remote.client(args.config.config.as_deref())?;
    if args.follow {
        let [gateway] = args.remote.gateway.as_slice() else {
            return Err(CliError::usage("--follow takes one gateway"));
        };
        return follow(&cloud, gateway, args.from);
    }
    let action = Action::Logs { since_s: args.from.as_secs(), after: None, follow_s: 0 };
    args.remote.ask_all(&cloud, &action, |gateway, answer| {
        if answer.is_empty() {
            eprintln!("tidegate: {gateway} has logged nothing in this time; try an earlier --from");
        }
        let prefix = if args.remote.is_single() { String::new() } else { format!("{gateway}: ") };
        for line in String::from_utf8_lossy(&answer).split_inclusive('\n') {
            print(&format!("{prefix}{line}"));
        }
        Ok(())
    })
}

fn follow(cloud: &CloudClient, gateway: &str, since: Duration) -> Result<(), CliError> {
    let started = Instant::now();
    let mut after = None;
    loop {
        note_if_offline(&cloud.gateway(gateway)?);
        // Requests must not pile up for a gateway that is offline.
        while !cloud.gateway(gateway).is_ok_and(|state| state.present) {
            std::thread::sleep(Duration::from_secs(2));
        }
        let since_s = since.saturating_add(started.elapsed()).as_secs();
        let mut request =
            Request::send(cloud, gateway, &Action::Logs { since_s, after: after.clone(), follow_s: WAIT_S_MAX })?;
        let sent = Instant::now();
        let mut is_complete = false;
        while !is_complete && sent.elapsed() < FOLLOW_AGAIN_AFTER {
            is_complete = request.poll(cloud)?;
            let lines = request.take_lines();
            after = lines.lines().last().and_then(|line| line.split(' ').next()).map(str::to_owned).or(after);
            print(&lines);
        }
    }
}
