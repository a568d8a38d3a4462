//! Runs one replay: reads each partition in order, at a limited rate, up to the end of the requested range.
//!
//! A time range costs a read of the whole partition, and each entry is filtered by its own publish time. Those times come
//! from the producers' clocks, so they are in no order. The search by time of Pulsar 4.0.7 and of the embedded broker
//! assumes an order: one gateway whose clock is behind makes it skip the entries of all others.

use std::sync::Arc;
use std::time::Duration;

use tidegate_pulsar::wire::{EntryError, Payload};
use tokio::time::Instant;

use super::request::{RangeBound, ReplayPlan};
use super::target::Sink;
use super::{Progress, ReplayJob};
use crate::store::ndjson::{self, Attributes};
use crate::store::senders::{Proof, Senders};
use crate::stream::FilterInput;
use crate::topics::chunked::ChunkJoiner;
use crate::topics::{Cluster, EntryId, TopicError, TopicRange, unpack};
use tidegate_common::sys::backoff::Backoff;
use tidegate_pulsar::names;

/// Number of events after which a replay flushes its output and saves its resume position. It also does so every
/// [`FLUSH_INTERVAL`].
const FLUSH_EVENTS: u64 = 1000;
const FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// Number of retries without progress after which a replay fails. With backoff, they take about three minutes.
const RETRIES_MAX: u32 = 20;

#[derive(Debug, thiserror::Error)]
pub enum ReplayError {
    #[error("cannot read the source topic: {0}")]
    Source(TopicError),
    #[error(
        "cannot write to the target topic: {0}; resume the replay from its reported position (all earlier events were \
         written)"
    )]
    Target(TopicError),
    #[error("the client closed the connection before the replay finished")]
    ClientClosed,
    #[error("{0}")]
    InvalidRequest(String),
}

/// Task that reads the range planned in `job` and writes the matching events to `sink`.
pub struct ReplayTask {
    pub job: Arc<ReplayJob>,
    pub cluster: Cluster,
    /// Set if the source is a lane, whose forged events are left out.
    pub senders: Option<Senders>,
    pub sink: Sink,
}

/// Read position within one partition, kept across reconnects.
#[derive(Default)]
struct PartitionProgress {
    last: Option<EntryId>,
    /// Last entry of the partition when it was first opened. Later entries are not replayed.
    end: Option<EntryId>,
    is_open: bool,
    /// Progress at the last flush, restored if writing to the target fails.
    flushed: Progress,
    joiner: ChunkJoiner,
}

impl ReplayTask {
    /// Replays all selected partitions, one after another.
    pub async fn run(&mut self) -> Result<(), ReplayError> {
        let job = self.job.clone();
        let plan = &job.plan;
        let partitions = self.cluster.partitions(&plan.topic).await.map_err(ReplayError::Source)?;
        let has_entry_bound =
            matches!(plan.from, RangeBound::Position(_)) || matches!(plan.to, RangeBound::Position(_));
        let indexes = match (plan.partition, partitions) {
            (None, 0) => return self.replay_partition(plan.topic.clone()).await,
            (None, _) if has_entry_bound => {
                return Err(ReplayError::InvalidRequest(
                    "an entry ID is only meaningful within one partition; specify the partition".to_owned(),
                ));
            }
            (None, _) => 0..partitions,
            (Some(index), _) if index < partitions => index..index + 1,
            (Some(index), _) => {
                return Err(ReplayError::InvalidRequest(format!(
                    "topic {} has no partition {index}: its partition count is {partitions}",
                    plan.topic
                )));
            }
        };
        for index in indexes {
            job.update_progress(|progress| (progress.partition, progress.at) = (Some(index), None));
            self.replay_partition(names::partition(&plan.topic, index)).await?;
        }
        Ok(())
    }

