//! `tidegate model list`: prints the model catalog, and how versions score on gateways.

use serde_json::Value;

use super::parse_name;
use crate::client::cloud::{CloudArgs, CloudClient};
use crate::terminal::error::CliError;
use crate::terminal::table::table;
use crate::terminal::text::{ago, json_line, or_dash};
use tidegate_api::gateways::GatewayView;
use tidegate_api::models::{ModelSummary, ModelView, PublishProgress, VersionView};
use tidegate_api::routes::Operation;
use tidegate_fleet::manifest::ModelName;
use tidegate_fleet::report::VersionScores;

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Model whose versions to list, with their publisher, date and parent version
    #[arg(value_parser = parse_name)]
    name: Option<ModelName>,
    /// Also list the gateways that have the model, with their scoring statistics
    #[arg(long, requires = "name")]
    gateways: bool,
    /// Print the server's response as JSON
    #[arg(long, conflicts_with = "gateways")]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let cloud = args.at.client()?;
    match &args.name {
        Some(name) => list_versions(&cloud, name, args),
        None => list_models(&cloud, args),
    }
}

fn list_models(cloud: &CloudClient, args: &Args) -> Result<String, CliError> {
    if args.json {
        return Ok(json_line(&cloud.get_all::<Value>(Operation::ListModels)?));
    }
    let models: Vec<ModelSummary> = cloud.get_all(Operation::ListModels)?;
    if models.is_empty() {
        return Ok("no model has been published yet; see `tidegate model publish --help`\n".to_owned());
    }
    let row = |ModelSummary { newest, .. }: &ModelSummary| {
        vec![
            newest.name.to_string(),
            newest.version.to_string(),
            newest.format.to_string(),
            megabytes(newest.size),
            published(newest),
        ]
    };
    Ok(table(&["MODEL", "VERSION", "FORMAT", "SIZE", "PUBLISHED"], &models.iter().map(row).collect::<Vec<_>>()))
}

fn list_versions(cloud: &CloudClient, name: &ModelName, args: &Args) -> Result<String, CliError> {
    let call = Operation::GetModel.at(&[name.as_str()]);
    if args.json {
        return Ok(json_line(&cloud.get::<Value>(&call)?));
    }
    let model: ModelView = cloud.get(&call)?;
    let head = ["VERSION", "SIZE", "NEW", "PARENT", "SELF-TEST", "SIGNED BY", "PUBLISHED", "METADATA"];
    let mut out = table(&head, &model.versions.iter().map(version_row).collect::<Vec<_>>());
    if let Some(PublishProgress { version, messages, of }) = model.publishing {
        out += &format!("version {version} is being published: {messages} of {of} messages\n");
    }
    if args.gateways {
        let rows: Vec<_> = cloud.all_gateways()?.iter().flat_map(|gateway| score_rows(gateway, name)).collect();
        if rows.is_empty() {
            out += "no gateway has reported this model\n";
        } else {
            let head = ["GATEWAY", "MODE", "VERSION", "SCORED", "FAILED", "ALARMS", "DISAGREED", "LATENCY", "AS OF"];
            out += &format!("\n{}", table(&head, &rows));
        }
    }
    Ok(out)
}

fn version_row(version: &VersionView) -> Vec<String> {
    let metadata: Vec<String> = version.metadata.iter().map(|(key, value)| format!("{key}={value}")).collect();
    vec![
        version.version.to_string(),
        megabytes(version.size),
        megabytes(version.pack.bytes),
        or_dash(version.parent),
        or_dash(version.self_test_rows.map(|rows| format!("{rows} rows"))),
        format!("{}{}", version.signer, if version.revoked { " (revoked)" } else { "" }),
        published(version),
        metadata.join(" "),
    ]
}

/// Returns table rows with a gateway's inference statistics for the active and shadow versions of a model.
fn score_rows(gateway: &GatewayView, name: &ModelName) -> Vec<Vec<String>> {
    let Some(model) = gateway.models.present.iter().find(|model| model.name == *name) else { return Vec::new() };
    let row = |mode: &str, version: u64, scores: Option<VersionScores>, disagreed: Option<String>| {
        let scores = scores.filter(|scores| scores.version == version);
        let latency_us = scores.and_then(|scores| scores.held_us.checked_div(scores.scored + scores.failed));
        vec![
            gateway.name.clone(),
            mode.to_owned(),
            version.to_string(),
            or_dash(scores.map(|scores| scores.scored)),
            or_dash(scores.map(|scores| scores.failed)),
            or_dash(scores.map(|scores| scores.alarms)),
            or_dash(disagreed),
            or_dash(latency_us.map(|latency_us| format!("{latency_us} µs"))),
            ago(gateway.heartbeat_at.as_deref()),
        ]
    };
    let scores = model.scores.unwrap_or_default();
    let mut rows = Vec::new();
    if let Some(version) = model.version {
        rows.push(row("active", version, scores.active, None));
    }
    if let Some(version) = model.shadow {
        let disagreed = (scores.compared > 0).then(|| format!("{} of {}", scores.disagreed, scores.compared));
        rows.push(row("shadow", version, scores.shadow, disagreed));
    }
    rows
}

fn published(version: &VersionView) -> String {
    format!("{} by {}", version.at, version.by)
}

fn megabytes(bytes: u64) -> String {
    format!("{:.2} MB", bytes as f64 / 1e6)
}
