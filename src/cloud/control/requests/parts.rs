//! Sends online gateways the parts that their heartbeats lack, and repeats that until they confirm them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use tokio_util::sync::CancellationToken;

use super::commands::GatewayRequests;
use super::{Schedule, WINDOW};
use crate::state::ControlState;
use crate::state::rollout::GatewayName;
use crate::topics::{ControlTopics, Replica, Topic};
use tidegate_fleet::artifact::{Action, Fingerprint};
use tidegate_fleet::parts::{Part, Stamp};

const TICK: Duration = Duration::from_millis(250);
/// Maximum number of changed gateways that are looked at while the state is locked once.
const BATCH_MAX: usize = 128;

pub struct PartSender {
    replica: Arc<Replica>,
    requests: Arc<GatewayRequests>,
    /// A gateway leaves this once it is offline or lacks nothing. Its next report brings it back.
    schedules: BTreeMap<GatewayName, BTreeMap<Part, Schedule<Shortfall>>>,
}

/// The facts whose change makes another send due at once.
#[derive(PartialEq)]
struct Shortfall {
    reported: Option<Stamp>,
    wanted: Option<Fingerprint>,
    /// Without the newest trust bundle, the gateway may reject a message that it accepts a moment later.
    lacks_bundle: bool,
}

impl PartSender {
    pub fn new(topics: &ControlTopics, requests: Arc<GatewayRequests>) -> Self {
        Self { replica: topics.replica.clone(), requests, schedules: BTreeMap::new() }
    }

    /// Runs until `stop` is canceled. Only the leader sends.
    pub async fn run(mut self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let due = self.take_due();
            // Even the shortest pause lets other tasks lock the state.
            let pause = if due.len() >= BATCH_MAX { Duration::from_millis(1) } else { TICK };
            let sends: Vec<_> = due.into_iter().map(|(gateway, parts)| self.send(gateway, parts)).collect();
            stop.run_until_cancelled(futures_util::stream::iter(sends).buffer_unordered(WINDOW).count()).await;
            stop.run_until_cancelled(tokio::time::sleep(pause)).await;
        }
    }

    /// Returns the gateways that have changed or whose delay has passed, each with the parts to send now.
    fn take_due(&mut self) -> Vec<(GatewayName, Vec<Part>)> {
        let now = Instant::now();
        let now_ms = self.replica.now_ms();
        let mut shared = self.replica.lock();
        if !shared.is_leader || shared.state.is_reading_parts || !shared.progress.of(Topic::Reports).is_read {
            return Vec::new();
        }
        let state = &mut shared.state;
        let mut gateways: BTreeSet<_> =
            std::iter::from_fn(|| state.parts_to_check.pop_first()).take(BATCH_MAX).collect();
        let overdue = self.schedules.iter().filter(|(_, parts)| parts.values().any(|schedule| schedule.due <= now));
        gateways.extend(overdue.map(|(gateway, _)| gateway.clone()).take(BATCH_MAX));

        let mut due = Vec::new();
        for gateway in gateways {
            let mut schedules = self.schedules.remove(&gateway).unwrap_or_default();
            let mut parts = Vec::new();
            if state.fleet.get(&gateway).is_some_and(|reported| reported.is_present(now_ms, self.replica.present_ms)) {
                parts = due_parts(state, &gateway, &mut schedules, now);
                if !schedules.is_empty() {
                    self.schedules.insert(gateway.clone(), schedules);
                }
            }
            due.push((gateway, parts));
        }
        due
    }

    async fn send(&self, gateway: GatewayName, parts: Vec<Part>) {
        for part in parts {
            // The state may have changed since the part became due.
            let Some(set) = self.replica.with(|state| state.parts(&gateway).message(&part)) else { continue };
            let is_change = set.replaces.as_ref().is_some_and(|old| old.digest != set.stamp.digest);
            if is_change && !self.replica.with(|state| state.parts(&gateway).is_known(&part)) {
                tracing::warn!(%gateway, %part, "replacing an unknown part of an earlier epoch");
            }
            if let Err(error) = self.requests.send_request(gateway.as_str(), Action::Set(set), None, "the server").await
            {
                tracing::warn!(%gateway, %part, %error, "cannot send a gateway a part of its state; retrying later");
                return;
            }
        }
    }
}

/// Returns the parts to send now. Afterward `schedules` has only the parts that `gateway` still lacks.
fn due_parts(
    state: &ControlState,
    gateway: &GatewayName,
    schedules: &mut BTreeMap<Part, Schedule<Shortfall>>,
    now: Instant,
) -> Vec<Part> {
    let parts = state.parts(gateway);
    let lacks_bundle = state.fleet.get(gateway).is_some_and(|reported| reported.lacks_bundle(state.documents.trust()));
    let lacking = parts.due().into_iter().map(|(part, wanted)| {
        let shortfall = Shortfall { reported: parts.reported(&part).cloned(), wanted: wanted.digest, lacks_bundle };
        (part, shortfall)
    });
    Schedule::take_due(schedules, lacking, now)
}
