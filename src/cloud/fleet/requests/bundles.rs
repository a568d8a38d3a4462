//! Takes the trusted keys from `join.bundle_file`, and sends the bundle to each gateway whose heartbeat names another.
//!
//! A bundle travels in the queue of commands, without the signature of a controller key: it may be the one that
//! replaces that key.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use tokio_util::sync::CancellationToken;

use crate::fleet::joining::{Joining, SignedBundle};
use crate::fleet::state::ControlState;
use crate::fleet::state::reports::ReportedState;
use crate::fleet::state::rollout::GatewayName;
use crate::fleet::{Control, REPORTS, secret_key};
use tidegate_fleet::artifact::{Role, TrustBundle, TrustStore};

/// Interval at which the file and the gateways are checked.
const TICK: Duration = Duration::from_secs(1);
/// Delay before the same bundle is sent again. It doubles, because the gateway may keep rejecting it.
const RESEND_DELAY: Duration = Duration::from_secs(30);
const RESEND_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of gateways that are written to at the same time.
const WINDOW: usize = 32;

struct Attempt {
    again_at: Instant,
    delay: Duration,
}

impl Control {
    /// Applies the bundle in `join.bundle_file` if it has changed.
    pub(crate) fn follow_bundle(&self) {
        let Some(signed) = self.0.joining.as_ref().map(Joining::bundle) else { return };
        let mut shared = self.lock();
        if shared.state.documents.trust().bundle_version() == Some(signed.bundle.full_version().as_str()) {
            return;
        }
        self.reload_controller_key(&signed.bundle);
        let (is_leader, state) = (shared.is_leader, &mut shared.state);
        if let Some(warning) = state.model_signer_warning(&TrustStore::of_bundle(&signed.bundle)) {
            tracing::warn!("{warning}");
        }
        state.documents.set_bundle(&signed.bundle);
        if is_leader {
            // The epoch may be new, or this process may only now be allowed to sign.
            state.to_send.extend(state.rollouts.assigned().cloned());
        }
    }

    /// Takes the key in `control.controller_key` if `bundle` lists that one instead of the key in use.
    fn reload_controller_key(&self, bundle: &TrustBundle) {
        let mut current = self.0.key.lock().unwrap_or_else(PoisonError::into_inner);
        if current.as_ref().is_none_or(|key| bundle.controller_keys.contains(key.public())) {
            return;
        }
        // `controller_key_problem` reports a file that does not help.
        let new = self.0.config.controller_key.as_deref().and_then(|file| secret_key(file).ok());
        if let Some(key) = new.filter(|key| bundle.controller_keys.contains(key.public())) {
            tracing::info!(key = %key.public().id(), "loaded the new controller key");
            *current = Some(Arc::new(key));
        }
    }

    /// Returns the problem and its remedy if gateways do not trust the controller key of this process.
    pub(crate) fn controller_key_problem(&self) -> Option<String> {
        let id = self.controller_key()?.public().id();
        if self.with(|state| state.documents.trust().trusts(Role::Controller, id)) {
            return None;
        }
        Some(format!(
            "the trust bundle does not list {id}, the controller key of this process, so it signs nothing; restart it \
             with the new key in control.controller_key, or run \"tidegate keys bundle\""
        ))
    }

    /// Returns the gateways that are online and lack the bundle, if this process is the leader.
    fn gateways_without_bundle(&self) -> Vec<GatewayName> {
        let (now_ms, present_ms) = (self.now_ms(), self.present_ms());
        let shared = self.lock();
        if !shared.is_leader || !shared.progress(REPORTS).is_read {
            return Vec::new();
        }
        let lacking = shared
            .state
            .fleet
            .after(None)
            .filter(|(_, seen)| seen.is_present(now_ms, present_ms) && shared.state.lacks_trust_bundle(seen));
        lacking.map(|(gateway, _)| gateway.clone()).collect()
    }

    async fn send_bundle(&self, gateway: GatewayName, signed: &SignedBundle) {
        for envelope in signed.chain.envelopes() {
            if let Err(error) = self.enqueue(gateway.as_str(), envelope).await {
                return tracing::warn!(%gateway, %error, "cannot send a gateway the trust bundle; retrying later");
            }
        }
    }
}

impl ControlState {
    /// Returns whether the last heartbeat in `seen` names another trust bundle than the cloud has.
    pub fn lacks_trust_bundle(&self, seen: &ReportedState) -> bool {
        let reported = seen.health.as_ref().and_then(|health| health.bundle.as_deref());
        reported.zip(self.documents.trust().bundle_version()).is_some_and(|(reported, own)| reported != own)
    }
}

/// Follows the file, and sends its bundles while this process is the leader, until `stop` is canceled.
pub async fn run(control: Control, stop: CancellationToken) {
    let Some(joining) = &control.0.joining else { return };
    let mut attempts = BTreeMap::<GatewayName, Attempt>::new();
    let mut sent_version = String::new();
    while stop.run_until_cancelled(tokio::time::sleep(TICK)).await.is_some() {
        control.follow_bundle();
        let signed = joining.bundle();
        if sent_version != signed.bundle.full_version() {
            sent_version = signed.bundle.full_version();
            attempts.clear();
        }
        let now = Instant::now();
        let mut earlier = std::mem::take(&mut attempts);
        let mut sends = Vec::new();
        for gateway in control.gateways_without_bundle() {
            let mut attempt = earlier.remove(&gateway).unwrap_or(Attempt { again_at: now, delay: RESEND_DELAY });
            if attempt.again_at <= now {
                attempt = Attempt { again_at: now + attempt.delay, delay: (2 * attempt.delay).min(RESEND_DELAY_MAX) };
                sends.push(control.send_bundle(gateway.clone(), &signed));
            }
            attempts.insert(gateway, attempt);
        }
        stop.run_until_cancelled(futures_util::stream::iter(sends).buffer_unordered(WINDOW).count()).await;
    }
}
