//! Runs one lane in one sink: the lane writer and the consumers that feed it.
//!
//! If the writer fails, both restart from the last commit, without affecting other lanes or sinks. While the
//! processes of another cluster have the lane's lease in PostgreSQL, this one stays on standby.
//!
//! After a conflict in a shared sink, only the writer restarts. Consumers that left would make Pulsar move the
//! partitions of all processes, which causes the next conflict.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::checkpoint::{Checkpoint, Position};
use super::lane_monitor::LaneMonitor;
use super::lane_writer::{LaneWriter, MessageChunk};
use super::observer::Observers;
use super::partition_consumer::{self, Purpose, consume_partition};
use super::sinks::{self, LaneLock, OpenOutcome, SinkError};
use tidegate_cloud_config::Sink;
use tidegate_common::sys::backoff::Backoff;
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::retention_clock::RetentionClock;
use tidegate_common::sys::{random, tasks};
use tidegate_pulsar::wire::LinkError;
use tidegate_topics::{Cluster, TopicError};

/// Capacity of the channel from the Pulsar consumers to the task that writes to the sink, in chunks of messages. A full
/// channel holds about 10 MB, enough to keep the writer busy.
pub const CHUNKS: usize = 8;

/// The name under which a lane's status has the problem that its topic cannot be found.
pub const TOPIC_PART: &str = "topic";
/// The same for one partition, whose number follows.
pub const PARTITION_PART: &str = "partition";

/// Interval between queries of the topic's partition count, which can grow. Events in a new partition wait this long.
const PARTITION_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Delay between attempts to take over a lane from another process. With a database sink, each attempt also waits for
/// the lease.
const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Time without a Pulsar connection after which this process releases a lane to a standby process.
const DISCONNECTED_MAX: Duration = Duration::from_secs(30);

/// Time to wait after releasing a lane's lease, so that a standby process can acquire it. Must be longer than
/// [`TAKEOVER_POLL_INTERVAL`].
const RELEASE_PAUSE: Duration = Duration::from_secs(3);

/// Failure-free run time after which the sink writer's restart backoff is reset.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// After this many conflicts without a calm period, this process leaves its partitions to the others for a while. A
/// stream whose events arrive in the partitions of two processes could otherwise keep one of them from ever committing.
const CONFLICTS_MAX: u32 = 4;
const CONFLICT_FREE_MIN: Duration = Duration::from_secs(10);
const STEP_BACK: Duration = Duration::from_secs(600);

#[derive(Clone)]
pub struct LaneSetup {
    pub consume: partition_consumer::LaneContext,
    pub sink: Sink,
    /// The lock on the lane's directory, if the sink writes files.
    pub lock: LaneLock,
    /// Source of the timestamps in file names.
    pub clock: Clock,
    pub retention_clock: Arc<RetentionClock>,
    pub observers: Observers,
}

