//! A gateway with local rules, and the ways in which the tests feed and read it.

use serde_json::Value;

use crate::support::gateway::Gateway;
use crate::support::mqtt::{Client, Options, Reply};
use crate::support::web;

/// The topic below which the episodes of local rules are retained.
pub const LOCAL: &str = "$SYS/tidegate/alerts/local";

pub fn post(gateway: &Gateway, device: &str, data: &Value) {
    web::post(format!("{}/v1/devices/{device}/events", gateway.url())).send_json(data).unwrap();
}

pub async fn subscribe(gateway: &Gateway, filter: &str) -> Client {
    let mut client = gateway.client(Options::new(&format!("panel-{}", uuid::Uuid::new_v4()))).await;
    client.subscribe(filter, 0).await;
    client
}

/// Returns the topic and the episode of the next message.
pub async fn next_episode(client: &mut Client) -> (String, Value) {
    match client.next().await {
        Reply::Publish { topic, payload, .. } => (topic, serde_json::from_slice(&payload).unwrap()),
        other => panic!("not a message: {other:?}"),
    }
}

/// Returns the codes of the gateway's problems.
pub fn problems(status: &Value) -> Vec<&str> {
    status["problems"].as_array().unwrap().iter().filter_map(|problem| problem["code"].as_str()).collect()
}
