//! Tracks the devices, and decides which of their events are parsed. [pure]
//!
//! Every event is parsed while a shared budget lasts. Beyond it, an event is only copied over the device's previous
//! one. That copy is parsed once per second and before the device is shown, so the newest value is never lost.

use std::collections::HashMap;
use std::time::Duration;

use serde::Serialize;

use super::fields::{FIELDS_MAX, FieldView, Fields, HISTORY_MS, TEXT_BYTES_MAX};
use tidegate_common::event::Timestamp;
use tidegate_common::event::data::classify;
use tidegate_common::sys::text::{escape, truncate};
use tidegate_common::sys::token_bucket::TokenBucket;

pub const DEVICES_MAX: usize = 500;

/// Maximum size of the data that is copied and parsed.
pub const DATA_BYTES_MAX: usize = 16 << 10;

/// Length at which device names and event attributes are truncated. Gateways accept no longer ones.
const ATTRIBUTE_BYTES_MAX: usize = 1024;

/// Number of devices in one response.
const PAGE: usize = 10;

/// The shared budget for parsing. Each event counts as at least [`EVENT_BYTES_MIN`].
const PARSED_BYTES_PER_SECOND: u64 = 512_000;
const EVENT_BYTES_MIN: usize = 256;

/// Interval for parsing a device's newest event when the budget is used up, and for evicting silent devices.
const INTERVAL_MS: u64 = 1000;

/// Time without events after which a full store may evict a device.
const SILENT_MS: u64 = 600_000;

/// Difference between an event's time and its arrival that is not worth reporting.
const CLOCK_TOLERANCE_MS: i64 = 60_000;

/// The parts of an event that the store uses. Missing attributes are empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample<'e> {
    pub device: &'e str,
    pub node: &'e str,
    pub ty: &'e str,
    /// The event's time in RFC 3339.
    pub time: &'e str,
    /// Whether the gateway sent the event from a backlog.
    pub is_late: bool,
    pub content_type: &'e str,
    pub data: &'e [u8],
}

#[derive(Debug)]
pub struct Store {
    /// The key is the device's name, a zero byte and the gateway's name.
    devices: HashMap<String, Device>,
    /// Buffer for the key, so that an event of a known device allocates nothing.
    key: String,
    budget: TokenBucket,
    swept_ms: i64,
    /// The last time that a device was left out because the store was full.
    left_out_ms: Option<i64>,
}

#[derive(Debug, Default)]
struct Device {
    newest: NewestEvent,
    seen_ms: i64,
    parsed_ms: i64,
    fields: Fields,
    clock_offset_ms: Option<i64>,
    too_large_ms: Option<i64>,
    skipped_ms: Option<i64>,
}

/// A copy of a [`Sample`], in buffers that are reused. Sharing the message's bytes would keep its whole batch in memory.
#[derive(Debug, Default)]
struct NewestEvent {
    needs_parsing: bool,
    arrived_ms: i64,
    is_late: bool,
    ty: String,
    time: String,
    content_type: String,
    data: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Selection<'q> {
    /// Text that the name of the device or of its gateway must contain.
    pub name: &'q str,
    pub offset: usize,
    pub with_points: bool,
}

/// Response body of `/v1/readings`. Its flags, and those of each device, cover the last hour.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Readings"))]
pub struct ReadingsView {
    now_ms: i64,
    total: usize,
    devices_left_out: bool,
    limits: Limits,
    items: Vec<DeviceView>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "ReadingsLimits"))]
struct Limits {
    page: usize,
    devices: usize,
    fields: usize,
    name_bytes: usize,
    data_bytes: usize,
}

const LIMITS: Limits = Limits {
    page: PAGE,
    devices: DEVICES_MAX,
    fields: FIELDS_MAX,
    name_bytes: TEXT_BYTES_MAX,
    data_bytes: DATA_BYTES_MAX,
};

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "DeviceReadings"))]
struct DeviceView {
    device: String,
    node: Option<String>,
    seen_ms: i64,
    /// The newest event's time minus its arrival time, if the device's clock seems to be wrong.
    clock_offset_ms: Option<i64>,
    fields_left_out: bool,
    events_too_large: bool,
    sampled: bool,
    fields: Vec<FieldView>,
}

impl Default for Store {
    fn default() -> Self {
        let budget = TokenBucket::new(PARSED_BYTES_PER_SECOND, Duration::ZERO);
        Self { devices: HashMap::new(), key: String::new(), budget, swept_ms: 0, left_out_ms: None }
    }
}

