//! State machine that decides which events of a lane are sent individually or in batches, and which are
//! confirmed. [pure]
//!
//! Pulsar's deduplication compares only the lowest sequence ID of a batch with the highest one accepted from the
//! producer. It drops a batch that fails this check *and still acknowledges it*. The lane therefore follows this resume
//! rule after every start and disruption (verified on a 4.0.7 broker, tests/uplink_trap.rs):
//!
//! 1. Open the producer. The broker returns L, the highest sequence number that it has *pushed* (not necessarily
//!    stored).
//! 2. Send unconfirmed events up to L individually. Each is answered with "stored", "duplicate" or an error.
//! 3. Send events beyond L in batches, none of which can overlap the stored range.
//! 4. On any inconsistency, restart at step 1 with the outbox as the only state.
//!
//! The same check makes a rejected batch undeliverable once later batches have been stored, because its sequence
//! numbers are then too low. Size is the only cause for rejecting a single message (see `refusal`). So nothing is
//! pipelined behind a message that is larger than any the topic has accepted. A previously rejected event is sent
//! individually with nothing behind it, and is dead-lettered if it is rejected again.
//!
//! A lane has one producer per partition. Sequence numbers have gaps within a partition, because neighboring events go
//! to other partitions, and within the lane, because the outbox may evict events. Receipts arrive in send order per
//! producer, so a partition's unconfirmed events start at its oldest batch. The lane is confirmed up to just below the
//! lowest of these starts.

use std::collections::VecDeque;

use super::batch::{Limits, OpenBatch};
use super::refusal::ORDINARY_BYTES;

/// Sequence number: the position of an event in its lane.
pub type Seq = u64;

#[derive(Clone, Debug)]
pub enum Input<'a> {
    /// The producers of all partitions have been opened.
    Opened {
        /// The `last_sequence_id` that the broker reported for each partition's producer, or `None` if it has none.
        last: &'a [Option<Seq>],
        /// Highest sequence number that the outbox has durably assigned.
        last_durable: Seq,
    },
    /// The lane's next event. Check [`Resume::has_capacity`] first.
    Event {
        /// Sequence number, higher than all earlier ones in this session.
        seq: Seq,
        /// Partition that the event's key maps to.
        partition: usize,
        /// Encoded size of the event in bytes.
        bytes: usize,
    },
    /// No more events are available now, so partly filled batches may be sent.
    Flush,
    /// The broker sent a receipt for the oldest in-flight batch of `partition`.
    Receipt {
        partition: usize,
        /// Sequence ID in the receipt, which is the lowest one in the batch.
        seq: Seq,
        /// Whether the broker dropped the batch as a duplicate, signaled by the message ID (-1, -1).
        duplicate: bool,
    },
    /// The broker permanently rejected a batch. Batches sent after it may have been stored.
    Rejected {
        partition: usize,
        /// Any sequence number in the batch. Brokers report the highest one.
        seq: Seq,
        /// Whether the batch was rejected for its size, so that smaller ones may succeed.
        for_size: bool,
    },
    /// An undeliverable event has been saved to disk as a dead letter.
    ///
    /// It is either the next unsent event or one requested by [`Effect::DeadLetter`].
    DeadLettered { seq: Seq },
    /// An idle producer was closed and reopened to test whether the broker deduplicates.
    Probed {
        partition: usize,
        /// The producer's `last_sequence_id` after reopening.
        last: Option<Seq>,
    },
    /// The connection was lost or closed.
    Lost,
}

/// Effect that the caller of [`Resume::handle`] must perform, in the order returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send the current event as a batch of one.
    SendSingle {
        partition: usize,
        seq: Seq,
        /// Whether the broker is likely to reject the event, so that it may have to be saved as a dead letter.
        ///
        /// If so, the caller must keep a copy until the partition has nothing in flight.
        suspect: bool,
    },
    /// Append the current event to the open batch of `partition`.
    Append { partition: usize },
    /// Send the open batch of `partition`.
    SendBatch { partition: usize, batch: OpenBatch },
    /// Save this event as a dead letter, because the broker will never accept it with its current sequence number.
    ///
    /// The event counts as in flight until the caller passes [`Input::DeadLettered`].
    DeadLetter { partition: usize, seq: Seq },
    /// All events up to and including `through` are confirmed.
    Confirm { through: Seq },
    /// Close the connection and reconnect, then resume from the `last_sequence_id` that the broker reports.
    Restart(StateMismatch),
    /// The broker forgot a sequence number that it had confirmed, so deduplication is off.
    DedupDisabled,
    /// The broker remembers confirmed sequence numbers, so deduplication is on.
    DedupEnabled,
}

