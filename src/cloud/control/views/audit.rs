//! Tells how old the audit's knowledge of each gateway is. Only a report says which events wait there. `[pure]`

use crate::state::membership::Standing;
use crate::state::rollout::GatewayName;
use crate::state::{ControlState, time};
use tidegate_api::ages::Dated;
use tidegate_api::audit::{OfflineGateway, OfflineGateways, StreamView};
use tidegate_config::RAW_LANE;
use tidegate_fleet::refused::REFUSED_LANE;

/// Maximum number of offline gateways that an audit names.
const OFFLINE_NAMED_MAX: usize = 20;

/// Returns the events that wait in `stream`, as of the report that has told of them.
pub(super) fn backlog(state: &ControlState, stream: &StreamView, now_ms: u64, present_ms: u64) -> Option<Dated<u64>> {
    let reported = state.fleet.get(&GatewayName::from(stream.gateway.as_str()))?;
    // The report of a stop has the progress of the lanes, but neither the raw events nor the refused messages.
    let is_lane = ![RAW_LANE, REFUSED_LANE].contains(&stream.lane.as_str());
    let at_ms = if reported.stopped && is_lane { reported.last_seen_ms } else { reported.present_ms };
    let is_current = reported.is_online(now_ms, present_ms);
    (at_ms > 0).then(|| Dated { value: stream.counters.waiting, at: time(at_ms), is_current })
}

/// Returns the joined gateways that are offline, and whose IDs `selects` returns `true` for.
pub(super) fn offline(
    state: &ControlState,
    selects: impl Fn(&str) -> bool,
    now_ms: u64,
    present_ms: u64,
) -> OfflineGateways {
    let mut found = Vec::new();
    for (id, member) in state.members.after(None) {
        let reported = state.fleet.get(id);
        let is_online = reported.is_some_and(|reported| reported.is_online(now_ms, present_ms));
        if member.standing == Standing::Joined && !is_online && selects(id.as_str()) {
            found.push((reported.map(|reported| reported.last_seen_ms), id));
        }
    }
    found.sort_unstable();
    let count = found.len();
    let named = found.into_iter().take(OFFLINE_NAMED_MAX);
    let items = named.map(|(seen_ms, id)| OfflineGateway { gateway: id.to_string(), last_seen_at: seen_ms.map(time) });
    OfflineGateways { count, items: items.collect() }
}
