//! Tests where a pushed document sends events and when it is reverted. Covers two clusters that both accept events, and
//! an address that fails after the commit.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::support::broker::Broker;
use crate::support::count::count;
use crate::support::eventually;
use crate::support::fake_cloud::{FakeCloud, ReportedDecision, assignment, versioned};
use crate::support::ports::free_ports;
use crate::support::proxy::Proxy;
use crate::support::trial::Node;
use tidegate_fleet::artifact::model::ModelName;
use tidegate_fleet::artifact::{Assignment, InboxMessage, Mode, ModelAssignment, Sha256Digest};
use tidegate_fleet::report::{ModelOutcome, Outcome};

const BINARY: &str = env!("CARGO_BIN_EXE_tidegate");
const SOON: Duration = Duration::from_secs(90);

/// A gateway with a proxy in front of its broker.
struct Site {
    broker: Arc<Broker>,
    proxy: Proxy,
    fake_cloud: FakeCloud,
    node: Node,
}

impl Site {
    async fn start(tenant: &str, confirm: &str, more: &str) -> Self {
        let broker = tokio::task::spawn_blocking(Broker::shared).await.unwrap();
        let fake_cloud = FakeCloud::start(&broker, tenant, &[tenant]).await;
        let trusted = fake_cloud.keys.trusted(confirm);
        let url = broker.service_url();
        let [port] = free_ports();
        let proxy = Proxy::start(port, url.rsplit_once(':').unwrap().1.parse().unwrap());
        let own =
            format!("{trusted}{more}[uplink]\npulsar = [\"{url}\"]\ntenant = \"{tenant}\"\nretry_max = \"500ms\"\n");
        let node = Node::start(Path::new(BINARY), tenant, &own);
        Self { broker, proxy, fake_cloud, node }
    }

    /// Returns the proxy's service URL.
    fn url(&self) -> String {
        format!("pulsar://127.0.0.1:{}", self.proxy.port())
    }

    async fn push(&mut self, document: &str) -> u64 {
        self.fake_cloud.push(&self.node.name, document).await
    }

