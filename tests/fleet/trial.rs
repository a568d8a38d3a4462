//! Tests configuration trials with a real gateway and broker. Good documents are committed, bad ones are reverted and
//! reported, and no event is lost.

use std::time::Duration;

use crate::support::binary;
use crate::support::broker::Broker;
use crate::support::count::count;
use crate::support::fake_cloud::{assignment, document_envelope, in_seconds, versioned};
use crate::support::gateway::Gateway;
use crate::support::keys::{Keys, key};
use crate::support::mqtt::{Client, Options, Reply};
use crate::support::site::Site;
use crate::support::trial::Step;
use tidegate_fleet::artifact::{Command, InboxMessage, TrustBundle};
use tidegate_fleet::report::{Outcome, ReportBody};

const SOON: Duration = Duration::from_secs(90);

/// A document with a Pulsar address where nothing listens.
const NOWHERE: &str = "[uplink]\npulsar = [\"pulsar://127.0.0.1:9\"]\n";

/// Starts a tenant with one gateway. `downlink` follows the keys of its `[downlink]`.
async fn start_site(tenant: &str, trial_timeout: &str, downlink: &str) -> Site {
    let broker = tokio::task::spawn_blocking(Broker::shared).await.unwrap();
    Site::with_fake_cloud(broker, tenant, trial_timeout, downlink, "").await
}

