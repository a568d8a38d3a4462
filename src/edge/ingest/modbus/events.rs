//! Turns the polls of one device into events, and stores those that have news.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use percent_encoding::utf8_percent_encode;
use serde::Serializer as _;
use serde_json::{Map, Value as Json};
use tokio::time::{Instant, sleep_until, timeout};

use super::registers::has_changed;
use super::{Device, PollContext};
use tidegate_common::event::{ATTRIBUTE_BYTES_MAX, Event, Timestamp};
use tidegate_common::sys::event_ids;
use tidegate_decode::payload::error_extension;
use tidegate_decode::request::SEGMENT;
use tidegate_storage::outbox::{AppendError, PendingAppend, busy_retry};

/// An event waits until this long after its poll was due, so that it shares a disk write with those of other devices.
const GATHER_MAX: Duration = Duration::from_millis(100);

/// Time after which polling goes on although the last event is not stored yet. Alert rules need the next values.
const DISK_WAIT_MAX: Duration = Duration::from_secs(10);

/// The attribute with the units of measure, as a JSON object. History keeps them, so few events need it.
/// An empty unit takes back an earlier one, and an empty object does so for all values of its event.
const UNITS: &str = "tgunits";
/// Time after which a value's unit is sent again, in case history has lost it.
const UNITS_INTERVAL: Duration = Duration::from_secs(3600);

/// The result of reading all values of a device once.
#[derive(Default)]
pub(super) struct Poll {
    /// In the order of `modbus.values`. `None` is a value that could not be read.
    pub values: Vec<Option<Json>>,
    pub problems: Vec<String>,
    /// Whether the device has called one of the reads wrong.
    pub has_wrong_request: bool,
    /// Whether the device has `may_sleep`, and has answered no read.
    pub is_asleep: bool,
    /// The time for which a failed read has held the line.
    pub wasted: Option<Duration>,
    /// When the last read ended, in Unix milliseconds.
    pub time_ms: i64,
}

impl Poll {
    pub fn has_value(&self) -> bool {
        self.values.iter().any(Option::is_some)
    }
}

pub(super) struct EventWriter {
    device: Arc<Device>,
    context: PollContext,
    last_stored: Option<StoredPoll>,
    /// When each value's unit was last stored, by the value's index.
    units_stored_at: BTreeMap<usize, Instant>,
    /// The appends that have outlasted [`DISK_WAIT_MAX`], oldest first. The outbox's queue limits their number.
    late_appends: VecDeque<PendingAppend>,
}

struct StoredPoll {
    values: Vec<Option<Json>>,
    due: Instant,
}

impl EventWriter {
    pub fn new(device: Arc<Device>, context: PollContext) -> Self {
        Self { device, context, last_stored: None, units_stored_at: BTreeMap::new(), late_appends: VecDeque::new() }
    }

    /// Returns the number of earlier polls that the outbox has rejected since the last call, after a long wait.
    pub fn take_late_failures(&mut self) -> u64 {
        let mut failures = 0;
        while let Some(result) = self.late_appends.front_mut().and_then(|append| append.now_or_never()) {
            self.late_appends.pop_front();
            if result.is_err() {
                self.last_stored = None;
                failures += 1;
            }
        }
        failures
    }

    /// Stores the `poll` that was `due` at that time, unless it only repeats the last event.
    pub async fn store(&mut self, poll: &Poll, due: Instant) -> Result<(), AppendError> {
        let config = &self.device.config;
        if poll.has_value() {
            self.context.router.device_activity().record(&config.name);
        }
        if self.is_repetition(poll, due) {
            return Ok(());
        }
        let indexes_with_unit = self.indexes_needing_unit(poll, due);
        let event = self.event(poll, &indexes_with_unit);
        // A short interval shortens the wait, so that it does not delay the next poll.
        sleep_until(due + GATHER_MAX.min(config.interval / 4)).await;
        self.append(event).await?;
        self.last_stored = Some(StoredPoll { values: poll.values.clone(), due });
        for index in indexes_with_unit {
            self.units_stored_at.insert(index, due);
        }
        Ok(())
    }

