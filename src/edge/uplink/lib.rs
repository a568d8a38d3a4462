//! Delivers the events of each lane from the outbox to Pulsar, exactly once and in order.
//!
//! Pure modules make the decisions: `resume`, `batch` and `refusal` decide what is sent, `schedule` and `data_budget`
//! when, `failover` and `migration` to which cluster, and `route` to which partition and under which name. `lane`,
//! `deliver` and `pump` perform the I/O. `open` and `wire` implement the Pulsar protocol on top of
//! `tidegate_pulsar::wire`.
//!
//! Architecture invariants:
//! - Lanes share only the configuration, the link (`shared_schedule`) and, while their traffic is light, a connection
//!   (`bulk`). A failure in one lane never stops another.
//! - The uplink keeps no state outside the outbox, except its daily and monthly byte counts.
//! - A "duplicate" receipt counts only up to a last sequence ID with the tag of one of this outbox's runs. Any other
//!   ID, or a producer name that stays busy, makes the lane take a new name.
//! - If the broker's last event is below the confirmed position, the lane sends again what it still has. Events
//!   that the cloud asks for (`resend`) come under a producer name of their own, and within the lane's limits.
//! - Every batch has the gateway's name as its ordering key, so that `Key_Shared` consumers keep each device in order.
//! - All events of a batch have the same gateway name, and a joined gateway tags the batch with that name's secret.

mod address_allowlist;
mod ascii;
#[doc(hidden)] // public for the model-based test of copies, like `resume`
pub mod batch;
mod budget_calendar;
mod bulk;
mod cluster_monitor;
mod data_budget;
mod deliver;
mod error;
mod failover;
mod lane;
mod linger;
mod metrics;
mod migration;
mod open;
mod pump;
mod refusal;
mod resend;
#[doc(hidden)]
pub mod resume;
mod route;
mod schedule;
mod shared_schedule;
mod token_expiry;
#[doc(hidden)] // public for tests/uplink/deduplication.rs, which builds a producer without the resume rule
pub mod wire;

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::watch;

use tidegate_common::net::{self, ByteCounter, RetrySchedule};
use tidegate_common::observe::log_throttle::LogThrottle;
use tidegate_common::observe::metrics::Metrics;
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_common::sys::clock::Clock;
use tidegate_common::sys::tasks::Tasks;
use tidegate_config::{EdgeConfig, edge};
use tidegate_fleet::artifact::request::RunRange;
use tidegate_fleet::join::SharedSecret;
use tidegate_pulsar::credentials::Credentials;
use tidegate_pulsar::names;
use tidegate_pulsar::wire::{Address, Connector, LinkError, Multiplexer};
use tidegate_storage::outbox::{Outbox, OutboxReader};

pub use address_allowlist::AddressAllowlist;
pub use deliver::LATE_AFTER;
pub use error::LaneError;
pub use linger::Lingers;
pub use metrics::AckCounters;
pub use open::Destination;
pub use route::{Route, Routes, SequenceIds};
pub use shared_schedule::LinkUser;
use shared_schedule::SharedSchedule;

/// Time for the broker to confirm a batch, before the lane reconnects. Pulsar's own clients wait as long, and a large
/// event gets more time.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(30);

/// Data per lane that is sent but not yet confirmed. It holds the largest batch, and fills 50 Mbit/s over a satellite.
const WINDOW_BYTES: usize = 4 << 20;

/// Maximum time to wait for a lane task to stop. It sends what lingers, waits for receipts and closes its
/// producer, which takes at most 5 s unless the disk hangs.
const STOP_TIMEOUT: Duration = Duration::from_secs(8);

/// Permanent configuration error that prevents the uplink from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("invalid address in uplink.pulsar: {0}")]
    Url(LinkError),
}

