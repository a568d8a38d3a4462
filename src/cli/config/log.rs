//! `tidegate config log`: shows who changed which configuration, and when.

use serde_json::Value;

use crate::shared::cloud_client::{CloudArgs, encode};
use crate::shared::error::CliError;
use crate::shared::table::table;
use crate::shared::text::{document_label, text};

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
    let answer = args.at.client()?.get(&format!("/v1/rollout-log?limit={}{gateway}", args.limit))?;
    if args.json {
        return Ok(format!("{answer}\n"));
    }
    let lines = answer["lines"].as_array().cloned().unwrap_or_default();
    if lines.is_empty() {
        return Ok("the rollout log is empty\n".to_owned());
    }
    let row = |line: &Value| {
        let mut what = text(line, "what");
        if let Some(wave) = line["wave"].as_u64() {
            what += &format!(" wave {}", wave + 1);
        }
        match line["gateways"].as_u64() {
            Some(1) => what += " 1 gateway",
            Some(n) if n > 1 => what += &format!(" {n} gateways"),
            _ => {}
        }
        if line["document"].is_object() {
            what += &format!(" {}", document_label(&line["document"]));
        }
        let why = match line["rejected"].as_str() {
            Some(void) => format!("(no effect: {void})"),
            None => text(line, "reason"),
        };
        vec![text(line, "at"), text(line, "by"), text(line, "rollout"), what, why]
    };
    let mut out = table(&["WHEN", "WHO", "ROLLOUT", "WHAT", "WHY"], &lines.iter().map(row).collect::<Vec<_>>());
    let assignments = answer["assignments"].as_array().cloned().unwrap_or_default();
    if !assignments.is_empty() {
        let row = |change: &Value| {
            let outcome = change["outcome"].as_str().unwrap_or("pending").to_owned();
            let number = change["number"].to_string();
            vec![
                text(change, "at"),
                number,
                document_label(&change["document"]),
                text(change, "rollout"),
                outcome,
                text(change, "reason"),
            ]
        };
        out.push('\n');
        let head = ["ASSIGNED", "NUMBER", "DOCUMENT", "ROLLOUT", "OUTCOME", "REASON"];
        out += &table(&head, &assignments.iter().map(row).collect::<Vec<_>>());
    }
    Ok(out)
}
