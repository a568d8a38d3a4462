//! Checks the stored files: each acknowledged reading is there once and unchanged, as it is or in a summary.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde_json::{Value, json};
use tidegate_common::event::Timestamp;

use super::{Verdict, require};
use crate::five_years::truth::{Device, Truth, name_of};
use crate::five_years::world::World;
use crate::support::files::read_values;

/// The content of the lane `telemetry`.
pub struct StoredEvents {
    /// The IDs of the readings that are stored or summed up.
    pub readings: BTreeSet<usize>,
    /// The number of events by gateway, with summaries and probes.
    pub counts: BTreeMap<String, u64>,
}

pub fn check(world: &World, truth: &Truth, begun_ms: i64) -> Result<StoredEvents, String> {
    let events = read_values(&world.events_dir("telemetry"))?;
    let mut counts = BTreeMap::new();
    for event in &events {
        *counts.entry(event["gateway"].as_str().unwrap().to_owned()).or_default() += 1;
    }
    let mut readings = assert_readings_are_intact(&events, truth);
    let summed_up = check_summaries(&events, truth, &readings)?;
    readings.extend(summed_up);
    for (id, reading) in truth.readings.iter().enumerate().filter(|(id, _)| !readings.contains(id)) {
        assert!(!reading.is_settled, "reading {id} was stored, and is gone: {reading:?}");
        require(!truth.is_due(reading, begun_ms), || format!("reading {id} is lost: {reading:?}"))?;
    }
    Ok(StoredEvents { readings, counts })
}

/// Checks only that these readings of freezers have arrived.
pub fn has_stored(world: &World, mut ids: Range<usize>) -> Verdict {
    let events = read_values(&world.events_dir("telemetry"))?;
    let stored: BTreeSet<usize> = events.iter().filter_map(reading_id).collect();
    ids.try_for_each(|id| require(stored.contains(&id), || format!("reading {id} is not stored")))
}

/// Returns the IDs of the readings that are stored as they are.
fn assert_readings_are_intact(events: &[Value], truth: &Truth) -> BTreeSet<usize> {
    let mut stored = BTreeSet::new();
    let mut newest = BTreeMap::new();
    for event in events {
        let Some(id) = reading_id(event) else { continue };
        let reading = truth.readings.get(id).unwrap_or_else(|| panic!("nobody has acknowledged {event}"));
        assert!(stored.insert(id), "reading {id} is stored twice: {event}");
        let found = json!([event["gateway"], event["subject"], event["data"]]);
        let sent = json!([name_of(reading.gateway), reading.device.name(), { "value": reading.value }]);
        assert!(found == sent, "reading {id} was sent as {sent}, but is stored as {found}");
        assert!(reading.is_at(time_ms(event)), "reading {id} has a wrong time: {reading:?} is stored as {event}");
        let mark = (!reading.has_own_time).then_some("corrected");
        assert_eq!(event["extensions"]["tgclock"].as_str(), mark, "{reading:?} is stored as {event}");
        // An event that the cloud has asked for again is marked, and may come after newer ones.
        if event["late"] != true {
            let previous = newest.insert((reading.machine, reading.device.name()), id);
            assert!(previous < Some(id), "reading {id} is stored after {previous:?}: {event}");
        }
    }
    stored
}

/// Compares each summary with the readings of its window, and returns the IDs of those. `delivered` are the readings
/// that a gateway did not sum up, as with a full disk.
fn check_summaries(events: &[Value], truth: &Truth, delivered: &BTreeSet<usize>) -> Result<Vec<usize>, String> {
    let summaries = || events.iter().filter(|event| event["type"] == "tidegate.summary");
    let is_corrected = |summary: &Value| summaries().any(|other| other["data"]["corrects"] == summary["id"]);
    let mut windows = BTreeSet::new();
    let mut summed_up = Vec::new();
    for summary in summaries().filter(|summary| !is_corrected(summary)) {
        let gateway = summary["gateway"].as_str().unwrap();
        let start_ms = time_ms(summary);
        assert!(windows.insert((gateway, start_ms)), "a window has two summaries: {summary}");
        let is_in_window = |id: &usize| {
            let reading = &truth.readings[*id];
            reading.device == Device::Pump
                && reading.window_ms().start == start_ms
                && name_of(reading.gateway) == gateway
        };
        let ids: Vec<usize> =
            (0..truth.readings.len()).filter(is_in_window).filter(|id| !delivered.contains(id)).collect();
        let values = || ids.iter().map(|id| truth.readings[*id].value as f64);
        let expected =
            [Some(ids.len() as f64), values().reduce(f64::min), values().reduce(f64::max), values().next_back()];
        let found = ["count", "min", "max", "last"].map(|field| summary["data"]["series"]["value"][field].as_f64());
        require(found == expected, || format!("count, min, max and last should be {expected:?} in {summary}"))?;
        summed_up.extend(ids);
    }
    Ok(summed_up)
}

fn reading_id(event: &Value) -> Option<usize> {
    if event["type"] == "reading" { event["id"].as_str()?.parse().ok() } else { None }
}

fn time_ms(event: &Value) -> i64 {
    Timestamp::parse(event["time"].as_str().unwrap()).unwrap().unix_ms()
}
