//! A plain computation of the value that a series has in each minute, with which tests compare all outputs. `[pure]`
//!
//! It shares no code with history or the rules. Its times are minutes, and its events are those of one device.

#![cfg(feature = "testing")]

use std::collections::BTreeMap;
use std::ops::Range;

pub const MINUTES_PER_DAY: i64 = 1440;
/// `door` is sent only when it changes, and the others by a timer.
pub const SERIES: [&str; 3] = ["door", "rssi", "t"];
const LONGEST_PAUSE: i64 = 25 * 60;

/// The values of one event, by their series. `None` is null.
pub type Readings = BTreeMap<&'static str, Option<f64>>;

/// A step in which a number has held.
#[derive(Clone, Copy, Debug)]
pub struct Hour {
    pub index: i64,
    pub min: f64,
    pub mean: f64,
    pub max: f64,
    pub count: i64,
}

/// Sums up `series` for each hour in `indexes`. Hours without a value are left out.
pub fn hours(events: &BTreeMap<i64, Readings>, series: &str, indexes: Range<i64>) -> Vec<Hour> {
    let values = values_by_minute(events, series, indexes.end * 60);
    let hour = |index: i64| {
        let held = Vec::from_iter(values[index as usize * 60..][..60].iter().flatten().copied());
        let first = *held.first()?;
        let in_hour = events.range(index * 60..(index + 1) * 60);
        let numbers = Vec::from_iter(in_hour.filter_map(|(_, readings)| *readings.get(series)?));
        let [min, max] = [f64::min, f64::max].map(|pick| numbers.iter().copied().reduce(pick).unwrap_or(first));
        let mean = held.iter().sum::<f64>() / held.len() as f64;
        Some(Hour { index, min, mean, max, count: numbers.len() as i64 })
    };
    indexes.filter_map(hour).collect()
}

/// Returns the number that holds in each minute, up to and including `last_minute`.
pub fn values_by_minute(events: &BTreeMap<i64, Readings>, series: &str, last_minute: i64) -> Vec<Option<f64>> {
    let mut values = Vec::new();
    let mut value = None;
    let mut deadline = None;
    let mut pause_start = 0;
    let mut silent = i64::MAX;
    for minute in 0..=last_minute {
        if let Some(readings) = events.get(&minute) {
            if minute - pause_start > LONGEST_PAUSE && minute > silent {
                value = None;
            }
            let pause = events.range(minute + 1..).next().map_or(i64::MAX, |(next, _)| next - minute);
            pause_start = minute;
            silent = if pause > 60 { silent_from(events, minute) } else { i64::MAX };
            if let Some(reading) = readings.get(series) {
                let is_followed = events.range(minute + 1..=minute + 30).any(|(_, later)| later.contains_key(series));
                value = *reading;
                deadline = if is_followed { None } else { overdue_from(events, series, minute) };
            }
        }
        values.push(value.filter(|_| minute < silent && deadline.is_none_or(|deadline| minute < deadline)));
    }
    values
}

/// Returns the deadline of the last reading of `series` up to `minute`, or `None` if the series has no pace yet.
fn overdue_from(events: &BTreeMap<i64, Readings>, series: &str, minute: i64) -> Option<i64> {
    let sent = events.range(..=minute).filter(|(_, readings)| readings.contains_key(series));
    let times = Vec::from_iter(sent.map(|(time, _)| *time));
    if series == "door" || times.len() <= 10 {
        return None;
    }
    let last = times[times.len() - 1];
    let of_week = times.windows(2).filter(|pair| last / MINUTES_PER_DAY - pair[1] / MINUTES_PER_DAY < 7);
    let longest = of_week.map(|pair| pair[1] - pair[0]).max()?;
    let mut recent = Vec::from_iter(times.windows(2).rev().take(5).map(|pair| pair[1] - pair[0]));
    recent.sort_unstable();
    Some(last + (3 * longest).clamp(30, LONGEST_PAUSE.max(3 * recent[2])))
}

/// Returns when the device is silent if it sends nothing after `minute`.
pub fn silent_from(events: &BTreeMap<i64, Readings>, minute: i64) -> i64 {
    let deadlines = SERIES.iter().filter_map(|series| overdue_from(events, series, minute));
    let pending = Vec::from_iter(deadlines.filter(|deadline| *deadline > minute));
    let Some((earliest, latest)) = pending.iter().min().zip(pending.iter().max()) else {
        return minute + LONGEST_PAUSE;
    };
    (*latest).clamp(minute + 30, (*earliest).max(minute + LONGEST_PAUSE))
}
