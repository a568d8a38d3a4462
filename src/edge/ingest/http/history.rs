//! Records recent per-lane statistics, so that the status page can draw charts as soon as it opens.
//!
//! Each lane has two ring buffers: one point every 5 s for 15 minutes, and one every 2 minutes for a day, at most 29 KB
//! in total. Times are seconds of process uptime, because a gateway's clock may jump by decades when it first reaches
//! the network.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Serialize;

use super::{HttpContext, health};
use tidegate_common::observe::status::{LinkState, Links};
use tidegate_common::sys::polls;
use tidegate_common::sys::tasks::Tasks;
use tidegate_storage::outbox::LaneStatus;

/// Number of 5-second samples (spanning half a minute) from which a lane's current event rate is computed.
const RATE_POINTS: usize = 7;

/// Resolutions at which the status history is kept: every 5 seconds for 15 minutes, and every 2 minutes for 24 hours.
const RINGS: [RingSpec; 2] = [RingSpec { step_s: 5, points: 180 }, RingSpec { step_s: 120, points: 720 }];

#[derive(Clone, Copy)]
struct RingSpec {
    step_s: u64,
    points: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Point {
    at_s: u64,
    accepted: u64,
    confirmed: u64,
    bytes: u64,
    is_up: bool,
}

type Lanes = BTreeMap<String, VecDeque<Point>>;

/// Ring buffers of recent samples for all lanes. Cheap to clone.
#[derive(Clone)]
pub struct History {
    started: Instant,
    rings: Arc<Mutex<[Lanes; RINGS.len()]>>,
}

impl Default for History {
    fn default() -> Self {
        Self { started: Instant::now(), rings: Arc::default() }
    }
}

/// Response body of `/v1/status/history`.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "History"))]
pub struct HistoryResponse {
    /// Process uptime in seconds. The history is kept in memory, so no sample is older than this.
    uptime_seconds: u64,
    /// The ring buffers, finest resolution first.
    rings: Vec<RingView>,
}

#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "HistorySeries"))]
struct RingView {
    step_seconds: u64,
    /// Samples for each lane, oldest first, as `[age in seconds, last accepted sequence number, last confirmed sequence
    /// number, backlog bytes, connected (0 or 1)]`.
    lanes: BTreeMap<String, Vec<[u64; 5]>>,
}

impl History {
    /// Samples all lanes now, and then periodically until `tasks` stops. The same wake-ups serve to notice problems.
    pub fn start(self, tasks: &Tasks, gateway: HttpContext) {
        let sample = move |gateway: &HttpContext| {
            let lanes = gateway.outbox.status();
            self.add(self.started.elapsed().as_secs(), &lanes, &gateway.links);
            gateway.vitals.observe_deliveries(&lanes, &gateway.links.snapshot());
        };
        sample(&gateway);
        let mut disk = health::DiskWatch::default();
        polls::start(tasks, "status history", Duration::from_secs(RINGS[0].step_s), move || {
            disk.check(&gateway);
            sample(&gateway);
            health::check_if_due(&gateway);
        });
    }

    fn add(&self, at_s: u64, lanes: &[LaneStatus], links: &Links) {
        let links = links.snapshot();
        let mut rings = self.rings.lock();
        for (by_lane, ring) in rings.iter_mut().zip(RINGS) {
            // Drop the history of lanes that were removed.
            by_lane.retain(|name, _| lanes.iter().any(|lane| lane.lane == *name));
            for lane in lanes {
                let points = by_lane.entry(lane.lane.clone()).or_default();
                if points.back().is_some_and(|last| at_s < last.at_s + ring.step_s) {
                    continue;
                }
                if points.len() >= ring.points {
                    points.pop_front();
                }
                points.push_back(Point {
                    at_s,
                    accepted: lane.last,
                    confirmed: lane.confirmed,
                    bytes: lane.backlog_bytes,
                    is_up: links.get(&lane.lane).is_some_and(|link| link.state == LinkState::Up),
                });
            }
        }
    }

