//! Writes a bridge's messages to the outbox, with one append per lane, and retries until they are stored.
//!
//! Appends are pipelined. Later messages wait for earlier ones only after an append has been rejected.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::loop_detection;
use super::status::BridgeReporter;
use super::window::MessageTicket;
use crate::ingest::busy_retry::BUSY_RETRY;
use crate::ingest::mqtt::event_forwarder::{EventForwarder, ForwardError, ForwardErrorKind, MessageOrigin};
use crate::ingest::mqtt::local_publisher::LocalPublisher;
use tidegate_common::event::Event;
use tidegate_mqtt::broker::EventId;
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::packet::QoS;
use tidegate_storage::outbox::{AppendError, AppendReceipt, Batch, OutboxWriter, PendingAppend, PipelinePosition};

/// Maximum number of messages written to the outbox in one batch. Larger batches would only delay the first
/// acknowledgment.
const ROUND_MAX: usize = 1024;

/// Number of pending messages that triggers an immediate disk commit, without waiting for `outbox.commit_wait`.
///
/// The remote broker may send nothing more until it gets acknowledgments. mosquitto allows 20 messages in flight
/// (`max_inflight_messages`).
const WAITING_MAX: usize = 10;

/// Retry delay while the outbox is full or the disk is failing. Recovery depends on the uplink or an operator.
const FULL_RETRY: Duration = Duration::from_millis(500);

/// A received message, queued for the outbox.
pub struct StoreJob {
    /// Identifies the message. It is sent back on the `done` channel once the message is stored or dropped.
    pub ticket: MessageTicket,
    pub message: AppMessage,
    /// ID of the resulting event. It makes retried appends idempotent.
    pub event_id: EventId,
}

/// Task that turns one bridge's messages into events and appends them to the outbox.
pub struct BridgeWriter {
    pub upstream: EventForwarder,
    pub origin: MessageOrigin,
    /// Publisher for local subscribers, if the bridge has `local = true`.
    pub local: Option<LocalPublisher>,
    /// Node ID used to mark locally published messages for loop detection.
    pub node: String,
    pub report: BridgeReporter,
    /// Queue of messages to store. The sender limits it to `in_flight` entries.
    pub jobs: mpsc::Receiver<StoreJob>,
    /// Maximum number of unstored messages (`bridge.in_flight`).
    pub in_flight: usize,
    /// Channel that reports which messages were stored or permanently dropped, so that they can be acknowledged.
    pub done: mpsc::Sender<Vec<MessageTicket>>,
    /// Shutdown signal. Once it is canceled, failed appends are not retried.
    pub stopping: CancellationToken,
}

impl BridgeWriter {
    /// Runs until the job channel closes, or until an append fails during shutdown.
    pub async fn run(mut self) -> Result<(), Infallible> {
        let mut round = Vec::new();
        while self.jobs.recv_many(&mut round, ROUND_MAX).await > 0 {
            self.publish_locally(&round).await;
            // After a rejected append, new messages wait until all earlier ones are stored.
            let mut more = !self.report.is_waiting();
            loop {
                let failed = self.store(&mut round, std::mem::take(&mut more)).await;
                let wait = match &failed {
                    None => {
                        self.report.waiting(None);
                        break;
                    }
                    Some(AppendError::Busy { .. }) => BUSY_RETRY,
                    Some(e) => {
                        self.report.waiting(Some(&e.to_string()));
                        FULL_RETRY
                    }
                };
                if round.is_empty() {
                    break;
                }
                tokio::select! {
                    () = tokio::time::sleep(wait) => {}
                    () = self.stopping.cancelled() => return Ok(()),
                }
                let had = round.len();
                while round.len() < ROUND_MAX
                    && let Ok(job) = self.jobs.try_recv()
                {
                    round.push(job);
                }
                self.publish_locally(round.get(had..).unwrap_or_default()).await;
            }
        }
        Ok(())
    }

    /// Publishes messages to local subscribers, without waiting for the disk.
    async fn publish_locally(&self, jobs: &[StoreJob]) {
        if let Some(local) = &self.local {
            local.wait_for_capacity().await;
            let marked = |job: &StoreJob| {
                let mut message = job.message.clone();
                loop_detection::mark(&mut message, &self.node);
                message
            };
            local.publish_bridged(jobs.iter().map(marked).collect());
        }
    }

