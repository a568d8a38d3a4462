//! The task of one lane: connects to Pulsar, delivers events, and after any error restarts from the state in the
//! outbox.

mod resending;
mod router;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::AddressAllowlist;
use super::batch::Limits;
use super::bulk::BulkTraffic;
use super::data_budget::PauseReason;
use super::deliver::{DeliverySession, SessionEnd};
use super::error::LaneError;
use super::linger::{Linger, Lingers};
use super::metrics::LaneMetrics;
use super::migration::{self, Migration};
use super::open::Producer;
use super::resend;
use super::resume::{Resume, Seq};
use super::route::SequenceIds;
use super::shared_schedule::ScheduleHandle;
use router::Router;
use tidegate_common::net::{Failure, Outage, Retry, RetrySchedule};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::observe::status::{BrokerFailure, LinkState, Links};
use tidegate_common::sys::clock::Clock;
use tidegate_config::edge::{Cluster, Compression};
use tidegate_fleet::join::SharedSecret;
use tidegate_pulsar::wire::{Address, Connector, LinkError};
use tidegate_storage::outbox::{DeadLetterWriter, OutboxReader, ReadError, RoutesFile, StoredEvent};

/// Bytes to read from the outbox per request, enough for a few batches.
const READ_BYTES: usize = 256 << 10;

/// Pause after a read that has caught up with a busy outbox. Each batch costs gateway and broker much more than an
/// event does, so the next one should be large. A backlog is read without pauses.
const BUSY_PAUSE: Duration = Duration::from_millis(10);

/// Number of events in one read from which the outbox counts as busy. Below about 3,000 events per second, events are
/// sent immediately.
const BUSY_EVENTS: usize = 32;

/// Minimum interval between updates of the outbox cursor, which records how far Pulsar has confirmed events.
const CONFIRM_EVERY: Duration = Duration::from_millis(20);

/// Uptime after which a link counts as stable, so that the next failure is logged as a new one.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// Uptime after which a session without events ends an outage.
const STEADY_AFTER: Duration = Duration::from_secs(10);

/// Length of an outage after which a joined gateway asks its cloud whether the broker has moved.
const LONG_OUTAGE: Duration = Duration::from_secs(600);

/// Status message shown when delivery is blocked because no configured Pulsar address is on the allowlist.
const NO_ALLOWED_ADDRESS: &str = "events are kept on disk because no broker address in the pushed configuration has \
         been verified to belong to the right cluster";

/// Start of the status warning shown while events are redirected because of a Pulsar blue/green cluster migration.
const MIGRATED: &str = "the configured cluster has migrated";

/// Warning shown after the lane has left its producer name to another running gateway.
const DUPLICATE_IDENTITY: &str = "duplicate identity: another machine delivers under this gateway's name, so this one \
                                  continues under a new producer name and nothing is lost; `tidegate gateways list` \
                                  on the server shows how to give one its own ID";

/// Time for which [`DUPLICATE_IDENTITY`] is shown. After that, the cloud tells the machines apart by their reports.
const DUPLICATE_IDENTITY_SHOWN: Duration = Duration::from_secs(300);

/// Configuration and shared handles of the task that delivers one lane.
pub struct LaneTask {
    pub name: String,
    /// Pulsar clusters in order of preference.
    pub clusters: Vec<Cluster>,
    /// Index of the cluster to deliver to.
    pub current_cluster: watch::Receiver<usize>,
    /// Cluster addresses that may receive events.
    pub allowed: watch::Receiver<AddressAllowlist>,
    pub topic: String,
    /// The ID of the outbox.
    pub incarnation: String,
    pub routes: RoutesFile,
    pub connector: Connector,
    pub limits: Limits,
    pub batch_bytes: u64,
    pub compression: Compression,
    /// The secrets that tag batches, by the name that their events have.
    pub tag_secrets: BTreeMap<String, SharedSecret>,
    pub receipt_timeout: Duration,
    /// Maximum wait for a producer name that another connection holds. The lane then takes a new name.
    pub busy_timeout: Duration,
    /// Length of the resend window after a cluster failover. Events confirmed this recently are sent again to the new
    /// cluster.
    pub failover_resend: Duration,
    /// Whether the uplink switched Pulsar clusters before this task started, in which case recent events are sent
    /// again.
    pub cluster_changed: bool,
    pub retry: RetrySchedule,
    pub bulk: BulkTraffic,
    /// Handle to the scheduler that divides the uplink's bandwidth among lanes.
    pub schedule: ScheduleHandle,
    pub lingers: Lingers,
    pub resends: resend::Requests,
    /// Writer for events that can never be delivered.
    pub dead_letters: DeadLetterWriter,
    pub links: Links,
    pub warnings: Mutex<LaneWarnings>,
    /// Suppresses repeated log lines until the link is stable again.
    pub log_throttle: LogThrottle,
    pub clock: Clock,
    pub metrics: LaneMetrics,
}

