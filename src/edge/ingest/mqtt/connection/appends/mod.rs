//! Tracks a connection's in-flight outbox appends, in the order in which their messages arrived.
//!
//! Appends are submitted and completed in that order, which acknowledgments must follow anyway (MQTT 5.0 §4.6). If one
//! fails, all later ones for the same lane fail too. Otherwise they would be stored ahead of the message that the
//! client resends.
//!
//! Appends with only QoS 0 messages are deferred, until an acknowledgment waits behind them or they fill half of a limit.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::time::Instant;

use crate::memory_budget::MemoryReservation;
use crate::mqtt::event_forwarder::{BUSY_MAX, ForwardError};
use tidegate_mqtt::packet::{PacketId, QoS};
use tidegate_storage::journal::{Journal, JournalError, Position};
use tidegate_storage::outbox::busy_retry::BUSY_RETRY;
use tidegate_storage::outbox::{AppendError, Batch, PendingAppend, PipelinePosition};

/// Maximum number of unacknowledged outbox writes per connection. At this limit, reading from the socket pauses.
///
/// Each write holds the messages from one socket read.
const APPENDS_MAX: usize = 32;

/// The same limit, including the writes that need no acknowledgment. Those gather for up to a second.
const ALL_APPENDS_MAX: usize = 256;

/// In-flight bytes per connection at which reading pauses. Allows hundreds of MB/s on a disk with 1 ms latency.
const BYTES_MAX: usize = 256 << 10;

/// MQTT messages from a single socket read that are written to the same outbox lane as one batch.
pub struct AppendBatch {
    pub batch: Batch,
    /// Number of messages, indexed by QoS.
    pub counts: [u64; 3],
    /// Packet IDs of the messages that need an acknowledgment.
    pub ids: Vec<PacketId>,
    /// Session journal position that must be synced to disk before this batch is stored.
    ///
    /// This ensures that QoS 2 messages keep their event IDs after a power cut.
    pub after: Option<Position>,
}

/// The result of appending an [`AppendBatch`] to the outbox.
pub struct AppendOutcome {
    /// Number of messages, indexed by QoS.
    pub counts: [u64; 3],
    /// Packet IDs of the messages that need an acknowledgment.
    pub ids: Vec<PacketId>,
    /// Time at which the messages were read.
    pub received_at: Instant,
    /// `Ok` if the messages are on disk.
    pub result: Result<(), ForwardError>,
}

struct InFlightAppend {
    state: AppendState,
    /// The events to append. Empty once they have been submitted.
    batch: Batch,
    /// Keeps the connection's writes to one lane in order: if an earlier write is rejected, so is this one.
    position: PipelinePosition,
    counts: [u64; 3],
    ids: Vec<PacketId>,
    received_at: Instant,
    bytes: usize,
    _reservation: MemoryReservation,
}

enum AppendState {
    Waiting(Option<Position>),
    Sent(PendingAppend),
    Rejected(ForwardError),
}

impl InFlightAppend {
    fn reject(&mut self, error: ForwardError) {
        self.position.refuse();
        self.state = AppendState::Rejected(error);
    }
}

type JournalSyncFuture = Pin<Box<dyn Future<Output = Result<(), JournalError>> + Send>>;

#[derive(Default)]
pub struct InFlightAppends {
    queue: VecDeque<InFlightAppend>,
    /// Number of writes at the front of the queue that have already been passed to the outbox or rejected.
    sent: usize,
    /// Number of deferred writes, which are the last of the `sent` ones.
    deferred: usize,
    /// Number of writes that need an acknowledgment.
    awaited: usize,
    bytes: usize,
    journal_sync: Option<JournalSyncFuture>,
    /// Times of the first failed attempt and the next retry, set while the outbox's write queue is full.
    busy: Option<(Instant, Instant)>,
}

impl AppendBatch {
    pub fn new(batch: Batch) -> Self {
        Self { batch, counts: [0; 3], ids: Vec::new(), after: None }
    }

    pub fn add_message(&mut self, qos: QoS, id: Option<PacketId>) {
        self.counts[qos as usize] += 1;
        self.ids.extend(id);
    }
}

impl InFlightAppends {
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Returns `true` if every queued message has been passed to the outbox or rejected.
    ///
    /// From then on, messages from the client's next connection cannot overtake them.
    pub fn all_submitted(&self) -> bool {
        self.sent == self.queue.len()
    }

    /// Returns `true` if the connection may read more from its socket.
    ///
    /// Reading pauses while the outbox's write queue is full. It also pauses while a rejected write is queued, because
    /// all messages queued behind that write would be rejected too.
    pub fn has_capacity(&self) -> bool {
        let refusing = self.queue.iter().any(|flight| flight.position.is_refused());
        let has_room = self.awaited < APPENDS_MAX && self.queue.len() < ALL_APPENDS_MAX && self.bytes < BYTES_MAX;
        has_room && self.busy.is_none() && !refusing
    }

    /// Returns `true` if nothing is left but deferred writes, and the outbox has them.
    pub fn has_only_deferred(&self) -> bool {
        self.deferred == self.queue.len()
    }

    /// Ends the wait of the deferred writes.
    pub fn expedite(&mut self) {
        let first = self.sent - std::mem::take(&mut self.deferred);
        let mut lanes = Vec::new();
        for InFlightAppend { batch, .. } in self.queue.range(first..self.sent) {
            if !lanes.contains(&batch.lane()) {
                lanes.push(batch.lane());
                batch.expedite();
            }
        }
    }

