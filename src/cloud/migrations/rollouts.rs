//! Converts the rollout log and its snapshots. In data format 1, a rollout had one document in place of a revision.
//! `[pure]`

use serde_json::{Value, json};
use tidegate_migrations::{add, for_each, take};

use crate::add_code;

/// Converts an event of the log. Apply it to every event: an old failure parses without its code, but counts wrongly.
pub fn event(event: &mut Value) {
    for_each(event, "what/created", &mut |created| {
        if let Some(document) = take(created, "target") {
            let layer = take(created, "layer").unwrap_or_default();
            add(created, "revision", revision(&layer, &document));
        }
    });
    for_each(event, "what/reported/reports/*", &mut |report| {
        if report["verdict"] == "failure" {
            add_code(report);
        }
    });
}

pub fn snapshot(snapshot: &mut Value) {
    for_each(snapshot, "V1/rollouts/rollouts/*/target/Document", &mut |target| {
        if target.is_array() {
            *target = revision(&target[0], &target[1]);
        }
    });
    for_each(snapshot, "V1/rollouts/gateways/*", &mut |gateway| {
        let document = &gateway["document"];
        // `good` has two assignment numbers, and then the last stack that has worked.
        let intended = json!({ "last": document["target"], "before": document["good"][2] });
        add(gateway, "intended", intended);
        add(gateway, "groups", json!([]));
    });
    for_each(snapshot, "V1/history/lines/*", &mut |line| {
        let is_automatic = line["by"].as_str().is_some_and(|by| by.starts_with("controller "));
        add(line, "is_automatic", is_automatic);
    });
}

/// Without a layer, the document replaced all layers.
fn revision(layer: &Value, document: &Value) -> Value {
    match (layer, document) {
        (Value::Null, Value::Null) => json!({ "all": {} }),
        (Value::Null, _) => json!({ "all": { "fleet": document } }),
        _ => json!({ "layer": [layer, document] }),
    }
}
