//! State machine that decides which events of a lane are sent individually or in batches, and which are
//! confirmed. `[pure]`
//!
//! Pulsar's deduplication compares only the lowest sequence ID of a batch with the highest one accepted from the
//! producer. It drops a batch that fails this check *and still acknowledges it*. The lane therefore follows this resume
//! rule after every start and disruption (verified on a 4.0.7 broker, tests/uplink/deduplication.rs):
//!
//! 1. Open the producer. The broker returns L, the highest sequence number that it has *pushed* (not necessarily
//!    stored).
//! 2. Send unconfirmed events up to L again. Each message is answered with "stored", "duplicate" or an error. That
//!    answer holds for all its events only if they were in one batch before, which the broker stores whole or not at
//!    all. Events whose batch is unknown, as after a start, are therefore sent individually.
//! 3. Send events beyond L in batches, none of which can overlap the stored range.
//! 4. On any inconsistency, restart at step 1 with the outbox as the only state.
//!
//! The same check makes a rejected batch undeliverable once later batches have been stored, because its sequence
//! numbers are then too low. Size is the only cause for rejecting a single message (see `refusal`). So nothing is
//! pipelined behind a message that is larger than any the topic has accepted. A previously rejected event is sent
//! individually with nothing behind it, and is dead-lettered if it is rejected again.
//!
//! Sequence numbers have gaps, because the outbox may evict events. Receipts arrive in send order. The caller has
//! verified that L is an event of this outbox (see `route`).

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use super::batch::{Limits, OpenBatch};
use super::refusal::ORDINARY_BYTES;

/// Sequence number: the position of an event in its lane.
pub type Seq = u64;

#[derive(Clone, Copy, Debug)]
pub enum Input {
    /// The lane's next event. Check [`Resume::has_capacity`] first.
    Event {
        /// Sequence number, higher than all earlier ones in this session.
        seq: Seq,
        /// Encoded size of the event in bytes.
        bytes: usize,
    },
    /// No more events are available now, so a partly filled batch may be sent.
    Flush,
    /// The broker sent a receipt for the oldest in-flight batch.
    Receipt {
        /// The lowest sequence number in the batch.
        seq: Seq,
        /// Whether the broker dropped the batch as a duplicate, signaled by the message ID (-1, -1).
        duplicate: bool,
    },
    /// The broker permanently rejected a batch. Batches sent after it may have been stored.
    Rejected {
        /// Any sequence number in the batch. Brokers report the highest one.
        seq: Seq,
        /// Whether the batch was rejected for its size, so that smaller ones may succeed.
        for_size: bool,
    },
    /// An undeliverable event has been saved to disk as a dead letter.
    ///
    /// It is either the next unsent event or one requested by [`Effect::DeadLetter`].
    DeadLettered { seq: Seq },
}

/// Effect that the caller of [`Resume::handle`] must perform, in the order returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Send the current event as a batch of one.
    SendSingle {
        /// Whether the broker is likely to reject the event, so that it may have to be saved as a dead letter.
        ///
        /// If so, the caller must keep a copy until nothing is in flight.
        suspect: bool,
    },
    /// Append the current event to the open batch.
    Append,
    /// Send the open batch.
    SendBatch(OpenBatch),
    /// Save this event as a dead letter, because the broker will never accept it with its current sequence number.
    ///
    /// The event counts as in flight until the caller passes [`Input::DeadLettered`].
    DeadLetter { seq: Seq },
    /// All events up to and including `through` are confirmed.
    Confirm { through: Seq },
    /// Close the connection and reconnect, then resume from the `last_sequence_id` that the broker reports.
    Restart(StateMismatch),
}

/// Contradiction between the broker's responses and the lane's state that forces a reconnect. No events are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StateMismatch {
    #[error("the broker sent a receipt for event {got}, but {expected} was expected")]
    UnexpectedReceipt {
        got: Seq,
        /// Lowest sequence number of the oldest batch in flight, or 0 if there was none.
        expected: Seq,
    },
    /// The broker dropped events beyond L as duplicates, so it is unknown which of them are stored.
    #[error("the broker's deduplication dropped the new events {lowest} to {highest} as duplicates")]
    BatchDropped { lowest: Seq, highest: Seq },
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
    lowest: Seq,
    highest: Seq,
    /// Whether the broker stored later events after rejecting this batch. `None` until the next reconnect reveals it.
    ///
    /// If it did, a "duplicate" receipt for this range is false. Otherwise, such a receipt means that a resend was
    /// stored.
    overtaken: Option<bool>,
}

