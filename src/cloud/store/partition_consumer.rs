//! Consumes one partition of a lane's topic in order, and acknowledges entries once the lane writer has committed them.
//!
//! The design follows from this behavior of Pulsar 4.0.7:
//! - Acknowledging one message of a batch acknowledges the whole entry. So only whole entries are acknowledged, after
//!   all their messages are on disk. Acknowledgments are cumulative, which a Failover subscription allows.
//! - With several consumers on a Failover subscription, the broker divides the partitions among those with the lowest
//!   priority level, in the order of their names. Processes that share a sink have the same level.
//! - After a reconnect, the broker redelivers unacknowledged messages while earlier copies may still be queued here.
//!   The lane writer removes the duplicates.
//! - The broker may skip messages (see [`ContiguityTracker`]). Skipped messages at the end of the topic leave no trace,
//!   so an idle consumer requests redelivery of everything unacknowledged.
//! - The broker accepts any payload from a client with write access to the topic. Unreadable entries are skipped
//!   immediately.
//!
//! The sink's checkpoint decides where reading continues, not the subscription, because either the sink or the broker
//! may have been restored from a backup.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pulsar::message::proto::command_subscribe::InitialPosition;
use pulsar::message::proto::{CommandSubscribe, KeyValue};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::checkpoint::{Position, fingerprint};
use super::contiguity::ContiguityTracker;
use super::dead_letters::DeadLetters;
use super::erasure::{Erasures, UnknownErasuresError};
use super::gap_reader::{self, GapReader};
use super::lane::PARTITION_PART;
use super::lane_monitor::LaneMonitor;
use super::lane_writer::{Acks, MessageChunk, ReceivedMessage};
use super::metrics::LaneMetrics;
use super::senders::{Forgery, Proof, Senders, UNTAGGED};
use super::sinks;
use tidegate_cloud_config::Pulsar;
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::random;
use tidegate_config::EPISODES_LANE;
use tidegate_pulsar::wire::{EntryError, Payload};
use tidegate_topics::chunked::ChunkJoiner;
use tidegate_topics::{
    Cluster, Consumer, ConsumerDriver, EntryId, RawEntry, TopicError, UNNAMED, failover, unacknowledged, unpack,
};

/// Number of messages that the consumer prefetches per partition (Pulsar flow permits). It covers two gateway batches,
/// so one can arrive while the other is unpacked.
const PERMITS: u32 = 2000;

/// Approximate maximum number of messages that a consumer passes to the sink's writer in one chunk. [`CHUNK_BYTES`]
/// limits the size. A Pulsar entry is never split.
const CHUNK_MESSAGES: usize = 500;
const CHUNK_BYTES: usize = 1 << 20;

/// Idle time after which a consumer asks Pulsar for redelivery, in case the broker skipped the newest messages without
/// delivering them.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time limit for the broker to confirm that a consumer is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time to wait at shutdown for the sink's final commit, so that its messages can still be acknowledged.
const FINAL_COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether a lane is consumed for storage or only for the live stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Consumes events for storage, starting at the sink's checkpoint.
    Store,
    /// Like `Store`, but other processes write to the same sink. A consumer that becomes active therefore *claims* its
    /// partition, and learns the stored position from the lane writer.
    ///
    /// The value is the Pulsar priority level. The consumers with the lowest level become active.
    Share(i32),
    /// Feeds the live stream with new events, using a non-durable subscription.
    LiveStream,
}

impl Purpose {
    pub fn of(sink: &tidegate_cloud_config::Sink) -> Self {
        if sinks::is_shared(sink) { Self::Share(0) } else { Self::Store }
    }
}

/// Settings and handles shared by the consumers of all partitions of a lane.
#[derive(Clone)]
pub struct LaneContext {
    pub pulsar: Pulsar,
    pub purpose: Purpose,
    /// The name of this process's consumers, which is the same for all partitions.
    pub consumer_name: String,
    pub topic: String,
    pub monitor: LaneMonitor,
    pub metrics: LaneMetrics,
    pub senders: Senders,
    pub erasures: Erasures,
    /// Set for only one sink, so that a forged event is copied once.
    pub dead_letters: Option<DeadLetters>,
    /// Canceled when the process shuts down.
    pub stopping: CancellationToken,
    /// Canceled when the lane writer fails.
    pub writer_failed: CancellationToken,
}

