//! Simulated gateways that read their inbox, verify it with the production code and report the outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::support::joining::Admission;
use crate::support::keys::Keys;
use crate::support::site::Site;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_fleet::artifact::{
    DesiredState, LastAccepted, SecretKey, Sha256Digest, TrustStore, VerifyContext, verify_inbox_message,
};
use tidegate_fleet::report::{GatewayReport, Outcome, ReportBody, RunningConfig};
use tidegate_pulsar::names;
use tidegate_topics::{Cluster, OutgoingMessage, TopicEvent, Writer, tail};

/// A setting that makes every simulated gateway reject its document.
pub const BAD: &str = "max_batch = 666";

/// Interval between a gateway's presence reports.
const PRESENT_EVERY: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, Default)]
pub struct FakeGateway {
    pub online: bool,
    /// Whether the gateway trusts none of the cloud's keys.
    pub distrusts: bool,
    pub accepted: LastAccepted,
    pub committed: CommittedConfig,
    /// Every decided assignment number, with its document version and outcome.
    pub decided: Vec<(u64, Option<u64>, &'static str)>,
    pub refused: Vec<String>,
    /// The newest message that arrived while the gateway was offline.
    waiting: Option<Vec<u8>>,
}

/// [`Running`] with a default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommittedConfig {
    pub epoch: u64,
    pub number: u64,
    pub version: Option<u64>,
    sha256: Option<tidegate_fleet::artifact::Sha256Digest>,
}

pub struct FakeGateways {
    tasks: Tasks,
    trust: Arc<Mutex<TrustStore>>,
    tenant: String,
    gateways: Arc<Mutex<BTreeMap<String, FakeGateway>>>,
    reports: mpsc::UnboundedSender<GatewayReport>,
    /// Gateways whose disk was replaced, and which therefore sign with a new key.
    replaced: Arc<Mutex<BTreeSet<String>>>,
    cluster: Cluster,
    admission: Admission,
}

/// Returns a gateway's signing key, before or after a disk replacement.
pub fn key_of(gateway: &str, is_replaced: bool) -> SecretKey {
    SecretKey::from_seed(&Sha256Digest::of(format!("{gateway} {is_replaced}").as_bytes()).bytes()).unwrap()
}

