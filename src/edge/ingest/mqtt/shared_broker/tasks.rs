//! Runs the broker's background tasks: timers, journal compaction, `$SYS` updates and forwarding of wills.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::SharedBroker;
use crate::memory_budget::MemoryReservation;
use crate::mqtt::event_forwarder::EventForwarder;
use crate::mqtt::metrics::{MessageOutcome, MqttMetrics};
use crate::mqtt::sys_topics::{self, SysTopics};
use tidegate_common::observe::status::Links;
use tidegate_common::sys::polls;
use tidegate_common::sys::tasks::Tasks;
use tidegate_decode::payload::DECODED_BYTES_MAX;
use tidegate_mqtt::broker::record::AppMessage;
use tidegate_mqtt::broker::{CompactionCursor, LastWill, Source};
use tidegate_mqtt::packet::QoS;
use tidegate_storage::journal::{AppendError, Compaction};
use tidegate_storage::outbox::Outbox;

/// Maximum interval between checks of the broker's deadlines, because the monotonic clock may stop while the machine is
/// suspended.
const TICK_MAX: Duration = Duration::from_secs(60);

/// Bytes that journal compaction rewrites each time it takes the broker's lock. A chunk takes less than a millisecond.
const COMPACTION_CHUNK_BYTES: usize = 64 << 10;

/// Interval for checking whether a journal compaction that failed for lack of disk space can be retried.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum delay before retrying a journal compaction that ran out of space. Space estimates can be wrong, and one
/// attempt per hour does not wear out an SD card.
const COMPACTION_RETRY_MAX: Duration = Duration::from_secs(3600);

/// Maximum number of will messages written to the outbox in one batch. A full batch uses 1 to 2 MB of memory.
const WILL_BATCH_MAX: usize = 1024;

/// Interval for checking during shutdown whether the last connection has closed.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct BackgroundContext {
    /// Stores wills in the outbox.
    pub forwarder: EventForwarder,
    /// Supplies the traffic totals for `$SYS`.
    pub counters: MqttMetrics,
    /// Supplies the lane backlogs for `$SYS`.
    pub outbox: Outbox,
    /// Supplies the uplink state of each lane for `$SYS`.
    pub links: Links,
    /// Interval between `$SYS` updates (`mqtt.sys_interval`). Zero disables them.
    pub sys_interval: Duration,
}

impl SharedBroker {
    /// Spawns the broker's background tasks, which run until `tasks` stops. Must be called only once.
    pub fn start(&self, tasks: &Tasks, context: BackgroundContext) {
        let stopping = tasks.stopping();
        let shared = self.clone();
        let stop = stopping.clone();
        tasks.spawn("mqtt deadlines", async move { until(&stop, shared.deadlines()).await });
        let shared = self.clone();
        let stop = stopping.clone();
        tasks.spawn("mqtt journal compaction", async move { until(&stop, shared.run_compactions()).await });
        let BackgroundContext { forwarder, counters, outbox, links, sys_interval } = context;
        let unstored = self.0.will_receiver.lock().take();
        if let Some(receiver) = unstored {
            let wills = WillForwarder { broker: self.clone(), receiver, forwarder, counters: counters.clone() };
            let stop = stopping.clone();
            tasks.spawn("mqtt wills", async move { wills.run(stop).await });
        }
        if sys_interval > Duration::ZERO {
            let broker = self.clone();
            let mut sys =
                SysPublisher { broker, counters, outbox, links, started: Instant::now(), topics: SysTopics::default() };
            sys.publish();
            polls::start(tasks, "mqtt $SYS", sys_interval, move || sys.publish());
        }
    }

    async fn deadlines(self) -> Result<(), Infallible> {
        loop {
            let (now, next) = {
                let mut state = self.lock();
                let next = state.broker.next_deadline();
                state.armed = next;
                (self.0.session_store.now(), next)
            };
            let wait = next.map_or(TICK_MAX, |at| Duration::from_millis(at.saturating_sub(now))).min(TICK_MAX);
            tokio::select! {
                () = tokio::time::sleep(wait) => {
                    self.with_broker(|broker, now| broker.tick(now));
                    self.save_clock();
                }
                () = self.0.deadline_changed.notified() => {}
            }
        }
    }

