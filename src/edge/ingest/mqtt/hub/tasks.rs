//! Runs the broker's background tasks: timers, journal compaction, `$SYS` updates and forwarding of wills.

use std::convert::Infallible;
use std::sync::PoisonError;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::Hub;
use crate::ingest::http::budget::Lease;
use crate::ingest::mqtt::metrics::{Counters, Fate};
use crate::ingest::mqtt::sys_topics::{self, SysTopics};
use crate::ingest::mqtt::upstream::Upstream;
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_common::sys::tasks::Tasks;
use tidegate_mqtt::broker::record::Message;
use tidegate_mqtt::broker::{LastWill, Source, TidyCursor};
use tidegate_mqtt::packet::QoS;
use tidegate_storage::journal::{AppendError, Tidy};
use tidegate_storage::outbox::Outbox;

/// Maximum interval between checks of the broker's deadlines, because the monotonic clock may stop while the machine is
/// suspended.
const TICK_MAX: Duration = Duration::from_secs(60);

/// Bytes of records that compaction rewrites per lock acquisition, which takes a fraction of a millisecond.
const TIDY_BYTES: usize = 64 << 10;

/// Interval for checking whether a compaction that exceeded the disk limit would fit now.
const LESS_EVERY: Duration = Duration::from_secs(1);

/// Time after which such a compaction is retried anyway. Sizes are only estimates, and an SD card tolerates one attempt
/// per hour.
const TOO_MUCH_MAX: Duration = Duration::from_secs(3600);

/// Maximum number of wills submitted to the outbox together. With their events they need one or two megabytes.
const TOGETHER_MAX: usize = 1024;

/// Interval for checking during shutdown whether the last connection has closed.
const LAST_EVERY: Duration = Duration::from_millis(20);

/// Dependencies of the broker's background tasks.
pub struct Work {
    /// Stores wills in the outbox.
    pub upstream: Upstream,
    /// Supplies the traffic totals for `$SYS`.
    pub counters: Counters,
    /// Supplies the lane backlogs for `$SYS`.
    pub outbox: Outbox,
    /// Supplies the uplink state of each lane for `$SYS`.
    pub links: Links,
    /// Interval between `$SYS` updates (`mqtt.sys_interval`). Zero disables them.
    pub sys_interval: Duration,
}

impl Hub {
    /// Spawns the broker's background tasks, which run until `tasks` stops. Must be called only once.
    pub fn start(&self, tasks: &Tasks, around: Work) {
        let stopping = tasks.stopping();
        let (hub, stop) = (self.clone(), stopping.clone());
        tasks.spawn("mqtt deadlines", async move { until(&stop, hub.deadlines()).await });
        let (hub, stop) = (self.clone(), stopping.clone());
        tasks.spawn("mqtt journal compaction", async move { until(&stop, hub.tidying()).await });
        let Work { upstream, counters, outbox, links, sys_interval } = around;
        let unstored = self.0.unstored.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(unstored) = unstored {
            let wills = Wills { hub: self.clone(), unstored, upstream, counters: counters.clone() };
            let stop = stopping.clone();
            tasks.spawn("mqtt wills", async move { wills.run(stop).await });
        }
        if sys_interval > Duration::ZERO {
            let (hub, stop) = (self.clone(), stopping.clone());
            let sys = Sys { hub, counters, outbox, links, started: Instant::now(), topics: SysTopics::default() };
            tasks.spawn("mqtt $SYS", async move { until(&stop, sys.run(sys_interval)).await });
        }
    }

    async fn deadlines(self) -> Result<(), Infallible> {
        loop {
            let (now, next) = {
                let mut state = self.lock();
                let next = state.broker.next_deadline();
                state.armed = next;
                (self.0.shelf.now(), next)
            };
            let wait = next.map_or(TICK_MAX, |at| Duration::from_millis(at.saturating_sub(now))).min(TICK_MAX);
            tokio::select! {
                () = tokio::time::sleep(wait) => {
                    self.own(|broker, now| broker.tick(now));
                    self.keep_time();
                }
                () = self.0.sooner.notified() => {}
            }
        }
    }