#[derive(Debug, thiserror::Error)]
enum ConsumeError {
    #[error("cannot subscribe to {topic} as {subscription}: {reason}")]
    Subscribe { topic: String, subscription: String, reason: String },
    #[error("cannot read the topic from the position of the sink: {0}")]
    Gap(#[from] TopicError),
    #[error("cannot read topic {topic} up to entry {}:{}: the broker delivered that entry, but now reports that the \
         topic ends before it", to.ledger, to.entry)]
    TopicTooShort { topic: String, to: EntryId },
    #[error("cannot read the keys with which the senders of events are checked: {0}")]
    Keys(TopicError),
    #[error(transparent)]
    Erasures(#[from] UnknownErasuresError),
    #[error("the subscription to {topic} was interrupted: {reason}")]
    Broken { topic: String, reason: String },
    /// The task that writes to the sink has failed. It logs the cause itself, so consumers exit silently.
    #[error("the thread that writes events to the sink has failed")]
    WriterFailed,
}

/// Consumes partition `index` into `chunks` until the process stops or the lane writer fails. Messages up to `through`
/// are already stored.
pub async fn consume_partition(
    lane: LaneContext,
    index: u32,
    through: Option<Position>,
    chunks: mpsc::Sender<MessageChunk>,
) {
    let mut reader = PartitionConsumer::new(lane, index, through, chunks);
    let part = format!("{PARTITION_PART} {index}");
    let mut backoff = Backoff::default();
    let writer_failed = reader.lane.writer_failed.clone();
    loop {
        let ended = tokio::select! {
            ended = Box::pin(reader.session(&mut backoff)) => ended,
            () = writer_failed.cancelled() => Err(ConsumeError::WriterFailed),
        };
        // At shutdown, the writer still stores the chunks that it has.
        if ended.is_err() {
            reader.release();
        }
        reader.lane.monitor.set_connected(index, false);
        match ended {
            Ok(()) | Err(ConsumeError::WriterFailed) => return,
            Err(e) => {
                reader.lane.monitor.set_problem(&part, format!("{e}; retrying"));
                reader.lane.metrics.restarts.inc();
                let wait = backoff.after_failure(random::bits());
                tokio::select! {
                    () = reader.lane.stopping.cancelled() => return,
                    () = reader.lane.writer_failed.cancelled() => return,
                    () = tokio::time::sleep(wait) => {}
                }
            }
        }
    }
}

struct PartitionConsumer {
    lane: LaneContext,
    index: u32,
    topic: String,
    /// Canceled while this consumer must not pass entries on. That happens only with a shared sink.
    claim: CancellationToken,
    chunks: Option<mpsc::Sender<MessageChunk>>,
    /// Channel on which the lane writer reports the entries to acknowledge. Cloned into every chunk, and dropped at
    /// shutdown so that it closes when the writer is done.
    acks: Option<Acks>,
    stored: watch::Receiver<Option<EntryId>>,
    /// The last message that the sink has stored or the lane writer has received.
    through: Option<Position>,
    contiguity: ContiguityTracker,
    /// Set when the topic no longer has the entry of `through`. Cleared once the lane writer has been told to discard
    /// its stored position.
    topic_replaced: bool,
    /// The probe that proves the sink once it is committed.
    probe: Option<EntryId>,
    joiner: ChunkJoiner,
    /// Throttles the log lines about unreadable entries, whose number is unbounded.
    unreadable: LogThrottle,
    forged: LogThrottle,
}

#[derive(Default)]
struct ChunkBuilder {
    messages: Vec<ReceivedMessage>,
    bytes: usize,
    /// The last Pulsar entry that yielded no messages, for example because it was unreadable. It must still be
    /// acknowledged.
    empty: Option<EntryId>,
    /// The entries that failed the first check of their sender, each with its range in `messages`.
    suspects: Vec<(Proof, Range<usize>)>,
    /// A time at which all entries were already in the topic, if that is earlier than now.
    stored_by: Option<Instant>,
}

impl PartitionConsumer {
    fn new(lane: LaneContext, index: u32, through: Option<Position>, chunks: mpsc::Sender<MessageChunk>) -> Self {
        let (acks, stored) = watch::channel(None);
        let topic = tidegate_pulsar::names::partition(&lane.topic, index);
        let chunks = Some(chunks);
        let acks = Some(Arc::new(acks));
        let consumer = Self {
            lane,
            index,
            topic,
            claim: CancellationToken::new(),
            chunks,
            acks,
            stored,
            through,
            contiguity: ContiguityTracker::new(through),
            topic_replaced: false,
            probe: None,
            joiner: ChunkJoiner::default(),
            unreadable: LogThrottle::default(),
            forged: LogThrottle::default(),
        };
        consumer.release();
        consumer
    }

    fn is_sharing(&self) -> bool {
        matches!(self.lane.purpose, Purpose::Share(_))
    }

    fn release(&self) {
        if self.is_sharing() {
            self.claim.cancel();
        }
    }

    /// Subscribes and consumes until the process stops or an error occurs.
    async fn session(&mut self, backoff: &mut Backoff) -> Result<(), ConsumeError> {
        let stopping = self.lane.stopping.clone();
        let (mut consumer, driver) = tokio::select! {
            subscribed = self.subscribe() => subscribed?,
            () = stopping.cancelled() => return Ok(()),
        };
        self.lane.monitor.set_connected(self.index, true);
        self.lane.monitor.clear_problem(&format!("{PARTITION_PART} {}", self.index));
        let topic = self.topic.clone();
        let work = async {
            // Nothing may be acknowledged before this check, not even at shutdown.
            let Some(checked) = stopping.run_until_cancelled(Box::pin(self.rewind())).await else { return Ok(()) };
            checked?;
            self.read(&mut consumer, backoff).await?;
            self.finish(&mut consumer).await;
            Ok::<(), ConsumeError>(())
        };
        tokio::select! {
            done = work => done,
            ended = driver.run() => ended.map_err(|e| ConsumeError::Broken { topic, reason: e.to_string() }),
        }
    }

    async fn subscribe(&self) -> Result<(Consumer, ConsumerDriver), ConsumeError> {
        let subscribe = match self.lane.purpose {
            Purpose::Store => failover(&self.lane.pulsar.subscription, "tidegate"),
            Purpose::Share(priority) => CommandSubscribe {
                priority_level: Some(priority),
                consumer_name: Some(self.lane.consumer_name.clone()),
                ..failover(&self.lane.pulsar.subscription, "tidegate")
            },
            Purpose::LiveStream => CommandSubscribe {
                durable: Some(false),
                initial_position: Some(InitialPosition::Latest as i32),
                ..failover(&format!("tidegate-show-{}", random::hex16()), "tidegate")
            },
        };
        let subscription = subscribe.subscription.clone();
        let subscribed =
            async { Consumer::open(&Cluster::of(&self.lane.pulsar)?, &self.topic, subscribe, PERMITS).await };
        subscribed.await.map_err(|e| ConsumeError::Subscribe {
            topic: self.topic.clone(),
            subscription,
            reason: e.to_string(),
        })
    }

    async fn read(&mut self, consumer: &mut Consumer, backoff: &mut Backoff) -> Result<(), ConsumeError> {
        let stopping = self.lane.stopping.clone();
        let mut is_active = consumer.is_active.clone();
        let mut waited = Duration::ZERO;
        // The former consumer may still acknowledge entries that the broker has not yet sent to this one.
        let mut is_newly_served = false;
        let mut is_served = false;
        let mut has_read = false;
        self.lane.monitor.set_elsewhere(self.index, self.is_sharing());
        loop {
            self.expire_chunks(std::mem::take(&mut waited), consumer).await;
            let since = Instant::now();
            let claim = self.claim.clone();
            let next = async {
                let came = timeout(IDLE_TIMEOUT, consumer.next()).await;
                waited = since.elapsed().min(IDLE_TIMEOUT);
                came
            };
            tokio::select! {
                biased;
                () = stopping.cancelled() => return Ok(()),
                Ok(()) = self.stored.changed() => self.acknowledge(consumer).await,
                Ok(()) = is_active.changed() => {
                    self.release();
                    is_served = self.note_served(*is_active.borrow_and_update());
                    is_newly_served = is_served;
                    if is_served {
                        stopping.run_until_cancelled(Box::pin(self.take_over(consumer, has_read))).await.transpose()?;
                    }
                }
                () = claim.cancelled(), if is_served => {
                    is_newly_served = true;
                    stopping.run_until_cancelled(Box::pin(self.take_over(consumer, has_read))).await.transpose()?;
                }
                came = next => match came {
                    Err(_) => if self.is_storing() {
                        if self.note_served(*is_active.borrow()) && std::mem::take(&mut is_newly_served) {
                            stopping.run_until_cancelled(Box::pin(self.catch_up(consumer))).await.transpose()?;
                        }
                        consumer.redeliver().await;
                    },
                    // The connection has closed, and its driver returns the error.
                    Ok(None) => std::future::pending().await,
                    // The entry was on its way when the broker chose another consumer, which gets it too.
                    Ok(Some(_)) if claim.is_cancelled() => has_read = true,
                    Ok(Some(came)) => {
                        has_read = true;
                        let (gathered, ahead) = self.gather(came, consumer);
                        self.send(gathered, consumer).await?;
                        if let Some(ahead) = ahead {
                            // At shutdown the rest of the gap is left unread, and Pulsar redelivers it.
                            let closing = Box::pin(self.close_gap(ahead, consumer));
                            stopping.run_until_cancelled(closing).await.transpose()?;
                        }
                        backoff.reset();
                    }
                },
            }
        }
    }

    /// Tells the monitor whether the broker serves this consumer, and returns that.
    fn note_served(&self, is_served: bool) -> bool {
        self.lane.monitor.set_elsewhere(self.index, self.is_sharing() && !is_served);
        is_served
    }

    /// Returns `false` for the live stream, where gaps do not matter.
    fn is_storing(&self) -> bool {
        self.lane.purpose != Purpose::LiveStream
    }

    /// Continues after the last message that the lane writer has. If the topic no longer has that message, its
    /// IDs may have been reused, so the whole topic is read.
    async fn rewind(&mut self) -> Result<(), ConsumeError> {
        self.lane.senders.wait_until_loaded().await.map_err(ConsumeError::Keys)?;
        self.lane.erasures.wait_until_known().await?;
        if let Some(through) = self.through.filter(|_| self.is_storing() && !self.claim.is_cancelled())
            && !gap_reader::contains(&Cluster::of(&self.lane.pulsar)?, &self.topic, through).await?
        {
            tracing::info!(
                topic = self.topic,
                "the last stored entry has expired, or the broker was restored or replaced; reading the topic from its \
                 beginning"
            );
            self.restart_after(None, true);
        }
        if let Some(through) = self.through {
            self.lane.monitor.set_stored(self.index, through.entry);
        }
        self.contiguity = ContiguityTracker::new(self.through);
        Ok(())
    }

    fn restart_after(&mut self, through: Option<Position>, topic_replaced: bool) {
        // Commits of earlier messages must not acknowledge the entries that have their IDs now.
        let (acks, stored) = watch::channel(None);
        self.acks = Some(Arc::new(acks));
        self.stored = stored;
        self.through = through;
        self.topic_replaced = topic_replaced;
        self.probe = None;
        self.joiner = ChunkJoiner::default();
    }

    /// Continues after the stored position, which another process may have moved. `has_read` says that the broker has
    /// already sent entries to this consumer, which the sink may lack.
    async fn take_over(&mut self, consumer: &mut Consumer, has_read: bool) -> Result<(), ConsumeError> {
        if self.is_sharing() {
            self.claim = CancellationToken::new();
            let through = self.lane.monitor.claim(self.index, self.claim.clone()).await;
            self.restart_after(through.map_err(|_| ConsumeError::WriterFailed)?, false);
            self.rewind().await?;
            if has_read {
                consumer.redeliver().await;
            }
        }
        self.catch_up(consumer).await
    }

    /// Reads the acknowledged entries that the sink lacks. An idle lane has no later entry that would reveal the gap.
    async fn catch_up(&mut self, consumer: &mut Consumer) -> Result<(), ConsumeError> {
        if self.is_storing() {
            let pulsar = &self.lane.pulsar;
            let to = unacknowledged(&Cluster::of(pulsar)?, &self.topic, &pulsar.subscription).await?;
            self.read_gap(self.contiguity.next()..to.unwrap_or(UNNAMED), consumer).await?;
        }
        Ok(())
    }

    /// Sends a chunk to the lane writer. Keeps acknowledging while it waits, because the writer can be slow.
    async fn send(&mut self, mut gathered: ChunkBuilder, consumer: &mut Consumer) -> Result<(), ConsumeError> {
        if !gathered.suspects.is_empty() {
            Box::pin(self.remove_forged(&mut gathered)).await?;
        }
        let ChunkBuilder { messages, empty, .. } = gathered;
        if messages.is_empty() && empty.is_none() {
            return Ok(());
        }
        let (chunks, acks) = self.chunks.clone().zip(self.acks.clone()).ok_or(ConsumeError::WriterFailed)?;
        let mut through = self.through;
        for message in &messages {
            through = if message.at.is_after(through.as_ref()) { Some(message.at) } else { through };
        }
        let partition = self.index;
        let claim = self.claim.clone();
        let topic_replaced = self.topic_replaced;
        let chunk = MessageChunk { partition, claim, topic_replaced, acks, messages, empty };
        let mut sent = std::pin::pin!(chunks.send(chunk));
        loop {
            tokio::select! {
                biased;
                Ok(()) = self.stored.changed() => self.acknowledge(consumer).await,
                sent = &mut sent => {
                    self.through = through;
                    self.topic_replaced &= sent.is_err();
                    return sent.map_err(|_| ConsumeError::WriterFailed);
                }
            }
        }
    }

    /// Checks the suspects again with current keys, and dead-letters those that still fail.
    async fn remove_forged(&self, gathered: &mut ChunkBuilder) -> Result<(), ConsumeError> {
        let senders = &self.lane.senders;
        senders.catch_up(gathered.stored_by.unwrap_or_else(Instant::now)).await.map_err(ConsumeError::Keys)?;
        let mut removed = 0;
        for (proof, range) in std::mem::take(&mut gathered.suspects) {
            let range = range.start - removed..range.end - removed;
            let payloads = gathered.messages[range.clone()].iter().map(|message| &message.payload);
            if let Err(forgery) = senders.check(&self.topic, &proof, payloads.clone()) {
                removed += range.len();
                gathered.empty = gathered.empty.max(Some(proof.position));
                let messages = gathered.messages.drain(range).map(|message| message.payload).collect();
                self.report_forged(proof.position, forgery, messages);
            } else if self.is_untagged_episode(&proof, payloads) {
                for message in &mut gathered.messages[range] {
                    message.payload.metadata.properties.push(KeyValue { key: UNTAGGED.into(), value: "1".into() });
                }
            }
        }
        Ok(())
    }

    /// Such events are stored with a mark, because their gateway may have joined by the time that alerts read them.
    fn is_untagged_episode<'m>(&self, proof: &Proof, messages: impl Iterator<Item = &'m Payload>) -> bool {
        let senders = &self.lane.senders;
        **self.lane.monitor.lane() == *EPISODES_LANE && senders.is_joinable() && !senders.is_tagged(proof, messages)
    }

    fn report_forged(&self, EntryId { ledger, entry }: EntryId, forgery: Forgery, messages: Vec<Payload>) {
        let (Forgery { gateway, reason }, events) = (&forgery, messages.len() as u64);
        if self.forged.should_log(&format!("{gateway} {}", reason.code())) {
            let topic = &self.topic;
            let code = reason.code();
            let advice = reason.advice();
            tracing::error!(
                topic,
                ledger,
                entry,
                gateway,
                reason = code,
                events,
                "dead-lettered events, because {advice}"
            );
        }
        if let Some(dead_letters) = &self.lane.dead_letters {
            dead_letters.add(messages, *reason);
        }
        self.lane.metrics.forged.inc_by(events);
        self.lane.monitor.count_forged(forgery, events);
    }

    /// Fetches the Pulsar entries that the broker skipped before `ahead`. Sends them to the sink's writer, followed by
    /// `ahead`.
    async fn close_gap(&mut self, ahead: RawEntry, consumer: &mut Consumer) -> Result<(), ConsumeError> {
        let (to, payload) = ahead;
        if !self.read_gap(self.contiguity.next()..to, consumer).await? {
            return Err(ConsumeError::TopicTooShort { topic: self.topic.clone(), to });
        }
        self.send_entry((to, payload), Instant::now(), consumer).await.map(drop)
    }

    /// Sends the entries in `range` to the lane writer. Returns `false` if the topic ends within the range.
    async fn read_gap(&mut self, range: Range<EntryId>, consumer: &mut Consumer) -> Result<bool, ConsumeError> {
        let EntryId { ledger, entry } = range.start;
        let mut gap = GapReader::open(&self.lane.pulsar, &self.topic, range).await?;
        let mut count = 0;
        let opened = Instant::now();
        while let Some(entry) = gap.next().await? {
            if !*consumer.is_active.borrow() {
                self.release();
            }
            // Whoever claims the partition next reads the rest.
            if self.claim.is_cancelled() {
                return Ok(true);
            }
            count += self.send_entry(entry, opened, consumer).await?;
        }
        if count > 0 {
            tracing::info!(
                topic = self.topic,
                ledger,
                entry,
                count,
                "recovered messages that the broker had skipped during delivery, or that a restored sink lacked"
            );
        }
        Ok(gap.is_finished())
    }

    /// Sends the next entry of the topic to the lane writer, and returns its number of messages.
    async fn send_entry(
        &mut self,
        (entry, payload): RawEntry,
        stored_by: Instant,
        consumer: &mut Consumer,
    ) -> Result<usize, ConsumeError> {
        let mut gathered = ChunkBuilder { stored_by: Some(stored_by), ..ChunkBuilder::default() };
        self.unpack_entry(entry, payload, &mut gathered);
        self.contiguity.advance(entry);
        let count = gathered.messages.len();
        self.send(gathered, consumer).await.map(|()| count)
    }

    /// Builds a chunk from `first` and any further Pulsar entries that have already arrived. Stops at a possible gap,
    /// and returns the entry after the gap separately.
    fn gather(&mut self, first: RawEntry, consumer: &mut Consumer) -> (ChunkBuilder, Option<RawEntry>) {
        let mut gathered = ChunkBuilder::default();
        let mut next = Some(first);
        while let Some((entry, payload)) = next {
            if self.is_storing() && !self.contiguity.accepts(entry) {
                return (gathered, Some((entry, payload)));
            }
            self.unpack_entry(entry, payload, &mut gathered);
            let is_enough = gathered.messages.len() >= CHUNK_MESSAGES || gathered.bytes >= CHUNK_BYTES;
            next = if is_enough { None } else { consumer.try_next() };
        }
        (gathered, None)
    }

    /// Adds the messages of an entry to the chunk. An unreadable entry is logged and skipped, because endless
    /// redelivery would block the lane.
    fn unpack_entry(&mut self, entry: EntryId, payload: Result<Payload, EntryError>, gathered: &mut ChunkBuilder) {
        if let Some(id) = payload.as_ref().ok().and_then(unpack::probe_id) {
            if self.lane.monitor.is_expected_probe(id) {
                self.probe.get_or_insert(entry);
            }
            gathered.empty = Some(entry);
            return;
        }
        let mut at = Position::new(entry, 0, payload.as_ref().map_or(0, fingerprint));
        let Some(payload) = payload.map(|payload| self.joiner.join(entry, payload)).transpose() else {
            gathered.empty = Some(entry);
            return;
        };
        at.resume = at.resume.min(self.joiner.first_incomplete().unwrap_or(UNNAMED));
        if !self.is_storing() {
            self.joiner.forget_through(entry);
        }
        let reason = match payload.and_then(|payload| Ok((Proof::of(entry, &payload), unpack::messages(payload)?))) {
            Ok((proof, messages)) if !messages.is_empty() => {
                let is_suspect = self.lane.senders.check(&self.topic, &proof, messages.iter()).is_err();
                if is_suspect || self.is_untagged_episode(&proof, messages.iter()) {
                    let start = gathered.messages.len();
                    gathered.suspects.push((proof, start..start + messages.len()));
                }
                gathered.bytes += messages.iter().map(|message| message.data.len()).sum::<usize>();
                gathered.messages.extend(in_order(at, messages));
                return;
            }
            Ok(_) => "the batch has no messages".to_owned(),
            Err(error) => error.to_string(),
        };
        gathered.empty = Some(entry);
        self.report_unreadable(entry, &reason);
    }

    /// Discards chunked messages whose remaining chunks did not arrive in time. Then sends any acknowledgment that
    /// those messages were blocking.
    async fn expire_chunks(&mut self, waited: Duration, consumer: &mut Consumer) {
        for first in self.joiner.expire(waited) {
            self.report_unreadable(first, "the producer did not send the remaining chunks of this message");
            self.acknowledge(consumer).await;
        }
    }

    fn report_unreadable(&self, entry: EntryId, reason: &str) {
        self.lane.metrics.undecodable.inc();
        if self.unreadable.should_log(reason) {
            let EntryId { ledger, entry } = entry;
            tracing::error!(
                topic = self.topic,
                ledger,
                entry,
                why = reason,
                "skipping an unreadable entry of the topic"
            );
        }
    }

    async fn acknowledge(&mut self, consumer: &mut Consumer) {
        let stored = *self.stored.borrow_and_update();
        if let Some(entry) = stored {
            let monitor = &self.lane.monitor;
            monitor.set_stored(self.index, entry);
            if self.probe.take_if(|probe| *probe <= entry).is_some() {
                monitor.prove();
                // Whatever has failed came before the probe, and is stored now.
                monitor.clear_problem(monitor.sink());
            }
        }
        if let Some(entry) = stored.filter(|entry| self.joiner.may_acknowledge(*entry)) {
            consumer.acknowledge(entry).await;
        }
    }

    /// Waits for the lane writer's final commit, acknowledges it, and closes the consumer.
    async fn finish(&mut self, consumer: &mut Consumer) {
        self.chunks = None;
        self.acks = None;
        let acknowledged = timeout(FINAL_COMMIT_TIMEOUT, async {
            while self.stored.changed().await.is_ok() {
                self.acknowledge(consumer).await;
            }
        });
        if acknowledged.await.is_err() {
            tracing::warn!(
                topic = self.topic,
                "timed out writing the last events to the sink during shutdown; the broker will redeliver them"
            );
        }
        if timeout(CLOSE_TIMEOUT, consumer.close()).await.is_err() {
            tracing::info!(topic = self.topic, "timed out waiting for the broker to close the consumer");
        }
    }
}

fn in_order(first: Position, messages: Vec<Payload>) -> impl Iterator<Item = ReceivedMessage> {
    let last = messages.len().saturating_sub(1);
    let received = move |(index, payload)| {
        let ends_entry = index as usize == last;
        // A commit can end within an entry, whose rest must then be read again.
        let resume = if ends_entry { first.resume } else { first.resume.min(first.entry) };
        ReceivedMessage { at: Position { index, resume, ..first }, ends_entry, payload }
    };
    (0..).zip(messages).map(received)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reader_resumes_within_an_entry_that_is_stored_in_part() {
        let entry = EntryId { ledger: 7, entry: 3 };
        let message = || Payload { metadata: Default::default(), data: Default::default() };
        let messages = in_order(Position::new(entry, 0, 0), vec![message(), message()]);
        let next: Vec<_> = messages.map(|message| ContiguityTracker::new(Some(message.at)).next().entry).collect();
        assert_eq!(next, [3, 4]);
    }
}
