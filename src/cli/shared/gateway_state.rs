//! Describes a gateway's reported state in words. [pure]

use serde_json::Value;

use super::text::text;
use tidegate_fleet::assignment_number::{NEW_EPOCH, REPLACE_UNKNOWN};
use tidegate_fleet::release;

/// Returns the groups of a gateway or join token, for a table.
pub fn groups(owner: &Value) -> String {
    owner["groups"].as_array().into_iter().flatten().filter_map(Value::as_str).collect::<Vec<_>>().join(",")
}

/// Returns the labels of a gateway or join token, for a table.
pub fn labels(owner: &Value) -> String {
    let labels = owner["labels"].as_object().into_iter().flatten();
    labels.map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default())).collect::<Vec<_>>().join(",")
}

/// Summarizes a gateway's state for the STATE column.
pub fn state(gateway: &Value) -> String {
    let assigned = &gateway["assignment"];
    let (number, decided) = (assigned["number"].as_u64(), &gateway["decided"]);
    let (name, standing) = (gateway["gateway"].as_str().unwrap_or_default(), gateway["standing"].as_str());
    let machines = gateway["machines"].as_array().map(Vec::as_slice).unwrap_or_default();
    if let [only] = machines
        && let Some(new_name) = only["new_name"].as_str()
    {
        return format!("becomes {new_name} at its next contact");
    }
    match standing {
        Some("pending") if !assigned.is_null() => {
            return format!(
                "waits for approval, then gets what is assigned to its name: tidegate gateways approve {name}"
            );
        }
        Some("pending") => return format!("waits for approval: tidegate gateways approve {name}"),
        _ if gateway["claimed_by"].is_string() => {
            let key = gateway["claimed_by"].as_str().unwrap_or_default();
            return format!(
                "key {key} claims this name (if it is a replacement from after the server's backup: tidegate gateways \
                 approve {name}; otherwise join.secret_file was stolen)"
            );
        }
        Some("revoked") => return "revoked".to_owned(),
        Some("reserved") if gateway["last_seen_at"].is_null() => return "reserved for a new machine".to_owned(),
        _ => {}
    }
    let mut parts = Vec::new();
    if let Some(key) = gateway["key_conflict"]["key"].as_str() {
        parts.push(format!(
            "untrusted key {key} also signs its reports (after a disk swap: tidegate gateways replace {name})"
        ));
    }
    if machines.len() > 1 {
        parts.push(format!("{} machines use this name", machines.len()));
    } else if gateway["duplicate_identity"] == true {
        let remedy = "they lack distinct hardware IDs; set gateway.hardware_id";
        parts.push(format!("duplicate identity: two machines use this name ({remedy})"));
    }
    if standing == Some("joined") && gateway["last_seen_at"].is_null() {
        parts.push("joined, but silent".to_owned());
    } else if gateway["present"] != true {
        parts.push(if gateway["stopped"] == true { "stopped".to_owned() } else { "offline".to_owned() });
    }
    if !assigned.is_null() && decided["number"].as_u64() == number && decided["outcome"] != "committed" {
        let word = |key: &str| decided[key].as_str().unwrap_or_default();
        parts.push(format!("{}: {}", word("outcome"), word("reason")));
    } else if assigned["outstanding"] == true {
        let is_tried = !gateway["trial"].is_null();
        let refused = gateway["refused"]["reason"].as_str().filter(|_| !is_tried);
        parts.push(match (is_tried, refused) {
            (true, _) => "on trial".to_owned(),
            (false, Some(why)) => format!("pending (rejected a message: {why})"),
            (false, None) => "pending".to_owned(),
        });
    }
    parts.extend(gateway["problems"].as_array().into_iter().flatten().map(|problem| text(problem, "summary")));
    parts.extend(model_failures(&gateway["models"]));
    parts.extend(upgrade_progress(&gateway["models"]));
    parts.extend(missing_updates(gateway));
    if gateway["needs_epoch"] == true {
        parts.push(format!("has changes that this cloud does not know (after a restore, {NEW_EPOCH})"));
    } else if gateway["ahead"] == true {
        parts.push(format!("has a document or a device list that this cloud does not know ({REPLACE_UNKNOWN})"));
    }
    if parts.is_empty() { "ok".to_owned() } else { parts.join(", ") }
}

fn missing_updates(gateway: &Value) -> impl Iterator<Item = String> {
    let updates = [("lacks_trust_bundle", "trust bundle"), ("lacks_device_lists", "device list")];
    updates.into_iter().filter(|(field, _)| gateway[field] == true).map(|(_, what)| format!("lacks the newest {what}"))
}

fn upgrade_progress(models: &Value) -> Option<String> {
    let own = |key: &str| models[key].as_array()?.iter().find(|model| model["name"] == release::NAME);
    let assigned = own("assigned").filter(|assigned| assigned["mode"] != "off")?;
    match own("reported").filter(|told| told["version"] == assigned["version"]) {
        None => Some("downloading an upgrade".to_owned()),
        Some(told) => (told["outcome"] == "fetched").then(|| "upgrade on trial".to_owned()),
    }
}

/// Describes each assigned model that the gateway rejected or reverted, with the reason.
fn model_failures(models: &Value) -> impl Iterator<Item = String> {
    let list = |key: &str| models[key].as_array().map(Vec::as_slice).unwrap_or_default();
    let (assigned, reported) = (list("assigned"), list("reported"));
    reported.iter().filter_map(|told| {
        let outcome = told["outcome"].as_str().filter(|outcome| matches!(*outcome, "refused" | "reverted"))?;
        assigned.iter().find(|model| model["name"] == told["name"] && model["version"] == told["version"])?;
        let (name, reason) = (told["name"].as_str()?, told["reason"].as_str()?);
        let what =
            if name == release::NAME { "upgrade".to_owned() } else { format!("model {name} {}", told["version"]) };
        Some(format!("{what} {outcome}: {reason}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn gateway_status_shows_rejected_model_until_another_version_is_assigned() {
        let gateway = |assigned: u64| {
            json!({"present": true, "assignment": null, "models": {
                "assigned": [{"name": "anomaly", "version": assigned}],
                "reported": [{"name": "anomaly", "version": 4, "outcome": "refused", "reason": "too-large: 9 MB"}],
            }})
        };
        assert_eq!(state(&gateway(4)), "model anomaly 4 refused: too-large: 9 MB");
        assert_eq!(state(&gateway(5)), "ok");
    }
}
