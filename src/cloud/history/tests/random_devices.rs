//! Compares the steps and the list of random devices with a plain computation from the readings that have arrived.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use tidegate_api::history::{DeviceState, SeriesView};
use tidegate_readings::testing::{Hour, MINUTES_PER_DAY, Readings, SERIES, hours, silent_from, values_by_minute};

/// All times here are minutes since the start, which is a midnight.
const MINUTES: i64 = 10 * MINUTES_PER_DAY;
/// 2026-12-01T00:00:00Z.
const START_MS: i64 = 1_796_083_200_000;

/// A device that sends `t` and `rssi` by a timer, and `door` only when that changes.
#[derive(Clone, Debug)]
struct Device {
    period: i64,
    sleeps_at_night: bool,
    /// It takes no readings in these times. One that reaches the end is its death.
    outages: Vec<Range<i64>>,
    lacks_t: Range<i64>,
    sends_null: Range<i64>,
    door_changes: Vec<i64>,
    /// The readings of this time arrive one round late.
    delayed: Range<i64>,
}

/// Returns a time that is empty or long enough to reach into another hour. It may never end.
fn spell() -> impl Strategy<Value = Range<i64>> {
    let length = prop_oneof![2 => Just(0), 3 => 130..600_i64, 2 => 600..3000_i64, 1 => Just(MINUTES)];
    (130..MINUTES, length).prop_map(|(start, length)| start..start + length)
}

fn device() -> impl Strategy<Value = Device> {
    let period = prop::sample::select(vec![5, 10, 30, 60, 120]);
    let outages = prop::collection::vec(spell(), 0..3);
    let door_changes = prop::collection::vec(0..MINUTES, 0..25);
    (period, prop::bool::weighted(0.25), outages, [spell(), spell(), spell()], door_changes).prop_map(
        |(period, sleeps_at_night, outages, [lacks_t, sends_null, delayed], door_changes)| Device {
            period,
            sleeps_at_night,
            outages,
            lacks_t,
            sends_null,
            door_changes,
            delayed,
        },
    )
}

proptest! {
    #![proptest_config(tidegate_common::cases!(8))]

    #[test]
    fn steps_and_list_agree_with_the_readings_and_with_a_rebuild(
        devices in prop::collection::vec(device(), 3),
        mut rounds in prop::collection::vec(prop_oneof![60..MINUTES_PER_DAY, 60..MINUTES], 3),
    ) {
        let rig = Rig::starting_at(START_MS, Settings::default());
        let mut arrived = vec![BTreeMap::new(); devices.len()];
        rounds.sort_unstable();
        rounds.push(MINUTES);
        let mut previous = 0;
        rig.store([]);
        // Each round starts history again. It looks in the middle of a minute, where no deadline lies.
        rig.run_for(MINUTE / 2);
        for now in rounds {
            rig.run_for((now - previous) * MINUTE);
            let mut events = Vec::new();
            for (index, (device, arrived)) in devices.iter().zip(&mut arrived).enumerate() {
                let is_held_back = |minute: &i64| device.delayed.contains(minute) && device.delayed.start > previous;
                for (minute, readings) in device.events() {
                    if minute <= now && !is_held_back(&minute) && arrived.insert(minute, readings.clone()).is_none() {
                        events.push(event("g", &index.to_string(), START_MS + minute * MINUTE, json!(readings)));
                    }
                }
            }
            rig.store(events);
            check(&rig, &arrived, now);
            previous = now;
        }

        rig.history.close_database();
        fs::remove_file(rig.dir.path().join("history.db")).unwrap();
        rig.store([]);
        check(&rig, &arrived, MINUTES);
    }
}

impl Device {
    fn events(&self) -> Vec<(i64, Readings)> {
        let is_asleep = |minute: i64| self.sleeps_at_night && minute % MINUTES_PER_DAY >= 14 * 60;
        let is_on = |minute: &i64| !is_asleep(*minute) && !self.outages.iter().any(|outage| outage.contains(minute));
        let mut door = None;
        let mut events = Vec::new();
        for minute in (0..MINUTES).step_by(self.period as usize).filter(is_on) {
            let mut readings = Readings::from([("rssi", Some(-70.0))]);
            if !self.lacks_t.contains(&minute) {
                readings.insert("t", (!self.sends_null.contains(&minute)).then_some((minute % 17 - 30) as f64));
            }
            let state = self.door_changes.iter().filter(|change| **change <= minute).count() % 2;
            if door.replace(state) != Some(state) {
                readings.insert("door", Some(state as f64));
            }
            events.push((minute, readings));
        }
        events
    }
}

fn check(rig: &Rig, devices: &[BTreeMap<i64, Readings>], now: i64) {
    let list = rig.history.devices(&DeviceQuery::default(), &FleetContext::default()).unwrap();
    assert_eq!(list.items.len(), devices.len());
    let mut silent_devices = 0;
    for (listed, events) in list.items.iter().zip(devices) {
        let last = *events.keys().next_back().unwrap();
        let is_silent = silent_from(events, last) <= now;
        silent_devices += i64::from(is_silent);
        let state = if is_silent { DeviceState::Stale } else { DeviceState::Ok };
        assert_eq!(listed.state, state, "device {} in minute {now}", listed.device);

        // A step's numbers must not depend on the start of the range.
        for first_hour in [0, now / 60 * 2 / 3] {
            let selection = Selection {
                device: listed.device.clone(),
                from_ms: Some(START_MS + first_hour * HOUR),
                to_ms: Some(START_MS + now / 60 * HOUR),
                step: Some(StepLength::Millis(HOUR)),
                ..Selection::default()
            };
            let chart = rig.history.chart(&selection, &FleetContext::default()).unwrap().unwrap();
            assert_eq!(Vec::from_iter(chart.device.series.iter().map(|series| series.name.as_str())), SERIES);
            for (drawn, last_value) in chart.device.series.iter().zip(&listed.series) {
                let context = format!("{} of device {} in minute {now}", drawn.name, listed.device);
                let values = values_by_minute(events, &drawn.name, now);
                for view in [drawn, last_value] {
                    let shown = view.number.filter(|_| !view.is_stale);
                    assert_eq!(shown, values[now as usize], "{context}");
                }
                check_steps(drawn, &hours(events, &drawn.name, first_hour..now / 60), &context);
            }
        }
    }
    assert_eq!(list.states.stale, silent_devices);
}

fn check_steps(drawn: &SeriesView, steps: &[Hour], context: &str) {
    assert_eq!(drawn.points.len(), steps.len(), "{context}");
    for (found, &Hour { index, min, mean, max, count }) in drawn.points.iter().zip(steps) {
        assert_eq!(*found, (START_MS + index * HOUR, min, found.2, max, count), "{context}, hour {index}");
        assert!((found.2 - mean).abs() < 1e-9, "{context} has {found:?} in hour {index}, and not the mean {mean}");
        assert!(count > 0 || drawn.carried.contains(&found.0), "{context} lacks a mark in hour {index}");
    }
    assert_eq!(drawn.approximate, [0; 0], "{context}");
}
