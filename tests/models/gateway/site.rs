//! Test setup with a real gateway and a fake cloud that assigns models to it.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tidegate_fleet::artifact::{Mode, ModelAssignment};
use tidegate_fleet::report::{GatewayReport, ModelOutcome, ReportBody};

use crate::support::broker::{Broker, Options};
use crate::support::models::Version;
use crate::support::pulsar_client::client;
use crate::support::site::Site;

/// Timeout for any step, generous enough for a busy machine.
pub const SOON: Duration = Duration::from_secs(60);

pub const MIB: usize = 1 << 20;

/// Shared because starting a broker takes longer than most tests. All traffic goes through its proxy, which one test
/// throttles.
static BROKER: Mutex<Weak<Broker>> = Mutex::new(Weak::new());

fn broker() -> Arc<Broker> {
    let mut shared = BROKER.lock();
    shared.upgrade().unwrap_or_else(|| {
        let broker = Arc::new(Broker::start_with(Options { proxied: true, ..Options::default() }));
        *shared = Arc::downgrade(&broker);
        broker
    })
}

/// Starts a tenant with a fake cloud and one gateway. `downlink` follows the keys of its `[downlink]`.
pub async fn start_site(tenant: &str, downlink: &str) -> Site {
    Site::with_fake_cloud(tokio::task::spawn_blocking(broker).await.unwrap(), tenant, "20s", downlink, "").await
}

impl Site {
    pub fn version(&self, name: &str, version: u64, file: Vec<u8>, kept: &[&Version]) -> Version {
        Version::new(&self.fake_cloud().keys.artifact, name, version, file, kept)
    }

    /// Returns the outcome, reason and detail of each numbered report for this assignment and version.
    pub fn model_reports(&self, number: u64, version: u64) -> Vec<(ModelOutcome, String, String)> {
        let of = |report: GatewayReport| match report.what {
            ReportBody::Model { seq: seq @ 1.., number: n, version: v, outcome, reason, detail, .. }
                if (n, v) == (number, version) =>
            {
                Some((seq, (outcome, reason, detail)))
            }
            _ => None,
        };
        let told: BTreeMap<u64, _> =
            self.fake_cloud().reports(&self.gateways[0].name).into_iter().filter_map(of).collect();
        told.into_values().collect()
    }

    pub async fn publish(&self, version: &Version) {
        version.publish(&self.broker, &client(&self.broker.service_url()).await, &self.gateways[0].name).await;
    }

    pub async fn assign(&self, models: Vec<ModelAssignment>) -> u64 {
        self.fake_cloud().push_models(&self.gateways[0].name, models).await
    }

    /// Publishes and assigns a version, then waits for the outcome.
    pub async fn publish_and_activate(&mut self, version: &Version) -> (ModelOutcome, String) {
        self.publish(version).await;
        let number = self.assign(vec![version.assigned(Mode::Active)]).await;
        self.model_outcome(number, version.version).await
    }

    /// Returns the active model file, as local programs see it.
    pub fn current_model(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.gateways[0].models_dir().join(name).join("current/model")).ok()
    }
}

/// Returns the outcome of a successful activation.
pub fn active() -> (ModelOutcome, String) {
    (ModelOutcome::Active, String::new())
}
