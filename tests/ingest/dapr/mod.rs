//! Tests the binary's Dapr sidecar API with Dapr's own SDK.

mod kill;

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Duration;

use crate::broker::provision::{config_for, provision};
use crate::support::broker::Broker;
use crate::support::process::{Tidegate, run};
use crate::support::{binary, web};
use crate::support::{nodejs, setup, topic};

const SOON: Duration = Duration::from_secs(60);

#[test]
#[ignore = "needs Node.js"]
fn dapr_sdk_publishes_to_pulsar_and_stores_state() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::shared();
    let mut cloud = config_for(&broker, "dapr-sdk");
    cloud.lanes[0].partitions = 1;
    provision(&cloud, false).unwrap();
    let devices = dir.path().join("devices.toml");
    let (code, token, err) = run(binary(), &["devices", "add", "shop", "--file", &devices.to_string_lossy()]);
    assert_eq!(code, 0, "{err}");
    let with_keys = fs::read_to_string(&devices).unwrap() + "speaks_for = [\"customer-*\"]\n";
    fs::write(&devices, with_keys).unwrap();
    let config = format!(
        "dapr_pubsubs = [\"pubsub\"]\n\n[identity]\nmode = \"required\"\ndevices_file = {devices:?}\n\n\
         {}tenant = \"dapr-sdk\"\n",
        setup::edge_toml(dir.path(), &broker)
    );
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &config);
    edge.wait_ready(SOON);
    let port = edge.url().rsplit(':').next().unwrap().to_owned();
    let mut story = Command::new("node");
    story.arg("tests/ingest/dapr/story.mjs").arg(nodejs::modules()).env("DAPR_HTTP_PORT", port);
    let out = story.env("DAPR_API_TOKEN", token.trim()).output().unwrap();
    assert!(out.status.success(), "{out:?}\n{}", edge.log_tail());

    let messages = topic::read(&broker.service_url(), "persistent://dapr-sdk/telemetry/telemetry", 7);
    let seen: BTreeSet<(&str, &str)> = messages.iter().map(|m| (m.key.as_str(), m.data.as_str())).collect();
    let expected = [
        ("customer-1", "{\"n\":1}"),
        ("shop", "two"),
        ("shop", "{\"n\":3}"),
        ("shop", "{\"n\":4}"),
        ("shop", "five"),
        ("customer-6", "{\"n\":6}"),
        ("shop", "{\"n\":7}"),
    ];
    assert_eq!(seen, BTreeSet::from(expected));
}

#[test]
fn dapr_apps_have_isolated_keys_and_identities() {
    let dir = tempfile::tempdir().unwrap();
    let devices = dir.path().join("devices.toml");
    let add = |name: &str| {
        let (code, token, err) = run(binary(), &["devices", "add", name, "--file", &devices.to_string_lossy()]);
        assert_eq!(code, 0, "{err}");
        token.trim().to_owned()
    };
    let [shop, bank] = ["shop", "bank"].map(add);
    let config = format!(
        "[identity]\nmode = \"required\"\ndevices_file = {devices:?}\n\n[gateway]\ndata_dir = {:?}\n",
        dir.path().join("data")
    );
    let mut edge = Tidegate::start(binary(), "edge", dir.path(), &config);
    edge.wait_ready(SOON);
    let agent: ureq::Agent = web::config().http_status_as_error(false).build().into();
    let url = |path: &str| format!("{}/v1.0/{path}", edge.url());
    let post = |token: &str, path: &str, body: &str| {
        let request = agent.post(url(path)).header("dapr-api-token", token).content_type("application/json");
        request.send(body).unwrap().status().as_u16()
    };
    let get = |token: &str| {
        let mut answer = agent.get(url("state/statestore/k")).header("dapr-api-token", token).call().unwrap();
        (answer.status().as_u16(), answer.body_mut().read_to_string().unwrap())
    };
    assert_eq!(post(&shop, "state/statestore", r#"[{"key":"k","value":"shop's"}]"#), 204);
    assert_eq!(get(&bank), (204, String::new()));
    assert_eq!(post(&bank, "state/statestore", r#"[{"key":"k","value":"bank's"}]"#), 204);
    assert_eq!((get(&shop).1, get(&bank).1), ("\"shop's\"".to_owned(), "\"bank's\"".to_owned()));
    assert_eq!((get("wrong").0, post("wrong", "publish/pubsub/t", "1")), (401, 401));
    assert_eq!(post(&shop, "publish/pubsub/t?metadata.partitionKey=bank", "1"), 403);
    assert_eq!(post(&shop, "publish/pubsub/t", "1"), 204);
    assert_eq!(agent.get(url("healthz")).call().unwrap().status(), 204, "everybody may know that it lives");
}
