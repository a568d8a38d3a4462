//! Tests key rotation: the current and fallback documents of gateways must remain signed by a trusted key.

use std::time::Duration;

use serde_json::json;

use super::fake_gateways::FakeGateways;
use super::site::{document, plan, start_site};
use crate::support::eventually;
use crate::support::keys::ARTIFACT;
use crate::support::keys::CONTROLLER;
use crate::support::keys::key;
use crate::support::keys::signed_document;
use crate::support::keys::write_key;
use crate::support::site::PATIENCE;
use crate::support::site::Site;

/// Seed of the key that replaces the artifact key.
const BEN: u8 = 4;

/// Seed of the key that replaces the controller key.
const NEXT: u8 = 12;

impl Site {
    /// Creates and pushes a keyring. Returns the exit code and output.
    fn ring(&self, version: &str, more: &[&str]) -> (i32, String) {
        let [root, out] = ["root.key", "keyring.signed"].map(|name| self.dir.path().join(name).display().to_string());
        let args = ["config", "keyring", "--version", version, "--key", &root, "--out", &out, "--push"];
        let (code, out, err) = self.cli(0, &[&args[..], more].concat());
        (code, out + &err)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn document_with_revoked_key_can_be_signed_again_and_restored() {
    let site = start_site("keys-artifact", 1, "");
    let fleet = FakeGateways::start(&site);
    site.wait_ready(0);
    fleet.install(["press-1".to_owned()], "plant-7");
    site.wait(0, "/v1/nodes/press-1", |node| node["present"] == true);
    let (one, two) = (document(1, "max_batch = 5"), document(2, "max_batch = 6"));
    let to = json!({ "nodes": ["press-1"] });
    let first = site.store(0, &one);
    site.push(0, "one", Some(&first), &to, &plan(&[100], 0));
    site.wait(0, "/v1/rollouts/one", |rollout| rollout["stage"] == "completed");

    let (anna, ben) = (key(ARTIFACT).public().id().to_string(), key(BEN).public().to_string());
    let (code, text) = site.ring("1", &["--artifact-key", &ben, "--revoke", &anna]);
    assert!(code == 0 && text.contains("warning: gateways reject document version 1 "), "{code} {text}");
    let (status, stored) = site.request(0, "POST", "/v1/documents", &signed_document(&two, BEN));
    assert_eq!(status, 201, "{stored:#}");
    site.push(0, "two", stored["sha256"].as_str(), &to, &plan(&[100], 3_600_000));
    eventually("the second", PATIENCE, || fleet.running(Some(2)), |n| *n == 1).await;
    let (code, out, err) = site.cli(0, &["rollout", "abort", "two"]);
    assert!(code == 0 && out.contains("gateways reject document version 1 "), "{out}{err}");
    let refused = |node: &serde_json::Value| node["refused"]["reason"].as_str().map(str::to_owned);
    let node = site.wait(0, "/v1/nodes/press-1", |node| refused(node).is_some());
    assert!(refused(&node).unwrap().starts_with("revoked-key"), "{node:#}");

    let store = || site.request(0, "POST", "/v1/documents", &signed_document(&one, BEN)).0;
    assert_eq!((store(), store()), (201, 200));
    eventually("the first again", PATIENCE, || fleet.running(Some(1)), |n| *n == 1).await;
    site.wait(0, "/v1/rollouts/two", |rollout| rollout["problems"] == json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_key_can_be_revoked_only_after_cloud_switches_to_a_new_key() {
    let mut site = start_site("keys-controller", 1, "");
    let fleet = FakeGateways::start(&site);
    site.wait_ready(0);
    fleet.install(["press-1".to_owned()], "plant-7");
    site.wait(0, "/v1/nodes/press-1", |node| node["present"] == true);
    let first = site.store(0, &document(1, "max_batch = 5"));
    site.push(0, "one", Some(&first), &json!({ "nodes": ["press-1"] }), &plan(&[100], 0));
    site.wait(0, "/v1/rollouts/one", |rollout| rollout["stage"] == "completed");

    let (old, next) = (key(CONTROLLER).public().id().to_string(), key(NEXT).public().to_string());
    let both = ["--controller-key", &next, "--revoke", &old];
    let (code, text) = site.ring("1", &both);
    assert!(code == 64 && text.contains("this cloud's controller key"), "{code} {text}");
    assert_eq!(site.ring("1", &["--controller-key", &next]).0, 0);
    site.clouds[0].terminate(Duration::from_secs(60));
    write_key(&site.path("controller.key"), NEXT);
    site.clouds[0].restart();
    site.wait_ready(0);
    site.leader();
    let before = fleet.all()["press-1"].refused.len();
    assert_eq!(site.ring("2", &both).0, 0);
    // The assignment is resent; the gateway verifies it and recognizes the replay.
    let refused = || fleet.all()["press-1"].refused.clone();
    let refused = eventually("the keyring", PATIENCE, refused, |refused| refused.len() > before).await;
    assert!(refused.iter().all(|code| code == "replayed"), "{refused:?}");
}