    /// Returns the time of the next retry, at which [`InFlightAppends::poll`] must be called even without a wake-up.
    pub fn deadline(&self) -> Option<Instant> {
        self.busy.map(|(_, again)| again)
    }

    /// Queues a batch that was read at `received_at`. `lease` holds its memory until the append completes.
    pub fn push(&mut self, append: AppendBatch, received_at: Instant, lease: MemoryReservation) {
        let bytes = append.batch.bytes();
        let AppendBatch { batch, counts, ids, after } = append;
        let before = self.queue.iter().rfind(|flight| flight.batch.lane() == batch.lane());
        let position = before.map_or_else(PipelinePosition::default, |flight| flight.position.next());
        let state = AppendState::Waiting(after);
        self.bytes += bytes;
        self.awaited += usize::from(!ids.is_empty());
        self.queue.push_back(InFlightAppend {
            state,
            batch,
            position,
            counts,
            ids,
            received_at,
            bytes,
            _reservation: lease,
        });
    }

    /// Queues a batch that has already failed with `error`, so that the failure is reported after the results of
    /// earlier batches.
    pub fn reject(&mut self, mut append: AppendBatch, at: Instant, lease: MemoryReservation, error: ForwardError) {
        append.batch = append.batch.emptied();
        self.push(append, at, lease);
        if let Some(flight) = self.queue.back_mut() {
            flight.reject(error);
        }
    }

    /// Returns the unfinished outbox writes that contain QoS 2 messages, each with its MQTT packet IDs.
    pub fn into_pending_qos2(self) -> Vec<(Vec<PacketId>, PendingAppend)> {
        let exactly_once = |flight: &InFlightAppend| flight.counts[QoS::ExactlyOnce as usize] > 0;
        let sent = |flight: InFlightAppend| match flight.state {
            AppendState::Sent(receipt) => Some((flight.ids, receipt)),
            AppendState::Waiting(_) | AppendState::Rejected(_) => None,
        };
        self.queue.into_iter().filter(exactly_once).filter_map(sent).collect()
    }

    /// Submits the appends that are ready, and polls for the outcome of the oldest one.
    pub fn poll(&mut self, cx: &mut Context<'_>, journal: &Journal) -> Poll<AppendOutcome> {
        self.submit_ready(cx, journal);
        if self.deferred > 0 && !self.has_capacity() {
            // A rejection pauses reading, and thus local delivery, until these writes have ended.
            self.expedite();
        }
        let Some(first) = self.queue.front_mut() else { return Poll::Pending };
        let result = match &mut first.state {
            AppendState::Waiting(..) => return Poll::Pending,
            AppendState::Sent(receipt) => ready!(Pin::new(receipt).poll(cx)).map(drop).map_err(ForwardError::from),
            AppendState::Rejected(refused) => Err(refused.clone()),
        };
        let Some(InFlightAppend { counts, ids, received_at, bytes, .. }) = self.queue.pop_front() else {
            return Poll::Pending;
        };
        self.sent -= 1;
        self.bytes -= bytes;
        self.awaited -= usize::from(!ids.is_empty());
        self.deferred = self.deferred.min(self.sent);
        if self.queue.is_empty() {
            self.queue.shrink_to(APPENDS_MAX);
        }
        Poll::Ready(AppendOutcome { counts, ids, received_at, result })
    }

    fn submit_ready(&mut self, cx: &mut Context<'_>, journal: &Journal) {
        // The other half takes the messages that arrive during the commit.
        let is_half_full = self.queue.len() >= ALL_APPENDS_MAX / 2 || self.bytes >= BYTES_MAX / 2;
        while let Some(append) = self.queue.get_mut(self.sent) {
            let may_defer = append.ids.is_empty() && !is_half_full;
            let AppendState::Waiting(after) = &mut append.state else {
                if may_defer && matches!(append.state, AppendState::Sent(_)) {
                    self.deferred += 1;
                } else {
                    // Outcomes are reported in order, so this one also waits for the other lanes.
                    self.expedite();
                }
                self.sent += 1;
                continue;
            };
            if append.position.is_refused() {
                self.journal_sync = None;
                self.busy = None;
                let lane = append.batch.lane().to_owned();
                append.reject(AppendError::Busy { lane }.into());
                continue;
            }
            if let Some(position) = *after {
                let journal = journal.clone();
                let named = self
                    .journal_sync
                    .get_or_insert_with(|| Box::pin(async move { journal.durable(position).await }))
                    .as_mut();
                let Poll::Ready(named) = named.poll(cx) else { return };
                self.journal_sync = None;
                *after = None;
                if let Err(e) = named {
                    append.reject(ForwardError::journal_failed(&e));
                    continue;
                }
            }
            let now = Instant::now();
            if self.busy.is_some_and(|(_, again)| now < again) {
                return;
            }
            append.batch.set_deferred(may_defer);
            match append.batch.submit_in(&append.position) {
                Ok(receipt) => (append.state, self.busy) = (AppendState::Sent(receipt), None),
                Err(AppendError::Busy { .. }) if self.busy.is_none_or(|(since, _)| now < since + BUSY_MAX) => {
                    let since = self.busy.map_or(now, |(since, _)| since);
                    self.busy = Some((since, now + BUSY_RETRY));
                    return;
                }
                Err(e) => {
                    self.busy = None;
                    append.reject(e.into());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
