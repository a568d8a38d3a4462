//! Background task that expires commands, stores their result events and compacts the journal.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::command::FinishedCommand;
use super::core::{CommandRef, TICK_MAX};
use super::record::CommandRecord;
use super::{Commands, Inner, Millis};

/// Interval for saving the current time to the journal while commands are pending. Without it, commands might never
/// expire if the clock resets to 1970 at every boot.
const TIME_EVERY_MS: Millis = 10 * 60 * 1000;

/// Minimum pause between two runs of the loop that expires commands and reports their results.
const PAUSE: Duration = Duration::from_millis(50);
/// Retry delay after result events could not be stored.
const RETRY: Duration = Duration::from_secs(5);

/// Maximum time that the command expiry loop sleeps, even if the next deadline is later.
const PAUSE_MAX: Duration = Duration::from_secs(3600);

/// Interval for checking whether the clock has been set, while commands from before this start are waiting.
const CLOCK_CHECK: Duration = Duration::from_secs(1);

/// Maximum number of expired or canceled commands whose result events are written to the outbox in one batch (about 0.5
/// MB).
const REPORTS_MAX: usize = 1024;

pub async fn run(commands: &Commands, stopping: &CancellationToken) {
    let inner = &commands.0;
    let mut journal_ended = false;
    // Earliest time for the next attempt after a failure.
    let mut report_at: Option<Instant> = None;
    while !stopping.is_cancelled() {
        let (ended, _) = inner.change(|core, now| {
            let mut records = core.tick(now);
            records.extend(core.expire_restored(now, inner.queue.timeline().now_with_all_downtime()));
            let count = records.len();
            if core.counts().waiting > 0 {
                records.extend(inner.queue.timeline().sample_after(TIME_EVERY_MS).map(CommandRecord::Time));
            }
            (count, records)
        });
        let mut more = ended >= TICK_MAX;
        if report_at.is_none_or(|at| at <= Instant::now()) {
            let reported = tokio::select! {
                () = stopping.cancelled() => return,
                reported = report(commands) => reported,
            };
            match reported {
                Ok(unfinished) => (more, report_at) = (more || unfinished, None),
                Err(reason) => {
                    if report_at.is_none() {
                        tracing::warn!(
                        %reason,
                        "cannot store the result events of expired or canceled commands; retrying"
                                                );
                    }
                    report_at = Some(Instant::now() + RETRY);
                }
            }
        }
        let pause = if more { Duration::ZERO } else { pause(commands) };
        let pause = report_at.map_or(pause, |at| pause.min(at.saturating_duration_since(Instant::now())));
        tokio::select! {
            () = stopping.cancelled() => return,
            due = inner.queue.journal().compaction_due(), if !journal_ended => {
                journal_ended = !due;
                if let Err(reason) = inner.queue.compact().await {
                    tracing::debug!(%reason, "cannot compact the command journal");
                }
            }
            () = tokio::time::sleep(pause) => {}
            () = inner.queue.changed(PAUSE) => {}
        }
    }
}

fn pause(commands: &Commands) -> Duration {
    let core = commands.0.lock();
    let time = (core.counts().waiting > 0).then_some(commands.0.queue.timeline().written() + TIME_EVERY_MS);
    let next = core.next_deadline().into_iter().chain(time).min();
    let longest = if core.has_restored() { CLOCK_CHECK } else { PAUSE_MAX };
    drop(core);
    let left = next.map_or(PAUSE_MAX, |at| Duration::from_millis(at.saturating_sub(commands.0.queue.timeline().now())));
    left.clamp(PAUSE, longest)
}

/// The reason why the result of a command was not reported.
#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error(transparent)]
    Store(#[from] super::EventStoreError),
    #[error(transparent)]
    Journal(#[from] tidegate_storage::journal::AppendError),
}

/// Writes one batch of result events for expired and canceled commands to the outbox. Returns `true` if the batch was
/// full, so more may remain.
async fn report(commands: &Commands) -> Result<bool, ReportError> {
    let inner = &commands.0;
    let ends = inner.lock().unreported(REPORTS_MAX);
    // Store the events concurrently, so that they share one commit.
    let reported = join_all(ends.iter().map(|closed| report_one(inner, closed))).await;
    reported.into_iter().collect::<Result<(), ReportError>>()?;
    Ok(ends.len() == REPORTS_MAX)
}

async fn report_one(inner: &Inner, closed: &FinishedCommand) -> Result<(), ReportError> {
    let subject = CommandRef { device: closed.device.clone(), id: closed.id.clone(), name: closed.name.clone() };
    inner.report(&subject, &closed.outcome).await?;
    // Do not wait for the disk. After a crash, the result is reported again with the same event ID.
    let ((), noted) = inner.change(|core, _| ((), core.mark_reported(closed).into_iter().collect()));
    noted?;
    Ok(())
}