    /// Saves the broker's current time to the journal, so that sessions and messages expire on time even if the system
    /// clock is wrong after a restart.
    fn save_clock(&self) {
        let state = self.lock();
        if state.broker.has_expiring_state()
            && let Err(reason) = self.0.session_store.save_clock()
        {
            tracing::debug!(%reason, "cannot save the clock to the MQTT session journal");
        }
    }

    pub(super) async fn run_compactions(self) -> Result<(), Infallible> {
        let mut failed = None;
        while self.journal().compaction_due().await {
            if let Some(refused) = failed.take() {
                self.wait_until_compaction_fits(refused).await;
            }
            let alive = self.live_bytes();
            let Some(compaction) = self.journal().compact(alive) else {
                tokio::task::yield_now().await;
                continue;
            };
            if let Err(reason) = self.compact(compaction).await {
                tracing::warn!(%reason, "cannot compact the MQTT session journal; retrying later");
                let exceeds_limit = matches!(&reason, super::PersistError::Append(AppendError::DiskLimit { .. }));
                failed = exceeds_limit.then(|| FailedCompaction { alive, disk_limit: self.journal().disk_limit() });
            }
        }
        Ok(())
    }

    /// Waits until there is probably enough disk space to retry a journal compaction.
    ///
    /// Each failed attempt needlessly writes a third of the journal's size.
    async fn wait_until_compaction_fits(&self, refused: FailedCompaction) {
        let started = Instant::now();
        while started.elapsed() < COMPACTION_RETRY_MAX
            && !refused.may_fit(self.live_bytes(), self.journal().disk_limit())
        {
            tokio::time::sleep(COMPACTION_CHECK_INTERVAL).await;
        }
    }

    fn live_bytes(&self) -> u64 {
        self.lock().broker.live_bytes() as u64
    }

    async fn compact(&self, compaction: Compaction) -> Result<(), super::PersistError> {
        let mut cursor = Some(CompactionCursor::default());
        while let Some(at) = cursor {
            {
                let state = self.lock();
                let (records, next) = state.broker.compact(at, COMPACTION_CHUNK_BYTES);
                self.0.session_store.rewrite(&compaction, &records)?;
                cursor = next;
            }
            // Let other tasks take the lock, and wait for space in the journal's bounded write queue.
            compaction.wait_for_capacity().await;
            tokio::task::yield_now().await;
        }
        let position = compaction.finish()?;
        Ok(self.journal().durable(position).await?)
    }
}

/// Sizes in bytes, recorded when a journal compaction ran out of disk space, for deciding when to retry.
struct FailedCompaction {
    alive: u64,
    disk_limit: u64,
}

impl FailedCompaction {
    /// Returns `true` if the compaction is worth retrying: the state to rewrite has shrunk, or the disk limit has
    /// grown, by more than 1/32.
    fn may_fit(&self, alive: u64, disk_limit: u64) -> bool {
        alive < self.alive - self.alive / 32 || disk_limit > self.disk_limit + self.disk_limit / 32
    }
}

async fn until(stop: &CancellationToken, work: impl Future<Output = Result<(), Infallible>>) -> Result<(), Infallible> {
    tokio::select! {
        () = stop.cancelled() => Ok(()),
        done = work => done,
    }
}

struct WillForwarder {
    broker: SharedBroker,
    receiver: mpsc::Receiver<(LastWill, MemoryReservation)>,
    forwarder: EventForwarder,
    counters: MqttMetrics,
}

