//! Runs one replay: reads each partition in order, at a limited rate, up to the end of the requested range.
//!
//! A time range costs a read of the whole partition, and each entry is filtered by its own publish time. Those times
//! come from the producers' clocks, so they are in no order. The search by time of Pulsar 4.0.7 and of the embedded
//! broker assumes an order: one gateway whose clock is behind makes it skip the entries of all others.

use std::sync::Arc;
use std::time::Duration;

use tidegate_pulsar::wire::{EntryError, Payload};
use tokio::time::Instant;

use super::request::{RangeBound, ReplayPlan};
use super::target::Sink;
use super::{Progress, ReplayJob};
use crate::stream::FilterInput;
use tidegate_common::sys::backoff::Backoff;
use tidegate_pulsar::names;
use tidegate_store::erasure::{Erasures, UnknownErasuresError};
use tidegate_store::ndjson::{self, Attributes};
use tidegate_store::senders::{Proof, Senders};
use tidegate_topics::chunked::ChunkJoiner;
use tidegate_topics::{Cluster, EntryId, TopicError, TopicRange, unpack};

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
        "cannot write to the target topic: {0}; continue the replay from its reported position (all earlier events \
         were written)"
    )]
    Target(TopicError),
    #[error(transparent)]
    Erasures(#[from] UnknownErasuresError),
    #[error("the client closed the connection before the replay finished")]
    ClientClosed,
    #[error("an entry ID is only meaningful within one partition; specify the partition")]
    PartitionMissing,
    #[error("topic {topic} has no partition {index}: its partition count is {partitions}")]
    UnknownPartition { topic: String, index: u32, partitions: u32 },
}

/// Task that reads the range planned in `job` and writes the matching events to `sink`.
pub struct ReplayTask {
    pub job: Arc<ReplayJob>,
    pub cluster: Cluster,
    /// Set if the source is a lane, whose forged events are left out.
    pub senders: Option<Senders>,
    pub erasures: Erasures,
    pub sink: Sink,
}

