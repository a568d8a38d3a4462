//! Checks the cloud's operator API against its OpenAPI description.

use std::process::Command;

use serde_json::json;

use super::fake_gateways::FakeGateways;
use super::site::{document, plan, start_site};
use crate::support::gateway::Gateway;
use crate::support::openapi;
use crate::support::python::python;
use crate::support::server::Server;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn cloud_responses_conform_to_openapi_description() {
    let site = start_site("openapi", "");
    let fleet = FakeGateways::start(&site);
    fleet.install(["press-7".to_owned()], "plant-7");
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == true);
    site.wait_ready(0);
    let digest = site.store(0, &document(1, "max_batch = 5"));
    site.push(0, "push-1", Some(&digest), &json!({ "gateways": ["press-7"] }), &plan(&[100], 0));
    site.wait(0, "/readyz", |ready| ready["status"] == "ready");
    // The stream never ends; `tests/cloud/live_stream` covers it.
    let token = format!("authorization: {}", site.clouds[0].bearer());
    openapi::check(&site.clouds[0].url(), &["--exclude-path", "/v1/stream", "--header", &token]);
}

#[test]
#[ignore = "needs Python"]
fn generated_python_clients_use_gateway_and_server() {
    let mut server = Server::init();
    let gateway = Gateway::builder().name("press-7").join(&server.join_token(&[])).start();
    server.wait_until("/v1/gateways/press-7", |press| press["present"] == true && press["health"].is_object());
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(python());
    command.args(["-B", "-c", include_str!("openapi_client.py")]).current_dir(dir.path());
    command.args([gateway.url(), gateway.token(), server.url(), server.token()]).arg(server.ca_file());
    let out = command.output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}
