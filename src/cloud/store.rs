//! Writes one lane to one sink. Removes duplicates, commits events and checkpoint atomically, and then lets the
//! consumers acknowledge.
//!
//! Each writer has its own thread, so compression, disk and database never block other work. A database sink processes
//! one commit while the next one is being filled.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tidegate_pulsar::wire::Payload;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

use super::account::Account;
use super::audit::{Arrival, Summary, Verdict};
use super::board::LaneBoard;
use super::line::{self, Attributes, Place};
use super::meters::Meters;
use super::sinks::{Committed, Event, LaneSink, SinkError};
use super::stream::{LINE_BYTES_MAX, Live, LiveEvent};
use tidegate_common::event::Timestamp;
use tidegate_common::observe::spans::{self, Span, Subject};
use tidegate_common::sys::pulse::Work;

/// Number of uncommitted bytes that forces a commit. Together with the data in flight, this bounds what is redelivered
/// after a crash.
const COMMIT_BYTES: u64 = 16 << 20;

/// Size to which the next commit may grow while one is in progress, before the writer waits. Small batches would leave
/// the database waiting for its disk.
const BUSY_BYTES: u64 = 2 << 20;

/// Interval at which an idle writer checks that its sink is reachable and that it still owns the lane.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// Position of a message in its partition, ordered as in the topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub entry: Entry,
    /// Index of the message within its entry.
    pub index: u32,
}

/// ID of a Pulsar entry, which holds one message or one batch and is acknowledged as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    /// BookKeeper ledger ID.
    pub ledger: u64,
    /// Entry ID within the ledger.
    pub entry: u64,
}

/// Channel on which the writer publishes the last committed entry of a partition.
pub type Acks = Arc<watch::Sender<Option<Entry>>>;

#[derive(Debug)]
pub struct Received {
    pub at: Position,
    /// Whether this is the last message of its entry.
    pub ends_entry: bool,
    pub payload: Payload,
}

/// Consecutive messages of one partition, passed from its consumer to the lane writer.
#[derive(Debug)]
pub struct Chunk {
    pub partition: u32,
    /// Whether the topic was replaced, which invalidates the stored position of this partition.
    pub anew: bool,
    /// Channel for telling the partition's consumer what it may acknowledge.
    pub acks: Acks,
    pub messages: Vec<Received>,
    /// The last entry in this chunk that has no storable message.
    pub empty: Option<Entry>,
}

/// Deduplicates the events of one lane and commits them to one sink.
pub struct Store {
    sink: Box<dyn LaneSink>,
    commit_after: Duration,
    account: Account,
    partitions: BTreeMap<u32, Partition>,
    /// Buffer for the current event as NDJSON, filled only if the sink or the live stream needs it.
    line: Vec<u8>,
    raw_bytes: u64,
    stored: u64,
    dirty_since: Option<Instant>,
    /// The commit in progress, if any.
    begun: Option<Begun>,
    /// Spans of the traced events since the last commit, with their sequence numbers.
    spans: Vec<(Option<u64>, Span)>,
    board: LaneBoard,
    meters: Meters,
    live: Live,
}

#[derive(Debug, Default)]
struct Partition {
    /// The last fully handled entry since the previous commit. `entries` counts such entries.
    complete: Option<Entry>,
    entries: u64,
    acks: Option<Acks>,
}

/// A commit in progress, with the acknowledgments and statistics to publish once it is durable.
struct Begun {
    at: Instant,
    streams: Vec<(Box<str>, Summary)>,
    without_stream: u64,
    /// For each partition: the acknowledgment channel, the last entry in the commit, and the number of entries.
    entries: Vec<(Acks, Entry, u64)>,
    raw_bytes: u64,
    events: u64,
    spans: Vec<(Option<u64>, Span)>,
}

impl Store {
    /// Creates a writer that resumes from the sink's stored checkpoint.
    pub fn new(
        (sink, account): (Box<dyn LaneSink>, Account),
        commit_after: Duration,
        board: LaneBoard,
        meters: Meters,
        live: Live,
    ) -> Self {
        board.begin_again();
        let missing = board.streams(account.audit.summaries(), account.without_stream);
        meters.missing.set(missing.try_into().unwrap_or(i64::MAX));
        Self {
            sink,
            commit_after,
            account,
            partitions: BTreeMap::new(),
            line: Vec::new(),
            raw_bytes: 0,
            stored: 0,
            dirty_since: None,
            begun: None,
            spans: Vec::new(),
            board,
            meters,
            live,
        }
    }

    /// Returns the last stored position of each partition.
    pub fn through(&self) -> &BTreeMap<u32, Position> {
        &self.account.through
    }