    /// Saves the clock to the journal, so that nothing expires early or late after a restart with a wrong system clock.
    fn keep_time(&self) {
        let _broker = self.lock();
        if let Err(reason) = self.0.shelf.keep_time() {
            tracing::debug!(%reason, "cannot save the clock to the MQTT session journal");
        }
    }

    pub(super) async fn tidying(self) -> Result<(), Infallible> {
        let mut too_much = None;
        while self.journal().tidy_due().await {
            if let Some(refused) = too_much.take() {
                self.wait_for_less(refused).await;
            }
            let alive = self.alive_bytes();
            let Some(tidy) = self.journal().tidy(alive) else {
                tokio::task::yield_now().await;
                continue;
            };
            if let Err(reason) = self.write_anew(tidy).await {
                tracing::warn!(%reason, "cannot compact the MQTT session journal; retrying later");
                let over = matches!(&reason, super::Unkept::Append(AppendError::OverShare { .. }));
                too_much = over.then(|| TooMuch { alive, share: self.journal().share() });
            }
        }
        Ok(())
    }

    /// Waits until another compaction is likely to fit the disk limit, because a failed attempt wastes a third of the
    /// journal in writes.
    async fn wait_for_less(&self, refused: TooMuch) {
        let begun = Instant::now();
        while begun.elapsed() < TOO_MUCH_MAX && !refused.may_fit(self.alive_bytes(), self.journal().share()) {
            tokio::time::sleep(LESS_EVERY).await;
        }
    }

    fn alive_bytes(&self) -> u64 {
        self.lock().broker.alive_bytes() as u64
    }

    async fn write_anew(&self, tidy: Tidy) -> Result<(), super::Unkept> {
        let mut cursor = Some(TidyCursor::default());
        while let Some(at) = cursor {
            {
                let state = self.lock();
                let (records, next) = state.broker.tidy(at, TIDY_BYTES);
                self.0.shelf.rewrite(&tidy, &records)?;
                cursor = next;
            }
            // Let other tasks take the lock, and wait for space in the journal's bounded write queue.
            tidy.room().await;
            tokio::task::yield_now().await;
        }
        let position = tidy.finish()?;
        Ok(self.journal().durable(position).await?)
    }
}

/// The live size and the disk limit, in bytes, at which a compaction failed for lack of space.
struct TooMuch {
    alive: u64,
    share: u64,
}

impl TooMuch {
    /// Returns `true` if the live state has shrunk or the disk limit has grown by more than 1/32.
    fn may_fit(&self, alive: u64, share: u64) -> bool {
        alive < self.alive - self.alive / 32 || share > self.share + self.share / 32
    }
}

async fn until(stop: &CancellationToken, work: impl Future<Output = Result<(), Infallible>>) -> Result<(), Infallible> {
    tokio::select! {
        () = stop.cancelled() => Ok(()),
        done = work => done,
    }
}

/// The task that forwards published wills to the outbox.
struct Wills {
    hub: Hub,
    unstored: mpsc::Receiver<(LastWill, Lease)>,
    upstream: Upstream,
    counters: Counters,
}

impl Wills {
    /// Forwards wills until `stop` is cancelled and the last connection, whose close may publish a will, is gone.
    async fn run(mut self, stop: CancellationToken) -> Result<(), Infallible> {
        let mut wills = Vec::new();
        loop {
            tokio::select! {
                count = self.unstored.recv_many(&mut wills, TOGETHER_MAX) => match count {
                    0 => return Ok(()),
                    _ => self.store(&mut wills).await,
                },
                () = stop.cancelled() => break,
            }
        }
        loop {
            // Check before draining the queue: a connection queues its will before it is unregistered, so no will is
            // missed.
            let last = self.hub.is_empty();
            while let Ok(will) = self.unstored.try_recv() {
                wills.push(will);
                if wills.len() == TOGETHER_MAX {
                    self.store(&mut wills).await;
                }
            }
            self.store(&mut wills).await;
            if last {
                return Ok(());
            }
            tokio::time::sleep(LAST_EVERY).await;
        }
    }

