//! Runs one lane in one sink: the lane writer and the consumers that feed it.
//!
//! If the writer fails, both restart from the last commit, without affecting other lanes or sinks. While another
//! process stores the lane, this one stays on standby.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::board::LaneBoard;
use super::consume;
use super::control::wire::{Cluster, TopicError};
use super::sinks::{self, Claim, Opened, SinkError};
use super::store::{Chunk, Position, Store};
use super::stream::Live;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::{random, tasks};
use tidegate_config::cloud::Sink;
use tidegate_pulsar::wire::LinkError;

/// Capacity of the channel from the consumers to the lane writer, in chunks. Keeps the writer busy with about 10 MB of
/// memory.
pub const CHUNKS: usize = 8;

/// Interval between queries of the topic's partition count, which can grow.
const PARTITIONS_EVERY: Duration = Duration::from_secs(60);

/// Delay between attempts to take over a lane from another process. With a database sink, each attempt also waits for
/// the lock.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Time without any connected partition after which a process releases the lane, because another process may be able to
/// reach Pulsar.
const CUT_OFF_MAX: Duration = Duration::from_secs(30);

/// Pause after releasing a lane, so that another process can take it. Longer than [`TAKEOVER_POLL_INTERVAL`].
const LET_GO: Duration = Duration::from_secs(3);

/// Run time after which a lane writer counts as stable, and its next failure resets the backoff.
const LONG_LIFE: Duration = Duration::from_secs(60);

pub struct Setup {
    pub consume: consume::Lane,
    pub sink: Sink,
    /// The lock on the lane's directory, if the sink writes files.
    pub claim: Claim,
    /// Source of the timestamps in file names.
    pub clock: Clock,
    pub live: Live,
}

