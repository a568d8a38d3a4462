//! Tests remote recovery when a gateway has accepted assignment numbers that the log never issued, after a lost log or
//! a stolen controller key.

use std::time::Duration;

use serde_json::{Value, json};

use super::site::start_site;
use crate::support::fake_cloud::in_seconds;
use crate::support::keys::{CONTROLLER, key};
use crate::support::pulsar_client::{client, send};
use crate::support::site::Site;
use tidegate_fleet::artifact::assignment::NUMBER_MAX;
use tidegate_fleet::artifact::{Assignment, InboxMessage};
use tidegate_pulsar::names;

const NEW_EPOCH: &str = "tidegate keys rotate controller";

/// Timeout for stopping a cloud process.
const STOP: Duration = Duration::from_secs(60);

fn push(site: &Site, text: &str, more: &[&str]) -> (i32, String, String) {
    let sign = site.path("anna.key").display().to_string();
    let file = site.file("press.toml", text).display().to_string();
    site.cli(0, &[&["config", "push", &file, "--sign", &sign, "--gateway", "press-7"], more].concat())
}

/// Waits until the cloud reports a problem that contains `words`, and returns it.
fn problem(site: &Site, words: &str) -> String {
    let of = |status: &Value| {
        let problems = status["control"]["problems"].as_array().cloned().unwrap_or_default();
        assert!(problems.iter().all(|problem| problem["since_ms"].as_i64() > Some(0)), "{problems:?}");
        let mut texts = problems.iter().filter_map(|problem| problem["text"].as_str());
        texts.find(|text| text.contains(words)).map(str::to_owned)
    };
    of(&site.wait(0, "/v1/status", |status| of(status).is_some())).unwrap()
}

fn start_epoch(site: &Site) {
    let epoch = site.wait_ready(0)["bundle_epoch"].clone();
    site.keys(&["rotate", "controller"]);
    site.wait(0, "/v1/status", |status| status["control"]["bundle_epoch"] != epoch);
}

fn runs(site: &Site, version: u64) -> Value {
    site.wait(0, "/v1/gateways/press-7", |gateway| {
        gateway["committed"]["version"] == json!(version) && gateway["assignment"]["outstanding"] == false
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn new_epoch_unblocks_config_push_after_rollout_history_is_lost() {
    let mut site = start_site("numbers-log", "");
    site.wait_ready(0);
    site.add_gateway("press-7", "85s", "");
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == true);
    for batch in [5, 6] {
        let (code, out, err) = push(&site, &format!("[http]\nmax_batch = {batch}\n"), &["--wait"]);
        assert_eq!(code, 0, "{out}{err}");
    }
    let begun = site.get(0, "/v1/status")["control"]["log_id"].clone();
    assert!(begun.is_string(), "{begun}");

    site.clouds[0].terminate(STOP);
    let topic = names::rollouts_topic(&site.tenant).replace("persistent://", "persistent/");
    let url = format!("{}/admin/v2/{topic}?force=true", site.broker.admin_url());
    ureq::delete(url).call().unwrap();
    site.clouds[0].restart();
    site.wait_ready(0);
    let text = problem(&site, NEW_EPOCH);
    let (code, out, err) = push(&site, "[http]\nmax_batch = 7\n", &[]);
    assert!(code == 64 && err.contains(NEW_EPOCH), "{out}{err}");
    assert!(text.contains("gateway press-7 reports changes"), "{text}");
    site.clouds[0].wait_for("the warning", STOP, |cloud| cloud.log().contains(NEW_EPOCH));
    let (_, out, _) = site.cli(0, &["gateways", "list"]);
    assert!(out.contains(NEW_EPOCH), "{out}");
    let gateway = site.get(0, "/v1/gateways/press-7");
    assert_eq!((&gateway["ahead"], &gateway["committed"]["version"]), (&json!(true), &json!(2)), "{gateway:#}");

    start_epoch(&site);
    let (code, out, err) = push(&site, "[http]\nmax_batch = 8\n", &[]);
    assert_eq!(code, 0, "{out}{err}");
    assert_ne!(site.get(0, "/v1/status")["control"]["log_id"], begun, "another log");
    let gateway = runs(&site, 4);
    assert_eq!(gateway["ahead"], false, "{gateway:#}");
    site.wait(0, "/v1/status", |status| status["control"]["problems"] == json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn bundle_with_higher_epoch_restores_config_pushes_after_controller_key_theft() {
    let mut site = start_site("numbers-stolen", "");
    site.wait_ready(0);
    site.add_gateway("press-7", "85s", "");
    site.wait(0, "/v1/gateways/press-7", |gateway| gateway["present"] == true);
    let (code, out, err) = push(&site, "[http]\nmax_batch = 5\n", &["--wait"]);
    assert_eq!(code, 0, "{out}{err}");

    // The thief assigns the local configuration with the highest possible number.
    let stolen = Assignment {
        gateway: "press-7".to_owned(),
        epoch: 0,
        number: NUMBER_MAX,
        issued_at: in_seconds(0),
        expires_at: None,
        documents: Vec::new(),
        models: Vec::new(),
        reason: String::new(),
        by: String::new(),
        labels: Default::default(),
    };
    let assignment = stolen.to_envelope().signed_by(&key(CONTROLLER));
    let message = InboxMessage { assignment, documents: Vec::new() }.encode();
    let pulsar = client(&site.broker.service_url()).await;
    let topic = names::Shard::FIRST.inbox_topic(&site.tenant, "press-7");
    send(&pulsar, &topic, "thief", &[("press-7".to_owned(), message)]).await;
    problem(&site, NEW_EPOCH);

    start_epoch(&site);
    let (code, out, err) = push(&site, "[http]\nmax_batch = 6\n", &["--wait"]);
    assert_eq!(code, 0, "{out}{err}");
    let gateway = runs(&site, 2);
    let epoch = &gateway["accepted"]["epoch"];
    assert!(epoch.as_u64() > Some(0) && gateway["ahead"] == false, "{gateway:#}");
    let status = site.wait(0, "/v1/status", |status| status["control"]["problems"] == json!([]));
    assert_eq!(&status["control"]["bundle_epoch"], epoch, "{status:#}");
}
