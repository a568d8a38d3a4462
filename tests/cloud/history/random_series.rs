//! Compares the steps of 1,000 random series with a computation from their exported readings.
//!
//! That computation shares no code with Tidegate. It looks at every reading for every step. Tables turn the paces off,
//! which `src/cloud/history/tests/random_devices.rs` covers.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::{Map, Value, json};

use super::{ExportedReading, HOUR_MS, MINUTE_MS, now_ms, start_site, time_range};
use crate::support::random::Random;
use crate::support::site::Site;
use crate::support::size;

const SERIES_PER_DEVICE: usize = 10;
const EVENTS_PER_DEVICE: usize = 40;
/// The events arrive in rounds. History has read one round before the next is sent.
const ROUNDS: usize = 4;
/// The readings start this long ago, so that the minutes of the first day have expired.
const OLDEST_MS: i64 = 75 * HOUR_MS;
const INDIA_OFFSET_MS: i64 = 330 * MINUTE_MS;

const FIRST_TABLES: &str = r#"
[[series]]
series = "s*"
counter = true

[[series]]
device = "lasting-*"
silent_after = "25h"

[[series]]
device = "brief-*"
silent_after = "2h"

[[series]]
series = "s3"
scale = 0.5
"#;
/// This table comes after half of the rounds, and must apply to the earlier ones too.
const LATER_TABLE: &str = "[[series]]\nno_value = [-127]\n";

struct Event {
    device: String,
    at_ms: i64,
    data: Value,
    round: usize,
}

/// A number, and the time for which it held.
struct HeldNumber {
    number: f64,
    held_ms: Range<i64>,
}

#[test]
fn steps_of_random_series_equal_a_computation_from_their_export() {
    let mut random = Random::from_environment();
    let site = start_site("random-series", "");
    let start_ms = now_ms() - OLDEST_MS;
    let devices: Vec<String> = (0..size(30, 100)).map(|n| format!("{}-{n:03}", ["brief", "lasting"][n % 2])).collect();
    let events: Vec<Event> = devices.iter().flat_map(|device| random_events(&mut random, device, start_ms)).collect();
    send_in_rounds(&site, &events);

    let exported = site.exported_readings("");
    assert_eq!(exported.len(), events.iter().map(|event| event.data.as_object().unwrap().len()).sum::<usize>());
    let mut compared_steps = 0;
    for (index, device) in devices.iter().enumerate() {
        let readings: Vec<&ExportedReading> = exported.iter().filter(|reading| reading.device == *device).collect();
        // A range starts at a reading or between two, and lasts from seconds to days.
        let from_ms = readings[below(&mut random, readings.len())].at_ms - [0, 1, 40_000][below(&mut random, 3)];
        let span_ms = [9000, 20 * MINUTE_MS, 3 * HOUR_MS, 30 * HOUR_MS][below(&mut random, 4)];
        let part = from_ms..(from_ms + span_ms).min(start_ms + OLDEST_MS);
        let whole = start_ms - HOUR_MS..start_ms + OLDEST_MS;

        let chart = site.get(0, &format!("/v1/series?device={device}&{}", time_range(&part)));
        compared_steps += compare_chart(&chart, &readings, &part, 0);
        // Exports run at low priority, so a hundred take minutes on a busy machine.
        if index % size(7, 1) == 0 {
            assert_same_readings(&chart, &site.exported_readings(&format!("device={device}&{}", time_range(&part))));
        }
        let steps = format!("step={}&time_zone=Asia/Kolkata", ["1h", "1d"][below(&mut random, 2)]);
        let chart = site.get(0, &format!("/v1/series?device={device}&{}&{steps}", time_range(&whole)));
        assert_eq!(chart["series"].as_array().map(Vec::len), Some(SERIES_PER_DEVICE), "{chart}");
        compared_steps += compare_chart(&chart, &readings, &whole, INDIA_OFFSET_MS);
    }
    assert!(compared_steps > 10 * devices.len() * SERIES_PER_DEVICE, "only {compared_steps} steps");
}

fn below(random: &mut Random, bound: usize) -> usize {
    random.below(bound as u64) as usize
}