/// Delivers events from the on-disk outbox to Pulsar, running one task per lane.
///
/// To shut it down, stop the task group that was passed to [`Uplink::configure`]. The lane tasks exit shortly after.
pub struct Uplink {
    links: Links,
    clock: Clock,
    metrics: metrics::UplinkMetrics,
    running: BTreeMap<String, Tasks>,
    config: Option<edge::Uplink>,
    tag_secrets: BTreeMap<String, SharedSecret>,
    /// The CAs of the trust bundle when the lanes started. A server of a replaced CA must not keep its connections.
    broker_cas: Vec<String>,
    schedule: SharedSchedule,
    lingers: Lingers,
    resends: resend::Requests,
    multiplexer: Option<Multiplexer>,
    /// Whether the task that saves the data usage has been started.
    saves_usage: bool,
    /// Pulsar addresses that may receive events.
    allowed: watch::Sender<AddressAllowlist>,
    /// Index of the cluster in use, within the clusters of `config`.
    current_cluster: watch::Sender<usize>,
    /// The cluster monitor task, if standby clusters are configured.
    cluster_monitor: Option<Tasks>,
    token: Option<Tasks>,
    /// Whether the last configuration change switched to a different cluster.
    cluster_changed: bool,
}

impl Uplink {
    /// Creates an idle uplink. [`Uplink::configure`] starts the lanes.
    pub fn new(links: Links, clock: Clock, metrics: &Metrics) -> Self {
        let schedule = SharedSchedule::new(clock.clone());
        let allowed = watch::Sender::default();
        links.set_traffic_source(schedule.clone());
        metrics.register(|registry| registry.register_collector(Box::new(metrics::TrafficMetrics(links.clone()))));
        let metrics = metrics::UplinkMetrics::new(metrics);
        Self {
            links,
            clock,
            metrics,
            running: BTreeMap::new(),
            config: None,
            tag_secrets: BTreeMap::new(),
            broker_cas: Vec::new(),
            schedule,
            lingers: Lingers::default(),
            resends: resend::Requests::default(),
            multiplexer: None,
            saves_usage: false,
            allowed,
            current_cluster: watch::Sender::new(0),
            cluster_monitor: None,
            token: None,
            cluster_changed: false,
        }
    }

    /// Checks that all Pulsar addresses in `config` can be parsed.
    pub fn check(config: &edge::Uplink) -> Result<(), StartError> {
        let urls = config.clusters().into_iter().flat_map(|cluster| cluster.urls);
        urls.into_iter().try_for_each(|url| Address::parse(&url).map(drop)).map_err(StartError::Url)
    }

    /// Applies `config` and runs one delivery task per open lane of `outbox`, unless no Pulsar address is configured.
    ///
    /// This includes lanes that were removed from the configuration but still have a backlog. Events go only to
    /// `allowed` addresses.
    ///
    /// If `[uplink]` has changed or an address is no longer allowed, the running tasks are stopped first.
    /// Unconfirmed events are sent again. Changed link limits apply without a restart. If the future is dropped before
    /// it completes, call this method again.
    pub async fn configure(
        &mut self,
        tasks: &Tasks,
        config: &EdgeConfig,
        allowed: AddressAllowlist,
        outbox: &Outbox,
    ) -> Result<(), StartError> {
        Self::check(&config.uplink)?;
        self.multiplexer(tasks);
        self.schedule.configure(config);
        if !self.saves_usage {
            tasks.spawn("link usage", self.schedule.clone().maintain(tasks.stopping().clone()));
            self.saves_usage = true;
        }
        let fewer = !allowed.covers(&self.allowed.borrow());
        let links = without_limits(&config.uplink);
        let secrets = tag_secrets(config);
        let cas = config.joined.as_ref().map(|joined| joined.broker_cas.clone()).unwrap_or_default();
        if fewer || self.config.as_ref() != Some(&links) || self.tag_secrets != secrets || self.broker_cas != cas {
            self.broker_cas = cas;
            let parts = self.running.values().chain(&self.cluster_monitor).chain(&self.token);
            let ended = join_all(parts.map(|part| part.stop(STOP_TIMEOUT))).await;
            if ended.contains(&false) {
                tracing::warn!("an uplink task did not stop within {STOP_TIMEOUT:?}; it will not send any more events");
            }
            self.running.clear();
            self.cluster_monitor = None;
            self.token = None;
            let name = |config: &edge::Uplink, at: usize| config.clusters().get(at).map(|cluster| cluster.name.clone());
            let before = self.config.as_ref().and_then(|now| name(now, *self.current_cluster.borrow()));
            let at = self.cluster_of(&links);
            self.cluster_changed = before.is_some() && before != name(&links, at);
            self.current_cluster.send_replace(at);
            self.config = Some(links);
            self.tag_secrets = secrets;
            // Use a new channel, so that a task that failed to stop never learns the new addresses.
            self.allowed = watch::Sender::new(allowed);
        } else {
            self.allowed.send_replace(allowed);
        }
        let generation = config.joined.as_ref().map(|joined| joined.tag_generation.clone());
        self.links.set_tag_generation(generation.unwrap_or_default());
        self.lingers.configure(config);
        let readers = outbox.readers();
        for retired in
            self.links.snapshot().into_keys().filter(|name| readers.iter().all(|reader| reader.lane() != name))
        {
            if let Some(part) = self.running.remove(&retired) {
                part.stop(STOP_TIMEOUT).await;
            }
            self.links.remove(&retired);
        }
        for reader in readers {
            let name = reader.lane().to_owned();
            if config.uplink.pulsar.is_empty() {
                self.links.update(&name, |l| l.state = LinkState::Off);
            } else if !self.running.contains_key(&name) {
                let part = tasks.child();
                let lane = self.lane(config, &reader, outbox.incarnation());
                part.spawn("uplink lane", lane::run(lane, reader, part.stopping().clone()));
                self.running.insert(name, part);
            }
        }
        self.watch_clusters(tasks, config, outbox);
        if self.token.is_none() {
            let part = tasks.child();
            let end = self.metrics.token_end.clone();
            let watch = token_expiry::watch(Credentials::from(&config.uplink), end, part.stopping().clone());
            part.spawn_contained("token expiry", watch);
            self.token = Some(part);
        }
        // A trial cannot wait for the end of a long backoff.
        net::announce_change();
        Ok(())
    }

