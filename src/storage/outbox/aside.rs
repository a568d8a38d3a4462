//! Moves undeliverable events to the dead letters and then records them in the loss log.

use std::io;
use std::sync::Arc;

use super::lane::Lane;
use super::ledger::{Loss, Reason};
use super::{Reader, Seq, Stored};

/// Moves undeliverable events from one lane to the dead letters. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Aside(Arc<Lane>);

/// A failure to store an undeliverable event as a dead letter.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "event {seq} is undeliverable ({why}) and cannot be saved as a dead letter: {reason}. It stays in the outbox and \
     blocks later events"
)]
pub struct AsideError {
    pub seq: Seq,
    pub why: String,
    pub reason: String,
}

impl Reader {
    /// Returns a writer that moves this lane's undeliverable events to the dead letters.
    pub fn aside(&self) -> Aside {
        Aside(self.lane.clone())
    }
}

impl Aside {
    /// Saves `stored` as a dead letter with the reason `why`. On return, the dead letter is on disk and the event has
    /// left its lane. Dropping the future does not cancel the move.
    pub async fn put(&self, stored: Stored, why: String) -> Result<(), AsideError> {
        let (lane, seq, reason) = (self.0.clone(), stored.seq, why.clone());
        // Keep blocking I/O off the threads that serve connections.
        let done = tokio::task::spawn_blocking(move || lane.set_aside(&stored, &reason)).await;
        let done = done.map_err(io::Error::other).and_then(|done| done);
        done.map_err(|e| AsideError { seq, why, reason: e.to_string() })
    }
}

impl Lane {
    fn set_aside(&self, stored: &Stored, reason: &str) -> io::Result<()> {
        self.settings.dead.put(&self.name, stored, reason, self.clock.unix_ms())?;
        tracing::error!(lane = self.name, seq = stored.seq, reason, "moved an undeliverable event to the dead letters");
        self.pass_letter(stored.seq)
    }

    /// Adds dead letters that are missing from the loss log, because the process stopped between the two writes.
    pub fn pass_letters(&self) -> io::Result<()> {
        let last = self.book().last;
        let sequences = self.settings.dead.sequences(&self.name).into_iter().filter(|seq| *seq <= last);
        for seq in sequences {
            let is_known = self.book().cursor.knows((seq, seq));
            if !is_known {
                self.pass_letter(seq)?;
            }
        }
        Ok(())
    }

    fn pass_letter(&self, seq: Seq) -> io::Result<()> {
        self.give_up(Loss::all((seq, seq), Reason::DeadLetter, self.clock.unix_ms()))
    }
}
