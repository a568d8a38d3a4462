//! Finds the gateways that a rollout should stop waiting for. `[pure]`

use crate::state::ControlState;
use crate::state::rollout::{BATCH_MAX, EventKind, GatewayName, UnixMs};

pub struct AbsenceThresholds {
    pub now_ms: UnixMs,
    /// Time without a report after which a gateway may be marked absent, in milliseconds.
    pub absent_after_ms: u64,
    /// Maximum age of a gateway's last report for the gateway to count as online, in milliseconds.
    pub present_ms: u64,
    /// Start of the period for which all gateway reports have been read. Older reports may have expired in Pulsar.
    pub known_ms: UnixMs,
}

/// Returns `Absent` events for offline gateways, so that a rollout can continue without them.
///
/// A gateway qualifies if it was already offline when its update was sent. It must also not have reported within
/// `control.absent_after`.
///
/// A gateway that went silent after its assignment may have been broken by it. The rollout waits for such a gateway
/// until an operator promotes the wave.
pub fn absent(state: &ControlState, times: &AbsenceThresholds) -> Vec<EventKind> {
    let was_away = |gateway: &GatewayName, at_ms: UnixMs| match state.fleet.get(gateway) {
        // The last report is from before the clock was corrected, so the gateway has not reported since.
        Some(reported) if reported.is_from_future(times.now_ms) => true,
        Some(reported) => reported.last_seen_ms < at_ms && !reported.is_present(at_ms, times.present_ms),
        // No report is known. That proves an absence only if all reports since the assignment were read. An older
        // assignment was already judged by the leader of that time.
        None => times.known_ms <= at_ms,
    };
    let is_gone = |gateway: &&GatewayName| {
        let last_seen_ms = state.fleet.get(gateway).map_or(0, |reported| reported.last_seen_ms);
        times.now_ms.abs_diff(last_seen_ms) > times.absent_after_ms
            && state.rollouts.assignment(gateway).is_some_and(|assigned| was_away(gateway, assigned.at_ms))
    };
    let mut due = Vec::new();
    for id in state.rollouts.ids() {
        let gone: Vec<GatewayName> = state.rollouts.pending_gateways(id).filter(is_gone).cloned().collect();
        due.extend(
            gone.chunks(BATCH_MAX)
                .map(|gateways| EventKind::Absent { rollout: id.clone(), gateways: gateways.to_vec() }),
        );
    }
    due
}
