//! Monitors delivery to the current cluster and probes the more preferred ones. [`ClusterSelector`] makes the failover
//! decisions.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::AddressAllowlist;
use super::failover::{ClusterSelector, FailoverDelays};
use super::metrics::UplinkMetrics;
use super::{Destination, Route};
use tidegate_common::net::{Failure, Outage, RetrySchedule};
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_config::edge::{self, Cluster};
use tidegate_pulsar::wire::Connector;
use tidegate_storage::outbox::Outbox;

/// The failover delay is divided by this number to get the interval between cluster health checks.
///
/// The interval is clamped to [`CHECK_INTERVAL_RANGE`], because each check opens a connection.
const CHECKS_PER_DELAY: u32 = 10;
const CHECK_INTERVAL_RANGE: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(30)];

/// Background task that fails over between Pulsar clusters.
pub struct ClusterMonitor {
    pub clusters: Vec<Cluster>,
    pub delays: FailoverDelays,
    /// Publishes the index of the cluster in use.
    pub current: watch::Sender<usize>,
    pub allowed: watch::Receiver<AddressAllowlist>,
    pub connector: Connector,
    pub retry: RetrySchedule,
    /// Pulsar topic on which a test producer is opened to check whether a cluster is reachable.
    pub topic: String,
    pub gateway: String,
    pub outbox: Outbox,
    pub links: Links,
    pub metrics: UplinkMetrics,
}

impl ClusterMonitor {
    pub fn delays(uplink: &edge::Uplink) -> FailoverDelays {
        FailoverDelays { fail_over: uplink.fail_over_after, fail_back: uplink.fail_back_after }
    }

    pub async fn run(self, stop: CancellationToken) -> Result<(), Infallible> {
        stop.run_until_cancelled(self.monitor()).await;
        Ok(())
    }

    async fn monitor(self) {
        let mut selector = ClusterSelector::new(*self.current.borrow(), self.clusters.len(), self.delays);
        let [min, max] = CHECK_INTERVAL_RANGE;
        let every = (self.delays.fail_over.min(self.delays.fail_back) / CHECKS_PER_DELAY).clamp(min, max);
        let mut stored = 0;
        let mut stuck = StuckLanes::default();
        let mut probes = vec![(Outage::new(self.retry), Instant::now()); self.clusters.len()];
        loop {
            sleep(every).await;
            let before = selector.current();
            let links = self.links.snapshot();
            // While all lanes are paused, a lack of receipts means nothing, so skip the check and the probes. A single
            // paused lane does not affect the others.
            if links.values().all(|link| link.state == LinkState::Paused) {
                selector.record_progress(true, Instant::now());
                continue;
            }
            let confirmed = |lane: &String| self.metrics.of(lane.as_str()).confirmed.get();
            let now = links.keys().map(confirmed).sum();
            let status = self.outbox.status();
            let has_backlog = |lane: &String| {
                let lingering = links.get(lane).map_or(0, |link| link.lingering);
                status.iter().any(|l| l.lane == *lane && l.confirmed + lingering < l.last)
            };
            let relevant =
                links.iter().filter(|(lane, _)| !(has_backlog(lane) && stuck.contains(lane, confirmed(lane))));
            let idle = is_idle(relevant.map(|(lane, link)| (link.state, has_backlog(lane))));
            selector.record_progress(now != stored || idle, Instant::now());
            stored = now;
            // A fail-back, which follows below, says nothing about the lanes.
            if selector.current() != before {
                let waiting = links.keys().filter(|lane| has_backlog(lane));
                stuck = StuckLanes(waiting.map(|lane| (lane.clone(), confirmed(lane))).collect());
            }
            for (number, cluster) in self.clusters.iter().enumerate().take(selector.current()) {
                if self.connector.traffic.available(1).is_err() {
                    break;
                }
                let (outage, due) = &mut probes[number];
                if Instant::now() < *due {
                    continue;
                }
                let is_reachable = self.probe(cluster).await;
                if is_reachable {
                    outage.end();
                } else {
                    *due = outage.failed(Failure::Unreachable, Instant::now());
                }
                selector.record_probe(number, is_reachable, Instant::now());
            }
            if selector.current() != before {
                let from = &self.clusters[before].name;
                let to = &self.clusters[selector.current()].name;
                tracing::warn!(from, to, "switching event delivery to another Pulsar cluster");
                self.current.send_replace(selector.current());
            }
        }
    }

    /// Tests whether `cluster` is reachable by opening a producer on it. Its name is not the lane's, which a copy of
    /// this gateway may hold.
    async fn probe(&self, cluster: &Cluster) -> bool {
        let connector = &self.connector;
        let topic = &*self.topic;
        let gateway = &*self.gateway;
        let name = format!("{gateway}.probe");
        for url in &cluster.urls {
            let allowed = self.allowed.borrow().allows(url);
            let to = Destination { connector, url, topic, gateway, is_bulk: false };
            if allowed && to.last_id(&name, &mut Route::default()).await.is_ok() {
                return true;
            }
        }
        false
    }
}

/// The lanes whose backlog caused the last failover, each with its count of confirmed events at that time.
///
/// A lane that has made no progress since then has a problem of its own, and must not force the other lanes from
/// cluster to cluster.
#[derive(Default)]
struct StuckLanes(HashMap<String, u64>);

impl StuckLanes {
    /// Returns whether `lane` is still stuck, now that it has `confirmed` events.
    fn contains(&self, lane: &str, confirmed: u64) -> bool {
        self.0.get(lane) == Some(&confirmed)
    }
}

/// Returns whether the uplink is connected and simply has nothing to send. `lanes` yields each lane's link state and
/// whether it has waiting events.
///
/// All unpaused lanes must be empty, because a cluster can accept connections and still store nothing.
fn is_idle(lanes: impl Iterator<Item = (LinkState, bool)>) -> bool {
    let free: Vec<_> = lanes.filter(|(state, _)| *state != LinkState::Paused).collect();
    free.iter().all(|(_, waits)| !waits) && free.iter().any(|(state, _)| *state == LinkState::Up)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lane_rejected_by_every_cluster_triggers_at_most_one_failover() {
        assert!(!StuckLanes::default().contains("a", 0));
        let stuck = StuckLanes(HashMap::from([("a".to_owned(), 7)]));
        assert!(stuck.contains("a", 7));
        assert!(!stuck.contains("a", 8), "the lane has made progress");
        assert!(!stuck.contains("b", 0), "the lane was idle at the failover");
        assert!(!is_idle(std::iter::empty()), "if there is no other lane, it may go on looking");
    }

    #[test]
    fn uplink_is_not_idle_while_any_unpaused_lane_has_backlog() {
        use LinkState::{Down, Paused, Up};
        for (lanes, idle) in [
            ([(Up, false), (Up, false)], true),
            ([(Up, false), (Up, true)], false),
            ([(Up, false), (Down, true)], false),
            ([(Up, false), (Down, false)], true),
            ([(Up, false), (Paused, true)], true),
            ([(Down, false), (Paused, true)], false),
        ] {
            assert_eq!(is_idle(lanes.into_iter()), idle, "{lanes:?}");
        }
    }
}
