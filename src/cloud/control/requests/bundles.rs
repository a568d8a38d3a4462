//! Sends the trust bundle to each gateway whose heartbeat names another.
//!
//! A bundle travels in the queue of commands, without the signature of a controller key: it may be the one that
//! replaces that key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use tokio_util::sync::CancellationToken;

use super::commands::GatewayRequests;
use super::{Schedule, WINDOW};
use crate::state::rollout::GatewayName;
use crate::topics::{ControlTopics, Replica, SignedBundle, Topic, Trust};

/// Interval at which the file and the gateways are checked.
const TICK: Duration = Duration::from_secs(1);

/// The task that follows `join.bundle_file`, and sends its bundles.
pub struct BundleSender {
    replica: Arc<Replica>,
    trust: Arc<Trust>,
    requests: Arc<GatewayRequests>,
}

impl BundleSender {
    pub fn new(topics: &ControlTopics, requests: Arc<GatewayRequests>) -> Self {
        Self { replica: topics.replica.clone(), trust: topics.trust.clone(), requests }
    }

    /// Runs until `stop` is canceled. Only the leader sends.
    pub async fn run(self, stop: CancellationToken) {
        let mut schedules = BTreeMap::new();
        while stop.run_until_cancelled(tokio::time::sleep(TICK)).await.is_some() {
            self.trust.follow_bundle();
            let Some(signed) = self.trust.bundle() else { return };
            let due = self.take_due(&mut schedules, &signed.bundle.full_version());
            let sends: Vec<_> = due.into_iter().map(|gateway| self.send(gateway, &signed)).collect();
            stop.run_until_cancelled(futures_util::stream::iter(sends).buffer_unordered(WINDOW).count()).await;
        }
    }

    /// Returns the gateways to send to now. Afterward `schedules` has only the gateways that still lack the bundle.
    fn take_due(&self, schedules: &mut BTreeMap<GatewayName, Schedule<String>>, version: &str) -> Vec<GatewayName> {
        let lacking = self.gateways_without_bundle().into_iter().map(|gateway| (gateway, version.to_owned()));
        Schedule::take_due(schedules, lacking, Instant::now())
    }

    /// Returns the gateways that are online and lack the bundle, if this process is the leader.
    fn gateways_without_bundle(&self) -> Vec<GatewayName> {
        let now_ms = self.replica.now_ms();
        let shared = self.replica.lock();
        if !shared.is_leader || !shared.progress.of(Topic::Reports).is_read {
            return Vec::new();
        }
        let state = &shared.state;
        let online =
            state.fleet.after(None).filter(|(_, reported)| reported.is_present(now_ms, self.replica.present_ms));
        let lacking = online.filter(|(_, reported)| reported.lacks_bundle(state.documents.trust()));
        lacking.map(|(gateway, _)| gateway.clone()).collect()
    }

    async fn send(&self, gateway: GatewayName, signed: &SignedBundle) {
        for envelope in signed.chain.envelopes() {
            if let Err(error) = self.requests.enqueue(gateway.as_str(), envelope).await {
                tracing::warn!(%gateway, %error, "cannot send a gateway the trust bundle; retrying later");
                return;
            }
        }
    }
}