/// Returns events with bursts, gaps and equal times. The values are those of counters that fail and are reset.
fn random_events(random: &mut Random, device: &str, start_ms: i64) -> Vec<Event> {
    let mut events = Vec::new();
    let mut counters = [0.0; SERIES_PER_DEVICE];
    let mut at_ms = start_ms;
    for index in 0..EVENTS_PER_DEVICE {
        let pause_ms_max = [1, 5000, 5000, 10 * MINUTE_MS, 10 * MINUTE_MS, 9 * HOUR_MS][below(random, 6)];
        let pause_ms = if random.below(60) == 0 { 26 * HOUR_MS } else { random.below(pause_ms_max as u64) as i64 };
        at_ms = (at_ms + pause_ms).min(start_ms + OLDEST_MS - HOUR_MS);
        let mut data = Map::new();
        for (series, counter) in counters.iter_mut().enumerate() {
            *counter = match random.below(12) {
                0 => random.below(50) as f64 / 10.0,
                1 | 2 => *counter,
                _ => *counter + random.below(1000) as f64 / 8.0 - 5.0,
            };
            let value = match random.below(14) {
                0..=3 if index > 0 => continue,
                4 => Value::Null,
                5 => json!(-127),
                6 => json!("fault"),
                _ => json!(*counter),
            };
            // Only the names with an s are declared as counters.
            data.insert(format!("{}{series}", ["g", "s"][series % 2]), value);
        }
        let round = if random.below(3) == 0 { below(random, ROUNDS) } else { index * ROUNDS / EVENTS_PER_DEVICE };
        events.push(Event { device: device.to_owned(), at_ms, data: data.into(), round });
    }
    events
}

fn send_in_rounds(site: &Site, events: &[Event]) {
    site.set_series_tables(FIRST_TABLES);
    for round in 0..ROUNDS {
        if round == ROUNDS / 2 {
            site.set_series_tables(&format!("{FIRST_TABLES}{LATER_TABLE}"));
        }
        let sent = events.iter().filter(|event| event.round == round);
        site.gateways[0].post_readings(sent.map(|event| (&*event.device, event.at_ms, event.data.to_string())));
        site.wait_history(events.iter().filter(|event| event.round <= round).count());
    }
}

/// Checks every step of `chart`, which has the range `range_ms`. Returns how many steps have numbers.
fn compare_chart(chart: &Value, readings: &[&ExportedReading], range_ms: &Range<i64>, zone_offset_ms: i64) -> usize {
    let mut compared = 0;
    for series in chart["series"].as_array().unwrap_or_else(|| panic!("{chart}")) {
        let context = format!("{} of {} in {range_ms:?}", series["name"], chart["device"]);
        let is_counter = series["is_counter"] == true;
        assert!(is_counter || series["approximate"] == json!([]), "{context}");
        let numbers = held_numbers(readings, series["name"].as_str().unwrap());
        let step_ms = series["step_ms"].as_i64().unwrap();
        let counted = without_strays(&numbers);
        let increases: Vec<(i64, f64)> = serde_json::from_value(series["increases"].clone()).unwrap();
        let increases = BTreeMap::from_iter(increases);
        let mut expected = Vec::new();
        let mut start_ms = range_ms.start;
        while start_ms < range_ms.end {
            let next_ms = start_ms + step_ms - (start_ms + zone_offset_ms) % step_ms;
            expected.extend(expected_step(&numbers, start_ms..next_ms.min(range_ms.end)));
            if is_counter && !series["approximate"].as_array().unwrap().contains(&json!(start_ms)) {
                let right = expected_increase(&counted, start_ms..next_ms.min(range_ms.end));
                let found = increases.get(&start_ms).unwrap_or(&0.0);
                assert!((found - right).abs() < 1e-8, "{context}: rose by {found} at {start_ms}, expected {right}");
            }
            start_ms = next_ms;
        }

        let points = series["points"].as_array().unwrap();
        assert_eq!(points.len(), expected.len(), "{context}");
        for (index, expected) in expected.iter().enumerate() {
            let found = points[index].as_array().unwrap().iter().map(|field| field.as_f64().unwrap());
            let found: Vec<f64> = found.collect();
            let is_equal = found.iter().zip(expected).all(|(found, expected)| (found - expected).abs() < 1e-8);
            assert!(is_equal, "{context}: found {found:?}, expected {expected:?}");
        }
        compared += expected.len();
    }
    compared
}

