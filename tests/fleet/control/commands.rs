//! Tests the output and exit codes of `tidegate config push|history|rollback`, `rollout` and `gateways`.

use super::fake_gateways::{BAD, FakeGateways};
use super::site::{document, start_site};
use crate::support::binary;
use crate::support::keys::{CONTROLLER, key};
use crate::support::site::PATIENCE;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::artifact::{Command, Envelope, PayloadKind, TrustStore};
use tidegate_pulsar::names;
use tidegate_topics::{Cluster, TopicEvent, tail};

fn told(done: &(i32, String, String), code: i32, words: &[&str]) {
    let (is, out, err) = done;
    assert_eq!(*is, code, "{out}{err}");
    for word in words {
        assert!(out.contains(word) || err.contains(word), "{word:?} is not in:\n{out}{err}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn config_push_completes_appears_in_history_and_rolls_back() {
    let site = start_site("commands", "");
    let fleet = FakeGateways::start(&site);
    fleet.install(["press-1", "press-2", "press-3"].map(str::to_owned), "plant-7");
    site.wait(0, "/v1/gateways?state=present", |gateways| gateways["items"].as_array().is_some_and(|n| n.len() == 3));
    site.wait_ready(0);
    let key = site.path("anna.key").display().to_string();
    let path = |name: &str, text: &str| site.file(name, text).display().to_string();
    let good = path("good.toml", "[http]\nmax_batch = 5\n");

    // Errors that are caught before anything is sent.
    told(&site.cli(0, &["config", "push", &good, "--all"]), 64, &["is not signed", "--sign"]);
    let wrong = path("wrong.toml", "[http]\nmax_bach = 5\n");
    told(&site.cli(0, &["config", "push", &wrong, "--sign", &key, "--all"]), 64, &["max_bach", "max_batch"]);
    let root = site.path("root.key").display().to_string();
    told(
        &site.cli(0, &["config", "push", &good, "--sign", &root, "--all"]),
        64,
        &["wrong-role", "the trust bundle's artifact_keys"],
    );

    let push =
        |file: &str, more: &[&str]| site.cli(0, &[&["config", "push", file, "--sign", &key, "--wait"], more].concat());
    let done = push(&good, &["--group", "plant-7", "--waves", "50%,100%", "--soak", "200ms", "--reason", "first"]);
    told(&done, 0, &["stored as version 1", "wave 1 of 2", "completed: 3 of 3 gateways"]);
    let done = push(&path("next.toml", "[http]\nmax_batch = 6\n"), &["--gateway", "press-2", "--gateway", "press-3"]);
    told(&done, 0, &["stored as version 2", "completed: 2 of 2"]);
    assert_eq!((fleet.running(Some(1)), fleet.running(Some(2))), (1, 2));

    let done = push(&path("bad.toml", &document(3, BAD)), &["--gateway", "press-2", "--yes"]);
    told(&done, 1, &["aborted", "1 failed", "failed: press-2: not-connected"]);
    site.wait(0, "/v1/gateways/press-2", |gateway| gateway["assignment"]["outstanding"] == false);
    let gateways = site.cli(0, &["gateways", "list", "--group", "plant-7"]);
    told(&gateways, 0, &["press-1", "group:plant-7 1 + gateway 2", "ok"]);
    assert_eq!(gateways.1.lines().filter(|line| line.ends_with("ok")).count(), 3, "{}", gateways.1);
    told(&site.cli(0, &["gateways", "show", "press-9"]), 64, &["there is no gateway press-9", "did you mean press-"]);

    let done = site.cli(0, &["config", "history"]);
    told(&done, 0, &["first", "created version 1", "aborted", "(unverified)", "controller"]);
    let done = site.cli(0, &["config", "history", "--gateway", "press-2"]);
    told(&done, 0, &["failure", "not-connected", "version 3", "success"]);

    let done = site.cli(0, &["config", "rollback", "--gateway", "press-3", "--wait"]);
    told(&done, 0, &["press-3: removing the gateway layer", "completed: 1 of 1"]);
    assert_eq!((fleet.running(Some(1)), fleet.running(Some(2))), (2, 1));
    let done = site.cli(0, &["config", "rollback", "--all", "--to", "local", "--wait"]);
    told(&done, 0, &["local, completed: 3 of 3"]);
    assert_eq!(fleet.running(None), 3);
    told(&site.cli(0, &["config", "rollback", "--all", "--to", "99"]), 64, &["no such document"]);

    let push = ["config", "push", &good, "--sign", &key, "--version", "1", "--group", "plant-7"];
    let held = site.cli(0, &[push.as_slice(), &["--require-approval", "--id", "slow"]].concat());
    told(&held, 0, &["slow", "running"]);
    told(
        &site.cli(0, &["config", "rollback", "--gateway", "press-1"]),
        64,
        &["in the unfinished rollout slow", "rollout abort slow"],
    );
    told(&site.cli(0, &["rollout", "list"]), 0, &["slow", "running", "completed"]);
    told(&site.cli(0, &["rollout", "pause", "slow", "--reason", "lunch"]), 0, &["paused: lunch"]);
    told(&site.cli(0, &["rollout", "show", "slow", "--wait"]), 1, &["paused: lunch"]);
    told(&site.cli(0, &["rollout", "resume", "slow"]), 0, &["running", "rollout resume slow --wave 2"]);
    told(&site.cli(0, &["rollout", "resume", "slow", "--wave", "2"]), 0, &["slow"]);
    told(&site.cli(0, &["rollout", "abort", "slow"]), 0, &["all are told to revert"]);
    told(&site.cli(0, &["rollout", "show", "slower"]), 64, &["no rollout"]);
    let nobody = crate::support::process::run(binary(), &["gateways", "list", "--cloud", "http://127.0.0.1:1"]);
    told(&nobody, 75, &["cannot reach the server"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn resume_starts_a_draft_and_accepts_failures_only_if_told() {
    let site = start_site("resuming", "");
    let fleet = FakeGateways::start(&site);
    fleet.install(["press-1", "press-2"].map(str::to_owned), "plant-7");
    site.wait(0, "/v1/gateways?state=present", |gateways| gateways["items"].as_array().is_some_and(|n| n.len() == 2));
    site.wait_ready(0);
    let run = |line: &str| site.cli(0, &line.split(' ').collect::<Vec<_>>());
    let file = site.file("bad.toml", document(1, BAD));
    let push = format!("config push {} --sign {}", file.display(), site.path("anna.key").display());
    told(&run(&format!("{push} --all --on-failure pause --id bad --wait")), 1, &["paused"]);
    told(&run("rollout resume bad"), 64, &["not-connected", "--yes"]);
    told(&run("rollout resume bad --wave 9"), 64, &["has no wave 9"]);
    told(&run("rollout resume bad --wave 2"), 0, &["paused"]);
    assert!(!run("config history").1.contains("resumed"));
    told(&run("rollout resume bad --yes"), 0, &[]);
    told(&run("config history"), 0, &["resumed"]);
    told(&run("rollout show bad --wait --timeout 60s"), 1, &["paused: 2 of 2 exposed gateways failed"]);
    assert_eq!(site.request(0, "POST", "/v1/rollouts/bad/resume", r#"{"failed":1}"#).0, 409);
    told(&run("rollout resume bad --yes"), 0, &[]);
    told(&run("rollout show bad --wait --timeout 60s"), 1, &["aborted: every gateway has failed"]);

    assert_eq!(site.request(0, "POST", "/v1/rollouts", r#"{"id":"later","all":true,"start":false}"#).0, 201);
    told(&run("rollout show later"), 0, &["a draft"]);
    told(&run("rollout resume later"), 0, &["running"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn device_command_is_signed_and_written_to_gateway_topic() {
    let site = start_site("devices", "");
    site.wait_ready(0);
    let send = |more: &[&str]| {
        site.cli(0, &[&["devices", "command", "send", "sensor-3", "reboot", "--gateway", "press-7"], more].concat())
    };
    told(&send(&[]), 64, &["there is no gateway press-7"]);
    told(&site.cli(0, &["gateways", "set", "press-7", "--reserve"]), 0, &[]);
    told(&send(&["--id", "c1", "--data", "{\"in\":1.0}", "--expires", "1h"]), 0, &["c1"]);
    told(&send(&["--id", "c 1"]), 64, &["422"]);
    told(&send(&["--expires", "10000d"]), 64, &["at most 365d"]);
    let config = crate::broker::provision::config_for(&site.broker, "devices");
    let cluster = Cluster::of(&config.pulsar).unwrap();
    let (heard, hears) = std::sync::mpsc::channel();
    let tasks = Tasks::new();
    let topic = names::Shard::FIRST.commands_topic("devices", "press-7");
    let reader = tail(cluster, topic, tasks.stopping().clone(), move |h| drop(heard.send(h)));
    tasks.spawn_contained("reader", reader);
    let entry = loop {
        if let TopicEvent::Message(entry) = hears.recv_timeout(PATIENCE).unwrap() {
            break entry;
        }
    };
    let envelope = Envelope::decode(&entry.payload.unwrap()).unwrap();
    let verified = TrustStore::of_controller(key(CONTROLLER).public()).verify(envelope, PayloadKind::Command).unwrap();
    let command = Command::of(&verified).unwrap();
    assert_eq!(
        (&*command.gateway, &*command.device, &*command.id, &*command.name),
        ("press-7", "sensor-3", "c1", "reboot")
    );
    assert_eq!(
        (&command.payload[..], command.content_type.as_deref()),
        (&b"{\"in\":1.0}"[..], Some("application/json"))
    );
    assert_eq!(command.expires_at.unix_ms() - command.issued_at.unix_ms(), 3_600_000);
    tasks.stop(std::time::Duration::from_secs(5)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_log_names_operator_identified_by_token() {
    let dir = tempfile::tempdir().unwrap();
    let (operators, token) = (dir.path().join("operators.toml"), dir.path().join("token"));
    std::fs::write(&token, "anna-s3cret\n").unwrap();
    let hash = super::site::sha256("anna-s3cret");
    std::fs::write(&operators, format!("anna = \"{hash}\"\n")).unwrap();
    let site = start_site("operators", &format!("operators_file = {operators:?}"));
    site.wait_ready(0);
    let key = site.path("anna.key").display().to_string();
    let file = site.file("press.toml", "[http]\nmax_batch = 5\n").display().to_string();
    let push = ["config", "push", &file, "--sign", &key, "--gateway", "press-1", "--id", "one"];
    let token = token.display().to_string();
    told(&site.cli(0, &["gateways", "set", "press-1", "--reserve", "--token-file", &token]), 0, &[]);
    told(&site.cli(0, &push), 64, &["needs a token", "--token-file"]);
    let with_token = [&push[..], &["--token-file", &token]].concat();
    told(&site.cli(0, &with_token), 0, &["one", "never reported"]);
    told(&site.cli(0, &with_token), 0, &["one"]);
    let done = site.cli(0, &["config", "history"]);
    told(&done, 0, &["anna"]);
    assert!(!done.1.contains("unverified"), "{}", done.1);
    let operator_log = site.cli(0, &["operators", "log"]);
    told(&operator_log, 0, &["anna", "POST /v1/rollouts", "rollout one", "POST /v1/documents"]);
    // A viewer's change is denied and does not appear in the operator log.
    let (viewer, hash) = (dir.path().join("viewer"), super::site::sha256("ben-s3cret"));
    std::fs::write(&viewer, "ben-s3cret").unwrap();
    std::fs::write(&operators, format!("ben = {{ role = \"viewer\", token = \"{hash}\" }}\n")).unwrap();
    let viewer = viewer.display().to_string();
    told(&site.cli(0, &["rollout", "abort", "one", "--token-file", &viewer]), 64, &["403", "viewer", "operator"]);
    assert_eq!(site.cli(0, &["operators", "log"]), operator_log);
    // An operator removed from the file loses access.
    std::fs::write(&operators, "").unwrap();
    let abort = ["rollout", "abort", "one", "--token-file", &token];
    told(&site.cli(0, &abort), 64, &["401"]);
}
