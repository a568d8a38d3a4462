//! Runs one replay: reads each partition in order, at a limited rate, up to the end of the requested range.
//!
//! Publish times come from the producers' clocks, which differ, but the broker's search by time assumes that they are
//! in order. Reading therefore starts somewhat before the requested time and continues until only later entries arrive.
//! Each entry is then filtered by its own publish time.

use std::sync::Arc;
use std::time::Duration;

use tidegate_pulsar::wire::{Payload, Unreadable};
use tokio::time::Instant;

use super::order::{Bound, Plan};
use super::target::Sink;
use super::{Job, Progress};
use crate::control::wire::{Cluster, Part, Position, Start, TopicError};
use crate::line::{self, Attributes};
use crate::stream::Seen;
use crate::unpack;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::clock::Clock;
use tidegate_pulsar::names;

/// Assumed maximum difference between producers' clocks. A time range is widened by this much when reading.
const SKEW_MS: i64 = 300_000;

/// Number of consecutive entries published after the end time that stop the replay. A shorter run may come from one
/// gateway whose clock is ahead.
const LATE_MAX: u32 = 5000;

/// Number of events after which the target is flushed and the resume position advances. [`FLUSH_INTERVAL`] does the
/// same by time.
const SETTLE_EVENTS: u64 = 1000;
const SETTLE_AFTER: Duration = Duration::from_secs(2);

/// Number of retries without progress after which a replay fails. With backoff, they take about three minutes.
const TRIES: u32 = 20;

/// Error that ends a replay early.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    #[error("cannot read the source topic: {0}")]
    Source(TopicError),
    #[error("cannot write to the target topic: {0}; resume from the replay's reported position, up to which all events \
         were written")]
    Target(TopicError),
    #[error("the client closed the download")]
    Left,
    #[error("{0}")]
    Order(String),
}

/// Task that reads the range planned in `job` and writes the matching events to `sink`.
pub struct Run {
    pub job: Arc<Job>,
    pub cluster: Cluster,
    pub clock: Clock,
    pub sink: Sink,
}

/// Read position within one partition, kept across reconnects.
#[derive(Default)]
struct At {
    last: Option<Position>,
    /// Last entry of the partition when it was first opened. Later entries are not replayed.
    end: Option<Position>,
    is_open: bool,
    /// Progress at the last flush, restored if writing to the target fails.
    settled: Progress,
}

impl Run {
    /// Replays all selected partitions, one after another.
    pub async fn run(&mut self) -> Result<(), Failure> {
        let job = self.job.clone();
        let plan = &job.plan;
        let partitions = self.cluster.partitions(&plan.topic).await.map_err(Failure::Source)?;
        let has_place = matches!(plan.from, Bound::Position(_)) || matches!(plan.to, Bound::Position(_));
        let indexes = match (plan.partition, partitions) {
            (None, 0) => return self.partition(plan.topic.clone()).await,
            (None, _) if has_place => {
                return Err(Failure::Order("an entry ID is only meaningful within one partition; specify the partition".to_owned()));
            }
            (None, _) => 0..partitions,
            (Some(index), _) if index < partitions => index..index + 1,
            (Some(index), _) => {
                return Err(Failure::Order(format!("topic {} has no partition {index}: its partition count is {partitions}", plan.topic)));
            }
        };
        for index in indexes {
            job.change(|progress| (progress.partition, progress.at) = (Some(index), None));
            self.partition(names::partition(&plan.topic, index)).await?;
        }
        Ok(())
    }

