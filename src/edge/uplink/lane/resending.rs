//! Sends the delivered events that the cloud has asked for.
//!
//! A lane takes turns between such a session and its ordinary one, so the same limits apply to both. New events come
//! first, and wait for a resend at most for [`TURN`].

use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::router::Router;
use super::{LaneTask, READ_BYTES};
use crate::deliver::{DeliverySession, SessionEnd};
use crate::error::LaneError;
use crate::resend::Resend;
use crate::resume::{Resume, Seq};
use tidegate_storage::outbox::{OutboxReader, ReadError, StoredEvent};

/// Time after which a resend yields to new events. Each change opens a producer, which must cost little beside it.
const TURN: Duration = Duration::from_secs(10);

/// Interval at which a resend looks for new events once its turn is over.
const YIELD_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Completes when the lane has a request, and has delivered the events that were waiting before it.
pub async fn wait_for_turn(lane: &LaneTask, reader: OutboxReader, mut confirmed: watch::Receiver<Seq>) {
    lane.resends.wait(&lane.name).await;
    let last = reader.last_durable();
    // The lane may have evicted its last events, which no receipt then confirms.
    while reader.read_start() <= last && *confirmed.borrow_and_update() < last {
        let _ = tokio::time::timeout(TURN, confirmed.changed()).await;
    }
}

/// Works on the lane's request for one turn. A failure drops the request, so that it can never block the lane.
pub async fn run_session(
    lane: &LaneTask,
    router: &Router<'_>,
    reader: &OutboxReader,
    url: &str,
    stop: &CancellationToken,
) -> SessionEnd {
    let Some(resend) = lane.resends.get(&lane.name) else { return SessionEnd::Moving };
    let mut core = Resume::new(0, lane.limits);
    let sent = send(lane, router, reader.second_handle(), url, &resend, &mut core, stop).await;
    let is_over = !matches!(sent, Ok(Outcome::Interrupted));
    lane.resends.update(&lane.name, |open| {
        if is_over && open.suffix == resend.suffix {
            open.ranges.clear();
        } else if open.suffix == resend.suffix {
            open.drop_before(core.next());
        }
    });
    match sent {
        Err(error) => SessionEnd::Failed(error),
        Ok(_) if stop.is_cancelled() => SessionEnd::Stopped,
        Ok(_) => SessionEnd::Moving,
    }
}

enum Outcome {
    Finished,
    Interrupted,
}

async fn send(
    lane: &LaneTask,
    router: &Router<'_>,
    mut reader: OutboxReader,
    url: &str,
    resend: &Resend,
    core: &mut Resume,
    stop: &CancellationToken,
) -> Result<Outcome, LaneError> {
    let opening = router.open_beside(&reader, url, &resend.suffix);
    let Some(opened) = stop.run_until_cancelled(opening).await else { return Ok(Outcome::Interrupted) };
    let (producer, ids) = opened?;
    core.opened(producer.last_id.map(|id| ids.verify(id)).transpose()?);
    if lane.log_throttle.should_log(&resend.suffix) {
        let events: u64 = resend.ranges.iter().map(|range| range.end() - range.start() + 1).sum();
        tracing::info!(lane = lane.name, events, "the server lacks delivered events; sending them again");
    }

    let (chunks, queue) = mpsc::channel(1);
    let (confirmed, through) = watch::channel(0);
    let mut delivery = DeliverySession::new(lane, core, (producer, ids), Seq::MAX, &confirmed);
    let new_events = reader.second_handle();
    let mut fed = Ok(Outcome::Interrupted);
    let stopped = async {
        tokio::select! {
            result = feed(&mut reader, resend, chunks, through) => fed = result.map(|()| Outcome::Finished),
            () = wait_for_new_events(new_events) => {}
            () = stop.cancelled() => {}
        }
    };
    let end = delivery.run(queue, stopped).await;
    delivery.wait_for_dead_letters().await;
    drop(delivery);
    lane.schedule.lost();
    core.lost();
    lane.export_in_flight(core);
    match end {
        SessionEnd::Failed(error) => Err(error),
        _ => Ok(fed?),
    }
}

/// Reads the requested events, and returns once the broker has confirmed the last one.
async fn feed(
    reader: &mut OutboxReader,
    resend: &Resend,
    chunks: mpsc::Sender<Vec<StoredEvent>>,
    mut confirmed: watch::Receiver<Seq>,
) -> Result<(), ReadError> {
    let mut last_read = 0;
    for range in &resend.ranges {
        loop {
            let from = (last_read + 1).max(*range.start());
            let mut events = reader.read_delivered(from..=*range.end(), READ_BYTES).await?;
            let Some(last) = events.last() else { break };
            last_read = last.seq;
            reader.stamp(&mut events).await;
            // The session that drives this future has the receiver, and the sender of `confirmed`.
            let _ = chunks.send(events).await;
        }
    }
    let _ = confirmed.wait_for(|through| *through >= last_read).await;
    Ok(())
}

async fn wait_for_new_events(reader: OutboxReader) {
    sleep(TURN).await;
    while reader.read_start() > reader.last_durable() {
        sleep(YIELD_POLL_INTERVAL).await;
    }
}
