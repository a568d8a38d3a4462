//! Collects the readings of many events in memory, grouped by gateway, device and series. [pure]
//!
//! A device's clock may be wrong. A reading whose time is not *plausible* gets the time of its arrival instead.

use std::collections::BTreeMap;

use super::bucket::{Bucket, TimedState};
use super::series::{self, Reading, Value};
use crate::store::stored::StoredEvent;
use tidegate_common::event::Timestamp;
use tidegate_common::sys::text::truncate;

/// Longer texts are truncated.
const VALUE_BYTES_MAX: usize = 100;
const UNIT_BYTES_MAX: usize = 24;
const NAME_BYTES_MAX: usize = 1024;
/// The size of a full batch, in samples.
const SAMPLES_MAX: usize = 200_000;
/// A gateway, device or series takes about as much memory as this many samples.
const SAMPLES_PER_ENTRY: usize = 8;
/// The start of 2001. An earlier time comes from a clock that was never set.
const PLAUSIBLE_MS_MIN: i64 = 978_307_200_000;
/// How far a plausible time can be after the event's arrival.
const AHEAD_MS_MAX: i64 = 60_000;

#[derive(Debug, Default)]
pub struct Batch {
    pub gateways: BTreeMap<String, GatewayBatch>,
    /// An estimate of the memory in use, in samples.
    size: usize,
}

#[derive(Debug, Default)]
pub struct GatewayBatch {
    pub devices: BTreeMap<String, DeviceBatch>,
}

#[derive(Debug, Default)]
pub struct DeviceBatch {
    /// When the device's last event was stored, in Unix milliseconds.
    pub seen_ms: i64,
    /// The last event's time minus its arrival. Set only if that time is not plausible.
    pub clock_offset_ms: Option<i64>,
    pub series: BTreeMap<String, SeriesBatch>,
}

#[derive(Debug, Default)]
pub struct SeriesBatch {
    /// The unit of the latest reading that states one. An empty unit removes an earlier one.
    pub unit: Option<String>,
    /// The time of the reading that stated `unit`.
    pub unit_ms: Option<i64>,
    /// In the order of arrival.
    pub samples: Vec<Sample>,
    /// The position in `samples` of the one with the latest time.
    newest_index: usize,
    newest_text: String,
}

/// One value of a series. A boolean is both a number and a state, and null is neither.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    pub at_ms: i64,
    pub number: Option<f64>,
    pub state: Option<Box<str>>,
}

/// The names that identify a series.
#[derive(Clone, Copy, Debug)]
pub struct SeriesKey<'n> {
    pub gateway: &'n str,
    pub device: &'n str,
    pub series: &'n str,
}

/// The earliest and the latest of some times, in Unix milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeSpan {
    pub min_ms: i64,
    pub max_ms: i64,
}

impl Batch {
    /// Adds an event. Returns the span of all times by which a query may look for the event or its readings.
    pub fn add(&mut self, event: &StoredEvent<'_>, time: Timestamp, arrival_ms: i64) -> TimeSpan {
        let time_ms = time.unix_ms();
        let mut span = TimeSpan::at(time_ms);
        if !series::is_about_device(event) {
            return span;
        }
        let gateway = get_or_add(&mut self.gateways, truncate(event.gateway(), NAME_BYTES_MAX), &mut self.size);
        let device = get_or_add(&mut gateway.devices, truncate(event.device(), NAME_BYTES_MAX), &mut self.size);
        device.seen_ms = arrival_ms;
        device.clock_offset_ms = if is_plausible(time_ms, arrival_ms) { None } else { Some(time_ms - arrival_ms) };

        series::for_each_reading(event, time, &mut |reading| {
            let stated_ms = reading.time.unix_ms();
            let at_ms = if is_plausible(stated_ms, arrival_ms) { stated_ms } else { arrival_ms };
            span.include(TimeSpan::at(stated_ms));
            span.include(TimeSpan::at(at_ms));
            get_or_add(&mut device.series, reading.series, &mut self.size).add(&reading, at_ms);
            self.size += 1;
        });
        span
    }

