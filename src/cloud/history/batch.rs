//! Collects the readings of many events in memory, grouped by gateway, device and series. `[pure]`
//!
//! The tables' markers for "no value" apply here. Numbers are not scaled, so that a new scale applies to all the past.

use super::name_map::NameMap;
use super::upload::Upload;
use super::windows::{self, SAMPLES_PER_SUMMARY};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::clock::SKEW_MS_MAX;
use tidegate_common::sys::text::truncate;
use tidegate_readings::series::{
    self, Death, Definition, EventView, Omission, Reading, SET_CLOCK_MS_MIN, SeriesKey, SeriesTables, Value,
};
use tidegate_readings::steps::{Activity, STATE_BYTES_MAX, Sample, Summary, TimeSpan, UnitPeriods};
use tidegate_readings::summaries::{DeviceSummary, SeriesSummary, Window};
use tidegate_store::stored::StoredEvent;

const UNIT_BYTES_MAX: usize = 24;
pub const NAME_BYTES_MAX: usize = 1024;
/// The size of a full batch, in samples of about 50 bytes. It grows with the devices and series that history has, so that
/// half a batch of a backlog has about six readings of each.
const CAPACITY_MIN: usize = 200_000;
const CAPACITY_MAX: usize = 5_000_000;
const CAPACITY_PER_ENTRY: usize = 26;
/// A long state takes about as much memory as this many samples.
const SAMPLES_PER_STATE: usize = 3;
/// A gateway, device or series takes about as much memory as this many samples.
const SAMPLES_PER_ENTRY: usize = 8;

#[derive(Debug)]
pub struct Batch<'t> {
    pub gateways: NameMap<GatewayBatch<'t>>,
    tables: &'t SeriesTables,
    /// The present, in Unix milliseconds. It is never before the time at which an event of the batch was stored.
    now_ms: i64,
    /// An estimate of the memory in use, in samples.
    size: usize,
    capacity: usize,
}

#[derive(Debug, Default)]
pub struct GatewayBatch<'t> {
    pub devices: NameMap<DeviceBatch<'t>>,
}

#[derive(Debug, Default)]
pub struct DeviceBatch<'t> {
    /// When the device's last event was stored, in Unix milliseconds.
    pub seen_ms: i64,
    /// The last event's time minus its arrival. Set only if they are far apart.
    pub clock_offset_ms: Option<i64>,
    /// The part of a recent event that gave no readings.
    pub omission: Option<Omission>,
    /// The times of the newest imported reading, and of the newest other one.
    pub imported_ms: Option<i64>,
    pub live_ms: Option<i64>,
    pub activity: Activity,
    pub deaths: Vec<Death>,
    pub series: NameMap<SeriesBatch<'t>>,
}

#[derive(Debug, Default)]
pub struct SeriesBatch<'t> {
    pub definition: Definition<'t>,
    /// The unit of the latest reading that states one. An empty unit removes an earlier one.
    pub unit: Option<String>,
    /// The time of the reading that stated `unit`.
    pub unit_ms: Option<i64>,
    pub unit_periods: UnitPeriods,
    /// In the order of arrival.
    pub samples: Vec<Sample>,
    /// The parts that the gateway's summaries add, in the order of arrival.
    pub summaries: Vec<Summary>,
    pub last: LastValue,
    /// The last upload among these readings.
    pub upload: Option<Upload>,
}

/// The last value of a series, as the device sent it.
#[derive(Clone, Debug, Default)]
pub struct LastValue {
    pub at_ms: i64,
    pub text: String,
    /// `None` for null, and for a *state*: a text such as `ON`.
    pub number: Option<f64>,
    pub is_state: bool,
}

impl<'t> Batch<'t> {
    pub fn new(tables: &'t SeriesTables, now_ms: i64, known_entries: usize) -> Self {
        let capacity = known_entries.saturating_mul(CAPACITY_PER_ENTRY).clamp(CAPACITY_MIN, CAPACITY_MAX);
        Self { gateways: NameMap::default(), tables, now_ms, size: 0, capacity }
    }

