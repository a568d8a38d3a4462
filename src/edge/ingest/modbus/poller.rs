//! Polls one device, and stores the polls as events.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::Value as Json;
use tokio::time::{Instant, sleep_until};

use super::error::ReadError;
use super::registers::{Block, decode, has_changed, plan};
use super::surplus::Hold;
use super::{Device, DeviceMetrics, PollContext};
use crate::ingest::busy_retry;
use tidegate_common::event::{ATTRIBUTE_BYTES_MAX, Event, Timestamp};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::random;
use tidegate_config::modbus::Modbus;
use tidegate_decode::payload::error_extension;
use tidegate_decode::request::SEGMENT;
use tidegate_storage::outbox::AppendError;

/// Maximum time until a device is tried again that has not been read yet. It lets a trial see a second attempt.
const FIRST_READ_RETRY: Duration = Duration::from_secs(5);

/// Time after a poll is due at which its event is stored, together with those of the other devices.
const GATHER_MAX: Duration = Duration::from_millis(100);

/// Time after which reads that a device has refused as a whole are tried again.
const REPLAN_INTERVAL: Duration = Duration::from_secs(600);

/// A device that keeps failing on a shared line pauses for a multiple of the time that its failed read took. The
/// multiple grows by a step with each poll, up to its maximum.
const PAUSE_FACTOR_STEP: u32 = 10;
const PAUSE_FACTOR_MAX: u32 = 30;
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Number of failed polls after a good one that cost no pause. A converter may still be waiting for another unit.
const FREE_FAILURES: u32 = 2;

/// The attribute with the units of measure, as a JSON object. History keeps them, so few events need it.
/// An empty unit takes back an earlier one, and an empty object does so for all values of its event.
const UNITS: &str = "tgunits";
/// Time after which a value's unit is sent again, in case history has lost it.
const UNITS_INTERVAL: Duration = Duration::from_secs(3600);

/// Maximum number of values that a problem names. More would crowd out its cause.
const NAMES_MAX: usize = 3;

pub(super) struct Poller {
    device: Arc<Device>,
    context: PollContext,
    metrics: DeviceMetrics,
    blocks: Vec<Block>,
    planned_at: Instant,
    /// The values of the last event, and when its poll was due.
    stored: Option<(Vec<Option<Json>>, Instant)>,
    /// When each value's unit was last stored, by the value's index.
    units_stored_at: BTreeMap<usize, Instant>,
    /// Number of polls in a row that have wasted the line's time.
    failures: u32,
    log: LogThrottle,
}

struct Poll {
    /// In the order of `modbus.values`. `None` is a value that could not be read.
    values: Vec<Option<Json>>,
    problems: Vec<String>,
    /// The time for which a failed read has held the line.
    wasted: Option<Duration>,
    /// When the last read ended, in Unix milliseconds.
    time_ms: i64,
}

impl Poller {
    pub(super) fn new(device: Arc<Device>, context: PollContext, metrics: DeviceMetrics) -> Self {
        Self {
            device,
            context,
            metrics,
            blocks: Vec::new(),
            planned_at: Instant::now(),
            stored: None,
            units_stored_at: BTreeMap::new(),
            failures: FREE_FAILURES,
            log: LogThrottle::default(),
        }
    }

    pub(super) async fn run(mut self) {
        let (device, mut due) = (self.device.clone(), Instant::now());
        let config = &device.config;
        loop {
            let Poll { values, mut problems, wasted, time_ms } = self.poll().await;
            let is_read = values.iter().any(Option::is_some);
            if let Err(error) = self.store(values, &problems, due, time_ms).await {
                problems.insert(0, format!("a poll was not stored: {error}"));
                self.metrics.unstored.inc();
            }
            let was_ever_read = self.report(is_read, &problems);
            let period = if was_ever_read { config.interval } else { config.interval.min(FIRST_READ_RETRY) };
            // All devices count from one moment, so that their events share a write to the disk.
            let earliest = self.context.epoch.elapsed() + self.pause(wasted);
            let into_period = Duration::from_nanos((earliest.as_nanos() % period.as_nanos()) as u64);
            due = self.context.epoch + earliest - into_period + period;
            sleep_until(due).await;
        }
    }

