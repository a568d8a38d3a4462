//! Tests the output of `--wait`, and the state that failed requests leave behind.

use std::io::Read as _;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::fake_gateways::{BAD, FakeGateways};
use super::site::{document, plan, start_site};
use crate::support::binary;
use crate::support::eventually;
use crate::support::site::{PATIENCE, Site};

impl Site {
    /// Pushes `text` as a document of `version`, and waits.
    fn push_of(&self, version: u64, text: &str, more: &[&str]) -> (i32, String) {
        let file = self.file(&format!("v{version}.toml"), format!("[http]\n{text}\n")).display().to_string();
        let (sign, version) = (self.dir.path().join("anna.key").display().to_string(), version.to_string());
        let args = ["config", "push", &file, "--sign", &sign, "--version", &version, "--yes", "--wait"];
        let (code, out, err) = self.cli(0, &[&args[..], more].concat());
        (code, out + &err)
    }

    /// Waits until the gateway's newest assignment names this `version`, and is decided.
    fn wait_assignment_done(&self, gateway: &str, version: u64) {
        self.wait(0, &format!("/v1/gateways/{gateway}"), |gateway| {
            gateway["assignment"]["version"] == version && gateway["assignment"]["outstanding"] == false
        });
    }

    fn heard(&self, n: usize) {
        self.wait(0, "/v1/gateways?state=present", |gateways| {
            gateways["items"].as_array().is_some_and(|gateways| gateways.len() == n)
        });
    }
}

fn created(site: &Site) -> usize {
    let log = site.get(0, "/v1/rollout-log?limit=1000");
    log["lines"].as_array().unwrap().iter().filter(|line| line["what"] == "created").count()
}

