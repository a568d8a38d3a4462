//! Moves undeliverable events from a lane to the dead letters.
//!
//! An event counts as handled only once its dead letter is on disk. No further events are sent during the write.

use futures_util::StreamExt as _;

use super::DeliverySession;
use crate::error::LaneError;
use crate::refusal::{self, ORDINARY_BYTES};
use crate::resume::{Effect, Input, Seq, StateMismatch};
use tidegate_pulsar::wire::LinkError;
use tidegate_pulsar::wire::connection::is_final;
use tidegate_storage::outbox::{DeadLetterError, StoredEvent};

/// Explanation stored with a dead letter when Pulsar's deduplication drops an event that it never stored.
const OVERTAKEN: &str = "the broker rejected the event earlier and then stored later ones, so its deduplication \
                         now drops the event although it was never stored";

impl DeliverySession<'_> {
    /// Handles a send error from the broker. Dead-letters the event if the rejection is permanent, and otherwise
    /// returns `error`.
    pub(super) fn handle_send_error(
        &mut self,
        seq: Seq,
        (code, message): (i32, &str),
        error: LinkError,
    ) -> Result<(), LaneError> {
        let mut effects = Vec::new();
        if is_final(code) {
            let for_size = refusal::is_too_large(code, message);
            self.core.handle(Input::Rejected { seq, for_size }, &mut effects);
        }
        if !effects.contains(&Effect::DeadLetter { seq }) {
            return Err(error.into());
        }
        // No receipt will follow the send error, so stop the receipt timeout.
        self.sent.clear();
        self.sent_bytes = 0;
        self.dead_letter(seq, error.to_string())
    }

    /// Dead-letters a previously rejected event that the broker now reports as a duplicate.
    pub(super) fn overtaken(&mut self, seq: Seq) -> Result<(), LaneError> {
        self.dead_letter(seq, OVERTAKEN.to_owned())
    }

    fn dead_letter(&mut self, seq: Seq, reason: String) -> Result<(), LaneError> {
        // A copy was kept at send time, because the state machine marked the event as suspect.
        let stored = self.suspect.take().filter(|stored| stored.seq == seq);
        let stored = stored.ok_or(StateMismatch::UnexpectedReceipt { got: seq, expected: 0 })?;
        self.start_dead_letter(stored, reason);
        Ok(())
    }

    pub(super) fn start_dead_letter(&mut self, stored: StoredEvent, reason: String) {
        let writer = self.lane.dead_letters.clone();
        let seq = stored.seq;
        self.dead_letter_writes.push(Box::pin(async move { writer.put(stored, reason).await.map(|()| seq) }));
    }

    pub(super) fn dead_lettered(&mut self, done: Result<Seq, DeadLetterError>) -> Result<(), LaneError> {
        self.handle(Input::DeadLettered { seq: done? })
    }

    /// Dead-letters an event that exceeds the broker's maximum message size, or blocks the lane if that limit is too
    /// small for ordinary events.
    pub(super) fn too_large(&mut self, stored: StoredEvent, bytes: usize) {
        let max = self.message_max;
        let reason = format!(
            "the encoded event has {bytes} bytes, the broker's limit is {max} (maxMessageSize in its broker.conf)"
        );
        if max > ORDINARY_BYTES {
            return self.start_dead_letter(stored, reason);
        }
        // The limit is too small for ordinary events, so block the lane and report it. Batches in flight still get
        // their receipts.
        self.blocked = true;
        self.lane.report_error(&LaneError::Unsendable { seq: stored.seq, reason });
    }

    /// Waits for pending dead letter writes, so that the next session does not read those events again.
    pub async fn wait_for_dead_letters(&mut self) {
        while let Some(done) = self.dead_letter_writes.next().await {
            if let Err(error) = done {
                tracing::debug!(lane = self.lane.name, %error, "cannot write a dead letter while ending the session");
            }
        }
    }
}