    /// Returns the connections that the lanes share with the control link. They run in the `tasks` of the first call.
    pub fn multiplexer(&mut self, tasks: &Tasks) -> Multiplexer {
        self.multiplexer.get_or_insert_with(|| Multiplexer::new(tasks)).clone()
    }

    fn watch_clusters(&mut self, tasks: &Tasks, config: &EdgeConfig, outbox: &Outbox) {
        let clusters = config.uplink.clusters();
        let reader = outbox.readers().into_iter().next();
        let Some(reader) = reader.filter(|_| clusters.len() > 1 && self.cluster_monitor.is_none()) else { return };
        let lane = self.lane(config, &reader, outbox.incarnation());
        let watch = cluster_monitor::ClusterMonitor {
            clusters,
            delays: cluster_monitor::ClusterMonitor::delays(&config.uplink),
            current: self.current_cluster.clone(),
            allowed: lane.allowed,
            connector: Connector { traffic: self.counter(LinkUser::Background), ..lane.connector },
            retry: lane.retry,
            topic: lane.topic,
            gateway: config.gateway.id.clone(),
            outbox: outbox.clone(),
            links: self.links.clone(),
            metrics: self.metrics.clone(),
        };
        let part = tasks.child();
        part.spawn("cluster monitor", watch.run(part.stopping().clone()));
        self.cluster_monitor = Some(part);
    }

    /// Returns a receiver for the index of the cluster in use, which changes on failover.
    pub fn cluster(&self) -> watch::Receiver<usize> {
        self.current_cluster.subscribe()
    }

    /// Returns the position of the active Pulsar cluster in `config`'s cluster list. Returns 0 if that list differs
    /// from the one in use.
    pub fn cluster_of(&self, config: &edge::Uplink) -> usize {
        let same = self.config.as_ref().is_some_and(|now| now.clusters() == config.clusters());
        if same { *self.current_cluster.borrow() } else { 0 }
    }

    /// Returns the counter for the connections of `user`, with the data limit that applies to it.
    pub fn counter(&self, user: LinkUser) -> ByteCounter {
        self.schedule.counter(user)
    }

    /// Returns the gauge with the expiry of the broker token in Unix seconds. It is 0 if there is none.
    pub fn token_expiry(&self) -> Gauge {
        self.metrics.token_end.clone()
    }

    pub fn links(&self) -> &Links {
        &self.links
    }

    pub fn lingers(&self) -> &Lingers {
        &self.lingers
    }

    /// Makes the lane of `reader` send its delivered events in `ranges` again, instead of any that it was asked for
    /// earlier.
    pub fn resend(&self, reader: &OutboxReader, ranges: &[RunRange]) {
        if reader.keeps_delivered() {
            self.resends.set(reader.lane(), resend::Resend::of(reader, ranges));
        }
    }