    /// Makes one attempt to write the messages in `jobs` to the outbox. If `more` is set, also writes messages that
    /// arrive in the meantime.
    ///
    /// Jobs that could not be stored remain in `jobs`, and the cause is returned.
    async fn store(&mut self, jobs: &mut Vec<StoreJob>, mut more: bool) -> Option<AppendError> {
        let mut in_flight = InFlightStores::default();
        self.submit(jobs, &mut in_flight, more).await;
        loop {
            tokio::select! {
                Some((of_append, answer)) = in_flight.next_result() => match answer {
                    Ok(_) => self.finish(&of_append).await,
                    Err(e) => in_flight.reject(of_append, e),
                },
                received = self.jobs.recv_many(jobs, ROUND_MAX),
                    if more && in_flight.failed.is_none() && !in_flight.sent.is_empty() =>
                {
                    more = received > 0;
                    self.publish_locally(jobs).await;
                    self.submit(jobs, &mut in_flight, more).await;
                }
                else => break,
            }
        }
        let InFlightStores { rejected: mut refused, failed, .. } = in_flight;
        if !matches!(failed, None | Some(AppendError::Busy { .. })) {
            // Drop QoS 0 messages: they carry no delivery guarantee, and holding them would block the others.
            let (lost, kept): (Vec<StoreJob>, _) =
                refused.into_iter().partition(|job| job.message.qos == QoS::AtMostOnce);
            refused = kept;
            self.report.metrics.dropped.inc_by(lost.len() as u64);
            self.finish(&lost).await;
        }
        refused.sort_by_key(|job| job.ticket);
        *jobs = refused;
        failed
    }

    /// Reports `jobs` as stored or permanently dropped. A send error is ignored, because it means that the bridge task
    /// has exited.
    async fn finish(&self, jobs: &[StoreJob]) {
        if !jobs.is_empty() {
            let _ = self.done.send(jobs.iter().map(|job| job.ticket).collect()).await;
        }
    }

    /// Converts the messages in `jobs` to events and starts writing them to the outbox. Commits immediately unless
    /// `more` indicates that further messages will follow.
    async fn submit(&self, jobs: &mut Vec<StoreJob>, in_flight: &mut InFlightStores, more: bool) {
        let mut done = Vec::new();
        let mut lanes: Vec<LaneBatch> = Vec::new();
        // Count messages that are not forwarded too, because they are acknowledged in order behind the stored ones.
        in_flight.waiting += jobs.len();
        for job in jobs.drain(..) {
            match self.add(&mut lanes, &job) {
                Ok(Some(lane)) => lane.jobs.push(job),
                Ok(None) => done.push(job),
                Err(refused) => {
                    self.report.rejected(&job.message.topic, &refused.text);
                    done.push(job);
                }
            }
        }
        self.finish(&done).await;
        let scoring = self.upstream.rules();
        for lane in lanes.iter_mut().filter(|lane| !lane.to_score.is_empty()) {
            let (to_score, empty) = (std::mem::take(&mut lane.to_score), lane.batch.emptied());
            // Submit the batches of all lanes for scoring before awaiting any of them.
            lane.scored =
                Some(Box::pin(scoring.scoring().score_batch(std::mem::replace(&mut lane.batch, empty), to_score)));
        }
        for lane in &mut lanes {
            if let Some(scored) = lane.scored.take() {
                lane.batch = scored.await;
            }
        }
        lanes.into_iter().filter(|lane| !lane.batch.is_empty()).for_each(|lane| in_flight.submit(lane));
        if !more || in_flight.waiting >= self.in_flight.min(WAITING_MAX) {
            in_flight.flush();
        }
    }