/// Recovery steps for a gateway whose disk was cloned from another. The backlog must be exported first, because events
/// accepted after cloning exist nowhere else.
pub const NEW_IDENTITY: &str = "stop the service, save the backlog with `tidegate outbox export`, move <data_dir>/outbox away, run `tidegate \
     outbox import` and start the service (events that were already waiting when the disk was copied arrive twice)";

/// Contradiction between the broker's responses and the lane's state that forces a reconnect. No events are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateMismatch {
    #[error("the broker sent a receipt for sequence ID {got} on partition {partition}, but {expected} was expected")]
    UnexpectedReceipt {
        partition: usize,
        got: Seq,
        /// Lowest sequence number of the oldest batch in flight, or 0 if there was none.
        expected: Seq,
    },
    /// The broker dropped a batch of new events as a duplicate, so it is unknown which of them are stored.
    #[error(
        "the broker's deduplication dropped a batch of new events (sequence IDs {lowest} to {highest}, partition \
         {partition}) as a duplicate"
    )]
    BatchDropped { partition: usize, lowest: Seq, highest: Seq },
    /// The broker has sequence numbers that this outbox never assigned, and would drop new events as duplicates.
    #[error(
        "the broker has already received event number {last} from this gateway, but the outbox ends at \
         {last_durable}. The outbox was copied, restored from a backup, or lost synced writes in a power failure. \
         Delivery is stopped because the broker would drop new events as duplicates; to get a new identity, {steps}",
        steps = NEW_IDENTITY
    )]
    AheadOfOutbox {
        /// The producer's `last_sequence_id` on the broker.
        last: Seq,
        last_durable: Seq,
    },
}

/// Maximum number of batches rejected by Pulsar that are tracked individually.
///
/// Beyond this, their sequence ranges are merged. That may dead-letter an event needlessly, but never loses one.
const REJECTED_MAX: usize = 64;

#[derive(Clone, Copy, Debug, Default)]
struct InFlightBatch {
    lowest: Seq,
    highest: Seq,
    events: usize,
    bytes: usize,
    /// Size of the Pulsar message in bytes, or 0 until it has been encoded.
    size: usize,
    /// Whether the broker will probably reject this message as too large.
    ///
    /// Set if it has already rejected this event, or another that is no larger.
    suspect: bool,
}

/// Range of sequence numbers that the broker rejected in one batch.
#[derive(Clone, Copy, Debug)]
struct RejectedRange {
    partition: usize,
    lowest: Seq,
    highest: Seq,
    /// Whether the broker stored later events after rejecting this batch. `None` until the next reconnect reveals it.
    ///
    /// If it did, a "duplicate" receipt for this range is false. Otherwise, such a receipt means that a resend was
    /// stored.
    overtaken: Option<bool>,
}

impl RejectedRange {
    fn has(&self, partition: usize, seq: Seq) -> bool {
        self.partition == partition && (self.lowest..=self.highest).contains(&seq)
    }
}

#[derive(Clone, Debug, Default)]
struct Partition {
    /// The broker's `last_sequence_id` when the producer was opened, or 0 if there was none. Sequence numbers start at
    /// 1.
    ///
    /// The module documentation calls this value L.
    last: Seq,
    open: OpenBatch,
    in_flight: VecDeque<InFlightBatch>,
    /// Whether the broker might reject the most recently sent batch. If so, no further batch is sent to this partition
    /// until the broker responds.
    may_be_rejected: bool,
}

impl Partition {
    fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.open.events == 0
    }

    fn pop(&mut self) -> InFlightBatch {
        let batch = self.in_flight.pop_front().unwrap_or_default();
        // A batch that might be rejected is always the last one in flight.
        self.may_be_rejected &= !self.in_flight.is_empty();
        batch
    }

    fn lowest_unconfirmed(&self) -> Option<Seq> {
        self.in_flight.front().map(|u| u.lowest).or((self.open.events > 0).then_some(self.open.lowest))
    }
}

/// Progress in finding out whether the broker deduplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DedupStatus {
    Unknown,
    /// Deduplication can now be tested by reopening a producer, because the broker has stored events since it was
    /// opened.
    Testable,
    Known,
}

