//! Writes a bridge's messages to the outbox, with one append per lane, and retries until they are stored.
//!
//! Appends are pipelined. Later messages wait for earlier ones only after an append has been rejected.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::loop_detection;
use super::status::BridgeReporter;
use super::window::MessageTicket;
use crate::mqtt::event_forwarder::{EventForwarder, ForwardError, MessageEvents, MessageOrigin};
use crate::mqtt::local_publisher::LocalPublisher;
use crate::mqtt::refused;
use crate::retained::{Age, Arrival, ReplayDetector};
use tidegate_common::event::Event;
use tidegate_decode::permits::INLINE_COST_MAX;
use tidegate_mqtt::broker::EventId;
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::packet::QoS;
use tidegate_storage::outbox::busy_retry::BUSY_RETRY;
use tidegate_storage::outbox::{AppendError, AppendReceipt, Batch, OutboxWriter, PendingAppend, PipelinePosition};

/// Maximum number of messages written to the outbox in one batch. Larger batches would only delay the first
/// acknowledgment.
const ROUND_MAX: usize = 1024;

/// Size of the decoded events, in bytes, at which the remaining messages wait for the next outbox write. The last
/// message added may exceed it.
///
/// Decoding can make a message hundreds of times larger, so the limit on unstored messages does not bound this memory.
const ROUND_BYTES_MAX: usize = 8 << 20;

/// Number of unacknowledged messages that triggers an immediate disk commit, without waiting for `outbox.commit_wait`.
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
    /// Whether the message is new or a replay from the remote broker. Set by [`BridgeWriter`].
    pub arrival: Option<Arrival>,
    /// Cached outbox lane and decoded events, reused if the write is retried.
    ///
    /// Set by [`BridgeWriter`] when later messages could change how this one is decoded.
    pub decoded: Option<(String, Vec<Event>)>,
}

