//! Moves undeliverable events to the dead letters and then records them in the loss log.

use std::io;
use std::sync::Arc;

use super::lane::OutboxLane;
use super::loss_log::{Loss, LossReason};
use super::{OutboxReader, Seq, StoredEvent};
use tidegate_common::sys::blocking::spawn_blocking;

/// Moves undeliverable events from one lane to the dead letters. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DeadLetterWriter(Arc<OutboxLane>);

#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "event {seq} is undeliverable ({why}) and cannot be saved as a dead letter: {reason}. It stays in the outbox and \
     blocks later events"
)]
pub struct DeadLetterError {
    pub seq: Seq,
    pub why: String,
    pub reason: String,
}

impl OutboxReader {
    pub fn dead_letter_writer(&self) -> DeadLetterWriter {
        DeadLetterWriter(self.lane.clone())
    }
}

impl DeadLetterWriter {
    /// Saves `stored` as a dead letter with the reason `why`. On return, the dead letter is on disk and the event has
    /// left its lane. Dropping the future does not cancel the move.
    pub async fn put(&self, stored: StoredEvent, why: String) -> Result<(), DeadLetterError> {
        let lane = self.0.clone();
        let seq = stored.seq;
        let reason = why.clone();
        // Keep blocking I/O off the threads that serve connections.
        let done = spawn_blocking(move || lane.dead_letter(&stored, &reason)).await;
        let done = done.map_err(io::Error::other).and_then(|done| done);
        done.map_err(|e| DeadLetterError { seq, why, reason: e.to_string() })
    }
}

impl OutboxLane {
    fn dead_letter(&self, stored: &StoredEvent, reason: &str) -> io::Result<()> {
        self.settings.dead_letters.put(&self.name, stored, reason, self.clock.unix_ms())?;
        tracing::error!(
            lane = self.name,
            seq = stored.seq,
            reason,
            "moved an undeliverable event to the dead letter store"
        );
        self.record_dead_letter(stored.seq)
    }

    /// Finishes moves to the dead letter directory that a crash interrupted, by recording each such event as removed
    /// from its lane.
    pub fn reconcile_dead_letters(&self) -> io::Result<()> {
        let last = self.state().last;
        let sequences = self.settings.dead_letters.sequences(&self.name).into_iter().filter(|seq| *seq <= last);
        for seq in sequences {
            let is_known = self.state().cursor.covers((seq, seq));
            if !is_known {
                self.record_dead_letter(seq)?;
            }
        }
        Ok(())
    }

    fn record_dead_letter(&self, seq: Seq) -> io::Result<()> {
        self.discard(Loss::all((seq, seq), LossReason::DeadLetter, self.clock.unix_ms()))
    }
}