/// Delivery state machine of one lane. It is kept across connections.
#[derive(Clone, Debug)]
pub struct Resume {
    limits: Limits,
    partitions: Vec<Partition>,
    rejected: Vec<RejectedRange>,
    /// Size in bytes of the largest message that the topic is known to accept.
    accepted_size_max: usize,
    /// Size in bytes of the smallest single event that was rejected as too large.
    too_large: usize,
    /// Batch size limit in bytes: half of the smallest batch that was rejected as too large.
    batch_bytes_max: usize,
    /// Highest sequence number stored by this process, per partition. The list grows if partitions are added.
    stored: Vec<Seq>,
    confirmed: Seq,
    /// Highest sequence number accepted for sending in this session.
    taken: Seq,
    outstanding_bytes: usize,
    outstanding_events: usize,
    dedup: DedupStatus,
    #[cfg(test)]
    pub(super) bug: Option<tests::Bug>,
}

impl Resume {
    /// Creates the delivery state of a lane. `confirmed` is the sequence number up to which Pulsar has already
    /// confirmed all events.
    pub fn new(confirmed: Seq, limits: Limits) -> Self {
        Self {
            limits,
            partitions: Vec::new(),
            rejected: Vec::new(),
            accepted_size_max: ORDINARY_BYTES,
            too_large: usize::MAX,
            batch_bytes_max: usize::MAX,
            stored: Vec::new(),
            confirmed,
            taken: confirmed,
            outstanding_bytes: 0,
            outstanding_events: 0,
            dedup: DedupStatus::Unknown,
            #[cfg(test)]
            bug: None,
        }
    }

    /// Sets the maximum bytes in flight and the maximum bytes per batch.
    pub fn set_limits(&mut self, window: usize, batch_bytes: usize) {
        self.limits = Limits { window, batch_bytes, ..self.limits };
    }

    /// Returns the sequence number from which to read the outbox after [`Input::Opened`].
    pub fn next(&self) -> Seq {
        #[cfg(test)]
        if self.bug == Some(tests::Bug::NoResend) {
            return self.taken + 1;
        }
        self.confirmed + 1
    }

    /// Returns whether the event `seq` of size `bytes` can be queued for sending now.
    ///
    /// The window never blocks an event when nothing is in flight. No event is accepted while a deduplication test is
    /// pending, or while its partition awaits the receipt for a batch that might be rejected.
    pub fn has_capacity(&self, seq: Seq, partition: usize, bytes: usize) -> bool {
        let p = &self.partitions[partition];
        self.dedup != DedupStatus::Testable
            && (self.outstanding_bytes == 0 || self.outstanding_bytes + bytes <= self.limits.window)
            && !p.may_be_rejected
            && (p.is_idle() || !self.is_suspect(seq, partition, bytes))
    }

    fn is_suspect(&self, seq: Seq, partition: usize, bytes: usize) -> bool {
        bytes >= self.too_large || self.rejected.iter().any(|r| r.has(partition, seq))
    }

    /// Records the size of the message that was just sent to `partition`, as the broker measures it.
    pub fn written(&mut self, partition: usize, size: usize) {
        let p = &mut self.partitions[partition];
        if let Some(batch) = p.in_flight.back_mut() {
            batch.size = size;
            // Resent events up to the broker's `last_sequence_id` have already been overtaken, so holding back later
            // ones would not help.
            p.may_be_rejected |= size > self.accepted_size_max && batch.lowest > p.last;
        }
        #[cfg(test)]
        if self.bug == Some(tests::Bug::NoTrial) {
            p.may_be_rejected = false;
        }
    }

    /// Returns the number of events that were accepted for sending and are not confirmed yet.
    pub fn outstanding_events(&self) -> usize {
        self.outstanding_events
    }

    pub fn outstanding_bytes(&self) -> usize {
        self.outstanding_bytes
    }

    /// Returns the lowest unconfirmed sequence number of a partition, if any.
    pub fn lowest_unconfirmed(&self, partition: usize) -> Option<Seq> {
        self.partitions.get(partition).and_then(Partition::lowest_unconfirmed)
    }

    /// Returns whether any batch is in flight.
    pub fn awaits_receipts(&self) -> bool {
        self.partitions.iter().any(|p| !p.in_flight.is_empty())
    }

    /// Returns a partition whose producer should be reopened to test whether the broker deduplicates.
    ///
    /// This is needed once per session, if the broker returned no usable `last_sequence_id` and has stored events
    /// since.
    pub fn needs_probe(&self) -> Option<usize> {
        if self.dedup != DedupStatus::Testable || self.outstanding_events > 0 {
            return None;
        }
        self.stored.iter().position(|s| *s > 0)
    }

