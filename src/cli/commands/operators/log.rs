//! `tidegate operators log`: shows who changed what in the cloud, and the result.

use clap::Args;

use crate::client::cloud::CloudArgs;
use crate::terminal::error::CliError;
use crate::terminal::table::table;
use crate::terminal::text::json_line;
use tidegate_api::operators::{OperatorLogEntry, OperatorLogView};
use tidegate_api::routes::Operation;

pub const AFTER: &str = "\
  tidegate operators log
  tidegate operators log --limit 1000 --json | grep anna

The log records every request that changes something: configuration, rollouts, models, commands, replays and removed
gateways. Names marked \"(unverified)\" were supplied by the client; set control.operators_file in cloud.toml to
authenticate operators.

Exit codes: 0 success; 75 the server is unreachable.";

#[derive(Args, Clone, Debug)]
pub struct OperatorLogArgs {
    /// Number of most recent entries to show, at most 1000
    #[arg(long, default_value_t = 100)]
    limit: u32,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub fn run(args: &OperatorLogArgs) -> Result<String, CliError> {
    let log: OperatorLogView =
        args.at.client()?.get(Operation::GetOperatorLog.with("limit", &args.limit.to_string()))?;
    if log.has_lost_entries {
        eprintln!("tidegate: warning: the broker has lost entries of this log, so it is not complete");
    }
    let entries = log.items;
    if args.json {
        return Ok(entries.iter().map(json_line).collect());
    }
    if entries.is_empty() {
        return Ok("the operator log is empty\n".to_owned());
    }
    let row = |OperatorLogEntry { at, by, from, request, status, what: details }| {
        vec![at, by, from.to_string(), status.to_string(), request, details]
    };
    Ok(table(
        &["TIME", "BY", "FROM", "RESULT", "REQUEST", "DETAILS"],
        &entries.into_iter().map(row).collect::<Vec<_>>(),
    ))
}
