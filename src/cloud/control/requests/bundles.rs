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
use super::{RESEND_DELAY, RESEND_DELAY_MAX, WINDOW};
use crate::state::rollout::GatewayName;
use crate::topics::{ControlTopics, Replica, SignedBundle, Topic, Trust};

/// Interval at which the file and the gateways are checked.
const TICK: Duration = Duration::from_secs(1);

/// The schedule for a gateway that lacks the bundle.
struct Attempt {
    again_at: Instant,
    /// The wait that follows the send at `again_at`.
    delay: Duration,
}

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
        let mut attempts = BTreeMap::new();
        let mut sent_version = String::new();
        while stop.run_until_cancelled(tokio::time::sleep(TICK)).await.is_some() {
            self.trust.follow_bundle();
            let Some(signed) = self.trust.bundle() else { return };
            if sent_version != signed.bundle.full_version() {
                sent_version = signed.bundle.full_version();
                attempts.clear();
            }
            let sends: Vec<_> =
                self.take_due(&mut attempts).into_iter().map(|gateway| self.send(gateway, &signed)).collect();
            stop.run_until_cancelled(futures_util::stream::iter(sends).buffer_unordered(WINDOW).count()).await;
        }
    }

    /// Returns the gateways to send to now. Afterward `attempts` has only the gateways that still lack the bundle.
    fn take_due(&self, attempts: &mut BTreeMap<GatewayName, Attempt>) -> Vec<GatewayName> {
        let now = Instant::now();
        let mut earlier = std::mem::take(attempts);
        let mut due = Vec::new();
        for gateway in self.gateways_without_bundle() {
            let mut attempt = earlier.remove(&gateway).unwrap_or(Attempt { again_at: now, delay: RESEND_DELAY });
            if attempt.again_at <= now {
                attempt = Attempt { again_at: now + attempt.delay, delay: (2 * attempt.delay).min(RESEND_DELAY_MAX) };
                due.push(gateway.clone());
            }
            attempts.insert(gateway, attempt);
        }
        due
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