impl Site {
    /// Asserts that every accepted event is in the topic once.
    fn assert_all_arrived(&mut self, accepted: u64) {
        self.gateways[0].process.wait_drained(SOON);
        let topic = format!("persistent://{}/telemetry/telemetry", self.gateways[0].name);
        let counted = count(&self.broker.service_url(), &topic);
        assert_eq!((counted.distinct, counted.missing), (counted.messages, 0), "{counted:?}");
        assert!(counted.messages >= accepted && accepted > 0, "{accepted} accepted, {counted:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn gateway_loses_no_events_while_committing_and_reverting_pushed_documents() {
    let mut site = start_site("trial-kept", "8s", "").await;
    let device = site.gateways[0].device();
    let two = "[[lane]]\nname = \"alarms\"\ntypes = [\"*.alarm\"]\n[[lane]]\nname = \"telemetry\"\n[log]\nlevel = \"debug\"\n";
    let good = site.push_document(two).await;
    assert_eq!(site.outcome(good).await, (Outcome::Committed, String::new(), String::new()));
    site.gateways[0].wait_status("to show the outcome", |status| status["downlink"]["last"].is_object());
    let status = site.gateways[0].downlink_status();
    assert_eq!((status["committed"]["number"].as_u64(), status["committed"]["version"].as_u64()), (Some(1), Some(1)));
    assert_eq!((status["last"]["outcome"].as_str(), status["trial"].is_null()), (Some("committed"), true), "{status}");

    // The document is still in effect after kill -9.
    site.gateways[0].kill_and_restart();
    let lanes = |gateway: &Gateway| gateway.process.get("/v1/status").unwrap()["lanes"].as_array().unwrap().len();
    assert_eq!(
        (site.gateways[0].downlink_status()["committed"]["number"].as_u64(), lanes(&site.gateways[0])),
        (Some(1), 2)
    );

    // Limits apply immediately, and are reverted with a failed trial.
    let limits = |gateway: &Gateway| gateway.process.get("/v1/status").unwrap()["limits"]["batch_events_max"].as_u64();
    let limited = site.push_document(&format!("{two}[http]\nmax_batch = 7\n")).await;
    assert_eq!((site.outcome(limited).await.0, limits(&site.gateways[0])), (Outcome::Committed, Some(7)));

    // An unreachable broker causes a revert to the previous document.
    let bad = site.push_document(NOWHERE).await;
    let (outcome, reason, detail) = site.outcome(bad).await;
    assert_eq!((outcome, reason.as_str()), (Outcome::Reverted, "not-connected"), "{detail}");
    assert!(detail.contains("127.0.0.1:9"), "{detail}");
    assert_eq!((site.gateways[0].trial_record().committed.number.n, limits(&site.gateways[0])), (limited, Some(7)));

    // A lane without a Pulsar topic could never deliver its events.
    let lane =
        site.push_document("[[lane]]\nname = \"nowhere\"\ntypes = [\"x\"]\n[[lane]]\nname = \"telemetry\"\n").await;
    let (outcome, reason, detail) = site.outcome(lane).await;
    assert_eq!((outcome, reason.as_str()), (Outcome::Reverted, "not-acknowledged"), "{detail}");
    assert!(detail.contains("lane nowhere"), "{detail}");

    // Invalid documents and changes that need a restart are rejected without a trial.
    let restart = site.push_document("[commands]\nmax_waiting = 7\n").await;
    let (outcome, reason, detail) = site.outcome(restart).await;
    assert_eq!((outcome, reason.as_str()), (Outcome::Refused, "invalid"), "{detail}");
    assert!(detail.contains("commands.max_waiting = 7"), "{detail}");
    let wrong = site.push_document("[uplink]\nretry_mux = \"1s\"\n").await;
    let (outcome, reason, detail) = site.outcome(wrong).await;
    assert_eq!((outcome, reason.as_str()), (Outcome::Refused, "invalid"), "{detail}");
    assert!(detail.contains("retry_mux"), "{detail}");
    let never = site.push_document("[gateway]\nid = \"other\"\n").await;
    assert_eq!(site.outcome(never).await.1, "invalid");

    // Return to the local configuration.
    let name = site.gateways[0].name.clone();
    let local = site.fake_cloud().push_own_file(&name).await;
    assert_eq!(site.outcome(local).await.0, Outcome::Committed);
    site.gateways[0].kill_and_restart();
    assert_eq!(site.gateways[0].downlink_status()["committed"]["sha256"], serde_json::Value::Null);
    let accepted = device.stop();
    site.assert_all_arrived(accepted);
    let committed: Vec<u64> = site.fake_cloud().reports(&name).iter().map(|report| report.committed.number).collect();
    assert!(committed.contains(&good) && committed.contains(&local), "{committed:?}");

    // A graceful shutdown is reported.
    assert_eq!(site.gateways[0].process.terminate(SOON), Some(0));
    let left = || site.fake_cloud().reports(&name).iter().any(|report| report.what == ReportBody::Leaving);
    crate::support::eventually("a good-bye", SOON, left, |left| *left).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn config_trial_survives_kill_at_every_step() {
    let mut site = start_site("trial-killed", "20s", "").await;
    let device = site.gateways[0].device();
    for (n, step) in Step::ALL.into_iter().enumerate() {
        let number = site.push_document(&format!("[uplink]\nbatch_events = {}\n", 500 + n)).await;
        site.gateways[0].kill_at(step, number);
        site.gateways[0].start_again();
        let (outcome, reason, detail) = site.outcome(number).await;
        // A good document may only fail its trial if the cause of the crash is unclear.
        assert_eq!(outcome, Outcome::Committed, "{step:?}: {reason}: {detail}");
        assert_eq!(site.gateways[0].trial_record().committed.number.n, number, "{step:?}");
    }
    let accepted = device.stop();
    site.assert_all_arrived(accepted);
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthorized_assignment_is_rejected_and_reported_once() {
    let mut site = start_site("trial-refused", "20s", "").await;
    let name = site.gateways[0].name.clone();
    let document = "[log]\nlevel = \"debug\"\n";
    let good = site.push_document(document).await;
    assert_eq!(site.outcome(good).await.0, Outcome::Committed);

    let text = versioned(document, 9);
    let of = |gateway: &str, number: u64| assignment(gateway, number, Some(&text));
    let keys = Keys::usual();
    let signed = document_envelope(&text).signed_by(&keys.artifact);
    let with = |assignment, document| InboxMessage { assignment, documents: vec![document] }.encode();
    let mut expired = of(&name, 9);
    expired.expires_at = Some(in_seconds(-60));
    let ours = |assignment: tidegate_fleet::artifact::Assignment| assignment.to_envelope().signed_by(&keys.controller);
    let stranger = key(9);
    let messages = [
        ("no-message", "no message at all".to_owned()),
        ("unsigned", with(of(&name, 9).to_envelope(), signed.clone())),
        ("unknown-key", with(of(&name, 9).to_envelope().signed_by(&stranger), signed.clone())),
        ("wrong-role", with(of(&name, 9).to_envelope().signed_by(&keys.artifact), signed.clone())),
        ("foreign-gateway", with(ours(of("another", 9)), signed.clone())),
        ("expired", with(ours(expired), signed.clone())),
        ("number-reused", with(ours(of(&name, good)), signed.clone())),
        ("digest-mismatch", with(ours(of(&name, 9)), document_envelope("x = 1").signed_by(&keys.artifact))),
    ];
    for (reason, message) in messages {
        site.fake_cloud().send(&name, message).await;
        site.wait_refused(reason).await;
    }
    // Only a root key revokes a key, which is then rejected.
    let membership: serde_json::Value =
        tidegate_config::joined::read_file(&site.gateways[0].data_dir()).unwrap().unwrap();
    let mut bundle: TrustBundle = serde_json::from_value(membership["state"]["fleet"]["bundle"].clone()).unwrap();
    bundle.revoked = std::mem::replace(&mut bundle.controller_keys, vec![stranger.public().clone()]);
    for (version, signer) in [(3, &stranger), (2, &keys.root)] {
        site.fake_cloud().bundle(&name, &TrustBundle { version, ..bundle.clone() }, signer).await;
    }
    let second = TrustBundle { version: 2, ..bundle }.full_version();
    site.gateways[0].wait_status("the bundle", |status| status["downlink"]["bundle_version"] == second);
    site.fake_cloud().send(&name, site.fake_cloud().message(&name, 10, Some(document)).encode()).await;
    site.wait_refused("revoked-key").await;
    // The revocation survives a restart, and rereading a rejected message does not report it again.
    site.gateways[0].kill_and_restart();
    site.gateways[0].process.wait_for("the revocation", SOON, |p| {
        p.get("/v1/status").is_some_and(|status| status["downlink"]["refused"]["reason"] == "revoked-key")
    });
    let refused = site.fake_cloud().refused(&name);
    assert_eq!(refused.iter().filter(|reason| *reason == "number-reused").count(), 1, "{refused:?}");
    assert_eq!(site.gateways[0].trial_record().committed.number.n, good);
    assert!(site.fake_cloud().reports(&name).iter().all(|report| report.committed.number <= good));
}

#[tokio::test(flavor = "multi_thread")]
async fn pushed_document_is_committed_only_if_health_command_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let flag = dir.path().join("healthy");
    let health = format!("health_command = [\"/usr/bin/test\", \"-e\", {flag:?}]\n");
    let mut site = start_site("trial-health", "8s", &health).await;
    let sick = site.push_document("[uplink]\nbatch_events = 11\n").await;
    let (outcome, reason, detail) = site.outcome(sick).await;
    assert_eq!((outcome, reason.as_str()), (Outcome::Reverted, "unhealthy"), "{detail}");
    assert!(detail.contains("exit status: 1"), "{detail}");
    std::fs::write(&flag, "").unwrap();
    let good = site.push_document("[uplink]\nbatch_events = 12\n[http]\nmax_batch = 12\n").await;
    assert_eq!(site.outcome(good).await.0, Outcome::Committed);

    // `check` prints the effective configuration.
    let file = site.gateways[0].config_file().display().to_string();
    let (code, out, _) = crate::support::process::run(binary(), &["config", "check", "--config", &file]);
    assert_eq!(code, 0, "{out}");
    assert!(out.contains("uplink.batch_events = 12") && out.contains("assignment 2"), "{out}");
    let metrics = site.gateways[0].process.metrics();
    assert!(metrics.contains("\ntidegate_downlink_committed_number 2\n"), "{metrics}");

    // The document still overrides the local configuration after that changes.
    let limits = |gateway: &Gateway| {
        let limits = gateway.process.get("/v1/status").unwrap()["limits"].take();
        (limits["batch_events_max"].as_u64(), limits["body_bytes_max"].as_u64())
    };
    let text = std::fs::read_to_string(&file).unwrap();
    let text = text.replace("[http]\n", "[http]\nmax_body = \"1MiB\"\nmax_batch = 5\n");
    std::fs::write(&file, text).unwrap();
    site.gateways[0].signal("HUP");
    crate::support::eventually(
        "the own file's change",
        SOON,
        || limits(&site.gateways[0]),
        |l| *l == (Some(12), Some(1 << 20)),
    )
    .await;

    // Start once with only the local configuration.
    site.gateways[0].process.kill9();
    site.gateways[0].process.restart_with(&["--ignore-pushed"]);
    site.gateways[0].process.wait_ready(SOON);
    assert_eq!(
        (limits(&site.gateways[0]).0, &site.gateways[0].downlink_status()["local_only"]),
        (Some(5), &true.into())
    );
    assert!(site.gateways[0].process.log().contains("started with --ignore-pushed"));
    site.gateways[0].kill_and_restart();
    assert_eq!(limits(&site.gateways[0]).0, Some(12));
}

#[tokio::test(flavor = "multi_thread")]
async fn cloud_command_reaches_its_device_and_result_returns() {
    let mut site = start_site("trial-command", "20s", "").await;
    let name = site.gateways[0].name.clone();
    let command = |id: &str, expires: i64| Command {
        gateway: name.clone(),
        device: "valve".to_owned(),
        id: id.to_owned(),
        name: "open".to_owned(),
        content_type: Some("application/json".to_owned()),
        payload: br#"{"percent":30}"#.to_vec(),
        issued_at: in_seconds(-600),
        expires_at: in_seconds(expires),
        by: "anna".to_owned(),
    };
    let controller = key(3);
    // Invalid commands are rejected and do not block later ones.
    site.fake_cloud().command(&command("forged", 600), &key(9)).await;
    site.fake_cloud().command(&command("old", -60), &controller).await;
    site.fake_cloud().command(&command("c-1", 600), &controller).await;
    // A repeated command is deduplicated.
    site.fake_cloud().command(&command("c-1", 600), &controller).await;
    site.wait_refused("unknown-key").await;
    site.wait_refused("expired").await;
    let mut device = Client::connect(site.gateways[0].mqtt, Options::new("valve")).await;
    device.subscribe("devices/valve/commands/+", 1).await;
    let Reply::Publish { topic, payload, id, .. } = device.next().await else { panic!("no command") };
    assert_eq!((topic.as_str(), payload.as_slice()), ("devices/valve/commands/c-1", &br#"{"percent":30}"#[..]));
    device.answer(0x40, id).await;
    assert!(device.within(Duration::from_millis(500)).await.is_none(), "there is one command");
    device.publish_and_wait("devices/valve/commands/c-1/result", r#"{"status":"done"}"#).await;
    site.fake_cloud().event("telemetry", "\"status\":\"done\"").await;
    // It was acknowledged: it does not come again.
    site.gateways[0].kill_and_restart();
    assert_eq!(site.gateways[0].process.get("/v1/status").unwrap()["commands"]["waiting"], 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn document_that_locks_out_all_active_devices_is_reverted() {
    let dir = tempfile::tempdir().unwrap();
    let nobody = dir.path().join("nobody.toml");
    std::fs::write(&nobody, "").unwrap();
    let mut site = start_site("trial-shut", "8s", &format!("allowed_files = [{nobody:?}]\n")).await;
    let device = site.gateways[0].device();
    // Build up a baseline of accepted events.
    crate::support::eventually("events", SOON, || device.accepted(), |n| *n > 20).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    let shut = format!("[identity]\nmode = \"required\"\ndevices_file = {nobody:?}\n");
    let number = site.push_document(&shut).await;
    let (outcome, reason, detail) = site.outcome(number).await;
    assert_eq!((outcome, reason.as_str()), (Outcome::Reverted, "not-applied"), "{detail}");
    assert!(detail.contains("would lock out working devices (no credential: "), "{detail}");
    let before = device.accepted();
    crate::support::eventually("events again", SOON, || device.accepted(), |n| *n > before).await;
    // A document that admits the devices is committed. One that does not is reverted also while they are silent.
    let good = site.push_document("[http]\nmax_batch = 7\n").await;
    assert_eq!(site.outcome(good).await.0, Outcome::Committed);
    let accepted = device.stop();
    let quiet = site.push_document(&shut).await;
    let (outcome, _, detail) = site.outcome(quiet).await;
    assert_eq!(outcome, Outcome::Reverted, "{detail}");
    site.assert_all_arrived(accepted);
}