    /// Returns live counters of the events that Pulsar has confirmed for `lane`.
    pub fn acknowledged(&self, lane: &str) -> AckCounters {
        self.metrics.of(lane).acknowledged()
    }

    fn lane(&self, config: &EdgeConfig, reader: &OutboxReader, incarnation: &str) -> lane::LaneTask {
        let uplink = &config.uplink;
        let name = reader.lane();
        let schedule = self.schedule.handle(name);
        let bytes = |n: u64| usize::try_from(n).unwrap_or(usize::MAX);
        lane::LaneTask {
            clusters: uplink.clusters(),
            current_cluster: self.current_cluster.subscribe(),
            allowed: self.allowed.subscribe(),
            topic: names::lane_topic(&uplink.tenant, name),
            incarnation: incarnation.to_owned(),
            routes: reader.routes_file(),
            connector: Connector {
                traffic: schedule.traffic.clone(),
                multiplexer: self.multiplexer.clone(),
                ..Connector::from(uplink)
            },
            limits: batch::Limits {
                batch_events: uplink.batch_events.max(1),
                batch_bytes: bytes(uplink.batch_bytes),
                window: WINDOW_BYTES,
            },
            batch_bytes: uplink.batch_bytes,
            compression: uplink.compression,
            tag_secrets: tag_secrets(config),
            receipt_timeout: RECEIPT_TIMEOUT,
            busy_timeout: uplink.busy_timeout,
            failover_resend: uplink.resend_window(),
            cluster_changed: self.cluster_changed,
            retry: RetrySchedule::between(uplink.retry_min(), uplink.retry_max),
            bulk: Default::default(),
            schedule,
            lingers: self.lingers.clone(),
            resends: self.resends.clone(),
            dead_letters: reader.dead_letter_writer(),
            links: self.links.clone(),
            warnings: parking_lot::Mutex::default(),
            log_throttle: LogThrottle::default(),
            clock: self.clock.clone(),
            metrics: self.metrics.of(name),
            name: name.to_owned(),
        }
    }
}

fn tag_secrets(config: &EdgeConfig) -> BTreeMap<String, SharedSecret> {
    let secrets = config.joined.iter().flat_map(|joined| joined.tag_secrets.clone());
    secrets.filter_map(|(gateway, secret)| Some((gateway, secret.try_into().ok()?))).collect()
}

/// Returns a copy of the uplink settings with the limits reset, used to decide whether a configuration change requires
/// a reconnect.
///
/// Changing a limit requires no reconnect, because [`SharedSchedule`] applies limits at run time.
fn without_limits(uplink: &edge::Uplink) -> edge::Uplink {
    let edge::Uplink { max_rate, max_per_day, max_per_month, quiet_hours, .. } = edge::Uplink::default();
    let edge::Uplink { linger, heartbeat_interval, .. } = edge::Uplink::default();
    let uplink = edge::Uplink { linger, heartbeat_interval, ..uplink.clone() };
    edge::Uplink { max_rate, max_per_day, max_per_month, quiet_hours, ..uplink }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;
    use tidegate_common::observe::status::LinkState;
    use tidegate_config::edge::Hours;
    use tidegate_storage::outbox::testing;

    /// A backlog caused by quiet hours must not trigger an alert.
    #[tokio::test]
    async fn status_shows_lane_held_by_quiet_hours() {
        let (_dir, mut config) = testing::config(&["a"]);
        config.uplink.pulsar = vec!["pulsar://127.0.0.1:1".to_owned()];
        let (metrics, tasks, outbox) = (Metrics::default(), Tasks::new(), testing::open(&config));
        let links = Links::default();
        let mut uplink = Uplink::new(links.clone(), Clock::set_to(1_800_000_000_000).0, &metrics);
        for (hours, is_held) in [(vec![Hours::parse("00:00-24:00").unwrap()], true), (Vec::new(), false)] {
            config.uplink.quiet_hours = hours;
            uplink.configure(&tasks, &config, AddressAllowlist::All, &outbox).await.unwrap();
            let state = || links.snapshot().get("a").map(|link| link.state);
            let begun = Instant::now();
            while (state() == Some(LinkState::Paused)) != is_held {
                assert!(begun.elapsed() < Duration::from_secs(20), "the lane stays {:?}", state());
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
        tasks.stop(STOP_TIMEOUT).await;
        outbox.close().await;
    }
}