    /// Adds the event for `job` to its lane's batch. Returns `None` if the message is not forwarded to any lane.
    fn add<'l>(
        &self,
        lanes: &'l mut Vec<LaneBatch>,
        job: &StoreJob,
    ) -> Result<Option<&'l mut LaneBatch>, ForwardError> {
        let rules = self.upstream.rules();
        let event = match rules.event(&self.origin, &job.message, Some(job.event_id)) {
            // The publisher cannot be notified of invalid properties, so store the payload as plain data.
            Err(refused) if refused.kind == ForwardErrorKind::Invalid && job.message.properties.is_some() => {
                let plain = AppMessage { properties: None, ..job.message.clone() };
                rules.event(&self.origin, &plain, Some(job.event_id)).map_err(|_| refused)?
            }
            event => event?,
        };
        let Some((writer, event)) = event else { return Ok(None) };
        let at = lanes.iter().position(|lane| lane.writer.lane() == writer.lane()).unwrap_or_else(|| {
            lanes.push(LaneBatch {
                writer: writer.clone(),
                batch: writer.sent_by(self.origin.sender()).batch(),
                jobs: Vec::new(),
                to_score: Vec::new(),
                scored: None,
            });
            lanes.len() - 1
        });
        let Some(lane) = lanes.get_mut(at) else { return Ok(None) };
        lane.batch.push(&event)?;
        if rules.scoring().needs_score(&event.ty) {
            lane.to_score.push((lane.batch.len() - 1, event));
        }
        Ok(Some(lane))
    }
}

struct LaneBatch {
    writer: OutboxWriter,
    batch: Batch,
    jobs: Vec<StoreJob>,
    /// Events that need scoring, with their indexes in the batch.
    to_score: Vec<(usize, Event)>,
    scored: Option<BoxFuture<'static, Batch>>,
}

#[derive(Default)]
struct InFlightStores {
    /// Pending appends in submission order.
    sent: VecDeque<(PendingAppend, Vec<StoreJob>)>,
    lanes: HashMap<String, (OutboxWriter, PipelinePosition)>,
    /// Number of messages submitted since the last flush, which may still be waiting for a group commit.
    waiting: usize,
    rejected: Vec<StoreJob>,
    failed: Option<AppendError>,
}

impl InFlightStores {
    fn submit(&mut self, mut lane: LaneBatch) {
        let new = || (lane.writer.clone(), PipelinePosition::default());
        let (_, position) = self.lanes.entry(lane.writer.lane().to_owned()).or_insert_with(new);
        match lane.batch.submit_in(position) {
            Ok(receipt) => {
                *position = position.next();
                self.sent.push_back((receipt, lane.jobs));
            }
            Err(e) => self.reject(lane.jobs, e),
        }
    }

    /// Waits for the result of the oldest append. Returns `None` if none is pending. Cancel safe.
    async fn next_result(&mut self) -> Option<(Vec<StoreJob>, Result<AppendReceipt, AppendError>)> {
        let (receipt, _) = self.sent.front_mut()?;
        let answer = receipt.await;
        self.sent.pop_front().map(|(_, jobs)| (jobs, answer))
    }

    fn reject(&mut self, jobs: Vec<StoreJob>, error: AppendError) {
        self.rejected.extend(jobs);
        // Appends behind a rejected one fail with `Busy`, so keep the more specific error.
        if matches!(self.failed, None | Some(AppendError::Busy { .. })) {
            self.failed = Some(error);
        }
    }