    /// Stores messages from `chunks` until all senders are dropped, then makes a final commit.
    pub fn run(mut self, mut chunks: mpsc::Receiver<Chunk>, runtime: &Handle) -> Result<(), SinkError> {
        let work = Work::new(format!("writer of lane {}", self.board.lane()));
        loop {
            let next = self.next(&mut chunks, runtime)?;
            // The watchdog covers only local sinks: an unresponsive database is no reason to restart this process.
            let _piece = self.sink.is_here().then(|| work.begin());
            match next {
                Next::Chunk(chunk) => {
                    self.take(chunk)?;
                    let is_busy = self.sink.is_busy();
                    if !is_busy {
                        self.end_commit()?;
                    }
                    let may_grow = is_busy && self.raw_bytes < BUSY_BYTES;
                    if !may_grow && (self.is_full() || self.due().is_some_and(|at| at <= Instant::now())) {
                        self.commit()?;
                    }
                }
                Next::Due => self.commit()?,
                Next::Idle => {
                    if let Some(theirs) = self.sink.look()? {
                        let missing = self.board.streams(theirs.audit.summaries(), theirs.without_stream);
                        self.meters.missing.set(missing.try_into().unwrap_or(i64::MAX));
                    }
                    // A reachable database with nothing uncommitted has recovered. A disk that was full proves its
                    // recovery only by a commit.
                    if !self.sink.is_here() && self.dirty_since.is_none() {
                        self.board.solved(self.board.sink());
                    }
                }
                Next::Reported => {
                    if self.board.settle(&mut self.account.audit) {
                        self.dirty_since.get_or_insert_with(Instant::now);
                    }
                }
                Next::End => {
                    if self.dirty_since.is_some() {
                        self.commit()?;
                    }
                    return self.end_commit();
                }
            }
        }
    }

    /// Waits for the next input. Chunks that arrive during a commit go into the following one.
    fn next(&mut self, chunks: &mut mpsc::Receiver<Chunk>, runtime: &Handle) -> Result<Next, SinkError> {
        match chunks.try_recv() {
            Ok(chunk) => return Ok(Next::Chunk(chunk)),
            Err(mpsc::error::TryRecvError::Disconnected) => return Ok(Next::End),
            Err(mpsc::error::TryRecvError::Empty) => {}
        }
        if self.begun.is_some() {
            let came = runtime.block_on(async {
                tokio::select! {
                    chunk = chunks.recv() => Some(chunk.map_or(Next::End, Next::Chunk)),
                    () = self.sink.ended() => None,
                }
            });
            if let Some(next) = came {
                return Ok(next);
            }
            self.end_commit()?;
        }
        if self.is_full() {
            return Ok(Next::Due);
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
                chunk = chunks.recv() => chunk.map_or(Next::End, Next::Chunk),
                () = is_due => Next::Due,
                () = self.board.reported() => Next::Reported,
                () = tokio::time::sleep(LOOK_EVERY) => Next::Idle,
            }
        }))
    }

    fn is_full(&self) -> bool {
        self.raw_bytes >= COMMIT_BYTES || self.sink.is_full()
    }

    /// Returns the deadline of the next commit.
    fn due(&self) -> Option<Instant> {
        let commit = self.dirty_since.map(|since| since + self.commit_after);
        commit.into_iter().chain(self.sink.due()).min()
    }

    fn take(&mut self, chunk: Chunk) -> Result<(), SinkError> {
        self.dirty_since.get_or_insert_with(Instant::now);
        self.meters.received.inc_by(chunk.messages.len() as u64);
        let mut partition = self.partitions.remove(&chunk.partition).unwrap_or_default();
        partition.acks = Some(chunk.acks);
        if chunk.anew {
            self.account.through.remove(&chunk.partition);
        }
        for message in chunk.messages {
            let through = self.account.through.get(&chunk.partition).copied();
            let again = through.is_some_and(|through| message.at <= through);
            self.handle(chunk.partition, &message, again)?;
            if !again {
                self.account.through.insert(chunk.partition, message.at);
            }
            if message.ends_entry {
                partition.complete = partition.complete.max(Some(message.at.entry));
                partition.entries += u64::from(!again);
            }
        }
        partition.complete = partition.complete.max(chunk.empty);
        self.partitions.insert(chunk.partition, partition);
        Ok(())
    }

    fn handle(&mut self, partition: u32, message: &Received, again: bool) -> Result<(), SinkError> {
        let payload = &message.payload;
        let attributes = Attributes::of(payload);
        let position = attributes.position();
        match position {
            // A database deduplicates rows by Pulsar position. After a failover to a replica, it may lack rows that the
            // checkpoint covers.
            None if again && !self.sink.is_here() => {}
            None if again => {
                self.meters.redelivered.inc();
                return Ok(());
            }
            None => {
                self.account.without_stream += 1;
                self.meters.unchecked.inc();
            }
            Some((stream, seq)) => {
                // Clamp the producer's publish time to a range that every sink can store.
                let published = i64::try_from(payload.metadata.publish_time).unwrap_or(i64::MAX);
                let at_ms = Timestamp::from_unix_ms(published).unix_ms();
                match self.account.audit.observe(stream, seq, Arrival { partition, at_ms, again }) {
                    Verdict::New => {}
                    // Detect the redelivery by its position, as for events without a stream.
                    Verdict::Unchecked if again && self.sink.is_here() => {
                        self.meters.redelivered.inc();
                        return Ok(());
                    }
                    Verdict::Unchecked => _ = self.meters.unchecked.inc(),
                    Verdict::Duplicate => {
                        let counter = if again { &self.meters.redelivered } else { &self.meters.duplicates };
                        counter.inc();
                        return Ok(());
                    }
                }
            }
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
        let place = Place { lane: self.board.lane(), stream, seq: seq.unwrap_or(0) };
        self.line.clear();
        let wanted = self.live.wanted();
        if wanted || self.sink.takes_lines() {
            let data_at = line::write(&mut self.line, place, attributes, payload);
            if wanted {
                self.live.send(shown(self.board.lane(), (&self.line, data_at), stream, attributes, payload));
            }
        }
        self.raw_bytes += self.sink.add(&Event { at, place, attributes, payload, line: &self.line })?;
        self.spans.extend(begin_span(attributes).map(|span| (seq, span)));
        self.stored += 1;
        Ok(())
    }

    /// Waits for the previous commit and starts the next one. With a synchronous sink, the commit is complete on
    /// return.
    fn commit(&mut self) -> Result<(), SinkError> {
        self.end_commit()?;
        let at = Instant::now();
        self.board.settle(&mut self.account.audit);
        let committed = self.sink.commit(&self.account)?;
        let mut entries = Vec::new();
        for partition in self.partitions.values_mut() {
            if let (Some(entry), Some(acks)) = (partition.complete.take(), &partition.acks) {
                entries.push((acks.clone(), entry, take(&mut partition.entries)));
            }
        }
        let begun = Begun {
            at,
            streams: self.account.audit.take_changed().map(|(name, summary)| (name.into(), summary)).collect(),
            without_stream: self.account.without_stream,
            entries,
            raw_bytes: take(&mut self.raw_bytes),
            events: take(&mut self.stored),
            spans: take(&mut self.spans),
        };
        self.dirty_since = None;
        match committed {
            Some(committed) => self.tell(begun, committed),
            None => self.begun = Some(begun),
        }
        Ok(())
    }

    /// Waits for the commit in progress, if there is one.
    fn end_commit(&mut self) -> Result<(), SinkError> {
        if let Some(begun) = self.begun.take() {
            let committed = self.sink.committed()?;
            self.tell(begun, committed);
        }
        Ok(())
    }

    /// Publishes a durable commit: releases the acknowledgments and updates the status and metrics.
    fn tell(&self, begun: Begun, committed: Committed) {
        self.board.committed();
        let streams = begun.streams.iter().map(|(name, summary)| (&**name, summary.clone()));
        let missing = self.board.streams(streams, begun.without_stream);
        for (acks, entry, entries) in begun.entries {
            acks.send_replace(Some(entry));
            self.meters.acknowledged.inc_by(entries);
        }
        self.meters.missing.set(missing.try_into().unwrap_or(i64::MAX));
        // Events that the sink already had count as redelivered, even though the checkpoint did not cover them.
        self.meters.redelivered.inc_by(committed.repeated);
        self.meters.stored.inc_by(begun.events.saturating_sub(committed.repeated));
        self.meters.raw_bytes.inc_by(begun.raw_bytes);
        self.meters.compressed_bytes.inc_by(committed.bytes);
        self.meters.files.inc_by(committed.files);
        self.meters.commit_seconds.observe(begun.at.elapsed().as_secs_f64());
        for (seq, span) in begun.spans {
            span.end(self.board.lane(), seq, None);
        }
        if committed.bytes > 0 || committed.files > 0 {
            self.board.solved(self.board.sink());
        }
        if let Some(reason) = committed.refused {
            self.meters.refused.inc_by(reason.events);
            self.board.remark(reason.to_string());
        }
    }
}

