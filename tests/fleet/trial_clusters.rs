//! Tests where a pushed document sends events and when it is reverted. Covers two clusters that both accept events, and
//! an address that fails after the commit.

use std::net::TcpListener;
use std::time::Duration;

use serde_json::Value;

use crate::support::broker::Broker;
use crate::support::count::count;
use crate::support::fake_cloud::{FakeCloud, ReportedDecision, assignment, versioned};
use crate::support::gateway::Gateway;
use crate::support::ports::free_ports;
use crate::support::proxy::Proxy;
use crate::support::site::Site;
use crate::support::{eventually, web};
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{Assignment, InboxMessage, Mode, ModelAssignment, Sha256Digest};
use tidegate_fleet::report::{ModelOutcome, Outcome};

const SOON: Duration = Duration::from_secs(90);

async fn start_site(tenant: &str, trial_timeout: &str, downlink: &str) -> Site {
    let broker = tokio::task::spawn_blocking(Broker::shared).await.unwrap();
    Site::with_fake_cloud(broker, tenant, trial_timeout, downlink, "retry_max = \"500ms\"").await
}

/// Starts a proxy in front of the site's broker, and returns it with its service URL.
fn start_proxy(site: &Site) -> (Proxy, String) {
    let [port] = free_ports();
    let proxy = Proxy::start(port, site.broker.service_url().rsplit_once(':').unwrap().1.parse().unwrap());
    (proxy, format!("pulsar://127.0.0.1:{port}"))
}

impl Site {
    /// Assigns a document and turns the model off.
    async fn push_with_model(&self, document: &str) -> u64 {
        let (name, fake_cloud) = (&self.gateways[0].name, self.fake_cloud());
        let number = fake_cloud.next(name);
        let model = ModelAssignment {
            name: ModelName::parse("anomaly").unwrap(),
            version: 1,
            digest: Sha256Digest::of(b"its manifest"),
            mode: Mode::Off,
        };
        let text = versioned(document, number);
        let with_model = Assignment { models: vec![model], ..assignment(name, number, Some(&text)) };
        let message = InboxMessage {
            assignment: with_model.to_envelope().signed_by(&fake_cloud.keys.controller),
            ..fake_cloud.message(name, number, Some(document))
        };
        fake_cloud.send(name, message.encode()).await;
        number
    }

