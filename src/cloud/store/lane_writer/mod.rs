//! Writes one lane to one sink. Removes duplicates, commits events and checkpoint atomically, and then lets the
//! consumers acknowledge.
//!
//! Each writer has its own thread, so compression, disk and database never block other work. A database sink processes
//! one commit while the next one is being filled. After a failed commit, the next writer makes smaller ones
//! (`commit_limit`).

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::checkpoint::{Checkpoint, Position};
use super::commit_limit::CommitLimit;
use super::erasure::{Erasures, WriterGuard};
use super::lane_monitor::LaneMonitor;
use super::metrics::LaneMetrics;
use super::ndjson::{self, Attributes, EventOrigin};
use super::observer::{ObservedEvent, Observer, Observers};
use super::sinks::{CommitStats, Event, LaneSink, SinkError};
use tidegate_audit::{EventArrival, Summary, Verdict};
use tidegate_common::event::Timestamp;
use tidegate_common::sys::retention_clock::RetentionClock;
use tidegate_common::sys::watchdog::WatchedWork;
use tidegate_pulsar::names::RunStart;
use tidegate_pulsar::wire::Payload;
use tidegate_topics::EntryId;

/// Number of uncommitted bytes that forces a commit. Together with the data in flight, this bounds what is redelivered
/// after a crash.
const COMMIT_BYTES: u64 = 16 << 20;

/// Maximum number of bytes buffered for the next commit while the current one is in progress. It is large because each
/// commit costs the database a disk sync.
const BUSY_BYTES: u64 = 2 << 20;

/// Interval at which a writer checks that its sink is reachable, and reads the commits of other processes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Channel on which the writer publishes the last committed entry of a partition.
pub type Acks = Arc<watch::Sender<Option<EntryId>>>;

#[derive(Debug)]
pub struct ReceivedMessage {
    pub at: Position,
    /// Whether this is the last message of its entry.
    pub ends_entry: bool,
    pub payload: Payload,
}

/// Consecutive messages of one partition, passed from its consumer to the lane writer.
#[derive(Debug)]
pub struct MessageChunk {
    pub partition: u32,
    /// Canceled once the consumer has lost the partition, or must start again. The chunk is then dropped.
    pub claim: CancellationToken,
    /// Whether the topic was replaced, which invalidates the stored position of this partition.
    pub topic_replaced: bool,
    /// Channel that tells the Pulsar consumer which entries are stored and can be acknowledged.
    pub acks: Acks,
    pub messages: Vec<ReceivedMessage>,
    /// The last Pulsar entry in this chunk that yielded no messages, for example because it was unreadable. It must
    /// still be acknowledged.
    pub empty: Option<EntryId>,
}

/// Deduplicates the events of one lane and commits them to one sink.
pub struct LaneWriter {
    sink: Box<dyn LaneSink>,
    commit_after: Duration,
    checkpoint: Checkpoint,
    partitions: BTreeMap<u32, Partition>,
    /// Buffer for the current event as NDJSON, filled only if the sink or an observer needs it.
    line: Vec<u8>,
    raw_bytes: u64,
    stored: u64,
    /// Whether the next commit has a message that is no redelivery.
    advances: bool,
    has_committed: bool,
    limit: CommitLimit,
    dirty_since: Option<Instant>,
    pending_commit: Option<PendingCommit>,
    refreshed: Instant,
    monitor: LaneMonitor,
    metrics: LaneMetrics,
    observers: Observers,
    erasures: WriterGuard,
}

#[derive(Debug, Default)]
struct Partition {
    /// The newest fully processed Pulsar entry, to be acknowledged after the next commit.
    complete: Option<EntryId>,
    entries: u64,
    acks: Option<Acks>,
}

/// A commit in progress, with the acknowledgments and statistics to publish once it is durable.
struct PendingCommit {
    at: Instant,
    streams: Vec<(Box<str>, Summary)>,
    without_stream: u64,
    /// For each partition: the acknowledgment channel, the last entry in the commit, and the number of entries.
    entries: Vec<(Acks, EntryId, u64)>,
    raw_bytes: u64,
    events: u64,
    advances: bool,
}

impl LaneWriter {
    /// Creates a writer that resumes from the sink's stored checkpoint.
    pub fn new(
        sink: Box<dyn LaneSink>,
        checkpoint: Checkpoint,
        commit_after: Duration,
        monitor: LaneMonitor,
        metrics: LaneMetrics,
        observers: Observers,
        erasures: &Erasures,
    ) -> Self {
        monitor.revoke_claims(|_| true);
        monitor.requeue_uncommitted();
        monitor.clear_streams();
        let missing = monitor.update_streams(checkpoint.audit.summaries(), checkpoint.without_stream);
        metrics.missing.set(missing.try_into().unwrap_or(i64::MAX));
        Self {
            sink,
            commit_after,
            checkpoint,
            partitions: BTreeMap::new(),
            line: Vec::new(),
            raw_bytes: 0,
            stored: 0,
            advances: false,
            has_committed: false,
            limit: monitor.commit_limit(),
            dirty_since: None,
            pending_commit: None,
            refreshed: Instant::now(),
            erasures: erasures.register_writer(monitor.sink(), monitor.lane()),
            monitor,
            metrics,
            observers,
        }
    }