/// Builds a live stream event from an NDJSON line and the offset of its data. Omits the data if the line exceeds
/// [`LINE_BYTES_MAX`].
pub fn shown(
    lane: &Arc<str>,
    (line, data_at): (&[u8], usize),
    stream: Option<&str>,
    attributes: &Attributes<'_>,
    payload: &Payload,
) -> LiveEvent {
    let (head, whole) = (&line[..data_at], &line[..line.len() - 1]);
    let line = if whole.len() <= LINE_BYTES_MAX {
        Bytes::copy_from_slice(whole)
    } else {
        [head, b",\"data_left_out\":true}"].concat().into()
    };
    LiveEvent {
        lane: lane.clone(),
        node: stream.and_then(|s| s.split('.').next()).map(Into::into),
        device: attributes.device(payload).map(Into::into),
        ty: attributes.ty.map(Into::into),
        line,
    }
}

/// Starts a span for the event, or returns `None` if its trace is not sampled.
fn begin_span(attributes: &Attributes<'_>) -> Option<Span> {
    let [id, source, ty] = [attributes.id, attributes.source, attributes.ty].map(Option::unwrap_or_default);
    spans::cloud(Subject { traceparent: attributes.traceparent?, tracestate: attributes.tracestate, id, source, ty })
}

enum Next {
    Chunk(Chunk),
    Due,
    Idle,
    Reported,
    End,
}

#[cfg(test)]
mod tests;
