//! Runs the state store's background work: key expiry and journal compaction.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Inner;
use super::record::StateRecord;
use crate::journal::running_timeline::Millis;

/// Interval at which the current time is saved to disk while any key has a TTL.
///
/// Otherwise, keys would never expire on a gateway whose clock resets to 1970 at every boot.
const TIME_EVERY_MS: Millis = 10 * 60 * 1000;

/// Minimum pause between sweeps, so that expired keys are removed in batches.
const PAUSE: Duration = Duration::from_secs(1);

/// Maximum pause between sweeps, even if the next deadline is later.
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Removes expired keys and compacts the journal until `stopping` is canceled.
pub async fn run(inner: &Inner, stopping: &CancellationToken) {
    let mut journal_ended = false;
    loop {
        let pause = sweep(inner);
        tokio::select! {
            () = stopping.cancelled() => return,
            due = inner.keys.journal().compaction_due(), if !journal_ended => {
                journal_ended = !due;
                if let Err(reason) = inner.keys.compact().await {
                    tracing::debug!(%reason, "cannot compact the state store's journal");
                }
            }
            () = tokio::time::sleep(pause) => {}
            () = inner.keys.changed(PAUSE) => {}
        }
    }
}

/// Removes expired keys, and returns the delay until the next sweep, which is zero if more have expired.
pub(super) fn sweep(inner: &Inner) -> Duration {
    let mut core = inner.keys.lock();
    let line = inner.keys.timeline();
    let Some(first) = core.next_deadline() else { return PAUSE_MAX };
    let now = line.now();
    let more = core.sweep(now);
    // An expiry has no record of its own. The saved time keeps the key from returning after a start in 1970.
    if let Some(time) = line.sample_after(if first <= now { 0 } else { TIME_EVERY_MS }) {
        // Ignore errors: a journal that rejects this is rewritten anyway, including the time.
        let _ = inner.keys.journal().append(&[StateRecord::Time(time).encode()]);
    }
    let Some(next) = core.next_deadline() else { return PAUSE_MAX };
    drop(core);
    if more {
        return Duration::ZERO;
    }
    let next = next.min(line.written() + TIME_EVERY_MS);
    Duration::from_millis(next.saturating_sub(line.now())).clamp(PAUSE, PAUSE_MAX)
}