    /// Returns the last stored position of each partition.
    pub fn through(&self) -> &BTreeMap<u32, Position> {
        &self.checkpoint.through
    }

    /// Stores messages from `chunks` until all senders are dropped, then makes a final commit.
    pub fn run(
        mut self,
        chunks: &mut mpsc::Receiver<MessageChunk>,
        retention_clock: &RetentionClock,
        runtime: &Handle,
    ) -> Result<(), SinkError> {
        let work = WatchedWork::new(format!("writer of lane {}", self.monitor.lane()));
        self.follow_erasures()?;
        loop {
            let input = self.next(chunks, runtime)?;
            let is_last = matches!(input, WriterInput::End);
            // The watchdog covers only local sinks: an unresponsive database is no reason to restart this process.
            let _piece = self.sink.is_local().then(|| work.start());
            retention_clock.stamping(|| self.handle_input(input))?;
            if is_last {
                return Ok(());
            }
        }
    }

    fn handle_input(&mut self, input: WriterInput) -> Result<(), SinkError> {
        self.follow_erasures()?;
        match input {
            WriterInput::Chunk(chunk) => {
                self.handle_chunk(chunk)?;
                let is_busy = self.sink.is_busy();
                if !is_busy {
                    self.end_commit()?;
                }
                let may_grow = is_busy && self.raw_bytes < BUSY_BYTES;
                if !may_grow && (self.is_full() || self.due().is_some_and(|at| at <= Instant::now())) {
                    self.commit()?;
                }
            }
            WriterInput::Due => self.commit()?,
            // A reachable database with nothing uncommitted has recovered. A disk that was full proves its recovery
            // only by a commit. One without events counts once it is clear that none are waiting.
            WriterInput::Idle if (!self.sink.is_local() || self.has_committed) && self.dirty_since.is_none() => {
                self.refresh()?;
                self.monitor.clear_problem(self.monitor.sink());
            }
            WriterInput::Idle | WriterInput::Erasure => {}
            WriterInput::Reported => self.handle_reports(),
            WriterInput::End => {
                if self.dirty_since.is_some() {
                    self.commit()?;
                }
                return self.end_commit();
            }
        }
        if self.monitor.has_requests() {
            self.handle_requests()?;
        } else if self.dirty_since.is_none() && self.refreshed.elapsed() >= REFRESH_INTERVAL {
            self.refresh()?;
        }
        Ok(())
    }

    fn next(&mut self, chunks: &mut mpsc::Receiver<MessageChunk>, runtime: &Handle) -> Result<WriterInput, SinkError> {
        match chunks.try_recv() {
            Ok(chunk) => return Ok(WriterInput::Chunk(chunk)),
            Err(mpsc::error::TryRecvError::Disconnected) => return Ok(WriterInput::End),
            Err(mpsc::error::TryRecvError::Empty) => {}
        }
        if self.pending_commit.is_some() {
            let came = runtime.block_on(async {
                tokio::select! {
                    chunk = chunks.recv() => Some(chunk.map_or(WriterInput::End, WriterInput::Chunk)),
                    () = self.sink.wait_for_commit() => None,
                }
            });
            if let Some(next) = came {
                return Ok(next);
            }
            self.end_commit()?;
        }
        if self.is_full() {
            return Ok(WriterInput::Due);
        }
        let due = self.due();
        Ok(runtime.block_on(async {
            let is_due = async {
                match due {
                    None => std::future::pending().await,
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                }
            };
            tokio::select! {
                chunk = chunks.recv() => chunk.map_or(WriterInput::End, WriterInput::Chunk),
                () = is_due => WriterInput::Due,
                () = self.monitor.wait_for_report() => WriterInput::Reported,
                () = self.erasures.changed() => WriterInput::Erasure,
                () = tokio::time::sleep(REFRESH_INTERVAL) => WriterInput::Idle,
            }
        }))
    }

    fn is_full(&self) -> bool {
        self.raw_bytes >= COMMIT_BYTES || self.limit.is_reached(self.stored) || self.sink.is_full()
    }

    fn due(&self) -> Option<Instant> {
        let commit = self.dirty_since.map(|since| since + self.commit_after);
        commit.into_iter().chain(self.sink.due()).min()
    }