    /// Returns for how long the line is left to the other devices.
    fn pause(&mut self, wasted: Option<Duration>) -> Duration {
        let Some(wasted) = wasted else {
            self.failures = 0;
            return Duration::ZERO;
        };
        self.failures = self.failures.saturating_add(1);
        if !self.device.shares_line() {
            return Duration::ZERO;
        }
        let steps = self.failures.saturating_sub(FREE_FAILURES);
        let pause = wasted * steps.saturating_mul(PAUSE_FACTOR_STEP).min(PAUSE_FACTOR_MAX);
        // Without jitter, a live unit could stay right behind a dead one for ever.
        let jitter = pause * (random::bits() % 25) as u32 / 100;
        pause.min(PAUSE_MAX) + jitter.min(PAUSE_MAX / 4)
    }

    async fn poll(&mut self) -> Poll {
        let config = &self.device.config;
        if self.blocks.is_empty() || self.planned_at.elapsed() > REPLAN_INTERVAL {
            (self.blocks, self.planned_at) = (plan(config, 0..config.values.len()), Instant::now());
        }
        let mut poll = Poll { values: vec![None; config.values.len()], problems: Vec::new(), wasted: None, time_ms: 0 };
        let mut left = VecDeque::from(std::mem::take(&mut self.blocks));
        let mut line = self.device.line.lock().await;
        let hold = line.begin_poll(config).await;
        while let Some(block) = left.pop_front() {
            let Block { span, values } = &block;
            let asked_at = Instant::now();
            match line.read(config, *span).await {
                Ok(registers) => {
                    for (index, value) in values.iter().map(|index| (*index, &config.values[*index])) {
                        let decoded = decode(value, span.address, &registers);
                        poll.problems.extend(decoded.flaw.map(|flaw| format!("{}: {flaw}", value.name)));
                        poll.values[index] = Some(decoded.json);
                    }
                }
                // One address that the device lacks fails the whole read, so its neighbors are read without it.
                Err(ReadError::Exception(2 | 3)) if values.len() > 1 && span.count > 1 => {
                    let (first, second) = values.split_at(values.len() / 2);
                    left.extend([first, second].into_iter().flat_map(|half| plan(config, half.iter().copied())));
                    continue;
                }
                Err(error) if error.is_refusal() => {
                    poll.problems.push(format!("{}: {error}", describe(config, &block)))
                }
                Err(error) => {
                    poll.problems.push(format!("{span}: {error}"));
                    if !matches!(error, ReadError::Unreachable(_)) {
                        poll.wasted = Some(asked_at.elapsed());
                    }
                    if matches!(error, ReadError::Paused(_)) {
                        self.blocks.extend([block].into_iter().chain(left));
                        break;
                    }
                    // The other reads would fail as slowly. They come first next time, in case only this one does.
                    self.blocks.extend(left.drain(..));
                }
            }
            self.blocks.push(block);
        }
        poll.time_ms = self.context.clock.unix_ms();
        let held_until = line.held_until(config).filter(|_| poll.values.iter().any(Option::is_some));
        drop(line);
        let Some(held_until) = held_until else { return poll };
        if let Err(error) = self.await_verdict(hold, held_until).await {
            poll.values.fill(None);
            poll.problems = vec![error.to_string()];
        }
        poll
    }

    /// Waits until a surplus reply would have shown. Other devices may use the line meanwhile.
    async fn await_verdict(&self, mut hold: Hold, held_until: Instant) -> Result<(), ReadError> {
        sleep_until(held_until).await;
        tokio::select! {
            mut line = self.device.line.lock() => line.drain(&self.device.config),
            () = hold.counted(held_until) => {}
        }
        hold.verdict()
    }