    /// Assigns a document and turns the model off.
    async fn push_with_model(&mut self, document: &str) -> u64 {
        let (name, fake_cloud) = (&self.node.name, &mut self.fake_cloud);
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

    async fn outcome(&mut self, number: u64) -> (Outcome, String, String) {
        let name = self.node.name.clone();
        let decided = self.fake_cloud.wait_report(&name, number, || self.node.alive()).await;
        (decided.outcome, decided.reason, decided.detail)
    }

    fn topic(&self) -> String {
        format!("persistent://{}/telemetry/telemetry", self.node.name)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn events_go_to_no_cluster_that_has_not_assigned_them() {
    let other = tokio::task::spawn_blocking(Broker::start);
    let mut site = Site::start("places-two", "30s", "").await;
    let other = other.await.unwrap();
    // Like staging next to production, the other cluster would accept everything.
    let _theirs = FakeCloud::start(&other, "places-two", &["places-two"]).await;
    let device = site.node.device();
    let (ours, theirs) = (site.url(), other.service_url());

    // The control link connects, but the lanes fail at first. They must not use the other address.
    site.proxy.let_through(&[true, false, false, false, false]);
    let both = site.push(&format!("[uplink]\npulsar = [\"{ours}\", \"{theirs}\"]\n")).await;
    let (outcome, _, detail) = site.outcome(both).await;
    assert_eq!((outcome, site.proxy.refused()), (Outcome::Committed, 4), "{detail}");

    // The same holds after a restart, when the control link first has to try the other address.
    site.node.process.kill9();
    site.proxy.cut();
    site.proxy.let_through(&[false; 6]);
    site.node.restart();
    let through = || site.proxy.refused();
    eventually("connections that are refused", SOON, through, |refused| *refused == 10).await;

    // With the order reversed, the control link has to find the right cluster.
    let turned = site.push(&format!("[uplink]\npulsar = [\"{theirs}\", \"{ours}\"]\n")).await;
    let (outcome, _, detail) = site.outcome(turned).await;
    assert_eq!(outcome, Outcome::Committed, "{detail}");
    let before = device.accepted();
    eventually("a hundred events more", SOON, || device.accepted(), |n| *n > before + 100).await;

    let accepted = device.stop();
    site.node.process.wait_drained(SOON);
    let counted = count(&site.broker.service_url(), &site.topic());
    assert_eq!((counted.distinct, counted.missing), (counted.messages, 0), "{counted:?}");
    assert!(counted.messages >= accepted && accepted > 100, "{accepted} accepted, {counted:?}");
    let elsewhere = count(&theirs, &site.topic());
    assert_eq!(elsewhere.messages, 0, "{elsewhere:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_committed_document_whose_address_dies_is_taken_back() {
    let mut site = Site::start("places-dead", "20s", "lost_after = \"5s\"\n").await;
    let device = site.node.device();
    let ours = site.url();
    // The document is committed, and then its address goes down.
    let first = site.push("[http]\nmax_batch = 7\n").await;
    assert_eq!(site.outcome(first).await.0, Outcome::Committed);
    let doomed = site.push(&format!("[uplink]\npulsar = [\"{ours}\"]\n[http]\nmax_batch = 8\n")).await;
    assert_eq!(site.outcome(doomed).await.0, Outcome::Committed);
    let limit = |node: &Node| node.process.get("/v1/status").unwrap()["limits"]["batch_events_max"].as_u64();
    assert_eq!(limit(&site.node), Some(8));
    site.proxy.close();
    site.node.power_cut();

    // The previous document uses the address of the local configuration.
    let decisions = || site.fake_cloud.decisions(&site.node.name, doomed).into_iter().last();
    let is_taken_back =
        |last: &Option<ReportedDecision>| last.as_ref().is_some_and(|last| last.outcome == Outcome::Fallback);
    let last = eventually("a fallback", SOON, decisions, is_taken_back).await.unwrap();
    assert_eq!(
        (last.outcome, last.reason.as_str(), last.committed),
        (Outcome::Fallback, "link-lost", first),
        "{last:?}"
    );
    assert!(last.detail.contains(&site.proxy.port().to_string()), "{last:?}");
    assert_eq!(limit(&site.node), Some(7));

    // The fallback survives a restart, events arrive, and the next document is accepted.
    site.node.power_cut();
    assert_eq!((site.node.record().committed.number, limit(&site.node)), (first.into(), Some(7)));
    let next = site.push("[http]\nmax_batch = 9\n").await;
    assert_eq!(site.outcome(next).await.0, Outcome::Committed);
    let accepted = device.stop();
    site.node.process.wait_drained(SOON);
    let counted = count(&site.broker.service_url(), &site.topic());
    assert_eq!((counted.distinct, counted.missing), (counted.messages, 0), "{counted:?}");
    assert!(counted.messages >= accepted && accepted > 0, "{accepted} accepted, {counted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_cannot_be_used_at_the_start_are_taken_up_when_they_can_be() {
    let mut site = Site::start("places-later", "20s", "").await;
    let committed = site.push("[http]\nmax_batch = 7\n").await;
    assert_eq!(site.outcome(committed).await.0, Outcome::Committed);
    let (pushed, away) = (site.node.pushed(), site.node.pushed().with_extension("away"));
    site.node.process.kill9();
    std::fs::rename(&pushed, &away).unwrap();
    std::fs::write(&pushed, "no directory").unwrap();
    site.node.restart();
    let limit = |node: &Node| node.process.get("/v1/status").unwrap()["limits"]["batch_events_max"].as_u64();
    assert_ne!(limit(&site.node), Some(7), "the own file runs");
    assert_eq!(site.node.status()["open"], false);
    // This document arrives while the directory is unusable.
    let next = site.push("[http]\nmax_batch = 8\n").await;
    std::fs::remove_file(&pushed).unwrap();
    std::fs::rename(&away, &pushed).unwrap();
    assert_eq!(site.outcome(next).await.0, Outcome::Committed);
    let record = site.node.record();
    assert_eq!(
        (record.committed.number, record.previous.map(|before| before.number)),
        (next.into(), Some(committed.into()))
    );
    assert_eq!(limit(&site.node), Some(8));

    // A storage failure is reported once, and the document is accepted when storage recovers.
    std::fs::create_dir(pushed.join("accepted.new")).unwrap();
    let waits = site.push("[http]\nmax_batch = 9\n").await;
    let name = site.node.name.clone();
    site.fake_cloud.wait_refused(&name, "not-stored", || site.node.alive()).await;
    std::fs::remove_dir(pushed.join("accepted.new")).unwrap();
    assert_eq!(site.outcome(waits).await.0, Outcome::Committed);
    let told = site.fake_cloud.refused(&name).iter().filter(|reason| *reason == "not-stored").count();
    assert_eq!(told, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn models_that_cannot_be_stored_keep_no_document_away_and_follow_when_they_can_be() {
    let mut site = Site::start("places-models", "20s", "").await;
    let (name, models) = (site.node.name.clone(), site.node.models());
    let away = models.with_extension("away");
    let off = (ModelOutcome::Off, String::new());

    // The models directory is unusable from startup.
    site.node.process.kill9();
    std::fs::rename(&models, &away).unwrap();
    std::fs::write(&models, "no directory").unwrap();
    site.node.restart();
    let first = site.push_with_model("[http]\nmax_batch = 7\n").await;
    assert_eq!(site.outcome(first).await.0, Outcome::Committed);
    site.fake_cloud.wait_refused(&name, "models-not-stored", || site.node.alive()).await;
    site.node.process.kill9();
    std::fs::remove_file(&models).unwrap();
    std::fs::rename(&away, &models).unwrap();
    site.node.restart();
    assert_eq!(site.fake_cloud.wait_model(&name, (first, 1), || site.node.alive()).await, off);

    // Now writes to the directory fail.
    let blocked = models.join("assigned.json.new");
    // The gateway's temporary file may briefly exist at this path.
    eventually("the place of the file", SOON, || std::fs::create_dir(&blocked), |made| made.is_ok()).await.unwrap();
    let second = site.push_with_model("[http]\nmax_batch = 8\n").await;
    assert_eq!(site.outcome(second).await.0, Outcome::Committed);
    std::fs::remove_dir(&blocked).unwrap();
    assert_eq!(site.fake_cloud.wait_model(&name, (second, 1), || site.node.alive()).await, off);
}
