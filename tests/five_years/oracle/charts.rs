//! Checks each device's state, and its chart of all days so far, against a computation from the readings.

use std::collections::BTreeMap;

use tidegate_api::history::{Chart, DeviceState};
use tidegate_common::event::Timestamp;

use super::alerts::OpenAlerts;
use super::events::StoredEvents;
use super::{Verdict, require};
use crate::five_years::truth::{DAY_MS, Device, HOUR_MS, Reading, Truth, name_of};
use crate::five_years::world::World;

/// A value holds for this long without a later one.
const HOLD_MS: i64 = 25 * HOUR_MS;
/// A device is stale by then, even if its readings come in summaries.
const STALE_MS: i64 = 27 * HOUR_MS;

/// The numbers that have arrived or held in one day.
#[derive(Debug)]
struct Day {
    min: f64,
    max: f64,
    /// The lowest and the highest of those that have arrived.
    arrived: Option<(f64, f64)>,
    /// The number of those that have arrived.
    count: i64,
    held_ms: i64,
    /// The sum of each number times the milliseconds for which it has held.
    weighted_sum: f64,
    /// The sum of the possible errors in the times at which the numbers began and ceased to hold.
    error_ms: i64,
}

pub fn check(world: &World, truth: &Truth, stored: &StoredEvents, alerts: &OpenAlerts) -> Verdict {
    for machine in truth.plant.members() {
        for device in [Device::Freezer, Device::Pump] {
            let arrived = stored.readings.iter().map(|id| &truth.readings[*id]);
            let readings: Vec<&Reading> =
                arrived.filter(|reading| reading.gateway == machine && reading.device == device).collect();
            let Some(last) = readings.last() else { continue };
            let now_ms = world.now_ms();
            let [from, to] = [truth.start_ms, now_ms + DAY_MS].map(|time_ms| Timestamp::from_unix_ms(day_of(time_ms)));
            let selection = format!("gateway={}&device={}", name_of(machine), device.name());
            let chart: Chart =
                world.get(&format!("/v1/series?{selection}&from={from}&to={to}&step=1d&time_zone=UTC"))?;
            check_series(&chart, &readings, now_ms).map_err(|error| format!("the chart of {selection} {error}"))?;

            let is_warm = device == Device::Freezer && alerts.is_warm(machine);
            let is_ok = chart.device.state == DeviceState::Ok;
            let describe = || {
                format!(
                    "{selection} is {:?} with a reading from {}, after {last:?}",
                    chart.device.state, chart.device.reading_ms
                )
            };
            if is_warm || truth.plant.gateways[machine].is_away() || now_ms - last.time_ms > STALE_MS {
                require(!is_ok, || format!("false ok: {}", describe()))?;
            } else if truth.plant.delivers(machine) && now_ms - last.time_ms < HOUR_MS / 2 {
                require(is_ok, describe)?;
            }
        }
    }
    Ok(())
}

fn check_series(chart: &Chart, readings: &[&Reading], now_ms: i64) -> Verdict {
    let [series] = &chart.device.series[..] else { return Err(format!("has {} series", chart.device.series.len())) };
    let last = readings[readings.len() - 1];
    let has_last_value = series.number == Some(last.value as f64) && last.is_at(series.at_ms);
    require(has_last_value, || format!("ends with {:?} at {}, and not with {last:?}", series.number, series.at_ms))?;

    // The chart of an offline gateway ends at its last contact, which lies between its last reading and now.
    let earliest_end_ms = if chart.device.is_gateway_offline { last.time_ms + 1 } else { now_ms };
    let mut needed_days = compute_days(readings, earliest_end_ms);
    let mut days = compute_days(readings, now_ms);
    for point in &series.points {
        let (start_ms, min, mean, max, count) = *point;
        let day = days.remove(&start_ms).ok_or_else(|| format!("has {point:?} on a day without a value"))?;
        let tolerance = 1e-6 + (day.max - day.min) * day.error_ms as f64 / day.held_ms as f64;
        let shortest_mean = needed_days.remove(&start_ms).map_or(day.mean(), |needed| needed.mean());
        let means = shortest_mean.min(day.mean()) - tolerance..shortest_mean.max(day.mean()) + tolerance;
        // Today's mean changes with every moment.
        let is_mean_right = start_ms == day_of(now_ms) || means.contains(&mean);
        let is_right = (min, max) == day.arrived.unwrap_or((day.min, day.max)) && count == day.count && is_mean_right;
        require(is_right, || format!("has {point:?} for {day:?}"))?;
    }
    require(needed_days.is_empty(), || format!("lacks {needed_days:?}"))
}

impl Day {
    fn mean(&self) -> f64 {
        self.weighted_sum / self.held_ms as f64
    }
}

/// Returns the days that have a value, by their starts.
fn compute_days(readings: &[&Reading], now_ms: i64) -> BTreeMap<i64, Day> {
    let mut days = BTreeMap::new();
    for (index, reading) in readings.iter().enumerate() {
        let value = reading.value as f64;
        let next_ms = readings.get(index + 1).map_or(now_ms, |next| next.time_ms);
        let end_ms = next_ms.min(reading.time_ms + HOLD_MS);
        for start_ms in (day_of(reading.time_ms)..end_ms).step_by(DAY_MS as usize) {
            let empty =
                Day { min: value, max: value, arrived: None, count: 0, held_ms: 0, weighted_sum: 0.0, error_ms: 0 };
            let day = days.entry(start_ms).or_insert(empty);
            let held_ms = end_ms.min(start_ms + DAY_MS) - reading.time_ms.max(start_ms);
            day.min = day.min.min(value);
            day.max = day.max.max(value);
            if start_ms <= reading.time_ms {
                let (min, max) = day.arrived.unwrap_or((value, value));
                day.arrived = Some((min.min(value), max.max(value)));
                day.count += 1;
            }
            day.error_ms += 2 * reading.error_ms_max();
            day.held_ms += held_ms;
            day.weighted_sum += value * held_ms as f64;
        }
    }
    days
}

fn day_of(time_ms: i64) -> i64 {
    time_ms - time_ms % DAY_MS
}