    /// Stores a poll, unless it only repeats the last event.
    async fn store(
        &mut self,
        values: Vec<Option<Json>>,
        problems: &[String],
        due: Instant,
        time_ms: i64,
    ) -> Result<(), AppendError> {
        let (config, PollContext { router, scoring, gateway, .. }) = (&self.device.config, &self.context);
        let is_read = values.iter().any(Option::is_some);
        if is_read {
            router.device_activity().record(&config.name);
        }
        if let Some((stored, at)) = self.stored.as_ref().filter(|_| config.on_change || !is_read) {
            let mut pairs = config.values.iter().zip(stored.iter().zip(&values));
            let is_same = !pairs.any(|(value, (stored, now))| has_changed(value, stored.as_ref(), now.as_ref()));
            if is_same && due - *at < config.heartbeat {
                return Ok(());
            }
        }
        let members = config.values.iter().zip(&values).filter_map(|(value, now)| Some((&value.name, now.as_ref()?)));
        let mut data = Vec::new();
        // Writing to a Vec cannot fail.
        let _ = serde::Serializer::collect_map(&mut serde_json::Serializer::new(&mut data), members);
        let units = self.due_units(&values, due);
        let mut extensions = Vec::new();
        if !problems.is_empty() {
            extensions.push(error_extension(&problems.join("; ")));
        }
        if !units.is_empty() {
            let has_units = self.has_units();
            let named = units.iter().filter(|_| has_units).map(|index| &config.values[*index]);
            let by_name = named.map(|value| (&value.name, value.unit.clone().unwrap_or_default()));
            extensions.push((UNITS.to_owned(), Json::from_iter(by_name).to_string()));
        }
        let event = Event {
            id: random::uuid_v7(),
            id_is_ours: true,
            source: format!(
                "/gateways/{gateway}/modbus/{}",
                percent_encoding::utf8_percent_encode(&config.name, SEGMENT)
            ),
            ty: config.r#type.clone(),
            subject: Some(config.name.clone()),
            time: Timestamp::from_unix_ms(time_ms),
            time_is_ours: true,
            datacontenttype: Some("application/json".to_owned()),
            dataschema: None,
            extensions,
            data: data.into(),
        };
        sleep_until(due + GATHER_MAX.min(config.interval / 4)).await;
        let mut batch = router.table().lane_for(&event.ty).sent_by(&config.name).batch();
        for event in scoring.score(vec![event]).await {
            batch.push(&event)?;
        }
        let receipt = busy_retry::submit(&mut batch, Instant::now() + config.timeout).await?;
        // Counted before it is stored, so that a trial never mistakes it for a client's event.
        self.context.events.fetch_add(1, Ordering::Relaxed);
        receipt.await?;
        self.stored = Some((values, due));
        self.units_stored_at.extend(units.into_iter().map(|index| (index, due)));
        Ok(())
    }

    /// Returns the indexes of the values whose unit the next event carries. Those that do not fit wait for a later one.
    fn due_units(&self, values: &[Option<Json>], now: Instant) -> Vec<usize> {
        let mut due = Vec::new();
        let mut bytes = "{".len();
        let has_units = self.has_units();
        for (index, value) in self.device.config.values.iter().enumerate() {
            let unit = value.unit.as_deref().unwrap_or_default();
            let is_recent = self.units_stored_at.get(&index).is_some_and(|at| now - *at < UNITS_INTERVAL);
            if is_recent || values[index].is_none() {
                continue;
            }
            bytes += format!("{}:{},", Json::from(value.name.as_str()), Json::from(unit)).len();
            if has_units && bytes > ATTRIBUTE_BYTES_MAX {
                break;
            }
            due.push(index);
        }
        due
    }

    fn has_units(&self) -> bool {
        self.device.config.values.iter().any(|value| value.unit.is_some())
    }

    /// Updates the status, the metrics and the log. Returns whether any poll has read a value.
    fn report(&self, is_read: bool, problems: &[String]) -> bool {
        self.metrics.polls.inc();
        self.metrics.incomplete.inc_by(u64::from(!problems.is_empty()));
        let (device, problem) = (&self.device.config.name, problems.first().map(|first| error_extension(first).1));
        let mut status = self.device.status();
        match (&status.problem, &problem) {
            (None, Some(reason)) if self.log.should_log("failed") => {
                tracing::warn!(device, reason, "a Modbus poll is incomplete; the missing values are left out");
            }
            (Some(_), None) if self.log.should_log("complete") => {
                tracing::info!(device, "Modbus polls are complete again")
            }
            _ => {}
        }
        (status.answering, status.problem) = (is_read, problem);
        status.reads += u64::from(is_read);
        status.reads > 0
    }
}

/// Names the values of a read that the device has refused.
fn describe(device: &Modbus, block: &Block) -> String {
    let values: Vec<_> = block.values.iter().map(|index| &device.values[*index]).collect();
    if values.len() > NAMES_MAX {
        return block.span.to_string();
    }
    let names = values.iter().map(|value| value.name.as_str()).collect::<Vec<_>>().join(", ");
    if values.iter().any(|value| value.scale_register.is_some()) {
        return format!("{names} with its scale_register, {}", block.span);
    }
    names
}
