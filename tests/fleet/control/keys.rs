//! Tests key rotation: the current and fallback documents of gateways must remain signed by a trusted key.

use std::fs;
use std::time::Duration;

use serde_json::json;

use super::fake_gateways::FakeGateways;
use super::site::{document, plan, start_site};
use crate::support::eventually;
use crate::support::keys::ARTIFACT;
use crate::support::keys::signed_document;
use crate::support::site::PATIENCE;
use tidegate_fleet::artifact::{BundleChain, TrustStore};

/// Seed of the key that replaces the artifact key.
const BEN: u8 = 4;

#[tokio::test(flavor = "multi_thread")]
async fn document_with_revoked_key_can_be_signed_again_and_restored() {
    let mut site = start_site("keys-artifact", "");
    let fleet = FakeGateways::start(&site);
    site.wait_ready(0);
    fleet.install(["press-1".to_owned()], "plant-7");
    site.wait(0, "/v1/gateways/press-1", |gateway| gateway["present"] == true);
    let (one, two) = (document(1, "max_batch = 5"), document(2, "max_batch = 6"));
    let to = json!({ "gateways": ["press-1"] });
    let first = site.store(0, &one);
    site.push(0, "one", Some(&first), &to, &plan(&[100], 0));
    site.wait(0, "/v1/rollouts/one", |rollout| rollout["stage"] == "completed");

    site.revoke_artifact_key(BEN);
    let chain = BundleChain::decode(&fs::read_to_string(site.path("cloud-0/bundle.json")).unwrap()).unwrap();
    fleet.set_trust(TrustStore::of_bundle(&chain.newest().unwrap().0));
    // The cloud still knows the document after a restart.
    site.clouds[0].terminate(Duration::from_secs(60));
    site.clouds[0].restart();
    site.wait_ready(0);
    site.wait(0, "/v1/status", |status| {
        status["control"]["problems"].to_string().contains("gateways reject document version 1 ")
    });
    assert_eq!(site.request(0, "POST", "/v1/documents", &signed_document(&two, ARTIFACT)).0, 422);
    let (status, stored) = site.request(0, "POST", "/v1/documents", &signed_document(&two, BEN));
    assert_eq!(status, 201, "{stored:#}");
    site.push(0, "two", stored["sha256"].as_str(), &to, &plan(&[100], 3_600_000));
    eventually("the second", PATIENCE, || fleet.running(Some(2)), |n| *n == 1).await;
    let (code, out, err) = site.cli(0, &["rollout", "abort", "two"]);
    assert!(code == 0 && out.contains("gateways reject document version 1 "), "{out}{err}");
    let refused = |gateway: &serde_json::Value| gateway["refused"]["reason"].as_str().map(str::to_owned);
    let gateway = site.wait(0, "/v1/gateways/press-1", |gateway| refused(gateway).is_some());
    assert!(refused(&gateway).unwrap().starts_with("revoked-key"), "{gateway:#}");

    let store = || site.request(0, "POST", "/v1/documents", &signed_document(&one, BEN)).0;
    assert_eq!((store(), store()), (201, 200));
    eventually("the first again", PATIENCE, || fleet.running(Some(1)), |n| *n == 1).await;
    site.wait(0, "/v1/rollouts/two", |rollout| rollout["problems"] == json!([]));
}