/// Task that turns one bridge's messages into events and appends them to the outbox.
pub struct BridgeWriter {
    pub upstream: EventForwarder,
    pub origin: MessageOrigin,
    pub replays: ReplayDetector,
    /// Publisher for local subscribers, if the bridge has `local = true`.
    pub local: Option<LocalPublisher>,
    /// Gateway name used to mark locally published messages for loop detection.
    pub gateway: String,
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
            self.admit(&mut round).await;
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
                self.admit(round.get_mut(had..).unwrap_or_default()).await;
            }
        }
        Ok(())
    }

    /// Detects replayed messages, and publishes messages to local MQTT subscribers without waiting for the disk.
    async fn admit(&self, jobs: &mut [StoreJob]) {
        for job in jobs.iter_mut() {
            let arrival = self.replays.arrive(&job.message);
            if arrival.age == Age::Replay {
                job.event_id = arrival.event_id();
            }
            job.arrival = Some(arrival);
        }
        if let Some(local) = &self.local {
            local.wait_for_capacity().await;
            local.publish_bridged(jobs.iter().filter_map(|job| self.local_copy(local, job)).collect());
        }
    }

    /// Returns the message for local subscribers, or `None` if it repeats the value that is already retained here.
    ///
    /// A live message never has the retain flag. It counts as retained if its topic has had a retained message before.
    /// MQTT 5.0 could keep the flag (Retain As Published), but then a replay would look like a live message.
    fn local_copy(&self, local: &LocalPublisher, job: &StoreJob) -> Option<AppMessage> {
        let arrival = job.arrival?;
        let kept = local.retained(&job.message.topic).filter(|kept| loop_detection::is_ours(kept, &self.gateway));
        if arrival.age == Age::Known && kept.as_ref().is_some_and(|kept| kept.payload == job.message.payload) {
            return None;
        }
        let mut message = AppMessage { retain: arrival.is_retained || kept.is_some(), ..job.message.clone() };
        loop_detection::mark(&mut message, &self.gateway);
        Some(message)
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
                    Ok(_) => {
                        self.upstream.last_values().stored(of_append.iter().filter_map(|job| job.arrival.as_ref()));
                        self.finish(&of_append).await;
                    }
                    Err(e) => in_flight.reject(of_append, e),
                },
                received = self.jobs.recv_many(jobs, ROUND_MAX),
                    if more && in_flight.failed.is_none() && !in_flight.sent.is_empty() =>
                {
                    more = received > 0;
                    self.admit(jobs).await;
                    self.submit(jobs, &mut in_flight, more).await;
                }
                else => break,
            }
        }
        let InFlightStores { rejected: mut refused, postponed, failed, .. } = in_flight;
        if !matches!(failed, None | Some(AppendError::Busy { .. })) {
            // Drop QoS 0 messages: they carry no delivery guarantee, and holding them would block the others.
            let (lost, kept): (Vec<StoreJob>, _) =
                refused.into_iter().partition(|job| job.message.qos == QoS::AtMostOnce);
            refused = kept;
            self.report.dropped(lost.len() as u64);
            self.finish(&lost).await;
        }
        refused.extend(postponed);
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
        in_flight.unacknowledged += jobs.iter().filter(|job| job.message.qos != QoS::AtMostOnce).count();
        let rules = self.upstream.rules();
        let mut cost_since_yield = 0_usize;
        let mut rejected = 0;
        for mut job in jobs.drain(..) {
            if lanes.iter().map(|lane| lane.batch.bytes()).sum::<usize>() >= ROUND_BYTES_MAX {
                in_flight.postponed.push(job);
                in_flight.failed.get_or_insert_with(|| AppendError::Busy { lane: String::new() });
                continue;
            }
            let cost = rules.cost(&job.message);
            cost_since_yield = cost_since_yield.saturating_add(cost);
            if cost_since_yield > INLINE_COST_MAX {
                cost_since_yield = cost;
                tokio::task::yield_now().await;
            }
            match rules.decode_permits().run(self.origin.sender(), cost, || self.add(&mut lanes, &mut job)).await {
                Ok(Some(lane)) => lane.jobs.push(job),
                Ok(None) => done.push(job),
                Err(refused) => {
                    self.report.rejected(&job.message.topic, &refused.text);
                    rejected += u64::from(job.message.qos != QoS::AtMostOnce);
                    done.push(job);
                }
            }
        }
        refused::count_bridged(rejected).await;
        self.finish(&done).await;
        lanes.into_iter().filter(|lane| !lane.batch.is_empty()).for_each(|lane| in_flight.submit(lane));
        // The other half of `bridge.in_flight` takes the messages that arrive during the commit.
        let has_enough = in_flight.unacknowledged >= WAITING_MAX || in_flight.waiting >= self.in_flight.div_ceil(2);
        if !more || !in_flight.postponed.is_empty() || has_enough {
            in_flight.flush();
        }
    }

    /// Adds the events for `job` to their lane's batch. Returns `None` if the message is not forwarded to any lane.
    fn add<'l>(
        &self,
        lanes: &'l mut Vec<LaneBatch>,
        job: &mut StoreJob,
    ) -> Result<Option<&'l mut LaneBatch>, ForwardError> {
        let rules = self.upstream.rules();
        let (writer, events) = if let Some((lane, events)) = &job.decoded {
            (rules.lanes().choose(Some(lane.as_str()), events.first().map_or("", |e| e.ty.as_str())), events.clone())
        } else {
            let built =
                rules.events(&self.origin.of_arrival(job.arrival.as_ref()), &job.message, Some(job.event_id))?;
            let Some(MessageEvents { writer, events, depends_on_order }) = built else { return Ok(None) };
            job.decoded = depends_on_order.then(|| (writer.lane().to_owned(), events.clone()));
            (writer, events)
        };
        let at = lanes.iter().position(|lane| lane.writer.lane() == writer.lane()).unwrap_or_else(|| {
            lanes.push(LaneBatch {
                writer: writer.clone(),
                batch: writer.sent_by(self.origin.sender()).batch(),
                jobs: Vec::new(),
            });
            lanes.len() - 1
        });
        let Some(lane) = lanes.get_mut(at) else { return Ok(None) };
        events.iter().try_for_each(|event| lane.batch.push(event))?;
        Ok(Some(lane))
    }
}

struct LaneBatch {
    writer: OutboxWriter,
    batch: Batch,
    jobs: Vec<StoreJob>,
}

#[derive(Default)]
struct InFlightStores {
    /// Pending appends in submission order.
    sent: VecDeque<(PendingAppend, Vec<StoreJob>)>,
    lanes: HashMap<String, (OutboxWriter, PipelinePosition)>,
    /// Number of messages submitted since the last flush, which may still be waiting for a group commit.
    waiting: usize,
    /// Number of those messages that need an acknowledgment.
    unacknowledged: usize,
    rejected: Vec<StoreJob>,
    /// Messages postponed because the current write reached [`ROUND_BYTES_MAX`].
    ///
    /// They are not decoded yet, and are retried as if the outbox were busy.
    postponed: Vec<StoreJob>,
    failed: Option<AppendError>,
}

impl InFlightStores {
    fn submit(&mut self, mut lane: LaneBatch) {
        let new = || (lane.writer.clone(), PipelinePosition::default());
        let (_, position) = self.lanes.entry(lane.writer.lane().to_owned()).or_insert_with(new);
        let is_deferred = lane.jobs.iter().all(|job| job.message.qos == QoS::AtMostOnce);
        lane.batch.set_deferred(is_deferred);
        match lane.batch.submit_in(position) {
            Ok(receipt) => {
                *position = position.next();
                self.sent.push_back((receipt, lane.jobs));
            }
            Err(e) => self.reject(lane.jobs, e),
        }
        if !is_deferred {
            // Results are taken in order, so this one also waits for the other lanes.
            self.expedite();
        }
    }

