//! `tidegate nodes`: lists the gateways with the state that they last reported to the cloud.

use clap::Args;
use serde_json::Value;

use super::CliError;
use super::cloud_client::{CloudArgs, ago, document_label, encode, table};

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

/// Describes each assigned model that the gateway rejected or reverted, with the reason.
fn model_failures(models: &Value) -> impl Iterator<Item = String> {
    let list = |key: &str| models[key].as_array().map(Vec::as_slice).unwrap_or_default();
    let (assigned, reported) = (list("assigned"), list("reported"));
    reported.iter().filter_map(|told| {
        let outcome = told["outcome"].as_str().filter(|outcome| matches!(*outcome, "refused" | "reverted"))?;
        assigned.iter().find(|model| model["name"] == told["name"] && model["version"] == told["version"])?;
        let (name, reason) = (told["name"].as_str()?, told["reason"].as_str()?);
        Some(format!("model {name} {} {outcome}: {reason}", told["version"]))
    })
}

/// Summarizes a gateway's state for the STATE column.
pub fn state(node: &Value) -> String {
    let assigned = &node["assignment"];
    let (number, decided) = (assigned["number"].as_u64(), &node["decided"]);
    let mut parts = Vec::new();
    if let Some(key) = node["key_conflict"]["key"].as_str() {
        parts.push(format!("untrusted key {key} also signs its reports (use --reset-key if its disk was replaced)"));
    }
    if node["duplicate_identity"] == true {
        parts.push("duplicate identity: two machines use this name (give one of them another node.id)".to_owned());
    }
    if node["present"] != true {
        parts.push(if node["stopped"] == true { "stopped".to_owned() } else { "offline".to_owned() });
    }
    if !assigned.is_null() && decided["number"].as_u64() == number && decided["outcome"] != "committed" {
        let word = |key: &str| decided[key].as_str().unwrap_or_default();
        parts.push(format!("{}: {}", word("outcome"), word("reason")));
    } else if assigned["outstanding"] == true {
        let is_tried = !node["trial"].is_null();
        let refused = node["refused"]["reason"].as_str().filter(|_| !is_tried);
        parts.push(match (is_tried, refused) {
            (true, _) => "on trial".to_owned(),
            (false, Some(why)) => format!("pending (rejected a message: {why})"),
            (false, None) => "pending".to_owned(),
        });
    }
    parts.extend(model_failures(&node["models"]));
    // The gateway reports this itself, so it may be forged. The cloud's status and rollouts explain the remedy.
    if let Some(how) = node["ahead"].as_str() {
        let taken = &node["accepted"];
        let epoch = taken["epoch"].as_u64().map(|epoch| format!(" of epoch {epoch}")).unwrap_or_default();
        let taken = taken["number"].as_u64().map(|n| format!(" {n}{epoch}")).unwrap_or_default();
        let remedy =
            if how == "log" { "tidegate rollout raise-numbers --help" } else { "tidegate config keyring --help" };
        parts.push(format!("accepted assignment{taken}, which this cloud never issued (see {remedy})"));
    }
    if parts.is_empty() { "ok".to_owned() } else { parts.join(", ") }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn a_refused_model_is_not_ok_until_another_version_is_assigned() {
        let node = |assigned: u64| {
            json!({"present": true, "assignment": null, "models": {
                "assigned": [{"name": "anomaly", "version": assigned}],
                "reported": [{"name": "anomaly", "version": 4, "outcome": "refused", "reason": "too-large: 9 MB"}],
            }})
        };
        assert_eq!(super::state(&node(4)), "model anomaly 4 refused: too-large: 9 MB");
        assert_eq!(super::state(&node(5)), "ok");
    }
}