/// The warnings of a lane. Its status shows the first one.
#[derive(Clone, Default)]
pub struct LaneWarnings {
    deduplication: Option<String>,
    migration: Option<String>,
}

/// Delivers the lane until `stop` is canceled, following failovers between clusters.
pub async fn run(lane: LaneTask, mut reader: OutboxReader, stop: CancellationToken) -> Result<(), Infallible> {
    let mut current_cluster = lane.current_cluster.clone();
    prepare(&reader, lane.failover_resend, lane.cluster_changed);
    // A failover does not end an outage, because it may be the link that is down.
    let mut retry = Retry::new(lane.retry);
    loop {
        let number = *current_cluster.borrow_and_update();
        let Some(cluster) = lane.clusters.get(number) else { break };
        let cluster_stop = stop.child_token();
        let cluster_changed = {
            let mut delivering = std::pin::pin!(deliver_to(&lane, cluster, &mut reader, &mut retry, &cluster_stop));
            tokio::select! {
                () = &mut delivering => false,
                Ok(()) = current_cluster.changed() => {
                    cluster_stop.cancel();
                    delivering.await;
                    true
                }
            }
        };
        if !cluster_changed {
            break;
        }
        // The previous cluster may have failed before it replicated its latest events.
        reader.rewind();
    }
    lane.set_state(LinkState::Down);
    Ok(())
}

/// Sets how long confirmed events are kept for resending after a failover. If the cluster has changed, rewinds the
/// reader to resend them.
fn prepare(reader: &OutboxReader, resend_window: Duration, cluster_changed: bool) {
    if cluster_changed {
        // Rewind with the old window first, because the new one may be shorter or zero.
        reader.rewind();
    }
    reader.retain_confirmed(resend_window);
    if cluster_changed {
        // Rewind with the new window too: the old one may have been zero, but some confirmed events may still be on
        // disk.
        reader.rewind();
    }
}

/// Delivers events to one Pulsar cluster, or to its successor after a migration, until `stop` is canceled.
///
/// Sequence tracking starts afresh, because each cluster deduplicates independently.
async fn deliver_to(
    lane: &LaneTask,
    cluster: &Cluster,
    reader: &mut OutboxReader,
    retry: &mut Retry,
    stop: &CancellationToken,
) {
    let Some(mut router) = stop.run_until_cancelled(Router::load(lane, reader)).await else { return };
    let mut allowed = lane.allowed.clone();
    let mut migration = Migration::default();
    lane.links.update(&lane.name, |l| l.cluster = (lane.clusters.len() > 1).then(|| cluster.name.clone()));
    let mut attempt = 0;
    loop {
        let successor = migration.target().cloned();
        let opening = async {
            lane.wait_while_paused(reader, attempt > 0).await;
            lane.set_state(LinkState::Connecting);
            let url = match &successor {
                Some(address) => address.to_string(),
                None => lane.url(cluster, attempt, &mut allowed).await?.to_owned(),
            };
            let cluster = migration::cluster_name(&lane.clusters, cluster, successor.as_ref());
            let opened = router.open(reader, &url, (cluster, &successor)).await;
            Some((opened, url))
        };
        let Some(Some((opened, url))) = stop.run_until_cancelled(opening).await else { break };
        let end = match opened {
            Ok(producer) => {
                migration.opened();
                lane.set_successor(successor.as_ref());
                let end = run_session(lane, &mut router.core, reader, producer, &mut retry.outage, stop).await;
                if matches!(end, SessionEnd::Stopped) && !stop.is_cancelled() {
                    Some(resending::run_session(lane, &router, reader, &url, stop).await)
                } else {
                    Some(end)
                }
            }
            Err(error) => lane.follow_migration(&mut migration, error).map(SessionEnd::Failed),
        };
        let failure = match end {
            Some(SessionEnd::Stopped) => break,
            Some(SessionEnd::Paused | SessionEnd::Moving) => continue,
            Some(SessionEnd::Failed(error)) => {
                lane.report_error(&error);
                if error.is_denial() {
                    lane.links.report_failure(BrokerFailure::Denied);
                } else if retry.outage.lasted(Instant::now()) > LONG_OUTAGE {
                    lane.links.report_failure(BrokerFailure::LongOutage);
                }
                error.failure()
            }
            // The next iteration connects to the successor.
            None => Failure::Refused,
        };
        attempt += 1;
        if stop.run_until_cancelled(retry.wait(failure)).await.is_none() {
            break;
        }
    }
}