    /// Adds an event that was stored at `stored_ms`, in Unix milliseconds.
    pub fn add(&mut self, stored: &StoredEvent<'_>, time: Timestamp, stored_ms: i64) {
        let event = stored.view(time);
        let is_summary = event.summary_window().is_some();
        // The summaries bring the readings of a fetched event.
        if !is_summary && (!event.is_about_device() || event.is_summarized()) {
            return;
        }
        self.now_ms = self.now_ms.max(stored_ms);
        let gateway_name = truncate(stored.gateway(), NAME_BYTES_MAX);
        let device_name = truncate(event.device, NAME_BYTES_MAX);
        let gateway = get_or_add(&mut self.gateways, gateway_name, &mut self.size, GatewayBatch::default);
        let device = get_or_add(&mut gateway.devices, device_name, &mut self.size, DeviceBatch::default);

        let new_series = |series: &str| {
            let key = SeriesKey { gateway: gateway_name, device: device_name, series };
            SeriesBatch { definition: self.tables.definition(key), ..SeriesBatch::default() }
        };
        if is_summary {
            self.size += device.add_summary(&event, stored_ms, self.now_ms, new_series);
            return;
        }

        if let Some(death) = Death::of(&event) {
            device.deaths.push(death);
            self.size += SAMPLES_PER_ENTRY;
        }
        let arrival_ms = event.extensions.tgreceived.unwrap_or(event.time).unix_ms();
        // An arrival in the future has its time from a wrong clock, and would hide all later uploads.
        let may_be_upload = !event.is_imported() && arrival_ms <= stored_ms + SKEW_MS_MAX;
        let mut newest_ms = None;
        let omission = series::for_each_reading(&event, &mut |reading| {
            let at_ms = reading.time.unix_ms();
            if newest_ms != Some(at_ms) {
                device.activity.add(TimeSpan::at(at_ms));
                newest_ms = newest_ms.max(Some(at_ms));
            }
            self.size += if reading.value == Value::State { SAMPLES_PER_STATE } else { 1 };
            let new_series = || new_series(reading.series);
            let series = get_or_add(&mut device.series, reading.series, &mut self.size, new_series);
            series.add(&reading, self.now_ms);
            if may_be_upload && let Some(added) = Upload::of(at_ms, arrival_ms) {
                series.upload = Some(series.upload.map_or(added, |known| known.merge(added)));
            }
        });
        let of_origin = if event.is_imported() { &mut device.imported_ms } else { &mut device.live_ms };
        *of_origin = newest_ms.map(|newest_ms| newest_ms.min(stored_ms + SKEW_MS_MAX)).max(*of_origin);
        if event.is_imported() {
            // An import shows neither that the device is alive now, nor that its clock is slow.
            device.seen_ms = device.seen_ms.max(time.unix_ms().min(stored_ms));
        } else if stored_ms >= device.seen_ms {
            // A catch-up does not read events in the order in which they were stored.
            device.seen_ms = stored_ms;
            device.clock_offset_ms = clock_offset_ms(&event, newest_ms, stored_ms);
        }
        if omission.is_some() {
            device.omission = omission;
        }
    }

    /// Returns whether there is enough for the database, which has a fixed cost for each series in a batch.
    pub fn is_half_full(&self) -> bool {
        self.size >= self.capacity / 2
    }

    pub fn is_full(&self) -> bool {
        self.size >= self.capacity
    }

    pub fn clear(&mut self) {
        self.gateways = NameMap::default();
        self.size = 0;
    }
}

impl<'t> DeviceBatch<'t> {
    /// Returns the memory that the summary takes, in samples.
    fn add_summary(
        &mut self,
        event: &EventView<'_>,
        stored_ms: i64,
        now_ms: i64,
        new_series: impl Fn(&str) -> SeriesBatch<'t>,
    ) -> usize {
        if stored_ms >= self.seen_ms {
            self.seen_ms = stored_ms;
            self.clock_offset_ms = None;
        }
        let Some(summary) = DeviceSummary::parse(event) else {
            self.omission = Some(Omission::InvalidSummary);
            return 0;
        };
        if summary.omitted > 0 {
            self.omission = Some(Omission::Unsummarized { readings: summary.omitted });
        }
        let mut size = 0;
        for (name, series) in summary.series.iter().filter(|(_, series)| series.added > 0) {
            self.activity.add(TimeSpan { min_ms: series.samples.first_ms, max_ms: series.samples.last_ms });
            self.live_ms = self.live_ms.max(Some(series.samples.last_ms));
            size += SAMPLES_PER_SUMMARY;
            let batch = get_or_add(&mut self.series, name, &mut size, || new_series(name));
            batch.add_summary(series, summary.window, now_ms);
        }
        size
    }
}