impl RejectedRange {
    fn has(&self, seq: Seq) -> bool {
        (self.lowest..=self.highest).contains(&seq)
    }
}

/// Progress in finding out whether the broker deduplicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DedupStatus {
    Unknown,
    /// Deduplication can now be tested by reopening a producer, because the broker has stored events since it was
    /// opened.
    Testable,
    On,
    Off,
}

/// Delivery state machine of one lane. It is kept across connections that use the same producer name.
#[derive(Clone, Debug)]
pub struct Resume {
    limits: Limits,
    /// L: the broker's last event when the producer was opened, or 0 if there was none.
    last: Seq,
    open: OpenBatch,
    in_flight: VecDeque<InFlightBatch>,
    /// The batches up to L that earlier sessions left unconfirmed, in order.
    earlier_batches: Vec<RangeInclusive<Seq>>,
    /// Whether the broker might reject the most recently sent batch. If so, no further batch is sent until it responds.
    may_be_rejected: bool,
    rejected: Vec<RejectedRange>,
    /// Size in bytes of the largest message that the topic is known to accept.
    accepted_size_max: usize,
    /// Size in bytes of the smallest single event that was rejected as too large.
    too_large: usize,
    /// Batch size limit in bytes: half of the smallest batch that was rejected as too large.
    batch_bytes_max: usize,
    /// Highest sequence number stored by this process.
    stored: Seq,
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
            last: 0,
            open: OpenBatch::default(),
            in_flight: VecDeque::new(),
            earlier_batches: Vec::new(),
            may_be_rejected: false,
            rejected: Vec::new(),
            accepted_size_max: ORDINARY_BYTES,
            too_large: usize::MAX,
            batch_bytes_max: usize::MAX,
            stored: 0,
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

    /// Returns the sequence number from which to read the outbox after [`Resume::opened`].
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
    /// pending, or while a batch that might be rejected awaits its receipt.
    pub fn has_capacity(&self, seq: Seq, bytes: usize) -> bool {
        self.dedup != DedupStatus::Testable
            && (self.outstanding_bytes == 0 || self.outstanding_bytes + bytes <= self.limits.window)
            && !self.may_be_rejected
            && (self.outstanding_events == 0 || !self.is_suspect(seq, bytes))
            && (self.open.events == 0 || !self.must_go_alone(seq))
    }

    /// Returns whether the broker may have stored this event in an earlier session.
    pub fn is_resent(&self, seq: Seq) -> bool {
        seq <= self.last
    }

    fn must_go_alone(&self, seq: Seq) -> bool {
        self.is_resent(seq) && self.earlier_batch(seq).is_none()
    }

    fn earlier_batch(&self, seq: Seq) -> Option<&RangeInclusive<Seq>> {
        let position = self.earlier_batches.partition_point(|batch| *batch.end() < seq);
        self.earlier_batches.get(position).filter(|batch| batch.contains(&seq))
    }

    fn is_suspect(&self, seq: Seq, bytes: usize) -> bool {
        bytes >= self.too_large || self.rejected.iter().any(|r| r.has(seq))
    }

    /// Records the size of the message that was just sent, as the broker measures it.
    pub fn written(&mut self, size: usize) {
        if let Some(batch) = self.in_flight.back_mut() {
            batch.size = size;
            // Resent events up to L have already been overtaken, so holding back later ones would not help.
            self.may_be_rejected |= size > self.accepted_size_max && batch.lowest > self.last;
        }
        #[cfg(test)]
        if self.bug == Some(tests::Bug::NoTrial) {
            self.may_be_rejected = false;
        }
    }

    /// Returns the number of events that were accepted for sending and are not confirmed yet.
    pub fn outstanding_events(&self) -> usize {
        self.outstanding_events
    }

    pub fn outstanding_bytes(&self) -> usize {
        self.outstanding_bytes
    }