/// An error that ends a session of the lane.
#[derive(Debug, thiserror::Error)]
enum LaneError {
    #[error(transparent)]
    Opening(SinkError),
    #[error(transparent)]
    Storing(SinkError),
    #[error("the lane writer stopped unexpectedly; see the log for the cause")]
    Panicked,
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// The reason why a session of the lane ended without an error.
enum Turn {
    /// The process is stopping, or another process stores the lane.
    Over,
    /// This process released the lane because it cannot reach Pulsar.
    LetGo,
}

/// Runs the lane until the process ends.
pub async fn run(setup: Setup) -> Result<(), std::convert::Infallible> {
    let (mut backoff, mut overtaken) = (Backoff::default(), None::<Instant>);
    let stopping = setup.consume.stopping.clone();
    while !stopping.is_cancelled() {
        let begun = Instant::now();
        let ended = life(&setup).await;
        // Being fenced once is a normal takeover. Repeated fencing means that two processes compete for the lane.
        let is_takeover = matches!(&ended, Err(LaneError::Storing(e)) if e.is_overtaken())
            && overtaken.replace(Instant::now()).is_none_or(|at| at.elapsed() >= LONG_LIFE);
        let wait = match ended {
            // The process is stopping, or another process stores the lane.
            Ok(Turn::Over) => ASK_EVERY,
            Ok(Turn::LetGo) => LET_GO,
            Err(LaneError::Opening(_)) if stopping.is_cancelled() => ASK_EVERY,
            Err(e) if is_takeover => {
                tracing::info!(lane = &**setup.consume.board.lane(), sink = setup.sink.name(), "{e}");
                ASK_EVERY
            }
            Err(e) => {
                if begun.elapsed() >= LONG_LIFE {
                    backoff.reset();
                }
                setup.consume.meters.sink_failures.inc();
                // A sink may open and still fail to write, so only a successful commit clears a write problem.
                let storing = setup.sink.name().to_owned();
                let part = if matches!(e, LaneError::Opening(_)) { opening(&setup.sink) } else { storing };
                setup.consume.board.problem(&part, e.to_string());
                backoff.after_failure(random::bits())
            }
        };
        tokio::select! {
            () = stopping.cancelled() => {}
            () = tokio::time::sleep(wait) => {}
        }
    }
    Ok(())
}

/// Returns the component name under which failures to open the sink appear in the status.
fn opening(sink: &Sink) -> String {
    format!("{}, opening", sink.name())
}

/// Opens the lane writer and runs it with its consumers until it ends.
async fn life(setup: &Setup) -> Result<Turn, LaneError> {
    let (chunks, from_consumers) = mpsc::channel(CHUNKS);
    let (opened, is_open) = oneshot::channel();
    let (ended, mut has_ended) = oneshot::channel();
    let runtime = Handle::current();
    let open = open_store(setup, &runtime);
    let thread = tasks::thread("store", move || match open() {
        Ok(Some(store)) => {
            let _ = opened.send(store.through().clone());
            let _ = ended.send(store.run(from_consumers, &runtime).map_err(LaneError::Storing));
        }
        Ok(None) => _ = ended.send(Ok(())),
        Err(e) => _ = ended.send(Err(LaneError::Opening(e))),
    })?;
    if let Ok(through) = is_open.await {
        setup.consume.board.solved(&opening(&setup.sink));
        let store_failed = CancellationToken::new();
        let lane = consume::Lane { store_failed: store_failed.clone(), ..setup.consume.clone() };
        let mut consumers = std::pin::pin!(consumers(lane, through, chunks));
        tokio::select! {
            () = &mut consumers => {}
            result = &mut has_ended => {
                let result = finished(result);
                // A writer ends cleanly only when its consumers are stopping, and they still have to acknowledge its
                // final commit.
                if result.is_err() {
                    store_failed.cancel();
                }
                consumers.await;
                return result.map(|()| Turn::Over);
            }
            () = cut_off(&setup.consume.board) => {
                store_failed.cancel();
                consumers.await;
                finished(has_ended.await)?;
                setup.claim.release();
                return Ok(Turn::LetGo);
            }
        }
    }
    drop(thread);
    finished(has_ended.await).map(|()| Turn::Over)
}

/// Returns once no partition has been connected for [`DISCONNECTED_MAX`].
async fn cut_off(board: &LaneBoard) {
    let mut since = tokio::time::Instant::now();
    while since.elapsed() < CUT_OFF_MAX {
        tokio::time::sleep(CUT_OFF_MAX / 30).await;
        if board.is_connected() {
            since = tokio::time::Instant::now();
        }
    }
}

fn finished(result: Result<Result<(), LaneError>, oneshot::error::RecvError>) -> Result<(), LaneError> {
    // A thread that sends no result has panicked, and the panic hook has logged the cause.
    result.unwrap_or(Err(LaneError::Panicked))
}

/// Returns a closure that opens the lane writer. The closure yields `None` if another process stores the lane.
fn open_store(setup: &Setup, runtime: &Handle) -> impl FnOnce() -> Result<Option<Store>, SinkError> + Send + use<> {
    let (sink, claim, subscription) =
        (setup.sink.clone(), setup.claim.clone(), setup.consume.pulsar.subscription.clone());
    let (clock, live, runtime) = (setup.clock.clone(), setup.live.clone(), runtime.clone());
    let stopping = setup.consume.stopping.clone();
    let (board, meters) = (setup.consume.board.clone(), setup.consume.meters.clone());
    move || {
        let opened = sinks::open((&sink, &claim), &subscription, board.lane(), &clock, &runtime, &stopping)?;
        board.stored_elsewhere(matches!(opened, Opened::Elsewhere(_)));
        match opened {
            Opened::Here(lane, account) => {
                Ok(Some(Store::new((lane, account), sinks::commit_after(&sink), board, meters, live)))
            }
            Opened::Elsewhere(account) => {
                let missing = board.streams(account.audit.summaries(), account.without_stream);
                meters.missing.set(missing.try_into().unwrap_or(i64::MAX));
                Ok(None)
            }
        }
    }
}

/// Waits for the topic to exist, then consumes all its partitions. `through` holds the stored position of each
/// partition.
pub async fn consumers(lane: consume::Lane, through: BTreeMap<u32, Position>, chunks: mpsc::Sender<Chunk>) {
    let mut chunks = Some(chunks);
    let mut running = FuturesUnordered::new();
    let mut known = 0;
    let mut backoff = Backoff::default();
    let (stopping, store_failed) = (lane.stopping.clone(), lane.store_failed.clone());
    let mut ask = std::pin::pin!(ask_after(lane.clone(), Duration::ZERO));
    loop {
        tokio::select! {
            () = stopping.cancelled(), if chunks.is_some() => chunks = None,
            () = store_failed.cancelled() => chunks = None,
            Some(()) = running.next() => {}
            answer = &mut ask, if chunks.is_some() => {
                let wait = match answer {
                    Ok(partitions) => {
                        lane.board.solved("topic");
                        lane.board.partitions(partitions);
                        let Some(chunks) = &chunks else { continue };
                        for index in known..partitions {
                            let through = through.get(&index).copied();
                            running.push(consume::partition(lane.clone(), index, through, chunks.clone()));
                        }
                        known = known.max(partitions);
                        backoff.reset();
                        PARTITIONS_EVERY
                    }
                    // Running consumers are not affected by a failed partition query.
                    Err(problem) => {
                        if known == 0 {
                            lane.board.problem("topic", problem);
                        }
                        backoff.after_failure(random::bits())
                    }
                };
                ask.set(ask_after(lane.clone(), wait));
            }
        }
        if chunks.is_none() && running.is_empty() {
            return;
        }
    }
}

/// Sleeps for `wait`, then queries the partition count of the lane's topic.
async fn ask_after(lane: consume::Lane, wait: Duration) -> Result<u32, String> {
    tokio::time::sleep(wait).await;
    let answer = async { Cluster::of(&lane.pulsar)?.partitions(&lane.topic).await };
    // Subscribing to a missing topic could auto-create it without partitions, which would make provisioning fail.
    match answer.await {
        Ok(0) => Err(format!("topic {} does not exist or has no partitions; run `tidegate provision`", lane.topic)),
        Ok(partitions) => Ok(partitions),
        Err(e @ TopicError::Link(LinkError::Refused { .. })) => {
            Err(format!("cannot look up topic {}: {e}; if it does not exist yet, run `tidegate provision`", lane.topic))
        }
        Err(e) => Err(format!("cannot connect to {}: {e}", lane.pulsar.service)),
    }
}
