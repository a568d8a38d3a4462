//! Checks the gateway's HTTP API against its OpenAPI description.

use std::process::Command;
use std::time::Duration;

use super::harness::{HttpServer, PATIENCE};
use crate::support::binary;
use crate::support::openapi;
use crate::support::process::Tidegate;
use crate::support::python::python;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn gateway_responses_conform_to_openapi_description() {
    // A valid long poll must end before schemathesis gives up, after 10 s.
    let server = HttpServer::start(|config| config.commands.max_wait = Duration::from_secs(1));
    let command = r#"{"name":"reboot","id":"1"}"#;
    let sent = server.post("/v1/devices/press-7/commands", "content-type: application/json\r\n", command).await;
    assert_eq!(sent.status, 201);
    let url = format!("http://{}", server.address);
    // The command stream never ends; `tests/ingest/device_commands.rs` covers it.
    let check = move || openapi::check(&url, &["--exclude-operation-id", "receiveCommands"]);
    tokio::task::spawn_blocking(check).await.unwrap();
}

#[test]
#[ignore = "needs Python"]
fn openapi_formats_match_what_the_gateway_accepts_and_returns() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let config = format!("[gateway]\ndata_dir = {data:?}\n[[bridge]]\nname = \"old\"\nurl = \"mqtt://127.0.0.1:1\"\n");
    let mut gateway = Tidegate::start(binary(), "edge", dir.path(), &config);
    gateway.wait_ready(PATIENCE);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/ingest/http/openapi_formats.py");
    let out = Command::new(python()).args([script, &gateway.url(), &gateway.token()]).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}