impl WillForwarder {
    /// Forwards will messages until `stop` is canceled and all connections have closed.
    ///
    /// Closing a connection may publish a will.
    async fn run(mut self, stop: CancellationToken) -> Result<(), Infallible> {
        let mut wills = Vec::new();
        loop {
            tokio::select! {
                count = self.receiver.recv_many(&mut wills, WILL_BATCH_MAX) => match count {
                    0 => return Ok(()),
                    _ => self.store(&mut wills).await,
                },
                () = stop.cancelled() => break,
            }
        }
        loop {
            // Check before draining the queue: a connection queues its will before it is unregistered, so no will is
            // missed.
            let last = self.broker.is_empty();
            while let Ok(will) = self.receiver.try_recv() {
                wills.push(will);
                if wills.len() == WILL_BATCH_MAX {
                    self.store(&mut wills).await;
                }
            }
            self.store(&mut wills).await;
            if last {
                return Ok(());
            }
            tokio::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }

    /// Stores will messages in arrival order, waiting for the disk only once per batch.
    ///
    /// A failed network switch triggers thousands of wills, and their clients wait for them when they reconnect.
    async fn store(&self, wills: &mut Vec<(LastWill, MemoryReservation)>) {
        while !wills.is_empty() {
            let rules = self.forwarder.rules();
            let count = decodable_at_once(wills.iter().map(|(will, _)| rules.growth_bytes_max(&will.message)));
            let batch: Vec<_> = wills.drain(..count).collect();
            join_all(batch.iter().map(|(will, _)| self.store_one(will))).await;
            self.broker.0.unstored_wills.remove(batch.iter().map(|(will, _)| will));
        }
    }

    async fn store_one(&self, will: &LastWill) {
        let LastWill { message, client_id, owner, .. } = will;
        let origin = self.forwarder.origin(owner, client_id).of_will(&self.broker.0.authenticator);
        let outcome = match self.forwarder.store(&origin, message, None).await {
            Ok(true) => MessageOutcome::Forwarded,
            Ok(false) => MessageOutcome::Local,
            Err(refused) => {
                refused.report(client_id, 1);
                tracing::warn!(
                    topic = %message.topic,
                    reason = %refused,
                    "cannot store an MQTT will message in the outbox; it will not be sent to the server"
                );
                MessageOutcome::Rejected(refused.kind)
            }
        };
        self.counters.count_will(message.qos, outcome);
    }
}

/// Returns how many wills can be decoded in one batch within [`DECODED_BYTES_MAX`], given the maximum growth of each.
/// The queue's memory budget covers only their undecoded size.
fn decodable_at_once(growths: impl Iterator<Item = usize>) -> usize {
    let mut total = 0;
    let fitting = growths.take_while(|bytes| {
        total += bytes;
        total <= DECODED_BYTES_MAX
    });
    fitting.count().max(1)
}

struct SysPublisher {
    broker: SharedBroker,
    counters: MqttMetrics,
    outbox: Outbox,
    links: Links,
    started: Instant,
    topics: SysTopics,
}

impl SysPublisher {
    fn publish(&mut self) {
        let links = self.links.snapshot();
        let status = self.outbox.status();
        let lanes: Vec<_> = status
            .iter()
            .map(|lane| sys_topics::LaneSnapshot {
                name: &lane.lane,
                backlog_events: lane.backlog_events,
                link: links.get(&lane.lane).map(|l| l.state).unwrap_or_default().into(),
            })
            .collect();
        let counters = self.counters.sys_counters(self.broker.counts());
        for (topic, text) in self.topics.update(self.started.elapsed(), counters, &lanes) {
            let message = AppMessage::new(topic.into(), QoS::AtMostOnce, true, Bytes::from(text));
            self.broker.with_broker(|broker, now| broker.publish_local(now, Source::Gateway, message, false));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mqtt_will_batch_shrinks_as_decoded_payload_size_grows() {
        let count = |bytes| decodable_at_once(std::iter::repeat_n(bytes, WILL_BATCH_MAX));
        assert_eq!([0, DECODED_BYTES_MAX / 4, DECODED_BYTES_MAX].map(count), [WILL_BATCH_MAX, 4, 1]);
    }
}