    fn topic(&self) -> String {
        format!("persistent://{}/telemetry/telemetry", self.gateways[0].name)
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn uplink_sends_no_events_to_pushed_address_of_a_different_pulsar_cluster() {
    let other = tokio::task::spawn_blocking(Broker::start);
    let mut site = start_site("places-two", "30s", "").await;
    let other = other.await.unwrap();
    // Like staging next to production, the other cluster would accept everything.
    let _theirs = FakeCloud::start(&other, "places-two", &["places-two"]).await;
    let device = site.gateways[0].device();
    let ((proxy, ours), theirs) = (start_proxy(&site), other.service_url());

    // The control link connects, but the next connections fail. The lane must not use the other address.
    proxy.let_through(&[true, false, false, false, false]);
    let both = site.push_document(&format!("[uplink]\npulsar = [\"{ours}\", \"{theirs}\"]\n")).await;
    let (outcome, _, detail) = site.outcome(both).await;
    assert_eq!(outcome, Outcome::Committed, "{detail}");
    // A large event takes the lane off the control link's connection.
    let request = web::post(format!("{}/v1/devices/camera/events", site.gateways[0].url()));
    request.content_type("application/json").send(format!("{:?}", "x".repeat(100_000))).unwrap();
    eventually("failed attempts of the lane", SOON, || proxy.refused(), |refused| *refused == 4).await;

    // The same holds after a restart, when the control link first has to try the other address.
    site.gateways[0].process.kill9();
    proxy.cut();
    proxy.let_through(&[false; 6]);
    site.gateways[0].start_again();
    let through = || proxy.refused();
    eventually("connections that are refused", SOON, through, |refused| *refused == 10).await;

    // With the order reversed, the control link has to find the right cluster.
    let turned = site.push_document(&format!("[uplink]\npulsar = [\"{theirs}\", \"{ours}\"]\n")).await;
    let (outcome, _, detail) = site.outcome(turned).await;
    assert_eq!(outcome, Outcome::Committed, "{detail}");
    let before = device.accepted();
    eventually("a hundred events more", SOON, || device.accepted(), |n| *n > before + 100).await;

    let accepted = device.stop();
    site.gateways[0].process.wait_drained(SOON);
    let counted = count(&site.broker.service_url(), &site.topic());
    assert_eq!((counted.distinct, counted.missing), (counted.messages, 0), "{counted:?}");
    assert!(counted.messages >= accepted && accepted > 100, "{accepted} accepted, {counted:?}");
    let elsewhere = count(&theirs, &site.topic());
    assert_eq!(elsewhere.messages, 0, "{elsewhere:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn committed_document_is_reverted_when_its_broker_address_dies() {
    let mut site = start_site("places-dead", "20s", "lost_after = \"5s\"\n").await;
    let device = site.gateways[0].device();
    let (proxy, ours) = start_proxy(&site);
    // The document is committed, and then its address goes down.
    let first = site.push_document("[http]\nmax_batch = 7\n").await;
    assert_eq!(site.outcome(first).await.0, Outcome::Committed);
    let doomed = site.push_document(&format!("[uplink]\npulsar = [\"{ours}\"]\n[http]\nmax_batch = 8\n")).await;
    assert_eq!(site.outcome(doomed).await.0, Outcome::Committed);
    let limit = |gateway: &Gateway| gateway.process.get("/v1/status").unwrap()["limits"]["batch_events_max"].as_u64();
    assert_eq!(limit(&site.gateways[0]), Some(8));
    proxy.close();
    site.gateways[0].kill_and_restart();

    // The previous document uses the address of the local configuration.
    let decisions = || site.fake_cloud().decisions(&site.gateways[0].name, doomed).into_iter().last();
    let is_taken_back =
        |last: &Option<ReportedDecision>| last.as_ref().is_some_and(|last| last.outcome == Outcome::Fallback);
    let last = eventually("a fallback", SOON, decisions, is_taken_back).await.unwrap();
    assert_eq!(
        (last.outcome, last.reason.as_str(), last.committed),
        (Outcome::Fallback, "link-lost", first),
        "{last:?}"
    );
    assert!(last.detail.contains(&proxy.port().to_string()), "{last:?}");
    assert_eq!(limit(&site.gateways[0]), Some(7));

    // The fallback survives a restart, events arrive, and the next document is accepted.
    site.gateways[0].kill_and_restart();
    assert_eq!((site.gateways[0].trial_record().committed.number, limit(&site.gateways[0])), (first.into(), Some(7)));
    let next = site.push_document("[http]\nmax_batch = 9\n").await;
    assert_eq!(site.outcome(next).await.0, Outcome::Committed);
    let accepted = device.stop();
    site.gateways[0].process.wait_drained(SOON);
    let counted = count(&site.broker.service_url(), &site.topic());
    assert_eq!((counted.distinct, counted.missing), (counted.messages, 0), "{counted:?}");
    assert!(counted.messages >= accepted && accepted > 0, "{accepted} accepted, {counted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn events_reach_pushed_address_after_next_document_cannot_be_applied() {
    let mut site = start_site("places-taken", "30s", "").await;
    let (_proxy, pushed) = start_proxy(&site);
    let committed = site.push_document(&format!("[uplink]\npulsar = [\"{pushed}\"]\n")).await;
    assert_eq!(site.outcome(committed).await.0, Outcome::Committed);

    // This document changes the link too, but fails before the link reconnects.
    let other_program = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = other_program.local_addr().unwrap();
    let failing = site.push_document(&format!("[http]\nlisten = \"{taken}\"\n")).await;
    let (outcome, _, detail) = site.outcome(failing).await;
    assert!(outcome == Outcome::Reverted && detail.contains("cannot listen"), "{outcome:?}: {detail}");

    // A lane checks its address only when it connects.
    site.broker.unload("places-taken/telemetry/telemetry");
    let request = web::post(format!("{}/v1/devices/press/events", site.gateways[0].url()));
    assert_eq!(request.content_type("application/json").send("{}").unwrap().status(), 202);
    site.gateways[0].process.wait_drained(SOON);
}

#[tokio::test(flavor = "multi_thread")]
async fn document_is_committed_although_reports_fail_during_its_trial() {
    let dir = tempfile::tempdir().unwrap();
    let started = dir.path().join("started");
    let healthy = dir.path().join("healthy");
    let script = format!("touch {started:?}; until [ -e {healthy:?} ]; do sleep 0.1; done");
    let mut site =
        start_site("places-reports", "80s", &format!("health_command = ['/bin/sh', '-c', {script:?}]\n")).await;
    let number = site.push_document("[http]\nmax_batch = 7\n").await;
    eventually("the health check", SOON, || started.exists(), |has_started| *has_started).await;

    // The inbox stays open, so the gateway does not read its assignment again.
    site.broker.unload("places-reports/reports/gateways");
    let link = || site.gateways[0].downlink_status()["link"].take();
    let has_reopened = |link: &Value| link["state"] == "up" && link["last_error"].to_string().contains("reports/");
    eventually("a new producer of reports", SOON, link, has_reopened).await;
    std::fs::write(&healthy, "").unwrap();
    let (outcome, _, detail) = site.outcome(number).await;
    assert_eq!(outcome, Outcome::Committed, "{detail}");
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_applies_pushed_document_once_its_storage_directory_is_repaired() {
    let mut site = start_site("places-later", "20s", "").await;
    let committed = site.push_document("[http]\nmax_batch = 7\n").await;
    assert_eq!(site.outcome(committed).await.0, Outcome::Committed);
    let (pushed, away) = (site.gateways[0].downlink_dir(), site.gateways[0].downlink_dir().with_extension("away"));
    site.gateways[0].process.kill9();
    std::fs::rename(&pushed, &away).unwrap();
    std::fs::write(&pushed, "no directory").unwrap();
    site.gateways[0].start_again();
    let limit = |gateway: &Gateway| gateway.process.get("/v1/status").unwrap()["limits"]["batch_events_max"].as_u64();
    assert_ne!(limit(&site.gateways[0]), Some(7), "the own file runs");
    assert_eq!(site.gateways[0].downlink_status()["open"], false);
    // This document arrives while the directory is unusable.
    let next = site.push_document("[http]\nmax_batch = 8\n").await;
    std::fs::remove_file(&pushed).unwrap();
    std::fs::rename(&away, &pushed).unwrap();
    assert_eq!(site.outcome(next).await.0, Outcome::Committed);
    let record = site.gateways[0].trial_record();
    assert_eq!(
        (record.committed.number, record.previous.map(|before| before.number)),
        (next.into(), Some(committed.into()))
    );
    assert_eq!(limit(&site.gateways[0]), Some(8));

    // A storage failure is reported once, and the document is accepted when storage recovers.
    std::fs::create_dir(pushed.join("accepted.new")).unwrap();
    let waits = site.push_document("[http]\nmax_batch = 9\n").await;
    let name = site.gateways[0].name.clone();
    site.wait_refused("not-stored").await;
    std::fs::remove_dir(pushed.join("accepted.new")).unwrap();
    assert_eq!(site.outcome(waits).await.0, Outcome::Committed);
    let told = site.fake_cloud().refused(&name).iter().filter(|reason| *reason == "not-stored").count();
    assert_eq!(told, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn gateway_commits_pushed_document_although_models_directory_is_unwritable() {
    let mut site = start_site("places-models", "20s", "").await;
    let models = site.gateways[0].models_dir();
    let away = models.with_extension("away");
    let off = (ModelOutcome::Off, String::new());

    // The models directory is unusable from startup.
    site.gateways[0].process.kill9();
    std::fs::rename(&models, &away).unwrap();
    std::fs::write(&models, "no directory").unwrap();
    site.gateways[0].start_again();
    let first = site.push_with_model("[http]\nmax_batch = 7\n").await;
    assert_eq!(site.outcome(first).await.0, Outcome::Committed);
    site.wait_refused("models-not-stored").await;
    site.gateways[0].process.kill9();
    std::fs::remove_file(&models).unwrap();
    std::fs::rename(&away, &models).unwrap();
    site.gateways[0].start_again();
    assert_eq!(site.model_outcome(first, 1).await, off);

    // Now writes to the directory fail.
    let blocked = models.join("assigned.json.new");
    // The gateway's temporary file may briefly exist at this path.
    eventually("the place of the file", SOON, || std::fs::create_dir(&blocked), |made| made.is_ok()).await.unwrap();
    let second = site.push_with_model("[http]\nmax_batch = 8\n").await;
    assert_eq!(site.outcome(second).await.0, Outcome::Committed);
    std::fs::remove_dir(&blocked).unwrap();
    assert_eq!(site.model_outcome(second, 1).await, off);
}