    /// Returns whether `poll` may be left out, because no value has changed and no heartbeat is due.
    fn is_repetition(&self, poll: &Poll, due: Instant) -> bool {
        let config = &self.device.config;
        let Some(last) = &self.last_stored else { return false };
        // Without `on_change`, only polls without any value are left out.
        if poll.has_value() && !config.on_change {
            return false;
        }
        for (index, value) in config.values.iter().enumerate() {
            if has_changed(value, last.values[index].as_ref(), poll.values[index].as_ref()) {
                return false;
            }
        }
        due - last.due < config.heartbeat
    }

    /// Builds the event of `poll`, with the units of the values at `indexes_with_unit`.
    fn event(&self, poll: &Poll, indexes_with_unit: &[usize]) -> Event {
        let config = &self.device.config;
        let mut extensions = Vec::new();
        if !poll.problems.is_empty() && !poll.is_asleep {
            extensions.push(error_extension(&poll.problems.join("; ")));
        }
        if !indexes_with_unit.is_empty() {
            extensions.push((UNITS.to_owned(), self.units_json(indexes_with_unit)));
        }
        Event {
            id: event_ids::next(),
            id_is_ours: true,
            source: format!("/gateways/{}/modbus/{}", self.context.gateway, utf8_percent_encode(&config.name, SEGMENT)),
            ty: config.r#type.clone(),
            subject: Some(config.name.clone()),
            time: Timestamp::from_unix_ms(poll.time_ms),
            time_is_ours: true,
            datacontenttype: Some("application/json".to_owned()),
            dataschema: None,
            extensions,
            data: self.values_json(poll).into(),
        }
    }

    /// Returns the values as a JSON object, in the order of the configuration.
    ///
    /// A value that was not read is null, because its old one would hold otherwise. If none was read, the object is
    /// empty, which declares the device dead.
    fn values_json(&self, poll: &Poll) -> Vec<u8> {
        let mut members = Vec::new();
        if poll.has_value() {
            for (value, json) in self.device.config.values.iter().zip(&poll.values) {
                members.push((&value.name, json));
            }
        }
        let mut data = Vec::new();
        // Writing to a Vec cannot fail.
        let _ = serde_json::Serializer::new(&mut data).collect_map(members);
        data
    }

    /// Returns the value of the attribute [`UNITS`]. It is an empty object if no value of the device has a unit.
    fn units_json(&self, indexes: &[usize]) -> String {
        let mut units = Map::new();
        if self.has_units() {
            for &index in indexes {
                let value = &self.device.config.values[index];
                units.insert(value.name.clone(), value.unit.clone().unwrap_or_default().into());
            }
        }
        Json::Object(units).to_string()
    }

    /// Returns the indexes of the values whose unit the next event carries. Those that do not fit wait for a later one.
    fn indexes_needing_unit(&self, poll: &Poll, now: Instant) -> Vec<usize> {
        let mut indexes = Vec::new();
        let mut attribute_bytes = "{".len();
        let has_units = self.has_units();
        for (index, value) in self.device.config.values.iter().enumerate() {
            let is_recent = self.units_stored_at.get(&index).is_some_and(|at| now - *at < UNITS_INTERVAL);
            if is_recent || poll.values[index].is_none() {
                continue;
            }
            let unit = value.unit.as_deref().unwrap_or_default();
            // The comma of the last member stands for the closing brace.
            attribute_bytes += format!("{}:{},", Json::from(value.name.as_str()), Json::from(unit)).len();
            // Without any unit, the attribute is `{}`, which covers any number of values.
            if has_units && attribute_bytes > ATTRIBUTE_BYTES_MAX {
                break;
            }
            indexes.push(index);
        }
        indexes
    }

    fn has_units(&self) -> bool {
        self.device.config.values.iter().any(|value| value.unit.is_some())
    }

    /// Waits until `event` is on disk, or for [`DISK_WAIT_MAX`].
    async fn append(&mut self, event: Event) -> Result<(), AppendError> {
        let config = &self.device.config;
        let mut batch = self.context.router.table().lane_for(&event.ty).sent_by(&config.name).batch();
        batch.push(&event)?;
        let mut receipt = busy_retry::submit(&mut batch, Instant::now() + config.timeout).await?;
        // The event is counted before it is stored, so that the trial of a pushed configuration never mistakes it for
        // a client's event.
        self.context.events.fetch_add(1, Ordering::Relaxed);
        match timeout(DISK_WAIT_MAX, &mut receipt).await {
            Ok(result) => result.map(drop),
            Err(_) => {
                self.late_appends.push_back(receipt);
                Ok(())
            }
        }
    }
}