    /// After a new erasure, commits the events that it may cover, so that the sink's eraser finds them.
    fn follow_erasures(&mut self) -> Result<(), SinkError> {
        if !self.erasures.update() {
            return Ok(());
        }
        self.sink.close_log_soon()?;
        if self.due().is_some() {
            self.commit()?;
        }
        self.end_commit()?;
        self.erasures.settle();
        Ok(())
    }

    fn handle_reports(&mut self) {
        if self.monitor.apply_reports(&mut self.checkpoint.audit, self.sink.is_shared()) {
            self.dirty_since.get_or_insert_with(Instant::now);
        }
    }

    /// Answers claims and carries out actions, which both need the sink's latest state.
    fn handle_requests(&mut self) -> Result<(), SinkError> {
        if self.dirty_since.is_some() {
            self.commit()?;
        }
        self.refresh()?;
        self.monitor.grant_claims(&self.checkpoint.through);
        self.handle_reports();
        if self.monitor.apply_actions(&mut self.checkpoint.audit) { self.commit() } else { Ok(()) }
    }

    /// Reads the commits of other processes. No change may be waiting for a commit.
    fn refresh(&mut self) -> Result<(), SinkError> {
        self.end_commit()?;
        let before = self.checkpoint.through.clone();
        let streams = self.sink.refresh(&mut self.checkpoint)?;
        let Checkpoint { audit, without_stream, through } = &self.checkpoint;
        self.monitor.revoke_claims(|partition| through.get(&partition) != before.get(&partition));
        self.monitor.set_stored_elsewhere(through);
        let changed = streams.iter().filter_map(|name| Some((&**name, audit.summary(name)?)));
        let missing = self.monitor.update_streams(changed, *without_stream);
        self.metrics.missing.set(missing.try_into().unwrap_or(i64::MAX));
        self.refreshed = Instant::now();
        // A disk can still be read when it takes no more writes.
        if !self.sink.is_local() {
            self.monitor.prove();
        }
        Ok(())
    }

    fn handle_chunk(&mut self, chunk: MessageChunk) -> Result<(), SinkError> {
        if chunk.claim.is_cancelled() {
            return Ok(());
        }
        self.dirty_since.get_or_insert_with(Instant::now);
        self.metrics.received.inc_by(chunk.messages.len() as u64);
        let partition = self.partitions.entry(chunk.partition).or_default();
        partition.acks = Some(chunk.acks);
        if chunk.topic_replaced {
            self.checkpoint.through.remove(&chunk.partition);
            partition.complete = None;
        }
        for message in chunk.messages {
            if self.limit.is_reached(self.stored) {
                self.commit()?;
                self.dirty_since = Some(Instant::now());
            }
            let again = !message.at.is_after(self.checkpoint.through.get(&chunk.partition));
            self.handle(chunk.partition, &message, again)?;
            if !again {
                self.checkpoint.through.insert(chunk.partition, message.at);
                self.advances = true;
            }
            if message.ends_entry {
                let partition = self.partitions.entry(chunk.partition).or_default();
                partition.complete = partition.complete.max(Some(message.at.entry));
                partition.entries += u64::from(!again);
            }
        }
        let partition = self.partitions.entry(chunk.partition).or_default();
        partition.complete = partition.complete.max(chunk.empty);
        Ok(())
    }

    fn handle(&mut self, partition: u32, message: &ReceivedMessage, is_redelivery: bool) -> Result<(), SinkError> {
        let payload = &message.payload;
        let attributes = Attributes::of(payload);
        let position = attributes.position();
        match position {
            // A database deduplicates rows by Pulsar position. After a failover to a replica, it may lack rows that the
            // checkpoint covers.
            None if is_redelivery && self.sink.is_shared() => {}
            None if is_redelivery => {
                self.metrics.redelivered.inc();
                return Ok(());
            }
            None => self.checkpoint.without_stream += 1,
            Some((stream, seq)) => {
                // Clamp the producer's publish time to a range that every sink can store.
                let published = i64::try_from(payload.metadata.publish_time).unwrap_or(i64::MAX);
                let at_ms = Timestamp::from_unix_ms(published).unix_ms();
                if let Some(start) = attributes.run_start.and_then(RunStart::parse) {
                    self.checkpoint.audit.start(stream, start);
                }
                match self.checkpoint.audit.observe(stream, seq, EventArrival { partition, at_ms, is_redelivery }) {
                    Verdict::New => {}
                    // Detect the redelivery by its position, as for events without a stream.
                    Verdict::Unchecked if is_redelivery && !self.sink.is_shared() => {
                        self.metrics.redelivered.inc();
                        return Ok(());
                    }
                    Verdict::Unchecked => {}
                    Verdict::Duplicate => {
                        let counter = if is_redelivery { &self.metrics.redelivered } else { &self.metrics.duplicates };
                        counter.inc();
                        return Ok(());
                    }
                }
            }
        }
        if self.erasures.set.covers_message(&attributes, payload) {
            self.metrics.erased.inc();
            return Ok(());
        }
        self.store((partition, message.at), position, &attributes, payload)
    }