    async fn replay_partition(&mut self, topic: String) -> Result<(), ReplayError> {
        let mut at = PartitionProgress { flushed: self.job.progress().clone(), ..PartitionProgress::default() };
        let (mut backoff, mut tries, mut furthest) = (Backoff::default(), 0, None);
        loop {
            let error = match self.run_session(&topic, &mut at).await {
                Ok(true) => return Ok(()),
                Ok(false) => {
                    backoff.reset();
                    continue;
                }
                Err(ReplayError::Source(e)) if tries < RETRIES_MAX => e,
                Err(ReplayError::Target(e)) if tries < RETRIES_MAX && self.sink.is_retryable(&e) => {
                    self.sink.reopen();
                    // Events after the last flush may not have been stored, so write them again.
                    at.last = at.flushed.at;
                    self.job.update_progress(|progress| *progress = at.flushed.clone());
                    e
                }
                Err(e) => return Err(e),
            };
            tries = if at.last > furthest { 0 } else { tries + 1 };
            furthest = furthest.max(at.last);
            self.job.update_progress(|progress| progress.problem = Some(format!("{error}; retrying")));
            backoff.wait().await;
        }
    }

    /// Replays a partition over one connection. Returns `true` if it is finished, or `false` if the replay was paused.
    ///
    /// Resuming requires a new connection.
    async fn run_session(&mut self, topic: &str, at: &mut PartitionProgress) -> Result<bool, ReplayError> {
        let job = self.job.clone();
        let plan = &job.plan;
        let after = match plan.from {
            RangeBound::Position(entry_id) => at.last.max(Some(entry_id)),
            _ => at.last,
        };
        let mut part = TopicRange::open(&self.cluster, topic, after.into()).await.map_err(ReplayError::Source)?;
        if !std::mem::replace(&mut at.is_open, true) {
            at.end = part.end;
        }
        if let Some(senders) = self.senders.as_ref().filter(|senders| senders.is_joinable()) {
            senders.catch_up(Instant::now().into_std()).await.map_err(ReplayError::Source)?;
        }
        job.update_progress(|progress| progress.problem = None);
        let mut pace = RateLimiter::new(plan.rate);
        let (mut flushed_at, mut since) = (Instant::now(), 0);
        while at.last < at.end
            && let Some((entry_id, entry)) = part.next().await.map_err(ReplayError::Source)?
        {
            if Some(entry_id) <= after {
                continue;
            }
            if matches!(plan.to, RangeBound::Position(end) if entry_id > end) {
                break;
            }
            // A copy keeps the chunks, because the whole message is too large for a topic.
            let entry = match entry {
                Ok(entry) if !matches!(self.sink, Sink::Topic(_)) => at.joiner.join(entry_id, entry).map(Ok),
                other => Some(other),
            };
            at.joiner.forget_through(entry_id);
            let count = match entry {
                Some(entry) => self.handle_entry(plan, (topic, entry_id), entry).await?,
                None => 0,
            };
            at.last = Some(entry_id);
            since += count;
            if since >= FLUSH_EVENTS || flushed_at.elapsed() > FLUSH_INTERVAL {
                self.flush(at).await?;
                (flushed_at, since) = (Instant::now(), 0);
            }
            pace.throttle(count).await;
            if job.is_paused() {
                self.flush(at).await?;
                drop(part);
                job.wait_until_resumed().await;
                return Ok(false);
            }
        }
        self.sink.flush().await?;
        job.update_progress(|progress| progress.at = at.last.or(progress.at));
        Ok(true)
    }

    async fn flush(&mut self, at: &mut PartitionProgress) -> Result<(), ReplayError> {
        self.sink.flush().await?;
        self.job.update_progress(|progress| {
            progress.at = at.last;
            at.flushed = progress.clone();
        });
        Ok(())
    }