/// Delivers events through `producer` until the session ends. It also stops once it is the turn of a resend.
async fn run_session(
    lane: &LaneTask,
    core: &mut Resume,
    reader: &mut OutboxReader,
    producer: (Producer, SequenceIds),
    outage: &mut Outage,
    stop: &CancellationToken,
) -> SessionEnd {
    lane.metrics.connects.inc();
    lane.export_deduplication(core);
    lane.set_state(LinkState::Up);
    let from = core.next();
    let backlog_end = reader.last_durable();
    let topic = producer.0.topic.clone();
    let up = || tracing::info!(lane = lane.name, topic, from, "link is up");
    // A flapping link is logged once per hour, and again once it is stable.
    let is_new = lane.log_throttle.should_log("link is up");
    if is_new {
        up();
    }
    let stable = async {
        sleep(STABLE_AFTER).await;
        if !is_new {
            up();
        }
        lane.log_throttle.reset();
        lane.links.update(&lane.name, |l| (l.last_error, l.last_error_ms) = (None, None));
        sleep(DUPLICATE_IDENTITY_SHOWN - STABLE_AFTER).await;
        lane.set_duplicate_identity(false);
        std::future::pending::<SessionEnd>().await
    };
    let started = Instant::now();
    let (chunks, queue) = mpsc::channel(1);
    let (confirmed, through) = watch::channel(from - 1);
    let mut delivery = DeliverySession::new(lane, core, producer, backlog_end, &confirmed);
    let linger = Linger { lane: &lane.name, lingers: &lane.lingers, limits: lane.limits, links: &lane.links, stop };
    let stopped = linger.stopped(reader.second_handle(), through.clone());
    let resend_turn = resending::wait_for_turn(lane, reader.second_handle(), through.clone());
    let stopped = async {
        tokio::select! {
            () = stopped => {}
            () = resend_turn => {}
        }
    };
    let end = tokio::select! {
        end = delivery.run(queue, stopped) => end,
        error = feed(reader, &linger, from, chunks, through) => SessionEnd::Failed(error.into()),
        end = stable => end,
    };
    delivery.wait_for_dead_letters().await;
    drop(delivery);
    let is_abandoned = core.awaits_receipts();
    // Pulsar may open a producer and then store nothing, which must not end the outage.
    if core.next() > from || started.elapsed() > if is_abandoned { 2 * lane.receipt_timeout } else { STEADY_AFTER } {
        outage.end();
    }
    if is_abandoned && !matches!(end, SessionEnd::Failed(LaneError::Link(LinkError::Lost { .. }))) {
        // Leaving with events in flight closes a shared connection. Use a separate one from now on.
        lane.bulk.record(Instant::now());
    }
    lane.schedule.lost();
    core.lost();
    reader.confirm(core.next() - 1);
    reader.release();
    lane.export_in_flight(core);
    end
}