    /// Waits for the result of the oldest append. Returns `None` if none is pending. Cancel safe.
    async fn next_result(&mut self) -> Option<(Vec<StoreJob>, Result<AppendReceipt, AppendError>)> {
        let (receipt, _) = self.sent.front_mut()?;
        let answer = receipt.await;
        self.sent.pop_front().map(|(_, jobs)| (jobs, answer))
    }

    fn reject(&mut self, jobs: Vec<StoreJob>, error: AppendError) {
        // New messages now wait for all pending appends.
        self.expedite();
        self.rejected.extend(jobs);
        // Appends behind a rejected one fail with `Busy`, so keep the more specific error.
        if matches!(self.failed, None | Some(AppendError::Busy { .. })) {
            self.failed = Some(error);
        }
    }

    fn expedite(&self) {
        self.lanes.values().for_each(|(writer, _)| writer.expedite());
    }

    fn flush(&mut self) {
        self.lanes.values().for_each(|(writer, _)| writer.flush());
        self.waiting = 0;
        self.unacknowledged = 0;
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::BTreeSet;

    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::bridge::status::{AllBridgeMetrics, BridgeStatuses};
    use crate::router::Router;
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
        let upstream = EventForwarder::new(config, &router, Clock::system());
        let (jobs, queue) = mpsc::channel(100);
        let (done, stored) = mpsc::channel(100);
        let store = BridgeWriter {
            origin: upstream.origin("", "old").trusted(),
            replays: upstream.last_values().of_bridge("old"),
            upstream,
            local: None,
            gateway: "n".to_owned(),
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
        StoreJob { ticket, message, event_id: EventId { session: 1, number: ticket }, arrival: None, decoded: None }
    }

    /// Covers storing every message, and storing one in four while the rest stay local.
    #[tokio::test]
    async fn bridge_commits_without_waiting_for_messages_beyond_remote_in_flight_window() {
        for one_in in [1, 4] {
            let (_dir, mut config) = testing::config(&["telemetry"]);
            config.outbox.commit_wait = Duration::from_secs(3600);
            config.mappings = vec![Mapping { topic: "here".to_owned(), upstream: false, ..Mapping::default() }];
            let outbox = testing::open(&config);
            let (store, jobs, mut stored) = store(&config, &outbox);
            let other_broker = async {
                let mut acknowledged = 0;
                let mut done = BTreeSet::new();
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

    #[tokio::test]
    async fn bridge_retry_decodes_sparkplug_data_with_its_original_birth_aliases() {
        let (_dir, mut config) = testing::config(&["telemetry"]);
        config.mappings = vec![Mapping { payload: tidegate_config::edge::Payload::SparkplugB, ..Mapping::default() }];
        let outbox = testing::open(&config);
        let (store, _jobs, _stored) = store(&config, &outbox);
        let sparkplug = |kind: &str, payload: &[u8]| {
            let mut job = job(1, payload.to_vec());
            job.message.topic = format!("spBv1.0/g/{kind}/n").into();
            job
        };
        // Both births define the alias 1, and the data uses it.
        let mut jobs = [
            sparkplug("NBIRTH", b"\x12\x07\x0a\x03Old\x10\x01"),
            sparkplug("NDATA", b"\x12\x04\x10\x01\x70\x01"),
            sparkplug("NBIRTH", b"\x12\x07\x0a\x03New\x10\x01"),
        ];
        for job in &mut jobs {
            store.add(&mut Vec::new(), job).unwrap();
        }
        let mut retry = Vec::new();
        store.add(&mut retry, &mut jobs[1]).unwrap().unwrap().batch.submit().unwrap().await.unwrap();
        let events = outbox.reader("telemetry").unwrap().read(1, 1 << 20).await.unwrap();
        let data = String::from_utf8_lossy(record::decode(&events[0].record).unwrap().0.data).into_owned();
        assert!(data.contains("\"name\":\"Old\""), "{data}");
    }

    #[tokio::test]
    async fn bridge_splits_messages_with_large_decoded_size_across_outbox_writes() {
        let (_dir, mut config) = testing::config(&["telemetry"]);
        config.outbox.max_bytes = 256 << 20;
        config.mappings = vec![Mapping { payload: tidegate_config::edge::Payload::Influx, ..Mapping::default() }];
        let outbox = testing::open(&config);
        let (mut store, _jobs, mut stored) = store(&config, &outbox);
        // Each line's event holds the topic twice, so 25 kB become more than 5 MB.
        let growing = |ticket| {
            let mut job = job(ticket, "m v=1000i\n".repeat(2500).into());
            job.message.topic = "t".repeat(1000).into();
            job
        };
        let mut jobs = vec![growing(1), growing(2), growing(3)];
        assert_matches!(store.store(&mut jobs, false).await, Some(AppendError::Busy { .. }));
        assert_eq!(stored.try_recv().unwrap(), [1, 2]);
        assert!(store.store(&mut jobs, false).await.is_none());
        assert_eq!(stored.try_recv().unwrap(), [3]);
    }

    /// The outbox has space for the second message but not for the first.
    #[tokio::test]
    async fn bridge_keeps_message_order_after_outbox_rejection() {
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
