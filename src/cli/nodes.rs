//! `tidegate nodes`: lists the gateways with the state that they last reported to the cloud.

use clap::Args;
use serde_json::Value;

use crate::shared::cloud_client::{CloudArgs, encode};
use crate::shared::error::CliError;
use crate::shared::node_state::state;
use crate::shared::table::table;
use crate::shared::text::{ago, document_label};

pub const AFTER: &str = "\
  tidegate nodes
  tidegate nodes --group plant-7
  tidegate nodes press-7 --json
  tidegate nodes press-7 --reset-key

STATE is \"ok\" when the gateway runs its assigned document and models. \"local\" means the local configuration without a
pushed document.

Exit codes: 0 success; 64 unknown gateway; 75 the cloud is unreachable.";

#[derive(Args, Clone, Debug)]
pub struct NodesArgs {
    /// Show only this gateway
    #[arg(conflicts_with = "group")]
    node: Option<String>,
    /// Show only the gateways in this group (node.groups)
    #[arg(long)]
    group: Option<String>,
    /// Forget the gateway's public key and trust the next one that it uses, for example after a disk replacement
    #[arg(long, requires = "node")]
    reset_key: bool,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    at: CloudArgs,
}

pub fn run(args: &NodesArgs) -> Result<String, CliError> {
    let cloud = args.at.client()?;
    if let (Some(node), true) = (&args.node, args.reset_key) {
        cloud.delete(&format!("/v1/nodes/{}/key", encode(node)))?;
        return Ok(format!("reset the key of {node}; the next key that signs its reports will be trusted\n"));
    }
    let nodes = match &args.node {
        Some(node) => vec![cloud.get(&format!("/v1/nodes/{}", encode(node)))?],
        None => {
            let group = args.group.as_ref().map(|group| format!("&group={}", encode(group))).unwrap_or_default();
            cloud.get_all("/v1/nodes", &group)?
        }
    };
    if args.json {
        return Ok(nodes.iter().map(|node| format!("{node}\n")).collect());
    }
    if nodes.is_empty() {
        return Ok(
            "no gateway has reported yet; check that their [uplink] points to this cloud's Pulsar cluster\n".to_owned()
        );
    }
    let row = |node: &Value| {
        let word = |key: &str| node[key].as_str().unwrap_or("-").to_owned();
        let groups = node["groups"].as_array().map(Vec::as_slice).unwrap_or_default();
        let groups: Vec<&str> = groups.iter().filter_map(Value::as_str).collect();
        let is_to_run = if node["assignment"].is_null() { "-".to_owned() } else { document_label(&node["assignment"]) };
        let runs = if node["committed"].is_null() { "-".to_owned() } else { document_label(&node["committed"]) };
        vec![word("node"), groups.join(","), word("software"), ago(&node["last_seen_at"]), runs, is_to_run, state(node)]
    };
    let head = ["NODE", "GROUPS", "SOFTWARE", "LAST SEEN", "RUNNING", "ASSIGNED", "STATE"];
    Ok(table(&head, &nodes.iter().map(row).collect::<Vec<_>>()))
}