    /// Stores `wills` in arrival order and waits for the disk only once.
    ///
    /// A failed network switch causes thousands of wills, and they must be stored before the messages that the clients
    /// send after reconnecting.
    async fn store(&self, wills: &mut Vec<(LastWill, Lease)>) {
        let wills = std::mem::take(wills);
        join_all(wills.iter().map(|(will, _)| self.store_one(will))).await;
    }

    async fn store_one(&self, will: &LastWill) {
        let LastWill { message, client_id, owner, .. } = will;
        let origin = self.upstream.origin(owner, client_id);
        let fate = match self.upstream.store(&origin, message, None).await {
            Ok(true) => Fate::Upstream,
            Ok(false) => Fate::Local,
            Err(refused) => {
                tracing::warn!(topic = %message.topic, reason = %refused, "cannot store a will in the outbox; it is not forwarded upstream");
                Fate::Refused(refused.why)
            }
        };
        self.counters.fate(message.qos, fate, 1);
    }
}

struct Sys {
    hub: Hub,
    counters: Counters,
    outbox: Outbox,
    links: Links,
    started: Instant,
    topics: SysTopics,
}

impl Sys {
    async fn run(mut self, every: Duration) -> Result<(), Infallible> {
        let mut turns = tokio::time::interval(every);
        turns.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            turns.tick().await;
            self.publish();
        }
    }

    fn publish(&mut self) {
        let links = self.links.snapshot();
        let status = self.outbox.status();
        let lanes: Vec<_> = status
            .iter()
            .map(|lane| sys_topics::Lane {
                name: &lane.lane,
                backlog_events: lane.backlog_events,
                link: word(links.get(&lane.lane).map(|l| l.state).unwrap_or_default()),
            })
            .collect();
        for (topic, text) in self.topics.update(self.started.elapsed(), self.count(), &lanes) {
            let message = Message {
                topic: topic.into(),
                qos: QoS::AtMostOnce,
                retain: true,
                payload: Bytes::from(text),
                properties: None,
                expires_at: None,
                publisher: None,
            };
            self.hub.own(|broker, now| broker.publish_own(now, Source::Gateway, message, false));
        }
    }

    fn count(&self) -> sys_topics::Counters {
        let (broker, shell) = (self.hub.counts(), self.counters.totals());
        let dropped = broker.dropped;
        sys_topics::Counters {
            clients_connected: broker.connections as u64,
            clients_total: broker.sessions as u64,
            clients_expired: broker.sessions_expired,
            messages_received: shell.packets_in,
            messages_sent: shell.packets_out,
            publish_received: broker.received,
            publish_sent: broker.sent,
            publish_dropped: dropped.slow + dropped.full + dropped.total + dropped.expired + dropped.too_large,
            publish_bytes_received: broker.received_bytes,
            publish_bytes_sent: broker.sent_bytes,
            bytes_received: shell.bytes_in,
            bytes_sent: shell.bytes_out,
            sockets: shell.sockets,
            connects: shell.connects,
            stored_messages: (broker.retained + broker.queued) as u64,
            stored_bytes: (broker.retained_bytes + broker.queued_bytes) as u64,
            subscriptions: broker.subscriptions as u64,
            shared_subscriptions: broker.shared_subscriptions as u64,
            retained: broker.retained as u64,
        }
    }
}

fn word(state: LinkState) -> &'static str {
    match state {
        LinkState::Off => "off",
        LinkState::Connecting => "connecting",
        LinkState::Resuming => "resuming",
        LinkState::Up => "up",
        LinkState::Down => "down",
        LinkState::Paused => "held",
    }
}
