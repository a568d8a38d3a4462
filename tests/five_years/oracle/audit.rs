//! Checks that the audit counts what is stored, and admits what it lacks or cannot know.

use tidegate_api::audit::{AuditResponse, Counters};

use super::alerts::OpenAlerts;
use super::events::StoredEvents;
use super::{Verdict, require};
use crate::five_years::truth::{Device, Truth, name_of};
use crate::five_years::world::World;

const PATH: &str = "/v1/audit?limit=100";

pub fn check_full_server(world: &World) -> Verdict {
    let audit: AuditResponse = world.get(PATH)?;
    require(!audit.problems.is_empty(), || "false ok: the server cannot store, but its audit is current".to_owned())
}

/// Returns the audit once it is current, and could include all readings that are due.
pub fn read(world: &World, truth: &Truth, begun_ms: i64) -> Result<AuditResponse, String> {
    let audit: AuditResponse = world.get(PATH)?;
    let Counters { reported_lost, accepted, expired, order_violations, unchecked, .. } = audit.totals.counters;
    assert!(audit.forged.is_empty(), "events of the fleet count as forged: {:?}", audit.forged);
    let refused = || audit.streams.iter().filter(|stream| stream.lane == "_refused");
    let lost_events = reported_lost - refused().map(|stream| stream.counters.reported_lost).sum::<u64>();
    assert_eq!([lost_events, accepted, order_violations, unchecked], [0; 4], "{audit:?}");
    for stream in &audit.streams {
        let machine = (0..truth.plant.gateways.len()).find(|machine| name_of(*machine) == stream.gateway);
        let expired_max = machine.filter(|_| stream.lane == "_raw").map_or(0, |machine| truth.expired_max(machine));
        assert!(stream.counters.expired <= expired_max, "only {expired_max} events had to make room: {stream:?}");
    }
    assert_eq!(expired, audit.streams.iter().map(|stream| stream.counters.expired).sum::<u64>(), "{audit:?}");
    require(audit.problems.is_empty(), || format!("the audit has {:?}", audit.problems))?;

    for machine in truth.plant.members() {
        let name = name_of(machine);
        let is_unheard = audit.unheard.iter().any(|unheard| unheard.gateway == name);
        if truth.plant.gateways[machine].has_missed_restore {
            require(is_unheard, || format!("false ok: the audit vouches for {name}, which has missed the restore"))?;
        } else if truth.plant.delivers(machine) {
            require(!is_unheard, || format!("{name} has returned, but the audit has not heard of it"))?;
            let counters = refused().find(|stream| stream.gateway == name).map(|stream| &stream.counters);
            let named = counters.map_or((0, 0), |counters| (counters.waiting, counters.reported_lost));
            let sent = truth.refused_messages;
            require(named == (sent.held, sent.dropped), || format!("false ok: {name} has {sent:?}, but {counters:?}"))?;
        }
        let due = truth.readings_of(machine, Device::Freezer).filter(|reading| truth.is_due(reading, begun_ms)).count();
        let counters = telemetry_of(&audit, &name);
        require(counters.delivered >= due as u64, || format!("{due} readings of {name} are due: {counters:?}"))?;
    }
    Ok(audit)
}

/// `audit` must have been read before `stored`.
pub fn check_counts(audit: &AuditResponse, truth: &Truth, stored: &StoredEvents, alerts: &OpenAlerts) -> Verdict {
    for machine in truth.plant.members() {
        let name = name_of(machine);
        let counters = telemetry_of(audit, &name);
        let count = stored.counts.get(&name).copied().unwrap_or(0);
        let is_gone = |id: &usize| {
            let reading = &truth.readings[*id];
            reading.gateway == machine && reading.is_forgotten && !stored.readings.contains(id)
        };
        let gone = (0..truth.readings.len()).filter(is_gone).count() as u64;
        let describe =
            || format!("{name} has {count} stored events and {gone} lost ones, but its audit is {counters:?}");

        assert!(counters.delivered <= count, "false ok: {}", describe());
        require(counters.delivered == count && counters.missing <= gone, describe)?;
        if truth.plant.delivers(machine) {
            require(counters.missing == gone, || format!("false ok: {}", describe()))?;
            require(counters.waiting == 0, describe)?;
        }
        let has_alert = alerts.find("audit-gap", machine).is_some();
        require(has_alert == (counters.missing > 0), || format!("audit-gap is open: {has_alert}; {}", describe()))?;
    }
    Ok(())
}

fn telemetry_of(audit: &AuditResponse, gateway: &str) -> Counters {
    let stream = audit.streams.iter().find(|stream| stream.gateway == gateway && stream.lane == "telemetry");
    stream.map(|stream| stream.counters.clone()).unwrap_or_default()
}
