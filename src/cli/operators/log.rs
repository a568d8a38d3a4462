//! `tidegate operators log`: shows who changed what in the cloud, and the result.

use clap::Args;
use serde_json::Value;

use crate::shared::cloud_client::CloudArgs;
use crate::shared::error::CliError;
use crate::shared::table::table;

pub const AFTER: &str = "\
  tidegate operators log
  tidegate operators log --limit 1000 --json | grep anna

The log records every request that changes something: configuration, rollouts, models, commands, replays and removed
gateways. Names marked \"(unverified)\" were supplied by the client; set control.operators_file in cloud.toml to
authenticate operators.

Exit codes: 0 success; 75 the cloud is unreachable.";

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
    let mut answer = args.at.client()?.get(&format!("/v1/operator-log?limit={}", args.limit))?;
    let Value::Array(entries) = answer["items"].take() else {
        return Err(CliError::internal(
            "unexpected response: the server is not a Tidegate cloud, or runs another version",
        ));
    };
    if args.json {
        return Ok(entries.iter().map(|entry| format!("{entry}\n")).collect());
    }
    if entries.is_empty() {
        return Ok("the operator log is empty\n".to_owned());
    }
    let row = |entry: &Value| {
        let word = |key: &str| entry[key].as_str().unwrap_or("-").to_owned();
        vec![word("at"), word("by"), word("from"), entry["status"].to_string(), word("request"), word("what")]
    };
    Ok(table(&["TIME", "BY", "FROM", "RESULT", "REQUEST", "DETAILS"], &entries.iter().map(row).collect::<Vec<_>>()))
}