impl Store {
    pub fn record(&mut self, sample: &Sample<'_>, now_ms: i64) {
        self.key.clear();
        self.key.extend([cut(sample.device), "\0", cut(sample.node)]);
        if let Some(device) = self.devices.get_mut(&self.key) {
            device.record(sample, &mut self.budget, now_ms);
        } else if self.make_room(now_ms) {
            self.devices.entry(self.key.clone()).or_default().record(sample, &mut self.budget, now_ms);
        } else {
            self.left_out_ms = Some(now_ms);
        }
    }

    /// Returns whether another device fits.
    fn make_room(&mut self, now_ms: i64) -> bool {
        if self.devices.len() == DEVICES_MAX && now_ms.abs_diff(self.swept_ms) >= INTERVAL_MS {
            self.swept_ms = now_ms;
            self.devices.retain(|_, device| now_ms.abs_diff(device.seen_ms) < SILENT_MS);
        }
        self.devices.len() < DEVICES_MAX
    }

    pub fn view(&mut self, selection: &Selection<'_>, now_ms: i64) -> ReadingsView {
        let mut found: Vec<_> = self.devices.iter_mut().filter(|(key, _)| key.contains(selection.name)).collect();
        found.sort_unstable_by_key(|(key, _)| *key);
        let total = found.len();
        let is_recent = |at_ms: Option<i64>| at_ms.is_some_and(|at_ms| now_ms - at_ms <= HISTORY_MS);
        let mut items = Vec::new();
        for (key, device) in found.into_iter().skip(selection.offset).take(PAGE) {
            device.parse_newest();
            let (name, node) = key.rsplit_once('\0').unwrap_or_default();
            items.push(DeviceView {
                device: escape(name).into_owned(),
                node: (!node.is_empty()).then(|| escape(node).into_owned()),
                seen_ms: device.seen_ms,
                clock_offset_ms: device.clock_offset_ms,
                fields_left_out: is_recent(device.fields.left_out_ms),
                events_too_large: is_recent(device.too_large_ms),
                sampled: is_recent(device.skipped_ms),
                fields: device.fields.view(selection.with_points, now_ms),
            });
        }
        ReadingsView { now_ms, total, devices_left_out: is_recent(self.left_out_ms), limits: LIMITS, items }
    }
}

impl Device {
    fn record(&mut self, sample: &Sample<'_>, budget: &mut TokenBucket, now_ms: i64) {
        self.seen_ms = now_ms;
        if sample.data.len() > DATA_BYTES_MAX {
            self.too_large_ms = Some(now_ms);
            return;
        }
        let cost = sample.data.len().max(EVENT_BYTES_MIN) as u64;
        budget.refill(Duration::from_millis(now_ms.unsigned_abs()));
        let has_budget = budget.wait(cost).is_zero();
        if has_budget {
            budget.take(cost);
        }
        let is_due = now_ms.abs_diff(self.parsed_ms) >= INTERVAL_MS;
        if is_due {
            self.parsed_ms = now_ms;
            // The waiting event may be the last of a burst, which belongs in the history.
            self.parse_newest();
        } else if self.newest.needs_parsing {
            self.skipped_ms = Some(now_ms);
        }
        self.newest.replace(sample, now_ms);
        if has_budget || is_due {
            self.parse_newest();
        }
    }

    fn parse_newest(&mut self) {
        let event = &mut self.newest;
        if !std::mem::take(&mut event.needs_parsing) {
            return;
        }
        let offset_ms = Timestamp::parse(&event.time).map_or(0, |time| time.unix_ms() - event.arrived_ms);
        let is_believable = offset_ms <= 0 && (event.is_late || offset_ms >= -HISTORY_MS);
        self.clock_offset_ms = (!is_believable && offset_ms.abs() > CLOCK_TOLERANCE_MS).then_some(offset_ms);
        let at_ms = event.arrived_ms + if is_believable { offset_ms } else { 0 };
        self.fields.add(&event.ty, classify(Some(&event.content_type), &event.data), at_ms);
    }
}

impl NewestEvent {
    fn replace(&mut self, sample: &Sample<'_>, now_ms: i64) {
        (self.needs_parsing, self.arrived_ms, self.is_late) = (true, now_ms, sample.is_late);
        cut(sample.ty).clone_into(&mut self.ty);
        cut(sample.time).clone_into(&mut self.time);
        cut(sample.content_type).clone_into(&mut self.content_type);
        sample.data.clone_into(&mut self.data);
    }
}

fn cut(text: &str) -> &str {
    truncate(text, ATTRIBUTE_BYTES_MAX)
}
