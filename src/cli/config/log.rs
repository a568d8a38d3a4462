//! `tidegate config log`: shows who changed which configuration, and when.

use serde_json::Value;

use crate::shared::cloud_client::{CloudArgs, encode};
use crate::shared::error::CliError;
use crate::shared::table::table;
use crate::shared::text::{document_label, json_line, pluralize};
use tidegate_api::rollouts::{ChangeView, RolloutLogEntryView, RolloutLogView, Verdict};

pub(super) const AFTER: &str = "\
  tidegate config log
  tidegate config log --gateway press-7    includes the outcome of each assignment

Names marked \"(unverified)\" were supplied by the client; set control.operators_file in cloud.toml to authenticate
operators.";

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Show only the entries that affect this gateway
    #[arg(long)]
    gateway: Option<String>,
    /// Maximum number of entries to show
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    /// Print the cloud's response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let gateway = args.gateway.as_ref().map(|gateway| format!("&gateway={}", encode(gateway))).unwrap_or_default();
    let path = format!("/v1/rollout-log?limit={}{gateway}", args.limit);
    let cloud = args.at.client()?;
    if args.json {
        return Ok(json_line(&cloud.get::<Value>(&path)?));
    }
    let log: RolloutLogView = cloud.get(&path)?;
    if log.lines.is_empty() {
        return Ok(match &args.gateway {
            Some(name) => format!("the rollout log has nothing about the gateway {name}\n"),
            None => "the rollout log is empty\n".to_owned(),
        });
    }
    let head = ["WHEN", "WHO", "ROLLOUT", "WHAT", "WHY"];
    let mut out = table(&head, &log.lines.into_iter().map(entry_row).collect::<Vec<_>>());
    if !log.assignments.is_empty() {
        let head = ["ASSIGNED", "NUMBER", "DOCUMENT", "ROLLOUT", "OUTCOME", "REASON"];
        out.push('\n');
        out += &table(&head, &log.assignments.into_iter().map(assignment_row).collect::<Vec<_>>());
    }
    Ok(out)
}

fn entry_row(entry: RolloutLogEntryView) -> Vec<String> {
    let mut event = entry.what;
    if let Some(wave) = entry.wave {
        event += &format!(" wave {}", wave + 1);
    }
    if entry.gateways > 0 {
        event += &format!(" {}", pluralize(entry.gateways, "gateway"));
    }
    if let Some(document) = &entry.document {
        event += &format!(" {}", document_label(document));
    }
    let reason = match entry.rejected {
        Some(rejection) => format!("(no effect: {rejection})"),
        None => entry.reason,
    };
    vec![entry.at, entry.by, entry.rollout.unwrap_or_default(), event, reason]
}

fn assignment_row(change: ChangeView) -> Vec<String> {
    vec![
        change.at,
        change.number.to_string(),
        document_label(&change.document),
        change.rollout.unwrap_or_default(),
        change.outcome.map_or("pending", Verdict::text).to_owned(),
        change.reason.unwrap_or_default(),
    ]
}