    /// Handles one input and appends the resulting effects to `effects`.
    pub fn handle(&mut self, input: Input<'_>, effects: &mut Vec<Effect>) {
        match input {
            Input::Opened { last, last_durable } => self.opened(last, last_durable, effects),
            Input::Event { seq, partition, bytes } => self.event(seq, partition, bytes, effects),
            Input::Flush => self.flush(effects),
            Input::Receipt { partition, seq, duplicate } => self.receipt(partition, seq, duplicate, effects),
            Input::Rejected { partition, seq, for_size } => self.rejected(partition, seq, for_size, effects),
            Input::DeadLettered { seq } => self.dead_lettered(seq, effects),
            Input::Probed { partition, last } => {
                let remembered = last.unwrap_or(0) >= self.stored[partition];
                // Probe only once: either result holds until the next connection.
                self.dedup = DedupStatus::Known;
                self.partitions[partition].last = last.unwrap_or(0);
                effects.push(if remembered { Effect::DedupEnabled } else { Effect::DedupDisabled });
            }
            Input::Lost => self.lost(),
        }
    }

    fn opened(&mut self, last: &[Option<Seq>], last_durable: Seq, effects: &mut Vec<Effect>) {
        self.lost();
        if let Some(ahead) = last.iter().flatten().find(|l| **l > last_durable) {
            effects.push(Effect::Restart(StateMismatch::AheadOfOutbox { last: *ahead, last_durable }));
            return;
        }
        if self.stored.len() < last.len() {
            self.stored.resize(last.len(), 0);
        }
        self.taken = self.next() - 1;
        for refused in &mut self.rejected {
            let last = last.get(refused.partition).copied().flatten().unwrap_or(0);
            refused.overtaken.get_or_insert(last >= refused.lowest);
        }
        self.partitions = last.iter().map(|l| Partition { last: l.unwrap_or(0), ..Partition::default() }).collect();
        // With deduplication off, the broker never returns a `last_sequence_id`. With it on, that ID covers everything
        // stored earlier.
        let forgot = last.iter().zip(&self.stored).any(|(l, stored)| l.unwrap_or(0) < *stored);
        let has_last = last.iter().any(Option::is_some);
        self.dedup = if has_last && !forgot { DedupStatus::Known } else { DedupStatus::Unknown };
        if self.dedup == DedupStatus::Known {
            effects.push(Effect::DedupEnabled);
        } else {
            // The broker also forgets long-inactive producers when deduplication is on, so only events stored from now
            // on are evidence.
            self.stored.fill(0);
        }
    }

    fn event(&mut self, seq: Seq, partition: usize, bytes: usize, effects: &mut Vec<Effect>) {
        assert!(seq > self.taken, "the outbox must return sequence numbers in increasing order");
        self.taken = seq;
        #[cfg(test)]
        if self.bug == Some(tests::Bug::TrustLast) && seq <= self.partitions[partition].last {
            return;
        }
        let suspect = self.is_suspect(seq, partition, bytes);
        let p = &mut self.partitions[partition];
        self.outstanding_bytes += bytes;
        self.outstanding_events += 1;
        let alone = seq <= p.last || suspect;
        #[cfg(test)]
        let alone = alone && self.bug != Some(tests::Bug::Straddle);
        if alone {
            // The open batch is empty: events up to L come first, and a suspect event waits until its partition is
            // idle.
            assert_eq!(p.open.events, 0, "a batch was started before the broker's last sequence number was passed");
            p.in_flight.push_back(InFlightBatch { lowest: seq, highest: seq, events: 1, bytes, size: 0, suspect });
            p.may_be_rejected = suspect;
            effects.push(Effect::SendSingle { partition, seq, suspect });
            return;
        }
        let batch_bytes = self.limits.batch_bytes.min(self.batch_bytes_max).min(self.too_large - 1);
        if p.open.is_full_for(bytes, &Limits { batch_bytes, ..self.limits }) {
            send_batch(p, partition, effects);
        }
        p.open.add(seq, bytes);
        effects.push(Effect::Append { partition });
    }

    fn flush(&mut self, effects: &mut Vec<Effect>) {
        for (i, p) in self.partitions.iter_mut().enumerate() {
            if !p.may_be_rejected && p.open.should_send(p.in_flight.len(), &self.limits) {
                send_batch(p, i, effects);
            }
        }
        #[cfg(test)]
        if self.bug == Some(tests::Bug::ConfirmBeforeReceipt) {
            effects.push(Effect::Confirm { through: self.taken });
        }
    }