impl FakeGateways {
    pub fn start(site: &Site) -> Self {
        let (cluster, tenant, trust) =
            (site.cluster(), &site.tenant, Arc::new(Mutex::new(Keys::usual().trust_store())));
        let tasks = Tasks::new();
        let topic = names::Shard::FIRST.reports_topic(tenant);
        let (writer, work) = Writer::new(cluster.clone(), topic, Clock::system(), tasks.stopping().clone());
        tasks.spawn_contained("reports", work);
        let (reports, mut sends) = mpsc::unbounded_channel::<GatewayReport>();
        let replaced = Arc::new(Mutex::new(BTreeSet::<String>::new()));
        let of = replaced.clone();
        tasks.spawn_contained("reporter", async move {
            while let Some(report) = sends.recv().await {
                let is_replaced = of.lock().contains(&report.gateway);
                let payload = report.message(Some(&key_of(&report.gateway, is_replaced)));
                let message = OutgoingMessage { key: report.gateway, properties: Vec::new(), payload: payload.into() };
                // Like a real gateway, retry until there is a receipt.
                while writer.write(message.clone()).await.is_err() {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
            }
        });
        let gateways = Arc::new(Mutex::new(BTreeMap::new()));
        Self { tasks, trust, tenant: tenant.clone(), gateways, reports, replaced, cluster, admission: site.admission() }
    }

    /// Adds gateways in `group`.
    pub fn install(&self, names: impl IntoIterator<Item = String>, group: &str) {
        let token = self.admission.token(&[group]);
        for name in names {
            self.admission.register(&name, &key_of(&name, false), &token);
            let gateway = FakeGateway { online: true, ..FakeGateway::default() };
            self.gateways.lock().insert(name.clone(), gateway);
            self.run(name);
        }
    }

    fn run(&self, name: String) {
        let (gateways, reports, trust) = (self.gateways.clone(), self.reports.clone(), self.trust.clone());
        let of = name.clone();
        let heard = move |heard| {
            let TopicEvent::Message(entry) = heard else { return };
            assert_eq!(entry.key.as_deref(), Some(&*of), "a message of somebody else");
            let mut gateways = gateways.lock();
            let gateway = gateways.get_mut(&of).unwrap();
            gateway.waiting = entry.payload;
            take(gateway, &of, &trust.lock(), &reports);
        };
        let topic = names::Shard::FIRST.inbox_topic(&self.tenant, &name);
        let inbox = tail(self.cluster.clone(), topic, self.tasks.stopping().clone(), heard);
        self.tasks.spawn_contained("inbox", inbox);
        let (gateways, reports, stop) = (self.gateways.clone(), self.reports.clone(), self.tasks.stopping().clone());
        self.tasks.spawn_contained("presence", async move {
            while !stop.is_cancelled() {
                let gateway = gateways.lock()[&name].clone();
                if gateway.online {
                    let present = ReportBody::Present {
                        uptime_s: 1,
                        next_s: 1,
                        lanes: Vec::new(),
                        models: Vec::new(),
                        health: None,
                    };
                    let _ = reports.send(report(&name, &gateway, present));
                }
                let _ = tokio::time::timeout(PRESENT_EVERY, stop.cancelled()).await;
            }
        });
    }

    /// Takes these gateways offline or brings them back online.
    pub fn online(&self, names: &[&str], online: bool) {
        let mut gateways = self.gateways.lock();
        for name in names {
            let gateway = gateways.get_mut(*name).unwrap();
            gateway.online = online;
            take(gateway, name, &self.trust.lock(), &self.reports);
        }
    }

    /// Simulates a disk replacement, which gives the gateway a new key.
    pub fn replace_disk(&self, name: &str) {
        self.replaced.lock().insert(name.to_owned());
    }

    /// Gives all gateways the keys of a new trust bundle.
    pub fn set_trust(&self, trust: TrustStore) {
        *self.trust.lock() = trust;
    }

    /// Makes this gateway trust none of the cloud's keys.
    pub fn distrusts(&self, name: &str) {
        self.gateways.lock().get_mut(name).unwrap().distrusts = true;
    }

    pub fn all(&self) -> BTreeMap<String, FakeGateway> {
        self.gateways.lock().clone()
    }

    /// Counts the gateways that run this document version.
    pub fn running(&self, version: Option<u64>) -> usize {
        self.gateways.lock().values().filter(|g| g.committed.version == version).count()
    }
}

impl Drop for FakeGateways {
    fn drop(&mut self) {
        self.tasks.stopping().cancel();
    }
}

fn take(gateway: &mut FakeGateway, name: &str, trust: &TrustStore, reports: &mpsc::UnboundedSender<GatewayReport>) {
    if !gateway.online {
        return;
    }
    let Some(bytes) = gateway.waiting.take() else { return };
    let nobody = TrustStore::default();
    let trust = if gateway.distrusts { &nobody } else { trust };
    let situation = VerifyContext { gateway: name, trust, accepted: gateway.accepted, now: None };
    let offer = match verify_inbox_message(&bytes, &situation) {
        Ok(offer) => offer,
        Err(refusal) => {
            gateway.refused.push(refusal.code().to_owned());
            if refusal.should_report() {
                let what = ReportBody::Refused { reason: refusal.code().to_owned(), detail: refusal.to_string() };
                let _ = reports.send(report(name, gateway, what));
            }
            return;
        }
    };
    let (digest, text) = (offer.digest(), offer.merge().unwrap());
    let DesiredState { assignment, documents, accepted } = offer;
    let document = documents.last().zip(digest).map(|(last, sha256)| tidegate_fleet::artifact::Document {
        sha256,
        text,
        ..last.clone()
    });
    assert!(assignment.assignment_number() > gateway.accepted.assignment_number(), "numbers only grow");
    gateway.accepted = accepted;
    let version = document.as_ref().map(|document| document.version);
    let works = document.as_ref().is_none_or(|document| !document.text.contains(BAD));
    let (outcome, reason) = if works { (Outcome::Committed, "") } else { (Outcome::Reverted, "not-connected") };
    if works {
        let sha256 = document.as_ref().map(|document| document.sha256);
        gateway.committed = CommittedConfig { epoch: assignment.epoch, number: assignment.number, version, sha256 };
    }
    gateway.decided.push((assignment.number, version, if works { "committed" } else { "reverted" }));
    let (seq, epoch, number) = (gateway.decided.len() as u64, assignment.epoch, assignment.number);
    let what = ReportBody::Decided { seq, epoch, number, outcome, reason: reason.to_owned(), detail: String::new() };
    let _ = reports.send(report(name, gateway, what));
}

pub fn report(name: &str, gateway: &FakeGateway, what: ReportBody) -> GatewayReport {
    GatewayReport {
        gateway: name.to_owned(),
        incarnation: "00ff".into(),
        process: String::new(),
        at_ms: None,
        software: "test".into(),
        committed: RunningConfig {
            epoch: gateway.committed.epoch,
            number: gateway.committed.number,
            sha256: gateway.committed.sha256,
        },
        trial: None,
        accepted: Some(gateway.accepted.assignment_number()),
        progress: Vec::new(),
        what,
    }
}
