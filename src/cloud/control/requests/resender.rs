//! Sends gateways what their heartbeats lack, while this process is the leader, and repeats it until they confirm it.
//!
//! A *shortfall* is what one gateway lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use tokio_util::sync::CancellationToken;

use super::{RESEND_DELAY, RESEND_DELAY_MAX, WINDOW};
use crate::state::ControlState;
use crate::state::rollout::GatewayName;
use crate::topics::{Replica, Topic};

const TICK: Duration = Duration::from_millis(250);
/// Maximum number of changed gateways that are looked at while the state is locked once.
const BATCH_MAX: usize = 128;

/// A part of the fleet's state of which gateways keep a copy.
pub(super) trait GatewayCopy: Sync {
    type Shortfall: Clone + Send;

    /// The topic from which the cloud has the original.
    const TOPIC: Topic;

    /// Returns the gateways whose copy may have become outdated, or has been reported again.
    fn to_check(state: &mut ControlState) -> &mut BTreeSet<GatewayName>;

    fn shortfall(state: &ControlState, gateway: &GatewayName) -> Option<Self::Shortfall>;

    /// Returns whether the request for `sent` also fixes `later`.
    fn covers(sent: &Self::Shortfall, later: &Self::Shortfall) -> bool;

    fn send(&self, gateway: GatewayName, shortfall: Self::Shortfall) -> impl Future<Output = ()> + Send;
}

/// The schedule for a gateway that may lack something.
struct Attempt<S> {
    /// The last shortfall that was sent, or `None` before the first send.
    sent: Option<S>,
    again_at: Instant,
    /// The time between the last send and `again_at`.
    delay: Duration,
}

/// The work that one look at the state has found.
struct Batch<S> {
    due: Vec<(GatewayName, S)>,
    has_more: bool,
}

/// Runs until `stop` is canceled.
pub(super) async fn run<C: GatewayCopy>(copy: &C, replica: &Replica, stop: CancellationToken) {
    let mut attempts = BTreeMap::new();
    while !stop.is_cancelled() {
        let Batch { due, has_more } = take_due::<C>(replica, &mut attempts);
        let sends: Vec<_> = due.into_iter().map(|(gateway, shortfall)| copy.send(gateway, shortfall)).collect();
        stop.run_until_cancelled(futures_util::stream::iter(sends).buffer_unordered(WINDOW).count()).await;
        // Even the shortest pause lets other tasks lock the state.
        let pause = if has_more { Duration::from_millis(1) } else { TICK };
        stop.run_until_cancelled(tokio::time::sleep(pause)).await;
    }
}

/// Returns what to send now. Looks at the gateways that have changed, and at those whose delay has passed.
fn take_due<C: GatewayCopy>(
    replica: &Replica,
    attempts: &mut BTreeMap<GatewayName, Attempt<C::Shortfall>>,
) -> Batch<C::Shortfall> {
    let now = Instant::now();
    let now_ms = replica.now_ms();
    let mut batch = Batch { due: Vec::new(), has_more: false };
    let mut shared = replica.lock();
    if !shared.is_leader {
        C::to_check(&mut shared.state).clear();
        attempts.clear();
        return batch;
    }
    if !shared.progress.of(C::TOPIC).is_read {
        return batch;
    }
    let to_check = C::to_check(&mut shared.state);
    let changed: BTreeSet<GatewayName> = std::iter::from_fn(|| to_check.pop_first()).take(BATCH_MAX).collect();
    batch.has_more = !to_check.is_empty();
    for gateway in &changed {
        attempts.entry(gateway.clone()).or_insert(Attempt { sent: None, again_at: now, delay: RESEND_DELAY });
    }
    let state = &shared.state;
    // A gateway leaves `attempts` once it is offline or lacks nothing. Its next report brings it back.
    attempts.retain(|gateway, attempt| {
        if now < attempt.again_at && !changed.contains(gateway) {
            return true;
        }
        if !state.fleet.get(gateway).is_some_and(|reported| reported.is_present(now_ms, replica.present_ms)) {
            return false;
        }
        let Some(shortfall) = C::shortfall(state, gateway) else { return false };
        let is_in_flight = attempt.sent.as_ref().is_some_and(|sent| C::covers(sent, &shortfall));
        if !is_in_flight || now >= attempt.again_at {
            let delay = if is_in_flight { (attempt.delay * 2).min(RESEND_DELAY_MAX) } else { RESEND_DELAY };
            *attempt = Attempt { sent: Some(shortfall.clone()), again_at: now + delay, delay };
            batch.due.push((gateway.clone(), shortfall));
        }
        true
    });
    batch
}