    /// Writes the matching messages of an entry to the sink, and returns how many count against the rate limit.
    async fn handle_entry(
        &mut self,
        plan: &ReplayPlan,
        (partition, position): (&str, EntryId),
        entry: Result<Payload, EntryError>,
    ) -> Result<u64, ReplayError> {
        if let Ok(entry) = &entry {
            let at = published_ms(entry);
            let is_early = matches!(plan.from, RangeBound::Time(from) if at < from);
            if is_early || matches!(plan.to, RangeBound::Time(to) if at >= to) {
                // A skipped entry does not count against the rate limit.
                return Ok(0);
            }
        }
        let (proof, messages) =
            match entry.and_then(|entry| Ok((Proof::of(position, &entry), unpack::messages(entry)?))) {
                Ok(unpacked) => unpacked,
                Err(error) => {
                    tracing::warn!(topic = plan.topic, %error, "replay skipped an unreadable entry");
                    self.job.update_progress(|progress| progress.unreadable += 1);
                    return Ok(1);
                }
            };
        let count = messages.len() as u64;
        if self.senders.as_ref().is_some_and(|senders| senders.check(partition, &proof, messages.iter()).is_err()) {
            self.job.update_progress(|progress| progress.forged += count);
            return Ok(count);
        }
        let (mut matched, mut bytes, mut line) = (0, 0, Vec::new());
        for message in messages {
            line.clear();
            if encode_and_match(&mut line, plan, &message) {
                (matched, bytes) = (matched + 1, bytes + message.data.len() as u64);
                self.sink.write(&line, message).await?;
            }
        }
        self.job.update_progress(|progress| {
            progress.read += count;
            progress.events += matched;
            progress.bytes += bytes;
        });
        Ok(count)
    }
}

/// Writes `message` to `line` as NDJSON and returns whether it matches the plan's filter.
fn encode_and_match(line: &mut Vec<u8>, plan: &ReplayPlan, message: &Payload) -> bool {
    let attributes = Attributes::of(message);
    let (stream, seq) = attributes.position().unzip();
    ndjson::write(line, ndjson::EventOrigin { lane: plan.lane(), stream, seq: seq.unwrap_or(0) }, &attributes, message);
    let device = attributes.device(message);
    plan.filter.matches(FilterInput {
        lane: plan.lane(),
        gateway: stream.and_then(|stream| stream.split('.').next()),
        device: device.as_deref(),
        ty: attributes.ty,
        line,
    })
}

fn published_ms(entry: &Payload) -> i64 {
    i64::try_from(entry.metadata.publish_time).unwrap_or(i64::MAX)
}

/// Limits the average read rate. After a slow period, catches up on at most one second's worth of events.
struct RateLimiter {
    interval: Duration,
    due: Instant,
}

impl RateLimiter {
    fn new(rate: u32) -> Self {
        Self { interval: Duration::from_secs(1) / rate, due: Instant::now() }
    }

    async fn throttle(&mut self, count: u64) {
        let earliest = Instant::now().checked_sub(Duration::from_secs(1)).unwrap_or(self.due);
        self.due = self.due.max(earliest) + self.interval * u32::try_from(count).unwrap_or(u32::MAX);
        tokio::time::sleep_until(self.due).await;
    }
}

#[cfg(test)]
mod tests {
    use pulsar::message::proto::MessageMetadata;

    use super::super::request::ReplayRequest;
    use super::*;

    #[test]
    fn replay_filter_matches_device_given_only_as_message_key() {
        let metadata = MessageMetadata { partition_key: Some("dev-2".to_owned()), ..MessageMetadata::default() };
        let message = Payload { metadata, data: b"1".to_vec().into() };
        let is_wanted = |device: &str| {
            let order = ReplayRequest { device: Some(device.to_owned()), ..ReplayRequest::default() };
            encode_and_match(
                &mut Vec::new(),
                &crate::replay::request::plan(&order, "t", &["telemetry"]).unwrap(),
                &message,
            )
        };
        assert!(is_wanted("dev-2") && !is_wanted("dev-1"));
    }

    #[tokio::test(start_paused = true)]
    async fn replay_rate_limit_holds_without_bursts_after_idle_time() {
        let (mut pace, begun) = (RateLimiter::new(100), Instant::now());
        for _ in 0..10 {
            pace.throttle(50).await;
        }
        assert_eq!(begun.elapsed().as_millis(), 5000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let begun = Instant::now();
        for _ in 0..4 {
            pace.throttle(50).await;
        }
        assert_eq!(begun.elapsed().as_millis(), 1000, "a minute of silence gives no minute of haste");
    }
}