    async fn partition(&mut self, topic: String) -> Result<(), Failure> {
        let mut at = At { settled: self.job.progress().clone(), ..At::default() };
        let (mut backoff, mut tries, mut furthest) = (Backoff::default(), 0, None);
        loop {
            let error = match self.session(&topic, &mut at).await {
                Ok(true) => return Ok(()),
                Ok(false) => {
                    backoff.reset();
                    continue;
                }
                Err(Failure::Source(e)) if tries < TRIES => e,
                Err(Failure::Target(e)) if tries < TRIES && self.sink.may_recover(&e) => {
                    self.sink.reopen();
                    // Events after the last flush may not have been stored, so write them again.
                    at.last = at.settled.at;
                    self.job.change(|progress| *progress = at.settled.clone());
                    e
                }
                Err(e) => return Err(e),
            };
            tries = if at.last > furthest { 0 } else { tries + 1 };
            furthest = furthest.max(at.last);
            self.job.change(|progress| progress.problem = Some(format!("{error}; retrying")));
            backoff.wait().await;
        }
    }

    /// Reads the partition over one connection. Returns `true` at the end of the range, or `false` after a pause, which
    /// requires a new connection.
    async fn session(&mut self, topic: &str, at: &mut At) -> Result<bool, Failure> {
        let job = self.job.clone();
        let plan = &job.plan;
        let after = match plan.from {
            Bound::Position(place) => at.last.max(Some(place)),
            _ => at.last,
        };
        let start = match (after, plan.from) {
            (Some(place), _) => Start::At(place),
            (None, Bound::Time(from)) => {
                let ago = self.clock.unix_ms().saturating_sub(from).saturating_add(SKEW_MS).max(0);
                Start::Ago(ago.unsigned_abs().div_ceil(1000))
            }
            (None, _) => Start::First,
        };
        let mut part = Part::open(&self.cluster, topic, start).await.map_err(Failure::Source)?;
        if !std::mem::replace(&mut at.is_open, true) {
            at.end = part.end;
        }
        job.change(|progress| progress.problem = None);
        let mut pace = Pace::new(plan.rate);
        let (mut settled, mut since, mut late) = (Instant::now(), 0, 0);
        while at.last < at.end
            && let Some((place, entry)) = part.next().await.map_err(Failure::Source)?
        {
            if Some(place) <= after {
                continue;
            }
            let is_over = match plan.to {
                Bound::Position(end) => place > end,
                Bound::Time(to) => entry.as_ref().is_ok_and(|entry| is_past(to, published_ms(entry), &mut late)),
                Bound::Open => false,
            };
            if is_over {
                break;
            }
            let count = self.entry(plan, entry).await?;
            at.last = Some(place);
            since += count;
            if since >= SETTLE_EVENTS || settled.elapsed() > SETTLE_AFTER {
                self.settle(at).await?;
                (settled, since) = (Instant::now(), 0);
            }
            pace.after(count).await;
            if job.is_paused() {
                self.settle(at).await?;
                drop(part);
                job.resumed().await;
                return Ok(false);
            }
        }
        self.sink.settle().await?;
        job.change(|progress| progress.at = at.last.or(progress.at));
        Ok(true)
    }

    async fn settle(&mut self, at: &mut At) -> Result<(), Failure> {
        self.sink.settle().await?;
        self.job.change(|progress| {
            progress.at = at.last;
            at.settled = progress.clone();
        });
        Ok(())
    }

    /// Writes the matching messages of an entry to the sink, and returns how many count against the rate limit.
    async fn entry(&mut self, plan: &Plan, entry: Result<Payload, Unreadable>) -> Result<u64, Failure> {
        if let Ok(entry) = &entry {
            let at = published_ms(entry);
            let is_early = matches!(plan.from, Bound::Time(from) if at < from);
            if is_early || matches!(plan.to, Bound::Time(to) if at >= to) {
                // A skipped entry does not count against the rate limit.
                return Ok(0);
            }
        }
        let messages = match entry.and_then(unpack::messages) {
            Ok(messages) => messages,
            Err(error) => {
                tracing::warn!(topic = plan.topic, %error, "replay skipped an unreadable entry");
                self.job.change(|progress| progress.unreadable += 1);
                return Ok(1);
            }
        };
        let count = messages.len() as u64;
        let (mut wanted, mut bytes, mut line) = (0, 0, Vec::new());
        for message in messages {
            line.clear();
            if write_if_wanted(&mut line, plan, &message) {
                (wanted, bytes) = (wanted + 1, bytes + message.data.len() as u64);
                self.sink.take(&line, message).await?;
            }
        }
        self.job.change(|progress| {
            progress.read += count;
            progress.events += wanted;
            progress.bytes += bytes;
        });
        Ok(count)
    }
}

