//! Encodes events into batches and queues them for a lane's committer.

use std::future::Future;
use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::commit_queue::{AppendRequest, PerEvent, PipelinePosition, QueueError, RejectedAppend};
use super::dedup_window::{Fingerprint, Fingerprints, Sender};
use super::lane::OutboxLane;
use super::raw::Split;
use super::{AppendError, AppendReceipt, unstored};
use tidegate_common::event::content::Content;
use tidegate_common::event::{Event, record};

/// Appends events to one lane of the outbox. Cheap to clone.
#[derive(Clone)]
pub struct OutboxWriter {
    pub(super) lane: Arc<OutboxLane>,
    fingerprints: Fingerprints,
    sender: Sender,
    /// The sender's name, used for its disk quota. `None` for the gateway's own events, which have no quota.
    sender_name: Option<Arc<str>>,
}

impl OutboxWriter {
    pub(super) fn new(lane: Arc<OutboxLane>, fingerprints: Fingerprints) -> Self {
        Self { lane, fingerprints, sender: Sender::default(), sender_name: None }
    }

    /// Returns a writer that attributes its events to the sender `name`, for per-sender quotas.
    ///
    /// The quotas apply to disk space and deduplication entries, and affect the busiest sender first.
    #[must_use]
    pub fn sent_by(&self, name: &str) -> Self {
        Self { sender: self.fingerprints.sender(name), sender_name: Some(name.into()), ..self.clone() }
    }

    pub fn lane(&self) -> &str {
        &self.lane.name
    }

    /// Stores all of `events` or none. They must have passed [`Event::check`].
    ///
    /// Dropping the future does not cancel the append, so the events may still be stored.
    pub async fn append(&self, events: Vec<Event>) -> Result<AppendReceipt, AppendError> {
        if events.is_empty() {
            return Ok(AppendReceipt { accepted: 0, repeated: 0, first: 0, last: 0, other_lane: None });
        }
        self.submit(events)?.await
    }

    /// Queues `events`, which must not be empty, as [`OutboxWriter::append`] does.
    pub fn submit(&self, events: Vec<Event>) -> Result<PendingAppend, AppendError> {
        let mut batch = self.batch();
        batch.records.reserve_exact(events.iter().map(record::encoded_len).sum());
        events.into_iter().try_for_each(|event| batch.push(&event))?;
        batch.submit()
    }

    /// Queues events that the gateway has derived from stored ones, for a commit without delay. They bypass
    /// deduplication and `outbox.max_event`, and their times are never corrected.
    pub fn submit_settled(&self, records: &[Bytes]) -> Result<PendingAppend, AppendError> {
        let mut batch = self.batch();
        records.iter().for_each(|record| batch.push_unchecked(record));
        batch.settle_times();
        batch.submit().inspect(|_| self.flush())
    }

    pub fn batch(&self) -> Batch {
        Batch {
            writer: self.clone(),
            records: Vec::new(),
            ends: PerEvent::new(),
            fingerprints: PerEvent::new(),
            is_deferred: false,
        }
    }

    /// Commits the queued appends now, without waiting out `outbox.commit_wait`.
    pub fn flush(&self) {
        self.lane.queue.flush();
    }

    /// Ends the wait of the lane's deferred appends. See [`Batch::set_deferred`].
    pub fn expedite(&self) {
        self.lane.queue.expedite();
    }

    /// Returns the maximum size of an encoded event, in bytes.
    pub fn record_bytes_max(&self) -> u64 {
        self.lane.settings.record_bytes_max
    }
}

/// Encoded events that will be appended to a lane atomically.
pub struct Batch {
    writer: OutboxWriter,
    records: Vec<u8>,
    ends: PerEvent<usize>,
    fingerprints: PerEvent<Option<Fingerprint>>,
    is_deferred: bool,
}

impl std::fmt::Debug for Batch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Batch").field("lane", &self.writer.lane()).field("events", &self.len()).finish_non_exhaustive()
    }
}

impl Batch {
    pub fn lane(&self) -> &str {
        self.writer.lane()
    }

    /// Adds an event, which must have passed [`Event::check`]. If it is too large, the batch stays unchanged.
    pub fn push(&mut self, event: &Event) -> Result<(), AppendError> {
        let bytes = record::encoded_len(event);
        let max = self.writer.lane.settings.record_bytes_max;
        if bytes as u64 > max {
            return Err(AppendError::TooLarge { index: self.len(), bytes, max });
        }
        record::encode(event, &mut self.records);
        self.ends.push(self.records.len());
        let OutboxWriter { fingerprints, sender, .. } = &self.writer;
        let name = || fingerprints.of_event(&Content::of(event)).by(*sender);
        self.fingerprints.push((!event.id_is_ours).then(name));
        Ok(())
    }