impl SeriesBatch<'_> {
    fn add(&mut self, reading: &Reading<'_>, now_ms: i64) {
        self.note_unit_period(reading.unit, TimeSpan::at(reading.time.unix_ms()));
        self.note_value(reading.time.unix_ms(), reading.value, reading.text, reading.unit, now_ms);
        self.samples.push(Sample::of(reading, &self.definition));
    }

    fn add_summary(&mut self, series: &SeriesSummary, window: Window, now_ms: i64) {
        let span = TimeSpan { min_ms: series.samples.first_ms, max_ms: series.samples.last_ms };
        self.note_unit_period(series.unit.as_deref(), span);
        let (value, text) = series.last.as_reading();
        self.note_value(series.samples.last_ms, value, &text, series.unit.as_deref(), now_ms);
        self.summaries.push(windows::added_samples(series, window, &self.definition));
    }

    /// A series that gets its first unit, or loses it, still has the same kind of numbers.
    fn note_unit_period(&mut self, unit: Option<&str>, span: TimeSpan) {
        if let Some(unit) = unit.filter(|unit| !unit.is_empty()) {
            self.unit_periods.add(truncate(unit, UNIT_BYTES_MAX), span);
        }
    }

    /// Updates the unit and the last value, unless newer ones are known.
    fn note_value(&mut self, at_ms: i64, value: Value, text: &str, unit: Option<&str>, now_ms: i64) {
        if let Some(unit) = unit
            && self.unit_ms.is_none_or(|unit_ms| replaces(at_ms, unit_ms, now_ms))
        {
            truncate(unit, UNIT_BYTES_MAX).clone_into(self.unit.get_or_insert_default());
            self.unit_ms = Some(at_ms);
        }
        let is_first = self.samples.is_empty() && self.summaries.is_empty();
        if is_first || replaces(at_ms, self.last.at_ms, now_ms) {
            self.last.at_ms = at_ms;
            truncate(text, STATE_BYTES_MAX).clone_into(&mut self.last.text);
            self.last.number = value.number();
            self.last.is_state = value == Value::State;
        }
    }
}

impl LastValue {
    /// Returns the value before any table applies.
    pub fn value(&self) -> Value {
        match self.number {
            Some(number) => Value::Number(number),
            None if self.is_state => Value::State,
            None => Value::Missing,
        }
    }
}

/// Returns whether a reading at `new_ms` replaces the last one, which is at `last_ms`.
///
/// A backlog must not replace newer data. But a time in the future came from a wrong clock, and blocks nothing.
pub fn replaces(new_ms: i64, last_ms: i64, now_ms: i64) -> bool {
    new_ms >= last_ms || last_ms > now_ms + SKEW_MS_MAX
}

/// Returns how far the time of `event` was from its arrival, unless that was near. `newest_ms` is the time of its
/// newest reading.
fn clock_offset_ms(event: &EventView<'_>, newest_ms: Option<i64>, stored_ms: i64) -> Option<i64> {
    if event.is_held() {
        return None;
    }
    let time_ms = event.time.unix_ms();
    let offset_ms = if let Some(received) = event.extensions.tgreceived {
        time_ms - received.unix_ms()
    } else if event.extensions.tgclock.is_some() {
        // The gateway gave the time, and reports its own clock.
        return None;
    } else if time_ms < SET_CLOCK_MS_MIN || time_ms > stored_ms + SKEW_MS_MAX {
        // No gateway has checked this time. An event can wait for years, but not for decades.
        time_ms - stored_ms
    } else {
        newest_ms? - time_ms
    };
    (offset_ms.abs() > SKEW_MS_MAX).then_some(offset_ms)
}

/// Returns the entry for `name`, and counts a new one in `batch_size`.
fn get_or_add<'m, T>(
    map: &'m mut NameMap<T>,
    name: &str,
    batch_size: &mut usize,
    new: impl FnOnce() -> T,
) -> &'m mut T {
    map.get_or_add(name, || {
        *batch_size += SAMPLES_PER_ENTRY;
        new()
    })
}
