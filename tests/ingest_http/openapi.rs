//! Checks the gateway's HTTP API against its OpenAPI description.

use super::harness::Gate;
use crate::support::description;

#[tokio::test(flavor = "multi_thread")]
async fn every_answer_is_one_that_the_description_names() {
    let gate = Gate::start(|_| {});
    let command = r#"{"name":"reboot","id":"1"}"#;
    let sent = gate.post("/v1/devices/press-7/commands", "content-type: application/json\r\n", command).await;
    assert_eq!(sent.status, 201);
    let url = format!("http://{}", gate.address);
    // The command stream never ends; `tests/commands_http.rs` covers it.
    let check = move || description::holds(&url, &["--exclude-operation-id", "takeCommands"]);
    tokio::task::spawn_blocking(check).await.unwrap();
}