    /// Makes room for `bytes` of encoded events. Call [`Batch::shrink`] afterward if that was an estimate.
    pub fn reserve(&mut self, bytes: usize) {
        self.records.reserve_exact(bytes);
    }

    /// Frees the room beyond what growing would have left, because memory limits count only [`Batch::bytes`].
    pub fn shrink(&mut self) {
        self.records.shrink_to(2 * self.records.len());
    }

    /// Adds a previously stored record. It gets a new sequence number and bypasses deduplication.
    pub(super) fn push_record(&mut self, record: &[u8]) -> Result<(), AppendError> {
        let bytes = record.len();
        let max = self.writer.lane.settings.record_bytes_max;
        if bytes as u64 > max {
            return Err(AppendError::TooLarge { index: self.len(), bytes, max });
        }
        self.push_unchecked(record);
        Ok(())
    }

    fn push_unchecked(&mut self, record: &[u8]) {
        self.records.extend_from_slice(record);
        self.ends.push(self.records.len());
        self.fingerprints.push(None);
    }

    /// Exempts the events from corrections of their time. They were accepted earlier, under another clock period.
    pub(super) fn settle_times(&mut self) {
        let mut start = 0;
        for end in self.ends.iter().copied() {
            record::settle_time(&mut self.records[start..end]);
            start = end;
        }
    }

    /// Lets the commit wait for up to a second, because no sender waits for these events. Without syncs, waiting would
    /// save nothing.
    pub fn set_deferred(&mut self, is_deferred: bool) {
        self.is_deferred = is_deferred && self.writer.lane.settings.durable;
    }

    /// Returns a new, empty batch for the same lane and sender.
    pub fn emptied(&self) -> Self {
        self.writer.batch()
    }

    pub fn len(&self) -> usize {
        self.ends.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns the encoded size of the batch's events, in bytes.
    pub fn bytes(&self) -> usize {
        self.records.len()
    }

    /// Queues the events for commit and empties the batch, which must not be empty. If the queue is full or closed, the
    /// events stay in the batch for a retry.
    pub fn submit(&mut self) -> Result<PendingAppend, AppendError> {
        self.enqueue(None)
    }

    /// Submits the batch as part of a series of pipelined appends. If an earlier append in the series was rejected,
    /// this one is too, which preserves event order.
    pub fn submit_in(&mut self, position: &PipelinePosition) -> Result<PendingAppend, AppendError> {
        self.enqueue(Some(position.clone()))
    }

    pub fn flush(&self) {
        self.writer.flush();
    }

    pub fn expedite(&self) {
        self.writer.expedite();
    }

    fn enqueue(&mut self, position: Option<PipelinePosition>) -> Result<PendingAppend, AppendError> {
        let (reply, answered) = oneshot::channel();
        let records = take(&mut self.records);
        let ends = take(&mut self.ends);
        let fingerprints = take(&mut self.fingerprints);
        let OutboxWriter { lane, sender_name: sender, .. } = &self.writer;
        let sender = sender.clone();
        match lane.queue.push(AppendRequest {
            records,
            ends,
            fingerprints,
            sender,
            position,
            is_deferred: self.is_deferred,
            split: Split::Whole,
            reply,
        }) {
            Ok(()) => Ok(PendingAppend { reply: answered, lane: lane.clone() }),
            Err(RejectedAppend { reason, append }) => {
                let error = match reason {
                    QueueError::Busy => AppendError::Busy { lane: lane.name.clone() },
                    QueueError::Closed => AppendError::Closed,
                };
                if reason == QueueError::Busy && unstored::is_hanging(lane) {
                    unstored::pass_on(lane, &append.records);
                }
                self.records = append.records;
                self.ends = append.ends;
                self.fingerprints = append.fingerprints;
                Err(error)
            }
        }
    }
}

/// A future that resolves once the append is committed or rejected. Dropping it does not cancel the append.
pub struct PendingAppend {
    reply: oneshot::Receiver<Result<AppendReceipt, AppendError>>,
    lane: Arc<OutboxLane>,
}

impl Future for PendingAppend {
    type Output = Result<AppendReceipt, AppendError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = ready!(Pin::new(&mut self.reply).poll(cx));
        // The committer replies to every append, so a dropped channel means that it panicked.
        let answer = answer.unwrap_or_else(|_| {
            let reason = "the commit ended unexpectedly (see the log); the events may still have been stored".into();
            Err(AppendError::Disk { lane: self.lane.name.clone(), reason })
        });
        Poll::Ready(answer)
    }
}