/// Reads ahead from the outbox and advances the cursor as events are confirmed. Returns only on a read error.
async fn feed(
    reader: &mut OutboxReader,
    linger: &Linger<'_>,
    mut next: Seq,
    chunks: mpsc::Sender<Vec<StoredEvent>>,
    mut confirmed: watch::Receiver<Seq>,
) -> ReadError {
    // Confirm through a second handle so that reads are never canceled. After a canceled read, the next one must scan
    // its whole segment again.
    let cursor = reader.second_handle();
    let confirming = async {
        while confirmed.changed().await.is_ok() {
            cursor.confirm(*confirmed.borrow_and_update());
            sleep(CONFIRM_EVERY).await;
        }
        // Delivery has ended, and its result ends the session.
        std::future::pending::<ReadError>().await
    };
    let reading = async {
        loop {
            let mut events = match linger.read(reader, next, READ_BYTES).await {
                Ok(events) => events,
                Err(error) => break error,
            };
            reader.stamp(&mut events).await;
            next = events.last().map_or(next, |e| e.seq + 1);
            let is_busy = events.len() >= BUSY_EVENTS && next > reader.last_durable();
            if chunks.send(events).await.is_err() {
                break std::future::pending().await;
            }
            if is_busy {
                sleep(BUSY_PAUSE).await;
            }
        }
    };
    tokio::select! {
        error = reading => error,
        error = confirming => error,
    }
}