    fn store(
        &mut self,
        at: (u32, Position),
        position: Option<(&str, u64)>,
        attributes: &Attributes<'_>,
        payload: &Payload,
    ) -> Result<(), SinkError> {
        let (stream, seq) = position.unzip();
        let place = EventOrigin { lane: self.monitor.lane(), stream, seq: seq.unwrap_or(0) };
        self.line.clear();
        let is_observed = self.observers.needs_lines();
        let needs_line = is_observed || self.sink.needs_lines();
        let data_at = needs_line.then(|| ndjson::write(&mut self.line, place, attributes, payload));
        let line = data_at.filter(|_| is_observed).map(|data_at| (&self.line[..], data_at));
        self.observers.observe(&ObservedEvent { lane: self.monitor.lane(), stream, attributes, payload, line });
        self.raw_bytes += self.sink.add(&Event { at, place, attributes, payload, line: &self.line })?;
        self.stored += 1;
        Ok(())
    }

    /// Waits for the previous commit and starts the next one. With a synchronous sink, the commit is complete on
    /// return.
    fn commit(&mut self) -> Result<(), SinkError> {
        self.end_commit()?;
        let at = Instant::now();
        self.handle_reports();
        let committed = self.sink.commit(&self.checkpoint).inspect_err(|e| self.lower_limit(e, self.stored))?;
        let mut entries = Vec::new();
        for partition in self.partitions.values_mut() {
            if let (Some(entry), Some(acks)) = (partition.complete.take(), &partition.acks) {
                entries.push((acks.clone(), entry, take(&mut partition.entries)));
            }
        }
        let begun = PendingCommit {
            at,
            streams: self.checkpoint.audit.take_changed().map(|(name, summary)| (name.into(), summary)).collect(),
            without_stream: self.checkpoint.without_stream,
            entries,
            raw_bytes: take(&mut self.raw_bytes),
            events: take(&mut self.stored),
            advances: take(&mut self.advances),
        };
        self.dirty_since = None;
        match committed {
            Some(committed) => self.publish_commit(begun, committed),
            None => self.pending_commit = Some(begun),
        }
        Ok(())
    }

    fn end_commit(&mut self) -> Result<(), SinkError> {
        if let Some(begun) = self.pending_commit.take() {
            let committed = self.sink.finish_commit().inspect_err(|e| self.lower_limit(e, begun.events))?;
            self.publish_commit(begun, committed);
        }
        Ok(())
    }

    /// Makes the next writer split the `events` of a failed commit.
    fn lower_limit(&mut self, error: &SinkError, events: u64) {
        // A directory takes its events as a stream, so the size of a commit makes no difference there.
        if !error.is_overtaken() && !self.sink.is_local() {
            self.limit.record_failure(events);
            self.monitor.set_commit_limit(self.limit);
        }
    }

    /// Finishes a commit that is now durable: lets the consumers acknowledge its messages to Pulsar, and updates the
    /// status and metrics.
    fn publish_commit(&mut self, begun: PendingCommit, committed: CommitStats) {
        // Redeliveries alone must not raise the limit, or each attempt could fail before it reaches a new event.
        if begun.advances {
            self.limit.record_success(begun.events);
            self.monitor.set_commit_limit(self.limit);
            self.monitor.prove();
        }
        self.has_committed = true;
        let streams = begun.streams.iter().map(|(name, summary)| (&**name, summary.clone()));
        let missing = self.monitor.update_streams(streams, begun.without_stream);
        self.monitor.committed();
        for (acks, entry, entries) in begun.entries {
            acks.send_replace(Some(entry));
            self.metrics.acknowledged.inc_by(entries);
        }
        self.metrics.missing.set(missing.try_into().unwrap_or(i64::MAX));
        // Events that the sink already had count as redelivered, even though the checkpoint did not cover them.
        self.metrics.redelivered.inc_by(committed.duplicates);
        self.metrics.stored.inc_by(begun.events.saturating_sub(committed.duplicates));
        self.metrics.raw_bytes.inc_by(begun.raw_bytes);
        self.metrics.compressed_bytes.inc_by(committed.bytes);
        self.metrics.commit_seconds.observe(begun.at.elapsed().as_secs_f64());
        if committed.bytes > 0 || committed.files > 0 {
            self.monitor.clear_problem(self.monitor.sink());
        }
        if let Some(reason) = committed.rejected {
            self.metrics.refused.inc_by(reason.events);
            self.monitor.record_warning(reason.to_string());
        }
    }
}

enum WriterInput {
    Chunk(MessageChunk),
    Due,
    Idle,
    Reported,
    Erasure,
    End,
}

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
