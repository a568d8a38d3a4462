//! `tidegate model list` and `show`: print the model catalog, and how versions score on gateways.

use serde_json::Value;

use super::parse_name;
use crate::shared::cloud_client::{CloudArgs, encode};
use crate::shared::error::CliError;
use crate::shared::table::table;
use crate::shared::text::text;
use tidegate_fleet::manifest::ModelName;

#[derive(clap::Args, Clone, Debug)]
pub struct ListArgs {
    /// Print the cloud's response as JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

#[derive(clap::Args, Clone, Debug)]
pub struct ShowArgs {
    /// Name of the model, as shown by `tidegate model list`
    #[arg(value_parser = parse_name)]
    name: ModelName,
    /// Also list the gateways that have the model, with their scoring statistics
    #[arg(long)]
    gateways: bool,
    /// Print the cloud's response as JSON
    #[arg(long, conflicts_with = "gateways")]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub(super) fn list(args: &ListArgs) -> Result<String, CliError> {
    let items = args.at.client()?.get_all("/v1/models", "")?;
    if args.json {
        return Ok(format!("{}\n", Value::from(items)));
    }
    if items.is_empty() {
        return Ok("no model has been published yet; see `tidegate model publish --help`\n".to_owned());
    }
    let row = |item: &Value| {
        vec![
            text(item, "name"),
            item["version"].to_string(),
            text(item, "format"),
            megabytes(&item["size"]),
            when(item),
        ]
    };
    Ok(table(&["MODEL", "VERSION", "FORMAT", "SIZE", "PUBLISHED"], &items.iter().map(row).collect::<Vec<_>>()))
}

pub(super) fn show(args: &ShowArgs) -> Result<String, CliError> {
    let cloud = args.at.client()?;
    let model = cloud.get(&format!("/v1/models/{}", encode(args.name.as_str())))?;
    if args.json {
        return Ok(format!("{model}\n"));
    }
    let row = |version: &Value| {
        let parent = version["parent"].as_u64().map_or_else(|| "-".to_owned(), |parent| parent.to_string());
        let metadata = version["metadata"].as_object().into_iter().flatten();
        let about: Vec<String> =
            metadata.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect();
        let signer = text(version, "signer") + if version["revoked"] == true { " (revoked)" } else { "" };
        vec![
            version["version"].to_string(),
            megabytes(&version["size"]),
            megabytes(&version["pack"]["bytes"]),
            parent,
            version["self_test_rows"].as_u64().map_or_else(|| "-".to_owned(), |rows| format!("{rows} rows")),
            signer,
            when(version),
            about.join(" "),
        ]
    };
    let rows: Vec<_> = model["versions"].as_array().into_iter().flatten().map(row).collect();
    let mut out =
        table(&["VERSION", "SIZE", "NEW", "PARENT", "SELF-TEST", "SIGNED BY", "PUBLISHED", "METADATA"], &rows);
    let publishing = &model["publishing"];
    if publishing.is_object() {
        let (version, at, of) = (&publishing["version"], &publishing["messages"], &publishing["of"]);
        out += &format!("version {version} is being published: {at} of {of} messages\n");
    }
    if args.gateways {
        let rows: Vec<_> =
            cloud.get_all("/v1/gateways", "")?.iter().flat_map(|gateway| scores(gateway, &args.name)).collect();
        out += &match rows.is_empty() {
            true => "no gateway has reported this model\n".to_owned(),
            false => {
                let head = ["GATEWAY", "MODE", "VERSION", "SCORED", "FAILED", "ALARMS", "DISAGREED", "LATENCY"];
                format!("\n{}", table(&head, &rows))
            }
        };
    }
    Ok(out)
}

/// Returns table rows with a gateway's inference statistics for the active and shadow versions of a model.
fn scores(gateway: &Value, name: &ModelName) -> Vec<Vec<String>> {
    let present = gateway["models"]["present"].as_array().map(Vec::as_slice).unwrap_or_default();
    let Some(model) = present.iter().find(|model| model["name"] == name.as_str()) else { return Vec::new() };
    let scores = &model["scores"];
    let row = |use_: &str, version: &Value, run: &Value| {
        let version = version.as_u64()?;
        let run = if run["version"] == version { run } else { &Value::Null };
        let number = |n: &Value| n.as_u64().map_or_else(|| "-".to_owned(), |n| n.to_string());
        let attempts = run["scored"].as_u64().unwrap_or(0) + run["failed"].as_u64().unwrap_or(0);
        let held = run["held_us"].as_u64().filter(|_| attempts > 0).map(|held| format!("{} µs", held / attempts));
        let disagreed = match (use_, scores["compared"].as_u64()) {
            ("shadow", Some(compared)) => format!("{} of {compared}", scores["disagreed"].as_u64().unwrap_or(0)),
            _ => "-".to_owned(),
        };
        Some(vec![
            text(gateway, "gateway"),
            use_.to_owned(),
            version.to_string(),
            number(&run["scored"]),
            number(&run["failed"]),
            number(&run["alarms"]),
            disagreed,
            held.unwrap_or_else(|| "-".to_owned()),
        ])
    };
    let active = row("active", &model["version"], &scores["active"]);
    active.into_iter().chain(row("shadow", &model["shadow"], &scores["shadow"])).collect()
}

fn when(version: &Value) -> String {
    format!("{} by {}", text(version, "at"), text(version, "by"))
}

fn megabytes(bytes: &Value) -> String {
    format!("{:.2} MB", bytes.as_f64().unwrap_or(0.0) / 1e6)
}
