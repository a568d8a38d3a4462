//! Checks the cloud's operator API against its OpenAPI description.

use serde_json::json;

use super::fake_gateways::FakeGateways;
use super::site::{document, plan, start_site};
use crate::support::openapi;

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