    /// Returns a lane's accepted and confirmed events per second over the last half minute, counting only the time
    /// since the link came up.
    ///
    /// Returns `None` if there are too few points.
    pub fn rates(&self, lane: &str) -> Option<[f64; 2]> {
        let rings = self.rings.lock();
        let points = rings[0].get(lane)?.iter().rev().take(RATE_POINTS).take_while(|point| point.is_up);
        let last = points.clone().next()?;
        let first = points.last()?;
        let seconds = (last.at_s > first.at_s).then(|| (last.at_s - first.at_s) as f64)?;
        let events = [last.accepted.saturating_sub(first.accepted), last.confirmed.saturating_sub(first.confirmed)];
        Some(events.map(|events| events as f64 / seconds))
    }

    pub fn snapshot(&self) -> HistoryResponse {
        self.snapshot_at(self.started.elapsed().as_secs())
    }

    fn snapshot_at(&self, now_s: u64) -> HistoryResponse {
        let rings = self.rings.lock();
        let row = |p: &Point| [now_s.saturating_sub(p.at_s), p.accepted, p.confirmed, p.bytes, u64::from(p.is_up)];
        let ring = |(lanes, ring): (&Lanes, RingSpec)| RingView {
            step_seconds: ring.step_s,
            lanes: lanes.iter().map(|(name, points)| (name.clone(), points.iter().map(row).collect())).collect(),
        };
        HistoryResponse { uptime_seconds: now_s, rings: rings.iter().zip(RINGS).map(ring).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lane(name: &str, last: u64) -> LaneStatus {
        LaneStatus { lane: name.into(), last, confirmed: 1, backlog_bytes: 7, ..LaneStatus::default() }
    }

    #[test]
    fn lane_history_keeps_one_day_at_two_resolutions() {
        let history = History::default();
        let links = Links::default();
        links.update("a", |link| link.state = LinkState::Up);
        let day = 24 * 3600;
        for at in (0..=2 * day).step_by(5) {
            history.add(at, &[lane("a", at)], &links);
        }
        let answer = history.snapshot_at(2 * day + 2);
        let [fine, coarse] = &answer.rings[..] else { panic!("{answer:?}") };
        assert_eq!((fine.lanes["a"].len(), coarse.lanes["a"].len()), (180, 720));
        assert_eq!(fine.lanes["a"].last(), Some(&[2, 2 * day, 1, 7, 1]));
        assert_eq!(coarse.lanes["a"][0][0], 719 * 120 + 2, "nearly a day ago");
    }

    #[test]
    fn lane_event_rates_are_averaged_over_recent_time_with_uplink_up() {
        let history = History::default();
        let links = Links::default();
        let add = |at: u64, accepted, confirmed| {
            history.add(at, &[LaneStatus { confirmed, ..lane("a", accepted) }], &links);
        };
        (0..10).for_each(|n| add(5 * n, 1000 * n, 0));
        assert_eq!(history.rates("a"), None, "without a link");
        links.update("a", |link| link.state = LinkState::Up);
        add(50, 10_000, 0);
        assert_eq!(history.rates("a"), None);
        (1..20).for_each(|n| add(50 + 5 * n, 10_000 + 50 * n, 500 * n));
        assert_eq!(history.rates("a"), Some([10.0, 100.0]));
    }

    #[test]
    fn lane_status_history_includes_added_lanes_and_forgets_removed_ones() {
        let history = History::default();
        let links = Links::default();
        history.add(0, &[lane("a", 1)], &links);
        history.add(5, &[lane("a", 1), lane("b", 1)], &links);
        history.add(10, &[lane("b", 2)], &links);
        let answer = history.snapshot_at(10);
        assert_eq!(answer.rings[0].lanes.keys().collect::<Vec<_>>(), ["b"]);
        assert_eq!(answer.rings[0].lanes["b"], [[5, 1, 1, 7, 0], [0, 2, 1, 7, 0]]);
    }
}
