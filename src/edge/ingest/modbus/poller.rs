//! Polls one device at its interval, and reports the polls' problems.
//!
//! A *poll* reads all values once, with one request for each *block* of neighboring registers. Several devices may
//! share a *line*, so the time that a failed read takes is *wasted* for the others. On an RTU line, a *hold* follows
//! each poll. If a reply without a request (a *surplus* reply) shows by its end, the poll's values are dropped.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::error::ReadError;
use super::events::{EventWriter, Poll};
use super::line::Line;
use super::registers::{Block, decode, plan};
use super::surplus::Hold;
use super::{Device, DeviceMetrics, PollContext};
use crate::losses::{self, LossKind};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::random;
use tidegate_config::modbus::Modbus;
use tidegate_decode::payload::error_extension;

/// Maximum interval for a device that has never been read, so that a configuration on trial gets a second attempt.
const FIRST_READ_RETRY: Duration = Duration::from_secs(5);

/// Time after which reads that a device has refused as a whole are tried again.
const REPLAN_INTERVAL: Duration = Duration::from_secs(600);

/// A device that keeps failing on a shared line pauses for a multiple of the time that its failed read took. The
/// multiple grows by a step with each poll, up to its maximum.
const PAUSE_FACTOR_STEP: u32 = 10;
const PAUSE_FACTOR_MAX: u32 = 30;
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// A random share below this is added to a pause. Otherwise a live unit could stay right behind a dead one for ever.
const JITTER_PERCENT_MAX: u32 = 25;
/// Number of failed polls after a good one that cost no pause. A converter may still be waiting for another unit.
const FREE_FAILURES: u32 = 2;

/// Maximum number of values that a problem names. More would crowd out its cause.
const NAMES_MAX: usize = 3;

pub(super) struct Poller {
    device: Arc<Device>,
    context: PollContext,
    metrics: DeviceMetrics,
    /// The reads of the next poll, in their order.
    blocks: Vec<Block>,
    planned_at: Instant,
    events: EventWriter,
    /// Number of polls in a row that have wasted the line's time.
    failures: u32,
    log: LogThrottle,
}

impl Poller {
    pub(super) fn new(device: Arc<Device>, context: PollContext, metrics: DeviceMetrics) -> Self {
        Self {
            events: EventWriter::new(device.clone(), context.clone()),
            device,
            context,
            metrics,
            blocks: Vec::new(),
            planned_at: Instant::now(),
            // Only a good poll earns the free failures.
            failures: FREE_FAILURES,
            log: LogThrottle::default(),
        }
    }

    pub(super) async fn run(mut self) {
        let mut due = Instant::now();
        loop {
            let mut poll = self.poll().await;
            let mut unstored = self.events.take_late_failures();
            if let Err(error) = self.events.store(&poll, due).await {
                poll.problems.insert(0, format!("a poll was not stored: {error}"));
                unstored += 1;
            }
            self.metrics.unstored.inc_by(unstored);
            losses::record(LossKind::ModbusUnstoredPolls, "", unstored);
            self.report(&poll);
            let pause = self.pause(poll.wasted);
            due = self.next_due(pause);
            sleep_until(due).await;
        }
    }

    /// Returns the first multiple of the interval that comes after `pause`.
    ///
    /// All devices count from one moment, so that their events share a write to the disk.
    fn next_due(&self, pause: Duration) -> Instant {
        let mut interval = self.device.config.interval;
        if self.device.status().reads == 0 {
            interval = interval.min(FIRST_READ_RETRY);
        }
        let earliest = self.context.started.elapsed() + pause;
        let into_interval = Duration::from_nanos((earliest.as_nanos() % interval.as_nanos()) as u64);
        self.context.started + earliest - into_interval + interval
    }