    pub fn is_full(&self) -> bool {
        self.size >= SAMPLES_MAX
    }
}

impl SeriesBatch {
    fn add(&mut self, reading: &Reading<'_>, at_ms: i64) {
        if let Some(unit) = reading.unit
            && self.unit_ms.is_none_or(|unit_ms| at_ms >= unit_ms)
        {
            truncate(unit, UNIT_BYTES_MAX).clone_into(self.unit.get_or_insert_default());
            self.unit_ms = Some(at_ms);
        }
        let text = truncate(reading.text, VALUE_BYTES_MAX);
        if self.newest().is_none_or(|newest| at_ms >= newest.at_ms) {
            self.newest_index = self.samples.len();
            text.clone_into(&mut self.newest_text);
        }
        let is_state = reading.value == Value::State || reading.is_boolean();
        let state = if is_state { Some(text.into()) } else { None };
        self.samples.push(Sample { at_ms, number: reading.value.number(), state });
    }

    /// Returns the sample with the latest time.
    pub fn newest(&self) -> Option<&Sample> {
        self.samples.get(self.newest_index)
    }

    /// Returns the value of the newest sample as the device sent it.
    pub fn newest_text(&self) -> &str {
        &self.newest_text
    }

    /// Merges the samples from `from_ms` on into `buckets`, whose keys are times divided by `step_ms`.
    pub fn summarize(&self, step_ms: i64, from_ms: i64, buckets: &mut BTreeMap<i64, Bucket>) {
        for sample in &self.samples {
            if sample.at_ms >= from_ms
                && let Some(bucket) = sample.to_bucket()
            {
                let slot = sample.at_ms.div_euclid(step_ms);
                buckets.entry(slot).or_default().merge(bucket);
            }
        }
    }
}

impl Sample {
    /// Returns `None` if the sample has no value.
    fn to_bucket(&self) -> Option<Bucket> {
        if let Some(number) = self.number {
            return Some(Bucket::of_number(number));
        }
        let text = self.state.clone()?;
        Some(Bucket::of_state(TimedState { at_ms: self.at_ms, text }))
    }
}

impl TimeSpan {
    pub const EMPTY: Self = Self { min_ms: i64::MAX, max_ms: i64::MIN };
    pub const ALL_TIME: Self = Self { min_ms: i64::MIN, max_ms: i64::MAX };

    fn at(time_ms: i64) -> Self {
        Self { min_ms: time_ms, max_ms: time_ms }
    }

    pub fn include(&mut self, other: Self) {
        self.min_ms = self.min_ms.min(other.min_ms);
        self.max_ms = self.max_ms.max(other.max_ms);
    }

    /// Returns whether the span has a time from `from_ms` until before `to_ms`.
    pub fn overlaps(self, from_ms: i64, to_ms: i64) -> bool {
        self.min_ms < to_ms && self.max_ms >= from_ms
    }
}

/// Returns whether a device's clock can have been right. If not, its reading is drawn at the time of arrival.
fn is_plausible(time_ms: i64, arrival_ms: i64) -> bool {
    (PLAUSIBLE_MS_MIN..=arrival_ms.saturating_add(AHEAD_MS_MAX)).contains(&time_ms)
}

/// Returns the entry for `name`, and counts a new one in `batch_size`. Unlike `BTreeMap::entry`, this copies the name
/// only if it is new.
fn get_or_add<'m, T: Default>(map: &'m mut BTreeMap<String, T>, name: &str, batch_size: &mut usize) -> &'m mut T {
    if !map.contains_key(name) {
        *batch_size += SAMPLES_PER_ENTRY;
        map.insert(name.to_owned(), T::default());
    }
    map.get_mut(name).expect("the entry exists or was just added")
}