/// Writes `message` to `line` as NDJSON and returns whether it matches the plan's filter.
fn write_if_wanted(line: &mut Vec<u8>, plan: &Plan, message: &Payload) -> bool {
    let attributes = Attributes::of(message);
    let (stream, seq) = attributes.position().unzip();
    line::write(line, line::Place { lane: plan.lane(), stream, seq: seq.unwrap_or(0) }, &attributes, message);
    plan.filter.matches(Seen {
        lane: plan.lane(),
        node: stream.and_then(|stream| stream.split('.').next()),
        device: attributes.device(message),
        ty: attributes.ty,
        line,
    })
}

/// Returns whether the replay is safely past the end time `to`. `late` counts consecutive entries beyond `to` plus the
/// allowed clock skew.
fn is_past(to: i64, published_ms: i64, late: &mut u32) -> bool {
    *late = if published_ms >= to.saturating_add(SKEW_MS) { *late + 1 } else { 0 };
    *late > LATE_MAX
}

fn published_ms(entry: &Payload) -> i64 {
    i64::try_from(entry.metadata.publish_time).unwrap_or(i64::MAX)
}

/// Limits the average read rate. After a slow period, catches up on at most one second's worth of events.
struct Pace {
    each: Duration,
    due: Instant,
}

impl Pace {
    fn new(rate: u32) -> Self {
        Self { each: Duration::from_secs(1) / rate, due: Instant::now() }
    }

    async fn after(&mut self, count: u64) {
        let earliest = Instant::now().checked_sub(Duration::from_secs(1)).unwrap_or(self.due);
        self.due = self.due.max(earliest) + self.each * u32::try_from(count).unwrap_or(u32::MAX);
        tokio::time::sleep_until(self.due).await;
    }
}

#[cfg(test)]
mod tests {
    use pulsar::message::proto::MessageMetadata;

    use super::super::order::Order;
    use super::*;

    #[test]
    fn a_device_that_its_producer_names_in_the_key_alone_is_found() {
        let metadata = MessageMetadata { partition_key: Some("dev-2".to_owned()), ..MessageMetadata::default() };
        let message = Payload { metadata, data: b"1".to_vec().into() };
        let is_wanted = |device: &str| {
            let order = Order { device: Some(device.to_owned()), ..Order::default() };
            write_if_wanted(&mut Vec::new(), &order.plan("t", &["telemetry"]).unwrap(), &message)
        };
        assert!(is_wanted("dev-2") && !is_wanted("dev-1"));
    }

    #[test]
    fn a_gateway_whose_clock_is_ahead_ends_no_replay() {
        let (to, mut late) = (1_000_000, 0);
        let ahead = to + 3 * 3_600_000;
        for _ in 0..3 {
            assert!((0..LATE_MAX).all(|_| !is_past(to, ahead, &mut late)));
            assert!(!is_past(to, to - 1, &mut late), "another one's event");
        }
        assert!((0..=LATE_MAX).any(|_| is_past(to, ahead, &mut late)), "the topic is not read to its end");
    }

    #[tokio::test(start_paused = true)]
    async fn a_rate_is_kept_over_the_whole() {
        let (mut pace, begun) = (Pace::new(100), Instant::now());
        for _ in 0..10 {
            pace.after(50).await;
        }
        assert_eq!(begun.elapsed().as_millis(), 5000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let begun = Instant::now();
        for _ in 0..4 {
            pace.after(50).await;
        }
        assert_eq!(begun.elapsed().as_millis(), 1000, "a minute of silence gives no minute of haste");
    }
}
