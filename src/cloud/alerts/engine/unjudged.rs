//! Decides when people hear that rules cannot judge their series. `[pure]`
//!
//! One fault, such as a dead switch, takes the values of many devices, and each is missed at a time of its own. So the
//! warnings of a site wait for each other. They are not sent at all while another alert names the fault.

use super::record::{Cause, FLAP_WINDOW_MS, Record};
use super::table::GatewayTable;
use super::{Engine, Now};
use tidegate_api::alerts::{Alert, Facts, State};
use tidegate_config::receivers::Receiver;
use tidegate_fleet::problem::ProblemCode;
use tidegate_readings::rules::{Episode, Observation};

/// A warning waits for others for a tenth of the time that the gateway has waited, within the two limits.
const WAIT_DIVISOR: i64 = 10;
const WAIT_MS_MIN: i64 = 30_000;
const WAIT_MS_MAX: i64 = 5 * 60_000;
/// Further warnings delay one by at most this time.
const DELAY_MS_MAX: i64 = 15 * 60_000;
/// A hub's devices die just when it counts as down, and two clocks give those times.
const OUTAGE_MARGIN_MS: i64 = 60_000;

/// Returns whether `receiver` gets `alert`. A warning goes to those who get the alerts of its rule, however severe.
pub(super) fn is_routed_to(alert: &Alert, receiver: &Receiver) -> bool {
    match &alert.facts {
        Facts::Episode { episode } if episode.is_unjudged && episode.severity != alert.severity => {
            Alert { severity: episode.severity, ..alert.clone() }.is_routed_to(receiver)
        }
        _ => alert.is_routed_to(receiver),
    }
}

/// Lets the start or the end of the episode `id`, if that is a warning, be sent together with those that still wait.
pub(super) fn gather(table: &mut GatewayTable, id: u64, episode: &Episode, now: Now) {
    if !episode.is_unjudged {
        return;
    }
    let waited_ms = match episode.observation {
        Observation::Silence { for_ms } if episode.is_open() => for_ms,
        _ => 0,
    };
    let is_new = |record: &Record| matches!(&record.cause, Cause::Episode(source) if source.id == id);
    let is_gathered = |record: &&mut Record| {
        let is_waiting = record.ripe_ms > now.elapsed_ms && record.is_firing() == episode.is_open();
        record.alert.is_unjudged() && (is_waiting || is_new(record))
    };
    let gathered: Vec<&mut Record> = table.records_mut().filter(is_gathered).collect();
    let first_ms = gathered.iter().map(|record| record.changed_ms).min().unwrap_or(now.elapsed_ms);
    let wait_ms = (waited_ms / WAIT_DIVISOR).clamp(WAIT_MS_MIN, WAIT_MS_MAX);
    for record in gathered {
        record.ripe_ms = (now.elapsed_ms + wait_ms).min(first_ms + DELAY_MS_MAX);
    }
}

/// Returns whether `record` is a new warning of a value that had ended when an outage began at `outage_ms`.
///
/// A device that has sent since then does not depend on the part that is down.
pub(super) fn is_explained(record: &Record, outage_ms: Option<i64>, receiver: &Receiver) -> bool {
    outage_ms.is_some_and(|outage_ms| record.alert.since_ms <= outage_ms.saturating_add(OUTAGE_MARGIN_MS))
        && record.alert.is_unjudged()
        && !record.is_known_to_fire(&receiver.name)
}

/// Returns the start of the latest outage of a gateway, or of its bridges and hubs, of which `receiver` is told.
pub(super) fn latest_outage_ms(
    engine: &Engine,
    gateway: &str,
    table: &GatewayTable,
    receiver: &Receiver,
    elapsed_ms: i64,
) -> Option<i64> {
    if !table.records().any(|record| record.is_firing() && record.alert.is_unjudged()) {
        return None;
    }
    // The devices of a bridge or a hub take some time to return after it.
    let is_current = |record: &&Record| {
        let has_just_ended = record.alert.state == State::Resolved && elapsed_ms - record.changed_ms < FLAP_WINDOW_MS;
        record.is_firing() || (has_just_ended && is_down(&record.alert))
    };
    let raised = table.devices.get("").into_iter().flatten().filter(is_current).map(|record| &record.alert);
    let pending = engine.pending.values().map(|pending| &pending.alert).filter(|alert| alert.key.gateway == gateway);
    let is_outage = |alert: &&Alert| matches!(alert.facts, Facts::Offline { .. }) || is_down(alert);
    let told = raised.chain(pending).filter(is_outage).filter(|alert| alert.is_routed_to(receiver));
    told.map(|alert| alert.since_ms).max()
}

fn is_down(alert: &Alert) -> bool {
    [ProblemCode::BridgeDown, ProblemCode::HubDown].iter().any(|code| code.subject_in(&alert.key.series).is_some())
}