    /// Returns whether any batch is in flight.
    pub fn awaits_receipts(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Returns whether the broker deduplicates, or `None` until this session has found out.
    pub fn deduplicates(&self) -> Option<bool> {
        matches!(self.dedup, DedupStatus::On | DedupStatus::Off).then_some(self.dedup == DedupStatus::On)
    }

    /// Returns whether the producer should be reopened to test whether the broker deduplicates.
    ///
    /// This is needed once per session, if the broker returned no usable `last_sequence_id` and has stored events
    /// since.
    pub fn needs_probe(&self) -> bool {
        self.dedup == DedupStatus::Testable && self.outstanding_events == 0
    }

    /// Ends the test of deduplication. `last` is the broker's last event after the producer was reopened.
    pub fn probed(&mut self, last: Option<Seq>) {
        self.last = last.unwrap_or(0);
        self.dedup = if self.last >= self.stored { DedupStatus::On } else { DedupStatus::Off };
    }

    /// Makes the next session send the confirmed events from `from` on again.
    pub fn rewind(&mut self, from: Seq) {
        self.confirmed = self.confirmed.min(from - 1);
    }

    /// Starts a session. `last` is the broker's last event of this producer, if it has one.
    pub fn opened(&mut self, last: Option<Seq>) {
        self.lost();
        (self.last, self.taken) = (last.unwrap_or(0), self.next() - 1);
        self.earlier_batches.retain(|batch| *batch.end() > self.taken && *batch.end() <= self.last);
        if self.earlier_batch(self.last).is_none() {
            // Another process sent the broker's last batch, and may have cut the others differently too.
            self.earlier_batches.clear();
        }
        for rejected in &mut self.rejected {
            rejected.overtaken.get_or_insert(self.last >= rejected.lowest);
        }
        // With deduplication off, the broker never returns a `last_sequence_id`. But it also forgets long-inactive
        // producers when deduplication is on, so only events stored from now on are evidence.
        if last.is_some_and(|last| last >= self.stored) {
            self.dedup = DedupStatus::On;
        } else {
            self.dedup = DedupStatus::Unknown;
            self.stored = 0;
        }
    }

    /// Ends a session. The events in flight are sent again in the next one.
    pub fn lost(&mut self) {
        if let Some(newest) = self.in_flight.back() {
            // This session may have split earlier batches, and the broker may have stored the parts.
            let next = newest.highest + 1;
            let unsent = self.earlier_batches.iter().filter(|batch| *batch.end() >= next);
            let unsent = unsent.map(|batch| next.max(*batch.start())..=*batch.end());
            let sent = self.in_flight.drain(..).map(|batch| batch.lowest..=batch.highest);
            self.earlier_batches = sent.chain(unsent).collect();
        }
        self.open = OpenBatch::default();
        self.may_be_rejected = false;
        self.outstanding_bytes = 0;
        self.outstanding_events = 0;
    }

    /// Handles one input and appends the resulting effects to `effects`.
    pub fn handle(&mut self, input: Input, effects: &mut Vec<Effect>) {
        match input {
            Input::Event { seq, bytes } => self.event(seq, bytes, effects),
            Input::Flush => self.flush(effects),
            Input::Receipt { seq, duplicate } => self.receipt(seq, duplicate, effects),
            Input::Rejected { seq, for_size } => self.rejected(seq, for_size, effects),
            Input::DeadLettered { seq } => self.dead_lettered(seq, effects),
        }
    }

    fn event(&mut self, seq: Seq, bytes: usize, effects: &mut Vec<Effect>) {
        assert!(seq > self.taken, "the outbox must return sequence numbers in increasing order");
        self.taken = seq;
        #[cfg(test)]
        if self.bug == Some(tests::Bug::TrustLast) && seq <= self.last {
            return;
        }
        let suspect = self.is_suspect(seq, bytes);
        self.outstanding_bytes += bytes;
        self.outstanding_events += 1;
        let alone = self.must_go_alone(seq) || suspect;
        #[cfg(test)]
        let alone = alone && self.bug != Some(tests::Bug::Straddle);
        if alone {
            assert_eq!(self.open.events, 0, "a single event must wait until the open batch is sent");
            self.in_flight.push_back(InFlightBatch { lowest: seq, highest: seq, events: 1, bytes, size: 0, suspect });
            self.may_be_rejected = suspect;
            effects.push(Effect::SendSingle { suspect });
            return;
        }
        let batch_bytes = self.limits.batch_bytes.min(self.batch_bytes_max).min(self.too_large - 1);
        let is_at_boundary = self.open.events > 0 && self.earlier_batch(self.open.highest) != self.earlier_batch(seq);
        #[cfg(test)]
        let is_at_boundary = is_at_boundary
            && self.bug != Some(tests::Bug::Straddle)
            && !(self.bug == Some(tests::Bug::MergeEarlierBatches) && self.is_resent(seq));
        if is_at_boundary || self.open.is_full_for(bytes, &Limits { batch_bytes, ..self.limits }) {
            self.send_batch(effects);
        }
        self.open.add(seq, bytes);
        effects.push(Effect::Append);
    }

    fn flush(&mut self, effects: &mut Vec<Effect>) {
        if !self.may_be_rejected && self.open.should_send(self.in_flight.len(), &self.limits) {
            self.send_batch(effects);
        }
        #[cfg(test)]
        if self.bug == Some(tests::Bug::ConfirmBeforeReceipt) {
            effects.push(Effect::Confirm { through: self.taken });
        }
    }

    fn send_batch(&mut self, effects: &mut Vec<Effect>) {
        let batch = std::mem::take(&mut self.open);
        let OpenBatch { lowest, highest, events, bytes } = batch;
        self.in_flight.push_back(InFlightBatch { lowest, highest, events, bytes, ..InFlightBatch::default() });
        effects.push(Effect::SendBatch(batch));
    }

    fn receipt(&mut self, seq: Seq, duplicate: bool, effects: &mut Vec<Effect>) {
        let front = self.in_flight.front().copied();
        let Some(batch) = front.filter(|u| u.lowest == seq) else {
            let expected = front.map_or(0, |u| u.lowest);
            effects.push(Effect::Restart(StateMismatch::UnexpectedReceipt { got: seq, expected }));
            return;
        };
        let doubtful = duplicate && batch.highest > self.last;
        #[cfg(test)]
        let doubtful = doubtful && self.bug != Some(tests::Bug::Straddle);
        if doubtful {
            effects.push(Effect::Restart(StateMismatch::BatchDropped { lowest: seq, highest: batch.highest }));
            return;
        }
        let overtaken = duplicate && self.rejected.iter().any(|r| r.overtaken == Some(true) && r.has(seq));
        #[cfg(test)]
        let overtaken = overtaken && self.bug != Some(tests::Bug::ForgetRefusal);
        if overtaken {
            effects.push(Effect::DeadLetter { seq });
            return;
        }
        self.finish_oldest();
        if !duplicate {
            self.accepted_size_max = self.accepted_size_max.max(batch.size);
        }
        if !duplicate && batch.bytes >= self.too_large {
            // The topic's size limit must have been raised.
            self.too_large = usize::MAX;
            self.batch_bytes_max = usize::MAX;
        }
        self.stored = self.stored.max(batch.highest);
        if self.dedup == DedupStatus::Unknown {
            self.dedup = DedupStatus::Testable;
        }
        self.confirm(effects);
    }

    fn finish_oldest(&mut self) {
        let batch = self.in_flight.pop_front().unwrap_or_default();
        // A batch that might be rejected is always the last one in flight.
        self.may_be_rejected &= !self.in_flight.is_empty();
        self.outstanding_bytes -= batch.bytes;
        self.outstanding_events -= batch.events;
    }

    fn confirm(&mut self, effects: &mut Vec<Effect>) {
        let lowest = self.in_flight.front().map(|u| u.lowest).or((self.open.events > 0).then_some(self.open.lowest));
        let through = lowest.map_or(self.taken, |l| l - 1);
        if through > self.confirmed {
            self.confirmed = through;
            self.rejected.retain(|r| r.highest > through);
            effects.push(Effect::Confirm { through });
        }
    }

    fn rejected(&mut self, seq: Seq, for_size: bool, effects: &mut Vec<Effect>) {
        let Some(batch) = self.in_flight.iter().find(|u| (u.lowest..=u.highest).contains(&seq)).copied() else {
            return;
        };
        self.accepted_size_max = self.accepted_size_max.min(batch.size.saturating_sub(1));
        if for_size && batch.events > 1 {
            self.batch_bytes_max = self.batch_bytes_max.min(batch.bytes / 2);
        }
        if for_size && batch.suspect && batch.size > ORDINARY_BYTES {
            self.too_large = self.too_large.min(batch.bytes);
            effects.push(Effect::DeadLetter { seq });
            return;
        }
        let refused = RejectedRange { lowest: batch.lowest, highest: batch.highest, overtaken: None };
        self.rejected.retain(|r| !(refused.has(r.lowest) && refused.has(r.highest)));
        if self.rejected.len() < REJECTED_MAX {
            self.rejected.push(refused);
        } else if let Some(newest) = self.rejected.last_mut() {
            let lowest = newest.lowest.min(batch.lowest);
            let highest = newest.highest.max(batch.highest);
            *newest = RejectedRange { lowest, highest, ..refused };
        }
    }

    fn dead_lettered(&mut self, seq: Seq, effects: &mut Vec<Effect>) {
        if self.in_flight.front().is_some_and(|u| u.lowest == seq && u.suspect) {
            self.finish_oldest();
        } else {
            assert!(seq > self.taken, "a dead-lettered event must be the next one, or the only one in flight");
            self.taken = seq;
        }
        self.confirm(effects);
    }
}

#[cfg(test)]
mod tests;
