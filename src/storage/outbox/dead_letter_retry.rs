//! Appends dead letters to their lanes again after `tidegate outbox dead-letters retry` has marked them. The same
//! periodic scan detects dead letters that an operator has deleted.

use std::io;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::dead_letters::{DeadLetter, DeadLetterContent, RetryMark};
use super::{AppendError, Outbox, Seq};
use tidegate_common::sys::blocking::spawn_blocking;

/// Interval between scans while there are dead letters. An operator waits for the result, but a dead letter may also
/// stay for years, and each scan wakes several threads.
pub const SCAN_INTERVAL: Duration = Duration::from_secs(4);

impl Outbox {
    /// Periodically requeues the dead letters that an operator selected for retry, until `stop` is canceled.
    pub async fn run_dead_letter_retries(&self, stop: CancellationToken) {
        let mut failing = false;
        loop {
            let due = async {
                self.0.context.dead_letters.wait_for_any().await;
                tokio::time::sleep(SCAN_INTERVAL).await;
            };
            if stop.run_until_cancelled(due).await.is_none() {
                return;
            }
            let done = self.resend_marked().await;
            self.0.context.maintenance.schedule(); // exports the number of dead letters
            // Log only the first of consecutive failures.
            if let Err(reason) = &done
                && !failing
            {
                tracing::warn!(%reason, "cannot requeue a dead letter yet; retrying");
            }
            failing = done.is_err();
        }
    }

    /// Requeues, in order, the dead letters that an operator selected for retry. Stops at the first transient failure.
    pub(super) async fn resend_marked(&self) -> Result<(), TransientRetryError> {
        let dead = self.0.context.dead_letters.clone();
        let marked = blocking(move || Ok(dead.scan())).await?;
        for letter in &marked {
            self.resend(letter).await?;
        }
        Ok(())
    }

    /// Puts one dead letter back into its lane for delivery. A transient failure is returned as an error; a permanent
    /// failure only cancels the retry request.
    async fn resend(&self, letter: &DeadLetter) -> Result<(), TransientRetryError> {
        let letters = self.0.context.dead_letters.letters().clone();
        let take = letters.clone();
        let marked = letter.clone();
        // Change the mark first, so that a later failure cannot cause the event to be appended at every scan.
        let (taken, opened) = blocking(move || {
            let taken = take.mark(&marked, RetryMark::Started)?;
            let opened = take.open(&taken);
            Ok((taken, opened))
        })
        .await?;
        let (mark, result) = match self.append_letter(&taken, opened).await {
            Ok(seq) => {
                tracing::info!(letter = letter.id(), seq, "requeued a dead letter for delivery");
                return blocking(move || letters.remove(&taken)).await;
            }
            Err(RetryFailure::Transient(error)) => (RetryMark::Requested, Err(error.into())),
            Err(RetryFailure::Permanent(why)) => {
                tracing::error!(
                    letter = letter.id(),
                    reason = why,
                    "cannot requeue a dead letter; it stays in the dead letter store"
                );
                (RetryMark::None, Ok(()))
            }
        };
        blocking(move || letters.mark(&taken, mark).map(drop)).await.and(result)
    }

    async fn append_letter(
        &self,
        letter: &DeadLetter,
        opened: io::Result<DeadLetterContent>,
    ) -> Result<Seq, RetryFailure> {
        let opened = opened.map_err(|e| RetryFailure::Permanent(e.to_string()))?;
        let no_lane = || RetryFailure::Permanent(format!("lane {} no longer exists", letter.lane));
        let mut batch = self.writer(&letter.lane).ok_or_else(no_lane)?.batch();
        batch.push_record(&opened.record).map_err(|e| RetryFailure::Permanent(format!("{e} (outbox.max_event)")))?;
        batch.settle_times();
        let pending = batch.submit().map_err(RetryFailure::Transient)?;
        Ok(pending.await.map_err(RetryFailure::Transient)?.first)
    }
}

/// A failure after which the retry stays requested.
#[derive(Debug, thiserror::Error)]
pub(super) enum TransientRetryError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Append(#[from] AppendError),
}

enum RetryFailure {
    Transient(AppendError),
    /// The reason for the log.
    Permanent(String),
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, TransientRetryError> {
    Ok(spawn_blocking(work).await.map_err(io::Error::other)??)
}