#[tokio::test(flavor = "multi_thread")]
async fn config_rollback_succeeds_even_at_the_limit_of_running_rollouts() {
    let site = start_site("no-room", "");
    let fleet = FakeGateways::start(&site);
    site.wait_ready(0);
    fleet.install(["press-1".to_owned()], "plant-7");
    site.heard(1);
    let digest = site.store(0, &document(1, "max_batch = 5"));
    let create = |id: &str, to: Value| {
        let mut request = json!({ "id": id, "document": digest, "plan": plan(&[100], 0), "start": true });
        to.as_object().unwrap().iter().for_each(|(key, value)| request[key] = value.clone());
        site.request(0, "POST", "/v1/rollouts", &request.to_string())
    };
    for n in 0..20 {
        let (status, answer) = create(&format!("typo-{n}"), json!({ "groups": ["newplant"] }));
        assert_eq!(status, 409, "{answer:#}");
        assert!(answer["detail"].as_str().unwrap().contains("the rollout has no gateways"), "{answer:#}");
    }
    assert_eq!(created(&site), 0, "nothing of them is in the log");
    let (code, text) = site.push_of(2, "max_batch = 6", &["--gateway", "press-1"]);
    assert_eq!(code, 0, "{text}");
    // Rollouts to absent gateways use up all rollout slots.
    for n in 0..8 {
        site.reserve(&format!("far-{n}"));
        assert_eq!(create(&format!("far-{n}"), json!({ "gateways": [format!("far-{n}")] })).0, 201);
    }
    let (status, answer) = create("one-more", json!({ "gateways": ["press-1"] }));
    assert!(status == 409 && answer["detail"].as_str().unwrap().contains("limit of 8 running rollouts"), "{answer:#}");
    let (code, out, err) = site.cli(0, &["config", "rollback", "--gateway", "press-1", "--wait"]);
    assert_eq!(code, 0, "{out}{err}");
    assert_eq!(fleet.all()["press-1"].committed.version, None, "its own file");
    assert_eq!(created(&site), 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_wait_ends_and_lists_failed_and_offline_gateways() {
    let site = start_site("waits", "absent_after = \"6s\"");
    let fleet = FakeGateways::start(&site);
    site.wait_ready(0);
    fleet.install(["good", "deaf", "busy", "away"].map(str::to_owned), "plant-7");
    site.heard(4);
    fleet.distrusts("deaf");
    fleet.online(&["away", "busy"], false);

    let (code, text) = site.push_of(1, "max_batch = 5", &["--gateway", "deaf"]);
    assert!(code == 1 && text.contains("failed: deaf: refused: unknown-key"), "{code} {text}");

    let (code, text) = site.push_of(2, "max_batch = 6", &["--gateway", "busy", "--id", "held", "--timeout", "1s"]);
    assert!(code == 75 && text.contains("tidegate rollout abort held"), "{code} {text}");
    let (code, text) = site.push_of(3, "max_batch = 7", &["--gateway", "good", "--gateway", "busy"]);
    assert!(code == 64 && text.contains("busy in held") && text.contains("--skip-busy"), "{code} {text}");
    let (code, text) = site.push_of(3, "max_batch = 7", &["--gateway", "good", "--gateway", "busy", "--skip-busy"]);
    assert!(code == 0 && text.contains("skipped gateways"), "what it was told to pass over: {code} {text}");

    let (code, text) = site.push_of(4, "max_batch = 8", &["--gateway", "good", "--gateway", "away"]);
    assert!(code == 2 && text.contains("1 offline") && text.contains("not updated: away"), "{code} {text}");
    assert_eq!(fleet.all()["good"].committed.version, Some(4));

    let args = ["rollout", "show", "held", "--wait", "--cloud", &site.clouds[0].url()];
    let mut waits = Command::new(binary()).args(args).stderr(Stdio::piped()).spawn().unwrap();
    let mut heard = [0; 1];
    let mut stderr = waits.stderr.take().unwrap();
    stderr.read_exact(&mut heard).unwrap(); // the command is now waiting
    assert!(Command::new("kill").args(["-INT", &waits.id().to_string()]).status().unwrap().success());
    let mut text = String::new();
    stderr.read_to_string(&mut text).unwrap();
    assert_eq!(waits.wait().unwrap().code(), Some(130), "{text}");
    assert!(text.contains("the rollout continues") && text.contains("tidegate rollout abort held"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn config_rollback_reverts_online_gateways_without_waiting_for_offline_ones() {
    let site = start_site("rollbacks", "");
    let fleet = FakeGateways::start(&site);
    site.wait_ready(0);
    fleet.install(["gate-a".to_owned()], "gg");
    site.heard(1);
    for version in [1, 2] {
        let (code, text) =
            site.push_of(version, "max_batch = 5", &["--group", "gg", "--waves", "100%", "--soak", "0s"]);
        assert_eq!(code, 0, "{text}");
    }
    let (code, out, err) = site.cli(0, &["config", "rollback", "--group", "gg", "--wait"]);
    assert!(code == 0 && err.contains("closed rollout"), "{out}{err}");
    assert_eq!(fleet.running(Some(1)), 1);
    fleet.install(["gate-b".to_owned()], "gg");
    eventually("the late joiner", PATIENCE, || fleet.running(Some(1)), |n| *n == 2).await;
    assert_eq!(fleet.all()["gate-b"].decided.len(), 1, "it was never given version 2");

    // Two gateways that roll back to different documents; the first rollout's gateway is offline.
    let (code, text) = site.push_of(3, "max_batch = 7", &["--gateway", "gate-a"]);
    assert_eq!(code, 0, "{text}");
    let (code, text) = site.push_of(4, "max_batch = 8", &["--gateway", "gate-a", "--gateway", "gate-b"]);
    assert_eq!(code, 0, "{text}");
    for (away, there, version) in [("gate-a", "gate-b", 1), ("gate-b", "gate-a", 3)] {
        fleet.online(&[away], false);
        let gateways = ["--gateway", away, "--gateway", there, "--wait", "--timeout", "3s"];
        let (code, out, err) = site.cli(0, &[&["config", "rollback"], &gateways[..]].concat());
        assert!(code == 75 && err.contains("the rollout continues"), "{code} {out}{err}");
        let committed = || fleet.all()[there].committed.version;
        eventually("the online gateway rolls back", PATIENCE, committed, |now| *now == Some(version)).await;
        fleet.online(&[away], true);
        eventually(
            "both",
            PATIENCE,
            || site.get(0, "/v1/rollouts"),
            |rollouts| rollouts["items"].as_array().unwrap().iter().all(|r| r["stage"] == "completed"),
        )
        .await;
        if away == "gate-a" {
            let (code, text) = site.push_of(5, "max_batch = 9", &["--gateway", "gate-a", "--gateway", "gate-b"]);
            assert_eq!(code, 0, "{text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn late_gateways_do_not_get_document_of_aborted_rollout() {
    let site = start_site("aborted-before", "");
    let fleet = FakeGateways::start(&site);
    site.wait_ready(0);
    fleet.install(["gate-a".to_owned()], "gg");
    site.heard(1);
    for (version, text, ended) in [(1, "max_batch = 5", 0), (2, "max_batch = 6", 0), (3, BAD, 1)] {
        let (code, text) = site.push_of(version, text, &["--group", "gg", "--waves", "100%", "--soak", "0s"]);
        assert_eq!(code, ended, "{text}");
    }
    site.wait_assignment_done("gate-a", 2);
    let (code, out, err) = site.cli(0, &["config", "rollback", "--group", "gg", "--wait"]);
    assert_eq!(code, 0, "{out}{err}");
    fleet.install(["gate-b".to_owned()], "gg");
    eventually("the late joiner", PATIENCE, || fleet.running(Some(1)), |n| *n == 2).await;
    assert_eq!(fleet.all()["gate-b"].decided.len(), 1, "it was never given version 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_abort_restores_document_the_gateway_last_ran_successfully() {
    let site = start_site("put-back", "");
    let fleet = FakeGateways::start(&site);
    site.wait_ready(0);
    fleet.install(["press-1".to_owned()], "plant-7");
    site.heard(1);
    let (code, text) = site.push_of(1, "max_batch = 5", &["--gateway", "press-1"]);
    assert_eq!(code, 0, "{text}");
    // It completes although the document fails there.
    let bad = site.store(0, &(document(2, BAD) + "gateways = [\"press-1\"]\n"));
    let mut lenient = plan(&[100], 0);
    lenient["on_failure"] = json!("pause");
    site.push(0, "bad", Some(&bad), &json!({ "gateways": ["press-1"] }), &lenient);
    site.wait(0, "/v1/rollouts/bad", |r| r["paused"].is_string());
    assert_eq!(site.request(0, "POST", "/v1/rollouts/bad/pass", "{}").0, 200);
    assert_eq!(site.request(0, "POST", "/v1/rollouts/bad/resume", "{}").0, 200);
    site.wait(0, "/v1/rollouts/bad", |r| r["stage"] == "completed");
    let (code, text) = site.push_of(3, BAD, &["--gateway", "press-1"]);
    assert!(code == 1 && text.contains("not-connected"), "{code} {text}");
    site.wait_assignment_done("press-1", 1);
    let decided: Vec<_> = fleet.all()["press-1"].decided.iter().map(|(_, version, _)| *version).collect();
    assert_eq!(decided, [Some(1), Some(2), Some(3), Some(1)]);
}
