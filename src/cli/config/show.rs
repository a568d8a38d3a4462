//! `tidegate config show`: prints what a gateway runs, and where each value is from.

use std::time::Duration;

use serde_json::Value;

use super::{fetch, labels_of, layers_of};
use crate::shared::cloud_client::{CloudArgs, CloudClient};
use crate::shared::error::CliError;
use crate::shared::remote;
use crate::shared::table::table;
use crate::shared::text::text;
use tidegate_config::layers;
use tidegate_fleet::artifact::Action;

pub(super) const AFTER: &str = "\
The gateway itself answers, so the list includes its local file, its variables and what it got by joining. Secrets are
hidden. For a gateway that is offline, it shows only what its assigned layers set.

  tidegate config show --gateway press-7
  tidegate config show --gateway press-7 --defaults | grep uplink";

const ANSWER_WAIT_MAX: Duration = Duration::from_secs(30);

#[derive(clap::Args, Clone, Debug)]
pub struct Args {
    /// Name of the gateway
    #[arg(long)]
    gateway: String,
    /// Also list the keys that have their default value
    #[arg(long)]
    defaults: bool,
    /// Print one JSON object per key
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub(super) fn run(args: &Args) -> Result<String, CliError> {
    let (cloud, name) = (args.at.client()?, &args.gateway);
    let gateway = cloud.gateways(std::slice::from_ref(name), &[], false)?.pop().unwrap_or_default();
    let mut request = (gateway["present"] == true)
        .then(|| remote::Request::send(&cloud, name, &Action::Configuration))
        .transpose()?;
    let answer = request.as_mut().map(|request| request.wait(&cloud, ANSWER_WAIT_MAX)).transpose()?.flatten();
    let mut rows: Vec<[String; 3]> = match answer {
        Some(json) => {
            serde_json::from_slice(&json).map_err(|e| CliError::usage(format!("{name}: unreadable answer: {e}")))?
        }
        None => {
            eprintln!("tidegate: {name} does not answer; showing its assigned layers, without its local configuration");
            assigned(&cloud, &gateway)?
        }
    };
    let count = rows.len();
    rows.retain(|[.., source]| args.defaults || source != "default");
    if args.json {
        let line = |[key, value, source]: &[String; 3]| {
            format!("{}\n", serde_json::json!({"key": key, "value": value, "source": source}))
        };
        return Ok(rows.iter().map(line).collect());
    }
    let rest = (count > rows.len())
        .then(|| format!("{} more keys have their default; --defaults lists them\n", count - rows.len()));
    let rows: Vec<_> = rows.into_iter().map(|[key, value, source]| vec![key, source, value]).collect();
    Ok(table(&["KEY", "SOURCE", "VALUE"], &rows) + &rest.unwrap_or_default())
}

fn assigned(cloud: &CloudClient, gateway: &Value) -> Result<Vec<[String; 3]>, CliError> {
    let documents = layers_of(gateway).iter().map(|(_, sha256)| fetch(cloud, sha256)).collect::<Result<Vec<_>, _>>()?;
    let merged = layers::merge(&documents.iter().collect::<Vec<_>>(), &text(gateway, "gateway"), &labels_of(gateway));
    let Some(merged) = layers::parse_merged(&merged.map_err(CliError::usage)?) else { return Ok(Vec::new()) };
    let row = |(key, value): (String, layers::SettingValue)| {
        [key.clone(), value.to_string(), merged.source_of(&key).unwrap_or_default()]
    };
    Ok(merged.values().into_iter().map(row).collect())
}
