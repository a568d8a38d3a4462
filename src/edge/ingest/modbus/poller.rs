//! Polls one device, and stores the polls as events.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::Value as Json;
use tokio::time::{Instant, sleep_until};

use super::line::ReadError;
use super::registers::{Block, decode, flaw, has_changed, plan};
use super::{Device, DeviceMetrics, PollContext};
use crate::ingest::busy_retry;
use tidegate_common::event::{Event, Timestamp};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::random;
use tidegate_decode::payload::error_extension;
use tidegate_decode::request::SEGMENT;
use tidegate_storage::outbox::AppendError;

/// Maximum time until a device is tried again that has not been read yet. It lets a trial see a second attempt.
const FIRST_READ_RETRY: Duration = Duration::from_secs(5);

/// Time after a poll is due at which its event is stored, together with those of the other devices.
const GATHER_MAX: Duration = Duration::from_millis(100);

/// Time after which reads that a device has refused as a whole are tried again.
const REPLAN_INTERVAL: Duration = Duration::from_secs(600);

pub(super) struct Poller {
    device: Arc<Device>,
    context: PollContext,
    metrics: DeviceMetrics,
    blocks: Vec<Block>,
    planned_at: Instant,
    /// The values of the last event, and when its poll was due.
    stored: Option<(Vec<Option<Json>>, Instant)>,
    log: LogThrottle,
}

struct Poll {
    /// In the order of `modbus.values`. `None` is a value that could not be read.
    values: Vec<Option<Json>>,
    problems: Vec<String>,
}

impl Poller {
    pub(super) fn new(device: Arc<Device>, context: PollContext, metrics: DeviceMetrics) -> Self {
        let (blocks, planned_at) = (Vec::new(), Instant::now());
        Self { device, context, metrics, blocks, planned_at, stored: None, log: LogThrottle::default() }
    }

    pub(super) async fn run(mut self) {
        let (device, mut due) = (self.device.clone(), Instant::now());
        let config = &device.config;
        loop {
            let Poll { values, mut problems } = self.poll().await;
            let is_read = values.iter().any(Option::is_some);
            if let Err(error) = self.store(values, &problems, due).await {
                problems.insert(0, format!("a poll was not stored: {error}"));
                self.metrics.unstored.inc();
            }
            let was_ever_read = self.report(is_read, &problems);
            let period = if was_ever_read { config.interval } else { config.interval.min(FIRST_READ_RETRY) };
            // All devices count from one moment, so that their events share a write to the disk.
            let now = self.context.epoch.elapsed();
            let into_period = Duration::from_nanos((now.as_nanos() % period.as_nanos()) as u64);
            due = self.context.epoch + now - into_period + period;
            sleep_until(due).await;
        }
    }

    async fn poll(&mut self) -> Poll {
        let config = &self.device.config;
        if self.blocks.is_empty() || self.planned_at.elapsed() > REPLAN_INTERVAL {
            (self.blocks, self.planned_at) = (plan(config, 0..config.values.len()), Instant::now());
        }
        let mut poll = Poll { values: vec![None; config.values.len()], problems: Vec::new() };
        let mut left = VecDeque::from(std::mem::take(&mut self.blocks));
        let mut line = self.device.line.lock().await;
        while let Some(block) = left.pop_front() {
            let Block { span, values } = &block;
            let names =
                || values.iter().map(|index| config.values[*index].name.as_str()).collect::<Vec<_>>().join(", ");
            match line.read(config, *span).await {
                Ok(registers) => {
                    for (index, value) in values.iter().map(|index| (*index, &config.values[*index])) {
                        let start = usize::from(value.address - span.address);
                        let decoded = decode(value, &registers[start..][..value.width().into()]);
                        poll.problems.extend(flaw(&decoded).map(|flaw| format!("{}: {flaw}", value.name)));
                        poll.values[index] = Some(decoded);
                    }
                }
                // One address that the device lacks fails the whole read, so its neighbors are read without it.
                Err(ReadError::Exception(2 | 3)) if values.len() > 1 && span.count > 1 => {
                    let (first, second) = values.split_at(values.len() / 2);
                    left.extend([first, second].into_iter().flat_map(|half| plan(config, half.iter().copied())));
                    continue;
                }
                Err(error @ ReadError::Exception(..10 | 12..)) => poll.problems.push(format!("{}: {error}", names())),
                Err(error) => {
                    poll.problems.push(format!("{span}: {error}"));
                    if error == ReadError::Unanswered {
                        self.blocks.extend([block].into_iter().chain(left));
                        break;
                    }
                    // The other reads would fail as slowly. They come first next time, in case only this one does.
                    self.blocks.extend(left.drain(..));
                }
            }
            self.blocks.push(block);
        }
        poll
    }

    /// Stores a poll, unless it only repeats the last event.
    async fn store(&mut self, values: Vec<Option<Json>>, problems: &[String], due: Instant) -> Result<(), AppendError> {
        let (config, PollContext { router, scoring, clock, node, .. }) = (&self.device.config, &self.context);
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
        let event = Event {
            id: random::uuid_v7(),
            id_is_ours: true,
            source: format!("/nodes/{node}/modbus/{}", percent_encoding::utf8_percent_encode(&config.name, SEGMENT)),
            ty: config.r#type.clone(),
            subject: Some(config.name.clone()),
            time: Timestamp::from_unix_ms(clock.unix_ms()),
            time_is_ours: true,
            datacontenttype: Some("application/json".to_owned()),
            dataschema: None,
            extensions: problems.first().map(|_| error_extension(&problems.join("; "))).into_iter().collect(),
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
        Ok(())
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