/// Read position within one partition, kept across reconnects.
#[derive(Default)]
struct PartitionCursor {
    /// The last entry that was handled.
    last: Option<EntryId>,
    /// Last entry of the partition when it was first opened. Later entries are not replayed.
    end: Option<EntryId>,
    was_opened: bool,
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
        self.erasures.wait_until_known().await?;
        let has_entry_bound =
            matches!(plan.from, RangeBound::Position(_)) || matches!(plan.to, RangeBound::Position(_));
        let indexes = match (plan.partition, partitions) {
            (None, 0) => return self.replay_partition(plan.topic.clone()).await,
            (None, _) if has_entry_bound => return Err(ReplayError::PartitionMissing),
            (None, _) => 0..partitions,
            (Some(index), _) if index < partitions => index..index + 1,
            (Some(index), _) => {
                return Err(ReplayError::UnknownPartition { topic: plan.topic.clone(), index, partitions });
            }
        };
        for index in indexes {
            job.update_progress(|progress| {
                progress.partition = Some(index);
                progress.at = None;
            });
            self.replay_partition(names::partition(&plan.topic, index)).await?;
        }
        Ok(())
    }

    async fn replay_partition(&mut self, topic: String) -> Result<(), ReplayError> {
        let mut cursor = PartitionCursor { flushed: self.job.progress().clone(), ..PartitionCursor::default() };
        let mut backoff = Backoff::default();
        let mut tries = 0;
        let mut furthest = None;
        loop {
            let error = match self.run_session(&topic, &mut cursor).await {
                Ok(()) => return Ok(()),
                Err(ReplayError::Source(e)) if tries < RETRIES_MAX => e,
                Err(ReplayError::Target(e)) if tries < RETRIES_MAX && self.sink.is_retryable(&e) => {
                    self.sink.reopen();
                    // Events after the last flush may not have been stored, so write them again.
                    cursor.last = cursor.flushed.at;
                    self.job.update_progress(|progress| *progress = cursor.flushed.clone());
                    e
                }
                Err(e) => return Err(e),
            };
            tries = if cursor.last > furthest { 0 } else { tries + 1 };
            furthest = furthest.max(cursor.last);
            self.job.update_progress(|progress| progress.problem = Some(format!("{error}; retrying")));
            backoff.wait().await;
        }
    }

    /// Replays a partition over one connection.
    async fn run_session(&mut self, topic: &str, cursor: &mut PartitionCursor) -> Result<(), ReplayError> {
        let job = self.job.clone();
        let plan = &job.plan;
        let after = match plan.from {
            RangeBound::Position(entry_id) => cursor.last.max(Some(entry_id)),
            _ => cursor.last,
        };
        let mut range = TopicRange::open(&self.cluster, topic, after.into()).await.map_err(ReplayError::Source)?;
        if !cursor.was_opened {
            cursor.was_opened = true;
            cursor.end = range.end;
        }
        if let Some(senders) = self.senders.as_ref().filter(|senders| senders.is_joinable()) {
            senders.catch_up(Instant::now().into_std()).await.map_err(ReplayError::Source)?;
        }
        job.update_progress(|progress| progress.problem = None);
        let mut pace = RateLimiter::new(plan.rate);
        let mut flushed_at = Instant::now();
        let mut unflushed_events = 0;
        while cursor.last < cursor.end
            && let Some((entry_id, entry)) = range.next().await.map_err(ReplayError::Source)?
        {
            if Some(entry_id) <= after {
                continue;
            }
            if matches!(plan.to, RangeBound::Position(end) if entry_id > end) {
                break;
            }
            // A copy keeps the chunks, because the whole message is too large for a topic.
            let entry = match entry {
                Ok(entry) if !matches!(self.sink, Sink::Topic(_)) => cursor.joiner.join(entry_id, entry).map(Ok),
                other => Some(other),
            };
            cursor.joiner.forget_through(entry_id);
            let count = match entry {
                Some(entry) => self.handle_entry(plan, topic, entry_id, entry).await?,
                None => 0,
            };
            cursor.last = Some(entry_id);
            unflushed_events += count;
            if unflushed_events >= FLUSH_EVENTS || flushed_at.elapsed() > FLUSH_INTERVAL {
                self.flush(cursor).await?;
                flushed_at = Instant::now();
                unflushed_events = 0;
            }
            pace.throttle(count).await;
        }
        self.sink.flush().await?;
        job.update_progress(|progress| progress.at = cursor.last.or(progress.at));
        Ok(())
    }

    async fn flush(&mut self, cursor: &mut PartitionCursor) -> Result<(), ReplayError> {
        self.sink.flush().await?;
        self.job.update_progress(|progress| {
            progress.at = cursor.last;
            cursor.flushed = progress.clone();
        });
        Ok(())
    }

    /// Writes the matching messages of an entry to the sink, and returns how many count against the rate limit.
    async fn handle_entry(
        &mut self,
        plan: &ReplayPlan,
        partition: &str,
        position: EntryId,
        entry: Result<Payload, EntryError>,
    ) -> Result<u64, ReplayError> {
        if entry.as_ref().is_ok_and(|entry| !is_in_time_range(plan, entry) || unpack::is_probe(entry)) {
            // A skipped entry does not count against the rate limit.
            return Ok(0);
        }
        let (proof, messages) = match unpack_with_proof(position, entry) {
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
        let mut matched = 0;
        let mut bytes = 0;
        let mut line = Vec::new();
        let erased = self.erasures.current();
        for message in messages {
            line.clear();
            if encode_and_match(&mut line, plan, &message) && !erased.covers_line(&line) {
                matched += 1;
                bytes += message.data.len() as u64;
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

fn is_in_time_range(plan: &ReplayPlan, entry: &Payload) -> bool {
    let published_ms = i64::try_from(entry.metadata.publish_time).unwrap_or(i64::MAX);
    let is_early = matches!(plan.from, RangeBound::Time(from_ms) if published_ms < from_ms);
    let is_late = matches!(plan.to, RangeBound::Time(to_ms) if published_ms >= to_ms);
    !is_early && !is_late
}

/// Returns the proof of an entry's sender, and its messages.
fn unpack_with_proof(
    position: EntryId,
    entry: Result<Payload, EntryError>,
) -> Result<(Proof, Vec<Payload>), EntryError> {
    let entry = entry?;
    let proof = Proof::of(position, &entry);
    Ok((proof, unpack::messages(entry)?))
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

    use super::super::request::{self, ReplayRequest};
    use super::*;

    #[test]
    fn replay_filter_matches_device_given_only_as_message_key() {
        let metadata = MessageMetadata { partition_key: Some("dev-2".to_owned()), ..MessageMetadata::default() };
        let message = Payload { metadata, data: b"1".to_vec().into() };
        let is_wanted = |device: &str| {
            let request = ReplayRequest { device: Some(device.to_owned()), ..ReplayRequest::default() };
            let plan = request::plan(&request, "t", &["telemetry".into()]).unwrap();
            encode_and_match(&mut Vec::new(), &plan, &message)
        };
        assert!(is_wanted("dev-2") && !is_wanted("dev-1"));
    }

    #[tokio::test(start_paused = true)]
    async fn replay_rate_limit_holds_without_bursts_after_idle_time() {
        let mut pace = RateLimiter::new(100);
        let begun = Instant::now();
        for _ in 0..10 {
            pace.throttle(50).await;
        }
        assert_eq!(begun.elapsed().as_millis(), 5000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let begun = Instant::now();
        for _ in 0..4 {
            pace.throttle(50).await;
        }
        assert_eq!(begun.elapsed().as_millis(), 1000, "an idle minute allows a burst of only one second");
    }
}