    fn receipt(&mut self, partition: usize, seq: Seq, duplicate: bool, effects: &mut Vec<Effect>) {
        let front = self.partitions.get(partition).and_then(|p| p.in_flight.front().copied());
        let Some(batch) = front.filter(|u| u.lowest == seq) else {
            let expected = front.map_or(0, |u| u.lowest);
            effects.push(Effect::Restart(StateMismatch::UnexpectedReceipt { partition, got: seq, expected }));
            return;
        };
        let overtaken = duplicate && self.rejected.iter().any(|r| r.overtaken == Some(true) && r.has(partition, seq));
        #[cfg(test)]
        let overtaken = overtaken && self.bug != Some(tests::Bug::ForgetRefusal);
        if overtaken {
            effects.push(Effect::DeadLetter { partition, seq });
            return;
        }
        let doubtful = duplicate && batch.events > 1;
        #[cfg(test)]
        let doubtful = doubtful && self.bug != Some(tests::Bug::Straddle);
        if doubtful {
            let (lowest, highest) = (batch.lowest, batch.highest);
            effects.push(Effect::Restart(StateMismatch::BatchDropped { partition, lowest, highest }));
            return;
        }
        self.finish_oldest(partition);
        if !duplicate {
            self.accepted_size_max = self.accepted_size_max.max(batch.size);
        }
        if !duplicate && batch.bytes >= self.too_large {
            // The topic's size limit must have been raised.
            (self.too_large, self.batch_bytes_max) = (usize::MAX, usize::MAX);
        }
        self.stored[partition] = self.stored[partition].max(batch.highest);
        if self.dedup == DedupStatus::Unknown {
            self.dedup = DedupStatus::Testable;
        }
        self.confirm(effects);
    }

    fn finish_oldest(&mut self, partition: usize) {
        let batch = self.partitions[partition].pop();
        self.outstanding_bytes -= batch.bytes;
        self.outstanding_events -= batch.events;
    }

    fn confirm(&mut self, effects: &mut Vec<Effect>) {
        let lowest = self.partitions.iter().filter_map(Partition::lowest_unconfirmed).min();
        let through = lowest.map_or(self.taken, |l| l - 1);
        if through > self.confirmed {
            self.confirmed = through;
            self.rejected.retain(|r| r.highest > through);
            effects.push(Effect::Confirm { through });
        }
    }

    fn rejected(&mut self, partition: usize, seq: Seq, for_size: bool, effects: &mut Vec<Effect>) {
        let Some(p) = self.partitions.get(partition) else { return };
        let Some(batch) = p.in_flight.iter().find(|u| (u.lowest..=u.highest).contains(&seq)).copied() else { return };
        self.accepted_size_max = self.accepted_size_max.min(batch.size.saturating_sub(1));
        if for_size && batch.events > 1 {
            self.batch_bytes_max = self.batch_bytes_max.min(batch.bytes / 2);
        }
        if for_size && batch.suspect && batch.size > ORDINARY_BYTES {
            self.too_large = self.too_large.min(batch.bytes);
            effects.push(Effect::DeadLetter { partition, seq });
            return;
        }
        let refused = RejectedRange { partition, lowest: batch.lowest, highest: batch.highest, overtaken: None };
        self.rejected.retain(|r| !(refused.has(r.partition, r.lowest) && refused.has(r.partition, r.highest)));
        if self.rejected.len() < REJECTED_MAX {
            self.rejected.push(refused);
        } else if let Some(newest) = self.rejected.iter_mut().rev().find(|r| r.partition == partition) {
            let (lowest, highest) = (newest.lowest.min(batch.lowest), newest.highest.max(batch.highest));
            *newest = RejectedRange { lowest, highest, ..refused };
        }
    }

    fn dead_lettered(&mut self, seq: Seq, effects: &mut Vec<Effect>) {
        let waits = |p: &Partition| p.in_flight.front().is_some_and(|u| u.lowest == seq && u.suspect);
        match self.partitions.iter().position(waits) {
            Some(partition) => self.finish_oldest(partition),
            None => {
                assert!(seq > self.taken, "a dead-lettered event must be the next one, or the only one in flight");
                self.taken = seq;
            }
        }
        self.confirm(effects);
    }

    fn lost(&mut self) {
        self.partitions.clear();
        self.outstanding_bytes = 0;
        self.outstanding_events = 0;
    }
}

fn send_batch(p: &mut Partition, partition: usize, effects: &mut Vec<Effect>) {
    let batch = std::mem::take(&mut p.open);
    let OpenBatch { lowest, highest, events, bytes } = batch;
    p.in_flight.push_back(InFlightBatch { lowest, highest, events, bytes, ..InFlightBatch::default() });
    effects.push(Effect::SendBatch { partition, batch });
}

#[cfg(test)]
#[path = "resume_tests.rs"]
mod tests;