/// An error that stops the lane's writer and Pulsar consumers until they are restarted.
#[derive(Debug, thiserror::Error)]
enum LaneError {
    #[error(transparent)]
    Opening(SinkError),
    #[error(transparent)]
    Storing(SinkError),
    #[error("the thread that writes events to the sink stopped unexpectedly; see the log for the cause")]
    Panicked,
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

enum LaneExit {
    /// The process is shutting down, or another process is already writing this lane's events to the sink.
    Finished,
    /// This process cannot reach Pulsar, so it released its lease to let a standby process take over.
    Released,
    /// This process has had [`CONFLICTS_MAX`] conflicts.
    Outrun,
    /// This process has left its partitions to others for [`STEP_BACK`].
    Returning,
}

/// Consumes a lane's Pulsar topic and writes its events to the sink until shutdown, restarting after failures.
pub async fn run(mut setup: LaneSetup) -> Result<(), std::convert::Infallible> {
    let mut backoff = Backoff::default();
    let mut overtaken = None::<Instant>;
    let stopping = setup.consume.stopping.clone();
    while !stopping.is_cancelled() {
        let started = Instant::now();
        let stored_before = setup.consume.metrics.stored.get();
        let ended = run_session(&setup).await;
        // Being fenced once is a normal takeover. Repeated fencing means that two processes compete for the lane.
        let is_takeover = matches!(&ended, Err(LaneError::Storing(e)) if e.is_overtaken())
            && overtaken.replace(Instant::now()).is_none_or(|at| at.elapsed() >= STABLE_AFTER);
        let wait = match ended {
            // The process is stopping, or another process stores the lane.
            Ok(LaneExit::Finished) => TAKEOVER_POLL_INTERVAL,
            Ok(LaneExit::Released) => RELEASE_PAUSE,
            Ok(exit @ (LaneExit::Outrun | LaneExit::Returning)) => {
                if let Purpose::Share(level) = &mut setup.consume.purpose {
                    *level = if matches!(exit, LaneExit::Outrun) { level.saturating_add(1) } else { 0 };
                }
                TAKEOVER_POLL_INTERVAL
            }
            Err(LaneError::Opening(_)) if stopping.is_cancelled() => TAKEOVER_POLL_INTERVAL,
            Err(e) if is_takeover => {
                tracing::info!(lane = &**setup.consume.monitor.lane(), sink = setup.sink.name(), "{e}");
                TAKEOVER_POLL_INTERVAL
            }
            Err(e) => {
                // A sink that stores events is not down. Its limit of events per commit may have risen too far.
                let has_stored = setup.consume.metrics.stored.get() > stored_before;
                if has_stored || started.elapsed() >= STABLE_AFTER {
                    backoff.reset();
                }
                setup.consume.metrics.sink_failures.inc();
                // A sink may open and still fail to write, so only a successful commit clears a write problem.
                let storing = setup.sink.name().to_owned();
                let part = if matches!(e, LaneError::Opening(_)) { opening(&setup.sink) } else { storing };
                setup.consume.monitor.set_problem(&part, e.to_string());
                backoff.after_failure(random::bits())
            }
        };
        stopping.run_until_cancelled(tokio::time::sleep(wait)).await;
    }
    Ok(())
}

fn opening(sink: &Sink) -> String {
    format!("{}, opening", sink.name())
}

async fn run_session(setup: &LaneSetup) -> Result<LaneExit, LaneError> {
    let (chunks, from_consumers) = mpsc::channel(CHUNKS);
    let (opened, is_open) = oneshot::channel();
    let (ended, mut has_ended) = oneshot::channel();
    let thread_setup = setup.clone();
    let runtime = Handle::current();
    let thread =
        tasks::thread("store", move || _ = ended.send(store(&thread_setup, opened, from_consumers, &runtime)))?;
    if let Ok(through) = is_open.await {
        setup.consume.monitor.clear_problem(&opening(&setup.sink));
        let store_failed = CancellationToken::new();
        let lane = partition_consumer::LaneContext { writer_failed: store_failed.clone(), ..setup.consume.clone() };
        let mut consumers = std::pin::pin!(run_consumers(lane, through, chunks));
        tokio::select! {
            () = &mut consumers => {}
            result = &mut has_ended => {
                let result = finished(result);
                // Consumers that are stopping still have to acknowledge the writer's final commit.
                if result.is_err() || !setup.consume.stopping.is_cancelled() {
                    store_failed.cancel();
                }
                consumers.await;
                return result;
            }
            () = tokio::time::sleep(STEP_BACK), if matches!(setup.consume.purpose, Purpose::Share(1..)) => {
                store_failed.cancel();
                consumers.await;
                return finished(has_ended.await).map(|_| LaneExit::Returning);
            }
            () = wait_until_disconnected(&setup.consume.monitor), if sinks::is_shared(&setup.sink) => {
                store_failed.cancel();
                consumers.await;
                finished(has_ended.await)?;
                return Ok(LaneExit::Released);
            }
        }
    }
    drop(thread);
    finished(has_ended.await)
}

/// Returns once no partition has been connected for [`DISCONNECTED_MAX`].
async fn wait_until_disconnected(monitor: &LaneMonitor) {
    let mut since = tokio::time::Instant::now();
    while since.elapsed() < DISCONNECTED_MAX {
        tokio::time::sleep(DISCONNECTED_MAX / 30).await;
        if monitor.is_connected() {
            since = tokio::time::Instant::now();
        }
    }
}

fn finished(result: Result<Result<LaneExit, LaneError>, oneshot::error::RecvError>) -> Result<LaneExit, LaneError> {
    // A thread that sends no result has panicked, and the panic hook has logged the cause.
    result.unwrap_or(Err(LaneError::Panicked))
}

/// Stores `chunks` until their senders are gone. Tells `opened` the stored positions once the sink is open.
fn store(
    setup: &LaneSetup,
    opened: oneshot::Sender<BTreeMap<u32, Position>>,
    mut chunks: mpsc::Receiver<MessageChunk>,
    runtime: &Handle,
) -> Result<LaneExit, LaneError> {
    let partition_consumer::LaneContext { monitor, .. } = &setup.consume;
    let mut opened = Some(opened);
    let mut conflicts = 0;
    while let Some(writer) = open_writer(setup, runtime).map_err(LaneError::Opening)? {
        if let Some(opened) = opened.take() {
            let _ = opened.send(writer.through().clone());
        }
        let started = Instant::now();
        match writer.run(&mut chunks, &setup.retention_clock, runtime) {
            Err(e) if e.is_overtaken() && sinks::is_shared(&setup.sink) => {
                tracing::info!(lane = &**monitor.lane(), sink = setup.sink.name(), "{e}");
            }
            ended => return ended.map(|()| LaneExit::Finished).map_err(LaneError::Storing),
        }
        conflicts = if started.elapsed() >= CONFLICT_FREE_MIN { 1 } else { conflicts + 1 };
        if conflicts >= CONFLICTS_MAX {
            monitor.record_warning(format!(
                "commits keep conflicting, as when a gateway's events arrive in the partitions of two processes; this \
                 process leaves its partitions to the others for {} minutes",
                STEP_BACK.as_secs() / 60
            ));
            return Ok(LaneExit::Outrun);
        }
    }
    Ok(LaneExit::Finished)
}

/// Opens the sink and creates the lane's writer. Returns `None` if another cluster has the lease.
fn open_writer(setup: &LaneSetup, runtime: &Handle) -> Result<Option<LaneWriter>, SinkError> {
    let LaneSetup { consume, sink, lock, clock, observers, .. } = setup;
    let monitor = consume.monitor.clone();
    let metrics = consume.metrics.clone();
    let opened = sinks::open(sink, lock, &consume.pulsar, monitor.lane(), clock, runtime, &consume.stopping)
        .inspect_err(|error| show_last_audit(setup, error))?;
    monitor.set_standby(matches!(opened, OpenOutcome::OwnedByOther(_)));
    match opened {
        OpenOutcome::Owned(lane, account) => {
            let commit_after = sinks::commit_after(sink);
            let observers = observers.clone();
            Ok(Some(LaneWriter::new(lane, account, commit_after, monitor, metrics, observers, &consume.erasures)))
        }
        OpenOutcome::OwnedByOther(account) => {
            show_audit(consume, &account);
            Ok(None)
        }
    }
}

/// Gives a lane that has no audit yet that of its last commit, because `error` keeps its sink from opening.
fn show_last_audit(setup: &LaneSetup, error: &SinkError) {
    let monitor = &setup.consume.monitor;
    if monitor.unavailable_reason().is_some()
        && let Some(checkpoint) = sinks::last_checkpoint(&setup.sink, monitor.lane())
    {
        // The problem comes first, so that the audit never looks current.
        monitor.set_problem(&opening(&setup.sink), error.to_string());
        show_audit(&setup.consume, &checkpoint);
    }
}

fn show_audit(lane: &partition_consumer::LaneContext, checkpoint: &Checkpoint) {
    let missing = lane.monitor.update_streams(checkpoint.audit.summaries(), checkpoint.without_stream);
    lane.metrics.missing.set(missing.try_into().unwrap_or(i64::MAX));
}

/// Waits for the topic to exist, then consumes all its partitions. `through` holds the stored position of each
/// partition.
pub async fn run_consumers(
    lane: partition_consumer::LaneContext,
    through: BTreeMap<u32, Position>,
    chunks: mpsc::Sender<MessageChunk>,
) {
    let mut chunks = Some(chunks);
    let mut running = FuturesUnordered::new();
    let mut known = 0;
    let mut backoff = Backoff::default();
    let stopping = lane.stopping.clone();
    let store_failed = lane.writer_failed.clone();
    let mut query = std::pin::pin!(partition_count_after(lane.clone(), Duration::ZERO));
    loop {
        tokio::select! {
            () = stopping.cancelled(), if chunks.is_some() => chunks = None,
            () = store_failed.cancelled() => chunks = None,
            Some(()) = running.next() => {}
            answer = &mut query, if chunks.is_some() => {
                let wait = match answer {
                    // The broker was restored from a backup with fewer partitions, so the lane starts again.
                    Ok(partitions) if partitions < known && lane.purpose != Purpose::LiveStream => {
                        (partitions..known).for_each(|index| lane.monitor.clear_problem(&format!("{PARTITION_PART} {index}")));
                        store_failed.cancel();
                        PARTITION_POLL_INTERVAL
                    }
                    Ok(partitions) => {
                        lane.monitor.clear_problem(TOPIC_PART);
                        lane.monitor.set_partitions(partitions);
                        let Some(chunks) = &chunks else { continue };
                        for index in known..partitions {
                            let through = through.get(&index).copied();
                            running.push(consume_partition(lane.clone(), index, through, chunks.clone()));
                        }
                        known = known.max(partitions);
                        backoff.reset();
                        PARTITION_POLL_INTERVAL
                    }
                    // Running consumers are not affected by a failed partition query.
                    Err(problem) => {
                        if known == 0 {
                            lane.monitor.set_problem(TOPIC_PART, problem.to_string());
                        }
                        backoff.after_failure(random::bits())
                    }
                };
                query.set(partition_count_after(lane.clone(), wait));
            }
        }
        if chunks.is_none() && running.is_empty() {
            return;
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum PartitionCountError {
    #[error("topic {topic} does not exist or has no partitions; run `tidegate broker provision`")]
    NoPartitions { topic: String },
    #[error("cannot look up topic {topic}: {source}")]
    Refused { topic: String, source: TopicError },
    #[error("cannot connect to {service}: {source}")]
    Unreachable { service: String, source: TopicError },
}

async fn partition_count_after(
    lane: partition_consumer::LaneContext,
    wait: Duration,
) -> Result<u32, PartitionCountError> {
    tokio::time::sleep(wait).await;
    let answer = async { Cluster::of(&lane.pulsar)?.partitions(&lane.topic).await }.await;
    // Subscribing to a missing topic could auto-create it without partitions, which would make provisioning fail.
    match answer {
        Ok(0) => Err(PartitionCountError::NoPartitions { topic: lane.topic.clone() }),
        Ok(partitions) => Ok(partitions),
        Err(source @ TopicError::Link(LinkError::Refused { .. })) => {
            Err(PartitionCountError::Refused { topic: lane.topic.clone(), source })
        }
        Err(source) => Err(PartitionCountError::Unreachable { service: lane.pulsar.service.clone(), source }),
    }
}