/// Returns the numbers of one series. `readings` are all those of its device, in the order of their arrival.
fn held_numbers(readings: &[&ExportedReading], series: &str) -> Vec<HeldNumber> {
    let silent_after_ms = if readings[0].device.starts_with("brief") { 2 * HOUR_MS } else { 25 * HOUR_MS };
    let mut readings = readings.to_vec();
    readings.sort_by_key(|reading| reading.at_ms);
    let mut numbers: Vec<HeldNumber> = Vec::new();
    for (index, reading) in readings.iter().enumerate() {
        let Some(number) = reading.value.filter(|_| reading.series == series) else { continue };
        let mut end_ms = reading.at_ms + silent_after_ms;
        for later in &readings[index + 1..] {
            if later.at_ms > end_ms {
                break;
            } else if later.series == series {
                end_ms = later.at_ms;
                break;
            }
            end_ms = later.at_ms + silent_after_ms;
        }
        numbers.push(HeldNumber { number, held_ms: reading.at_ms..end_ms });
    }
    numbers
}

/// Returns the times and numbers that count for an increase.
fn without_strays(numbers: &[HeldNumber]) -> Vec<(i64, f64)> {
    let mut kept: Vec<(i64, f64)> = Vec::new();
    for (index, held) in numbers.iter().enumerate() {
        let neighbors = kept.last().zip(numbers.get(index + 1)).map(|((_, before), after)| *before..=after.number);
        if neighbors.is_none_or(|between| between.is_empty() || between.contains(&held.number)) {
            kept.push((held.held_ms.start, held.number));
        }
    }
    kept
}

/// Returns the increase of a step without a mark, in which every fall must be a reset.
fn expected_increase(counted: &[(i64, f64)], step: Range<i64>) -> f64 {
    let mut increase = 0.0;
    for (&(from_ms, from), &(to_ms, to)) in counted.iter().zip(counted.iter().skip(1)) {
        let to_ms = to_ms.max(from_ms + 1);
        let share = (to_ms.min(step.end) - from_ms.max(step.start)).max(0) as f64 / (to_ms - from_ms) as f64;
        increase += share * if to < from { to } else { to - from };
    }
    increase
}

/// Returns the start, minimum, mean, maximum and count of a step, if it has numbers.
fn expected_step(numbers: &[HeldNumber], step: Range<i64>) -> Option<[f64; 5]> {
    let has_arrived = |held: &&HeldNumber| step.contains(&held.held_ms.start);
    let weight =
        |held: &HeldNumber| (held.held_ms.end.min(step.end) - held.held_ms.start.max(step.start)).max(0) as f64;
    let last = numbers.iter().rfind(|held| has_arrived(held) || weight(held) > 0.0)?.number;
    let count = numbers.iter().filter(has_arrived).count();
    let arrived = || numbers.iter().filter(has_arrived).map(|held| held.number);
    let total_weight: f64 = numbers.iter().map(weight).sum();
    let weighted_sum: f64 = numbers.iter().map(|held| held.number * weight(held)).sum();
    Some([
        step.start as f64,
        arrived().fold(last, f64::min),
        if total_weight > 0.0 { weighted_sum / total_weight } else { last },
        arrived().fold(last, f64::max),
        count as f64,
    ])
}

fn assert_same_readings(chart: &Value, exported: &[ExportedReading]) {
    let mut exported_counts: BTreeMap<&str, u64> = BTreeMap::new();
    for reading in exported {
        *exported_counts.entry(&reading.series).or_default() += 1;
    }
    let series = chart["series"].as_array().unwrap().iter();
    let counts = series.map(|series| (series["name"].as_str().unwrap(), series["readings"].as_u64().unwrap()));
    assert_eq!(counts.filter(|(_, count)| *count > 0).collect::<BTreeMap<_, _>>(), exported_counts);
}