    fn flush(&mut self) {
        self.lanes.values().for_each(|(writer, _)| writer.flush());
        self.waiting = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::inference::Inference;
    use crate::ingest::bridge::status::{AllBridgeMetrics, BridgeStatuses};
    use crate::ingest::router::Router;
    use tidegate_common::event::record;
    use tidegate_common::event::testing::sample;
    use tidegate_common::observe::metrics::Metrics;
    use tidegate_common::sys::clock::Clock;
    use tidegate_config::EdgeConfig;
    use tidegate_config::edge::Mapping;
    use tidegate_storage::outbox::{Outbox, testing};

    fn store(
        config: &EdgeConfig,
        outbox: &Outbox,
    ) -> (BridgeWriter, mpsc::Sender<StoreJob>, mpsc::Receiver<Vec<MessageTicket>>) {
        let router = Router::new(&config.lanes, outbox).unwrap();
        let inference = Inference::new(config, &Metrics::default());
        let upstream = EventForwarder::new(config, &router, Clock::system(), inference);
        let (jobs, queue) = mpsc::channel(100);
        let (done, stored) = mpsc::channel(100);
        let store = BridgeWriter {
            origin: upstream.origin("", "old").trusted(),
            upstream,
            local: None,
            node: "n".to_owned(),
            report: BridgeReporter::new(
                "old",
                BridgeStatuses::default(),
                Clock::system(),
                &AllBridgeMetrics::new(&Metrics::default()),
            ),
            jobs: queue,
            in_flight: 100,
            done,
            stopping: CancellationToken::new(),
        };
        (store, jobs, stored)
    }

    fn job(ticket: MessageTicket, payload: Vec<u8>) -> StoreJob {
        let message = AppMessage {
            topic: "devices/d/t".into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            payload: payload.into(),
            properties: None,
            expires_at: None,
            publisher: None,
        };
        StoreJob { ticket, message, event_id: EventId { session: 1, number: ticket } }
    }

    /// Covers storing every message, and storing one in four while the rest stay local.
    #[tokio::test]
    async fn no_commit_waits_for_messages_that_come_only_after_its_answer() {
        for one_in in [1, 4] {
            let (_dir, mut config) = testing::config(&["telemetry"]);
            config.outbox.commit_wait = Duration::from_secs(3600);
            config.mappings = vec![Mapping { topic: "here".to_owned(), upstream: false, ..Mapping::default() }];
            let outbox = testing::open(&config);
            let (store, jobs, mut stored) = store(&config, &outbox);
            let other_broker = async {
                let (mut acknowledged, mut done) = (0, BTreeSet::new());
                for ticket in 1..=1000 {
                    // Like mosquitto: 20 messages in flight, acknowledged in order.
                    while ticket - acknowledged > 20 {
                        done.extend(stored.recv().await.unwrap());
                        while done.remove(&(acknowledged + 1)) {
                            acknowledged += 1;
                        }
                    }
                    let mut job = job(ticket, Vec::new());
                    if ticket % one_in != 0 {
                        job.message.topic = "here".into();
                    }
                    jobs.send(job).await.unwrap();
                }
            };
            tokio::select! {
                _ = store.run() => panic!("the store is gone"),
                sent = timeout(Duration::from_secs(60), other_broker) => sent.unwrap(),
            }
        }
    }

    /// The outbox has space for the second message but not for the first.
    #[tokio::test]
    async fn what_comes_behind_a_refused_message_is_stored_after_it() {
        let (_dir, mut config) = testing::config(&["telemetry"]);
        config.outbox.max_bytes = 6 << 20;
        config.outbox.commit_wait = Duration::from_millis(100);
        let outbox = testing::open(&config);
        let writer = outbox.writer("telemetry").unwrap();
        let large = || Event { id_is_ours: true, data: vec![0; 100_000].into(), ..sample("x") };
        for events in [11, 1] {
            while writer.append(vec![large(); events]).await.is_ok() {}
        }
        let last = outbox.status()[0].last;
        let (store, jobs, mut stored) = store(&config, &outbox);
        let bridge = async {
            jobs.send(job(1, vec![b'1'; 200_000])).await.unwrap();
            while jobs.capacity() < jobs.max_capacity() {
                tokio::task::yield_now().await;
            }
            jobs.send(job(2, vec![b'2'])).await.unwrap();
            sleep(Duration::from_millis(300)).await;
            outbox.reader("telemetry").unwrap().confirm(last);
            let mut done = 0;
            while done < 2 {
                done += stored.recv().await.unwrap().len();
            }
        };
        tokio::select! {
            _ = store.run() => panic!("the store is gone"),
            done = timeout(Duration::from_secs(60), bridge) => done.unwrap(),
        }
        let events = outbox.reader("telemetry").unwrap().read(last + 1, 1 << 20).await.unwrap();
        let first = |stored: &tidegate_storage::outbox::StoredEvent| record::decode(&stored.record).unwrap().0.data[0];
        assert_eq!(events.iter().map(first).collect::<Vec<_>>(), *b"12");
    }
}
