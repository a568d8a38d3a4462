//! Test setup with a real gateway and a fake cloud that assigns models to it.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::report::{GatewayReport, ModelOutcome, ReportBody};

use crate::support::broker::{Broker, Options};
use crate::support::fake_cloud::FakeCloud;
use crate::support::models::Version;
use crate::support::process::run;
use crate::support::pulsar_client::{Client, client};
use crate::support::trial::Node;

const BINARY: &str = env!("CARGO_BIN_EXE_tidegate");

/// Timeout for any step, generous enough for a busy machine.
pub const SOON: Duration = Duration::from_secs(60);

pub const MIB: usize = 1 << 20;

/// A gateway, the shared broker and the fake cloud.
pub struct Site {
    pub broker: Arc<Broker>,
    pub client: Client,
    pub fake_cloud: FakeCloud,
    pub node: Node,
}

/// Shared because starting a broker takes longer than most tests. All traffic goes through its proxy, which one test
/// throttles.
static BROKER: Mutex<Weak<Broker>> = Mutex::new(Weak::new());

fn broker() -> Arc<Broker> {
    let mut shared = BROKER.lock().unwrap_or_else(PoisonError::into_inner);
    shared.upgrade().unwrap_or_else(|| {
        let broker = Arc::new(Broker::start_with(Options { proxied: true, ..Options::default() }));
        *shared = Arc::downgrade(&broker);
        broker
    })
}

impl Site {
    pub async fn start(tenant: &str, more: &str) -> Self {
        let broker = tokio::task::spawn_blocking(broker).await.unwrap();
        let fake_cloud = FakeCloud::start(&broker, tenant, &[tenant]).await;
        let (downlink, url) = (fake_cloud.keys.trusted("20s"), broker.service_url());
        let own = format!("{downlink}{more}[uplink]\npulsar = [\"{url}\"]\ntenant = \"{tenant}\"\n");
        let node = Node::start(Path::new(BINARY), tenant, &own);
        let client = client(&url).await;
        Self { broker, client, fake_cloud, node }
    }

    pub fn version(&self, name: &str, version: u64, file: Vec<u8>, kept: &[&Version]) -> Version {
        Version::new(&self.fake_cloud.keys.artifact, name, version, file, kept)
    }

    /// Returns the outcome, reason and detail of each report for this assignment and version.
    pub fn told(&self, number: u64, version: u64) -> Vec<(ModelOutcome, String, String)> {
        let of = |report: GatewayReport| match report.what {
            ReportBody::Model { seq, number: n, version: v, outcome, reason, detail, .. }
                if (n, v) == (number, version) =>
            {
                Some((seq, (outcome, reason, detail)))
            }
            _ => None,
        };
        let told: BTreeMap<u64, _> = self.fake_cloud.reports(&self.node.name).into_iter().filter_map(of).collect();
        told.into_values().collect()
    }

    /// Runs `tidegate model …` as an operator on the gateway does: exit code, output, errors.
    pub fn cli(&self, what: &[&str]) -> (i32, String, String) {
        let file = self.node.file().display().to_string();
        run(Path::new(BINARY), &[&["model"], what, &["--config", &file]].concat())
    }

    pub async fn publish(&self, version: &Version) {
        version.publish(&self.broker, &self.client, &self.node.name).await;
    }

    pub async fn assign(&mut self, models: Vec<ModelAssignment>) -> u64 {
        self.fake_cloud.push_models(&self.node.name, models).await
    }

    pub async fn outcome(&mut self, number: u64, version: &Version) -> (ModelOutcome, String) {
        let name = self.node.name.clone();
        self.fake_cloud.wait_model(&name, (number, version.version), || self.node.alive()).await
    }

    /// Publishes and assigns a version, then waits for the outcome.
    pub async fn try_out(&mut self, version: &Version) -> (ModelOutcome, String) {
        self.publish(version).await;
        let number = self.assign(vec![version.assigned(Mode::Active)]).await;
        self.outcome(number, version).await
    }

    /// Returns the active model file, as local programs see it.
    pub fn current(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.node.models().join(name).join("current/model")).ok()
    }
}

/// Returns the outcome of a successful activation.
pub fn active() -> (ModelOutcome, String) {
    (ModelOutcome::Active, String::new())
}