impl LaneTask {
    /// Returns the Pulsar address for this connection attempt, waiting until the allowlist permits one. Returns `None`
    /// if the allowlist channel is closed.
    async fn url<'c>(
        &self,
        cluster: &'c Cluster,
        attempt: usize,
        allowed: &mut watch::Receiver<AddressAllowlist>,
    ) -> Option<&'c str> {
        loop {
            let usable: Vec<&str> = {
                let allowed = allowed.borrow_and_update();
                cluster.urls.iter().map(String::as_str).filter(|url| allowed.allows(url)).collect()
            };
            if let Some(url) = usable.get(attempt % usable.len().max(1)) {
                return Some(url);
            }
            self.report_no_allowed_address();
            allowed.changed().await.ok()?;
        }
    }

    /// Updates `migration` after a failure to open the topic. Returns the error to report, or `None` if the lane
    /// follows a migration notice.
    fn follow_migration(&self, migration: &mut Migration, error: LaneError) -> Option<LaneError> {
        let LaneError::Link(LinkError::Migrated { to, .. }) = error else {
            migration.failed();
            return Some(error);
        };
        if !self.allowed.borrow().allows(&to.to_string()) {
            migration.failed();
            return Some(LaneError::SuccessorNotVerified { to });
        }
        if migration.announced(&to) && self.log_throttle.should_log(&format!("{MIGRATED} to {to}")) {
            tracing::warn!(lane = self.name, %to, "{MIGRATED}; sending events to the new cluster");
        }
        None
    }

    /// Shows or clears the status warning that events are redirected to a new Pulsar cluster after a migration.
    fn set_successor(&self, successor: Option<&Address>) {
        let warning = successor.map(|to| {
            format!(
                "{MIGRATED} to {to}, which this gateway must learn from the old cluster after each restart; set \
                 uplink.pulsar to the new cluster before you shut down the old one"
            )
        });
        self.warnings.lock().migration = warning;
        self.show_warning();
    }

    fn show_warning(&self) {
        let LaneWarnings { deduplication, migration } = self.warnings.lock().clone();
        self.links.update(&self.name, |link| link.warning = deduplication.or(migration));
    }

    /// Waits until no data limit or quiet hours apply. The lane stays disconnected meanwhile, because even an idle
    /// connection uses data.
    ///
    /// A lane of priority 1 is exempt, but retries beyond the limit only while it has events to send.
    async fn wait_while_paused(&self, reader: &mut OutboxReader, is_retry: bool) {
        let mut changes = self.schedule.limit_changes();
        loop {
            let paused = self.schedule.check_not_paused().err();
            let next = reader.read_start();
            let is_idle = is_retry && next > reader.last_durable();
            let used_up = || is_idle.then(|| self.schedule.check_link_not_used_up().err()).flatten();
            let Some(reason) = paused.or_else(used_up) else { return };
            self.report_paused(reason);
            tokio::select! {
                _ = changes.changed() => {}
                _ = reader.read(next, 1), if paused.is_none() => return reader.release(),
            }
        }
    }

    fn report_paused(&self, reason: PauseReason) {
        self.set_state(LinkState::Paused);
        let why = reason.to_string();
        let mut is_known = false;
        self.links.update(&self.name, |l| is_known = l.paused_by.replace(why.clone()).as_deref() == Some(&why));
        if !is_known {
            tracing::info!(lane = self.name, "delivery is paused and events stay on disk: {why}");
        }
    }

    fn report_no_allowed_address(&self) {
        let now = self.clock.unix_ms();
        self.set_state(LinkState::Down);
        tracing::info!(lane = self.name, "event delivery is paused; {NO_ALLOWED_ADDRESS}");
        self.links
            .update(&self.name, |l| (l.last_error, l.last_error_ms) = (Some(NO_ALLOWED_ADDRESS.to_owned()), Some(now)));
    }

    pub fn set_state(&self, state: LinkState) {
        let now = self.clock.unix_ms();
        self.links.update(&self.name, |l| {
            // Consecutive failed attempts count as one outage.
            let waits = |s| matches!(s, LinkState::Down | LinkState::Connecting);
            if l.state != state && !(waits(l.state) && waits(state) && l.since_ms != 0) {
                l.since_ms = now;
            }
            l.state = state;
            l.paused_by = l.paused_by.take().filter(|_| state == LinkState::Paused);
        });
    }

    /// Reports an error in the metrics, the link status and the log.
    pub fn report_error(&self, error: &LaneError) {
        self.metrics.error(error.class());
        let text = error.to_string();
        let now = self.clock.unix_ms();
        self.set_state(LinkState::Down);
        self.links.update(&self.name, |l| (l.last_error, l.last_error_ms) = (Some(text.clone()), Some(now)));
        if self.log_throttle.should_log(&text) {
            tracing::warn!(
                lane = self.name,
                class = error.class(),
                "event delivery failed: {text}; retrying (nothing \
                 is lost)"
            );
        } else {
            tracing::debug!(lane = self.name, class = error.class(), "{text}");
        }
    }

    fn set_duplicate_identity(&self, detected: bool) {
        self.metrics.duplicate_identity.set(i64::from(detected));
        self.links.update(&self.name, |l| l.duplicate_identity = detected.then(|| DUPLICATE_IDENTITY.to_owned()));
        if detected {
            tracing::error!(lane = self.name, "{DUPLICATE_IDENTITY}");
        }
    }

    /// Shows whether the broker deduplicates, once that is known, and logs an error if it does not.
    pub fn export_deduplication(&self, core: &Resume) {
        let Some(on) = core.deduplicates() else { return };
        let warning = (!on).then(|| {
            let namespace = self.topic.rsplit_once('/').map_or("", |(n, _)| n).trim_start_matches("persistent://");
            format!(
                "deduplication is OFF for namespace {namespace}, so the broker stores events twice after a disruption; \
                 run `tidegate broker provision`, or pulsar-admin namespaces set-deduplication {namespace} --enable"
            )
        });
        if let Some(warning) = &warning {
            tracing::error!(lane = self.name, "{warning}");
        }
        self.warnings.lock().deduplication = warning;
        self.show_warning();
    }

    /// Exports the number of events in flight to the link status.
    pub fn export_in_flight(&self, core: &Resume) {
        self.links.update(&self.name, |l| l.in_flight = core.outstanding_events() as u64);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use tidegate_common::event::testing::sample;
    use tidegate_common::sys::blocking::spawn_blocking;
    use tidegate_storage::outbox::testing;

    async fn feed(
        reader: &mut OutboxReader,
        next: Seq,
        chunks: mpsc::Sender<Vec<StoredEvent>>,
        confirmed: watch::Receiver<Seq>,
    ) -> ReadError {
        let (lingers, links, stop) = &Default::default();
        let limits = Limits { batch_events: 1, batch_bytes: 1, window: 1 };
        super::feed(reader, &Linger { lane: "a", lingers, limits, links, stop }, next, chunks, confirmed).await
    }

    /// The only blocking thread is kept busy after the first read, so a second read would never finish.
    #[test]
    fn pulsar_receipt_does_not_cancel_the_uplinks_pending_outbox_read() {
        let (_dir, config) = testing::config(&["a"]);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build();
        runtime.unwrap().block_on(async {
            let outbox = testing::open(&config);
            outbox.writer("a").unwrap().append(vec![sample("x"), sample("y")]).await.unwrap();
            outbox.close().await;
            drop(outbox);
            // A reopened outbox has nothing cached in memory.
            let outbox = testing::open(&config);
            let (mut reader, seen) = (outbox.reader("a").unwrap(), outbox.reader("a").unwrap());
            // The first events that a process sends need a write, and so the blocking thread.
            seen.stamp(&mut [StoredEvent { seq: 1, accepted_ms: Clock::system().unix_ms(), record: "".into() }]).await;
            let (chunks, mut read) = mpsc::channel(1);
            let (confirmed, through) = watch::channel(0);
            let mut feeding = std::pin::pin!(feed(&mut reader, 2, chunks, through));
            let [(first, is_over), (second, is_over_too)] = [(); 2].map(|()| std::sync::mpsc::channel::<()>());
            let _kept = spawn_blocking(move || is_over.recv());
            assert!(futures_util::poll!(&mut feeding).is_pending());
            let _kept_again = spawn_blocking(move || is_over_too.recv());
            confirmed.send_replace(1);
            let is_confirmed = async {
                while seen.first_unconfirmed() < 2 {
                    sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::select! {
                _ = &mut feeding => unreachable!(),
                () = is_confirmed => {}
            }
            drop(first);
            let events = tokio::select! {
                _ = &mut feeding => unreachable!(),
                events = timeout(Duration::from_secs(20), read.recv()) => events.expect("the read was begun once more"),
            };
            assert_eq!(events.unwrap().first().map(|event| event.seq), Some(2));
            drop(second);
        });
    }

    /// The clock is paused, so it advances only by the pauses of `feed`.
    #[tokio::test(start_paused = true)]
    async fn uplink_delays_next_outbox_read_only_after_draining_a_large_backlog() {
        for (events, pause) in [(BUSY_EVENTS - 1, Duration::ZERO), (BUSY_EVENTS, BUSY_PAUSE), (10_000, BUSY_PAUSE)] {
            let (_dir, config) = testing::config(&["a"]);
            let outbox = testing::open(&config);
            let (writer, mut reader) = (outbox.writer("a").unwrap(), outbox.reader("a").unwrap());
            writer.append((0..events).map(|n| sample(&n.to_string())).collect()).await.unwrap();
            let (chunks, mut read) = mpsc::channel::<Vec<StoredEvent>>(1);
            let (_confirmed, through) = watch::channel(0);
            let begun = tokio::time::Instant::now();
            let receiving = async {
                while read.recv().await.unwrap().last().unwrap().seq < events as u64 {}
                assert_eq!(begun.elapsed(), Duration::ZERO, "a backlog of {events}");
                writer.append(vec![sample("next")]).await.unwrap();
                read.recv().await.unwrap();
            };
            tokio::select! {
                error = feed(&mut reader, 1, chunks, through) => panic!("{error}"),
                () = receiving => assert_eq!(begun.elapsed(), pause, "after {events}"),
            }
        }
    }

    #[tokio::test]
    async fn recent_events_are_resent_after_failed_cluster_is_removed_from_config() {
        let (_dir, config) = testing::config(&["a"]);
        let outbox = testing::open(&config);
        outbox.writer("a").unwrap().append(vec![sample("x")]).await.unwrap();
        let reader = outbox.reader("a").unwrap();
        prepare(&reader, Duration::from_secs(60), false);
        reader.confirm(1);
        assert_eq!(reader.read_start(), 2);
        prepare(&reader, Duration::ZERO, true);
        assert_eq!(reader.read_start(), 1);
    }
}
