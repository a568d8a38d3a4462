//! Collects the readings of many events by device and series, and summarizes them in buckets. [pure]

use std::collections::BTreeMap;

use super::series::{self, Reading, Value};
use crate::store::stored::StoredEvent;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::text::truncate;

/// Maximum lengths of a value's text, a unit and a device's name, in bytes.
const TEXT_BYTES_MAX: usize = 100;
const UNIT_BYTES_MAX: usize = 24;
const DEVICE_BYTES_MAX: usize = 1024;
/// The size of a full batch, in samples. A series or a device counts as [`ENTRY_SAMPLES`] more.
const SAMPLES_MAX: usize = 200_000;
const ENTRY_SAMPLES: usize = 8;
/// A time before 2001 is from a clock that was never set.
const SET_CLOCK_MS_MIN: i64 = 978_307_200_000;
/// How far an event's time may be after its arrival.
const AHEAD_MS_MAX: i64 = 60_000;

#[derive(Debug, Default)]
pub struct Batch {
    /// By gateway and name.
    pub devices: BTreeMap<String, BTreeMap<String, DeviceBatch>>,
    size: usize,
}

#[derive(Debug, Default)]
pub struct DeviceBatch {
    /// When its last event was stored, in Unix milliseconds.
    pub seen_ms: i64,
    /// The last event's time minus its arrival, if that time cannot be right.
    pub clock_offset_ms: Option<i64>,
    pub series: BTreeMap<String, SeriesBatch>,
}

#[derive(Debug, Default)]
pub struct SeriesBatch {
    /// The unit of the latest reading that states one, and that reading's time. An empty unit takes back an earlier one.
    pub unit: Option<String>,
    pub unit_ms: Option<i64>,
    /// In the order of arrival.
    pub samples: Vec<Sample>,
    /// The index and the text of the sample with the latest time.
    newest: (usize, String),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub at_ms: i64,
    pub number: Option<f64>,
    /// The text of a state or a boolean.
    pub state: Option<Box<str>>,
}

/// The samples of one series in one step of time.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Bucket {
    /// How many samples were numbers. Without any, the next three fields mean nothing.
    pub count: i64,
    pub sum: f64,
    pub min: f64,
    pub max: f64,
    /// The latest state that is not a boolean, with its time.
    pub state: Option<(i64, Box<str>)>,
}

/// Returns where a reading is drawn: at its own time, unless that cannot be right.
fn placed_ms(time_ms: i64, arrival_ms: i64) -> i64 {
    if (SET_CLOCK_MS_MIN..=arrival_ms.saturating_add(AHEAD_MS_MAX)).contains(&time_ms) { time_ms } else { arrival_ms }
}

fn entry<'m, T: Default>(map: &'m mut BTreeMap<String, T>, key: &str, size: &mut usize) -> Option<&'m mut T> {
    if !map.contains_key(key) {
        *size += ENTRY_SAMPLES;
        map.insert(key.to_owned(), T::default());
    }
    map.get_mut(key)
}

impl Batch {
    /// Adds an event. Returns the earliest and the latest time under which it or its readings can be found.
    pub fn add(&mut self, event: &StoredEvent<'_>, time: Timestamp, arrival_ms: i64) -> (i64, i64) {
        let (time_ms, Self { devices, size }) = (time.unix_ms(), self);
        let (name, mut span) = (truncate(event.device(), DEVICE_BYTES_MAX), (time_ms, time_ms));
        if !series::is_about_device(event) {
            return span;
        }
        let gateway = entry(devices, truncate(event.gateway(), DEVICE_BYTES_MAX), size);
        let Some(device) = gateway.and_then(|gateway| entry(gateway, name, size)) else { return span };
        device.seen_ms = arrival_ms;
        device.clock_offset_ms = (placed_ms(time_ms, arrival_ms) != time_ms).then_some(time_ms - arrival_ms);
        series::readings(event, time, &mut |reading| {
            let at_ms = placed_ms(reading.time.unix_ms(), arrival_ms);
            span = [at_ms, reading.time.unix_ms()].into_iter().fold(span, |(min, max), ms| (min.min(ms), max.max(ms)));
            entry(&mut device.series, reading.series, size).into_iter().for_each(|series| series.add(&reading, at_ms));
            *size += 1;
        });
        span
    }

    pub fn is_full(&self) -> bool {
        self.size >= SAMPLES_MAX
    }

    /// Returns each device with its gateway and its name.
    pub fn devices(&self) -> impl Iterator<Item = (&str, &str, &DeviceBatch)> {
        self.devices
            .iter()
            .flat_map(|(gateway, all)| all.iter().map(move |(name, device)| (&**gateway, &**name, device)))
    }
}

impl SeriesBatch {
    fn add(&mut self, reading: &Reading<'_>, at_ms: i64) {
        let text = truncate(reading.text, TEXT_BYTES_MAX);
        if let Some(unit) = reading.unit.filter(|_| Some(at_ms) >= self.unit_ms) {
            truncate(unit, UNIT_BYTES_MAX).clone_into(self.unit.get_or_insert_default());
            self.unit_ms = Some(at_ms);
        }
        if self.newest().is_none_or(|(newest, _)| at_ms >= newest.at_ms) {
            self.newest.0 = self.samples.len();
            text.clone_into(&mut self.newest.1);
        }
        let number = if let Value::Number(number) = reading.value { Some(number) } else { None };
        let is_state = reading.value == Value::State || matches!(text, "true" | "false");
        self.samples.push(Sample { at_ms, number, state: is_state.then(|| text.into()) });
    }

    /// Returns the sample with the latest time, and its text.
    pub fn newest(&self) -> Option<(&Sample, &str)> {
        Some((self.samples.get(self.newest.0)?, &self.newest.1))
    }

    /// Adds the samples from `from_ms` on to `buckets`, whose keys are times divided by `step_ms`.
    pub fn summarize(&self, step_ms: i64, from_ms: i64, buckets: &mut BTreeMap<i64, Bucket>) {
        let has_value = |sample: &&Sample| sample.number.is_some() || sample.state.is_some();
        for sample in self.samples.iter().filter(|sample| sample.at_ms >= from_ms).filter(has_value) {
            let number = sample.number.unwrap_or_default();
            let state = sample.state.clone().filter(|_| sample.number.is_none()).map(|state| (sample.at_ms, state));
            let own = Bucket { count: sample.number.is_some().into(), sum: number, min: number, max: number, state };
            buckets.entry(sample.at_ms.div_euclid(step_ms)).or_default().merge(own);
        }
    }
}

impl Bucket {
    pub fn merge(&mut self, other: Self) {
        if other.count > 0 {
            let (min, max) = if self.count > 0 { (self.min, self.max) } else { (other.min, other.max) };
            (self.min, self.max) = (min.min(other.min), max.max(other.max));
            (self.count, self.sum) = (self.count + other.count, self.sum + other.sum);
        }
        let time = |state: &Option<(i64, Box<str>)>| state.as_ref().map(|(at_ms, _)| *at_ms);
        if time(&other.state) >= time(&self.state) {
            self.state = other.state;
        }
    }

    pub fn mean(&self) -> f64 {
        // The sum can overflow, and rounds.
        (self.sum / self.count as f64).max(self.min).min(self.max)
    }
}