    /// Returns for how long the line is left to the other devices, after a poll has `wasted` some of its time.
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
        let factor = steps.saturating_mul(PAUSE_FACTOR_STEP).min(PAUSE_FACTOR_MAX);
        let pause = wasted * factor;
        let jitter_percent = (random::bits() % u64::from(JITTER_PERCENT_MAX)) as u32;
        let jitter = pause * jitter_percent / 100;
        let jitter_max = PAUSE_MAX * JITTER_PERCENT_MAX / 100;
        pause.min(PAUSE_MAX) + jitter.min(jitter_max)
    }

    async fn poll(&mut self) -> Poll {
        let device = self.device.clone();
        let config = &device.config;
        if self.blocks.is_empty() || self.planned_at.elapsed() > REPLAN_INTERVAL {
            self.blocks = plan(config, 0..config.values.len());
            self.planned_at = Instant::now();
        }
        let mut line = device.line.lock().await;
        let hold = line.begin_poll(config).await;
        let mut poll = self.read_blocks(&mut line).await;
        let held_until = line.held_until(config);
        drop(line);
        if poll.has_value()
            && let Some(held_until) = held_until
            && let Err(error) = self.await_verdict(hold, held_until).await
        {
            poll.values.fill(None);
            poll.problems = vec![error.to_string()];
        }
        poll
    }

    /// Reads the blocks until the device fails to answer, and arranges them for the next poll.
    async fn read_blocks(&mut self, line: &mut Line) -> Poll {
        let config = &self.device.config;
        let mut poll = Poll { values: vec![None; config.values.len()], ..Poll::default() };
        let mut unread = VecDeque::from(std::mem::take(&mut self.blocks));
        while let Some(block) = unread.pop_front() {
            let asked_at = Instant::now();
            match line.read(config, block.span).await {
                Ok(registers) => {
                    decode_block(config, &block, &registers, &mut poll);
                    self.blocks.push(block);
                }
                // One address that the device lacks fails the whole read, so its halves are read separately.
                Err(error) if error.is_refused_span() && block.values.len() > 1 && block.span.count > 1 => {
                    let (first, second) = block.values.split_at(block.values.len() / 2);
                    unread.extend(plan(config, first.iter().copied()));
                    unread.extend(plan(config, second.iter().copied()));
                }
                Err(error) if error.is_refusal() => {
                    poll.problems.push(format!("{}: {error}", describe(config, &block)));
                    poll.has_wrong_request |= error.is_wrong_request();
                    self.blocks.push(block);
                }
                Err(error) => {
                    let has_answered = poll.has_value() || !poll.problems.is_empty();
                    poll.is_asleep = config.may_sleep && !has_answered && error.may_be_off();
                    poll.problems.push(format!("{}: {error}", block.span));
                    if !matches!(error, ReadError::Unreachable(_)) {
                        poll.wasted = Some(asked_at.elapsed());
                    }
                    if matches!(error, ReadError::Paused(_)) {
                        // This block was not asked for, so it keeps its place.
                        unread.push_front(block);
                    } else {
                        // The others come first next time, in case only this one fails.
                        unread.push_back(block);
                    }
                    // The other reads would fail as slowly.
                    break;
                }
            }
        }
        self.blocks.extend(unread);
        poll.time_ms = self.context.clock.unix_ms();
        poll
    }

    /// Waits until a surplus reply would have shown. Other devices may use the line meanwhile.
    async fn await_verdict(&self, mut hold: Hold, held_until: Instant) -> Result<(), ReadError> {
        sleep_until(held_until).await;
        // The frames of the hold must be counted: by this task if it gets the line, or else by the one that has it.
        tokio::select! {
            mut line = self.device.line.lock() => line.drain(&self.device.config),
            () = hold.counted(held_until) => {}
        }
        hold.verdict()
    }

    /// Updates the status, the metrics and the log.
    fn report(&self, poll: &Poll) {
        self.metrics.polls.inc();
        if !poll.problems.is_empty() && !poll.is_asleep {
            self.metrics.incomplete.inc();
            losses::record(LossKind::ModbusIncompletePolls, "", 1);
        }
        // The status shows a problem as the event's attribute does.
        let problem = poll.problems.first().map(|first| {
            let (_, text) = error_extension(first);
            text
        });
        let device = &self.device.config.name;
        let mut status = self.device.status();
        match (&status.problem, &problem) {
            (None, Some(reason)) if poll.is_asleep => tracing::debug!(device, reason, "a Modbus device sleeps"),
            (Some(_), None) if status.is_asleep => tracing::debug!(device, "a Modbus device has woken up"),
            (None, Some(reason)) if self.log.should_log("failed") => {
                tracing::warn!(device, reason, "a Modbus poll is incomplete; the missing values count as unknown");
            }
            (Some(_), None) if self.log.should_log("complete") => {
                tracing::info!(device, "Modbus polls are complete again");
            }
            _ => {}
        }
        status.problem = problem;
        status.answering = poll.has_value();
        status.refuses_table = poll.has_wrong_request;
        status.is_asleep = poll.is_asleep;
        if status.answering {
            status.reads += 1;
            status.sleep_start = None;
        } else if status.is_asleep {
            status.sleep_start.get_or_insert_with(Instant::now);
        }
    }
}

/// Adds the values in the `registers` of `block` to `poll`.
fn decode_block(device: &Modbus, block: &Block, registers: &[u16], poll: &mut Poll) {
    for &index in &block.values {
        let value = &device.values[index];
        let decoded = decode(value, block.span.address, registers);
        if let Some(flaw) = decoded.flaw {
            poll.problems.push(format!("{}: {flaw}", value.name));
        }
        poll.values[index] = Some(decoded.json);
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
